//! The bound on what a node keeps of its peers' subscriptions.
//!
//! A topic that finds no room is remembered by its hash alone. While a peer has such a topic, it is sent every message, and picks
//! those that it wants. So none is lost, but its subscribers are not counted here.

use std::collections::{BTreeMap, HashSet};
use std::hash::{BuildHasher, RandomState};
use std::sync::Arc;

use super::table::{Topic, TopicTable};
use crate::api::admission::pool::Pool;
use crate::types::NodeId;

#[derive(Debug)]
pub(super) struct RemoteTopics {
    pool: Arc<Pool>,
    /// Of the peers that have any. Their own bounds on subscriptions bound these.
    unlisted: BTreeMap<NodeId, HashSet<u64>>,
    hasher: RandomState,
}

impl RemoteTopics {
    pub(super) fn new(pool: Arc<Pool>) -> Self {
        Self { pool, unlisted: BTreeMap::new(), hasher: RandomState::new() }
    }

    pub(super) fn wants_all(&self, peer: &NodeId) -> bool {
        self.unlisted.contains_key(peer)
    }

    /// The peer has so many subscribers of the topic now. A topic counts once, however many peers have it.
    pub(super) fn set<C>(&mut self, table: &mut TopicTable<C>, peer: &NodeId, topic: &Topic, count: u32) {
        let is_counted = |table: &TopicTable<C>| table.get(topic).is_some_and(|audience| !audience.remote.is_empty());
        let (was_counted, hash) =
            (is_counted(table), self.hasher.hash_one((&topic.scope, topic.by as u8, &topic.name)));
        // By this pool alone: a topic would stay unlisted long after a burst of requests has ended.
        if count > 0 && !was_counted && self.pool.taken() + topic.weight() > self.pool.max() {
            self.unlisted.entry(peer.clone()).or_default().insert(hash);
            return;
        }
        if self.unlisted.get_mut(peer).is_some_and(|hashes| hashes.remove(&hash) && hashes.is_empty()) {
            self.forget_unlisted(peer);
        }
        table.change(topic, |audience| {
            audience.remote.retain(|(node, _)| node != peer);
            audience.remote.extend((count > 0).then(|| (peer.clone(), count)));
        });
        match (was_counted, is_counted(table)) {
            (false, true) => self.pool.add(topic.weight()),
            (true, false) => self.pool.give_back(topic.weight()),
            _ => {}
        }
    }

    pub(super) fn forget_unlisted(&mut self, peer: &NodeId) {
        self.unlisted.remove(peer);
    }
}

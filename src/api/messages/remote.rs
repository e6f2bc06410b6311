//! Limits the memory that a node uses for its peers' subscriptions.
//!
//! A *topic* is a channel or a pattern of one org and namespace. One that does not fit into the memory pool is *unlisted*: it is remembered
//! only by its hash. While a peer has such a topic, it is sent every message, and filters them itself. So no message is lost, but that
//! topic's subscribers are not counted here.

use std::collections::{BTreeMap, HashSet};
use std::hash::{BuildHasher, RandomState};
use std::sync::Arc;

use super::table::{Audience, Topic, TopicTable};
use crate::api::admission::pool::Pool;
use crate::types::NodeId;

/// Whose subscribers a peer has counted.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(super) enum SubscriberSource {
    /// The peer's own subscribers.
    Peer,
    /// The subscribers on other nodes, to which the peer, a voter, forwards messages.
    Forwarded,
}

#[derive(Debug)]
pub(super) struct RemoteTopics {
    pool: Arc<Pool>,
    /// The hashes of the topics that did not fit, by peer. Bounded by the peers' own limits on subscriptions.
    unlisted: BTreeMap<NodeId, HashSet<u64>>,
    hasher: RandomState,
}

impl RemoteTopics {
    pub(super) fn new(pool: Arc<Pool>) -> Self {
        Self { pool, unlisted: BTreeMap::new(), hasher: RandomState::new() }
    }

    /// Whether the peer must be sent every message, because some of its topics did not fit.
    pub(super) fn needs_every_message(&self, peer: &NodeId) -> bool {
        self.unlisted.contains_key(peer)
    }

    pub(super) fn has_unlisted_topics(&self) -> bool {
        !self.unlisted.is_empty()
    }

    /// Sets the peer's number of subscribers of the topic. A topic's memory counts once, however many peers have it.
    pub(super) fn set<C>(
        &mut self,
        table: &mut TopicTable<C>,
        peer: &NodeId,
        source: SubscriberSource,
        topic: &Topic,
        count: u32,
    ) {
        let is_counted = |table: &TopicTable<C>| table.get(topic).is_some_and(Audience::has_remote);
        let (was_counted, hash) =
            (is_counted(table), self.hasher.hash_one((source, &topic.scope, topic.kind as u8, &topic.name)));
        // A new topic that does not fit becomes unlisted. Only this pool's own limit is checked, not that of the larger pool it belongs to:
        // a burst of requests can fill that one, and the topic would stay unlisted long after the burst.
        if count > 0 && !was_counted && self.pool.taken() + topic.weight() > self.pool.max() {
            self.unlisted.entry(peer.clone()).or_default().insert(hash);
            return;
        }
        // The topic fits now, or has no subscribers left. If it was the peer's last unlisted one, the peer no longer needs every message.
        if self.unlisted.get_mut(peer).is_some_and(|hashes| hashes.remove(&hash) && hashes.is_empty()) {
            self.clear_unlisted_topics(peer);
        }
        table.change(topic, |audience| {
            let counts = if source == SubscriberSource::Peer { &mut audience.remote } else { &mut audience.forwarded };
            counts.remove(peer);
            counts.extend((count > 0).then(|| (peer.clone(), count)));
        });
        match (was_counted, is_counted(table)) {
            (false, true) => self.pool.force_take(topic.weight()),
            (true, false) => self.pool.release(topic.weight()),
            _ => {}
        }
    }

    pub(super) fn clear_unlisted_topics(&mut self, peer: &NodeId) {
        self.unlisted.remove(peer);
    }
}

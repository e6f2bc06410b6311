//! What the service keeps for remote shards, on both sides.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::{Mutex, RwLock};
use tokio::sync::{Notify, watch};
use tokio_util::task::TaskTracker;

use super::interest::Interest;
use super::messages::ReadHandler;
use crate::api::admission::pool::Reservation;
use crate::store::feed::Watch;
use crate::types::{NodeId, ShardId};

/// Beyond so many shards, it is forgotten where all of them were scanned.
const SCANNED_SHARDS_MAX: usize = 4_096;

#[derive(Default)]
pub(in crate::api) struct RemoteState {
    /// The replica that answered each shard's last `SCAN`.
    pub(super) scanned_on: Mutex<BTreeMap<ShardId, NodeId>>,
    pub(super) read_handler: RwLock<Option<ReadHandler>>,
    /// Has a task for each subscription of another node. A node that stops waits for them.
    pub(in crate::api) subscription_tasks: TaskTracker,
    /// When a gap in keyspace events was last logged, by the monotonic clock.
    pub(super) gap_logged_at: Mutex<Option<Duration>>,
    /// The feed bounds these, as it does the watched shards.
    pub(super) followers: Mutex<BTreeMap<ShardId, Arc<ShardFollower>>>,
    /// Those of other nodes, by a random id. Each is a watcher of the feed, which bounds them.
    pub(super) subscriptions: Mutex<BTreeMap<u64, Arc<PeerSubscription>>>,
}

impl RemoteState {
    pub(super) fn note_scan(&self, shard: &ShardId, replica: NodeId) {
        let mut scanned_on = self.scanned_on.lock();
        if scanned_on.len() >= SCANNED_SHARDS_MAX {
            scanned_on.clear();
        }
        scanned_on.insert(shard.clone(), replica);
    }
}

/// What a remote shard's watchers share with the task that polls for them.
pub(super) struct ShardFollower {
    pub(super) interest: Mutex<Interest>,
    pub(super) poll_due: Notify,
    pub(super) progress: watch::Sender<PollProgress>,
    /// Each watch that is opening its snapshot has an entry.
    pub(super) numberings: Mutex<Vec<std::sync::Weak<EventNumbering>>>,
}

/// Events' numbers on the replica and on this node.
pub(super) type EventNumbering = Mutex<Vec<(u64, u64)>>;

#[derive(Clone, Default)]
pub(super) struct PollProgress {
    /// The polls up to this number have been answered, or have failed.
    pub(super) ended: u64,
    /// The replica and the id, while there is a subscription.
    pub(super) subscription: Option<(NodeId, u64)>,
    /// The replica's events up to this number are here.
    pub(super) upto: u64,
}

pub(super) struct PeerSubscription {
    pub(super) watch: Watch,
    pub(super) prefixes: Mutex<Vec<String>>,
    /// The memory of its keys, and its size.
    pub(super) memory: Mutex<(Reservation, usize)>,
    pub(super) polled: Notify,
}

//! Lets a `Store` hold its replicator, the object that decides every write, and adds the methods that set and get it.
//!
//! `store` is a lower layer than `replication`, so it cannot have a field of type `Replicator`. Instead each store has one untyped slot,
//! its *attachment*, which all its shards share. This file defines what goes into that slot. `attachment().get::<Attached>()` returns it,
//! and creates an empty one on first use.
//!
//! The slot also holds the counters with which `local.rs`, the replicator of a store without peers, numbers its writes.

use std::sync::Arc;

use parking_lot::{Mutex, RwLock};

use super::Replicator;
use crate::clock::HybridClock;
use crate::store::{Shard, Store};

/// What replication keeps in a store's attachment slot.
#[derive(Default)]
pub(super) struct Attached {
    /// `None` until `Store::with_replicator` is called.
    replicator: RwLock<Option<Arc<dyn Replicator>>>,
    /// Used only by `local.rs`, and `None` until its first write. It holds this lock from reading a row until the new value is committed,
    /// so the lock also makes its writes run one at a time.
    pub(super) counters: Mutex<Option<Counters>>,
}

/// Numbers the writes of a store without peers. In a cluster, Paxos rounds supply these numbers instead.
pub(super) struct Counters {
    /// Issues row versions, which follow the wall clock but never go back.
    pub(super) clock: HybridClock,
    /// The sequence number of the last committed change (`Frame`).
    pub(super) seq: u64,
}

impl Store {
    /// Installs the replicator that every write goes through from now on, on open shards too. Replaces the previous one, if any.
    pub fn with_replicator(&self, replicator: Arc<dyn Replicator>) {
        // The store receives every write that the replicator commits.
        replicator.subscribe(self.subscription());
        self.attach(replicator);
    }

    /// The same for a replicator that passes its frames to this store already.
    pub(crate) fn attach(&self, replicator: Arc<dyn Replicator>) {
        // If the replicator has a journal, shard files may be written later. If not, the store must sync them at once.
        self.set_journalled(replicator.is_durable());
        let replaced = self.attachment().get::<Attached>().replicator.write().replace(replicator);
        // Dropped outside the lock, because the old replicator may use the store as it shuts down.
        drop(replaced);
    }

    /// The installed replicator, if any.
    #[must_use]
    pub fn replicator(&self) -> Option<Arc<dyn Replicator>> {
        self.attachment().get::<Attached>().replicator.read().clone()
    }
}

impl Shard {
    /// The replicator of the store that this shard belongs to, if one is installed.
    pub(crate) fn replicator(&self) -> Option<Arc<dyn Replicator>> {
        self.attachment().get::<Attached>().replicator.read().clone()
    }
}

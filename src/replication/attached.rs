//! The state that replication attaches to a store: its replicator, and the version counters for writes that are decided without peers.

use std::sync::Arc;

use parking_lot::{Mutex, RwLock};

use super::Replicator;
use crate::clock::HybridClock;
use crate::store::{Shard, Store};

#[derive(Default)]
pub(super) struct Attached {
    replicator: RwLock<Option<Arc<dyn Replicator>>>,
    /// Locked from the read of a row until its frame is committed. `None` before the first such write.
    pub(super) counters: Mutex<Option<Counters>>,
}

/// The sources of versions and of frame sequence numbers.
pub(super) struct Counters {
    pub(super) clock: HybridClock,
    pub(super) seq: u64,
}

impl Store {
    /// Installs the driver that every write goes through from now on, on open shards too, and subscribes to its
    /// commits.
    pub fn with_replicator(&self, replicator: Arc<dyn Replicator>) {
        replicator.subscribe(self.subscription());
        self.set_journalled(replicator.is_durable());
        let replaced = self.attachment().get::<Attached>().replicator.write().replace(replicator);
        // Dropped outside the lock, because the old replicator may use the store as it shuts down.
        drop(replaced);
    }

    /// The installed driver.
    #[must_use]
    pub fn replicator(&self) -> Option<Arc<dyn Replicator>> {
        self.attachment().get::<Attached>().replicator.read().clone()
    }
}

impl Shard {
    /// The driver that is installed in its store.
    pub(crate) fn replicator(&self) -> Option<Arc<dyn Replicator>> {
        self.attachment().get::<Attached>().replicator.read().clone()
    }
}

//! What the keeper has of its node.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;

use crate::api::Service;
use crate::backup::place::BackupConfig;
use crate::cluster::status::Observe;
use crate::replication::QuorumReplicator;
use crate::store::{OWN_DIRECTORY, Store};

/// How long a holder goes on while something fails, before it lets another node try.
pub(super) const FAILING_MAX: Duration = Duration::from_secs(60);

/// What probes and `status` say of backups.
#[derive(Debug, Default)]
pub(crate) struct BackupNews {
    /// Why this node is not ready.
    pub(crate) obstacle: tokio::sync::watch::Sender<Option<String>>,
    pub(crate) notes: Mutex<Vec<String>>,
}

impl BackupNews {
    pub(crate) fn check_filled(&self) -> Result<(), String> {
        self.obstacle.borrow().clone().map_or(Ok(()), Err)
    }
}

pub(crate) struct KeeperParts {
    pub(crate) config: BackupConfig,
    pub(crate) store: Arc<Store>,
    pub(crate) replicator: Arc<QuorumReplicator>,
    pub(crate) service: Arc<Service>,
    pub(crate) observe: Arc<dyn Observe>,
    pub(crate) news: Arc<BackupNews>,
}

impl KeeperParts {
    /// In Unix milliseconds.
    pub(super) fn date(&self) -> i64 {
        self.store.lead().date_at(self.store.time()) / 1_000_000
    }

    pub(super) fn monotonic(&self) -> Duration {
        self.store.clock().monotonic()
    }

    pub(super) fn since(&self, then: Duration) -> Duration {
        self.monotonic().saturating_sub(then)
    }

    pub(super) fn scratch(&self) -> PathBuf {
        self.store.root_dir().join(OWN_DIRECTORY)
    }
}

/// Has `tell` say how far `work` is, now and then, until it has ended.
pub(super) async fn with_progress<T>(every: Duration, tell: impl Fn(), work: impl Future<Output = T>) -> T {
    tokio::pin!(work);
    loop {
        match tokio::time::timeout(every, work.as_mut()).await {
            Ok(done) => return done,
            Err(_) => tell(),
        }
    }
}

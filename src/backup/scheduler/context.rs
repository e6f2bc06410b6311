//! What the backup scheduler uses of its node, and helpers that its modules share.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;

use crate::api::Service;
use crate::backup::ancestry::BackupTemplate;
use crate::backup::error::{BackupError, run_blocking};
use crate::backup::location::BackupConfig;
use crate::backup::repository::Repository;
use crate::cluster::status::{BackupStatus, StatusSource};
use crate::replication::Replicator;
use crate::replication::quorum::QuorumStatus;
use crate::store::{OWN_DIRECTORY, Store};

/// How long the lease holder keeps retrying a failure before it lets another node try.
pub(super) const RETRY_TIME_MAX: Duration = Duration::from_secs(60);

/// The state of backups, as the probes and `status` report it.
#[derive(Debug, Default)]
pub(crate) struct BackupHealth {
    /// Why this node is not ready for clients, if the backups are the reason.
    pub(crate) not_ready_reason: tokio::sync::watch::Sender<Option<String>>,
    /// Remarks on the backups, for `status`.
    pub(crate) notes: Mutex<Vec<String>>,
    /// `None` on a node without a scheduler.
    pub(crate) status: Mutex<Option<BackupStatus>>,
}

impl BackupHealth {
    /// Fails, with the reason, until a new cluster has either restored itself from its backups or found that it need not.
    pub(crate) fn check_initial_restore_is_over(&self) -> Result<(), String> {
        self.not_ready_reason.borrow().clone().map_or(Ok(()), Err)
    }
}

/// The scheduler's handles on its node.
pub(crate) struct SchedulerContext {
    pub(crate) config: BackupConfig,
    pub(crate) store: Arc<Store>,
    pub(crate) replicator: Arc<dyn Replicator>,
    /// Whether the node has a majority.
    pub(crate) quorum: tokio::sync::watch::Receiver<QuorumStatus>,
    pub(crate) service: Arc<Service>,
    /// Reads the cluster's status.
    pub(crate) status_source: Arc<dyn StatusSource>,
    /// Where the scheduler reports its own state.
    pub(crate) health: Arc<BackupHealth>,
}

impl SchedulerContext {
    /// The current date, in Unix milliseconds.
    pub(super) fn date(&self) -> i64 {
        self.store.clock_offset().date_at(self.store.time()) / 1_000_000
    }

    /// How many keys have a local write that waits.
    pub(super) fn outbox_entries(&self) -> u64 {
        self.status_source.cluster().outbox.entries
    }

    pub(super) fn monotonic(&self) -> Duration {
        self.store.clock().monotonic()
    }

    pub(super) fn since(&self, then: Duration) -> Duration {
        self.monotonic().saturating_sub(then)
    }

    pub(super) async fn open_repository(&self) -> Result<Arc<Repository>, BackupError> {
        let config = self.config.clone();
        run_blocking(move || Repository::open_with(&config.to, config.key_file.as_deref(), config.instance_credentials))
            .await
    }

    /// Describes this cluster for a new backup of all shards.
    pub(super) fn describe_cluster(&self) -> BackupTemplate {
        BackupTemplate::for_cluster(self.status_source.cluster(), None)
    }

    /// Runs `work`. Returns `None` if this node has no majority, or loses it before `work` ends.
    pub(super) async fn while_majority_lasts<T>(&self, work: impl Future<Output = T>) -> Option<T> {
        let mut status = self.quorum.clone();
        let lost =
            async { drop(status.wait_for(|status| status.no_quorum.is_some() || status.barred.is_some()).await) };
        tokio::select! {
            biased;
            () = lost => None,
            done = work => Some(done),
        }
    }

    /// The directory for temporary files.
    pub(super) fn scratch_dir(&self) -> PathBuf {
        self.store.root_dir().join(OWN_DIRECTORY)
    }
}

pub(super) fn millis(duration: Duration) -> i64 {
    i64::try_from(duration.as_millis()).unwrap_or(i64::MAX)
}

/// Runs `work`, and calls `report` periodically to report progress until it ends.
pub(super) async fn with_progress<T>(every: Duration, report: impl Fn(), work: impl Future<Output = T>) -> T {
    tokio::pin!(work);
    loop {
        match tokio::time::timeout(every, work.as_mut()).await {
            Ok(done) => return done,
            Err(_) => report(),
        }
    }
}

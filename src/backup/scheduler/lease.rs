//! The lease that decides which node makes the backups. It is one key in the cluster's system shard. Its value, the *lease record*, also
//! carries the state that the holder reports to the other nodes.
//!
//! The holder renews the lease by rewriting the key, on the condition that its version is unchanged. A node that has seen the same version
//! for [`LEASE`] takes the lease by the same conditional write. So no clocks are compared.
//!
//! A second key takes *flush requests*, which ask the holder to *ship* (upload) the committed changes at once.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use super::context::{SchedulerContext, millis};
use crate::backup::ancestry::BackupTemplate;
use crate::backup::error::{BackupError, run_blocking};
use crate::backup::format::BackupId;
use crate::clock::Clock;
use crate::replication::{Decision, Proposal, Replicator};
use crate::store::Store;
use crate::store::update::{Change, Condition, Row, Update, Verdict};
use crate::types::{Ballot, Key, ShardId};

/// How long the lease lasts without a renewal.
pub(super) const LEASE: Duration = Duration::from_secs(10);
/// How often the holder renews the lease.
pub(super) const RENEW_EVERY: Duration = Duration::from_secs(2);
const KEY: &str = "backup";
/// A stopping node writes this key to make the holder ship its changes at once.
pub(super) const FLUSH_KEY: &str = "backup-flush";

/// The running time of a lease record until a holder has determined it.
pub(super) const RUNNING_TIME_UNKNOWN: i64 = 0;

/// The state of the initial restore: with `restore_if_new`, a new cluster restores itself from its backups (`initial_restore.rs`).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub(super) enum InitialRestore {
    #[default]
    Undecided,
    /// From this history (one cluster's series of backups), as of this date. Any node that resumes the restore uses the same source.
    #[serde(rename = "From")]
    InProgress { history: BackupId, at: i64 },
    /// Finished, given up, or not needed.
    Over,
}

/// The value of the lease's key, stored as JSON. Dates are Unix milliseconds, and 0 means never.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct LeaseRecord {
    /// The holder's node name, and a random number that tells this time as the holder (*tenure*) from earlier ones.
    pub(super) holder: Option<(String, u32)>,
    /// Whether that node has `restore_if_new`, and so will decide on the initial restore.
    #[serde(rename = "holder_decides")]
    pub(super) holder_restores_if_new: bool,
    #[serde(rename = "filling")]
    pub(super) initial_restore: InitialRestore,
    /// The partial backups (of one org or shard) that the initial restore uses besides its base, by history and date.
    #[serde(rename = "filling_partial")]
    pub(super) partial_backups: Vec<(BackupId, i64)>,
    #[serde(rename = "filled_percent")]
    pub(super) restored_percent: u64,
    /// The history to which this cluster's backups belong.
    pub(super) history: Option<BackupId>,
    /// The ids of the members' data directories in the clusters that this one restored itself from.
    #[serde(rename = "follows")]
    pub(super) restored_from_disks: Vec<u64>,
    /// The date of the last backup.
    #[serde(rename = "backed_up")]
    pub(super) last_backup_date: i64,
    /// The date up to which changes are shipped.
    #[serde(rename = "shipped")]
    pub(super) shipped_until_date: i64,
    /// The date of the last verification.
    #[serde(rename = "verified")]
    pub(super) last_verification_date: i64,
    /// The id of the history's last backup.
    #[serde(rename = "run")]
    pub(super) last_backup_id: Option<BackupId>,
    /// The cluster's *running time* in milliseconds: a clock that starts as the date and is never adjusted.
    pub(super) running_time: i64,
    /// The version of the last flush request that the holder has answered. All writes that were acknowledged before it are in the
    /// repository.
    #[serde(rename = "answered")]
    pub(super) last_answered_flush: Option<Ballot>,
    /// Why the last backup, or the initial restore, failed.
    pub(super) failure: Option<String>,
    pub(super) shipping_failure: Option<String>,
    pub(super) verifying_failure: Option<String>,
}

impl LeaseRecord {
    /// Reads the lease record and its version from this node's copy.
    pub(super) async fn read(store: &Arc<Store>) -> Result<(Self, Option<Ballot>), BackupError> {
        let Some(shard) = store.find(&ShardId::system()).await.map_err(BackupError::failed)? else {
            return Ok((Self::default(), None));
        };
        let key = key()?;
        let stored = run_blocking(move || shard.stored(&key).map_err(BackupError::failed)).await?;
        let Some(row) = stored.and_then(|stored| stored.into_row()) else { return Ok((Self::default(), None)) };
        Ok((Self::decode(&row)?, Some(row.upd)))
    }

    /// The template for the cluster's scheduled backups: what their manifests say about the cluster, and which history they continue.
    pub(super) fn backup_template(&self, context: &SchedulerContext) -> BackupTemplate {
        let mut template = context.describe_cluster();
        template.history = self.history;
        template.manifest.restored_from_disks.clone_from(&self.restored_from_disks);
        template.manifest.keep_ms = Some(millis(context.config.keep));
        template
    }

    /// Whether the holder has shipped all that came before the flush request with this version.
    pub(super) fn has_answered_flush(&self, request: Option<Ballot>) -> bool {
        request.is_some() && self.last_answered_flush >= request
    }

    /// Writes the lease record without holding the lease, if the key still has this version.
    pub(super) async fn replace(&self, replicator: &dyn Replicator, version: Ballot) -> Option<Ballot> {
        put(replicator, KEY, Condition::UpdIs(version), serde_json::to_vec(self).ok()?).await
    }

    fn decode(row: &Row) -> Result<Self, BackupError> {
        let decode_error =
            |why| BackupError::Failed(format!("this version cannot read the cluster's record of backups: {why}"));
        serde_json::from_slice(row.value.as_bytes()).map_err(decode_error)
    }
}

fn key() -> Result<Key, BackupError> {
    Key::parse(KEY).map_err(BackupError::failed)
}

/// Writes a flush request. Returns its version, or `None` if it may not have been written.
pub(super) async fn request_flush(replicator: &dyn Replicator) -> Option<Ballot> {
    put(replicator, FLUSH_KEY, Condition::Always, rand::random::<u64>().to_string().into_bytes()).await
}

/// Writes a key of the system shard. Returns its new version, or `None` if it may not have been written.
async fn put(replicator: &dyn Replicator, key: &str, condition: Condition, value: Vec<u8>) -> Option<Ballot> {
    let (key, update) = (Key::parse(key).ok()?, Update { condition, change: Change::Put(value.into()) });
    match replicator.propose(Proposal { shard: ShardId::system(), key, update, timeout: Some(LEASE / 2) }).await {
        Decision::Accept(outcome) if outcome.verdict == Verdict::Written => Some(outcome.after?.upd),
        _ => None,
    }
}

/// Why the lease was not written.
#[derive(Debug, thiserror::Error)]
pub(super) enum LeaseError {
    #[error("another node makes the backups now")]
    Lost,
    #[error("the lease of backups could not be renewed: {0}")]
    Unconfirmed(String),
}

/// One node's tenure of the lease. It begins with the first [`BackupLease::save`] that succeeds.
pub(super) struct BackupLease {
    replicator: Arc<dyn Replicator>,
    clock: Arc<dyn Clock>,
    holder: (String, u32),
    pub(super) record: Mutex<LeaseRecord>,
    /// The last version of the key that was seen. Locked while the key is written.
    version: tokio::sync::Mutex<Option<Ballot>>,
    /// When the last successful write started, by the monotonic clock.
    confirmed_at: Mutex<Duration>,
    /// The monotonic time, in milliseconds, up to which the lease record's running time is counted.
    running_time_updated_at: Mutex<i64>,
}

impl BackupLease {
    pub(super) fn new(context: &SchedulerContext, node: String, record: LeaseRecord, version: Option<Ballot>) -> Self {
        let (holder, holder_restores_if_new) = ((node, rand::random()), context.config.restore_if_new);
        let record = Mutex::new(LeaseRecord { holder: Some(holder.clone()), holder_restores_if_new, ..record });
        let (replicator, clock) = (context.replicator.clone(), context.store.clock());
        let running_time_updated_at = Mutex::new(millis(clock.monotonic()));
        Self {
            replicator,
            clock,
            holder,
            running_time_updated_at,
            record,
            version: version.into(),
            confirmed_at: Mutex::default(),
        }
    }

    /// Brings the running time in the lease record up to date, and returns it.
    pub(super) fn update_running_time(&self) -> i64 {
        self.raise_running_time_to(0)
    }

    /// Like `update_running_time`, but the result is at least `minimum`. An unknown running time starts at `minimum`.
    pub(super) fn raise_running_time_to(&self, minimum: i64) -> i64 {
        let (mut record, now) = (self.record.lock(), millis(self.clock.monotonic()));
        let elapsed = now - std::mem::replace(&mut *self.running_time_updated_at.lock(), now);
        if record.running_time != RUNNING_TIME_UNKNOWN {
            record.running_time += elapsed;
        }
        record.running_time = record.running_time.max(minimum);
        record.running_time
    }

    /// The time since the lease was last confirmed. The node may have been partitioned or paused for this long.
    pub(super) fn unconfirmed_for(&self) -> Duration {
        self.clock.monotonic().saturating_sub(*self.confirmed_at.lock())
    }

    /// Writes the lease record, and so proves that no other node has held the lease since this tenure began.
    pub(super) async fn save(&self) -> Result<(), LeaseError> {
        let unconfirmed = |why: &dyn std::fmt::Display| LeaseError::Unconfirmed(why.to_string());
        let mut version = self.version.lock().await;
        let began = self.clock.monotonic();
        self.update_running_time();
        // Try twice: the previous write may have succeeded although its response was lost, and so have changed the version.
        for _ in 0..2 {
            let value = serde_json::to_vec(&*self.record.lock()).map_err(|why| unconfirmed(&why))?;
            let condition = version.map_or(Condition::Absent, Condition::UpdIs);
            let (key, update) =
                (key().map_err(|why| unconfirmed(&why))?, Update { condition, change: Change::Put(value.into()) });
            let proposal = Proposal { shard: ShardId::system(), key, update, timeout: Some(LEASE / 2) };
            let outcome = match self.replicator.propose(proposal).await {
                Decision::Accept(outcome) => outcome,
                Decision::Reject(why) => return Err(unconfirmed(&why)),
                Decision::Timeout => return Err(unconfirmed(&"no majority answered in time")),
            };
            // If the condition failed but the lease record still names this tenure, retry with the version found. Otherwise the lease is
            // lost.
            let is_written = outcome.verdict == Verdict::Written;
            let is_ours =
                |row: &Row| LeaseRecord::decode(row).is_ok_and(|found| found.holder.as_ref() == Some(&self.holder));
            *version = Some(outcome.after.filter(|row| is_written || is_ours(row)).ok_or(LeaseError::Lost)?.upd);
            if is_written {
                *self.confirmed_at.lock() = began;
                return Ok(());
            }
        }
        // Both attempts found a version that an earlier, unacknowledged renewal had written.
        Err(unconfirmed(&"earlier writes of it came between"))
    }

    /// Lets another node take over at once.
    pub(super) async fn release(&self) {
        self.record.lock().holder = None;
        // If this fails, the other nodes wait until the lease has expired.
        let _ = self.save().await;
    }
}

//! The lease that decides which node makes the backups. It is one key in the cluster's system shard. Its value, the *ledger*, also carries
//! the state that the holder reports to the other nodes.
//!
//! The holder renews the lease by rewriting the key, on the condition that its version is unchanged. A node that has seen the same version
//! for [`LEASE`] takes the lease by the same conditional write. So no clocks are compared. A second key takes *flush requests*, which ask
//! the holder to *ship* (upload) the committed changes at once. A *history* is the series of backups that one cluster has made.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use super::parts::{SchedulerParts, millis};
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

/// The state of the *fill*: with `restore_if_new`, a new cluster restores itself from its backups (`fill.rs`).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub(super) enum Filling {
    #[default]
    Undecided,
    /// In progress, from this history as of this date. Any node that resumes the fill uses the same source.
    From {
        history: BackupId,
        at: i64,
    },
    Over,
}

/// The value of the lease's key, stored as JSON. Dates are Unix milliseconds, and 0 means never.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Ledger {
    /// The holder's node name, and a random number that identifies this tenure.
    pub(super) holder: Option<(String, u32)>,
    /// Whether that node has `restore_if_new`, and so decides on `filling`.
    pub(super) holder_decides: bool,
    pub(super) filling: Filling,
    /// The backups of fewer shards that the fill also uses, by history and date.
    pub(super) filling_partial: Vec<(BackupId, i64)>,
    pub(super) filled_percent: u64,
    /// The history to which this cluster's backups belong.
    pub(super) history: Option<BackupId>,
    /// The storage ids of the clusters that this one restored itself from.
    pub(super) follows: Vec<u64>,
    /// The date of the last backup.
    pub(super) backed_up: i64,
    /// The date up to which changes are shipped.
    pub(super) shipped: i64,
    /// The date of the last verification.
    pub(super) verified: i64,
    /// The run id of the history's last backup.
    pub(super) run: Option<BackupId>,
    /// The cluster's *running time* in milliseconds: a clock that starts as the date and is never set. 0 until a holder has determined it.
    pub(super) running_time: i64,
    /// The version of a flush request. All writes that were acknowledged before it are in the repository.
    pub(super) answered: Option<Ballot>,
    /// Why the last backup, or filling, failed.
    pub(super) failure: Option<String>,
    pub(super) shipping_failure: Option<String>,
    pub(super) verifying_failure: Option<String>,
}

impl Ledger {
    /// Reads the ledger and its version from this node's copy.
    pub(super) async fn read(store: &Arc<Store>) -> Result<(Self, Option<Ballot>), BackupError> {
        let Some(shard) = store.find(&ShardId::system()).await.map_err(BackupError::failed)? else {
            return Ok((Self::default(), None));
        };
        let key = key()?;
        let stored = run_blocking(move || shard.stored(&key).map_err(BackupError::failed)).await?;
        let Some(row) = stored.and_then(|stored| stored.into_row()) else { return Ok((Self::default(), None)) };
        Ok((Self::of(&row)?, Some(row.upd)))
    }

    /// Whether the holder has shipped all that came before the flush request with this version.
    pub(super) fn has_answered(&self, request: Option<Ballot>) -> bool {
        request.is_some() && self.answered >= request
    }

    /// Writes the ledger without holding the lease, if the key still has this version.
    pub(super) async fn replace(&self, replicator: &dyn Replicator, version: Ballot) -> Option<Ballot> {
        put(replicator, KEY, Condition::UpdIs(version), serde_json::to_vec(self).ok()?).await
    }

    fn of(row: &Row) -> Result<Self, BackupError> {
        let unread =
            |why| BackupError::Failed(format!("this version cannot read the cluster's record of backups: {why}"));
        serde_json::from_slice(row.value.as_bytes()).map_err(unread)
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
    pub(super) ledger: Mutex<Ledger>,
    /// The last version of the key that was seen. Locked while the key is written.
    version: tokio::sync::Mutex<Option<Ballot>>,
    /// When the last successful write started, by the monotonic clock.
    confirmed: Mutex<Duration>,
    /// The monotonic time, in milliseconds, up to which the ledger's running time is counted.
    counted: Mutex<i64>,
}

impl BackupLease {
    pub(super) fn new(parts: &SchedulerParts, node: String, ledger: Ledger, version: Option<Ballot>) -> Self {
        let (holder, holder_decides) = ((node, rand::random()), parts.config.restore_if_new);
        let ledger = Mutex::new(Ledger { holder: Some(holder.clone()), holder_decides, ..ledger });
        let (replicator, clock) = (parts.replicator.clone(), parts.store.clock());
        let counted = Mutex::new(millis(clock.monotonic()));
        Self { replicator, clock, holder, counted, ledger, version: version.into(), confirmed: Mutex::default() }
    }

    /// Advances the ledger's running time to now, and to no less than `at_least`.
    pub(super) fn running_time(&self, at_least: i64) -> i64 {
        let (mut ledger, now) = (self.ledger.lock(), millis(self.clock.monotonic()));
        let passed = now - std::mem::replace(&mut *self.counted.lock(), now);
        ledger.running_time = at_least.max(if ledger.running_time == 0 { 0 } else { ledger.running_time + passed });
        ledger.running_time
    }

    /// The time since the lease was last confirmed. The node may have been partitioned or paused for this long.
    pub(super) fn unconfirmed_for(&self) -> Duration {
        self.clock.monotonic().saturating_sub(*self.confirmed.lock())
    }

    /// Writes the ledger, and so proves that no other node has held the lease since this tenure began.
    pub(super) async fn save(&self) -> Result<(), LeaseError> {
        let unconfirmed = |why: &dyn std::fmt::Display| LeaseError::Unconfirmed(why.to_string());
        let mut version = self.version.lock().await;
        let began = self.clock.monotonic();
        self.running_time(0);
        // Try twice: the previous write may have succeeded although its response was lost, and so have changed the version.
        for _ in 0..2 {
            let value = serde_json::to_vec(&*self.ledger.lock()).map_err(|why| unconfirmed(&why))?;
            let condition = version.map_or(Condition::Absent, Condition::UpdIs);
            let (key, update) =
                (key().map_err(|why| unconfirmed(&why))?, Update { condition, change: Change::Put(value.into()) });
            let proposal = Proposal { shard: ShardId::system(), key, update, timeout: Some(LEASE / 2) };
            let outcome = match self.replicator.propose(proposal).await {
                Decision::Accept(outcome) => outcome,
                Decision::Reject(why) => return Err(unconfirmed(&why)),
                Decision::Timeout => return Err(unconfirmed(&"no majority answered in time")),
            };
            // If the condition failed but the ledger still names this tenure, retry with the version found. Otherwise the lease is lost.
            let is_written = outcome.verdict == Verdict::Written;
            let is_ours = |row: &Row| Ledger::of(row).is_ok_and(|found| found.holder.as_ref() == Some(&self.holder));
            *version = Some(outcome.after.filter(|row| is_written || is_ours(row)).ok_or(LeaseError::Lost)?.upd);
            if is_written {
                *self.confirmed.lock() = began;
                return Ok(());
            }
        }
        Err(unconfirmed(&"earlier writes of it came between"))
    }

    /// Lets another node take over at once.
    pub(super) async fn release(&self) {
        self.ledger.lock().holder = None;
        // If this fails, the other nodes wait until the lease has expired.
        let _ = self.save().await;
    }
}

//! The backup scheduler, which makes the cluster's automatic backups. One voter holds a lease and does the work. Every node watches the
//! lease, and shows the status that the holder writes into its value, the *lease record*.
//!
//! ```text
//!   take the lease ─► restore a new cluster ─► term ─► term ─► …      until the lease is lost, or all fails for a minute
//! ```
//!
//! - A *term* is one uninterrupted log of changes, with the backups made during it.
//! - To *ship* changes is to upload them to the repository.
//! - A *flush request* asks the holder to ship at once. A stopping node writes one, and the holder answers it in the lease record.
//! - A *history* is the series of one cluster's backups in the repository.
//! - *Running time* is the clock by which the age of backups is measured. It starts as the date, and is never adjusted.
//! - The *outbox* holds the local writes that this node has acknowledged, and that no majority has accepted yet.

mod change_feed;
mod context;
mod dates;
mod initial_restore;
mod lease;
mod shipper;
mod snapshot;
mod stop;
mod term;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use metrics::gauge;
use parking_lot::Mutex;
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;

use self::change_feed::BackupFeed;
pub(crate) use self::context::{BackupHealth, SchedulerContext};
pub(crate) use self::initial_restore::give_up_initial_restore;
use self::lease::{BackupLease, InitialRestore, LEASE, LeaseError, LeaseRecord, RENEW_EVERY, RUNNING_TIME_UNKNOWN};
use self::stop::CopyAtLastMajority;
use self::term::Term;
use super::ancestry::{BackupKind, BackupTemplate};
use super::error::BackupError;
use super::format::BackupId;
use super::repository::Repository;
use crate::cluster::status::{BackupStatus, Role};
use crate::telemetry;

/// How often each node reads the lease record.
const CHECK_EVERY: Duration = Duration::from_millis(250);
/// The initial and maximum back-off of a node that has failed as holder, before it competes for the lease again.
const PAUSE_MIN: Duration = Duration::from_secs(2);
const PAUSE_MAX: Duration = Duration::from_secs(60);
/// How long a stopping node tries to get its last changes shipped, and then how long it tries to release the lease.
const SHIP_TIMEOUT: Duration = Duration::from_secs(15);
const RELEASE_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a node that stops right after its start waits for a majority.
const JOIN_TIMEOUT: Duration = Duration::from_secs(3);

/// The backup scheduler of one node. Dropping it is as abrupt as a crash.
pub(crate) struct BackupScheduler {
    state: Arc<SchedulerState>,
    task: AbortOnDropHandle<()>,
}

struct SchedulerState {
    context: SchedulerContext,
    /// Receives the changes that are committed on this node.
    change_feed: Arc<BackupFeed>,
    /// The first stage of a shutdown: cancelled when the node starts waiting for its last changes to be shipped.
    stopping: CancellationToken,
    /// The second stage: cancelled when the node stops waiting for other nodes. It then gives up the lease for good.
    resign: CancellationToken,
    /// The lease record as it was when this node last held the lease. It may have been unable to write it.
    last_record: Mutex<Option<LeaseRecord>>,
    /// Whether `resign` has ended a term with all changes shipped.
    has_shipped_all: AtomicBool,
    own_copy: Mutex<CopyAtLastMajority>,
}

impl BackupScheduler {
    /// Call this before clients are admitted: after a write, a new cluster would no longer count as new.
    pub(crate) async fn start(context: SchedulerContext) -> Self {
        let change_feed = Arc::new(BackupFeed::of(&context.store));
        context.replicator.subscribe(change_feed.clone());
        let may_be_new = context.config.restore_if_new && !initial_restore::has_shards(&context).await.unwrap_or(false);
        let (record, _) = LeaseRecord::read(&context.store).await.unwrap_or_default();
        publish_status(&context, &record, may_be_new);
        let (stopping, resign, last_record, has_shipped_all, own_copy) = Default::default();
        let state =
            Arc::new(SchedulerState { context, change_feed, stopping, resign, last_record, has_shipped_all, own_copy });
        let task_state = Arc::clone(&state);
        let task = tokio::spawn(async move {
            tokio::select! {
                () = keep_publishing_status(&task_state, may_be_new) => {}
                () = Box::pin(contend_for_lease(&task_state)) => {}
            }
        });
        Self { state, task: AbortOnDropHandle::new(task) }
    }

    /// Gets the last changes shipped, and releases the lease. The node must already refuse writes. An error says why changes may be
    /// missing.
    pub(crate) async fn stop(mut self) -> Result<(), String> {
        let shipped = tokio::time::timeout(SHIP_TIMEOUT, Box::pin(self.ship_last_changes())).await;
        self.state.resign.cancel();
        if !self.task.is_finished() {
            // If this times out, the other nodes wait until the lease has expired.
            let _ = tokio::time::timeout(RELEASE_TIMEOUT, &mut self.task).await;
        }
        // A holder that could not confirm that other nodes' writes are shipped may still have shipped its own.
        let is_idle = self.state.context.service.in_flight() == 0 && self.state.context.outbox_entries() == 0;
        if is_idle && self.state.has_shipped_all.load(Ordering::Relaxed) {
            return Ok(());
        }
        let notes: String = self.state.context.health.notes.lock().iter().flat_map(|note| ["; ", note]).collect();
        let shipped = shipped.map_err(|_| format!("they were not shipped within {SHIP_TIMEOUT:?}{notes}"))?;
        shipped.map_err(|error| error.to_string())
    }

    /// Gets this node's writes into the repository: through the holder while there is a majority, and otherwise by a final backup.
    async fn ship_last_changes(&mut self) -> Result<(), BackupError> {
        let state = &*self.state;
        let SchedulerState { context, change_feed, .. } = state;
        state.stopping.cancel();
        // A cluster whose initial restore is not over has accepted no client's write.
        if context.health.check_initial_restore_is_over().is_err() {
            return Ok(());
        }
        // A node that has just started gets a moment to find a majority.
        if !state.has_had_majority() {
            let mut status = context.quorum.clone();
            drop(tokio::time::timeout(JOIN_TIMEOUT, status.wait_for(|status| status.no_quorum.is_none())).await);
        }
        context.while_majority_lasts(context.service.drained()).await;
        if state.is_cluster_empty().await? {
            return Ok(());
        }
        let shipped_by_holder =
            context.while_majority_lasts(Box::pin(stop::await_shipping(context, change_feed))).await.is_some();
        if shipped_by_holder {
            return Ok(());
        }
        // No majority is left. If this node holds the lease, it ships what it has as it resigns.
        state.resign.cancel();
        (&mut self.task).await.map_err(BackupError::failed)?;
        let record = state.latest_record().await?;
        if state.needs_final_backup(&record).await? {
            let own_copy = *state.own_copy.lock();
            Box::pin(stop::make_final_backup(context, change_feed, &record, own_copy)).await?;
        }
        match context.outbox_entries() {
            0 => Ok(()),
            keys => Err(BackupError::Failed(format!("local writes to {keys} keys have reached no majority"))),
        }
    }
}

impl SchedulerState {
    fn has_had_majority(&self) -> bool {
        *self.own_copy.lock() != CopyAtLastMajority::NeverHadMajority
    }

    /// Whether a change was committed here since the start, or a local write is waiting in the outbox.
    fn has_seen_writes(&self) -> bool {
        self.change_feed.flush_requests().last_change.is_some() || self.context.outbox_entries() != 0
    }

    /// Whether this node can tell that the cluster has nothing to back up.
    async fn is_cluster_empty(&self) -> Result<bool, BackupError> {
        Ok(!self.has_seen_writes()
            && self.context.replicator.holds_every_shard()
            && !initial_restore::has_shards(&self.context).await?)
    }

    /// The latest lease record that this node knows, once it has resigned.
    async fn latest_record(&self) -> Result<LeaseRecord, BackupError> {
        let (stored, _) = LeaseRecord::read(&self.context.store).await?;
        let me = self.context.status_source.cluster().node.to_string();
        if stored.holder.as_ref().is_none_or(|(holder, _)| *holder != me) {
            return Ok(stored);
        }
        // This node was the holder. Without a majority it could not write its last lease record, so use the one in memory.
        Ok(LeaseRecord { holder: None, ..self.last_record.lock().take().unwrap_or(stored) })
    }

    /// Whether this node, which is left without a majority, may have rows that the repository lacks.
    async fn needs_final_backup(&self, record: &LeaseRecord) -> Result<bool, BackupError> {
        // If the holder has answered a flush request that came after the last change, that change is shipped.
        let request_after_last_change = self.change_feed.flush_requests().first_after_last_change;
        if self.has_shipped_all.load(Ordering::Relaxed) || record.has_answered_flush(request_after_last_change) {
            return Ok(false);
        }
        // Even without new writes, the shards may have writes that were never shipped because of a crash.
        Ok(self.has_had_majority() || self.has_seen_writes() || initial_restore::has_shards(&self.context).await?)
    }
}

/// Keeps publishing the lease record's state, and records whether this node has all rows. Never returns.
async fn keep_publishing_status(state: &SchedulerState, may_be_new: bool) {
    let context = &state.context;
    loop {
        tokio::time::sleep(CHECK_EVERY).await;
        let status = context.quorum.borrow().clone();
        if status.no_quorum.is_none() {
            let has_all_rows = status.ready().is_ok() && context.replicator.holds_every_shard();
            *state.own_copy.lock() =
                if has_all_rows { CopyAtLastMajority::Complete } else { CopyAtLastMajority::Incomplete };
        }
        match LeaseRecord::read(&context.store).await {
            Ok((record, _)) => publish_status(context, &record, may_be_new),
            Err(error) => *context.health.notes.lock() = vec![format!("backups: {error}")],
        }
    }
}

/// Publishes the lease record's state: sets the metrics and the status notes, and whether clients are admitted.
fn publish_status(context: &SchedulerContext, record: &LeaseRecord, may_be_new: bool) {
    // The lease record's dates are in milliseconds, and the gauges' in seconds.
    gauge!(telemetry::BACKUP_LAST).set(record.last_backup_date as f64 / 1000.0);
    gauge!(telemetry::BACKUP_SHIPPED).set(record.shipped_until_date as f64 / 1000.0);
    gauge!(telemetry::BACKUP_INTERVAL).set(context.config.every.as_secs_f64());
    gauge!(telemetry::BACKUP_VERIFIED).set(record.last_verification_date as f64 / 1000.0);
    gauge!(telemetry::BACKUP_VERIFY_INTERVAL).set(context.config.verify_every.as_secs_f64());
    let failures = [
        ("backups", &record.failure),
        ("shipping changes", &record.shipping_failure),
        ("verifying backups", &record.verifying_failure),
    ];
    let note = |(what, why): (&str, &Option<String>)| Some(format!("{what}: {}", why.as_ref()?));
    let (notes, mut status) = (Vec::from_iter(failures.into_iter().filter_map(note)), BackupStatus::default());
    status.failure = notes.first().cloned();
    status.last_backup_age_s = (record.last_backup_date != 0)
        .then(|| u64::try_from(context.date().saturating_sub(record.last_backup_date) / 1000).unwrap_or(0));
    *context.health.notes.lock() = notes;
    *context.health.status.lock() = Some(status);
    let (from, percent) = (&context.config.to, record.restored_percent);
    // Clients are refused during the initial restore, and while one may be needed.
    let not_ready_reason = match record.initial_restore {
        InitialRestore::Undecided if may_be_new => {
            Some(format!("this cluster may be new, and has yet to look for backups in {from}"))
        }
        InitialRestore::InProgress { .. } => {
            Some(format!("this new cluster fills itself from {from}: {percent}% is done"))
        }
        InitialRestore::Undecided | InitialRestore::Over => None,
    };
    context.service.set_restoring(not_ready_reason.is_some());
    let failure = initial_restore::failure_and_advice(context, record).unwrap_or_default();
    context.health.not_ready_reason.send_replace(not_ready_reason.map(|reason| reason + &failure));
}

/// Takes the lease whenever it is free, until the node stops.
async fn contend_for_lease(state: &SchedulerState) {
    let SchedulerState { context, stopping, resign, .. } = state;
    let mut pause = PAUSE_MIN;
    while let Some(lease) = resign.run_until_cancelled(take_lease(context, stopping)).await {
        tracing::info!(to = %context.config.to, "this node makes the cluster's backups");
        gauge!(telemetry::BACKUP_HOLDER).set(1.0);
        let previous_backup_date = lease.record.lock().last_backup_date;
        let ended = tokio::select! {
            ended = Box::pin(work_as_holder(state, &lease)) => ended,
            why = keep_renewing(&lease) => Err(BackupError::failed(why)),
        };
        gauge!(telemetry::BACKUP_HOLDER).set(0.0);
        if let Err(error) = ended {
            tracing::warn!(%error, "this node leaves the backups to the others for now");
            lease.record.lock().failure = Some(error.to_string());
        }
        *state.last_record.lock() = Some(lease.record.lock().clone());
        context.while_majority_lasts(lease.release()).await;
        // Back off further if no backup was made. A stopping node waits only the minimum, as it may need the lease to ship.
        pause = if lease.record.lock().last_backup_date == previous_backup_date {
            (pause * 2).min(PAUSE_MAX)
        } else {
            PAUSE_MIN
        };
        resign.run_until_cancelled(tokio::time::sleep(PAUSE_MIN)).await;
        stopping.run_until_cancelled(tokio::time::sleep(pause - PAUSE_MIN)).await;
    }
}

/// Waits until the lease is free and this node is a ready voter, and takes it.
async fn take_lease(context: &SchedulerContext, stopping: &CancellationToken) -> BackupLease {
    gauge!(telemetry::BACKUP_HOLDER).set(0.0);
    let me = context.status_source.cluster().node.to_string();
    // The lease record's last version, and when it was first seen.
    let (mut seen_version, mut seen_since) = (None, context.monotonic());
    loop {
        tokio::time::sleep(CHECK_EVERY).await;
        let Ok((record, version)) = LeaseRecord::read(&context.store).await else { continue };
        // Without a quorum, seeing no renewal does not mean that the holder is dead.
        let is_ready = context.quorum.borrow().ready().is_ok();
        if version != seen_version || !is_ready {
            (seen_version, seen_since) = (version, context.monotonic());
        }
        // A stopping node cannot wait a full lease for a holder that has died.
        let silence_max = if stopping.is_cancelled() { LEASE / 2 } else { LEASE };
        let is_free =
            record.holder.as_ref().is_none_or(|(node, _)| *node == me) || context.since(seen_since) >= silence_max;
        // During the rollout of a new configuration, the holder may lack `restore_if_new`. It would never decide on the initial restore,
        // which this node waits for.
        let must_take_over = context.config.restore_if_new
            && !record.holder_restores_if_new
            && record.initial_restore == InitialRestore::Undecided;
        let is_voter = || context.status_source.cluster().nodes.iter().any(|node| node.me && node.role == Role::Voter);
        if is_ready && (is_free || must_take_over) && is_voter() {
            let lease = BackupLease::new(context, me.clone(), record, version);
            match lease.save().await {
                Ok(()) => return lease,
                Err(why) => tracing::debug!(%why, "this node did not get the lease of backups"),
            }
        }
    }
}

/// Renews the lease until it is lost or has expired, and returns why.
async fn keep_renewing(lease: &BackupLease) -> LeaseError {
    loop {
        tokio::time::sleep(RENEW_EVERY).await;
        match lease.save().await {
            Ok(()) => {}
            Err(LeaseError::Unconfirmed(_)) if lease.unconfirmed_for() < LEASE => {}
            Err(why) => return why,
        }
    }
}

/// The work of the lease holder. Returns `Ok` only when the node stops.
async fn work_as_holder(state: &SchedulerState, lease: &BackupLease) -> Result<(), BackupError> {
    let SchedulerState { context, change_feed, resign, .. } = state;
    let prepare = async {
        initial_restore::restore_if_new(context, lease).await?;
        open_history(context, lease).await
    };
    let Some(prepared) = resign.run_until_cancelled(Box::pin(prepare)).await else { return Ok(()) };
    let (repository, template, history) = prepared?;
    let template = Mutex::new(template);
    while !resign.is_cancelled() {
        let is_all_shipped =
            Term::begin(context, &repository, lease, change_feed, &template, history).run(resign).await?;
        state.has_shipped_all.store(is_all_shipped && resign.is_cancelled(), Ordering::Relaxed);
    }
    Ok(())
}

/// Opens the repository, finds the history to continue, and updates the lease record from it. Returns the repository, the template for new
/// backups, and the history's id.
async fn open_history(
    context: &SchedulerContext,
    lease: &BackupLease,
) -> Result<(Arc<Repository>, BackupTemplate, BackupId), BackupError> {
    let repository = context.open_repository().await?;
    let previous_record = lease.record.lock().clone();
    // Do this even if the history is known: a node without the encryption key must find out before it ships a change.
    let mut template = previous_record.backup_template(context);
    let history = template.find_history(&repository, BackupKind::Scheduled, context.date()).await?;
    let in_repository = template.resume_point(&repository).await?;
    // The running time continues from the repository, or else from the lease record. If neither has one, it starts as the date.
    match in_repository.running_time {
        Some(running_time) => lease.raise_running_time_to(running_time),
        None if previous_record.running_time == RUNNING_TIME_UNKNOWN => lease.raise_running_time_to(context.date()),
        None => lease.update_running_time(),
    };
    // If the lease record names a later backup than the repository's last, that backup is missing. Warn, and go on from what is there.
    let last_backup_id = in_repository.last_backup.map(|name| name.run);
    if last_backup_id < previous_record.last_backup_id {
        repository.objects.check_present().await?;
        tracing::warn!(to = %context.config.to, "the cluster's last backup is not there: it was deleted, backup.to has changed, or the voters do not share that place");
    }
    let mut record = lease.record.lock();
    record.history = Some(history);
    record.last_backup_id = last_backup_id;
    Ok((repository, template, history))
}

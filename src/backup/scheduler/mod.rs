//! The backup scheduler, which makes the cluster's automatic backups. One voter holds a lease and does the work. Every node watches the
//! lease, and shows the status that its holder reports in the lease's value, the *ledger*. A *tenure* is one node's time as the holder. A
//! *term* is one uninterrupted log of changes within a tenure, with the backups made during it. To *fill* a new cluster is to restore it
//! from the repository, and to *ship* changes is to upload them.
//!
//! ```text
//!   take the lease ─► fill a new cluster ─► term ─► term ─► …      until it is lost, or all fails for a minute
//! ```

mod change_feed;
mod dates;
mod fill;
mod lease;
mod parts;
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
pub(crate) use self::fill::give_up_fill;
use self::lease::{BackupLease, Filling, LEASE, LeaseError, Ledger, RENEW_EVERY};
pub(crate) use self::parts::{BackupHealth, SchedulerParts};
use self::term::Term;
use super::error::BackupError;
use crate::cluster::status::Role;
use crate::replication::Replicator as _;
use crate::telemetry;
use crate::types::Ballot;

/// How often each node reads the ledger.
const CHECK_EVERY: Duration = Duration::from_millis(250);
/// The initial and maximum back-off of a node that has failed as holder, before it competes for the lease again.
const PAUSE_MIN: Duration = Duration::from_secs(2);
const PAUSE_MAX: Duration = Duration::from_secs(60);
/// How long a stopping node tries to get its last changes shipped, and then how long it tries to release the lease.
const SHIPPED_WITHIN: Duration = Duration::from_secs(15);
const RELEASED_WITHIN: Duration = Duration::from_secs(2);
/// How long a node that stops right after its start waits for a majority.
const JOINED_WITHIN: Duration = Duration::from_secs(3);

/// The backup scheduler of one node. Dropping it is as abrupt as a crash.
pub(crate) struct BackupScheduler {
    state: Arc<SchedulerState>,
    task: AbortOnDropHandle<()>,
}

struct SchedulerState {
    /// The parts of the node that the scheduler uses. `parts.news` is the backups' health, as this node reports it.
    parts: SchedulerParts,
    /// Receives the changes that are committed on this node.
    change_feed: Arc<BackupFeed>,
    /// Cancelled when the node starts waiting for its last changes to be shipped.
    stopping: CancellationToken,
    /// Cancelled when the node stops waiting for other nodes. The current tenure then ends, and no new one begins.
    stop: CancellationToken,
    /// The ledger at the end of this node's last tenure, which it may have been unable to write.
    last_ledger: Mutex<Option<Ledger>>,
    /// Whether `stop` has ended a term with all changes shipped.
    is_flushed: AtomicBool,
    /// Whether this node had all rows of all shards when it last had a majority. `None` if it never had one.
    had_everything: Mutex<Option<bool>>,
}

impl BackupScheduler {
    /// Call this before clients are admitted: after a write, a new cluster would no longer count as new.
    pub(crate) async fn start(parts: SchedulerParts) -> Self {
        let change_feed = Arc::new(BackupFeed::of(&parts.store));
        parts.replicator.subscribe(change_feed.clone());
        let may_be_new = parts.config.restore_if_new && !fill::has_shards(&parts).await.unwrap_or(false);
        show(&parts, &Ledger::read(&parts.store).await.unwrap_or_default().0, may_be_new);
        let (stopping, stop, last_ledger, is_flushed, had_everything) = Default::default();
        let state =
            Arc::new(SchedulerState { parts, change_feed, stopping, stop, last_ledger, is_flushed, had_everything });
        let own = Arc::clone(&state);
        let task = tokio::spawn(async move {
            tokio::select! {
                () = keep_showing(&own, may_be_new) => {}
                () = Box::pin(contend(&own)) => {}
            }
        });
        Self { state, task: AbortOnDropHandle::new(task) }
    }

    /// Gets the last changes shipped, and releases the lease. The node must already refuse writes. An error says why changes may be
    /// missing.
    pub(crate) async fn stop(mut self) -> Result<(), String> {
        let shipped = tokio::time::timeout(SHIPPED_WITHIN, Box::pin(self.ship_last())).await;
        self.state.stop.cancel();
        if !self.task.is_finished() {
            // If this times out, the other nodes wait until the lease has expired.
            let _ = tokio::time::timeout(RELEASED_WITHIN, &mut self.task).await;
        }
        // A holder that could not confirm that other nodes' writes are shipped may still have shipped its own.
        let is_idle =
            self.state.parts.service.in_flight() == 0 && self.state.parts.replicator.status().outbox.entries == 0;
        if is_idle && self.state.is_flushed.load(Ordering::Relaxed) {
            return Ok(());
        }
        let notes: String = self.state.parts.news.notes.lock().iter().flat_map(|note| ["; ", note]).collect();
        let shipped = shipped.map_err(|_| format!("they were not shipped within {SHIPPED_WITHIN:?}{notes}"))?;
        shipped.map_err(|error| error.to_string())
    }

    /// Gets this node's writes into the repository: through the holder while there is a majority, and otherwise by a final backup.
    async fn ship_last(&mut self) -> Result<(), BackupError> {
        let SchedulerState { parts, change_feed, stopping, stop, last_ledger, is_flushed, had_everything } =
            &*self.state;
        stopping.cancel();
        // A cluster that is still being filled has accepted no client's write.
        if parts.news.check_filled().is_err() {
            return Ok(());
        }
        // A node that has just started gets a moment to find a majority.
        if had_everything.lock().is_none() {
            drop(
                tokio::time::timeout(JOINED_WITHIN, parts.replicator.watch().wait_for(|it| it.no_quorum.is_none()))
                    .await,
            );
        }
        parts.with_majority(parts.service.drained()).await;
        // Untouched: no change was committed here since the start, and no local write is waiting in the outbox.
        let is_untouched =
            || change_feed.requests().last_change.is_none() && parts.replicator.status().outbox.entries == 0;
        if is_untouched() && parts.replicator.holds_every_shard() && !fill::has_shards(parts).await? {
            return Ok(());
        }
        if parts.with_majority(Box::pin(stop::await_shipping(parts, change_feed))).await.is_some() {
            return Ok(());
        }
        // No majority is left. End this node's tenure, if any, which ships what it has, and then see whether that was everything.
        stop.cancel();
        (&mut self.task).await.map_err(BackupError::failed)?;
        let (stored, me) = (Ledger::read(&parts.store).await?.0, parts.observe.cluster().node.to_string());
        // If this node was the holder, it could not write its last ledger without a majority, so use the one in memory.
        let ledger = match &stored.holder {
            Some((holder, _)) if *holder == me => {
                Ledger { holder: None, ..last_ledger.lock().take().unwrap_or(stored) }
            }
            _ => stored,
        };
        let had_everything = *had_everything.lock();
        // All is shipped if this node's own term flushed it, or if the holder has answered a flush request made after the last change.
        let is_done = is_flushed.load(Ordering::Relaxed) || ledger.has_answered(change_feed.requests().covering);
        // Even without new writes, the shards may have writes that were never shipped because of a crash.
        if !is_done && (had_everything.is_some() || !is_untouched() || fill::has_shards(parts).await?) {
            Box::pin(stop::last_backup(parts, change_feed, &ledger, had_everything)).await?;
        }
        match parts.replicator.status().outbox.entries {
            0 => Ok(()),
            keys => Err(BackupError::Failed(format!("local writes to {keys} keys have reached no majority"))),
        }
    }
}

/// Keeps publishing the ledger's state, and records whether this node has all rows. Never returns.
async fn keep_showing(state: &SchedulerState, may_be_new: bool) {
    let parts = &state.parts;
    loop {
        tokio::time::sleep(CHECK_EVERY).await;
        let status = parts.replicator.status();
        if status.no_quorum.is_none() {
            *state.had_everything.lock() = Some(status.ready().is_ok() && parts.replicator.holds_every_shard());
        }
        match Ledger::read(&parts.store).await {
            Ok((ledger, _)) => show(parts, &ledger, may_be_new),
            Err(error) => *parts.news.notes.lock() = vec![format!("backups: {error}")],
        }
    }
}

/// Publishes the ledger's state: sets the metrics and the status notes, and whether clients are admitted.
fn show(parts: &SchedulerParts, ledger: &Ledger, may_be_new: bool) {
    // The ledger's dates are in milliseconds, and the gauges' in seconds.
    gauge!(telemetry::BACKUP_LAST).set(ledger.backed_up as f64 / 1000.0);
    gauge!(telemetry::BACKUP_SHIPPED).set(ledger.shipped as f64 / 1000.0);
    gauge!(telemetry::BACKUP_INTERVAL).set(parts.config.every.as_secs_f64());
    gauge!(telemetry::BACKUP_VERIFIED).set(ledger.verified as f64 / 1000.0);
    gauge!(telemetry::BACKUP_VERIFY_INTERVAL).set(parts.config.verify_every.as_secs_f64());
    let failures = [
        ("backups", &ledger.failure),
        ("shipping changes", &ledger.shipping_failure),
        ("verifying backups", &ledger.verifying_failure),
    ];
    let note = |(what, why): (&str, &Option<String>)| Some(format!("{what}: {}", why.as_ref()?));
    *parts.news.notes.lock() = failures.into_iter().filter_map(note).collect();
    let (from, percent) = (&parts.config.to, ledger.filled_percent);
    // Clients are refused while the cluster is being filled, or may have to be.
    let obstacle = match ledger.filling {
        Filling::Undecided if may_be_new => {
            Some(format!("this cluster may be new, and has yet to look for backups in {from}"))
        }
        Filling::From { .. } => Some(format!("this new cluster fills itself from {from}: {percent}% is done")),
        Filling::Undecided | Filling::Over => None,
    };
    parts.service.set_filling(obstacle.is_some());
    let failure = fill::failure_and_way_out(parts, ledger).unwrap_or_default();
    parts.news.obstacle.send_replace(obstacle.map(|obstacle| obstacle + &failure));
}

/// Takes the lease whenever it is free, until the node stops.
async fn contend(state: &SchedulerState) {
    let SchedulerState { parts, stopping, stop, .. } = state;
    let mut pause = PAUSE_MIN;
    while let Some(lease) = stop.run_until_cancelled(take_lease(parts, stopping)).await {
        tracing::info!(to = %parts.config.to, "this node makes the cluster's backups");
        gauge!(telemetry::BACKUP_HOLDER).set(1.0);
        let backed_up = lease.ledger.lock().backed_up;
        let ended = tokio::select! {
            ended = Box::pin(hold(state, &lease)) => ended,
            why = keep_renewing(&lease) => Err(BackupError::failed(why)),
        };
        gauge!(telemetry::BACKUP_HOLDER).set(0.0);
        if let Err(error) = ended {
            tracing::warn!(%error, "this node leaves the backups to the others for now");
            lease.ledger.lock().failure = Some(error.to_string());
        }
        *state.last_ledger.lock() = Some(lease.ledger.lock().clone());
        parts.with_majority(lease.release()).await;
        // Back off further if this tenure made no backup. A stopping node waits only the minimum, as it may need the lease to ship.
        pause = if lease.ledger.lock().backed_up == backed_up { (pause * 2).min(PAUSE_MAX) } else { PAUSE_MIN };
        stop.run_until_cancelled(tokio::time::sleep(PAUSE_MIN)).await;
        stopping.run_until_cancelled(tokio::time::sleep(pause - PAUSE_MIN)).await;
    }
}

/// Waits until the lease is free and this node is a ready voter, and takes it.
async fn take_lease(parts: &SchedulerParts, stopping: &CancellationToken) -> BackupLease {
    gauge!(telemetry::BACKUP_HOLDER).set(0.0);
    let me = parts.observe.cluster().node.to_string();
    // The ledger's last version, and when it was first seen.
    let mut seen: (Option<Ballot>, Duration) = (None, parts.monotonic());
    loop {
        tokio::time::sleep(CHECK_EVERY).await;
        let Ok((ledger, version)) = Ledger::read(&parts.store).await else { continue };
        // Without a quorum, seeing no renewal does not mean that the holder is dead.
        let is_ready = parts.replicator.status().ready().is_ok();
        if version != seen.0 || !is_ready {
            seen = (version, parts.monotonic());
        }
        // A stopping node cannot wait a full lease for a holder that has died.
        let silence_max = if stopping.is_cancelled() { LEASE / 2 } else { LEASE };
        let is_free = ledger.holder.as_ref().is_none_or(|(node, _)| *node == me) || parts.since(seen.1) >= silence_max;
        // During the rollout of a new configuration, the holder may lack `restore_if_new`, and never make the decision that this node
        // awaits.
        let is_free =
            is_free || (parts.config.restore_if_new && !ledger.holder_decides && ledger.filling == Filling::Undecided);
        let votes = || parts.observe.cluster().nodes.iter().any(|node| node.me && node.role == Role::Voter);
        if is_ready && is_free && votes() {
            let lease = BackupLease::new(parts, me.clone(), ledger, version);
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

/// The work of one tenure. Returns `Ok` only when the node stops.
async fn hold(state: &SchedulerState, lease: &BackupLease) -> Result<(), BackupError> {
    let SchedulerState { parts, change_feed, stop, .. } = state;
    // Fill the cluster if it is new, and find the history (its series of backups in the repository) to continue.
    let prepare = async {
        fill::settle(parts, lease).await?;
        let (repository, known) = (parts.open_repository().await?, lease.ledger.lock().clone());
        // Do this even if the history is known: a node without the encryption key must find out before it ships a change.
        let mut maker = parts.maker(known.history, &known.follows);
        let history = maker.locate(&repository, true, parts.date()).await?;
        let (last, reached) = maker.resume(&repository).await?;
        // Continue the running time (the cluster's clock for the age of backups) from the repository. A new one starts at the date.
        lease.running_time(reached.unwrap_or(if known.running_time == 0 { parts.date() } else { 0 }));
        // If the ledger names a later backup than the repository's last, that backup is missing. Warn, and go on from what is there.
        let run = last.map(|last| last.run);
        if run < known.run {
            repository.objects.check_present().await?;
            tracing::warn!(to = %parts.config.to, "the cluster's last backup is not there: it was deleted, backup.to has changed, or the voters do not share that place");
        }
        let mut ledger = lease.ledger.lock();
        (ledger.history, ledger.run) = (Some(history), run);
        Ok::<_, BackupError>((repository, Mutex::new(maker), history))
    };
    let Some(prepared) = stop.run_until_cancelled(Box::pin(prepare)).await else { return Ok(()) };
    let (repository, maker, history) = prepared?;
    while !stop.is_cancelled() {
        let is_flushed = Term::begin(parts, &repository, lease, change_feed, &maker, history).run(stop).await?;
        state.is_flushed.store(is_flushed && stop.is_cancelled(), Ordering::Relaxed);
    }
    Ok(())
}

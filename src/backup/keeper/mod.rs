//! The backups that a cluster makes by itself. Every node watches the lease and shows what its holder reports; one voter holds it.
//!
//! ```text
//!   take the lease ─► fill a new cluster ─► term ─► term ─► …      until it is lost, or all fails for a minute
//! ```

mod fill;
mod lease;
mod parts;
mod shipper;
mod tap;
mod term;

use std::sync::Arc;
use std::time::Duration;

use metrics::gauge;
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;

use self::lease::{BackupLease, Filling, LEASE, LeaseError, Ledger, RENEW_EVERY};
pub(crate) use self::parts::{BackupNews, KeeperParts};
use self::tap::ChangeTap;
use self::term::Term;
use super::error::{BackupError, elsewhere};
use super::repository::Repository;
use super::run::Maker;
use crate::cluster::status::Role;
use crate::replication::Replicator as _;
use crate::telemetry;
use crate::types::Ballot;

const LOOK_EVERY: Duration = Duration::from_millis(250);
/// How long a node leaves the lease to others after it has failed, at first and at most.
const PAUSE_MIN: Duration = Duration::from_secs(2);
const PAUSE_MAX: Duration = Duration::from_secs(60);
/// How long a node that stops waits for its last requests, and then for its last changes to be shipped.
const DRAINED_WITHIN: Duration = Duration::from_secs(1);
const STOPPED_WITHIN: Duration = Duration::from_secs(4);

/// A node's part in the cluster's backups. Dropping it is as abrupt as a crash.
pub(crate) struct Keeper {
    parts: Arc<KeeperParts>,
    stop: CancellationToken,
    task: AbortOnDropHandle<()>,
}

impl Keeper {
    /// To be called before clients are let in: a write to a new cluster would make it an established one.
    pub(crate) async fn start(parts: KeeperParts) -> Self {
        let (tap, parts, stop) = (Arc::new(ChangeTap::of(&parts.store)), Arc::new(parts), CancellationToken::new());
        parts.replicator.subscribe(tap.clone());
        let may_be_new = parts.config.restore_if_new && !fill::has_shards(&parts).await.unwrap_or(false);
        show(&parts, &Ledger::read(&parts.store).await.unwrap_or_default().0, may_be_new);
        let (own, stopped) = (Arc::clone(&parts), stop.clone());
        let task = tokio::spawn(async move {
            tokio::select! {
                () = keep_showing(&own, may_be_new) => {}
                () = Box::pin(contend(&own, &tap, &stopped)) => {}
            }
        });
        Self { parts, stop, task: AbortOnDropHandle::new(task) }
    }

    /// Ships the last changes and hands the lease on. The node refuses writes by now.
    pub(crate) async fn stop(self) {
        // Requests that take longer are in the next holder's backup.
        let _ = tokio::time::timeout(DRAINED_WITHIN, self.parts.service.drained()).await;
        self.stop.cancel();
        if tokio::time::timeout(STOPPED_WITHIN, self.task).await.is_err() {
            tracing::warn!("the last changes were not shipped in time; the next backup has them");
        }
    }
}

async fn keep_showing(parts: &KeeperParts, may_be_new: bool) {
    loop {
        tokio::time::sleep(LOOK_EVERY).await;
        match Ledger::read(&parts.store).await {
            Ok((ledger, _)) => show(parts, &ledger, may_be_new),
            Err(error) => *parts.news.notes.lock() = vec![format!("backups: {error}")],
        }
    }
}

/// Metrics, notes, and whether clients are let in.
fn show(parts: &KeeperParts, ledger: &Ledger, may_be_new: bool) {
    gauge!(telemetry::BACKUP_LAST).set(ledger.backed_up as f64 / 1000.0);
    gauge!(telemetry::BACKUP_SHIPPED).set(ledger.shipped as f64 / 1000.0);
    gauge!(telemetry::BACKUP_INTERVAL).set(parts.config.every.as_secs_f64());
    let failures = [("backups", &ledger.failure), ("shipping changes", &ledger.shipping_failure)];
    let note = |(what, why): (&str, &Option<String>)| Some(format!("{what}: {}", why.as_ref()?));
    *parts.news.notes.lock() = failures.into_iter().filter_map(note).collect();
    let (from, percent) = (&parts.config.to, ledger.filled_percent);
    let obstacle = match ledger.filling {
        Filling::Undecided if may_be_new => {
            Some(format!("this cluster may be new, and has yet to look for backups in {from}"))
        }
        Filling::From { .. } => Some(format!("this new cluster fills itself from {from}: {percent}% is done")),
        Filling::Undecided | Filling::Over => None,
    };
    parts.service.set_filling(obstacle.is_some());
    let failure = ledger.failure.as_ref().map_or_else(String::new, |why| format!("; {why}"));
    parts.news.obstacle.send_replace(obstacle.map(|obstacle| obstacle + &failure));
}

/// Takes the lease whenever it is free, until the node stops.
async fn contend(parts: &KeeperParts, tap: &Arc<ChangeTap>, stop: &CancellationToken) {
    let mut pause = PAUSE_MIN;
    while let Some(lease) = stop.run_until_cancelled(take_lease(parts)).await {
        tracing::info!(to = %parts.config.to, "this node makes the cluster's backups");
        gauge!(telemetry::BACKUP_HOLDER).set(1.0);
        let backed_up = lease.ledger.lock().backed_up;
        let ended = tokio::select! {
            ended = Box::pin(hold(parts, &lease, tap, stop)) => ended,
            why = keep_renewing(&lease) => Err(BackupError::failed(why)),
        };
        gauge!(telemetry::BACKUP_HOLDER).set(0.0);
        if let Err(error) = ended {
            tracing::warn!(%error, "this node leaves the backups to the others for now");
            lease.ledger.lock().failure = Some(error.to_string());
        }
        lease.release().await;
        pause = if lease.ledger.lock().backed_up == backed_up { (pause * 2).min(PAUSE_MAX) } else { PAUSE_MIN };
        stop.run_until_cancelled(tokio::time::sleep(pause)).await;
    }
}

async fn take_lease(parts: &KeeperParts) -> BackupLease {
    gauge!(telemetry::BACKUP_HOLDER).set(0.0);
    let me = parts.observe.cluster().node.to_string();
    let mut seen: (Option<Ballot>, Duration) = (None, parts.monotonic());
    loop {
        tokio::time::sleep(LOOK_EVERY).await;
        let Ok((ledger, version)) = Ledger::read(&parts.store).await else { continue };
        // Without a quorum the holder's silence says nothing of it.
        let is_ready = parts.replicator.status().ready().is_ok();
        if version != seen.0 || !is_ready {
            seen = (version, parts.monotonic());
        }
        let is_free = ledger.holder.as_ref().is_none_or(|(node, _)| *node == me) || parts.since(seen.1) >= LEASE;
        // While a changed configuration is rolled out, the holder may not know that this node waits for its word.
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

/// One tenure's work. Ends well only when the node stops.
async fn hold(
    parts: &KeeperParts,
    lease: &BackupLease,
    tap: &Arc<ChangeTap>,
    stop: &CancellationToken,
) -> Result<(), BackupError> {
    let prepare = async {
        let config = parts.config.clone();
        let repository = elsewhere(move || Repository::open(&config.to, config.key_file.as_deref())).await?;
        fill::settle(parts, &repository, lease).await?;
        // Also where the history is known: a node that lacks the key must find out before it ships a change.
        let found = Maker::of(parts.observe.cluster(), None).find_history(&repository, true, parts.date()).await?;
        let history = *lease.ledger.lock().history.get_or_insert(found);
        Ok::<_, BackupError>((repository, history))
    };
    let Some(prepared) = stop.run_until_cancelled(Box::pin(prepare)).await else { return Ok(()) };
    let (repository, history) = prepared?;
    while !stop.is_cancelled() {
        Term::begin(parts, &repository, lease, tap, history).run(stop).await?;
    }
    Ok(())
}

//! `restore_if_new`: a cluster that has never held a key restores itself from its backups. This is called a *fill*. Clients are refused
//! until it is over. The node that holds the backup lease does the work, and records its progress in the *ledger*, a key that all nodes
//! read (`lease.rs`).
//!
//! The nodes agree on what to restore before the first row is written. A row is written only if its key has no value. So any node can
//! resume the fill after a crash, and nothing is ever overwritten.
//!
//! A *history* is the series of backups that one cluster has made in a repository. A *plan* names what to restore: a base backup, and
//! *partial* backups of fewer shards, which take precedence over it. A *date* is wall-clock time, as opposed to the cluster's own time.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use futures_util::{StreamExt as _, TryStreamExt as _, stream};

use super::lease::{BackupLease, Filling, Ledger};
use super::parts::{FAILING_MAX, SchedulerParts, with_progress};
use crate::api::command::{Address, Consistency, Get, Write};
use crate::api::{ApiError, Destination, Upload, is_lock};
use crate::backup::choice::{RestorePlan, RestoreTarget};
use crate::backup::error::{BackupError, run_blocking};
use crate::backup::format::{BackupId, show_date};
use crate::backup::objects::StoreRetries;
use crate::backup::point::RestorePoint;
use crate::backup::repository::Repository;
use crate::backup::staging::Staged;
use crate::backup::tree::SavedTree;
use crate::collections;
use crate::replication::QuorumReplicator;
use crate::store::Store;
use crate::store::update::{Change, Condition, Update};
use crate::types::{Expiry, Key, ShardId, Value};

const WRITES_AT_ONCE: usize = 256;
/// An *upload* writes a paged collection chunk by chunk. Each holds one chunk, and the pages that it changes, in memory.
const UPLOADS_AT_ONCE: usize = 4;
const RETRY_AFTER: Duration = Duration::from_millis(250);
const PROGRESS_EVERY: Duration = Duration::from_secs(5);
/// How long a fill in progress waits for an unavailable object store before it starts over.
const STORE_AWAY_MAX: Duration = Duration::from_secs(60 * 60);

/// Whether this node has the file of any client shard, even one that is empty by now.
pub(super) async fn has_shards(parts: &SchedulerParts) -> Result<bool, BackupError> {
    let store = Arc::clone(&parts.store);
    run_blocking(move || Ok(store.all_shards().map_err(BackupError::failed)?.iter().any(|shard| !shard.is_system())))
        .await
}

/// For a node that starts without `restore_if_new`: once the node has caught up, permanently ends any fill in progress.
pub(crate) async fn give_up_fill(store: Arc<Store>, replicator: Arc<QuorumReplicator>) {
    while replicator.watch().wait_for(|status| status.ready().is_ok()).await.is_ok() {
        match Ledger::read(&store).await {
            Ok((ledger @ Ledger { filling: Filling::From { .. }, .. }, Some(version))) => {
                // The lease holder then finds that it has lost the lease, and stops.
                let ended = Ledger { filling: Filling::Over, holder: None, failure: None, ..ledger };
                if ended.replace(&*replicator, version).await.is_some() {
                    tracing::warn!(
                        "backup.restore_if_new is off, so the fill is given up; rows that it has written stay"
                    );
                    return;
                }
            }
            Ok(_) => return,
            Err(_) => {}
        }
        tokio::time::sleep(RETRY_AFTER).await;
    }
}

/// If the fill is failing, a text that says why and what an operator can do. It begins with a semicolon.
pub(super) fn failure_and_way_out(parts: &SchedulerParts, ledger: &Ledger) -> Option<String> {
    let why = ledger.failure.as_ref()?;
    // A cluster that gives up a partial fill starts its own history, so `restore` must be told which history to use.
    let history = match ledger.filling {
        Filling::From { history, .. } if ledger.filling_partial.is_empty() && !why.contains("--history") => {
            format!(" --history {history}")
        }
        _ => String::new(),
    };
    let key = parts.config.key_file.as_ref().map_or_else(String::new, |file| format!(" --key-file {}", file.display()));
    let credentials = if parts.config.instance_credentials { " --instance-credentials" } else { "" };
    Some(format!(
        "; {why}; it is tried again. To give it up, restart the nodes with backup.restore_if_new = false; flags named here are for \
         `outrigger restore {}{key}{credentials}{history}` after that",
        parts.config.to
    ))
}

/// Decides whether to fill the cluster, and does so. Returns once there is nothing more to restore.
pub(super) async fn settle(parts: &SchedulerParts, lease: &BackupLease) -> Result<(), BackupError> {
    let Ledger { filling, filling_partial, .. } = lease.ledger.lock().clone();
    match filling {
        Filling::Over => return Ok(()),
        Filling::Undecided if !parts.config.restore_if_new => return Ok(()),
        _ => {}
    }
    let anywhere = parts.service.shards_to_copy(None, Consistency::Quorum).await.map_err(BackupError::failed)?;
    let has_rows = !anywhere.is_empty() || has_shards(parts).await?;
    if has_rows && filling == Filling::Undecided {
        tracing::info!("this cluster has held keys, so restore_if_new restores nothing");
    } else {
        let repository = parts.open_repository().await?;
        // Until the first row is written, choose again, so that a repaired repository or a changed `backup.to` takes effect.
        let chosen = match filling {
            Filling::From { history, at } if has_rows => agreed_plan(&repository, (history, at), filling_partial).await,
            _ => repository.choose(RestoreTarget::default()).await,
        };
        match chosen {
            Err(BackupError::NoBackup(why)) if filling == Filling::Undecided => {
                tracing::warn!("this new cluster begins empty: {why}");
            }
            plan => {
                carry_out(parts, &repository.with_retries(StoreRetries::of(STORE_AWAY_MAX)), lease, &plan?).await?;
            }
        }
    }
    {
        let mut ledger = lease.ledger.lock();
        (ledger.filling, ledger.filling_partial, ledger.failure) = (Filling::Over, Vec::new(), None);
    }
    lease.save().await.map_err(BackupError::failed)
}

/// Rebuilds the plan that the ledger records, to resume a fill. Each source is a history and a date.
async fn agreed_plan(
    repository: &Repository,
    base: (BackupId, i64),
    partial: Vec<(BackupId, i64)>,
) -> Result<RestorePlan, BackupError> {
    let choose =
        |(history, at)| repository.choose(RestoreTarget { history: Some(history), at: Some(at), ..Default::default() });
    let mut plan = choose(base).await?;
    for source in partial {
        plan.partial.push(choose(source).await?.base);
    }
    Ok(plan)
}

/// Records the plan in the ledger, restores it, and gives the cluster a new history that succeeds the restored one.
async fn carry_out(
    parts: &SchedulerParts,
    repository: &Repository,
    lease: &BackupLease,
    plan: &RestorePlan,
) -> Result<(), BackupError> {
    // What the ledger records of a backup: its history, and the date as of which it is restored.
    let source = |point: &RestorePoint| (point.name.history, point.reach().max(point.name.ended));
    {
        let (mut ledger, (history, at)) = (lease.ledger.lock(), source(&plan.base));
        (ledger.filling, ledger.filling_partial) =
            (Filling::From { history, at }, plan.partial.iter().map(source).collect());
    }
    lease.save().await.map_err(BackupError::failed)?;
    plan.passed_over.iter().for_each(|note| tracing::warn!("{note}"));
    fill(parts, repository, lease, plan).await?;
    let history = repository.successor(parts.date()).await?;
    let mut ledger = lease.ledger.lock();
    // `follows` gets the disk ids of the clusters that this one descends from. A running time of 0 means not determined yet.
    (ledger.follows, ledger.running_time) = (plan.disks(), 0);
    ledger.history = Some(history);
    Ok(())
}

/// Downloads and verifies the backup, then writes its rows shard by shard, and reports the progress.
async fn fill(
    parts: &SchedulerParts,
    repository: &Repository,
    lease: &BackupLease,
    plan: &RestorePlan,
) -> Result<(), BackupError> {
    tracing::info!(from = %parts.config.to, backup = %plan.base.name, "this new cluster fills itself");
    let (read, written, rows) = (AtomicU64::new(0), AtomicU64::new(0), AtomicU64::new(1));
    let report_progress = || {
        // `read` is the percentage downloaded, which counts as a tenth of the work. `written` and `rows` count rows.
        let [read, written, rows] = [&read, &written, &rows].map(|count| count.load(Ordering::Relaxed));
        let percent = read / 10 + 90 * written / rows.max(1);
        let (mut ledger, waits_for) = (lease.ledger.lock(), repository.waits_for());
        tracing::info!(percent, written, waits_for, "the cluster is being filled");
        (ledger.filled_percent, ledger.failure) = (percent, waits_for);
    };
    let work = async {
        let staged = Arc::new(Staged::read(repository, plan, &parts.scratch(), &read).await?);
        rows.store(staged.shards.iter().map(|(_, keys)| keys).sum(), Ordering::Relaxed);
        for (shard, _) in &staged.shards {
            write_shard(parts, &staged, shard, &written).await?;
        }
        Ok::<_, BackupError>(staged)
    };
    let staged = with_progress(PROGRESS_EVERY, report_progress, Box::pin(work)).await?;
    staged.lacks.iter().for_each(|lack| tracing::warn!("in the restored backup, {lack}"));
    let (shards, rows, moment) = (staged.shards.len(), rows.into_inner(), show_date(staged.moment));
    tracing::info!(shards, rows, moment, "the cluster is filled");
    Ok(())
}

/// Writes a shard's rows from the downloaded (*staged*) backup, a group of rows at a time, and counts them in `written`.
async fn write_shard(
    parts: &SchedulerParts,
    staged: &Arc<Staged>,
    shard: &ShardId,
    written: &AtomicU64,
) -> Result<(), BackupError> {
    let mut after = None;
    loop {
        let (from, of) = (Arc::clone(staged), shard.clone());
        let page = run_blocking(move || from.page(&of, after.as_ref())).await?;
        let Some((last, _)) = page.last() else { return Ok(()) };
        after = Some(last.clone());
        let rows = page.len() as u64;
        let wanted = page.into_iter().filter_map(|(key, value)| as_restored(parts, key, value));
        let (heads, values): (Vec<_>, Vec<_>) = wanted.partition(|(_, value)| value.is_paged());
        let writes = stream::iter(values).map(|(key, value)| write_row(parts, shard, key, value));
        writes.buffer_unordered(WRITES_AT_ONCE).try_collect::<()>().await?;
        let uploads = stream::iter(heads).map(|(key, head)| Box::pin(write_tree(parts, staged, shard, key, head)));
        uploads.buffer_unordered(UPLOADS_AT_ONCE).try_collect::<()>().await?;
        written.fetch_add(rows, Ordering::Relaxed);
    }
}

/// The row with its expiry converted to the cluster's time. `None` if it must not be restored: it has expired, or is a lock.
fn as_restored(parts: &SchedulerParts, key: Key, value: Value) -> Option<(Key, Value)> {
    let expires = value.expires().map(|Expiry(date)| Expiry(parts.store.clock_offset().time_at(date)));
    let value = value.expiring(expires);
    (!value.has_expired(parts.store.time()) && !is_lock(key.as_str(), expires)).then_some((key, value))
}

/// The error for a row that cannot be restored. It names no key, because everybody who may see the status sees it.
fn refused(shard: &ShardId, why: &dyn std::fmt::Display) -> BackupError {
    BackupError::Failed(format!("a row of {shard} cannot be restored: {why}"))
}

/// Retries a step, for a limited time, while the cluster is busy or has no quorum.
async fn with_retry<T, F: Future<Output = Result<T, ApiError>>>(
    parts: &SchedulerParts,
    step: impl Fn() -> F,
) -> Result<T, ApiError> {
    let began = parts.monotonic();
    loop {
        match Box::pin(step()).await {
            Err(ApiError::Busy(_) | ApiError::NoQuorum(_) | ApiError::Timeout(_))
                if parts.since(began) < FAILING_MAX => {}
            ended => return ended,
        }
        tokio::time::sleep(RETRY_AFTER).await;
    }
}

/// Writes a row unless its key has a value. An expiring row may be gone at once, which is no failure.
async fn write_row(parts: &SchedulerParts, shard: &ShardId, key: Key, value: Value) -> Result<(), BackupError> {
    collections::check(value.value_type(), &value.clone().into_bytes()).map_err(|why| refused(shard, &why))?;
    let expires = value.expires();
    let write = Write {
        at: Address { shard: shard.clone(), key },
        update: Update { condition: Condition::Absent, change: Change::Put(value) },
        consistency: Consistency::Quorum,
        timeout: None,
    };
    match with_retry(parts, || parts.service.write(write.clone())).await {
        Ok(outcome) if outcome.after.is_some() || expires.is_some() => Ok(()),
        Ok(outcome) => Err(refused(shard, &format!("it was not written: {:?}", outcome.verdict))),
        Err(why) => Err(refused(shard, &why)),
    }
}

/// Restores a paged collection. If its pages are damaged it is skipped, because a retry would fail in the same way.
async fn write_tree(
    parts: &SchedulerParts,
    staged: &Staged,
    shard: &ShardId,
    key: Key,
    head: Value,
) -> Result<(), BackupError> {
    let (service, failed) = (&parts.service, |why: ApiError| refused(shard, &why));
    let (expires, tree) = (head.expires(), staged.tree(shard, head));
    let first = tree.clone();
    // A collection that fits into one value is written as one row. If it is damaged, the upload below reports that.
    // `portion(0)` returns the first chunk of elements, and where the next one starts, if there is one.
    if let Ok((whole, None)) = run_blocking(move || first.portion(0)).await
        && whole.as_bytes().len() <= service.config().value_bytes_max
    {
        return write_row(parts, shard, key, whole.expiring(expires)).await;
    }
    // Skip the upload if the key has a value already, as it may when a fill is resumed.
    let at = Address { shard: shard.clone(), key: key.clone() };
    let get = Get { at, consistency: Consistency::Quorum, timeout: None };
    if with_retry(parts, || service.get(get.clone())).await.map_err(failed)?.is_some() {
        return Ok(());
    }
    let to = Destination { key, condition: Condition::Absent, expires, keeps_expiry: false };
    let upload = Upload { shard: shard.clone(), id: rand::random(), timeout: None };
    let length = match send_chunks(parts, &upload, &tree).await {
        Err(error @ BackupError::Damaged { .. }) => {
            tracing::error!(%shard, key = ?to.key, %error, "a key is not restored; all others are");
            return with_retry(parts, || service.discard_upload(&upload)).await.map_err(failed);
        }
        sent => sent?,
    };
    match with_retry(parts, || service.finish_upload(&upload, length, &to)).await {
        // An earlier attempt, whose response was lost, may have finished the upload.
        Err(why @ ApiError::NotFound(_)) => {
            let found = with_retry(parts, || service.get(get.clone())).await.map_err(failed)?;
            found.map(drop).ok_or_else(|| failed(why))
        }
        finished => finished.map(drop).map_err(failed),
    }
}

/// Sends the collection's elements to the upload, chunk by chunk. Returns the upload's length.
async fn send_chunks(parts: &SchedulerParts, upload: &Upload, tree: &SavedTree) -> Result<usize, BackupError> {
    let (mut next, mut length) = (Some(0), 0);
    while let Some(start) = next {
        let tree = tree.clone();
        let (portion, next_start) = run_blocking(move || tree.portion(start)).await?;
        let added = with_retry(parts, || parts.service.add_portion(upload, length, &portion)).await;
        (next, length) = (next_start, added.map_err(|why| refused(&upload.shard, &why))?);
    }
    Ok(length)
}

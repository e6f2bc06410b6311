//! The *initial restore*: with `restore_if_new`, a cluster that has never held a key restores itself from its backups. Clients are refused
//! until it is over. The node that holds the backup lease does the work, and writes its progress to the lease record, which all nodes read.
//!
//! The nodes agree on what to restore before the first row is written. A row is written only if its key has no value. So any node can
//! resume after a crash, and nothing is ever overwritten.
//!
//! - A *history* is the series of backups that one cluster has made in a repository.
//! - A *plan* names what to restore: a base backup, and *partial* backups (of one org or shard), which take precedence over it.
//! - A *date* is wall-clock time, as opposed to the cluster's own time.
//! - *Running time* is the clock by which the age of backups is measured. It is never adjusted.
//!
//! Messages to operators call the initial restore a "fill".

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use futures_util::{StreamExt as _, TryStreamExt as _, stream};

use super::context::{RETRY_TIME_MAX, SchedulerContext, with_progress};
use super::lease::{BackupLease, InitialRestore, LeaseRecord, RUNNING_TIME_UNKNOWN};
use crate::api::command::{Address, Consistency, Get, Write};
use crate::api::{ApiError, Destination, Upload, is_lock};
use crate::backup::choice::{RestorePlan, RestoreTarget};
use crate::backup::error::{BackupError, run_blocking};
use crate::backup::format::{BackupId, show_date};
use crate::backup::objects::StoreRetries;
use crate::backup::point::RestorePoint;
use crate::backup::repository::Repository;
use crate::backup::staging::StagedRows;
use crate::backup::tree::SavedTree;
use crate::collections;
use crate::replication::Replicator;
use crate::replication::quorum::QuorumStatus;
use crate::store::Store;
use crate::store::field_expiry::{key_expiry, with_cluster_times, with_key_expiry};
use crate::store::update::{Change, Condition, Update};
use crate::types::{Key, ShardId, Value};

const WRITES_AT_ONCE: usize = 256;
/// An *upload* writes a paged collection chunk by chunk. Each holds one chunk, and the pages that it changes, in memory.
const UPLOADS_AT_ONCE: usize = 4;
const RETRY_AFTER: Duration = Duration::from_millis(250);
const PROGRESS_EVERY: Duration = Duration::from_secs(5);
/// How long an initial restore in progress waits for an unavailable object store before it starts over.
const STORE_OUTAGE_MAX: Duration = Duration::from_secs(60 * 60);

/// Whether this node has the file of any client shard, even one that is empty by now.
pub(super) async fn has_shards(context: &SchedulerContext) -> Result<bool, BackupError> {
    let store = Arc::clone(&context.store);
    run_blocking(move || Ok(store.all_shards().map_err(BackupError::failed)?.iter().any(|shard| !shard.is_system())))
        .await
}

/// For a node that starts without `restore_if_new`: once the node has caught up, permanently ends any initial restore in progress.
pub(crate) async fn give_up_initial_restore(
    store: Arc<Store>,
    replicator: Arc<dyn Replicator>,
    mut quorum: tokio::sync::watch::Receiver<QuorumStatus>,
) {
    while quorum.wait_for(|status| status.ready().is_ok()).await.is_ok() {
        match LeaseRecord::read(&store).await {
            Ok((record @ LeaseRecord { initial_restore: InitialRestore::InProgress { .. }, .. }, Some(version))) => {
                // The lease holder then finds that it has lost the lease, and stops.
                let ended =
                    LeaseRecord { initial_restore: InitialRestore::Over, holder: None, failure: None, ..record };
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

/// If the initial restore is failing, a suffix for the status: why, and how an operator can give it up and run `outrigger restore` instead.
pub(super) fn failure_and_advice(context: &SchedulerContext, record: &LeaseRecord) -> Option<String> {
    let why = record.failure.as_ref()?;
    // A cluster that gives up halfway starts its own history, so the suggested command must name the old one. `--history` takes one id, so
    // it is omitted if there are partial backups too. It is also omitted if the failure's text has suggested one already.
    let should_name_history = record.partial_backups.is_empty() && !why.contains("--history");
    let history = match record.initial_restore {
        InitialRestore::InProgress { history, .. } if should_name_history => format!(" --history {history}"),
        _ => String::new(),
    };
    let key =
        context.config.key_file.as_ref().map_or_else(String::new, |file| format!(" --key-file {}", file.display()));
    let credentials = if context.config.instance_credentials { " --instance-credentials" } else { "" };
    Some(format!(
        "; {why}; it is tried again. To give it up, restart the nodes with backup.restore_if_new = false; flags named here are for \
         `outrigger restore {}{key}{credentials}{history}` after that",
        context.config.to
    ))
}

/// Decides whether the cluster needs an initial restore, and runs it. Returns once there is nothing more to restore.
pub(super) async fn restore_if_new(context: &SchedulerContext, lease: &BackupLease) -> Result<(), BackupError> {
    let LeaseRecord { initial_restore, partial_backups, .. } = lease.record.lock().clone();
    match initial_restore {
        InitialRestore::Over => return Ok(()),
        InitialRestore::Undecided if !context.config.restore_if_new => return Ok(()),
        _ => {}
    }
    let cluster_shards =
        context.service.shards_to_copy(None, Consistency::Quorum).await.map_err(BackupError::failed)?;
    let has_rows = !cluster_shards.is_empty() || has_shards(context).await?;
    if has_rows && initial_restore == InitialRestore::Undecided {
        tracing::info!("this cluster has held keys, so restore_if_new restores nothing");
    } else {
        let repository = context.open_repository().await?;
        // Until the first row is written, choose again, so that a repaired repository or a changed `backup.to` takes effect.
        let chosen = match initial_restore {
            InitialRestore::InProgress { history, at } if has_rows => {
                recorded_plan(&repository, (history, at), partial_backups).await
            }
            _ => repository.choose(RestoreTarget::default()).await,
        };
        match chosen {
            Err(BackupError::NoBackup(why)) if initial_restore == InitialRestore::Undecided => {
                tracing::warn!("this new cluster begins empty: {why}");
            }
            plan => {
                run_plan(context, &repository.with_retries(StoreRetries::of(STORE_OUTAGE_MAX)), lease, &plan?).await?;
            }
        }
    }
    {
        let mut record = lease.record.lock();
        record.initial_restore = InitialRestore::Over;
        record.partial_backups = Vec::new();
        record.failure = None;
    }
    lease.save().await.map_err(BackupError::failed)
}

/// Rebuilds the plan from the lease record, to resume an initial restore. Each source is a history and a date.
async fn recorded_plan(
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

/// Writes the plan to the lease record, restores it, and gives the cluster a new history that succeeds the restored one.
async fn run_plan(
    context: &SchedulerContext,
    repository: &Repository,
    lease: &BackupLease,
    plan: &RestorePlan,
) -> Result<(), BackupError> {
    let history_and_date = |point: &RestorePoint| {
        // `recorded_plan` considers only backups that had ended by the recorded date. So that date must not be before this backup's end,
        // even if its last write is earlier.
        let backup_end_date = point.name.ended;
        (point.name.history, point.restorable_until().max(backup_end_date))
    };
    {
        let mut record = lease.record.lock();
        let (history, at) = history_and_date(&plan.base);
        record.initial_restore = InitialRestore::InProgress { history, at };
        record.partial_backups = plan.partial.iter().map(history_and_date).collect();
    }
    lease.save().await.map_err(BackupError::failed)?;
    plan.warnings.iter().for_each(|warning| tracing::warn!("{warning}"));
    download_and_write(context, repository, lease, plan).await?;
    let history = repository.successor_history_id(context.date()).await?;
    let mut record = lease.record.lock();
    // Future manifests list these disks, which marks this cluster as the successor of the restored one.
    record.restored_from_disks = plan.source_cluster_disks();
    // `open_history` in `mod.rs` then continues the running time of the restored history.
    record.running_time = RUNNING_TIME_UNKNOWN;
    record.history = Some(history);
    Ok(())
}

/// Downloads and verifies the backup, then writes its rows shard by shard, and reports the progress.
async fn download_and_write(
    context: &SchedulerContext,
    repository: &Repository,
    lease: &BackupLease,
    plan: &RestorePlan,
) -> Result<(), BackupError> {
    tracing::info!(from = %context.config.to, backup = %plan.base.name, "this new cluster fills itself");
    let (downloaded_percent, written, rows) = (AtomicU64::new(0), AtomicU64::new(0), AtomicU64::new(1));
    let report_progress = || {
        let [downloaded_percent, written, rows] =
            [&downloaded_percent, &written, &rows].map(|count| count.load(Ordering::Relaxed));
        // The download counts as a tenth of the work.
        let percent = downloaded_percent / 10 + 90 * written / rows.max(1);
        let (mut record, retry_reason) = (lease.record.lock(), repository.retry_reason());
        tracing::info!(percent, written, waits_for = retry_reason, "the cluster is being filled");
        (record.restored_percent, record.failure) = (percent, retry_reason);
    };
    let work = async {
        let staged = Arc::new(StagedRows::read(repository, plan, &context.scratch_dir(), &downloaded_percent).await?);
        rows.store(staged.shards.iter().map(|(_, keys)| keys).sum(), Ordering::Relaxed);
        for (shard, _) in &staged.shards {
            write_shard(context, &staged, shard, &written).await?;
        }
        Ok::<_, BackupError>(staged)
    };
    let staged = with_progress(PROGRESS_EVERY, report_progress, Box::pin(work)).await?;
    staged.lacks.iter().for_each(|warning| tracing::warn!("in the restored backup, {warning}"));
    let (shards, rows, restored_to_date) = (staged.shards.len(), rows.into_inner(), show_date(staged.moment));
    tracing::info!(shards, rows, moment = restored_to_date, "the cluster is filled");
    Ok(())
}

/// Writes a shard's rows from the downloaded (*staged*) backup, a batch at a time, and counts them in `written`.
async fn write_shard(
    context: &SchedulerContext,
    staged: &Arc<StagedRows>,
    shard: &ShardId,
    written: &AtomicU64,
) -> Result<(), BackupError> {
    let mut after = None;
    loop {
        let (reader, shard_id) = (Arc::clone(staged), shard.clone());
        let batch = run_blocking(move || reader.rows_after(&shard_id, after.as_ref())).await?;
        let Some((last, _)) = batch.last() else { return Ok(()) };
        after = Some(last.clone());
        let rows = batch.len() as u64;
        let wanted = batch.into_iter().filter_map(|(key, value)| as_restored(context, key, value));
        let (heads, values): (Vec<_>, Vec<_>) = wanted.partition(|(_, value)| value.is_paged());
        let writes = stream::iter(values).map(|(key, value)| write_row(context, shard, key, value));
        writes.buffer_unordered(WRITES_AT_ONCE).try_collect::<()>().await?;
        let uploads =
            stream::iter(heads).map(|(key, head)| Box::pin(write_paged_collection(context, staged, shard, key, head)));
        uploads.buffer_unordered(UPLOADS_AT_ONCE).try_collect::<()>().await?;
        written.fetch_add(rows, Ordering::Relaxed);
    }
}

/// The row with its expiry converted to the cluster's time. `None` if it must not be restored: it has expired, or is a lock, whose holder
/// of that time has no valid token any more.
fn as_restored(context: &SchedulerContext, key: Key, value: Value) -> Option<(Key, Value)> {
    let value = with_cluster_times(value, context.store.clock_offset());
    let expires = value.expires();
    (!value.has_expired(context.store.time()) && !is_lock(key.as_str(), expires)).then_some((key, value))
}

/// The error for a row that cannot be restored. It names no key, because everybody who may see the status sees it.
fn restore_error(shard: &ShardId, why: &dyn std::fmt::Display) -> BackupError {
    BackupError::Failed(format!("a row of {shard} cannot be restored: {why}"))
}

/// Retries a step, for a limited time, while the cluster is busy or has no quorum.
async fn with_retry<T, F: Future<Output = Result<T, ApiError>>>(
    context: &SchedulerContext,
    step: impl Fn() -> F,
) -> Result<T, ApiError> {
    let began = context.monotonic();
    loop {
        match Box::pin(step()).await {
            Err(ApiError::Busy(_) | ApiError::NoQuorum(_) | ApiError::Timeout(_))
                if context.since(began) < RETRY_TIME_MAX => {}
            ended => return ended,
        }
        tokio::time::sleep(RETRY_AFTER).await;
    }
}

/// Writes a row unless its key has a value. An expiring row may be gone at once, which is no failure.
async fn write_row(context: &SchedulerContext, shard: &ShardId, key: Key, value: Value) -> Result<(), BackupError> {
    collections::check(value.value_type(), &value.clone().into_bytes()).map_err(|why| restore_error(shard, &why))?;
    let expires = value.expires();
    let write = Write {
        at: Address { shard: shard.clone(), key },
        update: Update { condition: Condition::Absent, change: Change::Put(value) },
        consistency: Consistency::Quorum,
        timeout: None,
    };
    match with_retry(context, || context.service.write(write.clone())).await {
        Ok(outcome) if outcome.after.is_some() || expires.is_some() => Ok(()),
        Ok(outcome) => Err(restore_error(shard, &format!("it was not written: {:?}", outcome.verdict))),
        Err(why) => Err(restore_error(shard, &why)),
    }
}

/// Restores a paged collection. If its pages are damaged it is skipped, because a retry would fail in the same way.
async fn write_paged_collection(
    context: &SchedulerContext,
    staged: &StagedRows,
    shard: &ShardId,
    key: Key,
    head: Value,
) -> Result<(), BackupError> {
    let (service, failed) = (&context.service, |why: ApiError| restore_error(shard, &why));
    let (expires, tree) = (key_expiry(&head), staged.tree(shard, head));
    let tree_handle = tree.clone();
    // A collection that fits into one value is written as one row. If it is damaged, the upload below reports that.
    // `chunk_at(0)` returns the first chunk of elements, and where the next one starts, if there is one.
    if let Ok((all_elements, None)) = run_blocking(move || tree_handle.chunk_at(0)).await
        && all_elements.as_bytes().len() <= service.config().value_bytes_max
    {
        return write_row(context, shard, key, with_key_expiry(all_elements, expires)).await;
    }
    // Skip the upload if the key has a value already, as it may when an initial restore is resumed.
    let at = Address { shard: shard.clone(), key: key.clone() };
    let get = Get { at, consistency: Consistency::Quorum, timeout: None };
    if with_retry(context, || service.get(get.clone())).await.map_err(failed)?.is_some() {
        return Ok(());
    }
    let to = Destination { key, condition: Condition::Absent, expires, keeps_expiry: false };
    let upload = Upload { shard: shard.clone(), id: rand::random(), timeout: None };
    let length = match send_chunks(context, &upload, &tree).await {
        Err(error @ BackupError::Damaged { .. }) => {
            tracing::error!(%shard, key = ?to.key, %error, "a key is not restored; all others are");
            return with_retry(context, || service.discard_upload(&upload)).await.map_err(failed);
        }
        sent => sent?,
    };
    match with_retry(context, || service.finish_upload(&upload, length, &to)).await {
        // An earlier attempt, whose response was lost, may have finished the upload.
        Err(why @ ApiError::NotFound(_)) => {
            let found = with_retry(context, || service.get(get.clone())).await.map_err(failed)?;
            found.map(drop).ok_or_else(|| failed(why))
        }
        finished => finished.map(drop).map_err(failed),
    }
}

/// Sends the collection's elements to the upload, chunk by chunk. Returns the upload's length.
async fn send_chunks(context: &SchedulerContext, upload: &Upload, tree: &SavedTree) -> Result<usize, BackupError> {
    let (mut next, mut length) = (Some(0), 0);
    while let Some(start) = next {
        let tree = tree.clone();
        let (chunk, next_start) = run_blocking(move || tree.chunk_at(start)).await?;
        let added = with_retry(context, || context.service.add_chunk(upload, length, &chunk)).await;
        (next, length) = (next_start, added.map_err(|why| restore_error(&upload.shard, &why))?);
    }
    Ok(length)
}

//! `restore_if_new`: a cluster that has never held a key fills itself. Its clients are refused until that is over.
//!
//! What is restored is agreed on before the first row. Rows are written only where the key has no value, so any node can go on with it
//! after a crash, and nothing is ever overwritten.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use futures_util::{StreamExt as _, TryStreamExt as _, stream};

use super::lease::{BackupLease, Filling};
use super::parts::{FAILING_MAX, KeeperParts, with_progress};
use crate::api::ApiError;
use crate::api::command::{Address, Consistency, Write};
use crate::backup::choice::RestorePoint;
use crate::backup::error::{BackupError, elsewhere};
use crate::backup::format::{BackupId, show_date};
use crate::backup::repository::Repository;
use crate::backup::run::joined;
use crate::backup::staging::Staged;
use crate::collections;
use crate::store::update::{Change, Condition, Update};
use crate::types::{Expiry, Key, ShardId, Value};

const WRITES_AT_ONCE: usize = 256;
const RETRY_AFTER: Duration = Duration::from_millis(250);
const PROGRESS_EVERY: Duration = Duration::from_secs(5);

/// Whether this node has a file of a client's shard, be it empty by now.
pub(super) async fn has_shards(parts: &KeeperParts) -> Result<bool, BackupError> {
    let store = Arc::clone(&parts.store);
    elsewhere(move || Ok(store.all_shards().map_err(BackupError::failed)?.iter().any(|shard| !shard.is_system()))).await
}

/// Returns once the cluster has nothing more to restore.
pub(super) async fn settle(
    parts: &KeeperParts,
    repository: &Repository,
    lease: &BackupLease,
) -> Result<(), BackupError> {
    let filling = lease.ledger.lock().filling;
    let point = match filling {
        Filling::Over => return Ok(()),
        Filling::Undecided if !parts.config.restore_if_new => return Ok(()),
        Filling::Undecided => decide(parts, repository).await?,
        Filling::From { history, at } => Some(repository.choose(Some(history), Some(at)).await?),
    };
    if let Some(point) = point {
        let (history, at) = (point.name.history, point.reach().max(point.name.ended));
        lease.ledger.lock().filling = Filling::From { history, at };
        lease.save().await.map_err(BackupError::failed)?;
        fill(parts, repository, lease, &point).await?;
        let mut ledger = lease.ledger.lock();
        ledger.follows = joined(&point.manifest.disks, &point.manifest.follows);
        ledger.history = Some(BackupId::new(parts.date().max(at), rand::random()));
    }
    {
        let mut ledger = lease.ledger.lock();
        (ledger.filling, ledger.failure) = (Filling::Over, None);
    }
    lease.save().await.map_err(BackupError::failed)
}

async fn decide(parts: &KeeperParts, repository: &Repository) -> Result<Option<RestorePoint>, BackupError> {
    let anywhere = parts.service.shards_to_copy(None, Consistency::Quorum).await.map_err(BackupError::failed)?;
    if !anywhere.is_empty() || has_shards(parts).await? {
        tracing::info!("this cluster has held keys, so restore_if_new restores nothing");
        return Ok(None);
    }
    match repository.choose(None, None).await {
        Err(BackupError::NoBackup(why)) => {
            tracing::info!("this new cluster begins empty: {why}");
            Ok(None)
        }
        chosen => chosen.map(Some),
    }
}

async fn fill(
    parts: &KeeperParts,
    repository: &Repository,
    lease: &BackupLease,
    point: &RestorePoint,
) -> Result<(), BackupError> {
    tracing::info!(from = %parts.config.to, backup = %point.name, "this new cluster fills itself");
    let (read, written, rows) = (AtomicU64::new(0), AtomicU64::new(0), AtomicU64::new(1));
    let tell = || {
        // Reading counts as a tenth of the work.
        let [read, written, rows] = [&read, &written, &rows].map(|count| count.load(Ordering::Relaxed));
        let percent = read / 10 + 90 * written / rows.max(1);
        lease.ledger.lock().filled_percent = percent;
        tracing::info!(percent, written, "the cluster is being filled");
    };
    let work = async {
        let staged = Arc::new(Staged::read(repository, point, &|_| true, &parts.scratch(), &read).await?);
        rows.store(staged.shards.iter().map(|(_, keys)| keys).sum(), Ordering::Relaxed);
        for (shard, _) in &staged.shards {
            write_shard(parts, &staged, shard, &written).await?;
        }
        Ok::<_, BackupError>(staged)
    };
    let staged = with_progress(PROGRESS_EVERY, tell, Box::pin(work)).await?;
    staged.lacks.iter().for_each(|lack| tracing::warn!("in the restored backup, {lack}"));
    let (shards, rows, moment) = (staged.shards.len(), rows.into_inner(), show_date(staged.moment));
    tracing::info!(shards, rows, moment, "the cluster is filled");
    Ok(())
}

async fn write_shard(
    parts: &KeeperParts,
    staged: &Arc<Staged>,
    shard: &ShardId,
    written: &AtomicU64,
) -> Result<(), BackupError> {
    let mut after = None;
    loop {
        let (staged, of) = (Arc::clone(staged), shard.clone());
        let page = elsewhere(move || staged.page(&of, after.as_ref())).await?;
        let Some((last, _)) = page.last() else { return Ok(()) };
        after = Some(last.clone());
        let rows = page.len() as u64;
        let writes = stream::iter(page).map(|(key, value)| write_row(parts, shard, key, value));
        writes.buffer_unordered(WRITES_AT_ONCE).try_collect::<()>().await?;
        written.fetch_add(rows, Ordering::Relaxed);
    }
}

async fn write_row(parts: &KeeperParts, shard: &ShardId, key: Key, value: Value) -> Result<(), BackupError> {
    let expires = value.expires().map(|Expiry(date)| Expiry(parts.store.lead().time_at(date)));
    // The holders of locks are those of another time.
    if expires.is_some_and(|expires| expires.is_past(parts.store.time()) || key.as_str().starts_with("lock/")) {
        return Ok(());
    }
    // The error is shown to all who may see the status.
    let refused =
        |why: &dyn std::fmt::Display| BackupError::Failed(format!("a row of {shard} cannot be restored: {why}"));
    collections::check(value.kind(), &value.clone().into_bytes()).map_err(|why| refused(&why))?;
    let write = Write {
        at: Address { shard: shard.clone(), key: key.clone() },
        update: Update { condition: Condition::Absent, change: Change::Put(value.expiring(expires)) },
        consistency: Consistency::Quorum,
        timeout: None,
    };
    let began = parts.monotonic();
    loop {
        match Box::pin(parts.service.write(write.clone())).await {
            Ok(outcome) if outcome.after.is_some() || expires.is_some() => return Ok(()),
            Ok(outcome) => return Err(refused(&format!("it was not written: {:?}", outcome.verdict))),
            Err(ApiError::Busy(_) | ApiError::NoQuorum(_) | ApiError::Timeout(_))
                if parts.since(began) < FAILING_MAX => {}
            Err(why) => return Err(refused(&why)),
        }
        tokio::time::sleep(RETRY_AFTER).await;
    }
}

//! Deleting all keys of a shard.
//!
//! A shard with many keys is *flushed*: the cluster agrees that they are gone, and removes their rows in the background (rule 31 of
//! docs/protocol.md). That takes a third of a second and raises the protocol level, so a few keys are deleted as below. So are those of a
//! shard that cannot be flushed just now, and those of a node that has never had a peer.
//!
//! ```text
//!   bring this node's copy up to date ─► a page of its keys ─► delete them, in groups ─► the next page ─► the end
//! ```
//!
//! Keys are deleted by small transactions, or one by one where that fails. Those are ordinary writes: they are checked against the rules
//! and limits, and leave tombstones. The work goes on if its client leaves. After an error, the client continues by repeating the request.
//! Keys are visited as by `SCAN`, so the deletions of a group share the file's pages, and the operation ends however fast other clients
//! write. Keys that they write meanwhile may or may not be deleted.

use std::sync::OnceLock;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use futures_util::future::OptionFuture;
use futures_util::stream::{self, StreamExt};
use tokio::sync::oneshot;

use super::command::{Address, Batch, BatchOp, Consistency};
use crate::api::access::Permission;
use crate::api::access::caller::Caller;
use crate::api::error::{ApiError, Written};
use crate::replication::Decision;
use crate::replication::register::OnConflict;
use crate::store::transaction::{SMALL_KEYS_MAX, Transaction};
use crate::store::update::{Change, Update, Verdict};
use crate::store::{KeyPage, ROW_OVERHEAD_BYTES};
use crate::types::{Key, ShardId};

/// A shard with more keys than this is flushed. So many are deleted one by one in about half a second.
const UNFLUSHED_KEYS_MAX: u64 = 4_096;
/// How many keys are listed at once.
const PAGE_KEYS: usize = 1_024;
/// How many groups of keys are being deleted at once.
const GROUPS_IN_FLIGHT: usize = 16;
/// How long deletion may stall, because the node is busy or the org is at its limit, before the caller gets the error.
const STALL_MAX: Duration = Duration::from_secs(10);
/// The pause before deletions that were refused for those reasons are retried.
const PAUSE: Duration = Duration::from_millis(100);
/// How often deletions that have timed out are retried without any progress.
const TIMEOUTS_MAX: u32 = 2;

impl Caller {
    /// Deletes all keys that the shards have now, and returns their number. With [`Consistency::Quorum`], these are the keys to which any
    /// node acknowledged a write. With [`Consistency::Local`], they are the keys of this node's copy, and are deleted by local writes.
    pub(in crate::api) async fn clear(&self, shards: Vec<ShardId>, writes: Consistency) -> Result<u64, ApiError> {
        let Some(first) = shards.first().cloned() else { return Ok(0) };
        self.check(Permission::Write(&first))?;
        let (caller, (mut reply, result)) = (self.clone(), oneshot::channel());
        tokio::spawn(async move {
            // A request that is given up while another is running never begins. That bounds these tasks.
            let waiter = caller
                .service()
                .clear_queues
                .join(&Address { shard: first, key: Key::internal(format_args!("clear")) });
            let _turn = tokio::select! {
                biased;
                turn = waiter.queue.lock() => turn,
                () = reply.closed() => return,
            };
            if let Err(Err(error)) = reply.send(caller.clear_each(&shards, writes).await) {
                tracing::warn!(?shards, %error, "not all keys were deleted, and the client that asked for it has left");
            }
        });
        let ended_early =
            |_| ApiError::Internal { detail: "the deletion ended early".to_owned(), written: Written::Unknown };
        result.await.map_err(ended_early)?
    }

    async fn clear_each(&self, shards: &[ShardId], writes: Consistency) -> Result<u64, ApiError> {
        let deleted = AtomicU64::new(0);
        for shard in shards {
            let result = self.clear_counting(shard, writes, &deleted).await;
            match (result, deleted.load(Ordering::Relaxed)) {
                (Err(why), deleted @ 1..) => return Err(ApiError::Unfinished { deleted, why: Box::new(why) }),
                (result, _) => result?,
            }
        }
        Ok(deleted.into_inner())
    }

    /// The work of `clear`. It counts in `deleted`, so that the count survives an error.
    async fn clear_counting(&self, shard: &ShardId, writes: Consistency, deleted: &AtomicU64) -> Result<(), ApiError> {
        if let Some(engine) = self.service().engine.get() {
            self.admit_flush(shard)?;
            let _in_flight = self.service().track_request_unless_draining()?;
            deleted.fetch_add(engine.flush(shard.clone()).await?, Ordering::Relaxed);
            return Ok(());
        }
        let retries = Retries::of(self);
        while let Err(why) = self.catch_up(shard, writes).await {
            retries.wait(why).await?;
        }
        let first_page = self.next_page(shard, 0).await?;
        // The first page also has all keys that are not in the file yet.
        if writes == Consistency::Quorum
            && (first_page.cursor != 0 || first_page.keys.len() > PAGE_KEYS)
            && let Some(count) = self.flush_if_large(shard).await?
        {
            deleted.fetch_add(count, Ordering::Relaxed);
            return Ok(());
        }
        // After an error no group begins. Those in flight are awaited, so that they are counted.
        let failure = OnceLock::new();
        let failed = &failure;
        let later_pages = stream::unfold(first_page.cursor, |cursor| async move {
            let next = OptionFuture::from((cursor != 0).then(|| self.next_page(shard, cursor))).await?;
            let KeyPage { keys, cursor } = next.map_err(|why| failed.set(why)).ok()?;
            Some((keys, cursor))
        });
        let split = |keys: Vec<Key>| stream::iter(keys.chunks(SMALL_KEYS_MAX).map(<[Key]>::to_vec).collect::<Vec<_>>());
        let pages = stream::iter([first_page.keys]).chain(later_pages).map(split);
        let delete = |group| async move {
            if let Err(why) = self.delete_group(shard, writes, group, deleted).await {
                let _ = failed.set(why);
            }
        };
        let groups = pages.flatten().take_while(|_| std::future::ready(failed.get().is_none())).boxed();
        groups.for_each_concurrent(GROUPS_IN_FLIGHT, delete).await;
        failure.into_inner().map_or(Ok(()), Err)
    }

    /// Flushes the shard, and returns how many keys it had. `None` if they are to be deleted one by one.
    async fn flush_if_large(&self, shard: &ShardId) -> Result<Option<u64>, ApiError> {
        let service = self.service();
        let Some(peers) = service.peers.get() else { return Ok(None) };
        let count = service.count(shard).await?;
        // The rows of an earlier flush would have to be read to find a few new keys.
        match (count, service.store().has_flush_in_force(shard)) {
            (0, true) => return Ok(Some(0)),
            (..=UNFLUSHED_KEYS_MAX, false) => return Ok(None),
            _ => {}
        }
        self.admit_flush(shard)?;
        let _in_flight = service.track_request_unless_draining()?;
        match peers.driver().flush(shard).await {
            Decision::Accept(()) => Ok(Some(count)),
            Decision::Reject(why) => {
                tracing::info!(%shard, count, %why, "the shard cannot be flushed at once, so its keys are deleted one by one");
                Ok(None)
            }
            Decision::Timeout => Err(ApiError::Timeout(Written::Unknown)),
        }
    }

    async fn next_page(&self, shard: &ShardId, cursor: u64) -> Result<KeyPage, ApiError> {
        let retries = Retries::of(self);
        loop {
            match self.page_to_clear(shard, cursor, PAGE_KEYS).await {
                Ok(page) => return Ok(page),
                Err(why) => retries.wait(why).await?,
            }
        }
    }

    /// Deletes keys by one transaction. If that fails, as it does if values are large or other nodes write them, it goes key by key.
    async fn delete_group(
        &self,
        shard: &ShardId,
        writes: Consistency,
        keys: Vec<Key>,
        deleted: &AtomicU64,
    ) -> Result<(), ApiError> {
        // Tombstones too can come faster than the files take them.
        self.service().wait_while_throttled(shard).await;
        self.service().store().throttles().spend(shard, keys.len() as u64 * ROW_OVERHEAD_BYTES);
        if writes == Consistency::Quorum
            && let Some(count) = self.delete_together(shard, &keys).await
        {
            deleted.fetch_add(count, Ordering::Relaxed);
            return Ok(());
        }
        self.delete_all(shard, writes, keys, deleted).await
    }

    /// Returns how many of the keys had a value.
    async fn delete_together(&self, shard: &ShardId, keys: &[Key]) -> Option<u64> {
        let then = keys.iter().map(|key| (key.clone(), Change::Del)).collect();
        let transaction = Transaction { then, ..Transaction::default() };
        let (service, _) = self.authorize_transaction(shard, &transaction).await.ok()?;
        let done = service.try_transact(shard, transaction, None, OnConflict::ReturnToCaller).await.ok()?.ok()?;
        Some(done.outcomes.iter().filter(|outcome| outcome.verdict == Verdict::Written).count() as u64)
    }

    /// Deletes `keys` one by one, and adds those that had a value to `deleted`. Retries after transient errors.
    async fn delete_all(
        &self,
        shard: &ShardId,
        writes: Consistency,
        mut keys: Vec<Key>,
        deleted: &AtomicU64,
    ) -> Result<(), ApiError> {
        let (mut retries, mut timeouts, so_far) = (Retries::of(self), 0, || deleted.load(Ordering::Relaxed));
        while !keys.is_empty() {
            let ops = keys.iter().map(|key| BatchOp::Write(key.clone(), Update::del())).collect();
            let batch = Batch { shard: shard.clone(), ops, reads: Consistency::Local, writes, timeout: None };
            // `left` collects the keys to try again. The share passed to `batch` is an empty reservation of memory for its replies.
            let (mut left, mut failed, before) = (Vec::new(), None, so_far());
            for (key, result) in keys
                .into_iter()
                .zip(self.batch(None, batch.reads.into(), batch, &mut self.reply_reservation(&shard.org)).await)
            {
                match result {
                    Ok(outcome) => {
                        // A scan may name a key twice, and a local deletion is written even if there is no value.
                        let had_value = writes == Consistency::Quorum || outcome.before.is_some();
                        deleted
                            .fetch_add(u64::from(outcome.verdict == Verdict::Written && had_value), Ordering::Relaxed);
                    }
                    Err(why) => {
                        left.push(key);
                        // A permanent error takes precedence over a transient one.
                        failed = failed.filter(|failed| !is_transient(failed)).or(Some(why));
                    }
                }
            }
            keys = left;
            // Progress restarts the stall timeout.
            if so_far() > before {
                (retries, timeouts) = (Retries::of(self), 0);
            }
            match failed {
                Some(ApiError::Timeout(_)) if so_far() > 0 && timeouts < TIMEOUTS_MAX => timeouts += 1,
                Some(why) => retries.wait(why).await?,
                None => {}
            }
        }
        Ok(())
    }
}

/// Whether the error is transient, so that a retry may succeed.
fn is_transient(why: &ApiError) -> bool {
    matches!(why, ApiError::Busy(_) | ApiError::RateLimited(_))
}

/// Paces the retries after transient refusals.
struct Retries<'a> {
    caller: &'a Caller,
    since: Duration,
}

impl<'a> Retries<'a> {
    fn of(caller: &'a Caller) -> Self {
        Self { caller, since: caller.monotonic() }
    }

    /// Pauses before a retry. Returns `why` instead if retrying is pointless or has gone on for too long.
    async fn wait(&self, why: ApiError) -> Result<(), ApiError> {
        let waited = self.caller.monotonic().saturating_sub(self.since);
        if !is_transient(&why) || self.caller.is_draining() || waited >= STALL_MAX {
            return Err(why);
        }
        tokio::time::sleep(PAUSE).await;
        Ok(())
    }
}

//! Deleting all keys of a shard.
//!
//! ```text
//!   bring this node's copy up to date ─► a chunk of its keys ─► delete them ─► the next chunk ─► the end
//! ```
//!
//! Keys are deleted by small transactions, or one by one where that fails. Those are ordinary writes: they are checked against the rules
//! and limits, and leave tombstones. The work goes on if its client leaves. After an error, the client continues by repeating the request.
//! Keys are visited as by `SCAN`, so the deletions of a chunk share the file's pages, and the operation ends however fast other clients
//! write. Keys that they write meanwhile may or may not be deleted.

use std::time::Duration;

use futures_util::future::join_all;
use tokio::sync::oneshot;

use super::command::{Address, Batch, BatchOp, Consistency};
use crate::api::access::Permission;
use crate::api::access::caller::Caller;
use crate::api::error::{ApiError, Written};
use crate::replication::register::OnConflict;
use crate::store::ROW_OVERHEAD_BYTES;
use crate::store::transaction::{SMALL_KEYS_MAX, Transaction};
use crate::store::update::{Change, Update, Verdict};
use crate::types::{Key, ShardId};

/// How many keys are listed and deleted in one chunk.
const CHUNK_KEYS: usize = 1_024;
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
        let mut deleted = 0;
        for shard in shards {
            match self.clear_counting(shard, writes, &mut deleted).await {
                Err(why) if deleted > 0 => return Err(ApiError::Unfinished { deleted, why: Box::new(why) }),
                result => result?,
            }
        }
        Ok(deleted)
    }

    /// The work of `clear`. It counts in `deleted`, so that the count survives an error.
    async fn clear_counting(&self, shard: &ShardId, writes: Consistency, deleted: &mut u64) -> Result<(), ApiError> {
        let retries = Retries::of(self);
        while let Err(why) = self.catch_up(shard, writes).await {
            retries.wait(why).await?;
        }
        let mut cursor = 0;
        loop {
            let retries = Retries::of(self);
            let page = loop {
                match self.page_to_clear(shard, cursor, CHUNK_KEYS).await {
                    Ok(page) => break page,
                    Err(why) => retries.wait(why).await?,
                }
            };
            // The first page also has all keys that are not in the file yet.
            for chunk in page.keys.chunks(CHUNK_KEYS) {
                let left = match writes {
                    Consistency::Quorum => self.delete_in_groups(shard, chunk, deleted).await,
                    Consistency::Local => chunk.to_vec(),
                };
                self.delete_all(shard, writes, left, deleted).await?;
                // Tombstones too can come faster than the files take them.
                self.service().store().throttles().spend(shard, chunk.len() as u64 * ROW_OVERHEAD_BYTES);
                self.service().wait_while_throttled(shard).await;
            }
            cursor = page.cursor;
            if cursor == 0 {
                return Ok(());
            }
        }
    }

    /// Returns the keys whose transactions have failed, as they do if values are large or other nodes write them.
    async fn delete_in_groups(&self, shard: &ShardId, keys: &[Key], deleted: &mut u64) -> Vec<Key> {
        let deletions: Vec<_> = keys.chunks(SMALL_KEYS_MAX).map(|group| self.delete_group(shard, group)).collect();
        let (counts, mut left) = (join_all(deletions).await, Vec::new());
        for (group, count) in keys.chunks(SMALL_KEYS_MAX).zip(counts) {
            match count {
                Some(count) => *deleted += count,
                None => left.extend_from_slice(group),
            }
        }
        left
    }

    /// Returns how many of the keys had a value.
    async fn delete_group(&self, shard: &ShardId, keys: &[Key]) -> Option<u64> {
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
        deleted: &mut u64,
    ) -> Result<(), ApiError> {
        let (mut retries, mut timeouts) = (Retries::of(self), 0);
        while !keys.is_empty() {
            let ops = keys.iter().map(|key| BatchOp::Write(key.clone(), Update::del())).collect();
            let batch = Batch { shard: shard.clone(), ops, reads: Consistency::Local, writes, timeout: None };
            // `left` collects the keys to try again. The share passed to `batch` is an empty reservation of memory for its replies.
            let (mut left, mut failed, before) = (Vec::new(), None, *deleted);
            for (key, result) in keys
                .into_iter()
                .zip(self.batch(None, batch.reads.into(), batch, &mut self.reply_reservation(&shard.org)).await)
            {
                match result {
                    Ok(outcome) => *deleted += u64::from(outcome.verdict == Verdict::Written),
                    Err(why) => {
                        left.push(key);
                        // A permanent error takes precedence over a transient one.
                        failed = failed.filter(|failed| !is_transient(failed)).or(Some(why));
                    }
                }
            }
            keys = left;
            // Progress restarts the stall timeout.
            if *deleted > before {
                (retries, timeouts) = (Retries::of(self), 0);
            }
            match failed {
                Some(ApiError::Timeout(_)) if *deleted > 0 && timeouts < TIMEOUTS_MAX => timeouts += 1,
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

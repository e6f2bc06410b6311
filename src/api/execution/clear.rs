//! Deleting all keys of a shard.
//!
//! ```text
//!   bring this node's copy up to date ─► a chunk of its keys, in order ─► delete each ─► the next chunk ─► the end
//! ```
//!
//! Each deletion is an ordinary write: it is checked against the rules and limits, replicated on its own, and leaves a tombstone. So an
//! interrupted request has deleted some keys, and the client continues by repeating it. Keys are visited in order, so the operation ends
//! however fast other clients write. Keys that they write meanwhile may or may not be deleted.

use std::time::Duration;

use super::command::{Batch, BatchOp, Consistency};
use crate::api::access::caller::Caller;
use crate::api::error::ApiError;
use crate::store::PageQuery;
use crate::store::update::{Update, Verdict};
use crate::types::{Key, ShardId};

/// How many keys are listed and deleted in one chunk.
const CHUNK_KEYS: usize = 1_024;
/// The most bytes of keys in one chunk.
const CHUNK_BYTES_MAX: usize = 4 * 1024 * 1024;
/// How long deletion may stall, because the node is busy or the org is at its limit, before the caller gets the error.
const STALL_MAX: Duration = Duration::from_secs(10);
/// The pause before deletions that were refused for those reasons are retried.
const PAUSE: Duration = Duration::from_millis(100);

impl Caller {
    /// Deletes all keys that the shard has now, and returns their number. With [`Consistency::Quorum`], these are the keys to which any
    /// node acknowledged a write. With [`Consistency::Local`], they are the keys of this node's copy, and are deleted by local writes.
    pub(in crate::api) async fn clear(&self, shard: &ShardId, writes: Consistency) -> Result<u64, ApiError> {
        let mut deleted = 0;
        match self.clear_counting(shard, writes, &mut deleted).await {
            Err(why) if deleted > 0 => Err(ApiError::Unfinished { deleted, why: Box::new(why) }),
            result => result.map(|()| deleted),
        }
    }

    /// The work of `clear`. It counts in `deleted`, so that the count survives an error.
    async fn clear_counting(&self, shard: &ShardId, writes: Consistency, deleted: &mut u64) -> Result<(), ApiError> {
        let retries = Retries::of(self);
        while let Err(why) = self.catch_up(shard, writes).await {
            retries.wait(why).await?;
        }
        let mut after = None;
        loop {
            let chunk = PageQuery {
                prefix: String::new(),
                after,
                limit: CHUNK_KEYS,
                keys_only: true,
                bytes_max: CHUNK_BYTES_MAX,
            };
            let retries = Retries::of(self);
            let chunk = loop {
                match self.page_to_clear(shard, chunk.clone()).await {
                    Ok(chunk) => break chunk,
                    Err(why) => retries.wait(why).await?,
                }
            };
            self.delete_all(shard, writes, chunk.items.into_iter().map(|item| item.key).collect(), deleted).await?;
            if chunk.next.is_none() {
                return Ok(());
            }
            after = chunk.next;
        }
    }

    /// Deletes `keys`, and adds those that had a value to `deleted`. Retries the deletions that were refused for a transient reason.
    async fn delete_all(
        &self,
        shard: &ShardId,
        writes: Consistency,
        mut keys: Vec<Key>,
        deleted: &mut u64,
    ) -> Result<(), ApiError> {
        let mut retries = Retries::of(self);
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
                retries = Retries::of(self);
            }
            if let Some(why) = failed {
                retries.wait(why).await?;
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

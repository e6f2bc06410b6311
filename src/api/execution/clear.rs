//! Deleting all keys of a shard.
//!
//! ```text
//!   bring this node's copy up to date ─► a portion of its keys, in order ─► delete each ─► the next portion ─► the end
//! ```
//!
//! Each deletion is a write like any other: asked of the rules and limits, agreed on by itself, remembered as a tombstone. So
//! a client that breaks off, or is broken off, has deleted some keys, and goes on by asking again. Keys are walked in order, so that it
//! ends however fast others write; what they write meanwhile may stay or go.

use std::time::Duration;

use super::command::{Batch, BatchOp, Consistency};
use crate::api::access::caller::Guest;
use crate::api::error::ApiError;
use crate::store::PageQuery;
use crate::store::update::{Update, Verdict};
use crate::types::{Key, ShardId};

/// Keys that are listed and deleted before the next are.
const PORTION_KEYS: usize = 1_024;
/// The size of such a portion, in bytes of keys.
const PORTION_BYTES_MAX: usize = 4 * 1024 * 1024;
/// How long nothing may be deleted because the node is busy, or the org at its limit, before the caller is told.
const STALL_MAX: Duration = Duration::from_secs(10);
/// The pause before what was refused for that is tried again.
const PAUSE: Duration = Duration::from_millis(100);

impl Guest {
    /// Deletes all keys that the shard has by now; returns how many there were. With [`Consistency::Quorum`] those to which any
    /// node acknowledged a write, with [`Consistency::Local`] those of this node's copy, by writes of its own.
    pub(in crate::api) async fn clear(&self, shard: &ShardId, writes: Consistency) -> Result<u64, ApiError> {
        let mut deleted = 0;
        match self.clear_counting(shard, writes, &mut deleted).await {
            Err(why) if deleted > 0 => Err(ApiError::Unfinished { deleted, why: Box::new(why) }),
            ended => ended.map(|()| deleted),
        }
    }

    async fn clear_counting(&self, shard: &ShardId, writes: Consistency, deleted: &mut u64) -> Result<(), ApiError> {
        let patience = Retries::of(self);
        while let Err(why) = self.catch_up(shard, writes).await {
            patience.wait(why).await?;
        }
        let mut after = None;
        loop {
            let portion = PageQuery {
                prefix: String::new(),
                after,
                limit: PORTION_KEYS,
                keys_only: true,
                bytes_max: PORTION_BYTES_MAX,
            };
            let patience = Retries::of(self);
            let portion = loop {
                match self.page_to_clear(shard, portion.clone()).await {
                    Ok(portion) => break portion,
                    Err(why) => patience.wait(why).await?,
                }
            };
            self.delete_all(shard, writes, portion.items.into_iter().map(|item| item.key).collect(), deleted).await?;
            if portion.next.is_none() {
                return Ok(());
            }
            after = portion.next;
        }
    }

    async fn delete_all(
        &self,
        shard: &ShardId,
        writes: Consistency,
        mut keys: Vec<Key>,
        deleted: &mut u64,
    ) -> Result<(), ApiError> {
        let mut patience = Retries::of(self);
        while !keys.is_empty() {
            let ops = keys.iter().map(|key| BatchOp::Write(key.clone(), Update::del())).collect();
            let batch = Batch { shard: shard.clone(), ops, reads: Consistency::Local, writes, timeout: None };
            let (mut left, mut failed, before) = (Vec::new(), None, *deleted);
            for (key, ended) in keys.into_iter().zip(self.batch(batch, &mut self.answer_share(&shard.org)).await) {
                match ended {
                    Ok(outcome) => *deleted += u64::from(outcome.verdict == Verdict::Written),
                    Err(why) => {
                        left.push(key);
                        // What does not pass is what the caller is told.
                        failed = failed.filter(|failed| !is_passing(failed)).or(Some(why));
                    }
                }
            }
            keys = left;
            if *deleted > before {
                patience = Retries::of(self);
            }
            if let Some(why) = failed {
                patience.wait(why).await?;
            }
        }
        Ok(())
    }
}

fn is_passing(why: &ApiError) -> bool {
    matches!(why, ApiError::Busy(_) | ApiError::RateLimited(_))
}

/// Waits while things are refused that may be granted soon.
struct Retries<'a> {
    guest: &'a Guest,
    since: Duration,
}

impl<'a> Retries<'a> {
    fn of(guest: &'a Guest) -> Self {
        Self { guest, since: guest.monotonic() }
    }

    /// Lets some time pass; or gives `why` back, where that is no use or was done for long enough.
    async fn wait(&self, why: ApiError) -> Result<(), ApiError> {
        let waited = self.guest.monotonic().saturating_sub(self.since);
        if !is_passing(&why) || self.guest.is_draining() || waited >= STALL_MAX {
            return Err(why);
        }
        tokio::time::sleep(PAUSE).await;
        Ok(())
    }
}

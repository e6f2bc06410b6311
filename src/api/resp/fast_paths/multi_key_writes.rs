//! `MSET` and `DEL`. Each is one transaction, unless the connection has asked for what none can do: local writes, or keys of several
//! shards. The keys are then written one by one, many at a time.
//!
//! CPU work is counted in *steps* of about a nanosecond, so that a long command yields to other tasks after each time slice.

use std::collections::BTreeMap;

use futures_util::stream::{FuturesUnordered, StreamExt};

use super::FAN_OUT_MAX;
use crate::api::admission::budget::{ITEM_STEPS, TimeSlice};
use crate::api::error::{ApiError, Written};
use crate::api::execution::command::Consistency;
use crate::api::resp::atomic::AtomicGroup;
use crate::api::resp::context::{CommandResponse, Context};
use crate::api::resp::operation::MultiKeyOp;
use crate::api::resp::watched::Watched;
use crate::store::update::{Change, Condition, Update, Verdict};
use crate::types::{Key, Value};

/// The cost in steps of writing one of many keys.
const KEY_STEPS: usize = 8 * ITEM_STEPS;

impl Context {
    /// `MSET`.
    pub(in crate::api::resp) async fn put_each(
        mut self,
        pairs: Vec<(Key, Value)>,
    ) -> Result<CommandResponse, ApiError> {
        // Charge all keys to the org's rate limit at once.
        self.caller.prepay(&self.keyspace.shard, pairs.len())?;
        if self.is_atomic_on(pairs.iter().map(|(key, _)| key)) {
            return self.atomically(AtomicGroup::of(MultiKeyOp::PutEach(pairs)), Watched::default(), None).await;
        }
        // If a key is given twice, the last value wins, as if the keys were set in order.
        let (mut last_values, mut slice) = (BTreeMap::new(), TimeSlice::default());
        for (key, value) in pairs {
            last_values.insert(key, value);
            slice.spend_and_yield(ITEM_STEPS).await;
        }
        self.change_all(last_values.into_iter().map(|(key, value)| (key, Change::Put(value)))).await?;
        Ok(self.answer(|reply| reply.ok()))
    }

    /// `DEL`. Replies with the number of keys that had a value.
    pub(in crate::api::resp) async fn delete_each(mut self, keys: Vec<Key>) -> Result<CommandResponse, ApiError> {
        self.caller.prepay(&self.keyspace.shard, keys.len())?;
        if self.is_atomic_on(keys.iter()) {
            let group = AtomicGroup::of(MultiKeyOp::DeleteEach(keys.clone()));
            let result = self.clone().atomically(group, Watched::default(), None).await;
            // One key needs no transaction, so a node can delete a value that is too large for its own.
            if keys.len() > 1 || !matches!(result, Err(ApiError::TooLarge(_))) {
                return result;
            }
        }
        let count = self.change_all(keys.into_iter().map(|key| (key, Change::Del))).await?;
        Ok(self.answer(|reply| reply.count(count)))
    }

    fn is_atomic_on<'a>(&self, keys: impl Iterator<Item = &'a Key>) -> bool {
        self.write_consistency == Consistency::Quorum && self.keyspace.common_shard(&keys.collect::<Vec<_>>()).is_ok()
    }

    /// Applies the changes, and returns how many have changed their key. Once one has failed and the request timeout has passed, no
    /// more are started: without a quorum, each would wait for its own timeout.
    async fn change_all(&self, changes: impl Iterator<Item = (Key, Change)>) -> Result<usize, ApiError> {
        let write = |(key, change)| async move {
            let (is_deletion, is_local) = (change == Change::Del, self.write_consistency == Consistency::Local);
            // The condition makes the verdict say whether there was a value. A local write can have none.
            let condition = if is_deletion && !is_local { Condition::Present } else { Condition::Always };
            let outcome = self.update(self.keyspace.address(key)?, Update { condition, change }).await?;
            // A local deletion is written even if this node knows of no value: another node may have one.
            let is_written = outcome.verdict == Verdict::Written;
            Ok::<_, ApiError>((is_written, if is_deletion && is_local { outcome.before.is_some() } else { is_written }))
        };
        let mut waiting = changes.map(write);
        let mut writes: FuturesUnordered<_> = waiting.by_ref().take(FAN_OUT_MAX).collect();
        let deadline = self.caller.deadline(self.caller.timeout(None));
        let (mut written, mut changed, mut error, mut slice) = (0, 0, None, TimeSlice::default());
        while let Some(result) = writes.next().await {
            match result {
                Ok((is_written, has_changed)) => {
                    written += usize::from(is_written);
                    changed += usize::from(has_changed);
                }
                // An unknown outcome must not hide behind a refusal.
                Err(why) if why.row().written == Written::Unknown => error = Some(why),
                Err(why) => error = error.or(Some(why)),
            }
            if error.is_none() || !deadline.left().is_zero() {
                writes.extend(waiting.next());
            }
            slice.spend_and_yield(KEY_STEPS).await;
        }
        match error {
            None => Ok(changed),
            Some(why) if written == 0 => Err(why),
            // The cause's own text would say that nothing was written.
            Some(why) => Err(ApiError::Internal {
                detail: format!(
                    "the command runs as one write for each key, and was carried out in part: it changed at least {written} keys, \
                     and others failed with {} ({}). Send it again",
                    why.row().resp,
                    why.row().title
                ),
                written: Written::Unknown,
            }),
        }
    }
}

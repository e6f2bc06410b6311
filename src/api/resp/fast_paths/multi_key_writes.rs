//! Fast paths for `MSET` and `DEL` of several keys. Keys that are not written in one transaction are written one by one, many at a time.
//!
//! CPU work is counted in *steps* of about a nanosecond, so that a long command yields to other tasks after each time slice.

use std::collections::BTreeMap;

use futures_util::stream::{FuturesUnordered, StreamExt};

use super::FAN_OUT_MAX;
use crate::api::admission::budget::{ITEM_STEPS, TimeSlice};
use crate::api::error::ApiError;
use crate::api::execution::command::Consistency;
use crate::api::resp::atomic::AtomicGroup;
use crate::api::resp::context::{CommandResponse, Context};
use crate::api::resp::operation::MultiKeyOp;
use crate::api::resp::watched::Watched;
use crate::store::transaction::SMALL_KEYS_MAX;
use crate::store::update::{Change, Outcome, Update};
use crate::types::{Key, Value};

/// The cost in steps of writing one of many keys.
const KEY_STEPS: usize = 8 * ITEM_STEPS;

impl Context {
    /// `MSET`. Writes the pairs atomically if the connection uses quorum writes, and the pairs are in one shard and fit into a transaction.
    /// Otherwise writes them one by one.
    pub(in crate::api::resp) async fn put_each(
        mut self,
        pairs: Vec<(Key, Value)>,
    ) -> Result<CommandResponse, ApiError> {
        // Charge all keys to the org's rate limit at once.
        self.caller.prepay(&self.keyspace.shard, pairs.len())?;
        let bytes: usize = pairs.iter().map(|(key, value)| key.as_str().len() + value.as_bytes().len()).sum();
        // These are the bounds of the current protocol level. A larger transaction would raise the level, and so prevent a rollback to the
        // previous release.
        let (keys_max, bytes_max) = self.caller.service().transaction_bounds();
        let fits = pairs.len() <= keys_max && bytes <= bytes_max;
        let is_atomic = self.write_consistency == Consistency::Quorum
            && fits
            && self.check_same_shard(pairs.iter().map(|(key, _)| key).collect()).is_ok();
        if is_atomic {
            let group = AtomicGroup::of(MultiKeyOp::PutEach(pairs.clone()));
            match self.clone().atomically(group, Watched::default(), None).await {
                // The old values are larger than a transaction may read, so write the pairs one by one. An `MSET` of up to
                // `SMALL_KEYS_MAX` keys never gives up its atomicity in this way: it gets the error.
                Err(ApiError::TooLarge(_)) if pairs.len() > SMALL_KEYS_MAX => {}
                result => return result,
            }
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
        let count = self.change_all(keys.into_iter().map(|key| (key, Change::Del))).await?;
        Ok(self.answer(|reply| reply.count(count)))
    }

    /// Applies the changes, and returns how many of the keys had a value before. Once one has failed and the request timeout has
    /// passed, no more are started: without a quorum, each would wait for its own timeout. The first failure is returned, and the other
    /// writes remain in effect.
    async fn change_all(&self, changes: impl Iterator<Item = (Key, Change)>) -> Result<usize, ApiError> {
        let write = |(key, change)| async move {
            match change {
                Change::Del => self.delete(self.keyspace.address(key)?).await,
                change => Ok(self.update_key(key, Update::always(change)).await?.before.is_some()),
            }
        };
        let mut waiting = changes.map(write);
        let mut writes: FuturesUnordered<_> = waiting.by_ref().take(FAN_OUT_MAX).collect();
        let deadline = self.caller.deadline(self.caller.timeout(None));
        let (mut had_value_count, mut first_error, mut slice) = (0, None, TimeSlice::default());
        while let Some(result) = writes.next().await {
            match result {
                Ok(had_value) => had_value_count += usize::from(had_value),
                Err(error) => first_error = first_error.or(Some(error)),
            }
            if first_error.is_none() || !deadline.left().is_zero() {
                writes.extend(waiting.next());
            }
            slice.spend_and_yield(KEY_STEPS).await;
        }
        first_error.map_or(Ok(had_value_count), Err)
    }

    pub(super) async fn update_key(&self, key: Key, update: Update) -> Result<Outcome, ApiError> {
        self.update(self.keyspace.address(key)?, update, None).await
    }
}

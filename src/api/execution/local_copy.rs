//! Lets a script read keys that it did not declare, from this node's copy of the shard.
//!
//! A row read here may be stale, so the script's transaction checks it like any other. A list of keys cannot be checked that way, because
//! consensus is per key. So lists come from a copy that has caught up with a majority since the attempt's rows were read.
//!
//! An *attempt* is one run of the script. A `Stop` ends it. Except for a failure, the script then runs again with what it lacked.

use std::ops::ControlFlow;
use std::sync::Arc;

use super::transact::KEYS_PER_SECOND;
use super::transaction_buffer::TransactionBuffer;
use crate::api::access::caller::Caller;
use crate::api::admission::budget::{Budget, READ_STEPS, Stop};
use crate::api::error::{ApiError, Written};
use crate::store::transaction::TRANSACTION_KEYS_MAX;
use crate::store::{ListQuery, Shard, Walked};
use crate::types::{Key, ShardId, ValueType};

/// This node's copy of a shard, for a caller that may read the shard.
#[derive(Clone)]
pub(in crate::api) struct LocalCopy {
    pub(in crate::api) shard: ShardId,
    pub(super) listable: Listable,
    /// The request has the longer timeout of a large transaction, so it may load many keys.
    pub(in crate::api) has_time_for_many: bool,
}

/// Whether the copy is recent enough for its keys to be listed.
#[derive(Clone)]
pub(in crate::api) enum Listable {
    NotYet,
    /// Holds `None` if the shard is stored nowhere.
    CaughtUp(Option<Arc<Shard>>),
}

impl LocalCopy {
    /// Loads the row of `key` into the transaction buffer. A row that cannot be read is assumed to be absent.
    pub(in crate::api) fn load(
        &self,
        key: &Key,
        caller: &Caller,
        buffer: &mut TransactionBuffer,
        budget: &Budget,
    ) -> Result<(), Stop> {
        // `adopted` counts the undeclared keys that are loaded. From `KEYS_PER_SECOND` on, a transaction needs the longer timeout.
        if buffer.adopted() >= TRANSACTION_KEYS_MAX {
            return Err(too_many_keys().into());
        }
        if buffer.adopted() >= KEYS_PER_SECOND && !self.has_time_for_many {
            return Err(Stop::NeedsTime);
        }
        budget.pay(READ_STEPS)?;
        // A read that blocks must not run on an async worker thread. A budget there never `has_time`, so the attempt stops.
        if caller.service().store().has_to_wait(&self.shard, || vec![key.clone()]) && !budget.has_time() {
            return Err(Stop::Spent);
        }
        buffer.check_size()?;
        buffer.adopt(key, caller.service().row_at_hand(&self.shard, key));
        Ok(())
    }

    /// Calls `each` for the keys that begin with `prefix`, taking the writes in the transaction buffer into account.
    pub(in crate::api) fn each_key(
        &self,
        prefix: String,
        buffer: &TransactionBuffer,
        mut each: impl FnMut(Key) -> Result<(), Stop>,
    ) -> Result<(), Stop> {
        let query = ListQuery { prefix, after: None, keys_only: true };
        if let Some(shard) = self.caught_up()? {
            let mut ended = Ok(());
            let walked = shard.walk(&query, |item| {
                if !buffer.is_written(&item.key) {
                    ended = each(item.key);
                }
                if ended.is_ok() { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
            });
            walked.map_err(|error| ApiError::from_store(error, Written::No))?;
            ended?;
        }
        buffer.written_keys().filter(|key| key.as_str().starts_with(&query.prefix)).cloned().try_for_each(each)
    }

    /// Some keys from a cursor on. Keys added in the transaction buffer come on the last page.
    /// A cursor of 0 marks the last page. `only` restricts the keys to one type.
    pub(in crate::api) fn page(
        &self,
        only: Option<ValueType>,
        cursor: u64,
        limit: usize,
        buffer: &TransactionBuffer,
    ) -> Result<Walked, Stop> {
        let walked = self.caught_up()?.map(|shard| shard.scan_keys(only, cursor, limit)).transpose();
        let mut walked = walked.map_err(|error| ApiError::from_store(error, Written::No))?.unwrap_or_default();
        let is_wanted = |kind| only.is_none_or(|only| only == kind);
        // A key that the buffer has written is listed only if it still has a value of the wanted type.
        let is_listed = |key: &Key| !buffer.is_written(key) || buffer.peek_kind(key).is_some_and(is_wanted);
        walked.keys.retain(is_listed);
        // On the last page, add the written keys that the scan cannot have returned, because the copy lacks them.
        if walked.cursor == 0 {
            let shard = self.caught_up()?;
            let is_new = |key: &&Key| {
                is_listed(key)
                    && shard.is_none_or(
                        |shard| !matches!(shard.read(key), Ok(Some(row)) if is_wanted(row.value.value_type())),
                    )
            };
            walked.keys.extend(buffer.written_keys().filter(is_new).cloned());
        }
        Ok(walked)
    }

    /// The shard to list, or `Stop::NeedsList` if the copy has to catch up first.
    fn caught_up(&self) -> Result<Option<&Arc<Shard>>, Stop> {
        match &self.listable {
            Listable::NotYet => Err(Stop::NeedsList),
            Listable::CaughtUp(shard) => Ok(shard.as_ref()),
        }
    }
}

pub(in crate::api) fn too_many_keys() -> ApiError {
    ApiError::Invalid(format!(
        "a script or transaction touches at most {TRANSACTION_KEYS_MAX} keys, given or not. Nothing was written: touch fewer in each call"
    ))
}

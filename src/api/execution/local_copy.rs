//! Lets a script read keys that it did not declare, from this node's copy of the shard.
//!
//! A row read here may be stale, so the script's transaction checks it like any other. A list of keys cannot be checked that way, because
//! consensus is per key. So lists come from a copy that has caught up with a majority since the attempt's rows were read.
//!
//! An *attempt* is one run of the script. A `Stop` ends it. Except for a failure, the script then runs again with what it lacked.

use std::ops::ControlFlow;
use std::sync::Arc;

use super::engine::rows::{LeaderRows, row_at};
use super::fetched_lists::{FetchedLists, KeySelection};
use super::transact::{KEYS_PER_SECOND, too_many_keys};
use super::transaction_buffer::TransactionBuffer;
use crate::api::access::caller::Caller;
use crate::api::admission::budget::{Budget, ITEM_STEPS, READ_STEPS, Stop};
use crate::api::error::{ApiError, Written};
use crate::store::field_expiry::is_due;
use crate::store::{KeyPage, ListQuery, Shard};
use crate::types::{Ballot, FieldTimes, Key, ShardId};

/// A script that loads more undeclared keys than this needs the longer timeout of a large transaction.
const SHORT_TIMEOUT_KEYS_MAX: usize = KEYS_PER_SECOND;

/// This node's copy of a shard, for a caller that may read the shard.
#[derive(Clone)]
pub(in crate::api) struct LocalCopy {
    pub(in crate::api) shard: ShardId,
    pub(super) listable: Listable,
    /// The request has the longer timeout of a large transaction, so it may load many keys.
    pub(in crate::api) has_long_timeout: bool,
    /// Set at the leader of the Raft log, whose rows need no check.
    pub(super) leader_rows: Option<LeaderRows>,
}

/// Whether the copy is recent enough for its keys to be listed.
#[derive(Clone)]
pub(in crate::api) enum Listable {
    NotYet,
    /// The copy to list. `None` if the shard is stored nowhere.
    CaughtUp(Option<Arc<Shard>>),
    /// The shard is remote, so each list is fetched from a replica.
    Remote(Arc<FetchedLists>),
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
        let keys_max = caller.service().memory_bounds().transaction_keys();
        if buffer.undeclared_count() >= keys_max {
            return Err(too_many_keys(keys_max).into());
        }
        if buffer.undeclared_count() >= SHORT_TIMEOUT_KEYS_MAX && !self.has_long_timeout {
            return Err(Stop::NeedsLongTimeout);
        }
        self.charge_read(key, caller, budget)?;
        buffer.check_size()?;
        let row = match &self.leader_rows {
            Some(rows) => {
                row_at(rows.last_write(key).map_err(|error| ApiError::from_store(error, Written::No))?, buffer.time())
            }
            None => caller.service().peek_row(&self.shard, key),
        };
        buffer.load_undeclared(key, row);
        Ok(())
    }

    /// The version of the last write of `key` that is committed here, or zero. A round commits the rows that it has found, so after a
    /// refusal this is as new as what refused it.
    pub(in crate::api) fn last_write(&self, key: &Key, caller: &Caller, budget: &Budget) -> Result<Ballot, Stop> {
        self.charge_read(key, caller, budget)?;
        if let Some(rows) = &self.leader_rows {
            let last_write = rows.last_write(key).map_err(|error| ApiError::from_store(error, Written::No))?;
            return Ok(last_write.map_or(Ballot::ZERO, |row| row.ballot));
        }
        let shard = caller.service().store().loaded_shard(&self.shard);
        let stored = shard.and_then(|shard| shard.committed_row_without_opening(key).ok().flatten());
        let remembered = caller.service().remote_row(&self.shard, key).unwrap_or_default();
        let stored = caller.service().store().after_flush(&self.shard, key, stored.unwrap_or_default());
        Ok(stored.last_write().max(remembered.last_write()))
    }

    /// Whether a field of the key's hash has expired since its last write. Without a leader, that would have given it a new version.
    pub(in crate::api) fn has_lost_fields(&self, key: &Key, buffer: &TransactionBuffer) -> Result<bool, ApiError> {
        let has_times = buffer.peek_value(key).and_then(FieldTimes::of).is_some();
        let Some(rows) = self.leader_rows.as_ref().filter(|_| has_times) else { return Ok(false) };
        let last_write = rows.last_write(key).map_err(|error| ApiError::from_store(error, Written::No))?;
        Ok(last_write.is_some_and(|row| row.op.value().is_some_and(|value| is_due(value, buffer.time()))))
    }

    /// A command on an async task must not wait for a slow file. It stops instead, and runs again on a thread for long work.
    fn charge_read(&self, key: &Key, caller: &Caller, budget: &Budget) -> Result<(), Stop> {
        budget.charge(READ_STEPS)?;
        let would_block = caller.service().store().would_block(&self.shard, || vec![key.clone()]);
        if would_block && !budget.allows_long_work() { Err(Stop::BudgetExhausted) } else { Ok(()) }
    }

    /// Calls `visit` for the keys that begin with `prefix`, taking the writes in the transaction buffer into account.
    pub(in crate::api) fn each_key(
        &self,
        prefix: String,
        buffer: &TransactionBuffer,
        mut visit: impl FnMut(Key) -> Result<(), Stop>,
    ) -> Result<(), Stop> {
        let query = ListQuery { prefix, after: None, keys_only: true };
        if let Some(keys) = self.fetched_list((query.prefix.clone(), None))? {
            keys.iter().filter(|key| !buffer.is_written(key)).cloned().try_for_each(&mut visit)?;
        } else if let Some(shard) = self.caught_up()? {
            let mut result = Ok(());
            let walked = shard.walk(&query, |item| {
                if !buffer.is_written(&item.key) {
                    result = visit(item.key);
                }
                if result.is_ok() { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
            });
            walked.map_err(|error| ApiError::from_store(error, Written::No))?;
            result?;
        }
        buffer.written_keys().filter(|key| key.as_str().starts_with(&query.prefix)).cloned().try_for_each(visit)
    }

    /// How many keys have a value, taking the writes in the transaction buffer into account.
    pub(in crate::api) fn key_count(&self, buffer: &TransactionBuffer, budget: &Budget) -> Result<usize, Stop> {
        let failed = |error| ApiError::from_store(error, Written::No);
        let mut unwritten = 0;
        if let Some(keys) = self.fetched_list((String::new(), None))? {
            budget.charge(keys.len() * ITEM_STEPS)?;
            unwritten = keys.iter().filter(|key| !buffer.is_written(key)).count();
        } else if let Some(shard) = self.caught_up()? {
            unwritten = usize::try_from(shard.stats().map_err(failed)?.keys).unwrap_or(usize::MAX);
            for key in buffer.keys().filter(|key| buffer.is_written(key) && !key.is_internal()) {
                budget.charge(READ_STEPS)?;
                unwritten = unwritten.saturating_sub(usize::from(shard.read(key).map_err(failed)?.is_some()));
            }
        }
        Ok(unwritten.saturating_add(buffer.written_keys().count()))
    }

    /// A key that has a value, chosen by `random`. One that only the transaction buffer has is the last resort.
    pub(in crate::api) fn random_key(&self, random: u64, buffer: &TransactionBuffer) -> Result<Option<Key>, Stop> {
        let failed = |error| ApiError::from_store(error, Written::No);
        let is_kept = |key: &Key| !buffer.is_written(key) || buffer.peek_value(key).is_some();
        let mut found = None;
        if let Some(keys) = self.fetched_list((String::new(), None))? {
            let (before, after) = keys.split_at(usize::try_from(random >> 32).unwrap_or_default() % keys.len().max(1));
            found = after.iter().chain(before).find(|key| is_kept(key)).cloned();
        } else if let Some(shard) = self.caught_up()? {
            found = shard.random_key(random).map_err(failed)?;
            if found.take_if(|key| !is_kept(key)).is_some() {
                // This passes no more keys than the buffer has deleted.
                let walked = shard.walk(&ListQuery { prefix: String::new(), after: None, keys_only: true }, |item| {
                    found = Some(item.key).filter(is_kept);
                    if found.is_some() { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
                });
                walked.map_err(failed)?;
            }
        }
        Ok(found.or_else(|| buffer.written_keys().next().cloned()))
    }

    /// One step of `SCAN`: the next keys from `cursor` on, and the cursor after them, which is 0 at the end. Keys that only the transaction
    /// buffer has come in the last step. Those without the prefix may be left out.
    pub(in crate::api) fn scan_page(
        &self,
        (prefix, only_type): KeySelection,
        cursor: u64,
        limit: usize,
        buffer: &TransactionBuffer,
        budget: &Budget,
    ) -> Result<KeyPage, Stop> {
        let (shard, fetched) = (self.caught_up()?, self.fetched_list((prefix, only_type))?);
        let mut page = match &shard {
            Some(shard) => {
                let mut charged = Ok(());
                let page = shard.scan_keys(only_type, cursor, limit, || {
                    charged = budget.charge(READ_STEPS);
                    charged.is_ok()
                });
                charged?;
                page.map_err(|error| ApiError::from_store(error, Written::No))?
            }
            None => fetched.as_ref().map(|keys| KeyPage::by_hash_among(keys, cursor, limit)).unwrap_or_default(),
        };
        let is_wanted_type = |value_type| only_type.is_none_or(|only_type| only_type == value_type);
        // A key that the buffer has written is listed only if it still has a value of the wanted type.
        let is_listed = |key: &Key| !buffer.is_written(key) || buffer.peek_kind(key).is_some_and(is_wanted_type);
        page.keys.retain(is_listed);
        let is_last_page = page.cursor == 0;
        if is_last_page {
            // The scan has returned the keys that the copy has with the wanted type. Add the other written keys.
            let was_scanned = |key: &Key| {
                if let Some(keys) = &fetched {
                    return keys
                        .binary_search_by_key(&(KeyPage::hash_of(key), key), |key| (KeyPage::hash_of(key), key))
                        .is_ok();
                }
                let row = shard.as_ref().and_then(|shard| shard.read(key).ok().flatten());
                row.is_some_and(|row| is_wanted_type(row.value.value_type()))
            };
            page.keys.extend(buffer.written_keys().filter(|key| is_listed(key) && !was_scanned(key)).cloned());
        }
        Ok(page)
    }

    /// The keys of a remote shard, or a `Stop` if they have to be fetched first. `None` for any other shard.
    fn fetched_list(&self, selection: KeySelection) -> Result<Option<Arc<Vec<Key>>>, Stop> {
        let Listable::Remote(fetched) = &self.listable else { return Ok(None) };
        fetched.get(selection).map(Some)
    }

    /// The shard to list, or a `Stop` if the copy has to catch up first.
    fn caught_up(&self) -> Result<Option<Shard>, Stop> {
        match &self.listable {
            Listable::NotYet => Err(Stop::NeedsCatchUp),
            Listable::CaughtUp(shard) => {
                self.leader_rows.iter().for_each(LeaderRows::touch_all);
                let view =
                    if self.leader_rows.is_some() { Shard::without_local_writes } else { Shard::clone_with_file };
                Ok(shard.as_deref().map(view))
            }
            Listable::Remote(_) => Ok(None),
        }
    }
}

//! The transaction buffer: a snapshot of some keys of a shard, plus the changes that commands have made to them. Pure.
//!
//! Commands run on a [`TransactionBuffer`] in order, and each sees the writes of those before it. The buffer records which rows were read,
//! so that its [`Transaction`] takes effect only if those are unchanged. It also collects the commands' pub/sub messages.
//! `last_command.rs` undoes a single command, and measures it for quotas. `causes.rs` says what a write has done, for keyspace events.
//!
//! A large collection is stored as several rows:
//!
//! - Its *head* is the key's own row, and its *pages* hold its parts.
//! - Its *generation* is the id that all its pages share.
//! - Its *anchor* is a row that names the key to which a generation belongs.

mod causes;
mod last_command;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};

use self::causes::WriteCause;
pub(in crate::api) use self::last_command::{CommandEffect, SoleWrite};
use self::last_command::{CommandUsage, UndoLog};
use super::pages::WrittenPages;
use crate::api::error::ApiError;
use crate::api::messages::Publication;
use crate::clock::ClockOffset;
use crate::collections::paged::{Generation, PageWrites, generation_of};
use crate::store::field_expiry::{key_expiry, next_expiry, value_at, with_key_expiry};
use crate::store::transaction::{FOUND_BYTES_MAX, Transaction};
use crate::store::update::{Change, Condition, Outcome, Row, Update, Verdict};
use crate::types::{Ballot, FieldTimes, Key, KeyspaceEvents, Value, ValueType};

/// The most bytes of pub/sub messages that one command may publish, beside one of the size of a value.
const MESSAGES_BYTES_MAX: usize = 8 * 1024 * 1024;

/// Stands in for the version at which a key was deleted. Any value will do, because only pending local writes depend on it.
const NO_TOMBSTONE_VERSION: Ballot = Ballot::ZERO;

/// Which version a key had, if it had a value.
pub(in crate::api) type RowVersion = Option<Ballot>;

/// The condition that a key has not changed since it had this version.
pub(in crate::api) fn unchanged_since(version: RowVersion) -> Condition {
    version.map_or(Condition::Absent, Condition::UpdIs)
}

/// Fails if the keys of a transaction hold too many bytes, before or after its commands.
pub(super) fn check_total_bytes(bytes: usize) -> Result<(), ApiError> {
    if bytes > FOUND_BYTES_MAX {
        return Err(ApiError::TooLarge(format!(
            "the keys of a transaction hold at most {FOUND_BYTES_MAX} bytes; nothing was written: name fewer of them at once"
        )));
    }
    Ok(())
}

/// Whether a change with this outcome at this `time` was to delete its key, or give it another collection.
pub(super) fn is_deletion(change: &Change, outcome: &Outcome, time: i64) -> bool {
    match outcome.verdict {
        Verdict::Written => {
            outcome.after.as_ref().is_none_or(|row| row.value.has_expired(time)) || change.carries_collection()
        }
        Verdict::Unchanged => *change == Change::Del,
        Verdict::ConditionFailed | Verdict::Invalid(_) => false,
    }
}

fn bytes_of(row: Option<&Row>) -> usize {
    row.map_or(0, |row| row.value.as_bytes().len())
}

/// The state of one key in the buffer.
#[derive(Debug, Clone, Default)]
struct BufferedKey {
    loaded: Option<Row>,
    /// `None` unless the loaded value is a paged collection.
    loaded_generation: Option<Generation>,
    /// The row after the commands so far. `None` if the key has no value.
    current: Option<Row>,
    /// The transaction depends on the key's original row.
    is_read: bool,
    /// It also depends on the key not having been written since this version, which an absent row alone does not show.
    absent_since: Option<Ballot>,
    /// A search has found the key, so the transaction depends on its having a value.
    is_found: bool,
    is_written: bool,
    /// A command was to delete the key or replace its collection, even if it had no value.
    is_deleted: bool,
    /// Only the value's bytes were written, not its expiry.
    keeps_expiry: bool,
    /// No later command may write the key, because a response names that row's version, as that of an HTTP transaction does.
    is_frozen: bool,
    /// It was frozen by an HTTP transaction that was a put and nothing else.
    is_blind_put: bool,
    /// The keyspace events to report for this write, such as `expire`.
    keyspace_events: KeyspaceEvents,
    cause: WriteCause,
    /// The number of the last command that used the key. Commands are numbered from 1.
    used_by: u32,
    /// The number of the last command that wrote it.
    written_by: u32,
}

impl BufferedKey {
    fn loaded(row: Option<Row>) -> Self {
        let loaded_generation = row.as_ref().and_then(|row| generation_of(&row.value));
        Self { loaded: row.clone(), loaded_generation, current: row, ..Self::default() }
    }

    fn loaded_version(&self) -> RowVersion {
        self.loaded.as_ref().map(|row| row.upd)
    }

    /// The rows that the key adds to the transaction at most: its own, and an anchor if it has pages.
    fn rows(&self) -> usize {
        let is_head = self.is_written && self.current.as_ref().is_some_and(|row| row.value.is_paged());
        usize::from(self.is_used()) + usize::from(is_head)
    }

    fn is_used(&self) -> bool {
        self.is_read || self.is_written || self.is_found
    }

    fn conditions(&self) -> impl Iterator<Item = Condition> {
        let unwritten = self.absent_since.map(|version| Condition::Below(Ballot(version.0 + 1)));
        self.is_read
            .then(|| unchanged_since(self.loaded_version()))
            .into_iter()
            .chain(unwritten)
            .chain(self.is_found.then_some(Condition::Present))
    }

    fn change(&self, deletions_are_renames: bool) -> Option<Change> {
        if !self.is_written {
            return None;
        }
        let Some(row) = &self.current else { return Some(Change::Del) };
        let value = row.value.clone().with_keyspace_events(self.events_of(&row.value, deletions_are_renames));
        Some(if self.keeps_expiry { Change::PutKeepingExpiry(value.expiring(None)) } else { Change::Put(value) })
    }
}

/// The rows of one attempt, with the buffered writes of its commands. See the [module](self).
#[derive(Debug, Clone)]
pub(in crate::api) struct TransactionBuffer {
    /// The time at which the commands run, in Unix nanoseconds. None of the rows has expired by then.
    time: i64,
    clock_offset: ClockOffset,
    value_bytes_max: usize,
    entries: BTreeMap<Key, BufferedKey>,
    /// The total size of the entries' current values.
    held_bytes: usize,
    /// The total size of their loaded values.
    loaded_bytes: usize,
    /// The sum of `BufferedKey::rows` before the last command.
    earlier_rows: usize,
    /// The last command's pub/sub messages, to be published once the transaction has taken effect.
    messages: Vec<Publication>,
    message_bytes: usize,
    /// How many rows the last command has loaded without naming their keys beforehand, as a script may.
    undeclared_count: usize,
    random_seed: i64,
    /// How many random numbers were drawn.
    random_draws: u64,
    pages: WrittenPages,
    undo: UndoLog,
    /// How the last command counts against a quota.
    usage: CommandUsage,
    /// A command has renamed a key, even if it was undone.
    may_have_renamed: bool,
    has_flushed: bool,
}

impl TransactionBuffer {
    /// Creates a buffer with these rows, at about `time` in Unix nanoseconds. A key that is not among them has no value.
    pub(in crate::api) fn new<'a>(
        rows: impl IntoIterator<Item = (&'a Key, impl Into<Option<&'a Row>>)>,
        mut time: i64,
        clock_offset: ClockOffset,
        value_bytes_max: usize,
    ) -> Self {
        let (mut entries, mut held_bytes) = (BTreeMap::new(), 0);
        for (key, row) in rows {
            let row = row.into();
            // The replicas found these rows live, perhaps by another clock. So move the time back to just before the earliest expiry.
            time = row.and_then(|row| next_expiry(&row.value)).map_or(time, |expires| time.min(expires.0 - 1));
            held_bytes += bytes_of(row);
            entries.insert(key.clone(), BufferedKey::loaded(row.cloned()));
        }
        Self {
            held_bytes,
            loaded_bytes: held_bytes,
            earlier_rows: 0,
            time,
            clock_offset,
            value_bytes_max,
            entries,
            undeclared_count: 0,
            random_seed: time,
            random_draws: 0,
            pages: WrittenPages::default(),
            messages: Vec::new(),
            message_bytes: 0,
            undo: UndoLog::default(),
            usage: CommandUsage::default(),
            may_have_renamed: false,
            has_flushed: false,
        }
    }

    /// With the seed of an earlier attempt, commands draw the same members again, whose pages have been fetched meanwhile.
    pub(in crate::api) fn with_random_seed(self, random_seed: i64) -> Self {
        Self { random_seed, ..self }
    }

    pub(in crate::api) fn time(&self) -> i64 {
        self.time
    }

    pub(in crate::api) fn clock_offset(&self) -> ClockOffset {
        self.clock_offset
    }

    pub(in crate::api) fn value_bytes_max(&self) -> usize {
        self.value_bytes_max
    }

    /// Whether the key is loaded, with or without a value.
    pub(in crate::api) fn is_loaded(&self, key: &Key) -> bool {
        self.entries.contains_key(key)
    }

    /// Like `load`, and counts the key as one that the command uses without having declared it.
    pub(in crate::api) fn load_undeclared(&mut self, key: &Key, row: Option<Row>) {
        self.undeclared_count += 1;
        self.load(key, row);
    }

    /// Adds a key that is not in the buffer yet.
    pub(super) fn load(&mut self, key: &Key, row: Option<Row>) {
        self.held_bytes += bytes_of(row.as_ref());
        self.loaded_bytes += bytes_of(row.as_ref());
        self.entries.insert(key.clone(), BufferedKey::loaded(row));
    }

    pub(in crate::api) fn check_size(&self) -> Result<(), ApiError> {
        check_total_bytes(self.held_bytes)
    }

    pub(super) fn undeclared_count(&self) -> usize {
        self.undeclared_count
    }

    /// Whether the transaction depends on the key or writes it.
    pub(in crate::api) fn is_used(&self, key: &Key) -> bool {
        self.entries.get(key).is_some_and(BufferedKey::is_used)
    }

    pub(in crate::api) fn is_written(&self, key: &Key) -> bool {
        self.entries.get(key).is_some_and(|entry| entry.is_written)
    }

    /// The keys that the transaction depends on or writes, sorted. Pages are not included.
    pub(in crate::api) fn keys(&self) -> impl Iterator<Item = &Key> {
        self.entries.iter().filter(|(_, entry)| entry.is_used()).map(|(key, _)| key)
    }

    /// How many rows its transaction has at most: keys, pages, and an anchor row for each paged collection.
    pub(in crate::api) fn rows(&self) -> usize {
        self.key_rows() + self.pages.rows()
    }

    fn key_rows(&self) -> usize {
        let rows_now = |key| self.entries.get(key).map_or(0, BufferedKey::rows);
        self.undo.entries.iter().fold(self.earlier_rows, |rows, (key, before)| rows + rows_now(key) - before.rows())
    }

    pub(in crate::api) fn loaded_bytes(&self) -> usize {
        self.loaded_bytes
    }

    /// The loaded rows whose bytes are those that their versions name. A local read of a hash may have let more of its fields expire.
    pub(in crate::api) fn loaded_rows(&self) -> Vec<(Key, Row)> {
        let rows = self.entries.iter().filter_map(|(key, entry)| Some((key.clone(), entry.loaded.clone()?)));
        rows.filter(|(_, row)| FieldTimes::of(&row.value).is_none()).collect()
    }

    /// Removes a key that the transaction neither depends on nor writes. Returns false if it does.
    pub(super) fn unload_if_unused(&mut self, key: &Key) -> bool {
        if self.is_used(key) {
            return false;
        }
        let bytes = bytes_of(self.entries.remove(key).and_then(|entry| entry.loaded).as_ref());
        self.held_bytes -= bytes;
        self.loaded_bytes -= bytes;
        true
    }

    /// The key's row before all commands. The transaction depends on it from now on.
    pub(in crate::api) fn loaded_row(&mut self, key: &Key) -> Option<Row> {
        let entry = self.entry_to_use(key);
        entry.is_read = true;
        entry.loaded.clone()
    }

    /// The total size of the buffer's values and pages.
    pub(in crate::api) fn bytes(&self) -> usize {
        self.held_bytes + self.pages.bytes()
    }

    /// The version that the key had when it was loaded into the buffer.
    pub(in crate::api) fn loaded_version(&self, key: &Key) -> RowVersion {
        self.entries.get(key)?.loaded_version()
    }

    /// Whether the key still has this version, which also means that no command in this buffer has written it.
    pub(in crate::api) fn has_version(&mut self, key: &Key, version: RowVersion) -> bool {
        let entry = self.entry_to_read(key);
        !entry.is_written && entry.loaded_version() == version
    }

    /// Makes the transaction depend on a key without a value not having been written since this version.
    pub(in crate::api) fn require_absent_since(&mut self, key: &Key, version: Ballot) {
        let entry = self.entry_to_read(key);
        entry.absent_since = Some(entry.absent_since.map_or(version, |earlier| earlier.min(version)));
    }

    /// Makes the transaction depend on a loaded key having had a value, whichever.
    pub(in crate::api) fn require_found(&mut self, key: &Key) {
        let entry = self.entry_to_use(key);
        // The condition on the version of a row says so already.
        entry.is_found |= !entry.is_read || entry.loaded.is_none();
    }

    /// The key's current value, without making the transaction depend on it.
    pub(in crate::api) fn peek_value(&self, key: &Key) -> Option<&Value> {
        Some(&self.entries.get(key)?.current.as_ref()?.value)
    }

    /// The type of the key's current value, without making the transaction depend on it.
    pub(in crate::api) fn peek_kind(&self, key: &Key) -> Option<ValueType> {
        self.peek_value(key).map(Value::value_type)
    }

    /// The clients' keys that were written, and have a value now.
    pub(in crate::api) fn written_keys(&self) -> impl Iterator<Item = &Key> {
        self.entries
            .iter()
            .filter(|(key, entry)| entry.is_written && entry.current.is_some() && !key.is_internal())
            .map(|(key, _)| key)
    }

    pub(in crate::api) fn has_writes(&self) -> bool {
        self.entries.values().any(|entry| entry.is_written)
    }

    /// For each key that was written and has a value now: the value that was loaded, and the present one.
    pub(in crate::api) fn changed_values(&self) -> impl Iterator<Item = (Option<&Value>, &Value)> {
        let written = self.entries.values().filter(|entry| entry.is_written);
        written.filter_map(|entry| Some((entry.loaded.as_ref().map(|row| &row.value), &entry.current.as_ref()?.value)))
    }

    /// The entry of a key that the command reads. The transaction depends on the key's loaded row from now on.
    fn entry_to_read(&mut self, key: &Key) -> &mut BufferedKey {
        let entry = self.entry_to_use(key);
        // Reading the buffer's own write does not depend on the loaded row.
        entry.is_read |= !entry.is_written;
        entry
    }

    /// The entry of a key that the command uses. On the command's first use of it, the entry is saved for undoing.
    fn entry_to_use(&mut self, key: &Key) -> &mut BufferedKey {
        let entry = self.entries.entry(key.clone()).or_default();
        if entry.used_by != self.undo.command {
            self.undo.entries.push((key.clone(), entry.clone()));
            entry.used_by = self.undo.command;
        }
        entry
    }

    /// The key's current value.
    pub(in crate::api) fn get(&mut self, key: &Key) -> Option<Value> {
        self.entry_to_read(key).current.as_ref().map(|row| row.value.clone())
    }

    /// The bytes of a value, only for estimating a command's cost. The transaction does not come to depend on them.
    pub(in crate::api) fn peek(&self, key: &Key) -> &[u8] {
        self.entries.get(key).and_then(|entry| entry.current.as_ref()).map_or(&[], |row| row.value.as_bytes())
    }

    /// Puts a value, or deletes the key, regardless of its current value.
    pub(in crate::api) fn put(&mut self, key: &Key, value: Option<Value>) {
        self.entry_to_use(key).is_deleted |= value.as_ref().is_none_or(Value::is_collection);
        self.edit(key, value);
    }

    /// The same for what a change has left of the key's own value, which is nothing if a collection has lost its last element.
    pub(in crate::api) fn edit(&mut self, key: &Key, value: Option<Value>) {
        let (time, upd) = (self.time, Ballot(self.time));
        self.usage.record_write(self.peek_kind(key), value.as_ref());
        let entry = self.entry_to_use(key);
        entry.is_written = true;
        entry.keeps_expiry = false;
        entry.cause = WriteCause::Command;
        entry.written_by = entry.used_by;
        let is_frozen = entry.is_frozen;
        let replaced_bytes = bytes_of(entry.current.as_ref());
        entry.current = value.and_then(|value| value_at(value, time)).map(|value| Row { value, upd });
        self.held_bytes = bytes_of(entry.current.as_ref()) + self.held_bytes - replaced_bytes;
        self.undo.wrote_frozen_key |= is_frozen;
    }

    /// Deletes the key, as `DEL` does. Returns whether it had a value.
    pub(in crate::api) fn delete(&mut self, key: &Key) -> bool {
        let entry = self.entry_to_read(key);
        entry.is_deleted = true;
        let had_value = entry.current.is_some();
        if had_value {
            self.put(key, None);
        }
        had_value
    }

    /// For a command that deletes all keys, one by one.
    pub(in crate::api) fn note_flush(&mut self) {
        self.has_flushed = true;
    }

    /// The keys that commands were to delete or give another collection, with `None` for all. A key that has only lost its last element
    /// is not among them.
    pub(in crate::api) fn deletions(&self) -> impl Iterator<Item = Option<&Key>> {
        let keys = self.entries.iter().filter(|(_, entry)| entry.is_deleted).map(|(key, _)| Some(key));
        keys.chain(self.has_flushed.then_some(None))
    }

    /// Applies an update. The key does not count as read if the update is *blind*, which means independent of the current value, and the
    /// caller does not need its outcome.
    pub(in crate::api) fn update(&mut self, key: &Key, update: &Update, needs_outcome: bool) -> Outcome {
        let (time, max) = (self.time, self.value_bytes_max);
        let is_blind = !needs_outcome && update.blind().is_some();
        let entry = if is_blind { self.entry_to_use(key) } else { self.entry_to_read(key) };
        let (before, was_deleted) = (entry.current.clone(), entry.is_deleted);
        let outcome = update.evaluate(before, NO_TOMBSTONE_VERSION, Ballot(time), max);
        if is_blind || outcome.verdict == Verdict::Written {
            let value = outcome.after.as_ref().map(|row| row.value.clone());
            match update.change {
                Change::Expire(to) => self.put_as(key, value, if to.is_some() { "expire" } else { "persist" }),
                _ if update.change.carries_collection() => self.put_as(key, value, "restore"),
                _ => self.put(key, value),
            }
        }
        self.entry_to_use(key).is_deleted = was_deleted || is_deletion(&update.change, &outcome, time);
        outcome
    }

    /// Puts a value, and keeps the expiry of the previous one.
    pub(in crate::api) fn put_keeping_expiry(&mut self, key: &Key, value: Value) {
        let upd = Ballot(self.time);
        let value = with_key_expiry(value, self.peek_value(key).and_then(key_expiry));
        self.usage.record_write(self.peek_kind(key), Some(&value));
        let entry = self.entry_to_read(key);
        // If this is the key's first write, the replicas keep the stored expiry. Otherwise the earlier write has decided that.
        entry.keeps_expiry |= !entry.is_written;
        entry.cause = WriteCause::Command;
        entry.is_written = true;
        entry.written_by = entry.used_by;
        let is_frozen = entry.is_frozen;
        let replaced_bytes = bytes_of(entry.current.as_ref());
        entry.current = Some(Row { value, upd });
        self.held_bytes = bytes_of(entry.current.as_ref()) + self.held_bytes - replaced_bytes;
        self.undo.wrote_frozen_key |= is_frozen;
    }

    /// Names the keyspace event of what a command has done to a collection: one of [`KeyspaceEvents::NAMES`].
    pub(in crate::api) fn add_keyspace_event(&mut self, key: &Key, event: &str) {
        let entry = self.entry_to_use(key);
        entry.keyspace_events = entry.keyspace_events.with(event);
    }

    /// A pseudo-random number. It is derived from the time, so it is fine for picking members but not for secrets.
    pub(in crate::api) fn random(&mut self) -> u64 {
        self.random_draws += 1;
        BuildHasherDefault::<DefaultHasher>::default().hash_one((self.random_seed, self.random_draws))
    }

    pub(in crate::api) fn publish(&mut self, message: Publication) -> Result<(), ApiError> {
        self.message_bytes += message.weight();
        let max = MESSAGES_BYTES_MAX + self.value_bytes_max;
        if self.message_bytes > max {
            return Err(ApiError::TooLarge(format!(
                "a transaction or script publishes at most {max} bytes; nothing was written or published"
            )));
        }
        self.messages.push(message);
        Ok(())
    }

    pub(in crate::api) fn message_bytes(&self) -> usize {
        self.message_bytes
    }

    pub(in crate::api) fn take_messages(&mut self) -> Vec<Publication> {
        std::mem::take(&mut self.messages)
    }

    /// The transaction that applies all buffered writes if the rows that were read are unchanged.
    pub(in crate::api) fn transaction(&self) -> Transaction {
        let (mut transaction, deletions_are_renames) = (Transaction::default(), self.are_all_deletions_renames());
        for (key, entry) in &self.entries {
            transaction.when.extend(entry.conditions().map(|condition| (key.clone(), condition)));
            transaction.then.extend(entry.change(deletions_are_renames).map(|change| (key.clone(), change)));
        }
        transaction
    }

    /// All buffered writes as puts and deletions, pages included, for rows that are known to be current.
    pub(super) fn changes(&self) -> Vec<(Key, Change)> {
        let deletions_are_renames = self.are_all_deletions_renames();
        let change = |(key, entry): (&Key, &BufferedKey)| match &entry.current {
            Some(Row { value, .. }) => {
                let events = entry.events_of(value, deletions_are_renames);
                Some((key.clone(), Change::Put(value.clone().with_keyspace_events(events))))
            }
            None => entry.loaded.is_some().then(|| (key.clone(), Change::Del)),
        };
        let written = self.entries.iter().filter(|(_, entry)| entry.is_written);
        written.filter_map(change).chain(self.page_and_anchor_changes()).collect()
    }
}

/// Collections that have pages.
impl TransactionBuffer {
    pub(in crate::api) fn written_pages(&self) -> &WrittenPages {
        &self.pages
    }

    /// Adds the pages that a command has written.
    pub(in crate::api) fn write_pages(&mut self, page_writes: Vec<PageWrites>) -> Result<(), ApiError> {
        page_writes.into_iter().try_for_each(|writes| self.pages.add(writes))
    }

    /// The keys whose original collection has one of the wanted generations.
    pub(in crate::api) fn heads(&self, is_wanted: impl Fn(Generation) -> bool) -> Vec<Key> {
        let heads = self.entries.iter().filter(|(_, entry)| entry.loaded_generation.is_some_and(&is_wanted));
        heads.map(|(key, _)| key.clone()).collect()
    }

    /// The changes that belong in the [transaction](Self::transaction) besides those of the keys: the written pages of each
    /// collection that still has a key, and an anchor for each collection that is new at its key.
    pub(super) fn page_and_anchor_changes(&self) -> Vec<(Key, Change)> {
        let (mut changes, mut generations) = (Vec::new(), BTreeSet::new());
        for (key, entry) in self.entries.iter().filter(|(_, entry)| entry.is_written) {
            let Some(generation) = entry.current.as_ref().and_then(|row| generation_of(&row.value)) else { continue };
            // Stale rows, from before and after a `RENAME`, can show one generation under two keys. Skip the second. The transaction's
            // conditions will refuse it anyway.
            if !generations.insert(generation) {
                continue;
            }
            // The anchor is right already if the key had this generation before. That is certain only if the key was read, because only
            // then does the transaction check that the loaded row is current.
            let has_anchor = entry.is_read && entry.loaded_generation == Some(generation);
            if !has_anchor {
                changes.push((generation.anchor_key(), Change::Put(key.as_str().as_bytes().to_vec().into())));
            }
            changes.extend(self.pages.changes_of(generation));
        }
        changes
    }
}

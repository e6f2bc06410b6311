//! Some keys of a shard as they were at one moment, and what commands have made of them since. Pure.
//!
//! Commands run on a [`Scratch`] one after the other, each on what those before it left. It notes which rows made a difference, so
//! that its [`Transaction`] takes effect where these are still the same, and not otherwise. The last command can be undone.

use std::collections::{BTreeMap, BTreeSet};
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};

use super::pages::WrittenPages;
use crate::api::error::ApiError;
use crate::api::messages::Publication;
use crate::clock::Lead;
use crate::collections::paged::{Life, PageWrites, life_of};

use crate::store::transaction::{FOUND_BYTES_MAX, Transaction};
use crate::store::update::{Change, Condition, Outcome, Row, Update, Verdict};
use crate::types::{Ballot, Causes, Key, Value, ValueType};

const MESSAGES_BYTES_MAX: usize = 8 * 1024 * 1024;

/// Which version a key had, if it had a value.
pub(in crate::api) type RowVersion = Option<Ballot>;

/// The condition that a key has not changed since it had this version.
pub(in crate::api) fn unchanged_since(version: RowVersion) -> Condition {
    version.map_or(Condition::Absent, Condition::UpdIs)
}

/// Refuses work on keys that hold so many bytes, before or after its commands.
pub(super) fn check_held(bytes: usize) -> Result<(), ApiError> {
    if bytes > FOUND_BYTES_MAX {
        return Err(ApiError::TooLarge(format!(
            "the keys of a transaction hold at most {FOUND_BYTES_MAX} bytes; nothing was written: name fewer of them at once"
        )));
    }
    Ok(())
}

fn bytes_of(row: Option<&Row>) -> usize {
    row.map_or(0, |row| row.value.as_bytes().len())
}

/// One key.
#[derive(Debug, Clone, Default)]
struct Cell {
    before: RowVersion,
    /// Of the collection that was there, if that had pages.
    life: Option<Life>,
    now: Option<Row>,
    /// What was there before has made a difference.
    is_read: bool,
    is_written: bool,
    /// Only its bytes were written.
    keeps_expiry: bool,
    /// Somebody was told of the row that is there now, and will be told of its version.
    is_sealed: bool,
    causes: Causes,
    /// The numbers of the last commands that used it and that wrote it.
    used_by: u32,
    written_by: u32,
}

impl Cell {
    fn of(row: Option<Row>) -> Self {
        let life = row.as_ref().and_then(|row| life_of(&row.value));
        Self { before: row.as_ref().map(|row| row.upd), life, now: row, ..Self::default() }
    }

    fn is_used(&self) -> bool {
        self.is_read || self.is_written
    }

    fn condition(&self) -> Option<Condition> {
        self.is_read.then(|| unchanged_since(self.before))
    }

    fn change(&self) -> Option<Change> {
        self.is_written.then(|| match self.now.as_ref().map(|row| row.value.clone().caused_by(self.causes)) {
            Some(value) if self.keeps_expiry => Change::PutKeepingExpiry(value.expiring(None)),
            Some(value) => Change::Put(value),
            None => Change::Del,
        })
    }
}

/// What one command has done, as far as its org's limits care.
#[derive(Debug, Clone, Copy)]
pub(in crate::api) struct CommandEffect {
    /// How many it has read or written.
    pub(in crate::api) keys: usize,
    pub(in crate::api) writes: bool,
    /// The bytes of the rows that it leaves. None if it only removes, or moves to keys that are there.
    pub(in crate::api) growth: Option<u64>,
    /// It has grown only by a key to which it moved something, or by [overhead](Scratch::add_overhead).
    pub(in crate::api) only_moves: bool,
}

/// What it takes to undo a command.
#[derive(Debug, Clone, Default)]
struct UndoLog {
    /// Commands count from 1. Nothing is logged before the first.
    command: u32,
    /// As they were before it.
    cells: Vec<(Key, Cell)>,
    pages: WrittenPages,
    /// It has written a sealed key.
    breaks_seal: bool,
    /// What it is doing now would pass a quota by itself.
    is_freeing: bool,
    /// It has stored a value otherwise.
    has_added: bool,
    /// What it has added all the same, to be able to free more.
    overhead: usize,
}

/// See the [module](self).
#[derive(Debug, Clone)]
pub(in crate::api) struct Scratch {
    /// In Unix nanoseconds. None of the rows has expired by then.
    time: i64,
    lead: Lead,
    value_bytes_max: usize,
    cells: BTreeMap<Key, Cell>,
    /// Of their values of now.
    held_bytes: usize,
    /// Of the last command, to be published once the rest has taken effect.
    messages: Vec<Publication>,
    message_bytes: usize,
    /// How many rows the last command has taken in that it had not named.
    adopted: usize,
    /// How many random numbers were drawn.
    draws: u64,
    pages: WrittenPages,
    undo: UndoLog,
}

impl Scratch {
    /// Of these rows, at about `time`, in Unix nanoseconds. What is not among them has no value.
    pub(in crate::api) fn new<'a>(
        rows: impl IntoIterator<Item = (&'a Key, impl Into<Option<&'a Row>>)>,
        mut time: i64,
        lead: Lead,
        value_bytes_max: usize,
    ) -> Self {
        let (mut cells, mut held_bytes) = (BTreeMap::new(), 0);
        for (key, row) in rows {
            let row = row.into();
            // The replicas may have judged these rows by another clock.
            time = row.and_then(|row| row.value.expires()).map_or(time, |expires| time.min(expires.0 - 1));
            held_bytes += bytes_of(row);
            cells.insert(key.clone(), Cell::of(row.cloned()));
        }
        Self {
            held_bytes,
            time,
            lead,
            value_bytes_max,
            cells,
            adopted: 0,
            draws: 0,
            pages: WrittenPages::default(),
            messages: Vec::new(),
            message_bytes: 0,
            undo: UndoLog::default(),
        }
    }

    pub(in crate::api) fn time(&self) -> i64 {
        self.time
    }

    pub(in crate::api) fn lead(&self) -> Lead {
        self.lead
    }

    pub(in crate::api) fn value_bytes_max(&self) -> usize {
        self.value_bytes_max
    }

    pub(in crate::api) fn covers(&self, key: &Key) -> bool {
        self.cells.contains_key(key)
    }

    /// Takes in a key that it does not cover, and that the command has not named.
    pub(in crate::api) fn adopt(&mut self, key: &Key, row: Option<Row>) {
        self.adopted += 1;
        self.cover(key, row);
    }

    /// Takes in a key that it does not cover.
    pub(super) fn cover(&mut self, key: &Key, row: Option<Row>) {
        self.held_bytes += bytes_of(row.as_ref());
        self.cells.insert(key.clone(), Cell::of(row));
    }

    pub(in crate::api) fn check_size(&self) -> Result<(), ApiError> {
        check_held(self.held_bytes)
    }

    pub(super) fn adopted(&self) -> usize {
        self.adopted
    }

    pub(in crate::api) fn is_written(&self, key: &Key) -> bool {
        self.cells.get(key).is_some_and(|cell| cell.is_written)
    }

    /// Those that its transaction depends on or writes, in order. Pages are not among them.
    pub(in crate::api) fn keys(&self) -> impl Iterator<Item = &Key> {
        self.cells.iter().filter(|(_, cell)| cell.is_used()).map(|(key, _)| key)
    }

    /// How many rows its transaction has at most: keys, pages and anchors.
    pub(in crate::api) fn rows(&self) -> usize {
        let is_head = |cell: &Cell| cell.is_written && cell.now.as_ref().is_some_and(|row| row.value.is_paged());
        let keys = self.cells.values().map(|cell| usize::from(cell.is_used()) + usize::from(is_head(cell)));
        keys.sum::<usize>() + self.pages.rows()
    }

    /// Of all its values and pages.
    pub(in crate::api) fn bytes(&self) -> usize {
        self.held_bytes + self.pages.bytes()
    }

    /// The version that the key was taken to have.
    pub(super) fn version_before(&self, key: &Key) -> RowVersion {
        self.cells.get(key)?.before
    }

    /// Whether the key has this version still: no command here has written it either.
    pub(in crate::api) fn has_version(&mut self, key: &Key, version: RowVersion) -> bool {
        let cell = self.cell(key, true);
        !cell.is_written && cell.before == version
    }

    /// The type of the value that there is now, without making the transaction depend on it.
    pub(in crate::api) fn peek_kind(&self, key: &Key) -> Option<ValueType> {
        self.cells.get(key)?.now.as_ref().map(|row| row.value.value_type())
    }

    /// The clients' keys that were written, and have a value now.
    pub(super) fn written_keys(&self) -> impl Iterator<Item = &Key> {
        self.cells
            .iter()
            .filter(|(key, cell)| cell.is_written && cell.now.is_some() && !key.is_internal())
            .map(|(key, _)| key)
    }

    /// The cell of a key; what was there before makes a difference from now on if `is_read`.
    fn cell(&mut self, key: &Key, is_read: bool) -> &mut Cell {
        let cell = self.cells.entry(key.clone()).or_default();
        if cell.used_by != self.undo.command {
            self.undo.cells.push((key.clone(), cell.clone()));
            cell.used_by = self.undo.command;
        }
        cell.is_read |= is_read && !cell.is_written;
        cell
    }

    /// The value that there is now.
    pub(in crate::api) fn get(&mut self, key: &Key) -> Option<Value> {
        self.cell(key, true).now.as_ref().map(|row| row.value.clone())
    }

    /// The bytes of a value, to reckon what a command will cost: that makes no difference to its result.
    pub(in crate::api) fn peek(&self, key: &Key) -> &[u8] {
        self.cells.get(key).and_then(|cell| cell.now.as_ref()).map_or(&[], |row| row.value.as_bytes())
    }

    /// Puts a value, or deletes the key, whatever is there.
    pub(in crate::api) fn put(&mut self, key: &Key, value: Option<Value>) {
        let (time, upd) = (self.time, Ballot(self.time));
        self.undo.has_added |= value.is_some() && !self.undo.is_freeing;
        let cell = self.cell(key, false);
        (cell.is_written, cell.keeps_expiry, cell.written_by) = (true, false, cell.used_by);
        let is_sealed = cell.is_sealed;
        let replaced = bytes_of(cell.now.as_ref());
        cell.now = value.filter(|value| !value.has_expired(time)).map(|value| Row { value, upd });
        self.held_bytes = bytes_of(cell.now.as_ref()) + self.held_bytes - replaced;
        self.undo.breaks_seal |= is_sealed;
    }

    /// Carries out an update. Where it is [blind](Update::blind) and only its being done is `asked`, nothing has to be known.
    pub(in crate::api) fn update(&mut self, key: &Key, update: &Update, is_asked: bool) -> Outcome {
        let (time, max) = (self.time, self.value_bytes_max);
        let is_blind = !is_asked && update.blind().is_some();
        let before = self.cell(key, !is_blind).now.clone();
        // Only what is in the outbox goes by the version of a deletion.
        let outcome = update.evaluate(before, Ballot::ZERO, Ballot(time), max);
        if is_blind || outcome.verdict == Verdict::Written {
            self.put(key, outcome.after.as_ref().map(|row| row.value.clone()));
            match update.change {
                Change::Expire(to) => self.note(key, if to.is_some() { "expire" } else { "persist" }),
                _ if update.change.brings_collection() => self.note(key, "restore"),
                _ => {}
            }
        }
        outcome
    }

    /// Puts a value that expires when the one before would have.
    pub(in crate::api) fn replace(&mut self, key: &Key, value: Value) {
        let upd = Ballot(self.time);
        self.undo.has_added |= !self.undo.is_freeing;
        let cell = self.cell(key, true);
        cell.keeps_expiry |= !cell.is_written;
        (cell.is_written, cell.written_by) = (true, cell.used_by);
        let is_sealed = cell.is_sealed;
        let replaced = bytes_of(cell.now.as_ref());
        cell.now = Some(Row { value: value.expiring(cell.now.as_ref().and_then(|row| row.value.expires())), upd });
        self.held_bytes = bytes_of(cell.now.as_ref()) + self.held_bytes - replaced;
        self.undo.breaks_seal |= is_sealed;
    }

    /// Names the keyspace event of what a command has done to a collection: one of [`Causes::NAMES`].
    pub(in crate::api) fn note(&mut self, key: &Key, event: &str) {
        let cell = self.cell(key, false);
        cell.causes = cell.causes.and(event);
    }

    /// Another number with each call. It follows from the time, so it is good for picking members and for no secret.
    pub(in crate::api) fn random(&mut self) -> u64 {
        self.draws += 1;
        BuildHasherDefault::<DefaultHasher>::default().hash_one((self.time, self.draws))
    }

    pub(in crate::api) fn publish(&mut self, message: Publication) -> Result<(), ApiError> {
        self.message_bytes += message.weight();
        if self.message_bytes > MESSAGES_BYTES_MAX {
            return Err(ApiError::TooLarge(format!(
                "a transaction or script publishes at most {MESSAGES_BYTES_MAX} bytes; nothing was written or published"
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

    /// What puts all of it into effect if the rows that made a difference are unchanged.
    pub(in crate::api) fn transaction(&self) -> Transaction {
        let mut transaction = Transaction::default();
        for (key, cell) in &self.cells {
            transaction.when.extend(cell.condition().map(|condition| (key.clone(), condition)));
            transaction.then.extend(cell.change().map(|change| (key.clone(), change)));
        }
        transaction
    }
}

/// One command of several.
impl Scratch {
    pub(in crate::api) fn begin_command(&mut self) {
        self.undo.command += 1;
        self.undo.cells.clear();
        (self.undo.breaks_seal, self.undo.is_freeing, self.undo.has_added) = (false, false, false);
        (self.undo.pages, self.undo.overhead) = (self.pages.clone(), 0);
        self.messages.clear();
        (self.adopted, self.message_bytes) = (0, 0);
    }

    /// Takes back all since [`Scratch::begin_command`], and begins anew. The rows that were taken in stay.
    pub(in crate::api) fn undo_command(&mut self) {
        for (key, before) in self.undo.cells.drain(..) {
            self.held_bytes += bytes_of(before.now.as_ref());
            self.held_bytes -= bytes_of(self.cells.insert(key, before).and_then(|cell| cell.now).as_ref());
        }
        self.pages = std::mem::take(&mut self.undo.pages);
        self.begin_command();
    }

    /// Says whether the writes from now on only remove or move what is there.
    pub(in crate::api) fn set_freeing(&mut self, is_freeing: bool) {
        self.undo.is_freeing = is_freeing;
    }

    /// A command that frees has added so many bytes for that. They count as a move to a new key does.
    pub(in crate::api) fn add_overhead(&mut self, bytes: usize) {
        self.undo.overhead += bytes;
    }

    /// The key's row is to be stored as it is now.
    pub(in crate::api) fn seal(&mut self, key: &Key) {
        self.cell(key, false).is_sealed = true;
    }

    /// Whether the last command has written a key after it was sealed. It has to be undone then.
    pub(in crate::api) fn breaks_seal(&self) -> bool {
        self.undo.breaks_seal
    }

    /// The keys that the last command has read or written.
    pub(in crate::api) fn used_keys(&self) -> impl ExactSizeIterator<Item = &Key> {
        self.undo.cells.iter().map(|(key, _)| key)
    }

    pub(in crate::api) fn effect(&self) -> CommandEffect {
        let only_moves = !self.undo.has_added;
        let growth = (self.undo.overhead > 0).then_some(self.undo.overhead as u64);
        let mut effect = CommandEffect { keys: self.undo.cells.len(), writes: false, growth, only_moves };
        for (key, before) in &self.undo.cells {
            let Some(cell) = self.cells.get(key).filter(|cell| cell.written_by == self.undo.command) else { continue };
            effect.writes = true;
            if cell.now.is_some() && !(only_moves && before.now.is_some()) {
                *effect.growth.get_or_insert(0) += (key.as_str().len() + bytes_of(cell.now.as_ref())) as u64;
            }
        }
        let pages = self.pages.bytes().saturating_sub(self.undo.pages.bytes()) as u64;
        CommandEffect { growth: effect.growth.map(|growth| growth + pages), ..effect }
    }
}

/// Collections that have pages.
impl Scratch {
    pub(in crate::api) fn written_pages(&self) -> &WrittenPages {
        &self.pages
    }

    /// Takes over what a command has written.
    pub(in crate::api) fn write_pages(&mut self, all: Vec<PageWrites>) -> Result<(), ApiError> {
        all.into_iter().try_for_each(|writes| self.pages.add(writes))
    }

    /// The keys that had one of these lives.
    pub(in crate::api) fn heads(&self, is_wanted: impl Fn(Life) -> bool) -> Vec<Key> {
        let heads = self.cells.iter().filter(|(_, cell)| cell.life.is_some_and(&is_wanted));
        heads.map(|(key, _)| key.clone()).collect()
    }

    /// What belongs to its [transaction](Self::transaction) beside the keys: the pages of the collections that are left, and an anchor
    /// for each that has come to its key.
    pub(super) fn page_changes(&self) -> Vec<(Key, Change)> {
        let (mut changes, mut lives) = (Vec::new(), BTreeSet::new());
        for (key, cell) in self.cells.iter().filter(|(_, cell)| cell.is_written) {
            // Rows from before and after a `RENAME` show one life twice. The conditions refuse that.
            let life = cell.now.as_ref().and_then(|row| life_of(&row.value));
            let Some(life) = life.filter(|life| lives.insert(*life)) else { continue };
            // What a key held that was not read is only a guess.
            if !cell.is_read || cell.life != Some(life) {
                changes.push((life.anchor_key(), Change::Put(key.as_str().as_bytes().to_vec().into())));
            }
            changes.extend(self.pages.changes_of(life));
        }
        changes
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::Expiry;

    const NOW: i64 = 1_700_000_000_000_000_000;

    fn key(name: &str) -> Key {
        Key::parse(name).unwrap()
    }

    fn scratch(rows: &[(&str, Value)]) -> Scratch {
        let row = |(name, value): &(&str, Value)| (key(name), Row { value: value.clone(), upd: Ballot(7) });
        Scratch::new(&rows.iter().map(row).collect::<BTreeMap<_, _>>(), NOW, Lead::NONE, 100)
    }

    #[test]
    fn only_what_made_a_difference_must_be_unchanged() {
        let mut scratch = scratch(&[("a", "1".into()), ("b", "2".into()), ("c", "3".into())]);
        scratch.update(&key("a"), &Update::put("4".into()), false);
        assert_eq!(scratch.get(&key("a")), Some("4".into()), "which is known whatever was there");
        assert_eq!(scratch.get(&key("b")), Some("2".into()));
        assert_eq!(scratch.get(&key("none")), None);
        assert_eq!(scratch.update(&key("new"), &Update::always(Change::Add(5)), true).after.unwrap().value, "5".into());
        let transaction = scratch.transaction();
        let when = [
            (key("b"), Condition::UpdIs(Ballot(7))),
            (key("new"), Condition::Absent),
            (key("none"), Condition::Absent),
        ];
        assert_eq!(transaction.when, when);
        assert_eq!(transaction.then, [(key("a"), Change::Put("4".into())), (key("new"), Change::Put("5".into()))]);
    }

    #[test]
    fn a_command_that_is_undone_leaves_no_write_and_no_condition() {
        let mut scratch = scratch(&[("a", "1".into()), ("b", "2".into())]);
        scratch.begin_command();
        scratch.replace(&key("a"), "34".into());
        let (before, bytes) = (scratch.transaction(), scratch.bytes());
        scratch.begin_command();
        assert!(!scratch.has_version(&key("a"), Some(Ballot(7))) && scratch.has_version(&key("b"), Some(Ballot(7))));
        assert!(!scratch.effect().writes, "only the command before has written");
        scratch.put(&key("a"), None);
        scratch.put(&key("c"), Some("567".into()));
        let CommandEffect { keys, writes, growth, .. } = scratch.effect();
        assert_eq!((keys, writes, growth), (3, true, Some(4)));
        scratch.undo_command();
        assert_eq!((scratch.transaction(), scratch.bytes()), (before, bytes));
    }

    /// Moves to ever new keys went past every quota.
    #[test]
    fn a_move_grows_only_by_a_key_that_is_new() {
        let mut scratch = scratch(&[]);
        let growths = ["new", "new"].map(|name| {
            scratch.begin_command();
            scratch.set_freeing(true);
            scratch.put(&key(name), Some("45".into()));
            (scratch.effect().growth, scratch.effect().only_moves)
        });
        assert_eq!(growths, [(Some(5), true), (None, true)]);
    }

    #[test]
    fn a_deletion_of_what_may_be_there_is_written() {
        let mut scratch = scratch(&[]);
        scratch.update(&key("a"), &Update::del(), false);
        assert_eq!(scratch.transaction().then, [(key("a"), Change::Del)], "another node may know of a value");
    }

    #[test]
    fn what_expires_at_once_is_gone_at_once() {
        let ends = |after: i64| Some(Expiry(NOW + after));
        let mut scratch = scratch(&[("a", Value::from("1").expiring(ends(1_000_000)))]);
        scratch.update(&key("a"), &Update::always(Change::Expire(ends(-1_000_000))), true);
        assert_eq!(scratch.get(&key("a")), None);
        assert_eq!(scratch.transaction().then, [(key("a"), Change::Del)]);
    }

    /// The replicas said that it is there, by the time of their ballot; this node's clock is ahead of it.
    #[test]
    fn what_is_said_to_be_there_is_there() {
        let late = Value::from("1").expiring(Some(Expiry(NOW - 5_000_000_000)));
        let mut scratch = scratch(&[("a", late.clone())]);
        assert_eq!(scratch.get(&key("a")), Some(late.clone()));
        assert_eq!(scratch.update(&key("a"), &Update::read(), true).after.unwrap().value, late);
    }

    /// A copy that has missed a `RENAME` may show one life under both keys. Without its anchor, the renamed collection would be swept.
    #[test]
    fn a_head_that_comes_to_a_key_written_blindly_gets_its_anchor() {
        let head = Value::from([&[Value::PAGED_FORMAT][..], &9_u64.to_be_bytes()].concat()).of_kind(ValueType::List);
        let mut scratch = scratch(&[("from", head.clone()), ("to", head)]);
        let moved = scratch.get(&key("from"));
        scratch.put(&key("from"), None);
        scratch.put(&key("to"), moved);
        assert_eq!(scratch.page_changes(), [(Life(9).anchor_key(), Change::Put("to".into()))]);
    }
}

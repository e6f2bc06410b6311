//! The transaction buffer: a snapshot of some keys of a shard, plus the changes that commands have made to them. Pure.
//!
//! Commands run on a [`TransactionBuffer`] in order, and each sees the writes of those before it. The buffer records which rows were read,
//! so that its [`Transaction`] takes effect only if those are unchanged. The last command can be undone.
//!
//! The buffer also collects the commands' pub/sub messages, the bytes that they add (for quotas), and the *pages* that they write. Pages
//! are the rows that hold the parts of a large collection. The key's own row is the *head*, and all its pages share an id, the
//! *generation*.

use std::collections::{BTreeMap, BTreeSet};
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};

use super::pages::WrittenPages;
use crate::api::error::ApiError;
use crate::api::messages::Publication;
use crate::clock::ClockOffset;
use crate::collections::paged::{Generation, PageWrites, life_of};

use crate::store::transaction::{FOUND_BYTES_MAX, Transaction};
use crate::store::update::{Change, Condition, Outcome, Row, Update, Verdict};
use crate::types::{Ballot, Causes, Key, Value, ValueType};

/// The most bytes of pub/sub messages that one command may publish.
const MESSAGES_BYTES_MAX: usize = 8 * 1024 * 1024;

/// Which version a key had, if it had a value.
pub(in crate::api) type RowVersion = Option<Ballot>;

/// The condition that a key has not changed since it had this version.
pub(in crate::api) fn unchanged_since(version: RowVersion) -> Condition {
    version.map_or(Condition::Absent, Condition::UpdIs)
}

/// Fails if the keys of a transaction hold too many bytes, before or after its commands.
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

/// The state of one key in the buffer.
#[derive(Debug, Clone, Default)]
struct Cell {
    /// The key's version when it was loaded.
    before: RowVersion,
    /// The generation (the id that its pages share) of the key's original collection, if that was paged.
    life: Option<Generation>,
    /// The row after the commands so far. `None` if the key has no value.
    now: Option<Row>,
    /// The transaction depends on the key's original row.
    is_read: bool,
    is_written: bool,
    /// Only the value's bytes were written, not its expiry.
    keeps_expiry: bool,
    /// The current row has been reported to a client, which will also be given its version. So it must be stored as it is.
    is_sealed: bool,
    /// The keyspace events to report for this write, such as `expire`.
    causes: Causes,
    /// The numbers (see `UndoLog::command`) of the last commands that used the key and that wrote it.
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

/// What one command has done, as far as it counts against its org's limits.
#[derive(Debug, Clone, Copy)]
pub(in crate::api) struct CommandEffect {
    /// How many keys it has read or written.
    pub(in crate::api) keys: usize,
    pub(in crate::api) writes: bool,
    /// The bytes of the rows that it stores. `None` if it only removes data, or moves data to existing keys.
    pub(in crate::api) growth: Option<u64>,
    /// The only growth is a new key to which it moved data, or [overhead](TransactionBuffer::add_overhead).
    pub(in crate::api) only_moves: bool,
}

/// The state needed to undo the last command.
#[derive(Debug, Clone, Default)]
struct UndoLog {
    /// The number of the current command. Commands count from 1, and nothing is logged before the first.
    command: u32,
    /// The cells that the command has used, as they were before it.
    cells: Vec<(Key, Cell)>,
    /// The buffer's written pages as they were before the command.
    pages: WrittenPages,
    /// The command has written a sealed key.
    breaks_seal: bool,
    /// The command's current writes only remove or move data, so a quota would allow them on their own.
    is_freeing: bool,
    /// The command has stored a value while it was not freeing.
    has_added: bool,
    /// The bytes that the command has added in order to free more.
    overhead: usize,
}

/// The rows of one attempt, with the buffered writes of its commands. See the [module](self).
#[derive(Debug, Clone)]
pub(in crate::api) struct TransactionBuffer {
    /// The time at which the commands run, in Unix nanoseconds. None of the rows has expired by then.
    time: i64,
    clock_offset: ClockOffset,
    value_bytes_max: usize,
    cells: BTreeMap<Key, Cell>,
    /// The total size of the cells' current values.
    held_bytes: usize,
    /// The last command's pub/sub messages, to be published once the transaction has taken effect.
    messages: Vec<Publication>,
    message_bytes: usize,
    /// How many undeclared rows the last command has loaded.
    adopted: usize,
    /// How many random numbers were drawn.
    draws: u64,
    pages: WrittenPages,
    undo: UndoLog,
}

impl TransactionBuffer {
    /// Creates a buffer with these rows, at about `time` in Unix nanoseconds. A key that is not among them has no value.
    pub(in crate::api) fn new<'a>(
        rows: impl IntoIterator<Item = (&'a Key, impl Into<Option<&'a Row>>)>,
        mut time: i64,
        clock_offset: ClockOffset,
        value_bytes_max: usize,
    ) -> Self {
        let (mut cells, mut held_bytes) = (BTreeMap::new(), 0);
        for (key, row) in rows {
            let row = row.into();
            // The replicas found these rows live, perhaps by another clock. So move the time back to just before the earliest expiry.
            time = row.and_then(|row| row.value.expires()).map_or(time, |expires| time.min(expires.0 - 1));
            held_bytes += bytes_of(row);
            cells.insert(key.clone(), Cell::of(row.cloned()));
        }
        Self {
            held_bytes,
            time,
            clock_offset,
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

    pub(in crate::api) fn clock_offset(&self) -> ClockOffset {
        self.clock_offset
    }

    pub(in crate::api) fn value_bytes_max(&self) -> usize {
        self.value_bytes_max
    }

    /// Whether the key is loaded, with or without a value.
    pub(in crate::api) fn covers(&self, key: &Key) -> bool {
        self.cells.contains_key(key)
    }

    /// Like `cover`, and counts the key as one that the command uses without having declared it.
    pub(in crate::api) fn adopt(&mut self, key: &Key, row: Option<Row>) {
        self.adopted += 1;
        self.cover(key, row);
    }

    /// Adds a key that is not in the buffer yet.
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

    /// The keys that the transaction depends on or writes, sorted. Pages are not included.
    pub(in crate::api) fn keys(&self) -> impl Iterator<Item = &Key> {
        self.cells.iter().filter(|(_, cell)| cell.is_used()).map(|(key, _)| key)
    }

    /// How many rows its transaction has at most: keys, pages, and an anchor row for each paged collection (see `page_changes`).
    pub(in crate::api) fn rows(&self) -> usize {
        let is_head = |cell: &Cell| cell.is_written && cell.now.as_ref().is_some_and(|row| row.value.is_paged());
        let keys = self.cells.values().map(|cell| usize::from(cell.is_used()) + usize::from(is_head(cell)));
        keys.sum::<usize>() + self.pages.rows()
    }

    /// The total size of the buffer's values and pages.
    pub(in crate::api) fn bytes(&self) -> usize {
        self.held_bytes + self.pages.bytes()
    }

    /// The version that the key had when it was loaded into the buffer.
    pub(super) fn version_before(&self, key: &Key) -> RowVersion {
        self.cells.get(key)?.before
    }

    /// Whether the key still has this version, which also means that no command in this buffer has written it.
    pub(in crate::api) fn has_version(&mut self, key: &Key, version: RowVersion) -> bool {
        let cell = self.cell(key, true);
        !cell.is_written && cell.before == version
    }

    /// The type of the key's current value, without making the transaction depend on it.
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

    /// The cell of a key. If `is_read`, the transaction depends on the key's original row from now on.
    fn cell(&mut self, key: &Key, is_read: bool) -> &mut Cell {
        let cell = self.cells.entry(key.clone()).or_default();
        // On a command's first use of the key, save the cell for undoing.
        if cell.used_by != self.undo.command {
            self.undo.cells.push((key.clone(), cell.clone()));
            cell.used_by = self.undo.command;
        }
        // Reading the buffer's own write does not depend on the original row.
        cell.is_read |= is_read && !cell.is_written;
        cell
    }

    /// The key's current value.
    pub(in crate::api) fn get(&mut self, key: &Key) -> Option<Value> {
        self.cell(key, true).now.as_ref().map(|row| row.value.clone())
    }

    /// The bytes of a value, only for estimating a command's cost. The transaction does not come to depend on them.
    pub(in crate::api) fn peek(&self, key: &Key) -> &[u8] {
        self.cells.get(key).and_then(|cell| cell.now.as_ref()).map_or(&[], |row| row.value.as_bytes())
    }

    /// Puts a value, or deletes the key, regardless of its current value.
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

    /// Applies an update. If it is [blind](Update::blind) (independent of the current value) and its outcome is not needed (`is_asked` is
    /// false), the key does not count as read.
    pub(in crate::api) fn update(&mut self, key: &Key, update: &Update, is_asked: bool) -> Outcome {
        let (time, max) = (self.time, self.value_bytes_max);
        let is_blind = !is_asked && update.blind().is_some();
        let before = self.cell(key, !is_blind).now.clone();
        // The version of the key's deletion is given as zero, because only pending local writes depend on it.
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

    /// Puts a value, keeping the expiry of the previous one.
    pub(in crate::api) fn replace(&mut self, key: &Key, value: Value) {
        let upd = Ballot(self.time);
        self.undo.has_added |= !self.undo.is_freeing;
        let cell = self.cell(key, true);
        // If this is the key's first write, the replicas keep the stored expiry. Otherwise the earlier write has decided that.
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

    /// A pseudo-random number. It is derived from the time, so it is fine for picking members but not for secrets.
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

    /// The transaction that applies all buffered writes if the rows that were read are unchanged.
    pub(in crate::api) fn transaction(&self) -> Transaction {
        let mut transaction = Transaction::default();
        for (key, cell) in &self.cells {
            transaction.when.extend(cell.condition().map(|condition| (key.clone(), condition)));
            transaction.then.extend(cell.change().map(|change| (key.clone(), change)));
        }
        transaction
    }
}

/// Tracking and undoing a single command within a batch.
impl TransactionBuffer {
    pub(in crate::api) fn begin_command(&mut self) {
        self.undo.command += 1;
        self.undo.cells.clear();
        (self.undo.breaks_seal, self.undo.is_freeing, self.undo.has_added) = (false, false, false);
        (self.undo.pages, self.undo.overhead) = (self.pages.clone(), 0);
        self.messages.clear();
        (self.adopted, self.message_bytes) = (0, 0);
    }

    /// Undoes everything since [`TransactionBuffer::begin_command`], and begins a new command. Rows that were loaded stay in the buffer.
    pub(in crate::api) fn undo_command(&mut self) {
        for (key, before) in self.undo.cells.drain(..) {
            self.held_bytes += bytes_of(before.now.as_ref());
            self.held_bytes -= bytes_of(self.cells.insert(key, before).and_then(|cell| cell.now).as_ref());
        }
        self.pages = std::mem::take(&mut self.undo.pages);
        self.begin_command();
    }

    /// Sets whether the following writes only remove or move existing data.
    pub(in crate::api) fn set_freeing(&mut self, is_freeing: bool) {
        self.undo.is_freeing = is_freeing;
    }

    /// Records bytes that a command has added in order to free data. They count like a move to a new key.
    pub(in crate::api) fn add_overhead(&mut self, bytes: usize) {
        self.undo.overhead += bytes;
    }

    /// Seals the key: its row must be stored as it is now.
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

    /// What the last command has done, for charging it to its org.
    pub(in crate::api) fn effect(&self) -> CommandEffect {
        let only_moves = !self.undo.has_added;
        let growth = (self.undo.overhead > 0).then_some(self.undo.overhead as u64);
        let mut effect = CommandEffect { keys: self.undo.cells.len(), writes: false, growth, only_moves };
        for (key, before) in &self.undo.cells {
            let Some(cell) = self.cells.get(key).filter(|cell| cell.written_by == self.undo.command) else { continue };
            effect.writes = true;
            // A stored row counts in full, unless the command only moved data into a key that existed already.
            if cell.now.is_some() && !(only_moves && before.now.is_some()) {
                *effect.growth.get_or_insert(0) += (key.as_str().len() + bytes_of(cell.now.as_ref())) as u64;
            }
        }
        let pages = self.pages.bytes().saturating_sub(self.undo.pages.bytes()) as u64;
        CommandEffect { growth: effect.growth.map(|growth| growth + pages), ..effect }
    }
}

/// Collections that have pages.
impl TransactionBuffer {
    pub(in crate::api) fn written_pages(&self) -> &WrittenPages {
        &self.pages
    }

    /// Adds the pages that a command has written.
    pub(in crate::api) fn write_pages(&mut self, all: Vec<PageWrites>) -> Result<(), ApiError> {
        all.into_iter().try_for_each(|writes| self.pages.add(writes))
    }

    /// The keys whose original collection has one of the wanted generations.
    pub(in crate::api) fn heads(&self, is_wanted: impl Fn(Generation) -> bool) -> Vec<Key> {
        let heads = self.cells.iter().filter(|(_, cell)| cell.life.is_some_and(&is_wanted));
        heads.map(|(key, _)| key.clone()).collect()
    }

    /// The changes that belong in the [transaction](Self::transaction) besides those of the keys: the written pages of the remaining
    /// collections, and an anchor (a row that names the collection's key) for each collection that is new at its key.
    pub(super) fn page_changes(&self) -> Vec<(Key, Change)> {
        let (mut changes, mut generations) = (Vec::new(), BTreeSet::new());
        for (key, cell) in self.cells.iter().filter(|(_, cell)| cell.is_written) {
            // A mix of rows from before and after a `RENAME` can show one generation twice. The conditions refuse such a transaction.
            let life = cell.now.as_ref().and_then(|row| life_of(&row.value));
            let Some(life) = life.filter(|life| generations.insert(*life)) else { continue };
            // If the key was not read, its original row is only a guess.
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

    fn buffer(rows: &[(&str, Value)]) -> TransactionBuffer {
        let row = |(name, value): &(&str, Value)| (key(name), Row { value: value.clone(), upd: Ballot(7) });
        TransactionBuffer::new(&rows.iter().map(row).collect::<BTreeMap<_, _>>(), NOW, ClockOffset::NONE, 100)
    }

    #[test]
    fn only_keys_whose_original_row_was_read_get_a_condition() {
        let mut buffer = buffer(&[("a", "1".into()), ("b", "2".into()), ("c", "3".into())]);
        buffer.update(&key("a"), &Update::put("4".into()), false);
        // This reads the buffer's own write, so a needs no condition.
        assert_eq!(buffer.get(&key("a")), Some("4".into()), "which is known whatever was there");
        assert_eq!(buffer.get(&key("b")), Some("2".into()));
        assert_eq!(buffer.get(&key("none")), None);
        assert_eq!(buffer.update(&key("new"), &Update::always(Change::Add(5)), true).after.unwrap().value, "5".into());
        let transaction = buffer.transaction();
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
        let mut buffer = buffer(&[("a", "1".into()), ("b", "2".into())]);
        buffer.begin_command();
        buffer.replace(&key("a"), "34".into());
        let (before, bytes) = (buffer.transaction(), buffer.bytes());
        buffer.begin_command();
        assert!(!buffer.has_version(&key("a"), Some(Ballot(7))) && buffer.has_version(&key("b"), Some(Ballot(7))));
        assert!(!buffer.effect().writes, "only the command before has written");
        buffer.put(&key("a"), None);
        buffer.put(&key("c"), Some("567".into()));
        // The command has used a, b and c. Its growth is the key c plus the three bytes of its value.
        let CommandEffect { keys, writes, growth, .. } = buffer.effect();
        assert_eq!((keys, writes, growth), (3, true, Some(4)));
        buffer.undo_command();
        assert_eq!((buffer.transaction(), buffer.bytes()), (before, bytes));
    }

    /// Guards against repeated moves to new keys bypassing every quota.
    #[test]
    fn a_move_grows_only_by_a_key_that_is_new() {
        let mut buffer = buffer(&[]);
        let growths = ["new", "new"].map(|name| {
            buffer.begin_command();
            buffer.set_freeing(true);
            buffer.put(&key(name), Some("45".into()));
            (buffer.effect().growth, buffer.effect().only_moves)
        });
        // The first move creates the key, and counts its three bytes and the value's two. The second finds the key there.
        assert_eq!(growths, [(Some(5), true), (None, true)]);
    }

    #[test]
    fn a_blind_delete_is_written_even_if_the_key_looks_absent() {
        let mut buffer = buffer(&[]);
        buffer.update(&key("a"), &Update::del(), false);
        assert_eq!(buffer.transaction().then, [(key("a"), Change::Del)], "another node may know of a value");
    }

    #[test]
    fn an_expiry_in_the_past_deletes_the_key() {
        let ends = |after: i64| Some(Expiry(NOW + after));
        let mut buffer = buffer(&[("a", Value::from("1").expiring(ends(1_000_000)))]);
        buffer.update(&key("a"), &Update::always(Change::Expire(ends(-1_000_000))), true);
        assert_eq!(buffer.get(&key("a")), None);
        assert_eq!(buffer.transaction().then, [(key("a"), Change::Del)]);
    }

    /// The replicas report the value as live, by the time of their ballot, while this node's clock is ahead of its expiry.
    #[test]
    fn a_loaded_row_is_live_even_if_this_clock_is_past_its_expiry() {
        let late = Value::from("1").expiring(Some(Expiry(NOW - 5_000_000_000)));
        let mut buffer = buffer(&[("a", late.clone())]);
        assert_eq!(buffer.get(&key("a")), Some(late.clone()));
        assert_eq!(buffer.update(&key("a"), &Update::read(), true).after.unwrap().value, late);
    }

    /// A copy that has missed a `RENAME` may show one generation under both keys. Without its anchor, the renamed collection would be
    /// swept.
    #[test]
    fn moving_a_paged_collection_to_an_unread_key_writes_its_anchor() {
        // A minimal head: the format byte, and the generation 9.
        let head = Value::from([&[Value::PAGED_FORMAT][..], &9_u64.to_be_bytes()].concat()).of_kind(ValueType::List);
        let mut buffer = buffer(&[("from", head.clone()), ("to", head)]);
        let moved = buffer.get(&key("from"));
        buffer.put(&key("from"), None);
        buffer.put(&key("to"), moved);
        assert_eq!(buffer.page_changes(), [(Generation(9).anchor_key(), Change::Put("to".into()))]);
    }
}

//! Finds the entries, groups, consumers and pending entries of a stream. Each is one *cell*: a key followed by a value, in one sorted
//! sequence of byte strings (`records.rs`). A cell is addressed by its index in that sequence.
//!
//! The cells are in this order: the header at index 0, the entries, the groups, the consumers, the pending entries by group, and the
//! pending entries again by consumer.
//!
//! A large stream's cells are stored in pages. If a page is not available, the accessors return defaults. The page source records the miss,
//! so that the caller can discard the result.

use std::ops::{ControlFlow, Range, RangeInclusive};

use super::id::StreamId;
use super::records::{
    CellKey, ConsumerGroup, PendingEntry, Section, StreamConsumer, StreamEntry, StreamHeader, StreamRecord,
};
use crate::collections::Collection;
use crate::collections::cells::partition;
use crate::collections::form::RawCollection;
use crate::types::ValueType;

/// The default stands for a key without a value. A stream without entries still has its header.
#[derive(Debug, Clone, Default)]
pub struct Stream(pub(in crate::collections) RawCollection);

impl Collection for Stream {
    const KIND: ValueType = ValueType::Stream;

    fn of(form: RawCollection) -> Self {
        Self(form)
    }

    fn form(&self) -> &RawCollection {
        &self.0
    }
}

/// Access to cells by index and by key.
impl Stream {
    /// A whole cell, with key and value. It is empty past the end.
    pub(super) fn cell(&self, index: usize) -> &[u8] {
        self.name(index)
    }

    pub(super) fn record(&self, index: usize) -> Option<StreamRecord<'_>> {
        StreamRecord::read(self.cell(index))
    }

    /// How many cells come before the key.
    pub(super) fn cells_before(&self, CellKey(key): &CellKey) -> usize {
        match &self.0 {
            RawCollection::Flat(cells) => partition(cells.len(), |index| cells.get(index) < key.as_slice()),
            RawCollection::Paged(paged) => paged.rank_of_cell(key),
        }
    }

    /// The index at which the key is or would be inserted, and its value.
    pub(super) fn seek(&self, key: &CellKey) -> (usize, Option<&[u8]>) {
        let index = self.cells_before(key);
        (index, self.cell(index).strip_prefix(key.0.as_slice()))
    }

    pub(super) fn find(&self, key: &CellKey) -> Option<usize> {
        let (index, value) = self.seek(key);
        value.map(|_| index)
    }

    /// The indexes of the keys that begin with `prefix`.
    pub(super) fn range_of_prefix(&self, prefix: CellKey) -> Range<usize> {
        self.between(&prefix.clone(), prefix)
    }

    /// The indexes from the key `first` up to and including the keys that begin with `last`.
    fn between(&self, first: &CellKey, last: CellKey) -> Range<usize> {
        let start = self.cells_before(first);
        start..self.cells_before(&last.prefix_end()).max(start)
    }

    /// The indexes of the keys that consist of `prefix` and an id in `ids`.
    fn range_of_ids(&self, prefix: CellKey, ids: &RangeInclusive<StreamId>) -> Range<usize> {
        self.between(&prefix.clone().id(*ids.start()), prefix.id(*ids.end()))
    }
}

/// Entries.
impl Stream {
    /// The stream's last id and counters. This reads no page.
    pub fn header(&self) -> StreamHeader {
        match self.record(0) {
            Some(StreamRecord::Header(header)) => header,
            _ => StreamHeader::default(),
        }
    }

    /// The indexes of all entries.
    pub fn entries(&self) -> Range<usize> {
        // The entries follow the header. The default stream has no cells at all.
        let cell_count = self.len();
        let end = self.header().length.saturating_add(1);
        cell_count.min(1)..end.min(cell_count)
    }

    /// Whether it has a consumer group. This reads no page.
    pub fn has_groups(&self) -> bool {
        // All cells after the entries belong to groups.
        self.entries().end < self.len()
    }

    /// The indexes of the entries whose id is in `ids`.
    pub fn entries_in(&self, ids: &RangeInclusive<StreamId>) -> Range<usize> {
        let all = self.entries();
        let start = if *ids.start() == StreamId::ZERO { all.start } else { self.entries_from(*ids.start()).start };
        start..self.entries_after(*ids.end()).start.max(start)
    }

    /// The indexes of the entries with this id or a higher one.
    pub fn entries_from(&self, id: StreamId) -> Range<usize> {
        let end = self.entries().end;
        if id > self.header().last_id {
            end..end
        } else {
            self.cells_before(&CellKey::of(Section::Entries).id(id)).min(end)..end
        }
    }

    /// The indexes of the entries with a higher id than this.
    pub fn entries_after(&self, id: StreamId) -> Range<usize> {
        let end = self.entries().end;
        id.next().map_or(end..end, |next| self.entries_from(next))
    }

    pub fn find_entry(&self, id: StreamId) -> Option<usize> {
        self.find(&CellKey::of(Section::Entries).id(id))
    }

    /// The entry's page stays in memory as long as the stream.
    pub fn entry(&self, index: usize) -> StreamEntry<'_> {
        StreamEntry::read(self.cell(index))
    }

    /// Passes the entries at `range` to `visit`, until `visit` breaks. Keeps no pages in memory.
    pub fn walk_entries(
        &self,
        range: Range<usize>,
        is_reverse: bool,
        mut visit: impl FnMut(StreamEntry<'_>) -> ControlFlow<()>,
    ) {
        self.walk(range, is_reverse, |cell| visit(StreamEntry::read(cell.name)));
    }

    /// Zero if there are no entries.
    pub fn first_entry_id(&self) -> StreamId {
        self.entries().next().map_or(StreamId::ZERO, |index| self.entry(index).id)
    }

    /// Zero if there are no entries.
    pub fn last_entry_id(&self) -> StreamId {
        self.entries().next_back().map_or(StreamId::ZERO, |index| self.entry(index).id)
    }
}

/// Groups.
impl Stream {
    /// The indexes of the groups, sorted by name.
    pub fn groups(&self) -> Range<usize> {
        self.range_of_prefix(CellKey::of(Section::Groups))
    }

    pub fn group_at(&self, index: usize) -> ConsumerGroup {
        if let Some(StreamRecord::Group(group)) = self.record(index) { group } else { ConsumerGroup::default() }
    }

    pub fn group(&self, name: &[u8]) -> Option<ConsumerGroup> {
        self.find(&CellKey::of(Section::Groups).name(name)).map(|index| self.group_at(index))
    }

    /// The indexes of a group's consumers, sorted by name.
    pub fn consumers(&self, group: &[u8]) -> Range<usize> {
        self.range_of_prefix(CellKey::of(Section::Consumers).name(group))
    }

    pub fn consumer_at(&self, index: usize) -> StreamConsumer {
        if let Some(StreamRecord::Consumer(_, consumer)) = self.record(index) { consumer } else { Default::default() }
    }

    pub fn consumer(&self, group: &[u8], name: &[u8]) -> Option<StreamConsumer> {
        self.find(&CellKey::of(Section::Consumers).name(group).name(name)).map(|index| self.consumer_at(index))
    }

    /// The indexes of the pending entries of a group, or of one of its consumers, sorted by id.
    pub fn pending(&self, group: &[u8], consumer: Option<&[u8]>) -> Range<usize> {
        self.pending_in(group, consumer, &(StreamId::ZERO..=StreamId::MAX))
    }

    /// Like `pending`, but only those whose id is in `ids`.
    pub fn pending_in(&self, group: &[u8], consumer: Option<&[u8]>, ids: &RangeInclusive<StreamId>) -> Range<usize> {
        match consumer {
            Some(consumer) => {
                self.range_of_ids(CellKey::of(Section::PendingByConsumer).name(group).name(consumer), ids)
            }
            None => self.range_of_ids(CellKey::of(Section::Pending).name(group), ids),
        }
    }

    /// The pending entry at an index that `pending` returned. A consumer's cell has only the id, so the group's cell is looked up.
    pub fn pending_at(&self, index: usize) -> PendingEntry {
        match self.record(index) {
            Some(StreamRecord::Pending(_, pending)) => pending,
            Some(StreamRecord::PendingByConsumer(group, _, id)) => self.pending_entry(&group, id).unwrap_or_default(),
            _ => PendingEntry::default(),
        }
    }

    pub fn pending_entry(&self, group: &[u8], id: StreamId) -> Option<PendingEntry> {
        match self.record(self.find(&CellKey::of(Section::Pending).name(group).id(id))?)? {
            StreamRecord::Pending(_, pending) => Some(pending),
            _ => None,
        }
    }
}

//! Changes a stream, which is stored as a sorted sequence of *cells*, each a key and a value (`records.rs`). An edit collects what a
//! command does, and applies it to the cells as one change.

use std::collections::BTreeMap;
use std::ops::Range;

use super::id::StreamId;
use super::read::Stream;
use super::records::{
    CellKey, ConsumerGroup, PendingEntry, Section, StreamConsumer, StreamHeader, StreamRecord, write_fields_and_values,
};
use crate::collections::Collection as _;
use crate::collections::cells::{CELL_OVERHEAD_BYTES, Splice};
use crate::collections::form::RawCollection;

/// The changes that a command has made to a stream so far. Indexes count the cells of the stream before the edit. No
/// cell is both set and in a range that is removed.
pub struct StreamEdit<'a> {
    before: &'a Stream,
    /// The new header. `trim` lowers its `length` at once. Entries that are set or deleted are counted when the edit ends.
    pub header: StreamHeader,
    /// The new values, by cell key. `None` removes the cell.
    cells: BTreeMap<Vec<u8>, Option<Vec<u8>>>,
    /// The ranges of cells to remove. Their pages need not be read.
    removed: Vec<Range<usize>>,
    bytes: usize,
}

/// Replaces a range of the stream's cells, which may be empty, by one cell or by none.
struct CellReplacement {
    old_cells: Range<usize>,
    new_cell: Option<Vec<u8>>,
}

impl Stream {
    /// Begins an edit. Editing the default stream creates a new stream.
    pub fn edit(&self) -> StreamEdit<'_> {
        StreamEdit { before: self, header: self.header(), cells: BTreeMap::new(), removed: Vec::new(), bytes: 0 }
    }
}

impl StreamEdit<'_> {
    /// The size of the cells that the edit has set.
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// Sets a cell, or removes it if `value` is `None`. Returns false if the edit had set the key already.
    fn set(&mut self, CellKey(key): CellKey, value: Option<Vec<u8>>) -> bool {
        self.bytes += CELL_OVERHEAD_BYTES + key.len() + value.as_ref().map_or(0, Vec::len);
        self.cells.insert(key, value).is_none()
    }

    fn put(&mut self, record: &StreamRecord<'_>) -> bool {
        self.set(record.key(), Some(record.value()))
    }

    /// Fields and values alternate. Like the other setters, returns false if the edit had already set that item.
    pub fn set_entry<'w>(&mut self, id: StreamId, fields_and_values: impl Iterator<Item = &'w [u8]>) -> bool {
        let mut value = Vec::new();
        write_fields_and_values(fields_and_values, &mut value);
        self.header.last_id = self.header.last_id.max(id);
        self.set(CellKey::of(Section::Entries).id(id), Some(value))
    }

    /// Returns false if there is no such entry. A deleted entry stays pending in the groups in which it was.
    pub fn delete_entry(&mut self, id: StreamId) -> bool {
        let is_deleted = self.before.find_entry(id).is_some() && self.set(CellKey::of(Section::Entries).id(id), None);
        if is_deleted {
            self.header.max_deleted_id = self.header.max_deleted_id.max(id);
        }
        is_deleted
    }

    /// Removes the oldest `count` entries.
    pub fn trim(&mut self, count: usize) {
        let entries = self.before.entries();
        let count = count.min(entries.len());
        self.removed.push(entries.start..entries.start + count);
        self.header.length -= count;
    }

    pub fn set_group(&mut self, group: ConsumerGroup) -> bool {
        self.put(&StreamRecord::Group(group))
    }

    /// Removes a group with its consumers and pending entries.
    pub fn remove_group(&mut self, name: &[u8]) {
        // `PendingByConsumer` is the index of pending entries by consumer.
        let sections = [Section::Groups, Section::Consumers, Section::Pending, Section::PendingByConsumer];
        self.removed.extend(sections.map(|section| self.before.range_of_prefix(CellKey::of(section).name(name))));
    }

    pub fn set_consumer(&mut self, group: &[u8], consumer: StreamConsumer) -> bool {
        self.put(&StreamRecord::Consumer(group.to_vec(), consumer))
    }

    /// Removes a consumer with its pending entries.
    pub fn remove_consumer(&mut self, group: &[u8], name: &[u8]) {
        self.remove_pending_of(group, name, usize::MAX);
        self.set(CellKey::of(Section::Consumers).name(group).name(name), None);
    }

    /// Removes a consumer's oldest pending entries, `count_max` at most.
    pub(crate) fn remove_pending_of(&mut self, group: &[u8], name: &[u8], count_max: usize) {
        let all = self.before.pending(group, Some(name));
        let owned = all.start..all.start + all.len().min(count_max);
        for index in owned.clone() {
            if let Some(StreamRecord::PendingByConsumer(.., id)) = self.before.record(index) {
                self.set(CellKey::of(Section::Pending).name(group).id(id), None);
            }
        }
        self.removed.push(owned);
    }

    /// The group's pending entry (delivered, but not yet acknowledged) with this id, including the edit's changes so far.
    pub fn pending_entry(&self, group: &[u8], id: StreamId) -> Option<PendingEntry> {
        let CellKey(key) = CellKey::of(Section::Pending).name(group).id(id);
        let Some(value) = self.cells.get(&key) else { return self.before.pending_entry(group, id) };
        match StreamRecord::read(&[&key, value.as_deref()?].concat())? {
            StreamRecord::Pending(_, pending) => Some(pending),
            _ => None,
        }
    }

    /// Sets a pending entry, and takes it from the consumer that had it. Returns false if it was already pending.
    pub fn set_pending(&mut self, group: &[u8], pending: PendingEntry) -> bool {
        let was_pending = self.remove_pending(group, pending.id);
        self.put(&StreamRecord::PendingByConsumer(group.to_vec(), pending.consumer.clone(), pending.id));
        self.put(&StreamRecord::Pending(group.to_vec(), pending));
        !was_pending
    }

    /// False if the entry is not pending.
    pub fn remove_pending(&mut self, group: &[u8], id: StreamId) -> bool {
        let Some(pending) = self.pending_entry(group, id) else { return false };
        self.set(CellKey::of(Section::PendingByConsumer).name(group).name(&pending.consumer).id(id), None);
        self.set(CellKey::of(Section::Pending).name(group).id(id), None);
        true
    }

    /// The stream after the edit. None if it is the same.
    pub fn finish_if_changed(self) -> Option<Stream> {
        let before = self.before;
        let (header, replacements) = self.into_replacements();
        if replacements.is_empty() && header == before.header() && !before.is_empty() {
            return None;
        }
        Some(apply(before, header, replacements))
    }

    /// The final header, and a replacement for each removed range and for each key whose value changes.
    fn into_replacements(self) -> (StreamHeader, Vec<CellReplacement>) {
        let Self { before, mut header, cells, removed, .. } = self;
        let removed = removed.into_iter().filter(|range| !range.is_empty());
        let mut replacements: Vec<_> = removed.map(|old_cells| CellReplacement { old_cells, new_cell: None }).collect();
        let entries = before.entries();
        let last_entry_key = CellKey::of(Section::Entries).id(before.header().last_id);
        for (key_bytes, new_value) in cells {
            let is_entry = key_bytes.first() == Some(&(Section::Entries as u8));
            let key = CellKey(key_bytes);
            // An entry with a higher id goes after all entries. That needs no search, so adding an entry reads no page.
            let is_appended = is_entry && key.0 > last_entry_key.0;
            let (index, old_value) = if is_appended { (entries.end, None) } else { before.seek(&key) };
            if old_value == new_value.as_deref() {
                continue;
            }
            if is_entry && old_value.is_none() {
                header.length += 1;
            } else if is_entry && new_value.is_none() {
                header.length = header.length.saturating_sub(1);
            }
            let old_cells = if old_value.is_some() { index..index + 1 } else { index..index };
            let new_cell = new_value.map(|value| [key.0, value].concat());
            replacements.push(CellReplacement { old_cells, new_cell });
        }
        // It is up to the caller to count the entries ever added. If it has not, there were at least as many as there are now.
        header.entries_added = header.entries_added.max(header.length as i64);
        (header, replacements)
    }

    /// The stream after the edit.
    pub fn finish(self) -> Stream {
        let before = self.before;
        self.finish_if_changed().unwrap_or_else(|| before.clone())
    }
}

/// A copy of `stream` with this header and these replacements.
fn apply(stream: &Stream, header: StreamHeader, mut replacements: Vec<CellReplacement>) -> Stream {
    replacements.sort_by_key(|replacement| (replacement.old_cells.start, replacement.old_cells.end));
    let splices = replacements.iter().map(|CellReplacement { old_cells, new_cell }| Splice {
        range: old_cells.clone(),
        score: None,
        cell: new_cell.as_deref(),
    });
    let header_record = StreamRecord::Header(header);
    let header_cell = [header_record.key().0, header_record.value()].concat();
    Stream(match &stream.0 {
        RawCollection::Flat(cells) => {
            // The header is cell 0.
            let header_splice = Splice { range: 0..1, score: None, cell: Some(&header_cell) };
            RawCollection::Flat(cells.spliced([header_splice].into_iter().chain(splices)))
        }
        RawCollection::Paged(paged) => paged.with_cells(header_cell.clone().into(), splices).into_form(),
    })
}

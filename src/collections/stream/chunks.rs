//! Splits a large stream into chunks. Each chunk is a valid stream by itself: it has the header, and the group and the consumer of each
//! of its pending entries. So merging any of the chunks, in any order, yields a valid stream.
//!
//! A stream is a sorted sequence of *cells* (byte strings), each of which encodes one *record*. They come in *sections*: the header,
//! entries, groups, consumers, pending entries, and the `PendingByConsumer` index (`records.rs`).

use std::ops::ControlFlow;

use super::edit::StreamEdit;
use super::read::Stream;
use super::records::{CellKey, Section, StreamRecord};
use crate::collections::{Collection as _, Element};

impl Stream {
    /// A chunk with the cells from the index `start` on, until they take more than `bytes_max`. Also returns the index at which the next
    /// chunk starts, or `self.len()` after the last one. If a cell is unreadable, the chunk has no cells, and so fails every check.
    pub(in crate::collections) fn chunk(&self, start: usize, bytes_max: usize) -> (Self, usize) {
        // Stop before the last section, `PendingByConsumer`. It indexes the pending entries by consumer, and copying those rebuilds it.
        let end = self.cells_before(&CellKey::of(Section::PendingByConsumer));
        let empty = Self::default();
        let (mut chunk, mut next_index, mut is_all_readable) = (empty.edit(), start, true);
        // The chunk has the stream's header, but counts only its own entries.
        chunk.header = self.header();
        chunk.header.length = 0;
        let is_reverse = false;
        self.walk(start..end, is_reverse, |Element { name: cell, .. }| {
            next_index += 1;
            match StreamRecord::read(cell) {
                Some(record) => self.copy(record, &mut chunk),
                None => is_all_readable = false,
            }
            if chunk.bytes() > bytes_max { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
        });
        let chunk = if is_all_readable { chunk.finish() } else { Self::default() };
        // Without progress this counts as the last chunk, so that the caller's loop ends.
        let has_more = start < next_index && next_index < end;
        (chunk, if has_more { next_index } else { self.len() })
    }

    /// Copies one record, together with the records that it depends on.
    fn copy(&self, record: StreamRecord<'_>, to: &mut StreamEdit<'_>) {
        let (group, consumer) = match &record {
            StreamRecord::Consumer(group, _) => (self.group(group), None),
            StreamRecord::Pending(group, pending) => (self.group(group), self.consumer(group, &pending.consumer)),
            _ => (None, None),
        };
        if let Some(group) = group {
            consumer.into_iter().for_each(|consumer| _ = to.set_consumer(&group.name, consumer));
            to.set_group(group);
        }
        add_record(record, to);
    }

    /// A copy with everything in `other`, which replaces entries, groups and consumers of the same ids and names. `None` if nothing
    /// changes.
    pub(in crate::collections) fn merged(&self, other: &Self) -> Option<Self> {
        let (mut merged, other_header) = (self.edit(), other.header());
        merged.header.last_id = merged.header.last_id.max(other_header.last_id);
        merged.header.max_deleted_id = merged.header.max_deleted_id.max(other_header.max_deleted_id);
        merged.header.entries_added = merged.header.entries_added.max(other_header.entries_added);
        let other_cells = other.names();
        other_cells.filter_map(StreamRecord::read).for_each(|record| add_record(record, &mut merged));
        merged.finish_if_changed()
    }
}

/// Adds a record to an edit. The edit derives the header and the `PendingByConsumer` index itself.
fn add_record(record: StreamRecord<'_>, to: &mut StreamEdit<'_>) {
    match record {
        StreamRecord::Entry(entry) => _ = to.set_entry(entry.id, entry.fields_and_values()),
        StreamRecord::Group(group) => _ = to.set_group(group),
        StreamRecord::Consumer(group, consumer) => _ = to.set_consumer(&group, consumer),
        StreamRecord::Pending(group, pending) => _ = to.set_pending(&group, pending),
        StreamRecord::Header(_) | StreamRecord::PendingByConsumer(..) => {}
    }
}

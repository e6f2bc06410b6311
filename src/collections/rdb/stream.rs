//! Writes a stream in RDB, Redis' serialization format: its entries in *listpacks* (strings that each pack many small items),
//! then its header and its consumer groups.
//!
//! ```text
//!   listpack                     live count │ deleted count │ n │ n field names │ 0 │ entry │ entry │ …
//!   entry with those fields      flags │ ms delta │ seq delta │ n values                  │ item count
//!   entry with other fields      flags │ ms delta │ seq delta │ m │ m fields with values  │ item count
//! ```
//!
//! The `n` field names are those of the listpack's first entry. An entry's id is stored as two deltas to the listpack's base id. The item
//! count says how many items the entry has before it, for reading backward. `file/streams.rs` reads all this.

use super::output::{ListpackWriter, write_number, write_string};
use crate::collections::stream::{ConsumerGroup, Stream, StreamEntry, StreamId};

/// The stream type of Redis 5 and 6.
pub(super) const STREAM: u8 = 15;
/// Redis 7.0 adds the counts of entries.
pub(super) const STREAM_LISTPACKS_2: u8 = 19;
/// Redis 7.2 adds when a consumer was active.
pub(super) const STREAM_LISTPACKS_3: u8 = 21;

/// Flags of an entry.
pub(super) const IS_DELETED: i64 = 1;
pub(super) const HAS_SAME_FIELDS: i64 = 2;

/// The default limits of Redis' listpacks.
const LISTPACK_ENTRIES_MAX: usize = 100;
const LISTPACK_BYTES_SOFT_MAX: usize = 4_096;

/// Writes a flat stream (one that is a single value, not in pages) as [`STREAM_LISTPACKS_3`].
pub(super) fn write(stream: &Stream, out: &mut Vec<u8>) {
    let (header, mut listpacks, mut bytes) = (stream.header(), Vec::<Vec<StreamEntry<'_>>>::new(), 0);
    for entry in stream.entries().map(|index| stream.entry(index)) {
        let entry_bytes: usize = entry.fields_and_values().map(<[u8]>::len).sum();
        bytes += entry_bytes;
        match listpacks.last_mut().filter(|last| last.len() < LISTPACK_ENTRIES_MAX && bytes < LISTPACK_BYTES_SOFT_MAX) {
            Some(last) => last.push(entry),
            None => {
                listpacks.push(vec![entry]);
                bytes = entry_bytes;
            }
        }
    }
    write_number(listpacks.len() as u64, out);
    listpacks.iter().for_each(|entries| write_listpack(entries, out));
    write_number(header.length as u64, out);
    [header.last_id, stream.first_entry_id(), header.max_deleted_id].into_iter().for_each(|id| write_id(id, out));
    write_number(header.entries_added.cast_unsigned(), out);
    write_number(stream.groups().len() as u64, out);
    stream.groups().for_each(|index| write_group(stream, &stream.group_at(index), out));
}

fn write_id(id: StreamId, out: &mut Vec<u8>) {
    write_number(id.millis, out);
    write_number(id.sequence, out);
}

fn write_listpack(entries: &[StreamEntry<'_>], out: &mut Vec<u8>) {
    let (first, mut items) = (entries.first().copied().unwrap_or_default(), ListpackWriter::default());
    let fields = first.fields_and_values().step_by(2);
    let deleted_count = 0;
    [entries.len(), deleted_count, fields.clone().count()].into_iter().for_each(|count| items.integer(count as i64));
    fields.clone().for_each(|field| items.string(field));
    items.integer(0);
    for entry in entries {
        let (before, has_same_fields) = (items.len(), entry.fields_and_values().step_by(2).eq(fields.clone()));
        items.integer(if has_same_fields { HAS_SAME_FIELDS } else { 0 });
        items.integer(entry.id.millis.wrapping_sub(first.id.millis).cast_signed());
        items.integer(entry.id.sequence.wrapping_sub(first.id.sequence).cast_signed());
        if has_same_fields {
            entry.fields_and_values().skip(1).step_by(2).for_each(|value| items.string(value));
        } else {
            items.integer(entry.fields_and_values().count() as i64 / 2);
            entry.fields_and_values().for_each(|item| items.string(item));
        }
        items.integer((items.len() - before) as i64);
    }
    write_string(&first.id.to_bytes(), out);
    write_string(&items.finish(), out);
}

fn write_group(stream: &Stream, group: &ConsumerGroup, out: &mut Vec<u8>) {
    write_string(&group.name, out);
    write_id(group.last_delivered_id, out);
    write_number(group.entries_read.unwrap_or(-1).cast_unsigned(), out);
    let (pending, consumers) = (stream.pending(&group.name, None), stream.consumers(&group.name));
    write_number(pending.len() as u64, out);
    for entry in pending.map(|index| stream.pending_at(index)) {
        out.extend(entry.id.to_bytes());
        out.extend(entry.delivered_at.to_le_bytes());
        write_number(entry.deliveries.cast_unsigned(), out);
    }
    write_number(consumers.len() as u64, out);
    for consumer in consumers.map(|index| stream.consumer_at(index)) {
        write_string(&consumer.name, out);
        out.extend([consumer.seen_at, consumer.active_at.unwrap_or(-1)].map(i64::to_le_bytes).as_flattened());
        let owned = stream.pending(&group.name, Some(&consumer.name));
        write_number(owned.len() as u64, out);
        owned.for_each(|index| out.extend(stream.pending_at(index).id.to_bytes()));
    }
}

//! Writes and reads a stream in RDB, Redis' serialization format: its entries in *listpacks* (strings that each pack many small items),
//! then its header and its consumer groups.
//!
//! ```text
//!   listpack                     live count │ deleted count │ n │ n field names │ 0 │ entry │ entry │ …
//!   entry with those fields      flags │ ms delta │ seq delta │ n values                  │ item count
//!   entry with other fields      flags │ ms delta │ seq delta │ m │ m fields with values  │ item count
//! ```
//!
//! The `n` field names are those of the listpack's first entry. An entry's id is stored as two deltas to the listpack's base id. The item
//! count says how many items the entry has before it, for reading backward. `type_byte` is the RDB type, which names the format's version.

use std::collections::BTreeMap;

use bytes::Bytes;

use super::input::{RdbInput, Unreadable};
use super::output::{ListpackWriter, write_number, write_string};
use super::packed::Unpacked;
use crate::collections::Collection as _;
use crate::collections::stream::{
    ConsumerGroup, PendingEntry, STREAM_NAME_BYTES_MAX, Stream, StreamConsumer, StreamEdit, StreamEntry, StreamId,
    none_if_minus_one,
};

/// The stream type of Redis 5 and 6.
pub(super) const STREAM: u8 = 15;
/// Redis 7.0 adds the counts of entries.
pub(super) const STREAM_LISTPACKS_2: u8 = 19;
/// Redis 7.2 adds when a consumer was active.
pub(super) const STREAM_LISTPACKS_3: u8 = 21;

/// Flags of an entry.
const IS_DELETED: i64 = 1;
const HAS_SAME_FIELDS: i64 = 2;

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

/// Reads a stream in any of the three versions, and validates it. It first builds a stream of the entries alone, and then adds the groups:
/// the oldest version lacks a group's count of entries read, which has to be derived from the entries.
pub(super) fn read(type_byte: u8, input: &mut RdbInput<'_>, bytes_max: usize) -> Result<Bytes, Unreadable> {
    let empty = Stream::default();
    let mut reader = StreamReader { type_byte, input, edit: empty.edit(), bytes_max };
    reader.entries()?;
    reader.header()?;
    let entries = reader.edit.finish();
    let bytes_max = bytes_max.saturating_sub(entries.bytes().len());
    let mut reader = StreamReader { type_byte, input, edit: entries.edit(), bytes_max };
    for _ in 0..reader.input.length()? {
        reader.group(&entries)?;
    }
    let stream = reader.edit.finish();
    stream.check().map(|()| stream.bytes().clone()).map_err(|_| Unreadable::Malformed)
}

struct StreamReader<'r, 'i> {
    type_byte: u8,
    input: &'r mut RdbInput<'i>,
    edit: StreamEdit<'r>,
    bytes_max: usize,
}

impl StreamReader<'_, '_> {
    /// Checks the edit after a setter that returned `is_new`. Fails if the stream is too large, or if an item appeared twice.
    fn check_added(&self, is_new: bool) -> Result<(), Unreadable> {
        match self.edit.bytes() {
            bytes if bytes > self.bytes_max => Err(Unreadable::TooLarge { bytes }),
            _ => is_new.then_some(()).ok_or(Unreadable::Malformed),
        }
    }

    fn number(&mut self) -> Result<u64, Unreadable> {
        self.input.length().map(|number| number as u64)
    }

    fn id(&mut self) -> Result<StreamId, Unreadable> {
        Ok(StreamId { millis: self.number()?, sequence: self.number()? })
    }

    fn name(&mut self) -> Result<Vec<u8>, Unreadable> {
        match self.input.string(STREAM_NAME_BYTES_MAX) {
            Ok(name) if name.len() <= STREAM_NAME_BYTES_MAX => Ok(name.into()),
            Ok(_) | Err(Unreadable::TooLarge { .. }) => Err(Unreadable::LongName),
            Err(why) => Err(why),
        }
    }

    fn entries(&mut self) -> Result<(), Unreadable> {
        // Deleted entries count too. Otherwise there would be no limit on unpacking them.
        let mut bytes_left = self.bytes_max.saturating_mul(2);
        for _ in 0..self.input.length()? {
            // Each listpack is preceded by its base id, as a string of 16 bytes.
            let base_id =
                self.input.string(16).ok().and_then(|id| (*id).try_into().ok()).ok_or(Unreadable::Malformed)?;
            let listpack = self.input.string(bytes_left)?;
            let mut items = Unpacked::with_size_limit(bytes_left);
            items.listpack(&listpack)?;
            bytes_left = bytes_left.saturating_sub(listpack.len());
            self.listpack(StreamId::from_bytes(base_id), &items.iter().collect::<Vec<_>>())?;
        }
        Ok(())
    }

    /// Adds the entries among one listpack's items, in the layout at the top of this file. Their ids are relative to `base_id`.
    fn listpack(&mut self, base_id: StreamId, mut items: &[&[u8]]) -> Result<(), Unreadable> {
        let [_live_count, _deleted_count, field_count] = integers(&mut items)?;
        let fields = take(&mut items, field_count)?;
        let [_terminator] = integers(&mut items)?;
        while !items.is_empty() {
            let [flags, millis, sequence] = integers(&mut items)?;
            let id = StreamId {
                millis: base_id.millis.wrapping_add_signed(millis),
                sequence: base_id.sequence.wrapping_add_signed(sequence),
            };
            let fields_and_values: Vec<_> = if flags & HAS_SAME_FIELDS == 0 {
                let [own_field_count] = integers(&mut items)?;
                take(&mut items, own_field_count.saturating_mul(2))?.to_vec()
            } else {
                fields.iter().zip(take(&mut items, field_count)?).flat_map(|(field, value)| [*field, *value]).collect()
            };
            let [_item_count] = integers(&mut items)?;
            if flags & IS_DELETED == 0 {
                let is_new = self.edit.set_entry(id, fields_and_values.into_iter());
                self.check_added(is_new)?;
            }
        }
        Ok(())
    }

    fn header(&mut self) -> Result<(), Unreadable> {
        let (_length, last_id) = (self.number()?, self.id()?);
        self.edit.header.last_id = last_id;
        if self.type_byte >= STREAM_LISTPACKS_2 {
            let (_first_id, max_deleted_id, added) = (self.id()?, self.id()?, self.number()?);
            (self.edit.header.max_deleted_id, self.edit.header.entries_added) = (max_deleted_id, added.cast_signed());
        }
        Ok(())
    }

    /// Reads a consumer group. All its pending entries come first, and then each consumer with the ids that it owns. Every pending entry
    /// must have exactly one owner.
    fn group(&mut self, entries: &Stream) -> Result<(), Unreadable> {
        let (group, last_delivered_id) = (self.name()?, self.id()?);
        let entries_read = match self.type_byte {
            STREAM => entries.entries_added_up_to(last_delivered_id),
            _ => none_if_minus_one(self.number()?.cast_signed()),
        };
        let mut unowned = BTreeMap::new();
        for _ in 0..self.input.length()? {
            let (id, delivered_at, deliveries) = (self.input.array()?, self.input.integer(8)?, self.number()?);
            unowned.insert(StreamId::from_bytes(id), (delivered_at, deliveries.cast_signed()));
        }
        for _ in 0..self.input.length()? {
            let (name, seen_at) = (self.name()?, self.input.integer(8)?);
            let active_at = if self.type_byte >= STREAM_LISTPACKS_3 {
                none_if_minus_one(self.input.integer(8)?)
            } else {
                Some(seen_at)
            };
            for _ in 0..self.input.length()? {
                let id = StreamId::from_bytes(self.input.array()?);
                let (delivered_at, deliveries) = unowned.remove(&id).ok_or(Unreadable::Malformed)?;
                let pending = PendingEntry { id, consumer: name.clone(), delivered_at, deliveries };
                let is_new = self.edit.set_pending(&group, pending);
                self.check_added(is_new)?;
            }
            let is_new = self.edit.set_consumer(&group, StreamConsumer { name, seen_at, active_at });
            self.check_added(is_new)?;
        }
        let is_new = self.edit.set_group(ConsumerGroup { name: group, last_delivered_id, entries_read });
        self.check_added(is_new && unowned.is_empty())
    }
}

fn take<'a, 'b>(items: &mut &'a [&'b [u8]], count: i64) -> Result<&'a [&'b [u8]], Unreadable> {
    usize::try_from(count).ok().and_then(|count| items.split_off(..count)).ok_or(Unreadable::Malformed)
}

fn integers<const N: usize>(items: &mut &[&[u8]]) -> Result<[i64; N], Unreadable> {
    let mut numbers = [0; N];
    for (number, text) in numbers.iter_mut().zip(take(items, N as i64)?) {
        *number = std::str::from_utf8(text).ok().and_then(|text| text.parse().ok()).ok_or(Unreadable::Malformed)?;
    }
    Ok(numbers)
}

//! Decodes a stream in RDB, Redis' snapshot format, into its parts: entries, counters, and consumer groups. The entries come in *nodes*,
//! each packed into one string (a listpack). `type_byte` is the object's type byte, which is higher for newer versions of Redis.
//!
//! The reader also keeps the bytes that it reads, as the object's *dump*. `reader.emit` passes on a decoded part, and `reader.omit`
//! records something that Outrigger cannot store.

use std::io::Read;

use super::input::{DecodeError, FileInput};
use super::object::{ObjectReader, PartTimes, parsed};
use super::parts::{EntryId, UnsupportedPart, ValuePart};
use crate::collections::rdb::packed::{PackedItems, Packing};
use crate::collections::rdb::stream::{HAS_SAME_FIELDS, IS_DELETED, STREAM, STREAM_LISTPACKS_2, STREAM_LISTPACKS_3};
use crate::collections::stream::{STREAM_FIELDS_MAX, none_if_minus_one};

/// The stream types of Redis 8. Each has everything that the previous one has, plus what it is named after.
const STREAM_PRODUCERS: u8 = 26;
const STREAM_UNOWNED: u8 = 27;

/// A group's pending entries come before their owners, so they are held in memory, at 40 bytes each, until the owners are read.
const PENDING_MAX: usize = 4 * 1024 * 1024;

pub(in crate::collections::rdb) fn is_stream(type_byte: u8) -> bool {
    [STREAM, STREAM_LISTPACKS_2, STREAM_LISTPACKS_3, STREAM_PRODUCERS, STREAM_UNOWNED].contains(&type_byte)
}

/// The type of the dump that is kept of an object. A stream's dump leaves out what was added after Redis 7.2.
pub(super) fn dump_type_byte(type_byte: u8) -> u8 {
    if is_stream(type_byte) { type_byte.min(STREAM_LISTPACKS_3) } else { type_byte }
}

/// A pending entry: one that was delivered `count` times, last at `at`, and is not acknowledged.
struct Delivered {
    id: EntryId,
    at: i64,
    count: u64,
    /// The owner's index in `owners`, which lists only the consumers that have pending entries.
    owner: Option<u32>,
}

/// Reads a stream in its stored order: the nodes of entries, the length and last id, the counters, the groups, and the producers. What is
/// read within `without_recording` is left out of the dump that is kept of the object.
pub(super) fn read<R: Read>(reader: &mut ObjectReader<'_, R>, type_byte: u8) -> Result<(), DecodeError> {
    for _ in 0..reader.input.number()? {
        let base = raw_id(reader.input.string()?.try_into().map_err(|_| DecodeError::Malformed)?);
        reader.unpack(Packing::Listpack, |reader, items| entries(reader, base, items))?;
    }
    // Skip the stream's length.
    reader.input.number()?;
    let (last_id, mut counters) = (id(reader.input)?, None);
    if type_byte >= STREAM_LISTPACKS_2 {
        let (_first, max_deleted) = (id(reader.input)?, id(reader.input)?);
        counters = Some((reader.input.number()?, max_deleted));
    }
    reader.emit(ValuePart::StreamEnd { last_id, counters })?;
    (0..reader.input.number()?).try_for_each(|_| group(reader, type_byte))?;
    if type_byte >= STREAM_PRODUCERS && reader.input.without_recording(skip_producers)? > 0 {
        reader.omit(UnsupportedPart::ProducerIds);
    }
    Ok(())
}

/// Reads an id that is stored as two numbers: milliseconds and sequence.
fn id(input: &mut FileInput<impl Read>) -> Result<EntryId, DecodeError> {
    Ok(EntryId(input.number()?, input.number()?))
}

/// Decodes an id that is stored as 16 big-endian bytes.
fn raw_id(bytes: [u8; 16]) -> EntryId {
    let both = u128::from_be_bytes(bytes);
    EntryId((both >> 64) as u64, both as u64)
}

/// Decodes one node. It begins with the counts of its live and deleted entries, the number and names of the fields that its entries may
/// share, and a zero. Ids are stored as differences from `base`.
fn entries<R: Read>(
    reader: &mut ObjectReader<'_, R>,
    base: EntryId,
    items: &mut PackedItems<'_>,
) -> Result<(), DecodeError> {
    let (_live, _deleted, shared_count) = (integer(items)?, integer(items)?, integer(items)?);
    let shared = strings(items, shared_count)?;
    items.item()?;
    while !items.is_empty() {
        // An entry has its own fields and values, or only values for the shared fields. Deleted entries are still stored.
        let (flags, millis, sequence) = (integer(items)?, integer(items)?, integer(items)?);
        let has_same_fields = flags & HAS_SAME_FIELDS != 0;
        let count = if has_same_fields { shared_count } else { integer(items)?.saturating_mul(2) };
        let mut fields = strings(items, count)?;
        // Skip the entry's count of items, which Redis uses for reading backward.
        items.item()?;
        if flags & IS_DELETED == 0 {
            if has_same_fields {
                fields = shared.iter().zip(fields).flat_map(|(name, value)| [name.clone(), value]).collect();
            }
            let id = EntryId(base.0.wrapping_add_signed(millis), base.1.wrapping_add_signed(sequence));
            reader.emit(ValuePart::Entry(id, fields))?;
        }
    }
    Ok(())
}

fn integer(items: &mut PackedItems<'_>) -> Result<i64, DecodeError> {
    parsed(&items.item()?)
}

/// Reads `count` items of an entry. Keeps no more than it takes to show that the entry has too many fields.
fn strings(items: &mut PackedItems<'_>, count: i64) -> Result<Vec<Vec<u8>>, DecodeError> {
    let mut kept = Vec::new();
    for index in 0..usize::try_from(count).map_err(|_| DecodeError::Malformed)? {
        kept.extend((index / 2 <= STREAM_FIELDS_MAX).then_some(items.item()?));
    }
    Ok(kept)
}

/// Reads a consumer group: its name and position, its pending entries sorted by id, and its consumers, each with the ids that it owns.
/// The pending entries are emitted last, once their owners are known.
fn group<R: Read>(reader: &mut ObjectReader<'_, R>, type_byte: u8) -> Result<(), DecodeError> {
    let (name, last_id) = (reader.input.string()?, id(reader.input)?);
    let entries_read = if type_byte >= STREAM_LISTPACKS_2 { reader.input.number()? } else { u64::MAX };
    reader.emit(ValuePart::Group {
        name,
        last_id,
        entries_read: Some(entries_read).filter(|read| *read != u64::MAX),
    })?;
    let mut pending = Vec::new();
    for _ in 0..reader.input.number()? {
        let (id, at, count) = (raw_id(reader.input.array()?), reader.input.millis()?, reader.input.number()?);
        if pending.len() < PENDING_MAX {
            pending.push(Delivered { id, at, count, owner: None });
        } else {
            reader.omit(UnsupportedPart::ManyPending(PENDING_MAX));
        }
    }
    let (mut owners, is_cut_short) = (Vec::new(), pending.len() == PENDING_MAX);
    for _ in 0..reader.input.number()? {
        let name = reader.input.string()?;
        let seen_at = reader.input.millis()?;
        let active_at =
            if type_byte >= STREAM_LISTPACKS_3 { none_if_minus_one(reader.input.millis()?) } else { Some(seen_at) };
        let count = reader.input.number()?;
        for _ in 0..count {
            let id = raw_id(reader.input.array()?);
            let index = pending.binary_search_by_key(&id, |entry| entry.id).ok();
            match index.and_then(|index| pending.get_mut(index)) {
                Some(entry) if entry.owner.is_none() => entry.owner = u32::try_from(owners.len()).ok(),
                None if is_cut_short => {}
                _ => return Err(DecodeError::Malformed),
            }
        }
        owners.extend((count > 0 && owners.len() < PENDING_MAX).then(|| name.clone()));
        reader.emit_with_times(ValuePart::Consumer(name), PartTimes { seen_at, active_at, expires_at: None })?;
    }
    // Skip the ids of the pending entries that have no consumer.
    if type_byte >= STREAM_UNOWNED {
        reader.input.without_recording(|input| (0..input.number()?).try_for_each(|_| input.array::<16>().map(drop)))?;
    }
    for Delivered { id, at, count, owner } in pending {
        match owner.and_then(|owner| owners.get(owner as usize)).cloned() {
            Some(consumer) => reader.emit(ValuePart::Pending { id, consumer, delivered_at: at, deliveries: count })?,
            None => reader.omit(UnsupportedPart::UnownedPending),
        }
    }
    Ok(())
}

/// Skips two settings, the producers with their recent ids, and two counters. Returns how many producers there are.
fn skip_producers<R: Read>(input: &mut FileInput<R>) -> Result<u64, DecodeError> {
    input.skip_numbers(2)?;
    let producers = input.number()?;
    for _ in 0..producers {
        input.string()?;
        (0..input.number()?).try_for_each(|_| input.string().and_then(|_| input.skip_numbers(2)))?;
    }
    input.skip_numbers(2).map(|()| producers)
}

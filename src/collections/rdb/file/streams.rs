//! Decodes a stream in RDB, Redis' snapshot format, into its parts: entries, counters, and consumer groups. The entries come in *nodes*,
//! each packed into one string (a listpack). `type_byte` is the object's type byte, which is higher for newer versions of Redis.
//!
//! The reader also keeps the bytes that it reads, as the object's *dump*. `reader.emit` passes on a decoded part, and `reader.omit`
//! records something that Outrigger cannot store.

use std::io::Read;

use super::input::{DecodeError, FileInput};
use super::object::{ObjectReader, parsed};
use super::parts::{EntryId, UnsupportedPart, ValuePart};
use crate::collections::rdb::packed::Unpacked;
use crate::collections::rdb::stream::{STREAM, STREAM_LISTPACKS_2, STREAM_LISTPACKS_3};

/// The stream types of Redis 8. Each has everything that the previous one has, plus what it is named after.
const STREAM_PRODUCERS: u8 = 26;
const STREAM_UNOWNED: u8 = 27;

/// The flags of an entry.
const DELETED: i64 = 1;
const SAME_FIELDS: i64 = 2;

/// A group's pending entries come before their owners, so they are held in memory, at 40 bytes each, until the owners are read.
const PENDING_MAX: usize = 4 * 1024 * 1024;

pub(super) fn is_stream(type_byte: u8) -> bool {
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
        let items = reader.unpack(Unpacked::listpack)?;
        entries(reader, base, items.iter())?;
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
fn entries<'a, R: Read>(
    reader: &mut ObjectReader<'_, R>,
    base: EntryId,
    mut items: impl ExactSizeIterator<Item = &'a [u8]>,
) -> Result<(), DecodeError> {
    if items.len() == 0 {
        return Ok(());
    }
    let mut next = || items.next().ok_or(DecodeError::Malformed);
    let (live, deleted, shared): (u32, u32, u32) = (parsed(next()?)?, parsed(next()?)?, parsed(next()?)?);
    let shared = (0..shared).map(|_| next()).collect::<Result<Vec<_>, _>>()?;
    next()?;
    for _ in 0..live.saturating_add(deleted) {
        // An entry has its own fields and values, or only values for the shared fields. Deleted entries are still stored.
        let (flags, millis, sequence): (i64, _, _) = (parsed(next()?)?, parsed(next()?)?, parsed(next()?)?);
        let mut fields = Vec::new();
        if flags & SAME_FIELDS == 0 {
            for _ in 0..parsed::<u32>(next()?)? {
                fields.extend([next()?.to_vec(), next()?.to_vec()]);
            }
        } else {
            for name in &shared {
                fields.extend([name.to_vec(), next()?.to_vec()]);
            }
        }
        // Skip the entry's count of items, which Redis uses for reading backward.
        next()?;
        if flags & DELETED == 0 {
            let id = EntryId(base.0.wrapping_add_signed(millis), base.1.wrapping_add_signed(sequence));
            reader.emit(ValuePart::Entry(id, fields))?;
        }
    }
    Ok(())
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
    let mut owners = Vec::new();
    for _ in 0..reader.input.number()? {
        let name = reader.input.string()?;
        // Skip when the consumer was last seen and, since Redis 7.2, last active: 8 bytes each.
        reader.input.bytes(if type_byte >= STREAM_LISTPACKS_3 { 16 } else { 8 })?;
        let count = reader.input.number()?;
        for _ in 0..count {
            let id = raw_id(reader.input.array()?);
            let index = pending.binary_search_by_key(&id, |entry| entry.id).ok();
            if let Some(entry) = index.and_then(|index| pending.get_mut(index)) {
                entry.owner = u32::try_from(owners.len()).ok();
            }
        }
        owners.extend((count > 0 && owners.len() < PENDING_MAX).then(|| name.clone()));
        reader.emit(ValuePart::Consumer(name))?;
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

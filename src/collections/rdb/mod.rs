//! Values in RDB, Redis' serialization format, for `DUMP` and `RESTORE`: one byte for the type (`type_byte` in the code), followed by the
//! object.
//!
//! This module writes the plain encodings, which Redis 4 and later read, and writes streams as Redis 7.2 does. It reads those, and also
//! the packed encodings of Redis 2.6 to 8 and Valkey 9.
//!
//! Ziplists, listpacks and intsets are those *packed* encodings: many elements in one string (`packed.rs`). `RawCollection::Flat` is
//! Outrigger's own encoding of a collection as a single value, a sequence of *cells*.

pub mod file;
mod input;
mod output;
mod packed;
mod stream;

use bytes::Bytes;

use self::input::RdbInput;
pub use self::input::Unreadable;
use self::output::{write_number, write_string};
use self::packed::Unpacked;
use self::stream::{STREAM, STREAM_LISTPACKS_2, STREAM_LISTPACKS_3};
use super::cells::Cells;
use super::stream::Stream;
use super::{Collection, Hash, List, RawCollection, Set, SortedSet};
use crate::types::ValueType;

// RDB's type bytes. `ZSET` is a sorted set with binary scores, and `ZSET_TEXT` one with scores as text. `EXPIRING` hashes have fields with
// expiry times.
const STRING: u8 = 0;
const LIST: u8 = 1;
const SET: u8 = 2;
const ZSET_TEXT: u8 = 3;
const HASH: u8 = 4;
const ZSET: u8 = 5;
const LIST_ZIPLIST: u8 = 10;
const SET_INTSET: u8 = 11;
const ZSET_ZIPLIST: u8 = 12;
const HASH_ZIPLIST: u8 = 13;
const LIST_QUICKLIST: u8 = 14;
const HASH_LISTPACK: u8 = 16;
const ZSET_LISTPACK: u8 = 17;
const LIST_QUICKLIST_2: u8 = 18;
const SET_LISTPACK: u8 = 20;
const HASH_EXPIRING_OF_VALKEY: u8 = 22;
const HASH_EXPIRING: u8 = 24;
const HASH_LISTPACK_EXPIRING: u8 = 25;

/// What a node of `LIST_QUICKLIST_2` holds.
const ONE_ELEMENT: usize = 1;
const ONE_LISTPACK: usize = 2;

/// Encodes a stored value as RDB. A collection must be flat, that is, without pages.
pub fn write(kind: impl Into<ValueType>, bytes: &Bytes) -> Vec<u8> {
    let kind: ValueType = kind.into();
    let mut out = Vec::with_capacity(bytes.len() + 16);
    out.push(match kind {
        ValueType::String => STRING,
        ValueType::Hash => HASH,
        ValueType::List => LIST,
        ValueType::Set => SET,
        ValueType::SortedSet => ZSET,
        ValueType::Stream => STREAM_LISTPACKS_3,
    });
    if kind == ValueType::String {
        write_string(bytes, &mut out);
        return out;
    }
    let cells = Cells::or_empty(bytes);
    if kind == ValueType::Stream {
        stream::write(&Stream(RawCollection::Flat(cells)), &mut out);
        return out;
    }
    write_number(super::count_flat_elements(kind, bytes) as u64, &mut out);
    if kind == ValueType::SortedSet {
        for (score, member) in SortedSet(RawCollection::Flat(cells)).entries() {
            write_string(member, &mut out);
            out.extend(score.to_le_bytes());
        }
    } else {
        cells.iter().for_each(|cell| write_string(cell, &mut out));
    }
    out
}

/// Whether the object is a stream in a form that can be read.
pub fn is_stream(object: &[u8]) -> bool {
    matches!(object, [STREAM | STREAM_LISTPACKS_2 | STREAM_LISTPACKS_3, ..])
}

/// Decodes the value in an object. `bytes_max` bounds time and memory, whatever lengths the object claims.
pub fn read(object: &[u8], bytes_max: usize) -> Result<(ValueType, Bytes), Unreadable> {
    read_within(object, bytes_max, usize::MAX)
}

/// Like [`read`], with a limit on the number of fields or members. Sorting short ones takes more memory than their bytes do.
pub(crate) fn read_within(object: &[u8], bytes_max: usize, names_max: usize) -> Result<(ValueType, Bytes), Unreadable> {
    let mut input = RdbInput(object);
    let [type_byte] = input.array()?;
    let kind = match type_byte {
        STRING => ValueType::String,
        HASH | HASH_ZIPLIST | HASH_LISTPACK | HASH_LISTPACK_EXPIRING => ValueType::Hash,
        HASH_EXPIRING | HASH_EXPIRING_OF_VALKEY => return Err(Unreadable::ExpiringFields),
        LIST | LIST_ZIPLIST | LIST_QUICKLIST | LIST_QUICKLIST_2 => ValueType::List,
        SET | SET_INTSET | SET_LISTPACK => ValueType::Set,
        ZSET | ZSET_TEXT | ZSET_ZIPLIST | ZSET_LISTPACK => ValueType::SortedSet,
        _ if is_stream(object) => ValueType::Stream,
        _ => return Err(Unreadable::OtherType),
    };
    let bytes = match kind {
        ValueType::String => input.string(bytes_max)?.into_owned().into(),
        ValueType::Stream => stream::read(type_byte, &mut input, bytes_max)?,
        _ => assemble(
            kind,
            type_byte,
            &unpack(type_byte, &mut input, Unpacked::with_limits(kind, bytes_max, names_max))?,
        )
        .ok_or(Unreadable::Malformed)?,
    };
    input.end()?;
    if bytes.len() > bytes_max { Err(Unreadable::TooLarge { bytes: bytes.len() }) } else { Ok((kind, bytes)) }
}

/// Reads all strings of a collection into `items`, whichever way they are packed.
fn unpack(type_byte: u8, input: &mut RdbInput<'_>, mut items: Unpacked) -> Result<Unpacked, Unreadable> {
    // The number of entries that follow. A collection that is packed into a single string has one.
    let count = match type_byte {
        HASH => input.length()?.saturating_mul(2),
        LIST | SET | ZSET | ZSET_TEXT | LIST_QUICKLIST | LIST_QUICKLIST_2 => input.length()?,
        // The listpack follows the earliest expiry time of the fields.
        HASH_LISTPACK_EXPIRING => input.take(size_of::<i64>()).map(|_| 1)?,
        _ => 1,
    };
    for _ in 0..count {
        let node = if type_byte == LIST_QUICKLIST_2 { Some(input.length()?) } else { None };
        let string = input.string(items.packed_bytes_max())?;
        match (type_byte, node) {
            (HASH | LIST | SET | ZSET | ZSET_TEXT, _) | (_, Some(ONE_ELEMENT)) => items.push(&string)?,
            (HASH_LISTPACK | SET_LISTPACK | ZSET_LISTPACK, _) | (_, Some(ONE_LISTPACK)) => items.listpack(&string)?,
            (HASH_ZIPLIST | LIST_ZIPLIST | LIST_QUICKLIST | ZSET_ZIPLIST, _) => items.ziplist(&string)?,
            (HASH_LISTPACK_EXPIRING, _) => items.listpack_with_times(&string)?,
            (SET_INTSET, _) => items.intset(&string)?,
            _ => return Err(Unreadable::Malformed),
        }
        // In a sorted set that is not packed, each member is followed by its score.
        match type_byte {
            ZSET => items.push(input.take(size_of::<f64>())?)?,
            ZSET_TEXT => items.push(input.score_text()?)?,
            _ => {}
        }
    }
    Ok(items)
}

/// Builds the stored value from the unpacked strings. `None` if they do not form a valid collection, or name a field or member twice.
fn assemble(kind: ValueType, type_byte: u8, items: &Unpacked) -> Option<Bytes> {
    let pairs = items.iter().step_by(2).zip(items.iter().skip(1).step_by(2));
    let score = |bytes: &[u8]| match type_byte {
        ZSET => bytes.try_into().ok().map(f64::from_le_bytes),
        _ => std::str::from_utf8(bytes).ok()?.parse().ok(),
    };
    // `width` is the number of strings per element. Duplicates collapse, so they show up as a wrong length below.
    let (bytes, width) = match kind {
        ValueType::String | ValueType::Stream => return None,
        ValueType::List => (List::default().spliced(0..0, items.iter()).bytes().clone(), 1),
        ValueType::Set => (Set::default().with(items.iter()).bytes().clone(), 1),
        ValueType::Hash => (Hash::default().with(pairs).bytes().clone(), 2),
        ValueType::SortedSet => {
            let entries: Option<Vec<_>> = pairs.map(|(member, bytes)| Some((score(bytes)?, member))).collect();
            (SortedSet::default().with(entries?).bytes().clone(), 2)
        }
    };
    (width * super::count_flat_elements(kind, &bytes) == items.iter().len() && super::check(kind, &bytes).is_ok())
        .then_some(bytes)
}

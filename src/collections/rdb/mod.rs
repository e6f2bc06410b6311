//! Values in RDB, Redis' serialization format, for `DUMP` and `RESTORE`: one byte for the type (`type_byte` in the code), followed by the
//! object.
//!
//! This module writes the plain encodings, which Redis 4 and later read, streams as Redis 7.2 does, and fields that expire as 7.4 does. `file/` reads those, and also
//! the packed encodings of Redis 2.6 to 8.8 and Valkey up to 9.1.
//!
//! Ziplists, listpacks and intsets are those *packed* encodings: many elements in one string (`packed.rs`). `RawCollection::Flat` is
//! Outrigger's own encoding of a collection as a single value, a sequence of *cells*.

pub mod file;
mod output;
mod packed;
mod stream;

use bytes::Bytes;

pub(crate) use self::file::value::read_within;
use self::output::{write_number, write_string};
use self::stream::STREAM_LISTPACKS_3;
use super::cells::Cells;
use super::stream::Stream;
use super::{Collection as _, FIELD_EXPIRY_MILLIS_MAX, Hash, RawCollection, SortedSet};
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

/// Why an object cannot be read as a value.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Unreadable {
    /// The checksum of the dump that contains the object is wrong.
    WrongChecksum,
    Malformed,
    /// An unsupported type, such as a module's.
    OtherType,
    /// Not returned any more: a hash whose fields have times to live can be read.
    ExpiringFields,
    /// The name of a stream's group or consumer is too long.
    LongName,
    /// The value exceeds the caller's size limit. `bytes` is the size that was found when reading stopped.
    TooLarge {
        bytes: usize,
    },
}

/// Encodes a stored value as RDB. A collection must be flat, that is, without pages.
pub fn write(kind: impl Into<ValueType>, bytes: &Bytes) -> Vec<u8> {
    let kind: ValueType = kind.into();
    let mut out = Vec::with_capacity(bytes.len() + 16);
    if kind == ValueType::Hash {
        write_hash(&Hash::flat(bytes), &mut out);
        return out;
    }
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

/// A hash with fields that expire is written as Redis 7.4 does: the earliest time, and before each field its own, counted from just
/// before that. A field that does not expire has 0.
fn write_hash(hash: &Hash, out: &mut Vec<u8>) {
    let expiry = |name| Some(hash.expiry(name)?.clamp(1, FIELD_EXPIRY_MILLIS_MAX));
    let earliest = hash.names().filter_map(expiry).min();
    out.push(if earliest.is_some() { HASH_EXPIRING } else { HASH });
    out.extend(earliest.into_iter().flat_map(i64::to_le_bytes));
    write_number(hash.len() as u64, out);
    for (name, value) in hash.pairs() {
        if let Some(earliest) = earliest {
            write_number(expiry(name).map_or(0, |time| time.abs_diff(earliest) + 1), out);
        }
        write_string(name, out);
        write_string(value, out);
    }
}

/// Whether the object is a stream in a form that can be read.
pub fn is_stream(object: &[u8]) -> bool {
    object.first().copied().is_some_and(file::streams::is_stream)
}

/// Decodes the value in an object. `bytes_max` bounds time and memory, whatever lengths the object claims.
pub fn read(object: &[u8], bytes_max: usize) -> Result<(ValueType, Bytes), Unreadable> {
    read_within(object, bytes_max, usize::MAX)
}

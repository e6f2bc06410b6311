//! Reads whole files in RDB, Redis' snapshot format, and the output of `DUMP` of any size, in bounded memory. Supports Redis 2.6 to 8.8
//! and Valkey up to 9.1.
//!
//! ```text
//!   "REDIS0011" or "VALKEY080" │ entries: an opcode and its operands, or a type, a key and an object │ 0xff │ CRC-64
//! ```
//!
//! - An *object* is one value in Redis' encoding. Its *type byte* says which kind of value and which encoding it is.
//! - A *dump* is what `DUMP` returns: the type byte, the object, the RDB version and a checksum.
//! - A *part* is one element of an object, such as a field of a hash (`parts.rs`).
//!
//! The reader passes the parts to a callback, so it can also parse objects that no node can store. `value.rs` builds a value of them.

mod input;
mod object;
mod parts;
pub(super) mod streams;
pub(super) mod value;

use std::io::Read;
use std::ops::ControlFlow;

use crc::{CRC_64_REDIS, Crc, Table};

pub use self::input::DecodeError;
use self::input::FileInput;
use self::object::{ObjectReader, PartTimes};
pub use self::parts::{EntryId, TimedPart, UnsupportedPart, ValuePart};

/// The checksum of files and of dumps.
pub static CHECKSUM: Crc<u64, Table<16>> = Crc::<u64, Table<16>>::new(&CRC_64_REDIS);
/// The first version whose files end with a checksum.
pub const CHECKSUM_VERSION_MIN: u16 = 5;
/// The highest RDB version that the dumps made here are marked with: that of Redis 7.2.
const DUMP_VERSION_MAX: u16 = 11;

// The opcodes with which a file's entries begin.

/// No type comes near this. What lies above is an opcode, which no key follows.
const OPCODE_MIN: u8 = 64;
/// Redis Enterprise's notes of when a key was last used, and of its slot.
const RAM_LRU: u8 = 107;
const SLOT_NUMBER: u8 = 121;
/// In Valkey's files, 243 has another meaning, and only a cluster writes it.
const KEY_METADATA: u8 = 243;
const SLOT_INFO: u8 = 244;
const FUNCTIONS: u8 = 245;
const MODULE_DATA: u8 = 247;
const IDLE_TIME: u8 = 248;
const FREQUENCY: u8 = 249;
const PROPERTY: u8 = 250;
const TABLE_SIZES: u8 = 251;
const EXPIRY_MILLIS: u8 = 252;
const EXPIRY_SECONDS: u8 = 253;
const SELECT: u8 = 254;
pub const END_OF_FILE: u8 = 255;

/// How an object is encoded: its type, and the version of the file or dump.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ObjectForm {
    type_byte: u8,
    version: u16,
}

/// What is known of an object once it is read.
#[derive(Debug, Default)]
pub struct DecodedObject {
    /// The most serious kind of data that was left out of the object, if any was.
    pub omission: Option<UnsupportedPart>,
    /// The object as a dump for `RESTORE`, unless that would be too long.
    pub dump: Option<Vec<u8>>,
}

#[derive(Debug, PartialEq, Eq)]
pub enum FileEntry {
    /// A key, whose object has to be read next. `expires_at` is in Unix milliseconds.
    Key {
        database: u64,
        key: Vec<u8>,
        expires_at: Option<i64>,
        form: ObjectForm,
    },
    /// A library of functions.
    Functions,
    /// Data that a module keeps apart from keys, such as the definitions of indexes.
    ModuleData,
    End,
}

/// What a file says of where it comes from.
#[derive(Debug, Default, Clone, Copy)]
#[non_exhaustive]
pub struct FileOrigin {
    /// In Unix seconds.
    pub created_at: Option<i64>,
    /// It is the first of the files that make up an append-only file.
    pub is_aof_base: bool,
    /// A member of a Redis Cluster wrote it. Older servers do not say so.
    pub is_of_cluster: bool,
}

pub struct RdbReader<R> {
    origin: FileOrigin,
    input: FileInput<R>,
    version: u16,
    database: u64,
    has_key_metadata: bool,
}

impl<R: Read> RdbReader<R> {
    /// A reader for input that begins with an object, and has no file header.
    pub fn new(reader: R) -> Self {
        let origin = FileOrigin::default();
        Self { origin, input: FileInput::new(reader), version: 0, database: 0, has_key_metadata: false }
    }

    /// Reads the header of a file. None if there is no such header.
    pub fn of_file(reader: R) -> Option<Self> {
        let mut this = Self::new(reader);
        let header = this.input.array::<9>().ok()?;
        this.version = object::parsed(header.strip_prefix(b"REDIS").or(header.strip_prefix(b"VALKEY"))?).ok()?;
        Some(this)
    }

    pub fn version(&self) -> u16 {
        self.version
    }

    /// According to the entries that were read so far.
    pub fn origin(&self) -> FileOrigin {
        self.origin
    }

    /// How many bytes were read.
    pub fn offset(&self) -> u64 {
        self.input.offset
    }

    pub fn next_entry(&mut self) -> Result<FileEntry, DecodeError> {
        let (input, mut expires_at) = (&mut self.input, None);
        loop {
            match input.array()? {
                [END_OF_FILE] => return Ok(FileEntry::End),
                [SELECT] => self.database = input.number()?,
                [EXPIRY_SECONDS] => expires_at = Some(i64::from(u32::from_le_bytes(input.array()?)) * 1000),
                [EXPIRY_MILLIS] => expires_at = Some(input.millis()?),
                [TABLE_SIZES] => input.skip_numbers(2)?,
                [PROPERTY] => match (input.string()?.as_slice(), input.string()?) {
                    (b"ctime", seconds) => self.origin.created_at = object::parsed(&seconds).ok(),
                    (b"aof-base", flag) => self.origin.is_aof_base = flag == b"1",
                    (b"slot-info", _) => self.origin.is_of_cluster = true,
                    _ => {}
                },
                [FREQUENCY] => _ = input.array::<1>()?,
                [IDLE_TIME | RAM_LRU | SLOT_NUMBER] => input.skip_numbers(1)?,
                [MODULE_DATA] => {
                    // The module's id.
                    input.number()?;
                    return input.skip_module_values().map(|()| FileEntry::ModuleData);
                }
                [FUNCTIONS] => return input.string().map(|_| FileEntry::Functions),
                [SLOT_INFO] => {
                    input.skip_numbers(3)?;
                    self.origin.is_of_cluster = true;
                }
                [KEY_METADATA] if self.version < object::VALKEY_VERSION_MIN => {
                    input.skip_key_metadata()?;
                    self.has_key_metadata = true;
                }
                [opcode @ OPCODE_MIN..=u8::MAX] => return Err(DecodeError::UnknownType(opcode)),
                [type_byte] => {
                    input.longest_skipped_bytes = 0;
                    let (key, form) = (input.string()?, ObjectForm { type_byte, version: self.version });
                    return Ok(FileEntry::Key { database: self.database, key, expires_at, form });
                }
            }
        }
    }

    /// [`Self::read_timed_object`] for a `sink` that takes no times. If fields have any, that is an omission.
    pub fn read_object(
        &mut self,
        form: ObjectForm,
        dump_bytes_max: usize,
        sink: &mut dyn FnMut(ValuePart) -> ControlFlow<()>,
    ) -> Result<DecodedObject, DecodeError> {
        without_times(sink, |sink| self.read_timed_object(form, dump_bytes_max, sink))
    }

    /// Passes the parts of the next object to `sink`. Also keeps the object as a dump, if it has at most `dump_bytes_max` bytes.
    pub fn read_timed_object(
        &mut self,
        ObjectForm { type_byte, version }: ObjectForm,
        dump_bytes_max: usize,
        sink: &mut dyn FnMut(TimedPart) -> ControlFlow<()>,
    ) -> Result<DecodedObject, DecodeError> {
        // For the dump, the input records the bytes that it reads. A newer stream is recorded in the format of Redis 7.2, with that type.
        self.input.recorded = (dump_bytes_max > 0).then(|| vec![streams::dump_type_byte(type_byte)]);
        self.input.recorded_bytes_max = dump_bytes_max;
        let omission = std::mem::take(&mut self.has_key_metadata).then_some(UnsupportedPart::KeyMetadata);
        let sink = &mut |part, times: PartTimes| sink(TimedPart { part, expires_at: times.expires_at });
        let mut reader = ObjectReader { input: &mut self.input, sink, omission };
        if streams::is_stream(type_byte) {
            streams::read(&mut reader, type_byte)?;
        } else {
            reader.object(type_byte, version)?;
        }
        let mut omission = reader.omission;
        if self.input.longest_skipped_bytes > 0 {
            // A string was too long to be read. The greater omission is the more serious one.
            omission = omission.max(Some(UnsupportedPart::HugeElement(self.input.longest_skipped_bytes)));
        }
        let mut dump = self.input.recorded.take();
        if let Some(dump) = &mut dump {
            dump.extend(version.min(DUMP_VERSION_MAX).to_le_bytes());
            dump.extend(CHECKSUM.checksum(dump).to_le_bytes());
        }
        Ok(DecodedObject { omission, dump })
    }
}

fn without_times(
    sink: &mut dyn FnMut(ValuePart) -> ControlFlow<()>,
    read: impl FnOnce(&mut dyn FnMut(TimedPart) -> ControlFlow<()>) -> Result<DecodedObject, DecodeError>,
) -> Result<DecodedObject, DecodeError> {
    let mut has_times = false;
    let decoded = read(&mut |TimedPart { part, expires_at }| {
        has_times |= expires_at.is_some();
        sink(part)
    })?;
    Ok(DecodedObject {
        omission: decoded.omission.max(has_times.then_some(UnsupportedPart::ExpiringFields)),
        ..decoded
    })
}

/// [`RdbReader::read_object`] for the output of `DUMP`.
pub fn read_dump(
    dump: &[u8],
    dump_bytes_max: usize,
    sink: &mut dyn FnMut(ValuePart) -> ControlFlow<()>,
) -> Result<DecodedObject, DecodeError> {
    without_times(sink, |sink| read_timed_dump(dump, dump_bytes_max, sink))
}

/// [`RdbReader::read_timed_object`] for the output of `DUMP`.
pub fn read_timed_dump(
    dump: &[u8],
    dump_bytes_max: usize,
    sink: &mut dyn FnMut(TimedPart) -> ControlFlow<()>,
) -> Result<DecodedObject, DecodeError> {
    let (checksummed, checksum) = dump.split_last_chunk().ok_or(DecodeError::Truncated)?;
    let (object, version) = checksummed.split_last_chunk().ok_or(DecodeError::Truncated)?;
    if CHECKSUM.checksum(checksummed) != u64::from_le_bytes(*checksum) {
        return Err(DecodeError::Malformed);
    }
    let mut reader = RdbReader::new(object);
    let [mut type_byte] = reader.input.array()?;
    if type_byte == KEY_METADATA {
        reader.input.skip_key_metadata()?;
        reader.has_key_metadata = true;
        [type_byte] = reader.input.array()?;
    }
    let form = ObjectForm { type_byte, version: u16::from_le_bytes(*version) };
    let decoded = reader.read_timed_object(form, dump_bytes_max, sink)?;
    if reader.offset() == object.len() as u64 { Ok(decoded) } else { Err(DecodeError::Malformed) }
}

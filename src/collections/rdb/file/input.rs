//! Reads the lengths and strings of RDB, Redis' snapshot format, from a reader, with a limit on how much is held in memory.

use std::io::{self, Read};

use crate::types::VALUE_BYTES_LIMIT;

/// The longest string that is read: the largest value, plus 1 MiB. RDB packs the elements of a list or a stream into strings, and such a
/// string is a little longer than its content even if it holds only one element.
const STRING_BYTES_MAX: u64 = VALUE_BYTES_LIMIT as u64 + 1024 * 1024;

/// Why the input cannot be parsed any further.
#[derive(Debug, thiserror::Error)]
pub enum DecodeError {
    #[error("it ends too early")]
    Truncated,
    #[error("it is malformed")]
    Malformed,
    #[error("it has an entry of type {0}, which this version does not know")]
    UnknownType(u8),
    /// The consumer of the parsed values has asked to stop.
    #[error("nobody takes what is read")]
    Abandoned,
    #[error("{0}")]
    Io(io::Error),
}

impl From<io::Error> for DecodeError {
    fn from(error: io::Error) -> Self {
        if error.kind() == io::ErrorKind::UnexpectedEof { Self::Truncated } else { Self::Io(error) }
    }
}

impl From<crate::collections::rdb::Unreadable> for DecodeError {
    fn from(_: crate::collections::rdb::Unreadable) -> Self {
        Self::Malformed
    }
}

/// A reader that counts its bytes, and can keep a copy of them. From that copy the caller builds an object's dump, as `DUMP` returns it.
pub(super) struct FileInput<R> {
    reader: R,
    /// How many bytes were read.
    pub(super) offset: u64,
    /// The copy of the bytes read since the caller set this to `Some`. It becomes `None` if it would grow past `recorded_bytes_max`.
    pub(super) recorded: Option<Vec<u8>>,
    pub(super) recorded_bytes_max: usize,
    /// The length of the longest string that was skipped for being too long.
    pub(super) longest_skipped_bytes: u64,
    /// How many more bytes all strings together may unpack to. One that exceeds this counts as too long.
    pub(super) string_bytes_left: u64,
}

impl<R: Read> FileInput<R> {
    pub(super) fn new(reader: R) -> Self {
        Self {
            reader,
            offset: 0,
            recorded: None,
            recorded_bytes_max: 0,
            longest_skipped_bytes: 0,
            string_bytes_left: u64::MAX,
        }
    }

    /// Accounts for bytes that were just read: advances the offset, and appends them to `recorded`.
    fn account_for(&mut self, bytes: &[u8]) {
        self.offset += bytes.len() as u64;
        match &mut self.recorded {
            Some(recorded) if recorded.len() + bytes.len() <= self.recorded_bytes_max => {
                recorded.extend_from_slice(bytes);
            }
            _ => self.recorded = None,
        }
    }

    /// Runs `read` without adding the bytes that it reads to `recorded`.
    pub(super) fn without_recording<T>(&mut self, read: impl FnOnce(&mut Self) -> T) -> T {
        let recorded = self.recorded.take();
        let read = read(self);
        self.recorded = recorded;
        read
    }

    pub(super) fn array<const N: usize>(&mut self) -> Result<[u8; N], DecodeError> {
        let mut bytes = [0; N];
        self.reader.read_exact(&mut bytes)?;
        self.account_for(&bytes);
        Ok(bytes)
    }

    /// The caller has to bound `length`.
    pub(super) fn bytes(&mut self, length: usize) -> Result<Vec<u8>, DecodeError> {
        let mut bytes = vec![0; length];
        self.reader.read_exact(&mut bytes)?;
        self.account_for(&bytes);
        Ok(bytes)
    }

    pub(super) fn millis(&mut self) -> Result<i64, DecodeError> {
        self.array().map(i64::from_le_bytes)
    }

    pub(super) fn number(&mut self) -> Result<u64, DecodeError> {
        let [first] = self.array()?;
        self.number_from(first)
    }

    /// An RDB length. Its first byte says whether it has 6, 14, 32 or 64 bits.
    fn number_from(&mut self, first: u8) -> Result<u64, DecodeError> {
        match first {
            ..0x40 => Ok(first.into()),
            0x40..0x80 => self.array().map(|[low]| u16::from_be_bytes([first & 0x3f, low]).into()),
            0x80 => self.array().map(|bytes| u32::from_be_bytes(bytes).into()),
            0x81 => self.array().map(u64::from_be_bytes),
            _ => Err(DecodeError::Malformed),
        }
    }

    pub(super) fn skip_numbers(&mut self, count: usize) -> Result<(), DecodeError> {
        (0..count).try_for_each(|_| self.number().map(drop))
    }

    /// Reads a string. The result is empty if the string is skipped for being too long.
    pub(super) fn string(&mut self) -> Result<Vec<u8>, DecodeError> {
        let digits = |number: i32| number.to_string().into_bytes();
        // 0xc0 to 0xc2 mark an integer of 1, 2 or 4 bytes, and 0xc3 a compressed string. Anything else begins a plain string's length.
        let (stored, unpacked) = match self.array()? {
            [0xc0] => return self.array().map(|bytes| digits(i8::from_le_bytes(bytes).into())),
            [0xc1] => return self.array().map(|bytes| digits(i16::from_le_bytes(bytes).into())),
            [0xc2] => return self.array().map(|bytes| digits(i32::from_le_bytes(bytes))),
            [0xc3] => (self.number()?, Some(self.number()?)),
            [first] => (self.number_from(first)?, None),
        };
        let longest = stored.max(unpacked.unwrap_or(0));
        if longest > STRING_BYTES_MAX.min(self.string_bytes_left) {
            if io::copy(&mut self.reader.by_ref().take(stored), &mut io::sink())? < stored {
                return Err(DecodeError::Truncated);
            }
            (self.offset, self.recorded, self.longest_skipped_bytes) =
                (self.offset + stored, None, self.longest_skipped_bytes.max(longest));
            return Ok(Vec::new());
        }
        self.string_bytes_left -= longest;
        let bytes = self.bytes(stored as usize)?;
        match unpacked {
            Some(length) => decompress(&bytes, length as usize).ok_or(DecodeError::Malformed),
            None => Ok(bytes),
        }
    }

    /// Skips what a module has saved: values that each begin with their type.
    pub(super) fn skip_module_values(&mut self) -> Result<(), DecodeError> {
        loop {
            // The types: end, signed and unsigned integer, float, double, string.
            match self.number()? {
                0 => return Ok(()),
                1 | 2 => self.skip_numbers(1)?,
                3 => _ = self.array::<4>()?,
                4 => _ = self.array::<8>()?,
                5 => _ = self.string()?,
                _ => return Err(DecodeError::Malformed),
            }
        }
    }

    /// Skips the metadata that Redis modules have attached to a key.
    pub(super) fn skip_key_metadata(&mut self) -> Result<(), DecodeError> {
        (0..self.number()?).try_for_each(|_| self.array::<4>().and_then(|_| self.skip_module_values()))
    }
}

/// Decompresses LZF, which Redis uses for longer strings. It consists of literal bytes and back-references.
fn decompress(mut compressed: &[u8], length: usize) -> Option<Vec<u8>> {
    let mut bytes = Vec::with_capacity(length);
    while let Some((&control, rest)) = compressed.split_first() {
        let control = usize::from(control);
        // A control byte below 0x20 is followed by `control + 1` literal bytes. Any other begins a back-reference.
        if control < 0x20 {
            let (plain, rest) = rest.split_at_checked(control + 1)?;
            bytes.extend_from_slice(plain);
            compressed = rest;
        } else {
            // The top 3 bits are the length less 2; if they are 7, a further byte adds to it. 13 bits give the distance less 1.
            let (more, rest) = if control >> 5 == 7 { rest.split_first()? } else { (&0, rest) };
            let (low, rest) = rest.split_first()?;
            let back = ((control & 0x1f) << 8 | usize::from(*low)) + 1;
            let from = bytes.len().checked_sub(back)?;
            for index in from..from + (control >> 5) + usize::from(*more) + 2 {
                // A back-reference may overlap the bytes that it produces.
                bytes.push(*bytes.get(index)?);
            }
            compressed = rest;
        }
        if bytes.len() > length {
            return None;
        }
    }
    (bytes.len() == length).then_some(bytes)
}

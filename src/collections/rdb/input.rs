//! Reads the lengths, integers and strings of RDB, Redis' serialization format, from a slice.

use std::borrow::Cow;

/// Why an object cannot be read as a value.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Unreadable {
    /// The checksum of the dump that contains the object is wrong.
    WrongChecksum,
    Malformed,
    /// An unsupported type, such as a module's.
    OtherType,
    /// A hash whose fields have times to live.
    ExpiringFields,
    /// The name of a stream's group or consumer is too long.
    LongName,
    /// The value exceeds the caller's size limit. `bytes` is the size that was found when reading stopped.
    TooLarge {
        bytes: usize,
    },
}

/// What is still to be read.
pub(super) struct RdbInput<'a>(pub(super) &'a [u8]);

impl<'a> RdbInput<'a> {
    pub(super) fn take(&mut self, length: usize) -> Result<&'a [u8], Unreadable> {
        self.0.split_off(..length).ok_or(Unreadable::Malformed)
    }

    pub(super) fn array<const N: usize>(&mut self) -> Result<[u8; N], Unreadable> {
        self.take(N)?.try_into().map_err(|_| Unreadable::Malformed)
    }

    /// Fails if any input is left.
    pub(super) fn end(&self) -> Result<(), Unreadable> {
        if self.0.is_empty() { Ok(()) } else { Err(Unreadable::Malformed) }
    }

    /// Reads a signed little-endian integer of `width` bytes.
    pub(super) fn integer(&mut self, width: usize) -> Result<i64, Unreadable> {
        let bytes = self.take(width)?;
        let sign = -i64::from(matches!(bytes, [.., 0x80..=0xff]));
        Ok(bytes.iter().rfold(sign, |number, byte| number << 8 | i64::from(*byte)))
    }

    /// Reads the low byte of a two-byte number, and combines it with `high`, which has already been read.
    pub(super) fn u16_with_high_byte(&mut self, high: u8) -> Result<u16, Unreadable> {
        self.array().map(|[low]| u16::from_be_bytes([high, low]))
    }

    /// The first byte says whether the length has 6, 14, 32 or 64 bits.
    pub(super) fn length(&mut self) -> Result<usize, Unreadable> {
        match self.array()? {
            [short @ ..0x40] => Ok(short.into()),
            [high @ 0x40..0x80] => self.u16_with_high_byte(high & 0x3f).map(usize::from),
            [0x80] => Ok(u32::from_be_bytes(self.array()?) as usize),
            [0x81] => usize::try_from(u64::from_be_bytes(self.array()?)).map_err(|_| Unreadable::Malformed),
            _ => Err(Unreadable::Malformed),
        }
    }

    /// A length-prefixed string.
    pub(super) fn length_prefixed(&mut self) -> Result<&'a [u8], Unreadable> {
        self.length().and_then(|length| self.take(length))
    }

    /// A string that is plain, encoded as an integer, or compressed. A compressed one may expand to at most `bytes_max`.
    pub(super) fn string(&mut self, bytes_max: usize) -> Result<Cow<'a, [u8]>, Unreadable> {
        // 0xc0 to 0xc2 mark an integer of 1, 2 or 4 bytes, and 0xc3 a compressed string.
        let [tag @ 0xc0..=0xc3, rest @ ..] = self.0 else { return self.length_prefixed().map(Cow::Borrowed) };
        self.0 = rest;
        if *tag < 0xc3 {
            return Ok(self.integer(1 << (tag & 3))?.to_string().into_bytes().into());
        }
        // The compressed length, then the uncompressed length, then the compressed bytes.
        let (compressed, bytes) = (self.length()?, self.length()?);
        let compressed = self.take(compressed)?;
        if bytes > bytes_max {
            return Err(Unreadable::TooLarge { bytes });
        }
        decompress(compressed, bytes).map(Cow::Owned).ok_or(Unreadable::Malformed)
    }

    /// A score as text, as Redis wrote it before version 4.
    pub(super) fn score_text(&mut self) -> Result<&'a [u8], Unreadable> {
        // Three lengths are special: they stand for NaN and the infinities.
        match self.array()? {
            [253] => Err(Unreadable::Malformed),
            [254] => Ok(b"inf"),
            [255] => Ok(b"-inf"),
            [length] => self.take(length.into()),
        }
    }
}

/// Decompresses LZF, which Redis uses for longer strings. It consists of literal bytes and back-references.
pub(super) fn decompress(mut compressed: &[u8], length: usize) -> Option<Vec<u8>> {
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

//! The forms in which Redis packs small collections into one string: listpack, ziplist and intset.

use std::io::Write as _;

use super::input::{RdbInput, Unreadable};
use crate::collections::cells::CELL_OVERHEAD_BYTES;

/// The last byte of a listpack or a ziplist.
const END: u8 = 0xff;

/// The strings of an object, in their order.
pub(super) struct Unpacked {
    bytes: Vec<u8>,
    /// Where each begins, and where the last one ends.
    bounds: Vec<usize>,
    bytes_max: usize,
}

impl Unpacked {
    pub(super) fn within(bytes_max: usize) -> Self {
        Self { bytes: Vec::new(), bounds: vec![0], bytes_max }
    }

    pub(super) fn iter(&self) -> impl ExactSizeIterator<Item = &[u8]> + Clone {
        self.bounds.array_windows().map(|&[start, end]| self.bytes.get(start..end).unwrap_or_default())
    }

    pub(super) fn push(&mut self, item: &[u8]) -> Result<(), Unreadable> {
        self.bytes.extend_from_slice(item);
        self.end_item()
    }

    fn push_integer(&mut self, number: i64) -> Result<(), Unreadable> {
        // Writing into memory cannot fail.
        let _ = write!(self.bytes, "{number}");
        self.end_item()
    }

    fn end_item(&mut self) -> Result<(), Unreadable> {
        self.bounds.push(self.bytes.len());
        let bytes = self.bytes.len() + CELL_OVERHEAD_BYTES * self.bounds.len();
        if bytes > self.bytes_max { Err(Unreadable::TooLarge { bytes }) } else { Ok(()) }
    }

    pub(super) fn listpack(&mut self, packed: &[u8]) -> Result<(), Unreadable> {
        let mut input = entries_of(packed, 2)?;
        loop {
            let before = input.0.len();
            match input.array()? {
                [END] => return input.end(),
                [small @ ..0x80] => self.push_integer(small.into()),
                [short @ 0x80..0xc0] => self.push(input.take((short & 0x3f).into())?),
                // 13 bits, the first of them the sign.
                [high @ 0xc0..0xe0] => self.push_integer((input.below(high)?.cast_signed() << 3 >> 3).into()),
                [high @ 0xe0..0xf0] => {
                    self.push(input.below(high & 0x0f).and_then(|length| input.take(length.into()))?)
                }
                [0xf0] => self.push(input.array().and_then(|length| input.take(u32::from_le_bytes(length) as usize))?),
                [form @ 0xf1..=0xf3] => self.push_integer(input.integer(usize::from(form & 3) + 1)?),
                [0xf4] => self.push_integer(input.integer(8)?),
                _ => Err(Unreadable::Malformed),
            }?;
            // The entry's length follows, for reading backward. It takes another byte from each of these on.
            let length = before - input.0.len();
            input.take([0, 128, 16_383, 2_097_151, 268_435_455].partition_point(|from| *from <= length))?;
        }
    }

    pub(super) fn ziplist(&mut self, packed: &[u8]) -> Result<(), Unreadable> {
        let mut input = entries_of(packed, 6)?;
        loop {
            // The length of the entry before.
            match input.array()? {
                [END] => return input.end(),
                [0xfe] => _ = input.take(4)?,
                _ => {}
            }
            if let [..0xc0, ..] = input.0 {
                self.push(input.plain()?)?;
                continue;
            }
            self.push_integer(match input.array()? {
                [0xfe] => input.integer(1)?,
                [0xc0] => input.integer(2)?,
                [0xf0] => input.integer(3)?,
                [0xd0] => input.integer(4)?,
                [0xe0] => input.integer(8)?,
                [small @ 0xf1..=0xfd] => (small - 0xf1).into(),
                _ => return Err(Unreadable::Malformed),
            })?;
        }
    }

    pub(super) fn intset(&mut self, packed: &[u8]) -> Result<(), Unreadable> {
        let mut input = RdbInput(packed);
        let [width @ (2 | 4 | 8), 0, 0, 0] = input.array()? else { return Err(Unreadable::Malformed) };
        for _ in 0..input.integer(4)? {
            self.push_integer(input.integer(width.into())?)?;
        }
        input.end()
    }
}

/// What follows the length of the whole, and `more` bytes of header.
fn entries_of(packed: &[u8], more: usize) -> Result<RdbInput<'_>, Unreadable> {
    let mut input = RdbInput(packed);
    if u32::from_le_bytes(input.array()?) as usize != packed.len() {
        return Err(Unreadable::Malformed);
    }
    input.take(more)?;
    Ok(input)
}

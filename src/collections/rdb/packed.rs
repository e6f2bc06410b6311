//! Unpacks the forms in which Redis' dumps hold a small collection as one string: the listpack, its predecessor the ziplist, and the
//! intset, an array of integers. In the first two, each item begins with a tag that says its type and size.

use std::io::Write as _;

use super::input::{RdbInput, Unreadable};
use crate::collections::cells::CELL_OVERHEAD_BYTES;
use crate::types::ValueType;

/// The last byte of a listpack or a ziplist.
const END: u8 = 0xff;

/// An item takes up to this many times as much in a dump as in a stored collection. The worst case is a score: it is stored in eight
/// bytes, but dumped as text.
const TEXT_EXPANSION_MAX: usize = 3;
/// More than the header and the end of any packed form take.
const PACKED_OVERHEAD_BYTES: usize = 16;

/// The items of a dumped collection, each as a string, in their order.
pub(super) struct Unpacked {
    bytes: Vec<u8>,
    /// The offset at which each string begins, and at which the last one ends.
    bounds: Vec<u32>,
    kind: ValueType,
    /// The size that the items so far would have as a stored collection.
    stored_bytes: usize,
    bytes_max: usize,
    items_max: usize,
}

impl Unpacked {
    /// An empty list that refuses to grow beyond `bytes_max` as a stored collection, or beyond `names_max` fields or members.
    pub(super) fn with_limits(kind: ValueType, bytes_max: usize, names_max: usize) -> Self {
        let items_max = match kind {
            ValueType::Set => names_max,
            ValueType::Hash | ValueType::SortedSet => names_max.saturating_mul(2),
            ValueType::List | ValueType::Stream | ValueType::String => usize::MAX,
        };
        Self { bytes: Vec::new(), bounds: vec![0], kind, stored_bytes: 0, bytes_max, items_max }
    }

    /// An empty list that is limited only by its size.
    pub(super) fn with_size_limit(bytes_max: usize) -> Self {
        Self::with_limits(ValueType::List, bytes_max, usize::MAX)
    }

    /// The largest listpack, ziplist or intset that may still be read. This only bounds the memory for reading it, so it is generous: it
    /// assumes the worst expansion, for the items so far and for the new ones. `end_item` checks the exact limit.
    pub(super) fn packed_bytes_max(&self) -> usize {
        let free_bytes = self.bytes_max.saturating_sub(self.stored_bytes_by_text_length());
        free_bytes.saturating_mul(TEXT_EXPANSION_MAX).saturating_add(PACKED_OVERHEAD_BYTES)
    }

    /// An estimate of the stored size from the length of the text alone. It exceeds `stored_bytes` only if scores have absurdly long
    /// texts, and then it keeps those from filling the memory.
    fn stored_bytes_by_text_length(&self) -> usize {
        self.bytes.len() / TEXT_EXPANSION_MAX
    }

    pub(super) fn iter(&self) -> impl ExactSizeIterator<Item = &[u8]> + Clone {
        self.bounds
            .array_windows()
            .map(|&[start, end]| self.bytes.get(start as usize..end as usize).unwrap_or_default())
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

    /// Ends the string that was just appended, and checks the limits.
    fn end_item(&mut self) -> Result<(), Unreadable> {
        // `bounds` has one more entry than there are finished items, so its length counts the new item too.
        let item_count = self.bounds.len();
        let item_start = self.bounds.last().map_or(0, |start| *start as usize);
        // A sorted set's items alternate between member and score. A score is stored in eight bytes, however long its text is.
        let is_score = self.kind == ValueType::SortedSet && item_count.is_multiple_of(2);
        self.stored_bytes +=
            if is_score { size_of::<f64>() } else { self.bytes.len() - item_start + CELL_OVERHEAD_BYTES };
        let bytes = self.stored_bytes.max(self.stored_bytes_by_text_length());
        let too_large = Unreadable::TooLarge { bytes };
        if bytes > self.bytes_max || item_count > self.items_max {
            return Err(too_large);
        }
        self.bounds.push(u32::try_from(self.bytes.len()).map_err(|_| too_large)?);
        Ok(())
    }

    /// Appends the items of a listpack, integers as decimal text. Each is a tag, the data, and the length of those two.
    pub(super) fn listpack(&mut self, packed: &[u8]) -> Result<(), Unreadable> {
        // The rest of the header is the number of items.
        let mut input = entries_of(packed, 2)?;
        loop {
            let unread_before = input.0.len();
            match input.array()? {
                [END] => return input.end(),
                // A 7-bit integer.
                [tag @ ..0x80] => self.push_integer(tag.into()),
                // A string with a 6-bit length.
                [tag @ 0x80..0xc0] => self.push(input.take((tag & 0x3f).into())?),
                // A 13-bit integer. The shifts remove the tag's 3 high bits, and extend the sign.
                [tag @ 0xc0..0xe0] => {
                    self.push_integer((input.u16_with_high_byte(tag)?.cast_signed() << 3 >> 3).into())
                }
                // A string with a 12-bit length.
                [tag @ 0xe0..0xf0] => {
                    let length = input.u16_with_high_byte(tag & 0x0f)?;
                    self.push(input.take(length.into())?)
                }
                // A string with a 32-bit length.
                [0xf0] => {
                    let length = u32::from_le_bytes(input.array()?);
                    self.push(input.take(length as usize)?)
                }
                // Integers of 2, 3, 4 and 8 bytes.
                [0xf1] => self.push_integer(input.integer(2)?),
                [0xf2] => self.push_integer(input.integer(3)?),
                [0xf3] => self.push_integer(input.integer(4)?),
                [0xf4] => self.push_integer(input.integer(8)?),
                _ => Err(Unreadable::Malformed),
            }?;
            let entry_length = unread_before - input.0.len();
            skip_back_length(&mut input, entry_length)?;
        }
    }

    /// Reads the listpack of a hash in which a field has ever had a time to live: triples of field, value and time. A time of 0 means
    /// none.
    pub(super) fn listpack_with_times(&mut self, packed: &[u8]) -> Result<(), Unreadable> {
        let mut all = Self::with_size_limit(self.bytes_max.saturating_mul(2));
        all.listpack(packed)?;
        if !all.iter().len().is_multiple_of(3) {
            return Err(Unreadable::Malformed);
        }
        for (index, item) in all.iter().enumerate() {
            let is_time = index % 3 == 2;
            if !is_time {
                self.push(item)?;
            } else if item != b"0" {
                return Err(Unreadable::ExpiringFields);
            }
        }
        Ok(())
    }

    /// Appends the items of a ziplist. Each is the previous item's length, a tag and the data. A tag below 0xc0 begins a string. The
    /// others give an integer's width, or hold a number from 0 to 12 themselves.
    pub(super) fn ziplist(&mut self, packed: &[u8]) -> Result<(), Unreadable> {
        // The rest of the header is the offset of the last item (4 bytes) and the number of items (2).
        let mut input = entries_of(packed, 6)?;
        loop {
            // Skip the length of the previous entry: one byte, or 0xfe and four more.
            match input.array()? {
                [END] => return input.end(),
                [0xfe] => _ = input.take(4)?,
                _ => {}
            }
            // A string's tag and length are encoded like a length elsewhere in a dump.
            if let [..0xc0, ..] = input.0 {
                self.push(input.length_prefixed()?)?;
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

    /// Appends the integers of an intset: their width and their count, in four bytes each, and then the integers.
    pub(super) fn intset(&mut self, packed: &[u8]) -> Result<(), Unreadable> {
        let mut input = RdbInput(packed);
        let [width @ (2 | 4 | 8), 0, 0, 0] = input.array()? else { return Err(Unreadable::Malformed) };
        for _ in 0..input.integer(4)? {
            self.push_integer(input.integer(width.into())?)?;
        }
        input.end()
    }
}

/// Skips the length that ends a listpack's entry, for reading backward. It takes one byte for every seven bits of `entry_length`.
fn skip_back_length(input: &mut RdbInput<'_>, entry_length: usize) -> Result<(), Unreadable> {
    let width = match entry_length {
        ..0x80 => 1,
        0x80..0x4000 => 2,
        0x4000..0x20_0000 => 3,
        0x20_0000..0x1000_0000 => 4,
        _ => 5,
    };
    // Older servers take a byte too many for the highest length of a width: 3 bytes for 16,383, for example. The first is then a zero.
    let padding = usize::from(input.0.first() == Some(&0));
    input.take(padding + width).map(drop)
}

/// The entries, which follow the total length and further `header_bytes`.
fn entries_of(packed: &[u8], header_bytes: usize) -> Result<RdbInput<'_>, Unreadable> {
    let mut input = RdbInput(packed);
    if u32::from_le_bytes(input.array()?) as usize != packed.len() {
        return Err(Unreadable::Malformed);
    }
    input.take(header_bytes)?;
    Ok(input)
}

//! Unpacks the forms in which Redis' dumps hold a small collection as one string: the listpack, its predecessor the ziplist, and the
//! intset, an array of integers. In the first two, each item begins with a tag that says its type and size.

use std::io::Write as _;

use super::input::{RdbInput, Unreadable};
use crate::collections::cells::CELL_OVERHEAD_BYTES;
use crate::types::ValueType;

/// The last byte of a listpack or a ziplist.
const END: u8 = 0xff;

/// The items of a dumped collection, each as a string, in their order.
pub(super) struct Unpacked {
    bytes: Vec<u8>,
    /// The offset at which each string begins, and at which the last one ends.
    bounds: Vec<u32>,
    kind: ValueType,
    /// The minimum size of the strings as a stored collection.
    stored_bytes: usize,
    bytes_max: usize,
    items_max: usize,
}

impl Unpacked {
    /// An empty list that refuses to grow beyond `bytes_max` as a stored collection, or beyond `names_max` fields or members.
    pub(super) fn within(kind: ValueType, bytes_max: usize, names_max: usize) -> Self {
        let items_max = match kind {
            ValueType::Set => names_max,
            ValueType::Hash | ValueType::SortedSet => names_max.saturating_mul(2),
            ValueType::List | ValueType::Stream | ValueType::String => usize::MAX,
        };
        Self { bytes: Vec::new(), bounds: vec![0], kind, stored_bytes: 0, bytes_max, items_max }
    }

    /// The largest listpack, ziplist or intset that may still be read. A score as text takes up to three times its stored size, hence the
    /// factor of 3 here and in `end_item`.
    pub(super) fn packed_bytes_max(&self) -> usize {
        self.bytes_max.saturating_sub(self.bytes.len() / 3).saturating_mul(3).saturating_add(16)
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
        // A sorted set's items alternate between member and score. A score is stored in eight bytes, however long its text is.
        let (items, start) = (self.bounds.len(), self.bounds.last().map_or(0, |start| *start as usize));
        let is_score = self.kind == ValueType::SortedSet && items.is_multiple_of(2);
        self.stored_bytes += if is_score { size_of::<f64>() } else { self.bytes.len() - start + CELL_OVERHEAD_BYTES };
        let bytes = self.stored_bytes.max(self.bytes.len() / 3);
        let end = u32::try_from(self.bytes.len()).ok().filter(|_| bytes <= self.bytes_max && items <= self.items_max);
        self.bounds.push(end.ok_or(Unreadable::TooLarge { bytes })?);
        Ok(())
    }

    /// Appends the items of a listpack, integers as decimal text. The tags are: below 0x80 a 7-bit integer; from 0x80 a string with a
    /// 6-bit length; from 0xc0 a 13-bit integer; from 0xe0 a string with a 12-bit length; 0xf0 one with a 32-bit length; and 0xf1 to 0xf4
    /// an integer of 2, 3, 4 or 8 bytes. `below` joins a tag with the next byte into 16 bits.
    pub(super) fn listpack(&mut self, packed: &[u8]) -> Result<(), Unreadable> {
        // The rest of the header is the number of items.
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
            // The entry's length follows, for reading backward. Skip it: it takes one byte for every seven bits of the length.
            let length = before - input.0.len();
            // Older servers switch to each further byte at a length that is one too low. The first byte is then a zero.
            let padding = usize::from(input.0.first() == Some(&0));
            input.take(padding + [0, 1 << 7, 1 << 14, 1 << 21, 1 << 28].partition_point(|from| *from <= length))?;
        }
    }

    /// Reads the listpack of a hash in which a field has ever had a time to live: triples of field, value and time. A time of 0 means
    /// none.
    pub(super) fn listpack_with_times(&mut self, packed: &[u8]) -> Result<(), Unreadable> {
        let mut all = Self::within(ValueType::List, self.bytes_max.saturating_mul(2), usize::MAX);
        all.listpack(packed)?;
        if !all.iter().len().is_multiple_of(3) {
            return Err(Unreadable::Malformed);
        }
        all.iter().enumerate().try_for_each(|(place, item)| match (place % 3, item) {
            (2, b"0") => Ok(()),
            (2, _) => Err(Unreadable::ExpiringFields),
            _ => self.push(item),
        })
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

/// The entries, which follow the total length and `more` further bytes of header.
fn entries_of(packed: &[u8], more: usize) -> Result<RdbInput<'_>, Unreadable> {
    let mut input = RdbInput(packed);
    if u32::from_le_bytes(input.array()?) as usize != packed.len() {
        return Err(Unreadable::Malformed);
    }
    input.take(more)?;
    Ok(input)
}

//! Unpacks the forms in which Redis' dumps hold a small collection as one string: the listpack, its predecessor the ziplist, and the
//! intset, an array of integers. In the first two, each item begins with a tag that says its type and size.

use super::Unreadable;

/// The last byte of a listpack or a ziplist.
const END: u8 = 0xff;

#[derive(Clone, Copy)]
pub(super) enum Packing {
    Listpack,
    Ziplist,
    Intset,
}

/// Reads the items of one packed string in their order, integers as decimal text.
pub(super) struct PackedItems<'a> {
    packing: Packing,
    /// The bytes of the items that are still to be read.
    rest: &'a [u8],
    /// The width of an intset's integers.
    integer_bytes: usize,
}

impl<'a> PackedItems<'a> {
    pub(super) fn new(packing: Packing, packed: &'a [u8]) -> Result<Self, Unreadable> {
        let mut items = Self { packing, rest: packed, integer_bytes: 0 };
        let first = u32::from_le_bytes(items.array()?) as usize;
        let is_whole = if let Packing::Intset = packing {
            // The header has the integers' width and their count.
            items.integer_bytes = first;
            let count = u32::from_le_bytes(items.array()?) as usize;
            matches!(first, 2 | 4 | 8) && count.checked_mul(first) == Some(items.rest.len())
        } else {
            // The header has the total length, in a ziplist the offset of the last item (4 bytes), and the number of items (2).
            items.take(if let Packing::Ziplist = packing { 6 } else { 2 })?;
            first == packed.len() && items.rest.split_off_last() == Some(&END)
        };
        is_whole.then_some(items).ok_or(Unreadable::Malformed)
    }

    pub(super) fn is_empty(&self) -> bool {
        self.rest.is_empty()
    }

    /// The next item. Fails if there is none.
    pub(super) fn item(&mut self) -> Result<Vec<u8>, Unreadable> {
        match self.packing {
            Packing::Listpack => self.listpack_item(),
            Packing::Ziplist => self.ziplist_item(),
            Packing::Intset => self.integer(self.integer_bytes).map(decimal),
        }
    }

    /// A tag, the data, and the length of those two.
    fn listpack_item(&mut self) -> Result<Vec<u8>, Unreadable> {
        let unread_before = self.rest.len();
        let item = match self.array()? {
            // A 7-bit integer.
            [tag @ ..0x80] => decimal(tag.into()),
            // A 13-bit integer. The shifts remove the tag's 3 high bits, and extend the sign.
            [tag @ 0xc0..0xe0] => decimal((self.u16_with_high_byte(tag)?.cast_signed() << 3 >> 3).into()),
            // Integers of 2, 3, 4 and 8 bytes.
            [tag @ 0xf1..=0xf3] => decimal(self.integer(usize::from(tag - 0xf1) + 2)?),
            [0xf4] => decimal(self.integer(8)?),
            // Strings with a length of 6, 12 and 32 bits.
            [tag @ 0x80..0xc0] => self.string((tag & 0x3f).into())?,
            [tag @ 0xe0..0xf0] => self.u16_with_high_byte(tag & 0x0f).and_then(|length| self.string(length.into()))?,
            [0xf0] => self.array().and_then(|length| self.string(u32::from_le_bytes(length)))?,
            _ => return Err(Unreadable::Malformed),
        };
        let entry_length = unread_before - self.rest.len();
        skip_back_length(self, entry_length).map(|()| item)
    }

    /// The previous item's length, a tag and the data.
    fn ziplist_item(&mut self) -> Result<Vec<u8>, Unreadable> {
        // That length has one byte, or 0xfe and four more.
        match self.array()? {
            [END] => return Err(Unreadable::Malformed),
            [0xfe] => _ = self.take(4)?,
            _ => {}
        }
        match self.array()? {
            // Strings with a length of 6, 14 and 32 bits.
            [length @ ..0x40] => self.string(length.into()),
            [tag @ 0x40..0x80] => self.u16_with_high_byte(tag & 0x3f).and_then(|length| self.string(length.into())),
            [0x80] => self.array().and_then(|length| self.string(u32::from_be_bytes(length))),
            // The other tags give an integer's width, or hold a number from 0 to 12 themselves.
            [0xfe] => self.integer(1).map(decimal),
            [0xc0] => self.integer(2).map(decimal),
            [0xf0] => self.integer(3).map(decimal),
            [0xd0] => self.integer(4).map(decimal),
            [0xe0] => self.integer(8).map(decimal),
            [small @ 0xf1..=0xfd] => Ok(decimal((small - 0xf1).into())),
            _ => Err(Unreadable::Malformed),
        }
    }

    fn string(&mut self, length: u32) -> Result<Vec<u8>, Unreadable> {
        self.take(length as usize).map(<[u8]>::to_vec)
    }

    fn take(&mut self, length: usize) -> Result<&'a [u8], Unreadable> {
        self.rest.split_off(..length).ok_or(Unreadable::Malformed)
    }

    fn array<const N: usize>(&mut self) -> Result<[u8; N], Unreadable> {
        self.take(N)?.try_into().map_err(|_| Unreadable::Malformed)
    }

    /// Reads a signed little-endian integer of `width` bytes.
    fn integer(&mut self, width: usize) -> Result<i64, Unreadable> {
        let bytes = self.take(width)?;
        let sign = -i64::from(matches!(bytes, [.., 0x80..=0xff]));
        Ok(bytes.iter().rfold(sign, |number, byte| number << 8 | i64::from(*byte)))
    }

    /// Reads the low byte of a two-byte number, and combines it with `high`, which has already been read.
    fn u16_with_high_byte(&mut self, high: u8) -> Result<u16, Unreadable> {
        self.array().map(|[low]| u16::from_be_bytes([high, low]))
    }
}

fn decimal(number: i64) -> Vec<u8> {
    number.to_string().into_bytes()
}

/// Skips the length that ends a listpack's entry, for reading backward. It takes one byte for every seven bits of `entry_length`.
fn skip_back_length(input: &mut PackedItems<'_>, entry_length: usize) -> Result<(), Unreadable> {
    let width = match entry_length {
        ..0x80 => 1,
        0x80..0x4000 => 2,
        0x4000..0x20_0000 => 3,
        0x20_0000..0x1000_0000 => 4,
        _ => 5,
    };
    // Older servers take a byte too many for the highest length of a width: 3 bytes for 16,383, for example. The first is then a zero.
    let padding = usize::from(input.rest.first() == Some(&0));
    input.take(padding + width).map(drop)
}

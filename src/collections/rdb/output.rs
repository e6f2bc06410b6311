//! Writes the numbers, strings and listpacks of RDB, Redis' serialization format. A *listpack* packs many small items into one string. Each
//! item begins with a tag that says its type and size.

use crate::collections::cells::to_u32;

pub(super) fn write_string(bytes: &[u8], out: &mut Vec<u8>) {
    write_number(bytes.len() as u64, out);
    out.extend_from_slice(bytes);
}

/// Writes a length in the shortest of its forms: 6, 14, 32 or 64 bits.
pub(super) fn write_number(number: u64, out: &mut Vec<u8>) {
    match number.to_be_bytes() {
        [0, 0, 0, 0, 0, 0, 0, low @ ..0x40] => out.push(low),
        [0, 0, 0, 0, 0, 0, high @ ..0x40, low] => out.extend([0x40 | high, low]),
        [0, 0, 0, 0, a, b, c, d] => out.extend([0x80, a, b, c, d]),
        all => out.extend([0x81].into_iter().chain(all)),
    }
}

#[derive(Default)]
pub(super) struct ListpackWriter {
    items: Vec<u8>,
    len: usize,
}

impl ListpackWriter {
    pub(super) fn len(&self) -> usize {
        self.len
    }

    /// Adds an integer in the shortest of these forms: 7 bits without a tag, or 16, 32 or 64 bits after a tag.
    pub(super) fn integer(&mut self, number: i64) {
        let bytes = number.to_le_bytes();
        match number {
            0..0x80 => self.item(&[], bytes.split_at(1).0),
            -0x8000..0x8000 => self.item(&[0xf1], bytes.split_at(2).0),
            -0x8000_0000..0x8000_0000 => self.item(&[0xf3], bytes.split_at(4).0),
            _ => self.item(&[0xf4], &bytes),
        }
    }

    /// Adds a string, after a tag that holds its length in 6, 12 or 32 bits.
    pub(super) fn string(&mut self, bytes: &[u8]) {
        match to_u32(bytes.len()).to_le_bytes() {
            [low @ ..0x40, 0, 0, 0] => self.item(&[0x80 | low], bytes),
            [low, high @ ..0x10, 0, 0] => self.item(&[0xe0 | high, low], bytes),
            [a, b, c, d] => self.item(&[0xf0, a, b, c, d], bytes),
        }
    }

    /// Writes an item: its tag `tag`, then `bytes`, then the length of both for reading backward. That length has seven bits in each byte,
    /// the highest first, and all its bytes but the first have their top bit set.
    fn item(&mut self, tag: &[u8], bytes: &[u8]) {
        let length = tag.len() + bytes.len();
        // How many bytes the length takes. The array has the smallest length that takes 1, 2, 3, 4 and 5 bytes.
        let width = [0, 128, 16_383, 2_097_151, 268_435_455].partition_point(|from| *from <= length);
        let digit = |index: usize| (length >> (7 * index)) as u8 & 0x7f | u8::from(index + 1 < width) << 7;
        self.items.extend(tag.iter().chain(bytes).copied().chain((0..width).rev().map(digit)));
        self.len += 1;
    }

    pub(super) fn finish(self) -> Vec<u8> {
        // The 7 bytes around the items: 4 for the total size, 2 for the count, and the end marker.
        let (bytes, count) = (to_u32(self.items.len() + 7), u16::try_from(self.len).unwrap_or(u16::MAX));
        [&bytes.to_le_bytes()[..], &count.to_le_bytes(), &self.items, &[0xff]].concat()
    }
}

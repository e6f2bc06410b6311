//! Decodes one object (a key's value) of RDB, Redis' snapshot format, into its parts: elements, fields or members. `type_byte` is the
//! object's type byte. Ziplists, listpacks and intsets are Redis' ways to pack many small items into one string.

use std::io::Read;
use std::ops::ControlFlow;

use super::input::{DecodeError, FileInput};
use super::parts::{UnsupportedPart, ValuePart};
use crate::collections::FIELD_EXPIRY_MILLIS_MAX;
use crate::collections::rdb::packed::{PackedItems, Packing};
use crate::collections::rdb::{
    HASH, HASH_EXPIRING, HASH_EXPIRING_OF_VALKEY, HASH_LISTPACK, HASH_LISTPACK_EXPIRING, HASH_ZIPLIST, LIST,
    LIST_QUICKLIST, LIST_QUICKLIST_2, LIST_ZIPLIST, ONE_ELEMENT, ONE_LISTPACK, SET, SET_INTSET, SET_LISTPACK, STRING,
    ZSET, ZSET_LISTPACK, ZSET_TEXT, ZSET_ZIPLIST,
};

/// The type byte of a value that belongs to a Redis module.
const MODULE: u8 = 7;
/// A type of Redis 8.8.
const ARRAY: u8 = 28;
/// Valkey's format versions start at this number. From type 22 on, its types differ from those of Redis.
pub(super) const VALKEY_VERSION_MIN: u16 = 80;

/// The times that come with a part, in Unix milliseconds.
#[derive(Default, Clone, Copy)]
pub(super) struct PartTimes {
    /// When a [`ValuePart::Consumer`] was last seen and last active.
    pub(super) seen_at: i64,
    pub(super) active_at: Option<i64>,
    /// When a [`ValuePart::Field`] expires.
    pub(super) expires_at: Option<i64>,
}

/// Reads one object from `input`, and passes each part to `sink`. `omission` is what it found that a node cannot store.
pub(super) struct ObjectReader<'a, R> {
    pub(super) input: &'a mut FileInput<R>,
    pub(super) sink: &'a mut dyn FnMut(ValuePart, PartTimes) -> ControlFlow<()>,
    pub(super) omission: Option<UnsupportedPart>,
}

impl<R: Read> ObjectReader<'_, R> {
    pub(super) fn emit(&mut self, part: ValuePart) -> Result<(), DecodeError> {
        self.emit_with_times(part, PartTimes::default())
    }

    pub(super) fn emit_with_times(&mut self, part: ValuePart, times: PartTimes) -> Result<(), DecodeError> {
        if let Some(omission) = part.exceeded_limit() {
            self.omit(omission);
        }
        (self.sink)(part, times).continue_value().ok_or(DecodeError::Abandoned)
    }

    /// Records something that a node cannot store. Only the most serious is kept.
    pub(super) fn omit(&mut self, omission: UnsupportedPart) {
        self.omission = self.omission.take().max(Some(omission));
    }

    /// Reads an object of any type but a stream. `version` is the file's RDB version.
    pub(super) fn object(&mut self, type_byte: u8, version: u16) -> Result<(), DecodeError> {
        match (type_byte, version >= VALKEY_VERSION_MIN) {
            (STRING, _) => self.plain(ValuePart::Text),
            (LIST, _) => self.counted(|this| this.plain(ValuePart::Item)),
            (LIST_ZIPLIST, _) => self.packed(Packing::Ziplist, ValuePart::Item),
            (LIST_QUICKLIST, _) => self.counted(|this| this.packed(Packing::Ziplist, ValuePart::Item)),
            (LIST_QUICKLIST_2, _) => self.counted(|this| match usize::try_from(this.input.number()?) {
                Ok(ONE_ELEMENT) => this.plain(ValuePart::Item),
                Ok(ONE_LISTPACK) => this.packed(Packing::Listpack, ValuePart::Item),
                _ => Err(DecodeError::Malformed),
            }),
            (SET, _) => self.counted(|this| this.plain(ValuePart::Member)),
            (SET_INTSET, _) => self.packed(Packing::Intset, ValuePart::Member),
            (SET_LISTPACK, _) => self.packed(Packing::Listpack, ValuePart::Member),
            (ZSET | ZSET_TEXT, _) => self.counted(|this| this.scored(type_byte)),
            (ZSET_ZIPLIST, _) => self.unpack(Packing::Ziplist, Self::packed_scored),
            (ZSET_LISTPACK, _) => self.unpack(Packing::Listpack, Self::packed_scored),
            (HASH, _) => self.counted(Self::field),
            (HASH_ZIPLIST, _) => self.unpack(Packing::Ziplist, Self::packed_field),
            (HASH_LISTPACK, _) => self.unpack(Packing::Listpack, Self::packed_field),
            (HASH_EXPIRING_OF_VALKEY, true) | (HASH_EXPIRING | HASH_LISTPACK_EXPIRING, false) => {
                self.expiring(type_byte)
            }
            (MODULE, _) => self.module(),
            (ARRAY, false) => self.array(),
            _ => Err(DecodeError::UnknownType(type_byte)),
        }
    }

    /// Reads a count, and calls `read` that many times.
    fn counted(&mut self, mut read: impl FnMut(&mut Self) -> Result<(), DecodeError>) -> Result<(), DecodeError> {
        (0..self.input.number()?).try_for_each(|_| read(self))
    }

    /// Reads one string as one part.
    fn plain(&mut self, part: fn(Vec<u8>) -> ValuePart) -> Result<(), DecodeError> {
        let string = self.input.string()?;
        self.emit(part(string))
    }

    fn field(&mut self) -> Result<(), DecodeError> {
        let part = ValuePart::Field(self.input.string()?, self.input.string()?);
        self.emit(part)
    }

    /// Reads a member of a sorted set. The older form has its score as text, with three special lengths for NaN and the infinities.
    fn scored(&mut self, type_byte: u8) -> Result<(), DecodeError> {
        let member = self.input.string()?;
        let score = match type_byte {
            ZSET => f64::from_le_bytes(self.input.array()?),
            _ => match self.input.array()? {
                [253] => return Err(DecodeError::Malformed),
                [254] => f64::INFINITY,
                [255] => f64::NEG_INFINITY,
                [length] => parsed(&self.input.bytes(length.into())?)?,
            },
        };
        self.emit(ValuePart::Scored(member, score))
    }

    /// Calls `read` until it has taken all items of the next string. There are none if the string is skipped for being too long.
    pub(super) fn unpack(
        &mut self,
        packing: Packing,
        mut read: impl FnMut(&mut Self, &mut PackedItems<'_>) -> Result<(), DecodeError>,
    ) -> Result<(), DecodeError> {
        let string = self.input.string()?;
        if string.is_empty() && self.input.longest_skipped_bytes > 0 {
            return Ok(());
        }
        let mut items = PackedItems::new(packing, &string)?;
        while !items.is_empty() {
            read(self, &mut items)?;
        }
        Ok(())
    }

    /// Reads a string of packed items, each of which is one part.
    fn packed(&mut self, packing: Packing, part: fn(Vec<u8>) -> ValuePart) -> Result<(), DecodeError> {
        self.unpack(packing, |this, items| this.emit(part(items.item()?)))
    }

    fn packed_field(&mut self, items: &mut PackedItems<'_>) -> Result<(), DecodeError> {
        self.emit(ValuePart::Field(items.item()?, items.item()?))
    }

    fn packed_scored(&mut self, items: &mut PackedItems<'_>) -> Result<(), DecodeError> {
        self.emit(ValuePart::Scored(items.item()?, parsed(&items.item()?)?))
    }

    /// Reads a hash with an expiry time for each field. A hash keeps that encoding even when none of its fields expires any more.
    fn expiring(&mut self, type_byte: u8) -> Result<(), DecodeError> {
        let earliest = if type_byte == HASH_EXPIRING_OF_VALKEY { 0 } else { self.input.millis()? };
        match type_byte {
            // A field that does not expire has the time 0 in Redis' two forms, and -1 in Valkey's, which is the last arm.
            HASH_LISTPACK_EXPIRING => self.unpack(Packing::Listpack, |this, items| {
                let (name, value, time) = (items.item()?, items.item()?, parsed(&items.item()?)?);
                this.timed_field(name, value, (time != 0).then_some(time))
            }),
            HASH_EXPIRING => self.counted(|this| {
                let time = this.input.number()?.checked_sub(1).map(|after| earliest.saturating_add_unsigned(after));
                let (name, value) = (this.input.string()?, this.input.string()?);
                this.timed_field(name, value, time)
            }),
            _ => self.counted(|this| {
                let (name, value, time) = (this.input.string()?, this.input.string()?, this.input.millis()?);
                this.timed_field(name, value, (time != -1).then_some(time))
            }),
        }
    }

    fn timed_field(&mut self, name: Vec<u8>, value: Vec<u8>, time: Option<i64>) -> Result<(), DecodeError> {
        let expires_at = time.map(|time| time.clamp(0, FIELD_EXPIRY_MILLIS_MAX));
        self.emit_with_times(ValuePart::Field(name, value), PartTimes { expires_at, ..PartTimes::default() })
    }

    /// Skips a value of a Redis module, and records its type's name. The value starts with a 64-bit id, whose top 54 bits are that name:
    /// nine letters of six bits each.
    fn module(&mut self) -> Result<(), DecodeError> {
        const LETTERS: &[u8] = b"ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789-_";
        let id = self.input.number()?;
        let name = (0..9).filter_map(|index| LETTERS.get((id >> (58 - 6 * index) & 0x3f) as usize));
        self.omit(UnsupportedPart::Type(name.copied().map(char::from).collect()));
        self.input.skip_module_values()
    }

    /// Skips a value of Redis' array type, which a node cannot store.
    fn array(&mut self) -> Result<(), DecodeError> {
        self.omit(UnsupportedPart::Type("array".to_owned()));
        let count = self.input.number()?;
        let has_insert_index = self.input.number()? != 0;
        self.input.skip_numbers(has_insert_index.into())?;
        for _ in 0..count {
            // Each element has its index, then a tag: 0 and 3 precede a string, 1 and 2 a number of eight bytes.
            self.input.number()?;
            match self.input.number()? {
                0 | 3 => _ = self.input.string()?,
                1 | 2 => _ = self.input.array::<8>()?,
                _ => return Err(DecodeError::Malformed),
            }
        }
        Ok(())
    }
}

pub(super) fn parsed<T: std::str::FromStr>(text: &[u8]) -> Result<T, DecodeError> {
    str::from_utf8(text).ok().and_then(|text| text.parse().ok()).ok_or(DecodeError::Malformed)
}

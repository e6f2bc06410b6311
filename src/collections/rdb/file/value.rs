//! Builds a stored value from the parts of one object, for `RESTORE`. The object comes from a client, so its size is checked with each part.

use std::ops::ControlFlow;

use bytes::Bytes;

use super::input::FileInput;
use super::object::{ObjectReader, PartTimes, VALKEY_VERSION_MIN};
use super::parts::{EntryId, UnsupportedPart, ValuePart};
use super::streams;
use crate::collections::cells::CELL_OVERHEAD_BYTES;
use crate::collections::rdb::stream::STREAM;
use crate::collections::rdb::{
    HASH, HASH_EXPIRING, HASH_EXPIRING_OF_VALKEY, HASH_LISTPACK, HASH_LISTPACK_EXPIRING, HASH_ZIPLIST, LIST,
    LIST_QUICKLIST, LIST_QUICKLIST_2, LIST_ZIPLIST, SET, SET_INTSET, SET_LISTPACK, STRING, Unreadable, ZSET,
    ZSET_LISTPACK, ZSET_TEXT, ZSET_ZIPLIST,
};
use crate::collections::stream::{ConsumerGroup, PendingEntry, Stream, StreamConsumer, StreamId};
use crate::collections::{Collection as _, Hash, List, Set, SortedSet, check, count_flat_elements};
use crate::types::ValueType;

/// An item takes up to this many times as much in a dump as in a stored collection. The worst case is a score: it is stored in eight
/// bytes, but dumped as text.
const TEXT_EXPANSION_MAX: usize = 3;
/// More than the header and the end of any packed form take.
const PACKED_OVERHEAD_BYTES: usize = 16;

/// Decodes the value in an object, which may have `bytes_max` bytes, and `names_max` fields or members. Sorting short ones takes more
/// memory than their bytes do.
pub(crate) fn read_within(object: &[u8], bytes_max: usize, names_max: usize) -> Result<(ValueType, Bytes), Unreadable> {
    let (&type_byte, body) = object.split_first().ok_or(Unreadable::Malformed)?;
    let kind = match type_byte {
        STRING => ValueType::String,
        HASH | HASH_ZIPLIST | HASH_LISTPACK | HASH_EXPIRING | HASH_LISTPACK_EXPIRING | HASH_EXPIRING_OF_VALKEY => {
            ValueType::Hash
        }
        LIST | LIST_ZIPLIST | LIST_QUICKLIST | LIST_QUICKLIST_2 => ValueType::List,
        SET | SET_INTSET | SET_LISTPACK => ValueType::Set,
        ZSET | ZSET_TEXT | ZSET_ZIPLIST | ZSET_LISTPACK => ValueType::SortedSet,
        _ if streams::is_stream(type_byte) => ValueType::Stream,
        _ => return Err(Unreadable::OtherType),
    };
    let object = DumpedObject { type_byte, body, bytes_max };
    let bytes = match kind {
        ValueType::String => object.string()?,
        ValueType::Stream => object.stream()?,
        ValueType::List => object.collection(kind, usize::MAX)?,
        _ => object.collection(kind, names_max)?,
    };
    if kind != ValueType::String {
        require(check(kind, &bytes).is_ok())?;
    }
    object.check_size(bytes.len()).map(|()| (kind, bytes))
}

fn require(is_well_formed: bool) -> Result<(), Unreadable> {
    is_well_formed.then_some(()).ok_or(Unreadable::Malformed)
}

struct DumpedObject<'a> {
    type_byte: u8,
    body: &'a [u8],
    bytes_max: usize,
}

impl DumpedObject<'_> {
    fn check_size(&self, bytes: usize) -> Result<(), Unreadable> {
        if bytes > self.bytes_max { Err(Unreadable::TooLarge { bytes }) } else { Ok(()) }
    }

    /// Passes the parts to `add`, until that fails.
    fn each_part(&self, mut add: impl FnMut(ValuePart, PartTimes) -> Result<(), Unreadable>) -> Result<(), Unreadable> {
        let (mut input, mut added) = (FileInput::new(self.body), Ok(()));
        // This also bounds what yields no part, such as a stream's deleted entries.
        input.string_bytes_left =
            self.bytes_max.saturating_mul(TEXT_EXPANSION_MAX).saturating_add(PACKED_OVERHEAD_BYTES) as u64;
        let sink = &mut |part: ValuePart, times| {
            added = require(part.exceeded_limit().is_none()).and_then(|()| add(part, times));
            if added.is_ok() { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
        };
        let mut reader = ObjectReader { input: &mut input, sink, omission: None };
        let read = match self.type_byte {
            type_byte if streams::is_stream(type_byte) => streams::read(&mut reader, type_byte),
            HASH_EXPIRING_OF_VALKEY => reader.object(HASH_EXPIRING_OF_VALKEY, VALKEY_VERSION_MIN),
            type_byte => reader.object(type_byte, 0),
        };
        let omission = reader.omission;
        // A skipped string was read as an empty one, which may have caused any other error.
        if input.longest_skipped_bytes > 0 {
            return Err(Unreadable::TooLarge { bytes: input.longest_skipped_bytes as usize });
        }
        match omission {
            None => added.and(require(read.is_ok() && input.offset == self.body.len() as u64)),
            Some(UnsupportedPart::LongName(_)) => Err(Unreadable::LongName),
            Some(UnsupportedPart::ProducerIds) => Err(Unreadable::OtherType),
            Some(_) => Err(Unreadable::Malformed),
        }
    }

    fn string(&self) -> Result<Bytes, Unreadable> {
        let mut string = Bytes::new();
        self.each_part(|part, _| {
            let ValuePart::Text(text) = part else { return Err(Unreadable::Malformed) };
            string = text.into();
            Ok(())
        })?;
        Ok(string)
    }

    fn collection(&self, kind: ValueType, count_max: usize) -> Result<Bytes, Unreadable> {
        // All strings are in one buffer. `bounds` has the offset at which each begins, and at which the last one ends.
        let (mut text, mut bounds, mut scores, mut count) = (Vec::new(), vec![0_u32], Vec::new(), 0);
        let mut expiries = Vec::new();
        self.each_part(|part, times| {
            match part {
                ValuePart::Scored(_, score) => scores.push(score),
                ValuePart::Field(..) => expiries.push(times.expires_at),
                _ => {}
            }
            count += 1;
            for string in part.strings() {
                let bytes =
                    text.len() + string.len() + bounds.len() * CELL_OVERHEAD_BYTES + size_of_val(scores.as_slice());
                if bytes > self.bytes_max || count > count_max {
                    return Err(Unreadable::TooLarge { bytes });
                }
                text.extend_from_slice(string);
                bounds.push(u32::try_from(text.len()).map_err(|_| Unreadable::TooLarge { bytes })?);
            }
            Ok(())
        })?;
        let strings =
            bounds.array_windows().map(|&[start, end]| text.get(start as usize..end as usize).unwrap_or_default());
        let bytes = match kind {
            ValueType::Hash => {
                let names = strings.clone().step_by(2);
                let hash = Hash::default().with(names.clone().zip(strings.skip(1).step_by(2)));
                hash.with_expiries(names.zip(expiries).filter(|(_, time)| time.is_some())).bytes().clone()
            }
            ValueType::Set => Set::default().with(strings).bytes().clone(),
            ValueType::SortedSet => SortedSet::default().with(scores.into_iter().zip(strings)).bytes().clone(),
            _ => List::default().spliced(0..0, strings).bytes().clone(),
        };
        // A field or member that is named twice shows as a wrong count.
        require(count_flat_elements(kind, &bytes) == count).map(|()| bytes)
    }

    fn stream(&self) -> Result<Bytes, Unreadable> {
        let (empty, id_of) = (Stream::default(), |EntryId(millis, sequence)| StreamId { millis, sequence });
        let (mut edit, mut group) = (empty.edit(), Vec::new());
        self.each_part(|part, PartTimes { seen_at, active_at, .. }| {
            let is_new = match part {
                ValuePart::Entry(id, fields) => edit.set_entry(id_of(id), fields.iter().map(Vec::as_slice)),
                ValuePart::StreamEnd { last_id, counters } => {
                    let (added, max_deleted_id) = counters.unwrap_or_default();
                    (edit.header.last_id, edit.header.max_deleted_id) = (id_of(last_id), id_of(max_deleted_id));
                    edit.header.entries_added = added.cast_signed();
                    true
                }
                ValuePart::Group { name, last_id, entries_read } => {
                    group.clone_from(&name);
                    let entries_read = entries_read.map(u64::cast_signed);
                    edit.set_group(ConsumerGroup { name, last_delivered_id: id_of(last_id), entries_read })
                }
                ValuePart::Consumer(name) => edit.set_consumer(&group, StreamConsumer { name, seen_at, active_at }),
                ValuePart::Pending { id, consumer, delivered_at, deliveries } => {
                    let (id, deliveries) = (id_of(id), deliveries.cast_signed());
                    edit.set_pending(&group, PendingEntry { id, consumer, delivered_at, deliveries })
                }
                _ => false,
            };
            self.check_size(edit.bytes()).and(require(is_new))
        })?;
        let stream = edit.finish();
        let mut edit = stream.edit();
        // The oldest form lacks a group's count of entries read, which has to be derived from the entries.
        if self.type_byte == STREAM {
            for group in stream.groups().map(|index| stream.group_at(index)) {
                edit.set_group(ConsumerGroup {
                    entries_read: stream.entries_added_up_to(group.last_delivered_id),
                    ..group
                });
            }
        }
        Ok(edit.finish().bytes().clone())
    }
}

//! The stored form of a Redis stream: one sequence of byte strings, called *cells*. Each is a key followed by a value, and cells sort by
//! their bytes.
//!
//! ```text
//!   key                         value
//!   0                           last id │ highest deleted id │ entries added │ entries
//!   1 │ id                      fields and values, each behind its length (LEB128)
//!   2 │ group                   last delivered id │ entries read
//!   3 │ group │ consumer        seen at │ active at
//!   4 │ group │ id              delivered at │ deliveries │ consumer
//!   5 │ group │ consumer │ id   nothing: it finds the pending entries of one consumer
//! ```
//!
//! An id has 16 bytes and a number 8, both big-endian. -1 stands for none. Times are dates in Unix milliseconds. A name in a key ends
//! with two zero bytes, and a zero byte within it is followed by 0xff. So no key is a prefix of another, and names keep their order.

use super::id::StreamId;

/// The longest name of a group or a consumer. The cells of each pending entry repeat both.
pub const STREAM_NAME_BYTES_MAX: usize = 1_024;

/// The most fields of an entry. The entry's JSON has to fit into one chunk of a restore, however short the fields are.
pub const STREAM_FIELDS_MAX: usize = 65_536;

/// The first byte of a cell: 0 to 5, in the order of the table above.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Section {
    Header,
    Entries,
    Groups,
    Consumers,
    Pending,
    /// The index of pending entries by consumer.
    PendingByConsumer,
}

const SECTIONS: [Section; 6] = [
    Section::Header,
    Section::Entries,
    Section::Groups,
    Section::Consumers,
    Section::Pending,
    Section::PendingByConsumer,
];

/// The key of a cell, or a prefix of such keys.
#[derive(Debug, Clone)]
pub(super) struct CellKey(pub(super) Vec<u8>);

impl CellKey {
    pub(super) fn of(section: Section) -> Self {
        let mut bytes = Vec::with_capacity(64);
        bytes.push(section as u8);
        Self(bytes)
    }

    /// Appends the name of a group or a consumer, with its zero bytes escaped and its terminator.
    pub(super) fn name(mut self, name: &[u8]) -> Self {
        for byte in name {
            self.0.push(*byte);
            self.0.extend((*byte == 0).then_some(0xff));
        }
        self.0.extend([0, 0]);
        self
    }

    pub(super) fn id(mut self, id: StreamId) -> Self {
        self.0.extend(id.to_bytes());
        self
    }

    /// The smallest byte string that is greater than all keys with this prefix.
    pub(super) fn prefix_end(mut self) -> Self {
        while self.0.pop_if(|last| *last == u8::MAX).is_some() {}
        self.0.last_mut().into_iter().for_each(|last| *last += 1);
        self
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct StreamHeader {
    /// The next entry gets a higher id.
    pub last_id: StreamId,
    /// The highest id that was deleted. Trimming does not count as deleting.
    pub max_deleted_id: StreamId,
    pub entries_added: i64,
    pub length: usize,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct StreamEntry<'a> {
    pub id: StreamId,
    /// The fields and values, in their stored form.
    fields_and_values: &'a [u8],
}

impl<'a> StreamEntry<'a> {
    /// The fields and values, alternating.
    pub fn fields_and_values(&self) -> impl Iterator<Item = &'a [u8]> + Clone + use<'a> {
        let mut rest = CellInput(self.fields_and_values);
        std::iter::from_fn(move || rest.word())
    }

    /// Decodes an entry's cell. Any other cell gives an empty entry.
    pub(super) fn read(cell: &'a [u8]) -> Self {
        match StreamRecord::read(cell) {
            Some(StreamRecord::Entry(entry)) => entry,
            _ => Self::default(),
        }
    }

    /// Whether the entry consists of complete pairs, not too many, and nothing else.
    pub(super) fn has_valid_fields(&self) -> bool {
        let (count, mut stored) = (self.fields_and_values().count(), Vec::with_capacity(self.fields_and_values.len()));
        write_fields_and_values(self.fields_and_values(), &mut stored);
        (1..=2 * STREAM_FIELDS_MAX).contains(&count) && count.is_multiple_of(2) && stored == self.fields_and_values
    }
}

/// Encodes an entry's fields and values (its *words*), each behind its length in LEB128.
pub(super) fn write_fields_and_values<'a>(words: impl Iterator<Item = &'a [u8]>, out: &mut Vec<u8>) {
    for word in words {
        let mut length = word.len();
        while length >= 0x80 {
            out.push(length as u8 | 0x80);
            length >>= 7;
        }
        out.push(length as u8);
        out.extend_from_slice(word);
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct ConsumerGroup {
    pub name: Vec<u8>,
    pub last_delivered_id: StreamId,
    /// How many entries had been added up to that id, if that is known.
    pub entries_read: Option<i64>,
}

#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct StreamConsumer {
    pub name: Vec<u8>,
    /// When the consumer last asked for entries.
    pub seen_at: i64,
    /// When the consumer last got any entries.
    pub active_at: Option<i64>,
}

/// An entry that was delivered to a consumer, and is not acknowledged.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct PendingEntry {
    pub id: StreamId,
    pub consumer: Vec<u8>,
    pub delivered_at: i64,
    pub deliveries: i64,
}

/// One decoded cell. The last three variants begin with the name of their group. `PendingByConsumer` then has the consumer's name.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum StreamRecord<'a> {
    Header(StreamHeader),
    Entry(StreamEntry<'a>),
    Group(ConsumerGroup),
    Consumer(Vec<u8>, StreamConsumer),
    Pending(Vec<u8>, PendingEntry),
    PendingByConsumer(Vec<u8>, Vec<u8>, StreamId),
}

impl<'a> StreamRecord<'a> {
    pub(super) fn read(cell: &'a [u8]) -> Option<Self> {
        let (section, rest) = cell.split_first()?;
        let mut input = CellInput(rest);
        let record = match SECTIONS.get(usize::from(*section))? {
            Section::Header => Self::Header(StreamHeader {
                last_id: input.id()?,
                max_deleted_id: input.id()?,
                entries_added: input.number()?,
                length: input.number()?.try_into().ok()?,
            }),
            Section::Entries => Self::Entry(StreamEntry { id: input.id()?, fields_and_values: input.rest() }),
            Section::Groups => Self::Group(ConsumerGroup {
                name: input.name()?,
                last_delivered_id: input.id()?,
                entries_read: none_if_minus_one(input.number()?),
            }),
            Section::Consumers => Self::Consumer(
                input.name()?,
                StreamConsumer {
                    name: input.name()?,
                    seen_at: input.number()?,
                    active_at: none_if_minus_one(input.number()?),
                },
            ),
            Section::Pending => Self::Pending(
                input.name()?,
                PendingEntry {
                    id: input.id()?,
                    delivered_at: input.number()?,
                    deliveries: input.number()?,
                    consumer: input.rest().to_vec(),
                },
            ),
            Section::PendingByConsumer => Self::PendingByConsumer(input.name()?, input.name()?, input.id()?),
        };
        input.0.is_empty().then_some(record)
    }

    pub(super) fn key(&self) -> CellKey {
        match self {
            Self::Header(_) => CellKey::of(Section::Header),
            Self::Entry(entry) => CellKey::of(Section::Entries).id(entry.id),
            Self::Group(group) => CellKey::of(Section::Groups).name(&group.name),
            Self::Consumer(group, consumer) => CellKey::of(Section::Consumers).name(group).name(&consumer.name),
            Self::Pending(group, pending) => CellKey::of(Section::Pending).name(group).id(pending.id),
            Self::PendingByConsumer(group, consumer, id) => {
                CellKey::of(Section::PendingByConsumer).name(group).name(consumer).id(*id)
            }
        }
    }

    pub(super) fn value(&self) -> Vec<u8> {
        let number = i64::to_be_bytes;
        let optional = |known: &Option<i64>| number(known.unwrap_or(-1));
        match self {
            Self::Header(StreamHeader { last_id, max_deleted_id, entries_added, length }) => {
                let ids = [last_id.to_bytes(), max_deleted_id.to_bytes()];
                [ids.as_flattened(), &number(*entries_added), &(*length as u64).to_be_bytes()].concat()
            }
            Self::Entry(entry) => entry.fields_and_values.to_vec(),
            Self::Group(group) => [&group.last_delivered_id.to_bytes()[..], &optional(&group.entries_read)].concat(),
            Self::Consumer(_, consumer) => [number(consumer.seen_at), optional(&consumer.active_at)].concat(),
            Self::Pending(_, pending) => {
                [&number(pending.delivered_at)[..], &number(pending.deliveries), &pending.consumer].concat()
            }
            Self::PendingByConsumer(..) => Vec::new(),
        }
    }
}

/// Decodes an optional number, for which -1 stands for none.
pub(in crate::collections) fn none_if_minus_one(number: i64) -> Option<i64> {
    (number != -1).then_some(number)
}

/// What is left to read of a cell.
#[derive(Clone)]
struct CellInput<'a>(&'a [u8]);

impl<'a> CellInput<'a> {
    fn array<const N: usize>(&mut self) -> Option<[u8; N]> {
        self.0.split_off(..N)?.try_into().ok()
    }

    fn id(&mut self) -> Option<StreamId> {
        self.array().map(StreamId::from_bytes)
    }

    fn number(&mut self) -> Option<i64> {
        self.array().map(i64::from_be_bytes)
    }

    fn rest(&mut self) -> &'a [u8] {
        std::mem::take(&mut self.0)
    }

    fn name(&mut self) -> Option<Vec<u8>> {
        let mut name = Vec::new();
        while name.len() <= STREAM_NAME_BYTES_MAX {
            let [byte] = self.array()?;
            if byte == 0 {
                match self.array()? {
                    [0] => return Some(name),
                    [0xff] => {}
                    _ => return None,
                }
            }
            name.push(byte);
        }
        None
    }

    /// Reads one field or value, as `write_fields_and_values` wrote it.
    fn word(&mut self) -> Option<&'a [u8]> {
        let mut length = 0;
        for shift in (0..32).step_by(7) {
            let [byte] = self.array()?;
            length |= usize::from(byte & 0x7f) << shift;
            if byte < 0x80 {
                return self.0.split_off(..length);
            }
        }
        None
    }
}

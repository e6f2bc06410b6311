//! A value of any type and size as a sequence of parts, independent of how Redis had encoded it.
//!
//! `ValuePart` is one such part, and `UnsupportedPart` names what a node cannot store of a value.

use std::fmt;

use crate::collections::stream::{STREAM_FIELDS_MAX, STREAM_NAME_BYTES_MAX};

/// The id of a stream's entry: milliseconds, and a number within them.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct EntryId(pub u64, pub u64);

impl EntryId {
    pub fn parse(text: &[u8]) -> Option<Self> {
        let (millis, sequence) = str::from_utf8(text).ok()?.split_once('-')?;
        Some(Self(millis.parse().ok()?, sequence.parse().ok()?))
    }
}

impl fmt::Display for EntryId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}-{}", self.0, self.1)
    }
}

#[derive(Debug, Clone, PartialEq)]
pub enum ValuePart {
    /// A whole string value.
    Text(Vec<u8>),
    /// An element of a list.
    Item(Vec<u8>),
    /// A member of a set.
    Member(Vec<u8>),
    /// A field of a hash, and its value.
    Field(Vec<u8>, Vec<u8>),
    /// A member of a sorted set, and its score.
    Scored(Vec<u8>, f64),
    /// An entry of a stream, with its fields and values alternating.
    Entry(EntryId, Vec<Vec<u8>>),
    /// Follows the entries. The counters exist since Redis 7: how many entries were ever added, and the highest id that was deleted.
    StreamEnd {
        last_id: EntryId,
        counters: Option<(u64, EntryId)>,
    },
    /// A consumer group. Its consumers follow, and then its pending entries by id.
    Group {
        name: Vec<u8>,
        last_id: EntryId,
        entries_read: Option<u64>,
    },
    Consumer(Vec<u8>),
    /// An entry that was delivered to a consumer, and is not acknowledged. `delivered_at` is in Unix milliseconds.
    Pending {
        id: EntryId,
        consumer: Vec<u8>,
        delivered_at: i64,
        deliveries: u64,
    },
}

impl ValuePart {
    pub fn strings(&self) -> impl Iterator<Item = &[u8]> {
        let (first, rest): (_, &[Vec<u8>]) = match self {
            Self::Text(one) | Self::Item(one) | Self::Member(one) | Self::Scored(one, _) => (Some(one), &[]),
            Self::Group { name, .. } | Self::Consumer(name) | Self::Pending { consumer: name, .. } => (Some(name), &[]),
            Self::Field(name, value) => (Some(name), std::slice::from_ref(value)),
            Self::Entry(_, fields) => (None, fields),
            Self::StreamEnd { .. } => (None, &[]),
        };
        first.into_iter().chain(rest).map(Vec::as_slice)
    }

    /// The size that a node checks against its limit on values: the longest string, or for a stream entry, all its strings together.
    pub fn element_bytes(&self) -> usize {
        let lengths = self.strings().map(<[u8]>::len);
        if matches!(self, Self::Entry(..)) { lengths.sum() } else { lengths.max().unwrap_or(0) }
    }

    /// The approximate size in memory.
    pub fn approximate_bytes(&self) -> usize {
        size_of::<Self>() + self.strings().map(|string| size_of::<Vec<u8>>() + string.len()).sum::<usize>()
    }

    /// The fixed limit of a node's streams that this part exceeds, if any.
    pub fn exceeded_limit(&self) -> Option<UnsupportedPart> {
        match self {
            Self::Entry(_, fields) if fields.len() > 2 * STREAM_FIELDS_MAX => {
                Some(UnsupportedPart::ManyFields(STREAM_FIELDS_MAX))
            }
            Self::Group { name, .. } | Self::Consumer(name) if name.len() > STREAM_NAME_BYTES_MAX => {
                Some(UnsupportedPart::LongName(STREAM_NAME_BYTES_MAX))
            }
            _ => None,
        }
    }

    pub fn is_of_group(&self) -> bool {
        matches!(self, Self::Group { .. } | Self::Consumer(_) | Self::Pending { .. })
    }
}

/// A part, and when it expires, in Unix milliseconds. Only a field of a hash does.
#[derive(Debug, Clone, PartialEq)]
pub struct TimedPart {
    pub part: ValuePart,
    pub expires_at: Option<i64>,
}

/// What a value has that a node cannot store. Later variants are more serious.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum UnsupportedPart {
    /// What a stream remembers of idempotent producers (`XADD … IDMP`).
    ProducerIds,
    /// What modules have attached to the key.
    KeyMetadata,
    /// Pending entries that `XNACK` has left without a consumer.
    UnownedPending,
    /// More pending entries in one group than this.
    ManyPending(usize),
    /// A group or a consumer whose name has more bytes than this.
    LongName(usize),
    /// An entry with more fields than this.
    ManyFields(usize),
    /// Expiry times on single fields of a hash, where the target or the reader of the parts takes none.
    ExpiringFields,
    /// An element of this many bytes, which no node can be configured to accept.
    HugeElement(u64),
    /// The whole value, because its type, which has this name, is not supported.
    Type(String),
}

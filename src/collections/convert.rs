//! Converts between the *flat* form of a collection (one value) and the *paged* form (a tree of rows), and decides when it changes form.
//! It also splits a large collection into flat chunks, and puts chunks together again. A `RawCollection` is a collection in either form.
//!
//! - The flat form is a sequence of byte strings, called *cells*: one for each element, and two for a field of a hash.
//! - A paged collection buffers its changes in its key's own row, the *head*. A *flush* writes them into the pages. It is due once the head
//!   is full: it holds many changes, or has been written many times.
//! - An element's `name` is a hash's field, a list's element or a set's member.

use std::ops::{ControlFlow, Range};

use bytes::Bytes;

use super::cells::{CELL_OVERHEAD_BYTES, Cells, CellsBuilder};
use super::element::Element;
use super::form::RawCollection;
use super::paged::{Generation, PageWrites, Paged};
use super::stream::Stream;
use super::{Collection, Hash, List, Set, SortedSet};
use crate::types::ValueType;

/// A larger collection becomes paged. It becomes flat again at half this size.
const FLAT_BYTES_MAX: usize = 16 * 1024;
/// A collection with at most this many elements stays flat up to a larger size. Otherwise a queue of a few large jobs would change form
/// all the time.
const FEW_ELEMENTS: usize = 16;
/// The size up to which a collection of few elements stays flat.
const FEW_ELEMENTS_BYTES_MAX: usize = 128 * 1024;
/// The most elements of a collection. Pages count them in four bytes.
pub const ELEMENTS_MAX: usize = u32::MAX as usize;

/// A flush is a transaction on several keys. It takes three protocol steps, whereas a write of the head takes one, so it tends to lose to
/// other writers. On a contended key, the head may therefore hold this many times more changes before it is flushed.
const CONTENDED_HEAD_FACTOR: usize = 4;

/// Each write of a large hash removes so many of its expired fields, or of their bytes. So a hash that is written too often for the sweep
/// to get in between gives their room back too.
const PURGED_FIELDS_MAX: usize = 32;
const PURGED_BYTES_MAX: usize = 64 * 1024;

/// Options for storing a changed collection. They decide its form, and when a head is flushed.
#[derive(Debug, Clone, Copy)]
pub struct EncodeOptions {
    /// The limit on the size of one stored value.
    pub value_bytes_max: usize,
    /// Whether to count one more write of the head towards its flush. Several changes may share one write, so only the first sets this.
    pub is_first_change: bool,
    /// Other nodes write the key too.
    pub is_contended: bool,
}

impl RawCollection {
    /// The number of fields, elements, members or entries. Reads no page.
    /// It differs from `len` only for a stream, where `len` also counts the records that are not entries.
    pub fn count(&self, kind: ValueType) -> usize {
        if kind == ValueType::Stream { Stream(self.clone()).header().length } else { self.len(kind) }
    }

    /// The size of the longest field, value, element, member or entry of a flat collection.
    pub fn largest_element_bytes(&self, kind: ValueType) -> usize {
        if kind == ValueType::Stream {
            return Stream(self.clone()).largest_entry_bytes();
        }
        let elements = (0..self.len(kind)).map(|index| self.element(kind, index));
        elements.map(|element| element.name.len().max(element.value.len())).max().unwrap_or(0)
    }

    /// Whether the collection is flat, and too large to stay flat.
    pub fn is_too_large_for_flat(&self, kind: ValueType, value_bytes_max: usize) -> bool {
        let max = if self.len(kind) <= FEW_ELEMENTS { FEW_ELEMENTS_BYTES_MAX } else { FLAT_BYTES_MAX };
        matches!(self, Self::Flat(cells) if cells.bytes().len() > max.min(value_bytes_max))
    }

    /// Encodes a changed collection. Returns the value to store under the collection's key, and the page rows to write with it. `random` is
    /// called only if pages are written.
    pub fn encode(
        &self,
        kind: ValueType,
        options: EncodeOptions,
        mut random: impl FnMut() -> u64,
    ) -> (Bytes, Option<PageWrites>) {
        match self {
            Self::Flat(_) if self.is_too_large_for_flat(kind, options.value_bytes_max) => {
                let elements = (0..self.len(kind)).map(|index| self.element(kind, index));
                let (generation, page_version) = (Generation(random()), random());
                let hash = Hash(self.clone());
                let times = hash.may_have_expiries().then(|| hash.names().map(|name| hash.expiry(name)).collect());
                let (head, writes) = Paged::create(kind, &elements, times, generation, page_version);
                (head, Some(writes))
            }
            Self::Flat(cells) => (cells.bytes().clone(), None),
            Self::Paged(paged) => {
                let purged = paged.hides_fields().then(|| paged.purged(PURGED_FIELDS_MAX, PURGED_BYTES_MAX));
                let paged = purged.as_ref().unwrap_or(paged);
                let limit_factor = if options.is_contended { CONTENDED_HEAD_FACTOR } else { 1 };
                if !paged.is_head_full(limit_factor) {
                    return (paged.to_head(options.is_first_change), None);
                }
                // Go back to the flat form if the collection has become small. If it has too many elements for that, no page is read.
                let flat_bytes_max = FLAT_BYTES_MAX.min(options.value_bytes_max) / 2;
                let may_fit = paged.len() * CELL_OVERHEAD_BYTES <= flat_bytes_max;
                if may_fit && let Some(flat) = self.flattened(kind, flat_bytes_max) {
                    return (flat.bytes().clone(), None);
                }
                let page_version = random();
                let (head, writes) = paged.flushed(kind, page_version);
                (head, Some(writes))
            }
        }
    }

    /// The whole collection in the flat form, unless that takes more than `bytes_max`.
    pub fn flattened(&self, kind: impl Into<ValueType>, bytes_max: usize) -> Option<Self> {
        let kind: ValueType = kind.into();
        if let Self::Flat(cells) = self {
            return (cells.bytes().len() <= bytes_max).then(|| self.clone());
        }
        let (cells, bytes) = self.gather(kind, 0..self.len(kind), bytes_max);
        (bytes <= bytes_max).then(|| self.flat_part(kind, cells))
    }

    /// A flat chunk with the elements from the index `start` on, until they take more than `bytes_max`. Also returns the index after
    /// the chunk.
    pub fn chunk_with_limit(&self, kind: ValueType, start: usize, bytes_max: usize) -> (Self, usize) {
        if kind == ValueType::Stream {
            let (Stream(chunk), next_index) = Stream(self.clone()).chunk(start, bytes_max);
            return (chunk, next_index);
        }
        let (cells, _) = self.gather(kind, start..self.len(kind), bytes_max);
        let next_index = start + Self::Flat(cells.clone()).len(kind);
        (self.flat_part(kind, cells), next_index)
    }

    /// Makes a flat collection of gathered cells. Pages order a hash or a set by the names' checksums, the flat form by name.
    fn flat_part(&self, kind: ValueType, cells: Cells) -> Self {
        // Adding the elements to an empty flat collection sorts them.
        let sorted = |cells| Self::default().extended(kind, &Self::Flat(cells));
        match kind {
            ValueType::Hash => Hash(sorted(cells)).as_part_of(&Hash(self.clone())).0,
            ValueType::Set => sorted(cells),
            ValueType::List | ValueType::SortedSet | ValueType::Stream | ValueType::String => Self::Flat(cells),
        }
    }

    /// Collects elements as flat cells, in index order, up to the first that exceeds `bytes_max`. Also returns their size in bytes.
    fn gather(&self, kind: ValueType, range: Range<usize>, bytes_max: usize) -> (Cells, usize) {
        let mut cells = CellsBuilder::default();
        let is_reverse = false;
        self.walk(kind, range, is_reverse, |Element { name, value, score }| {
            match kind {
                ValueType::Hash => [name, value].into_iter().for_each(|cell| cells.push(cell)),
                ValueType::SortedSet => cells.push_joined(&[&score.to_be_bytes(), name]),
                ValueType::List | ValueType::Set | ValueType::Stream | ValueType::String => cells.push(name),
            }
            if cells.bytes() > bytes_max { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
        });
        let bytes = cells.bytes();
        (cells.finish(), bytes)
    }

    /// Whether the collection already contains `chunk`, as it does after [`extended`](Self::extended). A list must end with it. This
    /// recognizes a chunk that is sent a second time.
    pub fn contains_chunk(self, kind: ValueType, chunk: &Self) -> bool {
        let mut elements = (0..chunk.len(kind)).map(|index| chunk.element(kind, index));
        match kind {
            ValueType::Hash => {
                let hash = Hash(self);
                elements.all(|field| hash.get(field.name) == Some(field.value))
            }
            ValueType::Set => {
                let set = Set(self);
                elements.all(|member| set.contains(member.name))
            }
            ValueType::SortedSet => {
                let scores = SortedSet(self).scores(elements.clone().map(|member| member.name));
                elements.map(|member| Some(member.score)).eq(scores)
            }
            ValueType::Stream => {
                let would_change = Stream(self).merged(&Stream(chunk.clone())).is_some();
                !would_change
            }
            ValueType::List | ValueType::String => {
                let Some(start) = self.len(kind).checked_sub(chunk.len(kind)) else { return false };
                elements.eq((start..self.len(kind)).map(|index| self.element(kind, index)))
            }
        }
    }

    /// A copy with the elements of `chunk`. A list appends them. In the other types they replace elements of the same name.
    pub fn extended(self, kind: impl Into<ValueType>, chunk: &Self) -> Self {
        let kind: ValueType = kind.into();
        let elements = (0..chunk.len(kind)).map(|index| chunk.element(kind, index));
        match kind {
            ValueType::Hash => {
                let chunk = Hash(chunk.clone());
                Hash(self).with(chunk.pairs()).with_expiries_of(&chunk, chunk.names()).0
            }
            ValueType::Set => Set(self).with(elements.map(|member| member.name)).0,
            ValueType::SortedSet => SortedSet(self).with(elements.map(|member| (member.score, member.name))).0,
            ValueType::Stream => {
                let stream = Stream(self);
                stream.merged(&Stream(chunk.clone())).unwrap_or(stream).0
            }
            ValueType::List | ValueType::String => {
                let list = List(self);
                list.spliced(list.len()..list.len(), elements.map(|element| element.name)).0
            }
        }
    }
}

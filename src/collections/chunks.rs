//! Splits a large collection into chunks, each small enough for one transaction to add it to another collection.
//!
//! A `RawCollection` is a collection of any type (`kind`). It is *flat*, which is one value, or *paged*, which is a tree of rows. A chunk
//! is always flat. An element's `name` is a hash's field, a list's element or a set's member.

use super::form::RawCollection;
use super::{Collection as _, Hash, Set};
use crate::types::ValueType;

/// A chunk ends with the element that takes it beyond this many bytes.
const CHUNK_BYTES: usize = 512 * 1024;
/// Chunks of a sorted set are smaller: in one of its two trees each member goes into a different page, and all those pages are in
/// memory at once.
const SCORED_CHUNK_BYTES: usize = 64 * 1024;

impl RawCollection {
    /// The chunk that begins at the index `start`, and the index after it.
    pub fn chunk_at(&self, kind: ValueType, start: usize) -> (Self, usize) {
        self.chunk_with_limit(kind, start, if kind == ValueType::SortedSet { SCORED_CHUNK_BYTES } else { CHUNK_BYTES })
    }

    /// All chunks of a flat collection.
    pub fn split_into_chunks(&self, kind: ValueType) -> Vec<Self> {
        if matches!(kind, ValueType::Hash | ValueType::Set) {
            return self.split_in_checksum_order(kind);
        }
        let (mut chunks, mut start) = (Vec::new(), 0);
        while start < self.len(kind) {
            let (chunk, next_index) = self.chunk_at(kind, start);
            chunks.push(chunk);
            start = next_index;
        }
        chunks
    }

    /// Splits a hash or a set in the order of the CRC-32C of its names, which is the order of a paged one. If chunks were cut in name order,
    /// each would touch every page of the collection that it is added to.
    fn split_in_checksum_order(&self, kind: ValueType) -> Vec<Self> {
        let mut chunks = Vec::new();
        let mut indexes: Vec<_> = (0..self.len(kind)).collect();
        indexes.sort_by_cached_key(|index| crc32c::crc32c(self.element(kind, *index).name));
        let mut elements = indexes.into_iter().map(|index| self.element(kind, index)).peekable();
        while elements.peek().is_some() {
            let (mut pairs, mut bytes) = (Vec::new(), 0);
            while let Some(element) = elements.next_if(|_| bytes <= CHUNK_BYTES) {
                bytes += element.name.len() + element.value.len() + 2 * super::CELL_OVERHEAD_BYTES;
                pairs.push((element.name, element.value));
            }
            chunks.push(match kind {
                ValueType::Hash => Hash::default().with(pairs).as_part_of(&Hash(self.clone())).0,
                _ => Set::default().with(pairs.into_iter().map(|(member, _)| member)).form().clone(),
            });
        }
        chunks
    }
}

//! Splits a large collection into chunks, each small enough for one transaction to add it to another collection. A chunk is itself a *flat*
//! collection: one value, without pages.

use super::form::Form;
use super::stream::Stream;
use super::{Collection as _, Hash, Set};
use crate::types::ValueType;

/// A chunk ends with the element that takes it beyond this many bytes.
const CHUNK_BYTES: usize = 512 * 1024;
/// Chunks of a sorted set are smaller: in one of its two trees each member goes into a different page, and all those pages are in
/// memory at once.
const SCORED_CHUNK_BYTES: usize = 64 * 1024;

impl Form {
    /// The chunk that begins at the index `start`, and the index after it.
    pub fn next_portion(&self, kind: ValueType, start: usize) -> (Self, usize) {
        self.portion(kind, start, if kind == ValueType::SortedSet { SCORED_CHUNK_BYTES } else { CHUNK_BYTES })
    }

    /// All chunks of a flat collection. A hash or a set is split in the order of the CRC-32C of its names, which is the order of a paged
    /// one. In the order of the names themselves, adding each chunk would rewrite all pages.
    pub fn portions(&self, kind: ValueType) -> Vec<Self> {
        let (mut portions, mut start) = (Vec::new(), 0);
        if !matches!(kind, ValueType::Hash | ValueType::Set) {
            while start < self.len(kind) {
                let (portion, next_index) = self.next_portion(kind, start);
                portions.push(portion);
                start = next_index;
            }
            return portions;
        }
        let mut indexes: Vec<_> = (0..self.len(kind)).collect();
        indexes.sort_by_cached_key(|index| crc32c::crc32c(self.element(kind, *index).name));
        let mut elements = indexes.into_iter().map(|index| self.element(kind, index)).peekable();
        while elements.peek().is_some() {
            let (mut pairs, mut bytes) = (Vec::new(), 0);
            while let Some(element) = elements.next_if(|_| bytes <= CHUNK_BYTES) {
                bytes += element.name.len() + element.value.len() + 2 * super::CELL_OVERHEAD_BYTES;
                pairs.push((element.name, element.value));
            }
            portions.push(match kind {
                ValueType::Hash => Hash::default().with(pairs).form().clone(),
                _ => Set::default().with(pairs.into_iter().map(|(member, _)| member)).form().clone(),
            });
        }
        portions
    }

    /// The size of the longest field, value, element, member or entry of a flat collection.
    pub fn longest(&self, kind: ValueType) -> usize {
        if kind == ValueType::Stream {
            return Stream(self.clone()).largest_entry_bytes();
        }
        let elements = (0..self.len(kind)).map(|index| self.element(kind, index));
        elements.map(|element| element.name.len().max(element.value.len())).max().unwrap_or(0)
    }
}

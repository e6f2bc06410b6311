//! Encodes a collection that a command has changed, and decides whether it is stored as a single value or in pages.
//!
//! A large collection is a tree of *pages* under a *head*, its key's row.

use super::RequestResources;
use crate::api::admission::budget::{Budget, Stop};
use crate::api::error::ApiError;
use crate::collections::paged::PageWrites;
use crate::collections::{ELEMENTS_MAX, EncodeOptions, RawCollection};
use crate::types::{Value, ValueType};

/// The cost of splitting a collection into pages, in steps of a `Budget` for each of its bytes.
const PAGING_STEPS_PER_BYTE: usize = 8;

impl RequestResources {
    /// Encodes a changed collection: the value for its key, and the pages to write with it, if any.
    ///
    /// A head buffers recent changes, and moves them into pages after enough writes. Several commands may change the collection in one
    /// write, which must count only once. So `is_first_change` is true only for the first of them.
    pub(in crate::api) fn encode_for_write(
        &self,
        collection: &RawCollection,
        kind: ValueType,
        is_first_change: bool,
        budget: &Budget,
    ) -> Result<(Value, Option<PageWrites>), Stop> {
        let value_bytes_max = self.service.config().value_bytes_max;
        if collection.len(kind) > ELEMENTS_MAX {
            let why = format!("a {kind} has at most {ELEMENTS_MAX} elements; nothing was written");
            return Err(ApiError::TooLarge(why).into());
        }
        if collection.is_too_large_for_flat(kind, value_bytes_max) {
            budget.charge(PAGING_STEPS_PER_BYTE * collection.approximate_bytes())?;
        }
        let options = EncodeOptions { value_bytes_max, is_first_change, is_contended: self.is_contended };
        let (bytes, writes) = collection.encode(kind, options, rand::random);
        Ok((Value::from(bytes).with_type(kind), writes))
    }
}

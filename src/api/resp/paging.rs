//! How a command opens and saves a collection. A collection is stored in one of two *forms* (`RawCollection`):
//!
//! - *flat*: one value.
//! - *paged*: a head under the collection's key, and a tree of further rows, the *pages*.
//!
//! These methods extend `Workspace`, a running command's access to rows, pages, memory and CPU budget. A `Stop` is the error with
//! which a command fails, or asks to be run again with more pages, memory or time.

use std::rc::Rc;

use super::workspace::Workspace;
use crate::api::admission::budget::Stop;
use crate::api::admission::work_memory::MemoryUse;
use crate::api::error::ApiError;
use crate::collections::paged::PageSource;
use crate::collections::{Malformed, RawCollection};
use crate::types::{Value, ValueType};

/// This many bytes can be copied within the usual timeout of a command.
const SHORT_TIMEOUT_BYTES_MAX: usize = 256 * 1024;
/// The CPU cost of flattening a collection, in steps of about a nanosecond.
const FLATTEN_STEPS_PER_BYTE: usize = 8;

impl Workspace<'_> {
    /// Opens a collection from the value of its key. A paged one gets a reader for its pages.
    pub(super) fn decode_collection(&self, value: &Value) -> Result<RawCollection, Malformed> {
        RawCollection::open(value, || self.page_reader() as Rc<dyn PageSource>)
    }

    /// The value to store under the collection's key. The collection's pages are written when the command ends.
    ///
    /// Several commands of a batch may change the same collection, and all their changes go to the replicas as one write. A paged
    /// collection counts its writes, to decide when the changes that its head has buffered move into the pages. So that a batch counts
    /// only once, `is_first_change` is true only for the first of its commands.
    pub(super) fn encode_collection(
        &self,
        form: &RawCollection,
        kind: ValueType,
        is_first_change: bool,
    ) -> Result<Value, Stop> {
        let (value, changed_pages) = self.resources.encode_for_write(form, kind, is_first_change, self.budget)?;
        if let Some(changed_pages) = changed_pages {
            // The page reader also collects the pages that the command writes.
            self.page_reader().write(changed_pages);
        }
        Ok(value)
    }

    /// Stops the command unless it has the longer timeout of a large transaction. The command is then run again with that timeout.
    pub(super) fn require_long_timeout(&self) -> Result<(), Stop> {
        if self.resources.has_long_timeout { Ok(()) } else { Err(Stop::NeedsLongTimeout) }
    }

    /// The whole collection in the flat form, which may take at most `bytes_max` bytes.
    pub(super) fn flattened(&self, value: &Value, bytes_max: usize) -> Result<RawCollection, Stop> {
        let form = self.decode_collection(value).map_err(|why| ApiError::Invalid(why.to_string()))?;
        let total_bytes = form.approximate_bytes();
        if total_bytes > SHORT_TIMEOUT_BYTES_MAX {
            self.require_long_timeout()?;
        }
        let transaction_bytes_max = self.resources.memory_bounds().transaction;
        let bytes_max = bytes_max.min(transaction_bytes_max);
        // Two copies: the flat form, and the dump or the new pages made from it.
        self.reserve_memory(MemoryUse::Copies, 2 * total_bytes.min(bytes_max))?;
        self.budget.charge(FLATTEN_STEPS_PER_BYTE * total_bytes)?;
        let too_large = || {
            ApiError::TooLarge(format!(
                "the {} takes more than {bytes_max} bytes, the most that is copied or dumped at once ([node] memory_max): read it in ranges or by a scan",
                value.value_type()
            ))
        };
        Ok(form.flattened(value.value_type(), bytes_max).ok_or_else(too_large)?)
    }
}

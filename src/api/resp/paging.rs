//! How a command opens and saves a collection, whether it is flat (one value) or paged (a tree of pages).
//!
//! A `Workspace` is everything that a running command may access. Its `budget` counts CPU work, in *steps* of about a nanosecond. Its
//! `supply` provides pages and accounts for memory. A `Stop` ends the current attempt to run the command.

use std::rc::Rc;

use super::operation::Workspace;
use crate::api::admission::budget::Stop;
use crate::api::admission::work_memory::MemoryUse;
use crate::api::error::ApiError;
use crate::collections::paged::PageSource;
use crate::collections::{Form, Malformed};
use crate::types::{InvalidInput, Value, ValueType};

/// This many bytes can be copied within the usual timeout of a command.
const USUAL_BYTES_MAX: usize = 256 * 1024;

impl Workspace<'_> {
    /// Opens a collection from the value of its key. A paged one gets a reader for its pages.
    pub(super) fn form_of(&self, value: &Value) -> Result<Form, Malformed> {
        Form::open(value, || self.page_reader() as Rc<dyn PageSource>)
    }

    /// The value to store under the collection's key. The collection's pages are written when the command ends.
    /// `is_first_change` says that this is the first of the changes that go into one write.
    pub(super) fn value_of(&self, form: &Form, kind: ValueType, is_first_change: bool) -> Result<Value, Stop> {
        let (value, writes) = self.supply.stored(form, kind, is_first_change, self.budget)?;
        if let Some(writes) = writes {
            self.page_reader().write(writes);
        }
        Ok(value)
    }

    /// Ends the whole transaction if an element is too long, as one from a script or a dump can be.
    pub(super) fn check_element(&self, bytes: usize) -> Result<(), ApiError> {
        let max = self.buffer.value_bytes_max();
        if bytes > max { Err(InvalidInput::ValueTooLarge { bytes, max }.into()) } else { Ok(()) }
    }

    /// Stops the command unless it has the longer timeout of a large transaction. The command is then run again with that timeout.
    pub(super) fn take_time_for_many(&self) -> Result<(), Stop> {
        if self.supply.has_time_for_many { Ok(()) } else { Err(Stop::NeedsTime) }
    }

    /// The whole collection in the flat form, which may take at most `bytes_max` bytes.
    pub(super) fn flattened(&self, value: &Value, bytes_max: usize) -> Result<Form, Stop> {
        let form = self.form_of(value).map_err(|why| ApiError::Invalid(why.to_string()))?;
        if form.weight() > USUAL_BYTES_MAX {
            self.take_time_for_many()?;
        }
        let bytes_max = bytes_max.min(self.supply.memory_bounds().transaction);
        // Two copies: the flat form, and the dump or the new pages made from it.
        self.hold(MemoryUse::Copies, 2 * form.weight().min(bytes_max))?;
        // Flattening is charged 8 steps a byte.
        self.budget.pay(8 * form.weight())?;
        let too_large = || {
            ApiError::TooLarge(format!(
                "the {} takes more than {bytes_max} bytes, the most that is copied or dumped at once ([node] memory_max): read it in ranges or by a scan",
                value.value_type()
            ))
        };
        Ok(form.flattened(value.value_type(), bytes_max).ok_or_else(too_large)?)
    }
}

//! How much one connection has under way, and whether it may begin more. Pure.
//!
//! A command that is begun will make its reply whether or not the client reads. So it counts by the row that it names, too.

use std::sync::Arc;

use super::load::{GUESSED_BYTES, ORG_BYTES_MAX};
use super::org_in_flight::{Crowd, CrowdShare};
use crate::api::metrics::Class;
use crate::types::Org;

/// The most commands of one connection that wait for something at once.
const COMMANDS_MAX: usize = 256;
/// While commands of its org wait for their turn, a connection begins no more than this. The rest stays in its socket.
const CROWDED_BYTES_MAX: usize = 512 * 1024;
/// A reply of unknown size counts as so much at most, so that several are under way however large values may be.
const GUESSED_REPLY_BYTES_MAX: usize = 512 * 1024;

/// What one command counts for.
#[derive(Debug, Clone, Copy)]
pub(in crate::api) struct Weight {
    /// The memory that it holds from the beginning.
    input_bytes: usize,
    /// That, or the row that it finds or leaves.
    pub(in crate::api) bytes: usize,
}

impl From<usize> for Weight {
    fn from(input_bytes: usize) -> Self {
        Self { input_bytes, bytes: input_bytes }
    }
}

impl Weight {
    /// Of a command whose row has `found` bytes, if that is known. `reply_bytes_max` is given where the reply may be the value.
    pub(in crate::api) fn of_row(input_bytes: usize, found: Option<usize>, reply_bytes_max: Option<usize>) -> Self {
        let guessed = reply_bytes_max.map_or(GUESSED_BYTES, |max| max.min(GUESSED_REPLY_BYTES_MAX));
        Self::from(input_bytes).at_least(found.unwrap_or(guessed))
    }

    pub(in crate::api) fn at_least(self, bytes: usize) -> Self {
        Self { bytes: self.bytes.max(bytes), ..self }
    }
}

/// The commands under way, together.
pub(in crate::api) struct Flight {
    commands: CrowdShare,
    pub(in crate::api) writes: usize,
    pub(in crate::api) input_bytes: usize,
    bytes: usize,
}

impl Flight {
    pub(in crate::api) fn new(crowd: &Arc<Crowd>) -> Self {
        Self { commands: CrowdShare::new(crowd), writes: 0, input_bytes: 0, bytes: 0 }
    }

    pub(in crate::api) fn add(&mut self, org: &Org, weight: Weight, class: Class) {
        self.commands.add(org);
        self.writes += usize::from(matches!(class, Class::Write));
        self.input_bytes += weight.input_bytes;
        self.bytes += weight.bytes;
    }

    pub(in crate::api) fn remove(&mut self, weight: Weight, class: Class) {
        self.commands.remove();
        self.writes -= usize::from(matches!(class, Class::Write));
        self.input_bytes -= weight.input_bytes;
        self.bytes -= weight.bytes;
    }

    pub(in crate::api) fn is_full(&self, is_crowded: impl FnOnce() -> bool) -> bool {
        self.commands.len() >= COMMANDS_MAX
            || self.commands.is_full()
            || self.bytes >= ORG_BYTES_MAX
            || (self.bytes >= CROWDED_BYTES_MAX && is_crowded())
    }
}

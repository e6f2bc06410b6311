//! The in-flight limit of one connection: its commands and bytes in flight, and whether it may start more. Pure.
//!
//! A command that has started produces its reply whether or not the client reads. So its cost includes the size of the row that it names.

use std::sync::Arc;

use super::load::{GUESSED_BYTES, ORG_BYTES_MAX};
use super::org_in_flight::{PipelineLimit, PipelineShare};
use crate::api::metrics::Class;
use crate::types::Org;

/// The most commands that one connection may have in flight.
const COMMANDS_MAX: usize = 256;
/// While commands of its org are queued for admission, a connection keeps at most this many bytes in flight. The rest stays in its socket.
const CONGESTED_BYTES_MAX: usize = 512 * 1024;
/// The largest estimate for a reply of unknown size, so that several commands can be in flight however large values may be.
const GUESSED_REPLY_BYTES_MAX: usize = 512 * 1024;

/// The estimated cost of one command, in bytes.
#[derive(Debug, Clone, Copy)]
pub(in crate::api) struct CommandCost {
    /// The memory that the command's input holds from the start.
    input_bytes: usize,
    /// The size of the input, or of the row that the command reads or writes, whichever is larger.
    pub(in crate::api) bytes: usize,
}

impl From<usize> for CommandCost {
    fn from(input_bytes: usize) -> Self {
        Self { input_bytes, bytes: input_bytes }
    }
}

impl CommandCost {
    /// The cost of a command whose row has `row_bytes` bytes, if known. `reply_bytes_max` is given if the reply may contain the value.
    pub(in crate::api) fn of_row(input_bytes: usize, row_bytes: Option<usize>, reply_bytes_max: Option<usize>) -> Self {
        let guessed = reply_bytes_max.map_or(GUESSED_BYTES, |max| max.min(GUESSED_REPLY_BYTES_MAX));
        Self::from(input_bytes).at_least(row_bytes.unwrap_or(guessed))
    }

    pub(in crate::api) fn at_least(self, bytes: usize) -> Self {
        Self { bytes: self.bytes.max(bytes), ..self }
    }
}

/// The totals of one connection's commands in flight.
pub(in crate::api) struct ConnectionInFlight {
    /// Their number, which also counts against the limits of the org and the node.
    commands: PipelineShare,
    pub(in crate::api) writes: usize,
    pub(in crate::api) input_bytes: usize,
    bytes: usize,
}

impl ConnectionInFlight {
    pub(in crate::api) fn new(pipeline_limit: &Arc<PipelineLimit>) -> Self {
        Self { commands: PipelineShare::new(pipeline_limit), writes: 0, input_bytes: 0, bytes: 0 }
    }

    pub(in crate::api) fn add(&mut self, org: &Org, cost: CommandCost, class: Class) {
        self.commands.add(org);
        self.writes += usize::from(matches!(class, Class::Write));
        self.input_bytes += cost.input_bytes;
        self.bytes += cost.bytes;
    }

    pub(in crate::api) fn remove(&mut self, cost: CommandCost, class: Class) {
        self.commands.remove();
        self.writes -= usize::from(matches!(class, Class::Write));
        self.input_bytes -= cost.input_bytes;
        self.bytes -= cost.bytes;
    }

    /// Whether the connection must start no further command. `is_congested` says whether commands of its org wait for admission.
    pub(in crate::api) fn is_full(&self, is_congested: impl FnOnce() -> bool) -> bool {
        self.commands.len() >= COMMANDS_MAX
            || self.commands.is_full()
            || self.bytes >= ORG_BYTES_MAX
            || (self.bytes >= CONGESTED_BYTES_MAX && is_congested())
    }
}

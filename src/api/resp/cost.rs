//! What commands cost, roughly, in the steps of [`budget`](crate::api::budget). Pure.

use super::edit::Edit;
use super::float::Float;
use super::request::{ReadAs, Request};
use crate::api::budget::{ITEM_STEPS, SLICE_STEPS, copy_steps};
use crate::api::scratch::Scratch;
use crate::types::Key;

/// Of what goes through a table of the node, or begins a job of several keys.
pub(super) const LARGE_ITEM_STEPS: usize = SLICE_STEPS / 32;

/// What it takes to understand a command of so many bytes, and to answer it where it concerns no key.
pub(super) fn of_command(name: Option<&str>, bytes: usize) -> usize {
    // One that was refused may have been of a costly kind.
    let name = name.unwrap_or("restore");
    match name {
        "get" | "set" => ITEM_STEPS + copy_steps(bytes),
        // They go through all connections, scripts or commands.
        "client|list" | "client|kill" | "script|flush" | "command" | "command|docs" | "command|info" => SLICE_STEPS / 2,
        "info" | "config|get" | "subscribe" | "psubscribe" | "unsubscribe" | "punsubscribe" => {
            LARGE_ITEM_STEPS + 16 * bytes
        }
        // Its value is unpacked to 88 times its length at most.
        "restore" => ITEM_STEPS + 128 * bytes,
        // Even a short number is read with thousands of digits where its exponent is large.
        "incrbyfloat" => LARGE_ITEM_STEPS + 128 * bytes,
        _ => ITEM_STEPS + bytes,
    }
}

impl ReadAs {
    /// What it takes to work the answer out of a value of so many bytes, beside copying it.
    pub(super) fn steps(self, bytes: usize) -> usize {
        match self {
            Self::Bits(asked) => 2 * asked.bytes(bytes),
            Self::Dump => 3 * bytes,
            _ => 0,
        }
    }
}

impl Edit {
    pub(super) fn steps(&self, before: &[u8]) -> usize {
        let copy = copy_steps(before.len().max(self.growth()));
        match self {
            Self::Range { .. } | Self::Bit { .. } => copy,
            Self::Fields(steps) => copy + steps.len() * ITEM_STEPS,
            Self::Add(more) if more.is_modest() && Float::looks_modest(before) => 8 * ITEM_STEPS,
            // The sum may have thousands of digits.
            Self::Add(_) => 16 * SLICE_STEPS,
        }
    }
}

impl Request {
    /// What it takes on these rows. `MGET`, `BITOP` and `LCS` pay for their values as they go.
    pub(super) fn steps(&self, scratch: &Scratch) -> usize {
        let length = |key: &Key| scratch.peek(key).len();
        let own = match self {
            Self::Read(key, read_as) => copy_steps(length(key)) + read_as.steps(length(key)),
            Self::Write(key, ..) => copy_steps(length(key) + self.value_bytes()),
            Self::Edit(key, edit) => edit.steps(scratch.peek(key)),
            Self::GetFields(_, fields) => fields.len() * ITEM_STEPS,
            _ => self.keys().len() * ITEM_STEPS,
        };
        ITEM_STEPS + own
    }

    /// The length of the value that a write of one key brings along: of `RESTORE`, more than was sent.
    pub(super) fn value_bytes(&self) -> usize {
        match self {
            Self::Write(_, update, _) => update.change.value().map_or(0, |value| value.as_bytes().len()),
            _ => 0,
        }
    }
}

//! Which commands may take something that only their reply hands over, such as a job. They wait for the outcome of their write instead
//! of ending with `TIMEOUT` (`executor/overdue.rs`). Pure.

use super::blocking::is_plain_pop;

/// Whether the command of this name may. Only its run shows what a script does, and that may be on another node.
pub(super) fn takes(name: &str) -> bool {
    let is_blocking_pop = matches!(name, "blpop" | "brpop" | "blmpop" | "bzpopmin" | "bzpopmax" | "bzmpop");
    let is_move = matches!(name, "lmove" | "blmove" | "rpoplpush" | "brpoplpush");
    let is_delivery = matches!(name, "xreadgroup" | "xclaim" | "xautoclaim");
    is_plain_pop(name) || is_blocking_pop || is_move || is_delivery || matches!(name, "eval" | "evalsha")
}

/// What the commands of a transaction do.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(super) struct QueuedEffects {
    reads: bool,
    writes: bool,
}

impl QueuedEffects {
    /// Adds a command by its name and flag in the table of commands.
    pub(super) fn add(&mut self, name: &str, flag: &str) {
        self.reads |= flag == "readonly" || takes(name);
        self.writes |= flag == "write" || takes(name);
    }

    /// A transaction can also take by a read and a write, such as `LRANGE` and `LTRIM`.
    pub(super) fn take(self) -> bool {
        self.reads && self.writes
    }
}

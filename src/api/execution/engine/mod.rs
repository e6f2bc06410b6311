//! Runs commands on the Raft log. Each has one way: its node checks rights and limits and sends it, and the leader runs it once.
//!
//! - `origin.rs` sends the commands of the Redis dialect.
//! - `replicator.rs` sends updates and transactions, as which the HTTP dialect reads and writes.
//! - `runner.rs` runs both at the leader, on the rows of `rows.rs`.
//! - `collector.rs` looks for garbage beside the leader, and sends it commands too. `garbage.rs` runs those.

mod collector;
mod garbage;
mod messages;
mod origin;
mod replicator;
pub(super) mod rows;
mod runner;

use std::sync::Weak;
use std::time::Duration;

use outrigger_log::{Origin, Replica};

/// A node's way to the log.
pub(crate) struct Engine {
    origin: Origin,
    /// An observer has none. Weak, because it holds the service, which holds this.
    replica: Weak<Replica>,
    timeout_default: Duration,
}

impl Engine {
    pub(crate) fn new(origin: Origin, replica: Weak<Replica>, timeout_default: Duration) -> Self {
        Self { origin, replica, timeout_default }
    }

    pub(crate) fn has_leader(&self) -> bool {
        self.origin.has_leader()
    }
}

/// The reason for refusing what the log cannot do.
pub(in crate::api) fn not_on_log(what: &str) -> String {
    format!("{what} is not available with OUTRIGGER_REPLICATION=log")
}

//! One Raft log, and the one way of a command through it.
//!
//! ```text
//!   client ─► origin ── one ordered stream ──► leader: runs it once ─► entry ─► followers sync
//!     ▲                                           │ a majority has the entry
//!     └───────────────── answer ◄─────────────────┘
//! ```
//!
//! Every node has an [`Origin`], which numbers its clients' commands and sends them to the leader. A voter also has a [`Replica`] of the
//! log, which is its [copy](VoterCopy) of the shards. An observer may keep [copies](ObserverCopies) of some.
//! Raft itself is openraft's. This crate knows nothing of files, sockets or what a command means: its user supplies a [`Journal`], the
//! [`Shards`], a [`Network`] and a [`Runner`].

mod change;
mod comparison;
pub mod conversion;
mod copy;
mod entry;
mod history;
pub mod in_place;
mod journal;
mod kept;
mod leader;
mod lease;
mod origin;
mod pop;
mod raft;
mod replica;
mod request;
mod shards;
mod stream;
mod subscription;
#[cfg(feature = "suite")]
mod suite;
#[cfg(test)]
mod tests;
mod transfer;
mod voters;

use std::sync::Arc;

pub use change::{Cause, Change, Row};
pub use comparison::{Compared, Comparison};
pub use copy::ObserverCopies;
pub use history::{History, HistoryQuery, WatchPosition};
pub use journal::{Journal, OpenedJournal};
pub use leader::{Awaited, InFlight, Prepared, Queries, Ran, RowReader, Runner, Turn};
pub use origin::{Failure, OnCommit, Origin, OriginParts, RoleParts, Submitted};
pub use pop::{IsUnwanted, Popped, Source};
pub use raft::{Recovery, SettledVoters, VoterCopy};
pub use replica::{Replica, ReplicaParts};
pub use request::{Blocking, Command};
pub use shards::Shards;
pub use stream::{MessageSender, Network, Stream, encode};
pub use subscription::{Committed, Copies, Position, Prefix};
#[cfg(feature = "suite")]
pub use suite::run_storage_suite;
pub use voters::Voters;

/// Gives the cluster's time, in Unix nanoseconds.
pub type Time = Arc<dyn Fn() -> i64 + Send + Sync>;

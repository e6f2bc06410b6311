//! The Raft logs, and the one way of a command through them.
//!
//! ```text
//!   client ─► origin ── one ordered stream ──► leader: runs it once ─► entry ─► followers sync
//!     ▲                                           │ a majority has the entry
//!     └───────────────── answer ◄─────────────────┘
//! ```
//!
//! Each shard belongs to one [group](GroupId), which has one log. For each group, every node has an [`Origin`], which numbers its clients'
//! commands and sends them to the leader. The group's voters also have a [`Replica`] of the log, which is their [copy](VoterCopy) of its shards.
//! All other nodes are its observers, and may keep [copies](ObserverCopies) of some. A node's groups share a [journal](SharedJournal) and [`Limits`].
//!
//! Raft itself is openraft's. This crate knows nothing of files, sockets or what a command means: its user supplies a [`Journal`], the
//! [`Shards`], a [`Network`] and a [`Runner`].

mod budget;
mod change;
mod comparison;
pub mod conversion;
mod copy;
mod entry;
mod groups;
mod history;
pub mod in_place;
mod journal;
mod kept;
mod leader;
mod lease;
mod limits;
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
pub use groups::{GroupId, PerGroup, place};
pub use history::{History, HistoryQuery, WatchPosition};
pub use journal::{GroupJournal, Journal, OpenedJournal, SharedJournal};
pub use leader::{Awaited, InFlight, Prepared, Queries, Ran, RowReader, Runner, Turn};
pub use limits::{Limits, STREAMS_MAX};
pub use origin::{Failure, OnCommit, Origin, OriginParts, RoleParts, Submitted};
pub use pop::{IsUnwanted, Popped, Source};
pub use raft::{Recovery, SettledVoters, VoterCopy, is_unfounded};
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

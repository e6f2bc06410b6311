//! Per-key Paxos in the manner of CASPaxos (Rystsov, 2018), with ballots that are derived from the clock. Pure: time,
//! randomness and messages come in as arguments, effects go out as values; nothing here reads a clock, a file or a
//! socket.
//!
//! ```text
//!  client's update ─► Proposer ── Prepare ──► Acceptor ×n      promise, and what is accepted so far
//!                        │  ◄──── Promised ──────┘
//!                        │ evaluate on the highest vote
//!                        ├─────── Accept ───► Acceptor ×n ──► Entry ─► journal ─► fsync ─► Durable
//!                        │  ◄──── Accepted ──────┘                        (only that opens a Sealed answer)
//!                        ▼ a majority: chosen
//!               commit here, answer the client, tell the others: Commit
//! ```
//!
//! "Rule n" in a comment refers to a heading of docs/protocol.md. This module has no leaders, no terms, no log order
//! across keys, no membership change, and no I/O.
//!
//! * [`Record`] is what is voted on; [`Vote`] is what an acceptor holds for a key.
//! * [`Acceptor`] keeps promises and pending records of all keys of a node; every answer that needs the disk comes out
//!   as [`Sealed`], to be opened with the [`Durable`] that only a finished fsync yields.
//! * [`Proposer`] runs at most one round per key; updates that wait for the same key are folded into one round.
//!   `round.rs`, `base.rs`, `updates.rs` and `tries.rs` have the parts of a round, and `retry.rs` handles its failures.
//! * `timing.rs` and `contention.rs` have the timeouts and back-offs. They are hints, on which safety does not depend.
//! * `bundles/` extends acceptor and proposer to transactions over several keys (rule 14), and `gaps/` tracks whether a copy may
//!   hold only part of one (rule 17).
//! * `direct.rs` skips the Prepare if this node wrote the key last (rule 5), and `settling.rs` completes open votes (rule 7).
//! * `refusals.rs` refuses old ballots for garbage collection (rule 10), and `lost.rs` all ballots of a shard whose file is lost (rule 13).
//! * `checks/` has a majority confirm rows that a node has read from its own copy (rule 19), and `leases/` makes that last (rule 20).
//! * `versions.rs` issues the versions of local writes (rule 9).
//! * `packed/` encodes messages and journal entries, `rules.rs` checks invariants at run time, and `model/` has the model checks.

mod acceptor;
mod action;
mod base;
mod bundles;
mod checks;
mod contention;
mod direct;
mod flush;
mod gaps;
mod leases;
mod lost;
mod message;
#[cfg(test)]
mod model;
mod packed;
mod proposer;
mod proposer_config;
mod record;
mod refusals;
mod retry;
mod round;
mod rules;
mod sealed;
mod settling;
mod take_all;
#[cfg(test)]
mod tests;
mod timing;
mod tries;
mod updates;
mod versions;

pub use super::replicator::{Contended, FreshReads, OnChosen};
pub use acceptor::{Acceptor, AcceptorConfig, Commit, Entry, Learned, Restored};
pub use action::Action;
pub use bundles::LEGACY_ROUND_KEYS_MAX;
pub use bundles::{Bundle, BundleBody, BundleMessage};
pub use bundles::{Claims, Learner, LearnerStep, WantedValues, check_transaction_size};
pub use checks::{CHECK_KEYS_MAX, Check, CheckAction, CheckAnswer, CheckOutcome, CheckTargets, Checker, ReadVersion};
pub use contention::{OnConflict, REFUSED_AS_AHEAD, contention_error, no_answer_error};
pub use gaps::{GapSet, GapTracker};
pub use leases::{
    GRANTOR_TERM, HOLDER_TERM, HolderId, KeyHash, LeaseGrantor, LeaseHolder, LeaseMessage, LeaseNotice, LeaseRequest,
};
pub use lost::ALL_BALLOTS;
pub use message::{Address, Body, Message, Refusal};
pub use packed::{PackedReader, PackedWriter};
pub use proposer::{Proposer, ProposerCounts};
pub use proposer_config::ProposerConfig;
pub use record::{LINEAGE_MAX, Lineage, LocalWrite, Record, Vote};
pub use rules::BrokenRule;
pub use sealed::{Durable, Lsn, Sealed, SealedQueue};
pub use updates::OpId;

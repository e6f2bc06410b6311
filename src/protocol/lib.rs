//! Outrigger's protocol, without I/O: time, randomness and messages come in as arguments, and effects go out as values.
//!
//! It depends on no runtime, database or network library, so the compiler keeps them out. `clippy.toml` bans the clocks of `std`.
//! Its model checks look at millions of states, so it is optimised in every profile.
//!
//! | module | what it is |
//! | --- | --- |
//! | [`clock`] | what a clock is, and the hybrid logical clock that issues ballots |
//! | [`store`] | rows, updates, transactions and digests |
//! | `cluster` | who is a member, who votes, and which voters replicate which shard |
//! | `replication` | Paxos on one key and on several, its messages, and the repair of replicas |
//!
//! The crate `outrigger` drives all this, and re-exports it from its modules of the same names. Use it from there: this crate has
//! no stable interface of its own. Hidden items are public for `outrigger` alone.

#![forbid(unsafe_code)]
// Tests play the journal, and the model checks report how long they took.
#![cfg_attr(test, allow(clippy::disallowed_methods))]

pub mod clock;
#[doc(hidden)]
pub mod cluster;
#[doc(hidden)]
pub mod replication;
pub mod store;

use outrigger_types::{self as types, messagepack};

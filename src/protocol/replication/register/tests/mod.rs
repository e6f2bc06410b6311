//! Tests of Paxos on a single key, and the helpers that they share.
//!
//! - `world.rs` simulates several nodes and the network between them, and `random.rs` runs random events on it.
//! - `one_acceptor.rs`, `one_proposer.rs` and `direct.rs` drive a single node by hand.
//! - `disk.rs` and `voters.rs` are also used by the model checks.

mod direct;
mod disk;
mod one_acceptor;
mod one_proposer;
mod random;
mod voters;
mod world;

use std::time::Duration;

pub(super) use disk::Disk;
pub(super) use voters::{Voters, nodes};

use super::*;
use crate::clock::{HybridClock, Now};
use crate::cluster::membership::Quorums;
use crate::replication::Decision;
use crate::store::update::{Change, Condition, Op, Row, Update, Verdict};
use crate::store::{Rejection, Stored, StoredRow};
use crate::types::{Ballot, Key, ShardId, Slot, Value};

const NOW: Now = Now { wall: 1_000_000, monotonic: Duration::ZERO };

/// This many milliseconds after `NOW` on the monotonic clock. The wall clock stands still.
fn at(ms: u64) -> Now {
    Now { monotonic: Duration::from_millis(ms), ..NOW }
}

pub(super) fn row_of(Record { ballot, upd, op, .. }: Record) -> StoredRow {
    StoredRow { op, upd, ballot }
}

/// The value of a counter, which is zero without a row.
pub(super) fn counter_value(row: Option<&Row>) -> i64 {
    row.map_or(0, |row| std::str::from_utf8(row.value.as_bytes()).unwrap().parse().unwrap())
}

/// The one key that these tests use.
fn address() -> Address {
    Address { shard: ShardId::parse("", "default").unwrap(), key: Key::parse("k").unwrap() }
}

/// The acceptor and the proposer of node `slot` among this many `voters`, started from what its journal held.
fn start_node(slot: usize, restored: Restored, voters: usize) -> (Acceptor, Proposer) {
    let clock =
        HybridClock::new(Slot::new(u16::try_from(slot).unwrap()).unwrap(), Duration::from_secs(10), restored.ceiling);
    let mut proposer =
        Proposer::new(ProposerConfig::new(slot, Quorums::majority_of(0..voters), slot as u64 + 1), clock);
    proposer.set_reachable((0..voters).collect());
    (Acceptor::new(AcceptorConfig { promises_max: 8, ..AcceptorConfig::default() }, restored), proposer)
}

/// The acceptor and the proposer of node 0 among three voters, with an empty journal.
fn new_node() -> (Acceptor, Proposer) {
    start_node(0, Restored::default(), 3)
}

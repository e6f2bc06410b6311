//! Tests of leases, on the product's own grantors, holders and acceptors.
//!
//! - `world.rs` and `scenarios.rs` try every order of the leases' messages and of time, beside simple writers.
//! - `beside_writers.rs` does the reverse: simple leases, in the worlds of the real proposers.
//! - `policy.rs` has what safety does not depend on: when leases are asked for and granted, and the bounds on memory.

pub(in crate::replication::register) mod beside_writers;
mod policy;
mod scenarios;
mod world;

use super::*;
use crate::clock::{Now, nanos};
use crate::replication::register::{Lineage, Record};
use crate::store::update::Op;
use crate::store::{Stored, StoredRow};
use crate::types::Ballot;

const AMPLE_BYTES: usize = 1 << 24;

fn shard() -> ShardId {
    ShardId::parse("", "default").unwrap()
}

fn key(number: usize) -> Key {
    Key::parse(&number.to_string()).unwrap()
}

fn at(monotonic: Duration) -> Now {
    Now { wall: nanos(monotonic), monotonic }
}

fn record(version: usize) -> Record {
    let ballot = Ballot(2 * version as i64);
    Record { ballot, upd: ballot, op: Op::Put("v".into()), lineage: Lineage::default() }
}

/// Version 0 is no row.
fn stored(version: usize) -> Stored {
    let Record { ballot, upd, op, .. } = record(version);
    Stored { row: (version > 0).then_some(StoredRow { op, upd, ballot }), floor: Ballot::ZERO }
}

fn version_of(number: usize, version: usize) -> ReadVersion {
    ReadVersion::of(&key(number), &stored(version), 0).unwrap()
}

/// Makes one read, and returns whether leases answer for it.
fn reads_by_lease(holder: &mut LeaseHolder, now: Now, shard: &ShardId, read: &ReadVersion) -> bool {
    let mut versions = vec![((), read.clone())];
    holder.remove_leased(now, shard, &mut versions);
    versions.is_empty()
}

/// Returns the holder's confirmation.
fn deliver_notice(holder: &mut LeaseHolder, from: usize, message: LeaseMessage) -> Option<LeaseMessage> {
    let LeaseMessage::Notice(to, notice) = message else { panic!("{message:?} is no notice") };
    holder.on_notice(from, to, notice)
}

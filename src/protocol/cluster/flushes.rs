//! Flushes (rule 31 of docs/protocol.md): all keys of a shard are deleted by two changes of the configuration, however many they are.
//! This file has what the configuration says of them, and `flush_steps.rs` has the changes.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::quorums::{Quorums, pairs};
use crate::clock::nanos;
use crate::store::flushed_up_to;
use crate::types::{Ballot, Key, ShardId};

/// The most shards that have a flush in the configuration at once.
pub const FLUSHED_SHARDS_MAX: usize = 256;

/// A flush that is in force.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct FlushInForce {
    /// Clients' values up to this version count as deleted. No round has it as its ballot.
    pub version: Ballot,
    /// The first epoch in which they do.
    pub epoch: u64,
    /// The slots of the replicas that had reported by then, and so had stopped writing before the flush took effect.
    pub reporters: BTreeSet<usize>,
}

/// The flushes of one configuration.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Flushes {
    /// How many epochs so far have been steps of flushes, and so changed no voter.
    pub(super) epochs: u64,
    /// The shards that wait for a flush, each with the epoch in which that began.
    #[serde(with = "pairs")]
    pub(super) pending: BTreeMap<ShardId, u64>,
    #[serde(with = "pairs")]
    pub(super) in_force: BTreeMap<ShardId, FlushInForce>,
}

impl Flushes {
    /// The shards that wait for a flush, each with the epoch in which that began.
    pub fn pending(&self) -> &BTreeMap<ShardId, u64> {
        &self.pending
    }

    /// The last flush of each shard whose rows may still be stored.
    pub fn in_force(&self) -> &BTreeMap<ShardId, FlushInForce> {
        &self.in_force
    }

    /// The version up to which the key's values count as deleted. Zero without a flush.
    pub fn version_for(&self, shard: &ShardId, key: &Key) -> Ballot {
        self.in_force.get(shard).map_or(Ballot::ZERO, |flush| flushed_up_to(key, flush.version))
    }
}

/// The version of a flush, from the highest ballots that replicas have reported since it is pending, by their slots. `None` while too few
/// have answered.
///
/// A majority has to agree within `max_skew`, so that one broken clock cannot move the version far into the future (rule 11).
pub fn flush_version(highest: &BTreeMap<usize, Ballot>, quorums: &Quorums, max_skew: Duration) -> Option<Ballot> {
    let is_top_of_majority = |top: &Ballot| {
        let is_near = |ballot: &Ballot| ballot <= top && top.0.saturating_sub(ballot.0) <= nanos(max_skew);
        quorums.is_met(|slot| highest.get(&slot).is_some_and(is_near))
    };
    let top = highest.values().copied().filter(is_top_of_majority).min()?;
    // The end of the tick is also above a direct round that follows `top`, and that no majority has seen (rule 5).
    Some(Ballot(top.nanos().saturating_add(Ballot::TICK - 2)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_replica_with_a_broken_clock_does_not_set_the_version() {
        let (quorums, tick) = (Quorums::majority_of([0, 1, 2]), Ballot::TICK);
        let version = |ticks: &[i64]| {
            let highest = ticks.iter().map(|ticks| Ballot(ticks * tick + 64)).enumerate().collect();
            flush_version(&highest, &quorums, Duration::from_nanos(10 * tick.unsigned_abs()))
        };
        assert_eq!([version(&[5]), version(&[5, 900])], [None, None]);
        assert_eq!([version(&[5, 7]), version(&[5, 900, 7])], [Some(Ballot(8 * tick - 2)); 2]);
    }
}

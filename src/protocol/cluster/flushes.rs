//! Flushes (rule 31 of docs/protocol.md): all keys of a shard are deleted by two changes of the configuration, however many they are.
//!
//! ```text
//!   epoch e ── begin_flush ──► e + 1: pending ── finish_flush ──► e + 2: in force ── forget_flush ──► e + 2
//!                              no round writes                    values up to its version count as deleted
//! ```
//!
//! A flush stays in the configuration until its rows are gone, and the shard's GC floor has passed its version.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::membership::{Membership, Quorums};
use super::quorums::pairs;
use crate::clock::nanos;
use crate::types::{Ballot, Key, ShardId};

/// The most shards that have a flush in the configuration at once.
pub const FLUSHED_SHARDS_MAX: usize = 256;

/// A flush that is in force.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Flush {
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
    pending: BTreeMap<ShardId, u64>,
    #[serde(with = "pairs")]
    in_force: BTreeMap<ShardId, Flush>,
}

impl Flushes {
    /// The shards that wait for a flush, each with the epoch in which that began.
    pub fn pending(&self) -> &BTreeMap<ShardId, u64> {
        &self.pending
    }

    /// The last flush of each shard whose rows may still be stored.
    pub fn in_force(&self) -> &BTreeMap<ShardId, Flush> {
        &self.in_force
    }

    /// The version up to which the key's values count as deleted. Zero without a flush, and for an internal key: a page goes once its
    /// collection has, and a receipt has to outlast the flush.
    pub fn version_for(&self, shard: &ShardId, key: &Key) -> Ballot {
        self.in_force.get(shard).filter(|_| !key.is_internal()).map_or(Ballot::ZERO, |flush| flush.version)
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

impl Membership {
    pub fn flushes(&self) -> &Flushes {
        &self.flushes
    }

    /// The epoch without those of flushes. As long as it stays the same, so do the voters and each shard's replicas.
    pub fn placement_epoch(&self) -> u64 {
        self.epoch.saturating_sub(self.flushes.epochs)
    }

    /// The next epoch, in which the shard waits for a flush. `None` if it does already, if the voters are changing, or if too many other
    /// shards have a flush.
    pub fn begin_flush(&self, shard: &ShardId) -> Option<Self> {
        let Flushes { pending, in_force, .. } = &*self.flushes;
        let has_room = in_force.contains_key(shard) || in_force.len() + pending.len() < FLUSHED_SHARDS_MAX;
        let may_begin = has_room && !pending.contains_key(shard) && !self.is_joint() && !shard.is_system();
        may_begin.then(|| self.next_flush_epoch(|flushes, epoch| _ = flushes.pending.insert(shard.clone(), epoch)))
    }

    /// The next epoch, in which the flush that began in the epoch `since` is in force. It is cancelled if the `highest` ballots do not
    /// give it a [version](flush_version). `None` if it is not pending any more.
    pub fn finish_flush(
        &self,
        shard: &ShardId,
        since: u64,
        highest: &BTreeMap<usize, Ballot>,
        max_skew: Duration,
    ) -> Option<Self> {
        let version = flush_version(highest, &self.quorums_on(shard), max_skew);
        let finish = |flushes: &mut Flushes, epoch| {
            flushes.pending.remove(shard);
            if let Some(version) = version {
                let earlier = flushes.in_force.get(shard).map_or(Ballot::ZERO, |flush| flush.version);
                let reporters = highest.keys().copied().collect();
                flushes.in_force.insert(shard.clone(), Flush { version: version.max(earlier), epoch, reporters });
            }
        };
        (self.flushes.pending.get(shard) == Some(&since)).then(|| self.next_flush_epoch(finish))
    }

    /// This configuration without a flush that hides no row any more. No key changes, so the epoch stays.
    pub fn forget_flush(&self, shard: &ShardId, flush: &Flush) -> Option<Self> {
        (self.flushes.in_force.get(shard) == Some(flush)).then(|| {
            let mut next = self.clone();
            Arc::make_mut(&mut next.flushes).in_force.remove(shard);
            next
        })
    }

    fn next_flush_epoch(&self, change: impl FnOnce(&mut Flushes, u64)) -> Self {
        let mut next = Self { epoch: self.epoch + 1, ..self.clone() };
        let flushes = Arc::make_mut(&mut next.flushes);
        flushes.epochs += 1;
        change(flushes, next.epoch);
        next
    }

    /// This configuration so many epochs on, for a change of voters. That cancels the pending flushes, whose replicas may change.
    pub(super) fn epochs_later(&self, epochs: u64) -> Self {
        let mut next = Self { epoch: self.epoch + epochs, ..self.clone() };
        Arc::make_mut(&mut next.flushes).pending.clear();
        next
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::change::VoterChange;
    use crate::cluster::membership::fixtures::{cluster, node};

    fn shard(namespace: &str) -> ShardId {
        ShardId::parse("acme", namespace).unwrap()
    }

    const VERSION: Ballot = Ballot(Ballot::TICK - 2);

    fn reported(pending: &Membership, shard: &ShardId, since: u64, slots: &[usize]) -> Option<Membership> {
        pending.finish_flush(shard, since, &slots.iter().map(|slot| (*slot, Ballot(64))).collect(), Duration::ZERO)
    }

    fn flushed(before: &Membership, shard: &ShardId) -> Option<Membership> {
        let pending = before.begin_flush(shard)?;
        reported(&pending, shard, pending.epoch(), &[0, 1])
    }

    #[test]
    fn a_flush_takes_two_epochs_that_are_no_steps_of_a_change_of_voters() {
        let (before, cache, key) = (cluster(3, None), shard("cache"), Key::parse("k").unwrap());
        let pending = before.begin_flush(&cache).unwrap();
        assert_eq!((pending.begin_flush(&cache), reported(&pending, &cache, 1, &[0, 1])), (None, None));
        assert_eq!(pending.flushes().version_for(&cache, &key), Ballot::ZERO);

        let cancelled = reported(&pending, &cache, 2, &[0]).unwrap();
        assert!(cancelled.flushes().pending().is_empty() && cancelled.flushes().in_force().is_empty());

        let done = reported(&pending, &cache, 2, &[0, 2]).unwrap();
        assert_eq!(done.flushes().in_force()[&cache], Flush { version: VERSION, epoch: 3, reporters: [0, 2].into() });
        assert_eq!(done.flushes().version_for(&cache, &key), VERSION);
        assert_eq!(done.flushes().version_for(&cache, &Key::internal(format_args!("r1"))), Ballot::ZERO);
        assert_eq!(Membership::decode(&done.encode()), Ok(done.clone()));

        let joint = done.begin(&VoterChange::Remove(node("c"))).unwrap().unwrap();
        assert!(done.is_same_or_next_step(&before) && joint.is_same_or_next_step(&before));
        assert!(!joint.finish().unwrap().is_same_or_next_step(&before));
    }

    #[test]
    fn a_change_of_voters_cancels_a_pending_flush_and_keeps_those_in_force() {
        let pending = flushed(&cluster(3, None), &shard("a")).unwrap().begin_flush(&shard("b")).unwrap();
        let joint = pending.begin(&VoterChange::Remove(node("c"))).unwrap().unwrap();
        let alone = pending.with_sole_voter(&node("a"), pending.newest_disk(&node("a")).unwrap()).unwrap();
        for next in [&joint, &alone] {
            assert!(next.flushes().pending().is_empty());
            assert_eq!(next.flushes().in_force(), pending.flushes().in_force());
        }
        assert_eq!(joint.begin_flush(&shard("b")), None);
    }

    #[test]
    fn only_so_many_shards_have_a_flush_and_only_the_last_one_of_a_shard_is_forgotten() {
        let flush = |before, n| flushed(&before, &shard(&format!("s{n}"))).unwrap();
        let full = (0..FLUSHED_SHARDS_MAX).fold(cluster(3, None), flush);
        assert_eq!(full.begin_flush(&shard("other")), None);
        let (first, again) = (&full.flushes().in_force()[&shard("s0")], flushed(&full, &shard("s0")).unwrap());
        assert_eq!(again.forget_flush(&shard("s0"), first), None);
        let forgotten = full.forget_flush(&shard("s0"), first).unwrap();
        assert!(forgotten.epoch() == full.epoch() && forgotten.begin_flush(&shard("other")).is_some());
    }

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

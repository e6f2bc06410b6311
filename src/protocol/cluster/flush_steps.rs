//! The steps of a flush (rule 31 of docs/protocol.md), from one configuration to the next.
//!
//! ```text
//!   epoch e ── begin_flush ──► e + 1: pending ── finish_flush ──► e + 2: in force ── forget_flush ──► e + 2
//!                              no round writes                    values up to its version count as deleted
//! ```
//!
//! A flush stays in the configuration until its rows are gone, and the shard's GC floor has passed its version.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use super::flushes::{FLUSHED_SHARDS_MAX, FlushInForce, Flushes, flush_version};
use super::membership::Membership;
use crate::types::{Ballot, ShardId};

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
                flushes
                    .in_force
                    .insert(shard.clone(), FlushInForce { version: version.max(earlier), epoch, reporters });
            }
        };
        (self.flushes.pending.get(shard) == Some(&since)).then(|| self.next_flush_epoch(finish))
    }

    /// This configuration without a flush that hides no row any more. No key changes, so the epoch stays.
    pub fn forget_flush(&self, shard: &ShardId, flush: &FlushInForce) -> Option<Self> {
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
    use crate::types::Key;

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
        assert_eq!(
            done.flushes().in_force()[&cache],
            FlushInForce { version: VERSION, epoch: 3, reporters: [0, 2].into() }
        );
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
}

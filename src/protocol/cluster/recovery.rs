//! Recovery: the change of voters that gives up lost disks when some shards have no majority without them (docs/protocol.md, *Recovery*).
//! Pure: no tokio, no I/O, no clocks, no randomness.
//!
//! 1. `begin_recovery` returns a *joint* configuration, which names both the old and the new voters.
//! 2. Every new voter compares its rows with every surviving old voter. `uncompared_survivors` says which are still missing.
//! 3. `finish_recovery` returns the configuration with only the new voters.
//!
//! Each `usize` here is a *slot*: the number of one member, which is one node on one disk. `lost` has the slots of the lost disks. A node
//! that returns with a new disk gets a second slot, at first as an observer.

use std::collections::BTreeSet;
use std::fmt::Display;

use super::membership::{Membership, Quorums};
use crate::types::ShardId;

/// The most names listed in one message.
const NAMES_SHOWN_MAX: usize = 20;

impl Membership {
    /// The joint configuration that takes the vote from the `lost` disks. `None` if that is already done or under way, or if no voter would
    /// be left. A node that is connected with a new disk keeps its vote, on that disk.
    ///
    /// If another change is under way, this replaces its new voters. That is safe because the old voters stay, and a majority of them has
    /// accepted everything that was chosen meanwhile.
    pub fn begin_recovery(&self, lost: &BTreeSet<usize>, is_connected: impl Fn(usize) -> bool) -> Option<Self> {
        let mut next = self.next_placement().clone();
        for lost_voter in self.new_voters().intersection(lost).filter_map(|slot| self.member(*slot)) {
            match self.observer_slot_of(&lost_voter.node) {
                Some(new_slot) if is_connected(new_slot) => next.replace_voter(lost_voter.slot_index(), new_slot),
                _ => next.remove(lost_voter.slot_index()),
            }
        }
        if next == *self.next_placement() || next.voters.is_empty() {
            return None;
        }
        Some(Self { next: Some(next), ..self.epochs_later(1) })
    }

    /// The surviving old voters that some new voter has yet to compare its rows with. `has_compared` takes a new and an old voter's slot.
    pub fn uncompared_survivors(
        &self,
        lost: &BTreeSet<usize>,
        has_compared: impl Fn(usize, usize) -> bool,
    ) -> BTreeSet<usize> {
        let survivors = self.old_voters().difference(lost).copied();
        let is_compared_by_all = |old: usize| self.new_voters().iter().all(|new| has_compared(*new, old));
        survivors.filter(|old| !is_compared_by_all(*old)).collect()
    }

    /// The configuration that ends a recovery. The lost disks do not become observers, so `cluster add` cannot select one of them.
    pub fn finish_recovery(&self, lost: &BTreeSet<usize>) -> Option<Self> {
        let is_given_up = |slot: usize| lost.contains(&slot) && !self.will_vote(slot);
        let mut finished = self.finish()?;
        finished.members.retain(|member| !is_given_up(member.slot_index()));
        Some(finished)
    }

    /// Whether the shard's surviving replicas are fewer than a majority. If so, an acknowledged write may exist only on the lost disks.
    pub fn has_lost_majority(&self, shard: &ShardId, lost: &BTreeSet<usize>) -> bool {
        let has_survived = |slot: usize| !lost.contains(&slot);
        !Quorums::majority_of(self.old_replicas(shard)).is_met(has_survived)
    }

    /// A warning for the operator, if a majority of the voters is reachable, but perhaps not a majority of each shard's replicas.
    pub fn missing_replicas_warning(&self, is_reachable: impl Fn(usize) -> bool) -> Option<String> {
        let has_majority_of_voters = self.quorums().is_met(&is_reachable);
        if !has_majority_of_voters || self.has_majority_of_every_shard(&is_reachable) {
            return None;
        }
        let unreachable = self.voter_slots().filter(|slot| !is_reachable(*slot)).collect();
        Some(format!(
            "without the disks of {} some shards have no majority, and voters cannot change: bring them back, or see \
             `outrigger cluster recover --help`",
            format_names(self.names_of(&unreachable))
        ))
    }
}

/// Formats names for a message: "a, b", "a, b and 7 more", or "none".
pub fn format_names(names: impl IntoIterator<Item: Display>) -> String {
    let mut names = names.into_iter();
    let shown: Vec<_> = names.by_ref().take(NAMES_SHOWN_MAX).map(|name| name.to_string()).collect();
    match names.count() {
        0 if shown.is_empty() => "none".to_owned(),
        0 => shown.join(", "),
        more => format!("{} and {more} more", shown.join(", ")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::change::VoterChange;
    use crate::cluster::membership::fixtures::{cluster, node};
    use crate::types::StorageId;

    /// Five voters, a to e in slots 0 to 4, with three replicas per shard. d has come back with another disk, in slot 5.
    fn five_voters() -> Membership {
        cluster(5, Some(3)).register(&node("d"), StorageId(2)).unwrap().unwrap()
    }

    #[test]
    fn survivors_keep_their_shards_also_in_a_change_that_is_stuck() {
        let (five_voters, lost) = (five_voters(), BTreeSet::from([3, 4]));
        // The disks of d and e are lost. Recover from a stable configuration, and from a replacement of d that has begun but not finished.
        let stuck = five_voters.begin(&VoterChange::Replace { node: node("d"), with: None }).unwrap().unwrap();
        for before in [five_voters, stuck] {
            let joint = before.begin_recovery(&lost, |_| true).unwrap();
            assert_eq!((joint.epoch(), joint.current_placement()), (before.epoch() + 1, before.current_placement()));
            assert_eq!(joint.begin_recovery(&lost, |_| true), None, "repeating the recovery must change nothing");
            let finished = Membership::decode(&joint.finish_recovery(&lost).unwrap().encode()).unwrap();
            assert_eq!((finished.new_voters(), finished.members().len()), (&BTreeSet::from([0, 1, 2, 5]), 4));
            for shard in (0..100).map(|n| ShardId::parse("acme", &format!("s{n}")).unwrap()) {
                let survivors = &before.old_replicas(&shard) - &lost;
                assert!(survivors.is_subset(&finished.new_replicas(&shard)), "the survivors must keep {shard}");
            }
        }
    }

    #[test]
    fn no_comparison_among_the_survivors_may_be_missing() {
        let lost = BTreeSet::from([3, 4]);
        let joint = five_voters().begin_recovery(&lost, |_| true).unwrap();
        // Each new voter (slots 0, 1, 2 and 5) must compare with each surviving old one (0, 1 and 2). Any missing pair is reported.
        assert!(joint.uncompared_survivors(&lost, |_, old| old < 3).is_empty());
        for missing in [0, 1, 2, 5].into_iter().flat_map(|new| (0..3).map(move |old| (new, old))) {
            assert_eq!(
                joint.uncompared_survivors(&lost, |new, old| (new, old) != missing),
                BTreeSet::from([missing.1])
            );
        }
    }
}

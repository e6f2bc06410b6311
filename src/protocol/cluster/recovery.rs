//! Recovery: the change of voters that gives up lost disks when some shards have no majority without them (docs/protocol.md, *Recovery*).
//! Pure: no tokio, no I/O, no clocks, no randomness.
//!
//! `without` begins a *joint* configuration, which names both the old and the new voters. Every new voter then compares its rows with every
//! surviving old voter (`not_compared`), and `finish_without` keeps only the new voters. Disks are given by their *slots*, their numbers
//! in the member list. A node that returns with a new disk has a second slot, at first as an observer.

use std::collections::BTreeSet;
use std::fmt::Display;

use super::membership::{Member, Membership, Quorums};
use crate::types::ShardId;

/// The most names listed in one message.
const LISTED_MAX: usize = 20;

impl Membership {
    /// The joint configuration that takes the vote from the `lost` disks. `None` if that is already done or under way. A node
    /// that is connected with another disk keeps its vote on that disk. If a change is under way, this replaces its new voters.
    /// That is safe because the old voters stay, and a majority of them has accepted everything that was chosen meanwhile.
    pub fn begin_recovery(&self, lost: &BTreeSet<usize>, is_connected: impl Fn(usize) -> bool) -> Option<Self> {
        let mut next = self.next_placement().clone();
        for voter in self.new_voters().intersection(lost).filter_map(|slot| self.member(*slot)) {
            match self.observer_of(&voter.node).filter(|disk| is_connected(*disk)) {
                Some(disk) => next.exchange(voter.replica(), disk),
                None => next.remove(voter.replica()),
            }
        }
        let is_news = next != *self.next_placement() && !next.voters.is_empty();
        is_news.then(|| Self { epoch: self.epoch + 1, next: Some(next), ..self.clone() })
    }

    /// The surviving old voters that some new voter has yet to compare its rows with. `has_compared` takes a new and an old voter's slot.
    pub fn not_compared(&self, lost: &BTreeSet<usize>, has_compared: impl Fn(usize, usize) -> bool) -> BTreeSet<usize> {
        let left = self.old_voters().difference(lost).copied();
        left.filter(|old| !self.new_voters().iter().all(|new| has_compared(*new, *old))).collect()
    }

    /// The configuration that ends a recovery. The lost disks do not become observers, so `cluster add` cannot select one of them.
    pub fn finish_without(&self, lost: &BTreeSet<usize>) -> Option<Self> {
        let mut done = self.finish()?;
        done.members.retain(|member| !lost.contains(&member.replica()) || self.will_vote(member.replica()));
        Some(done)
    }

    /// Whether a write to the shard may have been acknowledged by the `lost` alone, or cannot be settled without them.
    pub fn has_lost_majority(&self, shard: &ShardId, lost: &BTreeSet<usize>) -> bool {
        !Quorums::majority_of(self.old_replicas(shard)).is_met(|slot| !lost.contains(&slot))
    }

    /// A message for the operator if the voters have a majority but the replicas of some shards may not.
    pub fn short_of_replicas(&self, is_there: impl Fn(usize) -> bool) -> Option<String> {
        (self.quorums().is_met(&is_there) && !self.is_enough(&is_there)).then(|| {
            let away = self.voters().map(Member::replica).filter(|slot| !is_there(*slot)).collect();
            format!(
                "without the disks of {} some shards have no majority, and voters cannot change: bring them back, or see \
                 `outrigger cluster recover --help`",
                listed(self.names_of(&away))
            )
        })
    }
}

/// "a, b", "a, b and 7 more", or "none".
pub fn listed(names: impl IntoIterator<Item: Display>) -> String {
    let mut names = names.into_iter();
    let first: Vec<_> = names.by_ref().take(LISTED_MAX).map(|name| name.to_string()).collect();
    match names.count() {
        0 if first.is_empty() => "none".to_owned(),
        0 => first.join(", "),
        more => format!("{} and {more} more", first.join(", ")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::change::VoterChange;
    use crate::cluster::membership::fixtures::{cluster, node};
    use crate::types::StorageId;

    /// Five voters, a to e in slots 0 to 4, with three replicas per shard. d has come back with another disk, in slot 5.
    fn five() -> Membership {
        cluster(5, Some(3)).register(&node("d"), StorageId(2)).unwrap().unwrap()
    }

    #[test]
    fn survivors_keep_their_shards_also_in_a_change_that_is_stuck() {
        let (five, lost) = (five(), BTreeSet::from([3, 4]));
        // The disks of d and e are lost. Recover from a stable configuration, and from a replacement of d that has begun but not finished.
        let stuck = five.begin(&VoterChange::Replace { node: node("d"), with: None }).unwrap().unwrap();
        for before in [five, stuck] {
            let joint = before.begin_recovery(&lost, |_| true).unwrap();
            assert_eq!((joint.epoch(), joint.placement()), (before.epoch() + 1, before.placement()));
            assert_eq!(joint.begin_recovery(&lost, |_| true), None, "a second order changes nothing");
            let done = Membership::decode(&joint.finish_without(&lost).unwrap().encode()).unwrap();
            assert_eq!((done.new_voters(), done.members().len()), (&BTreeSet::from([0, 1, 2, 5]), 4));
            for shard in (0..100).map(|n| ShardId::parse("acme", &format!("s{n}")).unwrap()) {
                assert!((&before.old_replicas(&shard) - &lost).is_subset(&done.old_replicas(&shard)));
            }
        }
    }

    #[test]
    fn no_comparison_among_the_survivors_may_be_missing() {
        let lost = BTreeSet::from([3, 4]);
        let joint = five().begin_recovery(&lost, |_| true).unwrap();
        // Each new voter (slots 0, 1, 2 and 5) must compare with each surviving old one (0, 1 and 2). Any missing pair is reported.
        assert!(joint.not_compared(&lost, |_, old| old < 3).is_empty());
        for missing in [0, 1, 2, 5].into_iter().flat_map(|new| (0..3).map(move |old| (new, old))) {
            assert_eq!(joint.not_compared(&lost, |new, old| (new, old) != missing), BTreeSet::from([missing.1]));
        }
    }
}

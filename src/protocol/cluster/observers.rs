//! Membership changes for observers that join, leave or vanish. No vote changes, so the epoch stays and many changes
//! fit in one write. Pure.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use super::membership::{MEMBERS_MAX, Member, Membership};
use crate::types::{NodeId, StorageId};

/// An observer that is absent for this long is removed from the member list. It registers again if it comes back.
const ABSENT_FOR: Duration = Duration::from_secs(600);

/// A node's request to be added to the member list or removed from it, with the id of its disk.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum MemberChange {
    Join(NodeId, StorageId),
    Leave(NodeId, StorageId),
}

impl MemberChange {
    /// Whether `membership` already reflects this change.
    pub fn is_done_in(&self, membership: &Membership) -> bool {
        match self {
            Self::Join(node, disk) => {
                membership.members_named(node).iter().any(|member| member.storage_id == Some(*disk))
            }
            Self::Leave(node, disk) => {
                !membership.members_named(node).iter().any(|member| member.is_node_on_disk(node, *disk))
            }
        }
    }
}

impl Membership {
    /// This configuration without those observers that are `gone`. All entries of a node that has a vote stay, including a new disk that is
    /// waiting to replace the node's old one.
    pub fn without_observers(&self, gone: impl Fn(&Member) -> bool) -> Self {
        let mut next = self.clone();
        next.members.retain(|member| !gone(member) || self.has_vote(&member.node));
        next
    }

    /// This configuration after the changes, as far as they fit. A full list drops its `absent` observers, and no other member.
    pub fn with_changes(&self, changes: &[MemberChange], absent: &[Member]) -> Self {
        let leaves = |member: &Member| {
            changes
                .iter()
                .any(|change| matches!(change, MemberChange::Leave(node, disk) if member.is_node_on_disk(node, *disk)))
        };
        let mut next = self.without_observers(leaves);
        for change in changes {
            let MemberChange::Join(node, disk) = change else { continue };
            if !next.has_capacity_for(node) {
                next = next.without_observers(|member| absent.contains(member));
            }
            if next.has_capacity_for(node)
                && let Ok(Some(joined)) = next.register(node, *disk)
            {
                next = joined;
            }
        }
        next
    }

    /// Whether `node` can register without evicting another: the list has space, or the node replaces its own earlier entry.
    fn has_capacity_for(&self, node: &NodeId) -> bool {
        self.members.len() < MEMBERS_MAX || self.observer_slot_of(node).is_some()
    }
}

/// Since when each observer has not been seen, by its slot.
#[derive(Debug, Default)]
pub struct Absences(BTreeMap<usize, Duration>);

impl Absences {
    /// Notes which observers are absent `now`, and returns those that have been absent for too long. `present` has the slots of the
    /// connected members.
    pub fn overdue(&mut self, now: Duration, membership: &Membership, present: &BTreeSet<usize>) -> Vec<Member> {
        let absent = membership.observers().map(Member::slot_index).filter(|slot| !present.contains(slot));
        self.0 = absent.map(|slot| (slot, self.0.get(&slot).copied().unwrap_or(now))).collect();
        let overdue = self.0.iter().filter(|(_, since)| now >= **since + ABSENT_FOR);
        overdue.filter_map(|(slot, _)| membership.member(*slot)).cloned().collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::membership::fixtures::{cluster, node};

    /// The request of observer number `n` to join, with disk id `n`. In a `fleet`, that observer has slot `n`.
    fn join(n: usize) -> MemberChange {
        MemberChange::Join(node(&format!("o{n:04}")), StorageId(n as u64))
    }

    /// A cluster with this many `members`: the voters a, b and c in slots 0 to 2, and observers in the rest.
    fn fleet(members: usize) -> Membership {
        cluster(3, None).with_changes(&(3..members).map(join).collect::<Vec<_>>(), &[])
    }

    /// Regression: a full list dropped its first observer, which was running, and kept hundreds that were dead.
    #[test]
    fn a_full_list_drops_only_absent_observers() {
        let full = fleet(MEMBERS_MAX);
        // No member is absent, so the new observer is not admitted.
        assert_eq!(full.with_changes(&[join(5_000)], &[]), full);
        // One voter and two observers are absent. Only the observers are dropped, and the new one takes one of the two free entries.
        let absent = [0, 700, 701].map(|slot| full.member(slot).unwrap().clone());
        let next = full.with_changes(&[join(5_000)], &absent);
        assert_eq!([3, 700, 701, 5_000].map(|n| join(n).is_done_in(&next)), [true, false, false, true]);
        assert_eq!((next.members().len(), next.voter_names()), (MEMBERS_MAX - 1, full.voter_names()));
    }

    #[test]
    fn only_an_observer_leaves_and_only_with_its_own_disk() {
        // Voter a, whose disk id is 97, also registers a new disk, 7.
        let before = fleet(5).with_changes(&[MemberChange::Join(node("a"), StorageId(7))], &[]);
        let leave = |name, disk| MemberChange::Leave(node(name), StorageId(disk));
        // These requests are ignored: the first two come from a voter, and the third names a disk that o0003 does not have.
        assert_eq!(before.with_changes(&[leave("a", 97), leave("a", 7), leave("o0003", 4)], &[]), before);
        let after = before.with_changes(&[leave("o0003", 3), join(9)], &[]);
        assert_eq!(([3, 4, 9].map(|n| join(n).is_done_in(&after)), after.epoch()), ([false, true, true], 1));
    }

    /// Regression: only one observer was removed every ten minutes.
    #[test]
    fn those_that_vanished_together_are_overdue_together() {
        let (fleet, mut absences) = (fleet(100), Absences::default());
        let mut overdue = |seconds, present: &[usize]| {
            absences.overdue(Duration::from_secs(seconds), &fleet, &present.iter().copied().collect()).len()
        };
        // There are 97 observers. The one in slot 3 is seen at 599 s, so it becomes overdue later than the rest.
        assert_eq!([overdue(0, &[]), overdue(599, &[3]), overdue(600, &[]), overdue(1_200, &[])], [0, 0, 96, 97]);
    }
}

//! The next step from Raft's membership towards the wanted voters, each on the disk that it has now. Pure.
//!
//! A disk is a learner until it has caught up. Then one change gives it its vote, and takes those of the disks and voters that go.

use std::collections::{BTreeMap, BTreeSet};
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};

use openraft::ChangeMembers;
use outrigger_types::NodeId;

use super::types::{Member, Membership};
use crate::voters::Voters;

/// What a leader finds at a voter's name.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Presence {
    /// There is no connection.
    Away,
    /// The node is connected, but no replica answers there yet.
    Starting,
    Disk(u64),
}

/// The voting disks. During a change, those of its aim.
fn last_voters(membership: &Membership) -> impl Iterator<Item = (u64, &Member)> {
    let disks = membership.get_joint_config().last().into_iter().flatten();
    disks.filter_map(|disk| Some((*disk, membership.get_node(disk)?)))
}

/// The epoch and the names of the voters that the log has, or is changing to.
pub(super) fn logged_voters(membership: &Membership) -> (u64, BTreeSet<NodeId>) {
    let epoch = last_voters(membership).map(|(_, member)| member.epoch).max().unwrap_or(0);
    (epoch, last_voters(membership).filter_map(|(_, member)| NodeId::parse(&member.name).ok()).collect())
}

/// The same for those that it should have. A leader that has not heard of the last change does not undo it.
pub(super) fn aim(membership: &Membership, wanted: &Voters) -> (u64, BTreeSet<NodeId>) {
    let (epoch, names) = logged_voters(membership);
    if wanted.epoch > epoch && wanted.new != names { (wanted.epoch, wanted.new.clone()) } else { (epoch, names) }
}

/// `epoch` and the names in `found` are the [`aim`].
pub(super) fn next_change(
    membership: &Membership,
    epoch: u64,
    found: &BTreeMap<NodeId, Presence>,
    has_caught_up: impl Fn(u64) -> bool,
) -> Option<ChangeMembers<u64, Member>> {
    let member = |name: &NodeId| Member { name: name.to_string(), epoch };
    let learners = || membership.non_write_voter_ids().filter_map(|disk| Some((disk, membership.get_node(&disk)?)));
    let may_get_vote = |(disk, learner): &(u64, &Member)| {
        let found = found.iter().find(|(name, _)| name.as_str() == learner.name);
        found.is_some_and(|(_, presence)| !matches!(presence, Presence::Disk(other) if other != disk))
    };
    let needless: BTreeSet<_> = learners().filter(|learner| !may_get_vote(learner)).map(|(disk, _)| disk).collect();
    if !needless.is_empty() {
        return Some(ChangeMembers::RemoveNodes(needless));
    }
    let new_disk = |(name, presence): (_, &Presence)| match *presence {
        Presence::Disk(disk) if membership.get_node(&disk).is_none() => Some((disk, member(name))),
        _ => None,
    };
    let new: BTreeMap<_, _> = found.iter().filter_map(new_disk).collect();
    if !new.is_empty() {
        return Some(ChangeMembers::AddNodes(new));
    }

    let (mut voters, mut present) = (BTreeMap::new(), 0);
    for (name, presence) in found {
        let of_name = |(disk, member): (u64, &Member)| (member.name == name.as_str()).then_some(disk);
        let voting = last_voters(membership).find_map(of_name);
        let disk = match *presence {
            Presence::Disk(disk) if has_caught_up(disk) => disk,
            Presence::Disk(_) | Presence::Starting => voting?,
            // It may never return, and the next change has to wait for this one.
            Presence::Away => voting.or_else(|| learners().find_map(of_name)).unwrap_or(absent_disk(name, epoch)),
        };
        present += usize::from(*presence == Presence::Disk(disk));
        voters.insert(disk, member(name));
    }
    let disks: BTreeSet<_> = voters.keys().copied().collect();
    let is_reached = membership.get_joint_config().iter().all(|config| *config == disks);
    (!is_reached && 2 * present > disks.len())
        .then(|| ChangeMembers::Batch(vec![ChangeMembers::SetNodes(voters), ChangeMembers::ReplaceAllVoters(disks)]))
}

/// Holds the place of a new voter that went away before it had named its disk. It is replaced like a lost one.
fn absent_disk(name: &NodeId, epoch: u64) -> u64 {
    BuildHasherDefault::<DefaultHasher>::new().hash_one((name.as_str(), epoch))
}

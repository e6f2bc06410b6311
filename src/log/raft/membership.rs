//! The next step from Raft's membership towards the wanted voters, each on the disk that it has now. Pure.
//!
//! A disk is a learner until it has caught up. Then one change gives it its vote, and takes those of the disks and voters that go.

use std::collections::{BTreeMap, BTreeSet};

use openraft::ChangeMembers;
use outrigger_protocol::cluster::change::EPOCHS_FORCED;
use outrigger_protocol::cluster::membership::FIRST_EPOCH;
use outrigger_types::NodeId;

use super::types::{Member, Membership, StoredMembership};
use crate::voters::Voters;

/// That of a [first snapshot](super::FirstSnapshot). A founding has the one before.
pub(super) const FIRST_SNAPSHOT_INDEX: u64 = 1;

/// What a leader finds at a voter's name.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Presence {
    /// There is no connection.
    Away,
    /// The node is connected, but no replica answers there yet. Or it is a new voter that cannot write its files.
    Unready,
    Disk(u64),
}

/// The voting disks. During a change, those of its aim.
fn last_voters(membership: &Membership) -> impl Iterator<Item = (u64, &Member)> {
    let disks = membership.get_joint_config().last().into_iter().flatten();
    disks.filter_map(|disk| Some((*disk, membership.get_node(disk)?)))
}

fn learners(membership: &Membership) -> impl Iterator<Item = (u64, &Member)> {
    membership.non_write_voter_ids().filter_map(|disk| Some((disk, membership.get_node(&disk)?)))
}

/// The names of some voters, and the epoch of the change that has made them so.
type Names = (u64, BTreeSet<NodeId>);

/// Those that the log has, or is changing to.
pub(super) fn logged_voters(membership: &Membership) -> Names {
    let epoch = last_voters(membership).map(|(_, member)| member.epoch).max().unwrap_or(0);
    (epoch, last_voters(membership).filter_map(|(_, member)| NodeId::parse(&member.name).ok()).collect())
}

/// Those that it should have, the best first. While a change has to wait, the present voters still get their new disks.
/// A leader that has not heard of the last change does not undo it.
pub(super) fn aims(membership: &Membership, wanted: &Voters) -> Vec<Names> {
    let logged = logged_voters(membership);
    let is_change = wanted.epoch > logged.0 && wanted.new != logged.1;
    is_change.then(|| (wanted.epoch, wanted.new.clone())).into_iter().chain([logged]).collect()
}

/// See [`Member::recovered_in`].
pub(super) fn recovered_in(membership: &Membership) -> u64 {
    membership.nodes().next().map_or(0, |(_, member)| member.recovered_in)
}

/// The only voting disk, if there is but one.
pub(super) fn sole_voter(membership: &Membership) -> Option<u64> {
    let disks: BTreeSet<_> = membership.get_joint_config().iter().flatten().copied().collect();
    disks.first().copied().filter(|_| disks.len() == 1)
}

/// Whether this disk has founded its log by itself, and has had neither another member nor a recovery since.
pub(super) fn has_always_been_alone(stored: &StoredMembership, disk: u64) -> bool {
    let is_first = stored.log_id().is_some_and(|entry| entry.index <= FIRST_SNAPSHOT_INDEX);
    is_first && sole_voter(stored.membership()) == Some(disk) && logged_voters(stored.membership()).0 <= FIRST_EPOCH
}

/// Whether the cluster has another log: one of which this disk knew nothing at its founding, or one that a recovery has made since.
/// No ordinary change ends before the log has made it.
pub(super) fn is_superseded(stored: &StoredMembership, wanted: &Voters, disk: u64) -> bool {
    let (epoch, names) = logged_voters(stored.membership());
    let is_foreign = has_always_been_alone(stored, disk) && wanted.epoch > FIRST_EPOCH && wanted.old != names;
    is_foreign || (!names.is_empty() && wanted.epoch / EPOCHS_FORCED > epoch / EPOCHS_FORCED)
}

/// `found` has the names of all [`aims`].
pub(super) fn next_change(
    membership: &Membership,
    aims: &[Names],
    found: &BTreeMap<NodeId, Presence>,
    has_caught_up: impl Fn(u64) -> bool,
) -> Option<ChangeMembers<u64, Member>> {
    let may_get_vote = |(disk, learner): &(u64, &Member)| {
        let found = found.iter().find(|(name, _)| name.as_str() == learner.name);
        found.is_some_and(|(_, presence)| !matches!(presence, Presence::Disk(other) if other != disk))
    };
    let needless: BTreeSet<_> =
        learners(membership).filter(|learner| !may_get_vote(learner)).map(|(disk, _)| disk).collect();
    if !needless.is_empty() {
        return Some(ChangeMembers::RemoveNodes(needless));
    }
    let new_disk = |(name, presence): (&NodeId, &Presence)| match *presence {
        Presence::Disk(disk) if membership.get_node(&disk).is_none() => {
            Some((disk, Member { name: name.to_string(), epoch: 0, recovered_in: recovered_in(membership) }))
        }
        _ => None,
    };
    let new: BTreeMap<_, _> = found.iter().filter_map(new_disk).collect();
    if !new.is_empty() {
        return Some(ChangeMembers::AddNodes(new));
    }
    let voters = aims.iter().find_map(|aim| ready_voters(membership, aim, found, &has_caught_up))?;
    let disks: BTreeSet<_> = voters.keys().copied().collect();
    let is_reached = membership.get_joint_config().iter().all(|config| *config == disks);
    (!is_reached)
        .then(|| ChangeMembers::Batch(vec![ChangeMembers::SetNodes(voters), ChangeMembers::ReplaceAllVoters(disks)]))
}

/// The disks with which these names can vote now. `None` if a new voter is catching up, or they would have no majority.
/// A new voter that has gone away before it has named its disk is left out.
fn ready_voters(
    membership: &Membership,
    (epoch, names): &Names,
    found: &BTreeMap<NodeId, Presence>,
    has_caught_up: impl Fn(u64) -> bool,
) -> Option<BTreeMap<u64, Member>> {
    let (mut voters, mut present) = (BTreeMap::new(), 0);
    for name in names {
        let of_name = |(disk, member): (u64, &Member)| (member.name == name.as_str()).then_some(disk);
        let (voting, presence) = (last_voters(membership).find_map(of_name), *found.get(name)?);
        let disk = match presence {
            Presence::Disk(disk) if has_caught_up(disk) => disk,
            Presence::Disk(_) | Presence::Unready => voting?,
            // It may never return, and the next change has to wait for this one. A vote without a disk would count as a lost one.
            Presence::Away => match voting.or(learners(membership).find_map(of_name)) {
                Some(disk) => disk,
                None => continue,
            },
        };
        present += usize::from(presence == Presence::Disk(disk));
        voters.insert(disk, name);
    }
    // With the epoch before, a change that has left a voter out stays an aim.
    let epoch = epoch.saturating_sub((voters.len() < names.len()).into());
    let member = |(disk, name): (u64, &NodeId)| {
        (disk, Member { name: name.to_string(), epoch, recovered_in: recovered_in(membership) })
    };
    (2 * present > names.len()).then(|| voters.into_iter().map(member).collect())
}

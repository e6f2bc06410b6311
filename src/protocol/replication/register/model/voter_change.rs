//! The model of a change of voters. In epoch 1 the old voters decide, and in epoch 3 the new ones. Epoch 2 is *joint*: a decision needs a
//! majority of both. The register that holds the configuration is not modelled: an epoch is simply published, and each node installs it at
//! an arbitrary time.
//!
//! Epoch 3 is safe once the new voters have all that was chosen in epoch 1. So before it is published, each of a majority of the new voters
//! compares rows with a majority of the old ones. A pair compares only after both have installed epoch 2, and the old voter has no open
//! vote from epoch 1. Each `Fault` here leaves out one of these conditions on purpose, for the model check to catch.

use std::sync::Arc;

use super::faults::Fault;
use super::node::Node;
use super::node_set::NodeSet;
use super::scenario::Scenario;
use super::world::World;
use crate::cluster::membership::Quorums;
use crate::cluster::placement::ReplicaSet;
use crate::replication::register::proposer::Proposer;
use crate::replication::register::tests::Voters;
use crate::types::Ballot;

pub(super) const OLD_EPOCH: u8 = 1;
pub(super) const JOINT_EPOCH: u8 = 2;
pub(super) const NEW_EPOCH: u8 = 3;

/// What a node knows of the change.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(super) struct InstalledEpoch {
    /// The installed epoch. It is durable, as is everything that follows from it.
    pub(super) epoch: u8,
    /// The ballot of the vote that was open when the node installed the epoch. `None` once the node's row has at least that ballot.
    pub(super) inherited_vote: Option<Ballot>,
}

impl InstalledEpoch {
    pub(super) const FIRST: Self = Self { epoch: OLD_EPOCH, inherited_vote: None };
}

impl World {
    /// Installs the latest epoch. A vote that is open at that moment is *inherited* from the epoch before.
    pub(super) fn install_epoch(&mut self, n: usize) {
        let epoch = self.latest_epoch;
        let quorums = quorums(&self.scenario, epoch);
        let node = self.node(n);
        let open = node.acceptor.keys.values().filter_map(|key| key.pending.as_ref()).find(|pending| !pending.chosen);
        node.installed = InstalledEpoch { epoch, inherited_vote: open.map(|pending| pending.record.ballot) };
        let now = node.now();
        // The *electorate* tells the proposer which quorums its rounds need from now on.
        node.proposer.set_electorate(now, quorums);
        node.proposer.on_tick(now);
    }

    /// Clears the node's inherited vote if its row now has at least that ballot.
    pub(super) fn clear_inherited_vote(&mut self, n: usize) {
        let row = self.nodes[n].row().map_or(Ballot::ZERO, |row| row.ballot);
        if self.nodes[n].installed.inherited_vote.is_some_and(|open| open <= row) {
            self.node(n).installed.inherited_vote = None;
        }
    }
}

/// Calls `work` while the proposer's round, if it has one, counts its answers by these quorums instead of its own.
/// `Fault::ReadsOnTheOldMajority` uses it to let the old voters alone decide a read in the joint epoch.
pub(super) fn with_quorums(proposer: &mut Proposer, quorums: Quorums, work: impl FnOnce(&mut Proposer)) {
    let original = swap_quorums(proposer, Arc::new(ReplicaSet::from(quorums)));
    work(proposer);
    if let Some(original) = original {
        swap_quorums(proposer, original);
    }
}

/// Replaces the `electors` of the proposer's round, which hold its quorums. Returns the previous ones, or `None` if no round is running.
/// The model has one key, so there is at most one round.
fn swap_quorums(proposer: &mut Proposer, electors: Arc<ReplicaSet>) -> Option<Arc<ReplicaSet>> {
    let round = proposer.keys.values_mut().find_map(|queue| queue.round.as_mut())?;
    Some(std::mem::replace(&mut round.replica_set, electors))
}

/// The old and the new voters of an epoch. They differ only in the joint one.
fn voters(scenario: &Scenario, epoch: u8) -> Voters {
    let before = NodeSet::first(scenario.voters);
    let after = scenario.voters_after.unwrap_or(before);
    let (old, new) = match epoch {
        OLD_EPOCH => (before, before),
        JOINT_EPOCH => (before, after),
        _ => (after, after),
    };
    Voters { epoch, old: old.bits(), new: new.bits() }
}

/// The sets of voters that can decide in an epoch.
pub(super) fn quorums(scenario: &Scenario, epoch: u8) -> Quorums {
    voters(scenario, epoch).quorums()
}

/// The epoch that may be published now, if any.
pub(super) fn next_epoch(world: &World) -> Option<u8> {
    let fault = world.scenario.fault;
    world.scenario.voters_after?;
    match world.latest_epoch {
        OLD_EPOCH if fault == Some(Fault::NoJointEpoch) => Some(NEW_EPOCH),
        OLD_EPOCH => Some(JOINT_EPOCH),
        JOINT_EPOCH if fault == Some(Fault::NoComparison) || has_quorum_caught_up(world) => Some(NEW_EPOCH),
        _ => None,
    }
}

/// Whether each of a majority of the new voters has compared its rows with a majority of the old ones.
fn has_quorum_caught_up(world: &World) -> bool {
    let compared: Vec<u8> = world.compared.iter().map(|nodes| nodes.bits()).collect();
    voters(&world.scenario, JOINT_EPOCH).has_caught_up(&compared)
}

/// Whether `new` may compare with `old`: everything that was chosen in the old epoch with the vote of `old` is a row on that node.
pub(super) fn can_compare(world: &World, new: usize, old: usize) -> bool {
    let fault = world.scenario.fault;
    let may_answer = |node: &Node| match fault {
        Some(Fault::CompareBeforeInstalling) => true,
        Some(Fault::CompareBeforeSettling) => node.installed.epoch >= JOINT_EPOCH,
        _ => node.installed.epoch >= JOINT_EPOCH && node.installed.inherited_vote.is_none(),
    };
    world.latest_epoch == JOINT_EPOCH
        && world.nodes[new].installed.epoch >= JOINT_EPOCH
        && may_answer(&world.nodes[old])
        && !world.compared[new].contains(old)
}

/// The pairs of a new and an old voter that the scenario allows to compare rows.
pub(super) fn comparing_pairs(scenario: &Scenario) -> impl Iterator<Item = (usize, usize)> {
    let new_voters =
        scenario.voters_after.unwrap_or_default().iter().filter(|new| scenario.comparing_new.contains(*new));
    let old_voters = || (0..scenario.voters).filter(|old| scenario.comparing_old.contains(*old));
    new_voters.flat_map(move |new| old_voters().map(move |old| (new, old)))
}

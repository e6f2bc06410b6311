//! The model of a change of voters. In epoch 1 the old voters decide, and in epoch 3 the new ones. Epoch 2 is *joint*: a decision needs a
//! majority of both. The register that holds the configuration is not modelled: an epoch is simply published, and each node installs it at
//! an arbitrary time. Sets of nodes are bit masks.
//!
//! Epoch 3 is safe once the new voters have all that was chosen in epoch 1. So before it is published, each of a majority of the new voters
//! compares rows with a majority of the old ones. A pair compares only after both have installed epoch 2, and the old voter has no open
//! vote from epoch 1. Each `Fault` here leaves out one of these conditions on purpose, for the model check to catch.

use std::sync::Arc;

use super::faults::Fault;
use super::node::Node;
use super::scenario::Scenario;
use super::world::World;
use crate::cluster::membership::Quorums;
use crate::cluster::placement::Electors;
use crate::replication::register::proposer::Proposer;
use crate::replication::register::tests::{Voters, nodes};
use crate::types::Ballot;

pub(super) const OLD: u8 = 1;
pub(super) const JOINT: u8 = 2;
pub(super) const NEW: u8 = 3;

/// What a node knows of the change.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(super) struct Installed {
    /// The installed epoch. It is durable, as is everything that follows from it.
    pub(super) epoch: u8,
    /// The ballot of the vote that was open when the node installed the epoch. `None` once something as new is committed here.
    pub(super) inherited: Option<Ballot>,
}

impl Installed {
    pub(super) const FIRST: Self = Self { epoch: OLD, inherited: None };
}

impl World {
    /// Installs the latest epoch. An earlier vote stays open until something as new is committed on this node.
    pub(super) fn install_epoch(&mut self, n: usize) {
        let epoch = self.published;
        let quorums = quorums(&self.scenario, epoch);
        let node = self.node(n);
        let open = node.acceptor.keys.values().filter_map(|key| key.pending.as_ref()).find(|pending| !pending.chosen);
        node.installed = Installed { epoch, inherited: open.map(|pending| pending.record.ballot) };
        let now = node.now();
        node.proposer.set_electorate(now, quorums);
        node.proposer.on_tick(now);
    }

    /// Clears the node's inherited vote if its row is now at least as new.
    pub(super) fn settle_inherited(&mut self, n: usize) {
        let row = self.nodes[n].row().map_or(Ballot::ZERO, |row| row.ballot);
        if self.nodes[n].installed.inherited.is_some_and(|open| open <= row) {
            self.node(n).installed.inherited = None;
        }
    }
}

/// Does `work` with these quorums in place of those that the proposer's rounds began with, and then puts those back.
/// `Fault::ReadsOnTheOldMajority` uses it to let the old voters alone decide a read in the joint epoch.
pub(super) fn as_if_decided(proposer: &mut Proposer, quorums: Quorums, work: impl FnOnce(&mut Proposer)) {
    let electors = Arc::new(Electors::from(quorums));
    let rounds = |proposer: &mut Proposer| -> Vec<Arc<Electors>> {
        let rounds = proposer.keys.values_mut().filter_map(|queue| queue.round.as_mut());
        rounds.map(|round| std::mem::replace(&mut round.electors, electors.clone())).collect()
    };
    let joint = rounds(proposer).pop();
    work(proposer);
    for round in proposer.keys.values_mut().filter_map(|queue| queue.round.as_mut()) {
        round.electors = joint.clone().unwrap_or_else(|| round.electors.clone());
    }
}

/// The old voters, as bits: the first nodes.
fn old(scenario: &Scenario) -> u8 {
    (1 << scenario.voters) - 1
}

/// The old and the new voters of an epoch. They differ only in the joint one. `scenario.next` is the voters after the change.
fn voters(scenario: &Scenario, epoch: u8) -> Voters {
    let (old, next) = (old(scenario), scenario.next.unwrap_or_default());
    let (old, new) = match epoch {
        OLD => (old, old),
        JOINT => (old, next),
        _ => (next, next),
    };
    Voters { epoch, old, new }
}

/// The voters that decide in an epoch.
pub(super) fn quorums(scenario: &Scenario, epoch: u8) -> Quorums {
    voters(scenario, epoch).quorums()
}

/// The epoch that may be published after `published`.
pub(super) fn next_epoch(world: &World) -> Option<u8> {
    let fault = world.scenario.fault;
    world.scenario.next?;
    // `DirectSwap` skips the joint epoch, and `NoScan` the comparisons. `is_level` says that enough pairs have compared their rows.
    match world.published {
        OLD if fault == Some(Fault::DirectSwap) => Some(NEW),
        OLD => Some(JOINT),
        JOINT if fault == Some(Fault::NoScan) || voters(&world.scenario, JOINT).is_level(&world.compared) => Some(NEW),
        _ => None,
    }
}

/// Whether `new` may compare with `old`: everything that was chosen in the old epoch with the vote of `old` is a row on that node.
pub(super) fn can_compare(world: &World, new: usize, old: usize) -> bool {
    let fault = world.scenario.fault;
    let may_answer = |node: &Node| match fault {
        Some(Fault::ScanBeforeInstalling) => true,
        Some(Fault::ScanBeforeSettling) => node.installed.epoch >= JOINT,
        _ => node.installed.epoch >= JOINT && node.installed.inherited.is_none(),
    };
    world.published == JOINT
        && world.nodes[new].installed.epoch >= JOINT
        && may_answer(&world.nodes[old])
        && world.compared[new] & 1 << old == 0
}

/// The pairs that are to compare rows: new with old.
pub(super) fn pairs(scenario: &Scenario) -> impl Iterator<Item = (usize, usize)> + use<> {
    // The scenario says which of the new voters, and which of the old, take part.
    let (of_new, of_old) = scenario.scan;
    let (old, new) = (old(scenario) & of_old, scenario.next.unwrap_or_default() & of_new);
    nodes(new).flat_map(move |new| nodes(old).map(move |old| (new, old)))
}

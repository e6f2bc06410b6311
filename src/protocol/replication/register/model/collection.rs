//! The model of garbage collection of tombstones (rule 10 of docs/protocol.md), on the model's single key. "Floor" here is always the
//! *GC floor*, G: the ballot up to which tombstones are dropped. The *driver* here is whoever runs a collection, not a node's driver task.
//! There is one. It takes these steps in order, one replica at a time, and may stop for good at any point:
//!
//! 1. `Refusing`: each replica durably refuses all ballots up to G and settles its open votes, so nothing more is chosen up to G.
//! 2. `Looking`: the driver reads each replica's row up to G. If two differ, a replica has missed a write, and the reading starts over.
//! 3. `Raising`: each replica raises its floor to G, and drops its tombstone. No replica has an older value that could come back.
//!
//! Anything may happen between two steps. A replica whose floor is behind another's adopts the higher floor in a separate step, without the
//! driver. Each `Fault` here breaks one of these rules on purpose, for the model check to catch.

use std::rc::Rc;

use super::faults::Fault;
use super::node::{Node, address, chosen};
use super::world::{Step, World};
use crate::store::update::Op;
use crate::store::{is_forgotten, is_missed};
use crate::types::Ballot;

/// A replica's row up to G: its version, and whether it is live.
type Old = Option<(Ballot, bool)>;

/// The driver's current step. The ballot is the new floor, G.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(super) enum Driver {
    Idle,
    /// This replica is the next to refuse.
    Refusing(Ballot, usize),
    /// The rows of the replicas read so far. The next replica is read next.
    Looking(Ballot, Vec<Old>),
    /// This replica is the next to raise its floor.
    Raising(Ballot, usize),
}

/// A GC floor just above this version. It is an odd number, which no round has as its ballot.
fn floor_at(upd: Ballot) -> Ballot {
    Ballot(upd.0 | 1)
}

/// Whether this ballot has the form of a GC floor, and so belongs to no round.
pub(super) fn is_floor(ballot: Ballot) -> bool {
    floor_at(ballot) == ballot
}

fn row_up_to(node: &Node, floor: Ballot) -> Old {
    node.row().filter(|row| row.upd <= floor).map(|row| (row.upd, row.op != Op::Del))
}

/// Whether a replica durably refuses everything up to this floor, and has settled its votes up to it.
fn is_settled(world: &World, n: usize, floor: Ballot) -> bool {
    let node = &world.nodes[n];
    let refused = node.disk.refused.get(&address().shard).is_some_and(|refused| *refused >= floor);
    let is_settled = node.acceptor.is_settled(&address().shard, floor);
    match world.scenario.fault {
        Some(Fault::NothingRefused) => node.acceptor.pending_of(&address().shard).all(|(_, ballot)| ballot > floor),
        Some(Fault::LookBeforeSettling) => refused,
        _ => refused && is_settled,
    }
}

/// The floors at which the driver may begin: above a row, or if there is none, above a ballot in flight.
fn beginnings(world: &World) -> Vec<Ballot> {
    if world.left.collections == 0 || world.driver != Driver::Idle {
        return Vec::new();
    }
    let mut floors: Vec<_> = world.nodes.iter().filter_map(|node| node.row()).map(|row| floor_at(row.upd)).collect();
    if floors.is_empty() {
        let promised = |node: &Rc<Node>| node.acceptor.keys.values().map(|key| key.promised).max();
        floors.extend(world.nodes.iter().filter_map(promised).filter(|ballot| *ballot > Ballot::ZERO).map(floor_at));
    }
    floors.sort_unstable();
    floors.dedup();
    floors
}

/// Whether the driver can take its next step. It waits for the replica that refused last, or else for the one that it turns to next.
fn goes_on(world: &World) -> bool {
    match &world.driver {
        Driver::Idle => false,
        Driver::Refusing(floor, n) => *n == 0 || is_settled(world, n - 1, *floor),
        Driver::Looking(floor, seen) => is_settled(world, seen.len(), *floor),
        Driver::Raising(floor, n) => is_settled(world, *n, *floor),
    }
}

/// The pairs of nodes in which the second may adopt the first's higher floor: it has not missed the first's row, and has no open vote up
/// to that floor.
fn adoptions(world: &World) -> impl Iterator<Item = (usize, usize)> {
    pairs(world).filter(|(from, to)| {
        let (from, to) = (&world.nodes[*from], &world.nodes[*to]);
        let floor = from.gc_floor;
        let has_all = from.row().is_none_or(|theirs| !is_missed(theirs.upd, to.row().map(|row| row.upd), to.gc_floor));
        floor > to.gc_floor && has_all && to.acceptor.pending_of(&address().shard).all(|(_, ballot)| ballot > floor)
    })
}

/// The pairs of nodes in which the second has missed a row that the first has.
fn repairs(world: &World) -> impl Iterator<Item = (usize, usize)> {
    pairs(world).filter(|(from, to)| {
        let to = &world.nodes[*to];
        let theirs = world.nodes[*from].row();
        theirs.is_some_and(|theirs| is_missed(theirs.upd, to.row().map(|row| row.upd), to.gc_floor))
    })
}

/// Every ordered pair of two different nodes.
pub(super) fn pairs(world: &World) -> impl Iterator<Item = (usize, usize)> {
    let nodes = world.nodes.len();
    (0..nodes).flat_map(move |from| (0..nodes).map(move |to| (from, to))).filter(|(from, to)| from != to)
}

impl World {
    /// Adds all collection steps that can happen next.
    pub(super) fn collecting_steps(&self, steps: &mut Vec<Step>) {
        steps.extend(beginnings(self).into_iter().map(Step::Begin));
        if goes_on(self) {
            steps.push(Step::Collect);
        }
        if self.left.repairs > 0 {
            steps.extend(repairs(self).map(|(from, to)| Step::Repair(from, to)));
        }
        if self.scenario.adopts {
            steps.extend(adoptions(self).map(|(from, to)| Step::Adopt(from, to)));
        }
        steps.extend((0..self.nodes.len()).filter(|n| can_drop_once_chosen(self, *n)).map(Step::Drop));
    }

    /// Takes the driver's next step. Returns the node that it concerns.
    pub(super) fn collect(&mut self) -> usize {
        let (nodes, fault) = (self.nodes.len(), self.scenario.fault);
        match self.driver.clone() {
            Driver::Idle => 0,
            Driver::Refusing(floor, n) => {
                self.driver = match n + 1 < nodes {
                    true => Driver::Refusing(floor, n + 1),
                    false if fault == Some(Fault::FloorWhileIncomplete) => Driver::Raising(floor, 0),
                    false => Driver::Looking(floor, Vec::new()),
                };
                if fault != Some(Fault::NothingRefused) {
                    self.node(n).acceptor.refuse_upto(&address().shard, floor);
                }
                n
            }
            Driver::Looking(floor, mut seen) => {
                let n = seen.len();
                seen.push(row_up_to(&self.nodes[n], floor));
                let alike = seen.windows(2).all(|pair| pair[0] == pair[1]);
                self.driver = match seen.len() < nodes {
                    _ if !alike => Driver::Looking(floor, Vec::new()),
                    true => Driver::Looking(floor, seen),
                    false => Driver::Raising(floor, 0),
                };
                n
            }
            Driver::Raising(floor, n) => {
                self.driver = if n + 1 < nodes { Driver::Raising(floor, n + 1) } else { Driver::Idle };
                self.raise(n, floor);
                n
            }
        }
    }

    /// Raises the floor and drops tombstones, as a shard does in one transaction.
    fn raise(&mut self, n: usize, floor: Ballot) {
        let fault = self.scenario.fault;
        let node = self.node(n);
        let is_by_version = fault == Some(Fault::DropByVersion);
        let is_droppable = |upd: Ballot, ballot: Ballot| if is_by_version { upd <= floor } else { ballot <= floor };
        if node.row().is_some_and(|row| row.op == Op::Del && is_droppable(row.upd, row.ballot)) {
            node.stored.clear();
        }
        if fault != Some(Fault::DropWithoutFloor) {
            node.gc_floor = node.gc_floor.max(floor);
            node.acceptor.on_floor(&address().shard, floor);
        }
    }

    /// A replica adopts a higher floor. If `to` has a row up to that floor which `from` lacks, that row was deleted, and is dropped.
    pub(super) fn adopt(&mut self, from: usize, to: usize) {
        let (floor, theirs) = (self.nodes[from].gc_floor, self.nodes[from].row());
        let node = self.node(to);
        if node.row().is_some_and(|row| is_forgotten(row.ballot, theirs.map(|row| row.upd), floor)) {
            node.stored.clear();
        }
        self.raise(to, floor);
    }

    /// Sends a row to a replica that has missed it.
    pub(super) fn repair(&mut self, from: usize, to: usize) {
        if let Some(row) = self.nodes[from].row() {
            self.send(from, to, chosen(&row));
        }
    }
}

/// Only with the fault `DropOnceChosen`: whether node `n` has a tombstone that it may drop at once, without any floor.
fn can_drop_once_chosen(world: &World, n: usize) -> bool {
    world.scenario.fault == Some(Fault::DropOnceChosen) && world.nodes[n].row().is_some_and(|row| row.op == Op::Del)
}

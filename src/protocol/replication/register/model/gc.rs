//! The model of garbage collection of tombstones (rule 10 of docs/protocol.md), on the model's single key. "Floor" here is always the
//! *GC floor*, G: the ballot up to which tombstones are dropped. One collection runs at a time. It goes through these phases in order, one
//! replica at each step, and may stop for good at any point:
//!
//! 1. `Refusing`: each replica durably refuses all ballots up to G and settles its open votes, so nothing more is chosen up to G.
//! 2. `Comparing`: each replica's row up to G is read. If two differ, a replica has missed a write, and the phase starts over.
//! 3. `Raising`: each replica raises its floor to G, and drops its tombstone. No replica has an older value that could come back.
//!
//! Anything may happen between two steps. Apart from a collection, a replica may adopt another's higher floor, or be sent a row that it has
//! missed. Each `Fault` here breaks one of these rules on purpose, for the model check to catch.

use std::rc::Rc;

use super::faults::Fault;
use super::node::{Node, address, chosen_message};
use super::steps::Step;
use super::world::World;
use crate::store::update::Op;
use crate::store::{should_fetch, was_collected_by_peer};
use crate::types::Ballot;

/// What the comparison looks at in a replica's row.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(super) struct RowSummary {
    version: Ballot,
    is_tombstone: bool,
}

/// How far the collection is. `floor` is the new floor, G, and `next` the replica that the next step deals with.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(super) enum GcPhase {
    Idle,
    Refusing {
        floor: Ballot,
        next: usize,
    },
    /// `rows` has an entry for each replica that was read so far: `None` if it has no row up to the floor.
    Comparing {
        floor: Ballot,
        rows: Vec<Option<RowSummary>>,
    },
    Raising {
        floor: Ballot,
        next: usize,
    },
}

impl GcPhase {
    /// The replica that the next step deals with.
    pub(super) fn next_replica(&self) -> usize {
        match self {
            Self::Idle => 0,
            Self::Refusing { next, .. } | Self::Raising { next, .. } => *next,
            Self::Comparing { rows, .. } => rows.len(),
        }
    }
}

/// A GC floor just above this version. It is an odd number, which no round has as its ballot.
fn floor_above(upd: Ballot) -> Ballot {
    Ballot(upd.0 | 1)
}

/// Whether this ballot has the form of a GC floor, and so belongs to no round.
pub(super) fn is_gc_floor(ballot: Ballot) -> bool {
    floor_above(ballot) == ballot
}

fn row_up_to(node: &Node, floor: Ballot) -> Option<RowSummary> {
    node.row()
        .filter(|row| row.upd <= floor)
        .map(|row| RowSummary { version: row.upd, is_tombstone: row.op == Op::Del })
}

fn has_no_open_vote_up_to(node: &Node, floor: Ballot) -> bool {
    node.acceptor.pending_of(&address().shard).all(|(_, ballot)| ballot > floor)
}

/// Whether a replica durably refuses everything up to this floor, and has settled its votes up to it.
fn is_settled(world: &World, n: usize, floor: Ballot) -> bool {
    let node = &world.nodes[n];
    let refused = node.disk.refused.get(&address().shard).is_some_and(|refused| *refused >= floor);
    let is_settled = node.acceptor.is_settled(&address().shard, floor);
    match world.scenario.fault {
        Some(Fault::GcWithoutRefusing) => has_no_open_vote_up_to(node, floor),
        Some(Fault::GcCompareBeforeSettling) => refused,
        _ => refused && is_settled,
    }
}

/// The floors for which a collection may begin now: just above any node's row or, if no node has one, just above any node's promise.
/// A scenario with a flush collects only for the sake of that.
fn candidate_floors(world: &World) -> Vec<Ballot> {
    if world.budget.gc_runs == 0 || world.gc != GcPhase::Idle {
        return Vec::new();
    }
    if world.scenario.flush.is_some() {
        return world.flush.is_answered.then(|| floor_above(world.oracle.flush_version)).into_iter().collect();
    }
    let mut floors: Vec<_> = world.nodes.iter().filter_map(|node| node.row()).map(|row| floor_above(row.upd)).collect();
    if floors.is_empty() {
        let promised = |node: &Rc<Node>| node.acceptor.keys.values().map(|key| key.promised).max();
        floors.extend(world.nodes.iter().filter_map(promised).filter(|ballot| *ballot > Ballot::ZERO).map(floor_above));
    }
    floors.sort_unstable();
    floors.dedup();
    floors
}

/// Whether the collection can take its next step.
fn can_step(world: &World) -> bool {
    match &world.gc {
        GcPhase::Idle => false,
        // A replica is asked to refuse only once the one before it has finished that.
        GcPhase::Refusing { floor, next } => *next == 0 || is_settled(world, next - 1, *floor),
        GcPhase::Comparing { floor, rows } => is_settled(world, rows.len(), *floor),
        GcPhase::Raising { floor, next } => is_settled(world, *next, *floor),
    }
}

/// Whether `source` has a row that `node` has missed: one that is newer than its own row or, if it has none, than its floor.
fn has_missed_row_of(node: &Node, source: &Node) -> bool {
    let own_version = node.row().map(|row| row.upd);
    source.row().is_some_and(|theirs| should_fetch(theirs.upd, own_version, node.gc_floor))
}

fn can_adopt_floor_of(node: &Node, source: &Node) -> bool {
    source.gc_floor > node.gc_floor && !has_missed_row_of(node, source) && has_no_open_vote_up_to(node, source.gc_floor)
}

/// Every ordered pair of two different nodes.
pub(super) fn pairs(world: &World) -> impl Iterator<Item = (usize, usize)> {
    let nodes = world.nodes.len();
    (0..nodes).flat_map(move |from| (0..nodes).map(move |to| (from, to))).filter(|(from, to)| from != to)
}

impl World {
    /// Adds all collection steps that can happen next.
    pub(super) fn add_gc_steps(&self, steps: &mut Vec<Step>) {
        steps.extend(candidate_floors(self).into_iter().map(Step::BeginGc));
        if can_step(self) {
            steps.push(Step::AdvanceGc);
        }
        if self.budget.repairs > 0 {
            let possible = pairs(self).filter(|(from, to)| has_missed_row_of(&self.nodes[*to], &self.nodes[*from]));
            steps.extend(possible.map(|(from, to)| Step::Repair(from, to)));
        }
        if self.scenario.adopts_gc_floors {
            let possible = pairs(self).filter(|(from, to)| can_adopt_floor_of(&self.nodes[*to], &self.nodes[*from]));
            steps.extend(possible.map(|(from, to)| Step::AdoptGcFloor(from, to)));
        }
        steps.extend((0..self.nodes.len()).filter(|n| can_drop_once_chosen(self, *n)).map(Step::DropTombstone));
    }

    /// Takes the collection's next step.
    pub(super) fn advance_gc(&mut self) {
        let (replicas, fault) = (self.nodes.len(), self.scenario.fault);
        match self.gc.clone() {
            GcPhase::Idle => {}
            GcPhase::Refusing { floor, next: n } => {
                if fault != Some(Fault::GcWithoutRefusing) {
                    self.node(n).acceptor.refuse_upto(&address().shard, floor);
                }
                self.gc = if n + 1 < replicas {
                    GcPhase::Refusing { floor, next: n + 1 }
                } else if fault == Some(Fault::GcWithoutComparison) {
                    GcPhase::Raising { floor, next: 0 }
                } else {
                    GcPhase::Comparing { floor, rows: Vec::new() }
                };
            }
            GcPhase::Comparing { floor, mut rows } => {
                rows.push(row_up_to(&self.nodes[rows.len()], floor));
                self.gc = if rows.iter().any(|row| *row != rows[0]) {
                    GcPhase::Comparing { floor, rows: Vec::new() }
                } else if rows.len() < replicas {
                    GcPhase::Comparing { floor, rows }
                } else {
                    GcPhase::Raising { floor, next: 0 }
                };
            }
            GcPhase::Raising { floor, next: n } => {
                self.raise_floor(n, floor);
                self.gc = if n + 1 < replicas { GcPhase::Raising { floor, next: n + 1 } } else { GcPhase::Idle };
            }
        }
    }

    /// Raises the floor and drops tombstones, as a shard does in one transaction.
    fn raise_floor(&mut self, n: usize, floor: Ballot) {
        let fault = self.scenario.fault;
        let node = self.node(n);
        let is_by_version = fault == Some(Fault::GcByVersion);
        let is_droppable = |upd: Ballot, ballot: Ballot| if is_by_version { upd <= floor } else { ballot <= floor };
        if node.row().is_some_and(|row| row.op == Op::Del && is_droppable(row.upd, row.ballot)) {
            node.stored.clear();
        }
        if fault != Some(Fault::GcWithoutFloor) {
            node.gc_floor = node.gc_floor.max(floor);
            node.acceptor.on_floor(&address().shard, floor);
        }
    }

    /// Node `to` adopts the higher floor of `from`.
    pub(super) fn adopt_floor(&mut self, from: usize, to: usize) {
        let floor = self.nodes[from].gc_floor;
        let their_version = self.nodes[from].row().map(|row| row.upd);
        let node = self.node(to);
        // If `from` lacks a row that is at or below its floor, that row was deleted, and its tombstone collected.
        let was_deleted = node.row().is_some_and(|row| was_collected_by_peer(row.ballot, their_version, floor));
        if was_deleted {
            node.stored.clear();
        }
        self.raise_floor(to, floor);
    }

    /// Sends a row to a replica that has missed it.
    pub(super) fn repair(&mut self, from: usize, to: usize) {
        if let Some(row) = self.nodes[from].row() {
            self.send(from, to, chosen_message(&row));
        }
    }
}

/// Only with the fault `TombstoneDroppedOnceChosen`: whether node `n` has a tombstone that it may drop at once, without any floor.
fn can_drop_once_chosen(world: &World, n: usize) -> bool {
    world.scenario.fault == Some(Fault::TombstoneDroppedOnceChosen)
        && world.nodes[n].row().is_some_and(|row| row.op == Op::Del)
}

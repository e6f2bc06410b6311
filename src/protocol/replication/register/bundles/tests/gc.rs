//! Garbage collection of tombstones (rule 10 of docs/protocol.md) in the randomized tests of transactions. This file has no tests: it adds
//! to `World` the steps that `quorum/garbage/collect.rs` takes in a real node, so that random events can interleave them with transactions.
//!
//! "Floor" here is always the *GC floor*: the ballot up to which a shard's tombstones are dropped. A collection picks a new floor, and goes
//! through the replicas three times. First each refuses all ballots up to the floor, and waits until its votes up to there are decided.
//! Then their old rows are compared by digest. If they agree, each raises its floor. Anything may happen between two steps, and the
//! collection may stop after any of them.

use std::ops::ControlFlow;

use super::world::{Fault, World, shard};
use crate::replication::register::tests::nodes;
use crate::replication::tombstone_gc::{Agreement, COMPARISONS_MAX};
use crate::store::digest::Digest;
use crate::types::{Ballot, Key};

/// One collection under way.
#[derive(Clone)]
pub(super) struct GcProgress {
    /// The GC floor that is to be set.
    floor: Ballot,
    /// The epoch in which the collection began. It stops at a replica that is in another.
    epoch: u8,
    replicas: Vec<usize>,
    /// The highest GC floor that a replica already has. Tombstones up to it are left out of the digests: some replicas have dropped them.
    previous_floor: Ballot,
    phase: GcPhase,
    /// The index into `replicas` of the one that the next step deals with.
    position: usize,
    /// The digests read so far in this pass of the `Compare` phase.
    digests: Vec<Digest>,
    /// Decides from the digests whether the replicas have the same old rows.
    agreement: Agreement,
    /// How often all digests have been compared.
    passes: usize,
}

#[derive(Clone, Copy)]
enum GcPhase {
    Refuse,
    Compare,
    Raise,
}

impl GcProgress {
    /// Starts a pass through the replicas, from the first.
    fn enter(&mut self, phase: GcPhase) {
        self.phase = phase;
        self.position = 0;
        self.digests.clear();
    }

    fn is_pass_complete(&self) -> bool {
        self.position == self.replicas.len()
    }
}

impl World {
    /// Begins to collect the tombstones older than `age_nanos`, unless a collection or a change of voters is under way.
    pub(super) fn begin_gc(&mut self, age_nanos: i64) {
        let voters = self.voter_change.voters;
        if self.gc.is_some() || voters.is_joint() {
            return;
        }
        self.gc = Some(GcProgress {
            // A GC floor must be a number that no round has as its ballot. `overwritten` gives the next lower such number.
            floor: Ballot(self.now.wall - age_nanos).overwritten(),
            epoch: voters.epoch,
            replicas: nodes(voters.new).collect(),
            previous_floor: Ballot::ZERO,
            phase: GcPhase::Refuse,
            position: 0,
            digests: Vec::new(),
            agreement: Agreement::default(),
            passes: 0,
        });
    }

    /// Takes the next step of the collection, on one replica. Each phase returns `Break` if the collection is finished or has given up.
    pub(super) fn advance_gc(&mut self) {
        let Some(mut gc) = self.gc.take() else { return };
        let n = gc.replicas[gc.position];
        let flow = match gc.phase {
            GcPhase::Refuse => self.refuse_old_ballots(n, &mut gc),
            GcPhase::Compare => self.compare_old_rows(n, &mut gc),
            GcPhase::Raise => self.raise_to_new_floor(n, &mut gc),
        };
        if flow.is_continue() {
            self.gc = Some(gc);
        }
    }

    fn refuse_old_ballots(&mut self, n: usize, gc: &mut GcProgress) -> ControlFlow<()> {
        let node = &mut self.nodes[n];
        // A local write from before the floor has to be chosen first, or it would be taken for deleted.
        let has_older_local_write = node.outbox.oldest().is_some_and(|oldest| oldest <= gc.floor);
        // Refusing up to a floor that is not in the past would also refuse the rounds that begin now.
        let is_floor_in_the_past = gc.floor.nanos() < self.now.wall;
        if node.voters.epoch != gc.epoch || has_older_local_write || !is_floor_in_the_past {
            return ControlFlow::Break(());
        }
        node.acceptor.refuse_upto(&shard(), gc.floor);
        gc.previous_floor = gc.previous_floor.max(node.table.floor);
        self.run_node(n);
        // Move on only once this replica's old votes are decided. Until then, each step asks it again.
        if self.sync_and_check_settled(n, gc) {
            gc.position += 1;
        }
        if gc.is_pass_complete() {
            let skips_comparison = self.fault == Some(Fault::GcWithoutComparison);
            gc.enter(if skips_comparison { GcPhase::Raise } else { GcPhase::Compare });
        }
        // Nothing is left to collect if a replica's floor is already that high.
        if gc.previous_floor >= gc.floor { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
    }

    fn compare_old_rows(&mut self, n: usize, gc: &mut GcProgress) -> ControlFlow<()> {
        if !self.sync_and_check_settled(n, gc) {
            return ControlFlow::Break(());
        }
        gc.digests.push(self.nodes[n].table.digest_up_to(gc.previous_floor, gc.floor));
        gc.position += 1;
        if gc.is_pass_complete() {
            gc.passes += 1;
            let digests_agree = gc.agreement.compare(&gc.digests);
            gc.enter(if digests_agree { GcPhase::Raise } else { GcPhase::Compare });
        }
        let gives_up = gc.passes >= COMPARISONS_MAX;
        if gives_up { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
    }

    fn raise_to_new_floor(&mut self, n: usize, gc: &mut GcProgress) -> ControlFlow<()> {
        if !self.sync_and_check_settled(n, gc) {
            return ControlFlow::Break(());
        }
        self.raise_floor(n, gc.floor, &[]);
        gc.position += 1;
        if gc.is_pass_complete() { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
    }

    /// Syncs node `n`. Returns whether it is still in the collection's epoch, refuses all ballots up to the new floor, and has no open vote
    /// up to there.
    fn sync_and_check_settled(&mut self, n: usize, gc: &GcProgress) -> bool {
        self.sync(n);
        self.nodes[n].voters.epoch == gc.epoch && self.nodes[n].acceptor.is_settled(&shard(), gc.floor)
    }

    /// Raises the GC floor and drops tombstones, as a shard does in one synced transaction. `deleted_keys` names live rows to drop too,
    /// because another replica has deleted them and collected their tombstones.
    pub(super) fn raise_floor(&mut self, n: usize, floor: Ballot, deleted_keys: &[Key]) {
        let node = &mut self.nodes[n];
        node.table.raise_gc_floor(floor, deleted_keys);
        // `table` is the node's rows, and `synced` is the state of them that survives a crash.
        node.synced = node.table.clone();
        node.acceptor.on_floor(&shard(), node.table.floor);
    }
}

//! Garbage collection of tombstones (rule 10 of docs/protocol.md) in the randomized tests of transactions. This file has no tests: it adds
//! to `World` the steps that `quorum/garbage/collect.rs` takes in a real node, so that random events can interleave them with transactions.
//!
//! "Floor" here is always the *GC floor*: the ballot up to which a shard's tombstones are dropped. A collection picks a new floor, and goes
//! through the replicas three times. First each refuses all ballots up to the floor, and waits until its votes up to there are decided.
//! Then their old rows are compared by digest. If they agree, each raises its floor. Anything may happen between two steps, and the
//! collection may stop after any of them.

use super::world::{Fault, World, shard};
use crate::replication::collection::{Agreement, LOOKS_MAX};
use crate::replication::register::tests::nodes;
use crate::store::digest::Digest;
use crate::types::Ballot;

/// One collection under way.
#[derive(Clone)]
pub(super) struct Collecting {
    /// The GC floor that is to be set.
    floor: Ballot,
    /// The epoch in which the collection began. It stops at a replica that is in another.
    epoch: u8,
    replicas: Vec<usize>,
    /// The highest GC floor that a replica already has. Tombstones up to it are left out of the digests: some replicas have dropped them.
    above: Ballot,
    /// Decides from the digests whether the replicas have the same old rows.
    agreement: Agreement,
    /// How often all digests have been compared. The collection gives up at `LOOKS_MAX`.
    passes: usize,
    next: Next,
}

/// The next step of a collection. The numbers are indexes into `replicas`.
#[derive(Clone)]
enum Next {
    /// This replica refuses all ballots up to the new floor.
    Refuse(usize),
    /// The digests collected so far. The next replica's is read next.
    Look(Vec<Digest>),
    /// This replica raises its floor.
    Raise(usize),
}

impl World {
    /// Begins to collect the tombstones older than `age` nanoseconds, unless a collection or a change of voters is under way.
    pub(super) fn forget_deletions(&mut self, age: i64) {
        let voters = self.changing.voters;
        if self.collecting.is_some() || voters.is_joint() {
            return;
        }
        self.collecting = Some(Collecting {
            // `overwritten` gives a number that no round has as its ballot, which a GC floor must be.
            floor: Ballot(self.now.wall - age).overwritten(),
            epoch: voters.epoch,
            replicas: nodes(voters.new).collect(),
            above: Ballot::ZERO,
            agreement: Agreement::default(),
            passes: 0,
            next: Next::Refuse(0),
        });
    }

    /// Takes the next step of the collection.
    pub(super) fn go_on_forgetting(&mut self) {
        let Some(mut collecting) = self.collecting.take() else { return };
        if self.take_step(&mut collecting) {
            self.collecting = Some(collecting);
        }
    }

    /// Takes one step on one replica. Returns false if the collection is finished or has given up.
    fn take_step(&mut self, collecting: &mut Collecting) -> bool {
        let Collecting { floor, epoch, above, .. } = *collecting;
        let count = collecting.replicas.len();
        match &mut collecting.next {
            Next::Refuse(index) => {
                let n = collecting.replicas[*index];
                let node = &mut self.nodes[n];
                // A local write from before the floor has to be proposed first, or it would be taken for deleted.
                // `outbox` holds the node's local writes that are not chosen yet.
                let is_handed_on = node.outbox.oldest().is_none_or(|oldest| oldest > floor);
                if node.voters.epoch != epoch || !is_handed_on || floor.nanos() >= self.now.wall {
                    return false;
                }
                node.acceptor.refuse_upto(&shard(), floor);
                collecting.above = above.max(node.table.floor);
                // Carry out the node's queued actions, and write its journal without a sync.
                self.pump(n);
                // Move on only once this replica's old votes are decided. Until then, each step asks it again.
                if self.confirms(n, floor, epoch) {
                    *index += 1;
                }
                if *index == count {
                    // This fault skips the comparison.
                    let is_unseen = self.fault == Some(Fault::FloorWhileIncomplete);
                    collecting.next = if is_unseen { Next::Raise(0) } else { Next::Look(Vec::new()) };
                }
                // Nothing is left to collect if a replica's floor is already that high.
                collecting.above < floor
            }
            Next::Look(seen) => {
                let n = collecting.replicas[seen.len()];
                if !self.confirms(n, floor, epoch) {
                    return false;
                }
                seen.push(self.nodes[n].table.digest_of_old(above, floor));
                if seen.len() == count {
                    collecting.passes += 1;
                    let are_alike = collecting.agreement.look(seen);
                    collecting.next = if are_alike { Next::Raise(0) } else { Next::Look(Vec::new()) };
                }
                collecting.passes < LOOKS_MAX
            }
            Next::Raise(index) => {
                let n = collecting.replicas[*index];
                if !self.confirms(n, floor, epoch) {
                    return false;
                }
                *index += 1;
                let is_last = *index == count;
                self.raise_floor(n, floor, &[]);
                !is_last
            }
        }
    }

    /// Syncs node `n`. Returns whether it is still in `epoch`, refuses all ballots up to `floor`, and has no pending vote up to there.
    fn confirms(&mut self, n: usize, floor: Ballot, epoch: u8) -> bool {
        self.sync(n);
        self.nodes[n].voters.epoch == epoch && self.nodes[n].acceptor.is_settled(&shard(), floor)
    }

    /// Raises the GC floor and drops tombstones, as a shard does in one synced transaction. `forgotten` names live rows to drop too,
    /// because another replica has deleted them and collected their tombstones.
    pub(super) fn raise_floor(&mut self, n: usize, floor: Ballot, forgotten: &[crate::types::Key]) {
        let node = &mut self.nodes[n];
        node.table.raise(floor, forgotten);
        // `table` is the node's rows, and `synced` is the state of them that survives a crash.
        node.synced = node.table.clone();
        node.acceptor.on_floor(&shard(), node.table.floor);
    }
}

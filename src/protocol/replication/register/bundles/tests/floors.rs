//! Garbage collection of tombstones in the test worlds (rule 10), as `quorum/garbage/collect.rs` does it: every replica refuses old
//! ballots and settles, their old rows are compared, and each raises its floor. Anything may happen between two steps, and the
//! collection may stop after any of them.

use super::world::{Fault, World, shard};
use crate::replication::collection::{Agreement, LOOKS_MAX};
use crate::replication::register::tests::nodes;
use crate::store::digest::Digest;
use crate::types::Ballot;

/// One collection under way.
#[derive(Clone)]
pub(super) struct Collecting {
    floor: Ballot,
    epoch: u8,
    replicas: Vec<usize>,
    /// The highest floor that there was.
    above: Ballot,
    agreement: Agreement,
    looks: usize,
    next: Next,
}

#[derive(Clone)]
enum Next {
    /// This replica refuses what is old.
    Refuse(usize),
    /// The digests collected so far. The next replica's is read next.
    Look(Vec<Digest>),
    /// This one raises its floor.
    Raise(usize),
}

impl World {
    /// A node starts to collect the tombstones that are older than this, in nanoseconds.
    pub(super) fn forget_deletions(&mut self, age: i64) {
        let voters = self.changing.voters;
        if self.collecting.is_some() || voters.is_joint() {
            return;
        }
        self.collecting = Some(Collecting {
            // No round has this number.
            floor: Ballot(self.now.wall - age).overwritten(),
            epoch: voters.epoch,
            replicas: nodes(voters.new).collect(),
            above: Ballot::ZERO,
            agreement: Agreement::default(),
            looks: 0,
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

    /// Returns false if the collection is over.
    fn take_step(&mut self, collecting: &mut Collecting) -> bool {
        let Collecting { floor, epoch, above, .. } = *collecting;
        let count = collecting.replicas.len();
        match &mut collecting.next {
            Next::Refuse(place) => {
                let n = collecting.replicas[*place];
                let node = &mut self.nodes[n];
                let is_handed_on = node.outbox.oldest().is_none_or(|oldest| oldest > floor);
                if node.voters.epoch != epoch || !is_handed_on || floor.nanos() >= self.now.wall {
                    return false;
                }
                node.acceptor.refuse_upto(&shard(), floor);
                collecting.above = above.max(node.table.floor);
                self.pump(n);
                if self.vouches(n, floor, epoch) {
                    *place += 1;
                }
                if *place == count {
                    let is_unseen = self.fault == Some(Fault::FloorWhileIncomplete);
                    collecting.next = if is_unseen { Next::Raise(0) } else { Next::Look(Vec::new()) };
                }
                collecting.above < floor
            }
            Next::Look(seen) => {
                let n = collecting.replicas[seen.len()];
                if !self.vouches(n, floor, epoch) {
                    return false;
                }
                seen.push(self.nodes[n].table.digest_of_old(above, floor));
                if seen.len() == count {
                    collecting.looks += 1;
                    let are_alike = collecting.agreement.look(seen);
                    collecting.next = if are_alike { Next::Raise(0) } else { Next::Look(Vec::new()) };
                }
                collecting.looks < LOOKS_MAX
            }
            Next::Raise(place) => {
                let n = collecting.replicas[*place];
                if !self.vouches(n, floor, epoch) {
                    return false;
                }
                *place += 1;
                let is_last = *place == count;
                self.raise_floor(n, floor, &[]);
                !is_last
            }
        }
    }

    /// Whether all is settled here up to the floor, and that is on the disk.
    fn vouches(&mut self, n: usize, floor: Ballot, epoch: u8) -> bool {
        self.sync(n);
        self.nodes[n].voters.epoch == epoch && self.nodes[n].acceptor.is_settled(&shard(), floor)
    }

    /// Raises the floor and drops tombstones, as a shard does in one synced transaction.
    pub(super) fn raise_floor(&mut self, n: usize, floor: Ballot, forgotten: &[crate::types::Key]) {
        let node = &mut self.nodes[n];
        node.table.raise(floor, forgotten);
        node.synced = node.table.clone();
        node.acceptor.on_floor(&shard(), node.table.floor);
    }
}

//! Local writes (rule 9 of docs/protocol.md) in the model checker's `World`, handled as the driver does it, with the real outbox.
//!
//! A local write is *accepted* into its node's *outbox* without a quorum, and later *drained*: proposed as an ordinary conditional write.
//! The model has one key, `address()`. The *oracle* is told what happens, and checks the invariants. A `Fault` is a deliberate bug that
//! the checker has to find.

use super::faults::{self, Fault};
use super::node::{Effect, WALL, address};
use super::world::World;
use crate::replication::Decision;
use crate::replication::register::{LocalWrite, OpId};
use crate::store::update::{Change, Condition, Op, Update};
use crate::types::Ballot;

impl World {
    /// A client of node `n` makes a local write, which needs no quorum. `number` is the update's number in the scenario.
    pub(super) fn accept(&mut self, n: usize, number: usize, change: &Change) {
        let Change::Put(value) = change else { return };
        let fault = self.scenario.fault;
        let node = self.node(n);
        let (now, shown) = (node.now(), node.row().map_or(Ballot::ZERO, |row| row.ballot));
        let upd = node.proposer.issue(now, shown).unwrap();
        let write = LocalWrite { upd, op: Op::Put(value.clone()) };
        let chosen = node.row().map_or(Ballot::ZERO, |row| row.upd);
        node.outbox.put(address(), write.clone(), chosen);
        // This fault stores the local write as a vote, whatever the node has promised.
        if fault == Some(Fault::MergedPastPromises) {
            faults::merge(node, &write);
        }
        // Journal the write. `take` holds the effect back until the sync, and then it leads to `World::accepted`.
        let accepted = Effect::Accepted(OpId(number as u64), upd);
        let sealed = node.acceptor.note(now, &address(), write.clone(), accepted);
        self.oracle().on_local(n, write);
        self.take(n, sealed);
    }

    /// The local write has reached the disk.
    pub(super) fn accepted(&mut self, n: usize, id: OpId, upd: Ballot) {
        self.node(n).outbox.on_durable(&address(), upd);
        self.oracle().on_accepted(upd);
        self.client_goes_on(id);
    }

    /// Proposes the local writes that are due in the node's outbox, each on the condition that the key's version is lower.
    pub(super) fn drain(&mut self, n: usize) {
        let fault = self.scenario.fault;
        // `full_outboxes` models a backlog so long that these writes are never proposed.
        if self.scenario.full_outboxes || fault == Some(Fault::MergedPastPromises) {
            return;
        }
        let node = self.node(n);
        let now = node.now();
        for (address, LocalWrite { upd, op }) in node.outbox.next(now.monotonic) {
            let Op::Put(value) = op else { continue };
            let id = OpId(upd.0 as u64);
            node.outbox.propose(&address, id);
            let condition = match fault {
                Some(Fault::DrainedWithoutCondition) => Condition::Always,
                _ => Condition::Below(upd),
            };
            let update = Update { condition, change: Change::Put(value) };
            node.proposer.propose(address, id, update, now.monotonic + super::world::CLIENT_TIMEOUT);
        }
    }

    /// If the decision is for a drained write, passes it to that write's outbox and returns true. Such a proposal's id is its version,
    /// which is at least `WALL`, the model's initial time. All other ids are far lower.
    pub(super) fn drained(&mut self, id: OpId, decision: &Decision) -> bool {
        let upd = Ballot(id.0 as i64);
        if upd.0 < WALL {
            return false;
        }
        // A delayed retry is due at once, because time in the model passes only in large steps.
        let outbox = &mut self.node(usize::from(upd.slot().number())).outbox;
        outbox.decided(std::time::Duration::ZERO, id, decision);
        true
    }

    /// Has the oracle check that each acknowledged local write of node `n` is still in its outbox, unless a version as new is chosen.
    pub(super) fn check_outbox(&mut self, n: usize) {
        let held = self.nodes[n].outbox.get(&address()).map(|write| write.upd);
        self.oracle().on_outbox(n, held);
    }
}

//! Local writes (rule 9 of docs/protocol.md) in the model checker's `World`, handled as the driver does it, with the real outbox.
//!
//! A node journals a local write and acknowledges it without a quorum. The write waits in the node's *outbox*, from which it is proposed as
//! an ordinary conditional write. The model has one key, `address()`. The *oracle* is told what happens, and checks the invariants. A
//! `Fault` is a deliberate bug that the checker has to find.

use super::faults::Fault;
use super::node::{Effect, START_NANOS, address};
use super::tampering;
use super::world::{CLIENT_TIMEOUT, World};
use crate::replication::Decision;
use crate::replication::register::{LocalWrite, OpId};
use crate::store::update::{Change, Condition, Op, Update};
use crate::types::Ballot;

/// The request id under which the outbox proposes the local write of this version: the version itself.
fn outbox_op(version: Ballot) -> OpId {
    OpId(version.0 as u64)
}

/// The reverse of `outbox_op`. `None` for any other id: a version is at least the model's starting time, and other ids are small numbers.
fn version_of_outbox_op(id: OpId) -> Option<Ballot> {
    Some(Ballot(id.0 as i64)).filter(|version| version.0 >= START_NANOS)
}

impl World {
    /// A client of node `n` makes a local write, which needs no quorum. `number` is the update's number in the scenario.
    pub(super) fn write_locally(&mut self, n: usize, number: usize, change: &Change) {
        let Change::Put(value) = change else { return };
        let fault = self.scenario.fault;
        let node = self.node(n);
        let now = node.now();
        let (row_ballot, row_version) = node.row().map_or((Ballot::ZERO, Ballot::ZERO), |row| (row.ballot, row.upd));
        // The new version must exceed the row's ballot, which is above the row's version if the row was chosen again.
        let upd = node.proposer.issue_local_version(now, row_ballot).unwrap();
        let write = LocalWrite { upd, op: Op::Put(value.clone()) };
        node.outbox.put(address(), write.clone(), row_version);
        if fault == Some(Fault::LocalWriteStoredAsVote) {
            tampering::store_as_vote(node, &write);
        }
        // `journal_local_write` journals the write. After the sync, the effect calls `acknowledge_local_write`.
        let acknowledge = Effect::AcknowledgeLocalWrite(OpId(number as u64), upd);
        let sealed = node.acceptor.journal_local_write(now, &address(), write.clone(), acknowledge);
        self.oracle().on_local_write(n, write);
        self.run_when_durable(n, sealed);
    }

    /// The local write has reached the disk.
    pub(super) fn acknowledge_local_write(&mut self, n: usize, id: OpId, upd: Ballot) {
        self.node(n).outbox.on_durable(&address(), upd);
        self.oracle().on_local_write_acknowledged(upd);
        self.resume_client(id);
    }

    /// Proposes the local writes that are due in the node's outbox, each on the condition that the key's version is lower.
    pub(super) fn propose_local_writes(&mut self, n: usize) {
        let fault = self.scenario.fault;
        // `full_outboxes` models a backlog so long that these writes are never proposed.
        if self.scenario.full_outboxes || fault == Some(Fault::LocalWriteStoredAsVote) {
            return;
        }
        let node = self.node(n);
        let now = node.now();
        for (address, LocalWrite { upd, op }) in node.outbox.due_writes(now.monotonic) {
            let Op::Put(value) = op else { continue };
            let id = outbox_op(upd);
            node.outbox.on_proposed(&address, id);
            let condition = match fault {
                Some(Fault::LocalWriteWithoutCondition) => Condition::Always,
                _ => Condition::Below(upd),
            };
            let update = Update { condition, change: Change::Put(value) };
            node.proposer.propose(address, id, update, now.monotonic + CLIENT_TIMEOUT);
        }
    }

    /// If the decision is for a proposal from an outbox, passes it to that outbox and returns true.
    pub(super) fn route_outbox_decision(&mut self, id: OpId, decision: &Decision) -> bool {
        let Some(upd) = version_of_outbox_op(id) else { return false };
        // A version includes the slot of the node that issued it.
        let writer = usize::from(upd.slot().number());
        // A delayed retry is due at once, because time in the model passes only in large steps.
        self.node(writer).outbox.on_decided(std::time::Duration::ZERO, id, decision);
        true
    }

    /// Has the oracle check that each acknowledged local write of node `n` is still in its outbox, unless that or a later one is chosen.
    pub(super) fn check_outbox(&mut self, n: usize) {
        let outbox_version = self.nodes[n].outbox.get(&address()).map(|write| write.upd);
        self.oracle().on_outbox(n, outbox_version);
    }
}

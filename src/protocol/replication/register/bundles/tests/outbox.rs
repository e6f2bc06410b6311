//! Local writes (rule 9 of docs/protocol.md) in the test worlds, handled as in `quorum/core/requests/outbox.rs`. A node acknowledges such a
//! write without a quorum, and keeps it in its *outbox*. To *drain* the outbox is to propose its writes.

use std::time::Duration;

use super::world::{Effect, Fault, START_NANOS, World, address};
use crate::replication::Decision;
use crate::replication::register::{LocalWrite, OpId};
use crate::store::update::{Change, Condition, Op, Update};
use crate::types::{Ballot, Key};

const DRAIN_TIMEOUT: Duration = Duration::from_secs(2);

impl World {
    /// A client of node `n` makes a local write. `op` builds it from the write's version.
    pub(super) fn write_locally(&mut self, n: usize, key: &Key, op: impl FnOnce(Ballot) -> Op) {
        let (now, stored, address) = (self.now(n), self.stored(n, key), address(key));
        let node = &mut self.nodes[n];
        let upd = node.proposer.issue_local_version(now, stored.ballot()).unwrap();
        let write = LocalWrite { upd, op: op(upd) };
        // The last argument is the version of the key's chosen row.
        node.outbox.put(address.clone(), write.clone(), stored.row.map_or(Ballot::ZERO, |row| row.upd));
        // Journal the write. Once it is synced, its effect leads to `acknowledge_local_write`.
        let sealed =
            node.acceptor.journal_local_write(now, &address, write, Effect::AcknowledgeLocalWrite(key.clone(), upd));
        self.run_when_durable(n, sealed);
        self.run_node(n);
    }

    /// The local write has reached the disk.
    pub(super) fn acknowledge_local_write(&mut self, n: usize, key: Key, upd: Ballot) {
        self.nodes[n].outbox.on_durable(&address(&key), upd);
        self.acknowledged_local_writes.push((key, upd));
    }

    /// Proposes the local writes that are due in the node's outbox, each on the condition that the key's version is lower.
    pub(super) fn propose_local_writes(&mut self, n: usize) {
        let (now, node) = (self.now.monotonic, &mut self.nodes[n]);
        for (address, LocalWrite { upd, op }) in node.outbox.due_writes(now) {
            let id = OpId(upd.0 as u64);
            node.outbox.on_proposed(&address, id);
            let change = match op {
                Op::Put(value) => Change::Put(value),
                Op::Del => Change::Del,
            };
            // A deliberate fault, which a test can inject, leaves the condition out.
            let is_unconditional = self.fault == Some(Fault::LocalWriteWithoutCondition);
            let condition = if is_unconditional { Condition::Always } else { Condition::Below(upd) };
            node.proposer.propose(address, id, Update { condition, change }, now + DRAIN_TIMEOUT);
        }
    }

    /// Passes the decision to the outbox if it is for a drained write, and returns whether it is. Such a write's id is its version. That is
    /// at least `START_NANOS`, the wall clock's starting time, and so far above all other ids.
    pub(super) fn route_outbox_decision(&mut self, n: usize, id: OpId, decision: &Decision) -> bool {
        let is_drained = id.0 >= START_NANOS as u64;
        if is_drained {
            self.nodes[n].outbox.on_decided(self.now.monotonic, id, decision);
        }
        is_drained
    }
}

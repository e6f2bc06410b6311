//! The model of a crash and restart: what survives of a node, and how it is recovered.

use super::node::{START_NANOS, new_acceptor_and_proposer};
use super::scenario::AHEAD_OF_TIME;
use super::tampering;
use super::voter_change;
use super::world::World;
use crate::replication::outbox::Outbox;
use crate::replication::register::tests::row_of;
use crate::replication::register::{Address, LocalWrite, Lsn, SealedQueue};
use crate::store::update::Op;
use crate::types::Ballot;

impl World {
    /// Power loss and restart of node `n`. Memory and unsynced writes are gone, and the node's clients never get an answer.
    pub(super) fn crash(&mut self, n: usize) {
        let scenario = self.scenario.clone();
        let node = self.node(n);
        // In some scenarios the node comes back with a ceiling far ahead of all clocks.
        if scenario.restarts_ahead {
            node.disk.ceiling = Ballot(START_NANOS + AHEAD_OF_TIME);
        }
        // Rebuild the acceptor, the proposer and the rows from what the journal had made durable.
        let ceiling = node.disk.ceiling;
        // `finish` ends the journal's replay. It takes the ceiling in the node header, and the model has no header.
        let header_ceiling = Ballot::ZERO;
        let recovered = node.disk.clone().finish(header_ceiling);
        // A scenario may inject a bug here, the loss of the promise floor.
        let restored = tampering::restored(scenario.fault, recovered.restored);
        (node.acceptor, node.proposer) = new_acceptor_and_proposer(&scenario, n, restored, ceiling);
        // An undecided vote may be from an earlier epoch. So a change of voters waits for it before it compares this node's rows.
        node.installed.inherited_vote = node.disk.pending.values().map(|record| record.ballot).max();
        node.proposer.set_electorate(node.now(), voter_change::quorums(&scenario, node.installed.epoch));
        node.adopt_flushes(scenario.fault, true);
        node.stored = recovered.chosen.into_iter().map(|(address, record)| (address, row_of(record))).collect();
        // Tombstones up to the GC floor were collected, and a replay does not bring them back.
        let floor = node.gc_floor;
        node.stored.retain(|_, row| row.op != Op::Del || row.ballot > floor);
        (node.sealed, node.lsn) = (SealedQueue::default(), Lsn(0));
        node.unsynced.clear();
        node.waiting.clear();
        node.row_requests.clear();
        self.restore_outbox(n, recovered.outbox);
        // If the node had lost its shard file, restoring that starts over.
        self.restart_shard_restore(n);
        for (client, progress) in scenario.clients.iter().zip(&mut self.clients) {
            if client.node == n {
                progress.is_waiting = false;
            }
        }
    }

    /// Refills the outbox with the local writes in the journal that are newer than the node's row.
    fn restore_outbox(&mut self, n: usize, journalled: Vec<(Address, LocalWrite)>) {
        let node = self.node(n);
        let row_version = node.row().map_or(Ballot::ZERO, |row| row.upd);
        node.outbox = Outbox::default();
        for (address, write) in journalled.into_iter().filter(|(_, write)| row_version < write.upd) {
            node.outbox.restore(&address, write);
        }
    }
}

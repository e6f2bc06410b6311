//! The model of a crash and restart: what survives of a node, and how it is recovered.

use super::change;
use super::faults;
use super::node::{WALL, cores};
use super::scenario::AHEAD_OF_TIME;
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
        // In some scenarios the node comes back with a ceiling far ahead of all clocks, which stand at about `WALL`.
        if scenario.restarts_ahead {
            node.disk.ceiling = Ballot(WALL + AHEAD_OF_TIME);
        }
        // Rebuild the acceptor, the proposer and the rows from what the journal had made durable.
        let ceiling = node.disk.ceiling;
        let recovered = node.disk.clone().finish(Ballot::ZERO);
        // A scenario may inject a bug here, the loss of the promise floor.
        let restored = faults::restored(scenario.fault, recovered.restored);
        (node.acceptor, node.proposer) = cores(&scenario, n, restored, ceiling);
        // An undecided vote in the journal counts as one that was open when the node installed its epoch.
        node.installed.inherited = node.disk.pending.values().map(|record| record.ballot).max();
        node.proposer.set_electorate(node.now(), change::quorums(&scenario, node.installed.epoch));
        node.stored = recovered.chosen.into_iter().map(|(address, record)| (address, row_of(record))).collect();
        // Tombstones up to the GC floor were collected, and a replay does not bring them back.
        let floor = node.gc_floor;
        node.stored.retain(|_, row| row.op != Op::Del || row.ballot > floor);
        (node.sealed, node.lsn) = (SealedQueue::default(), Lsn(0));
        node.unsynced.clear();
        node.waiting.clear();
        // Other nodes' waiting requests for a committed row are lost too.
        node.pulls.clear();
        self.restore_outbox(n, recovered.outbox);
        // If the node had lost its shard file, restoring that starts over.
        self.find_lost(n);
        for (client, state) in scenario.clients.iter().zip(&mut self.clients) {
            // `state.1` says whether a client waits for an answer. This node's clients stop waiting.
            state.1 &= client.node != n;
        }
    }

    /// Refills the outbox with the local writes in the journal that are newer than the node's row.
    fn restore_outbox(&mut self, n: usize, found: Vec<(Address, LocalWrite)>) {
        let node = self.node(n);
        let stored = node.row().map_or(Ballot::ZERO, |row| row.upd);
        node.outbox = Outbox::default();
        for (address, write) in found.into_iter().filter(|(_, write)| stored < write.upd) {
            node.outbox.restore(&address, write);
        }
    }
}

//! The model of a disk that loses its shard's file, and restores the content from other replicas (rule 13 of docs/protocol.md).
//!
//! After `Step::Lose` the node stops voting. In each `Step::Regain`, one other replica that has no open vote sends it its row. Once a
//! quorum has done so and the rows are on disk, `Step::Resume` lets it vote again. Each `Fault` here leaves out one of these conditions on
//! purpose, and the model check must then find a violation.

use super::change;
use super::faults::Fault;
use super::node::{address, chosen};
use super::world::{Step, World};
use crate::types::Ballot;

/// A node that has yet to get back what its file held.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(super) struct Lost {
    /// The highest ballot at which it may have voted.
    upto: Ballot,
    /// The replicas that have sent it their rows, as bits.
    senders: u8,
}

impl World {
    /// Adds all steps of losing and restoring a file that can happen next.
    pub(super) fn losing_steps(&self, steps: &mut Vec<Step>) {
        let nodes = || 0..self.nodes.len();
        // `left` counts how many more events of each kind the scenario allows. The model has one key, so a node has at most one row.
        if self.left.losses > 0 {
            steps.extend(nodes().filter(|n| self.nodes[*n].row().is_some()).map(Step::Lose));
        }
        for (n, lost) in self.lost.iter().enumerate() {
            let Some(lost) = lost else { continue };
            let can_send = |from: &usize| *from != n && lost.senders & 1 << from == 0 && self.has_all_as_rows(*from);
            steps.extend(nodes().filter(can_send).map(|from| Step::Regain(from, n)));
            if self.may_vote_again(n, lost) {
                steps.push(Step::Resume(n));
            }
        }
    }

    /// Whether node `n` may send its row: it has its file and no open vote, so the row reflects all that was chosen with its vote.
    fn has_all_as_rows(&self, n: usize) -> bool {
        let is_settled = self.nodes[n].acceptor.pending_of(&address().shard).next().is_none();
        self.lost[n].is_none() && (is_settled || self.scenario.fault == Some(Fault::RegainedUnsettled))
    }

    /// `Step::Lose`: node `n` loses its row and its GC floor, and stops voting.
    pub(super) fn lose_file(&mut self, n: usize) {
        self.left.losses -= 1;
        let goes_on = self.scenario.fault == Some(Fault::VotesWithoutFile);
        let node = self.node(n);
        // The highest of the node's promise, vote, row and floors.
        let upto = node.acceptor.effective(&address(), &node.known());
        node.stored.clear();
        node.gc_floor = Ballot::ZERO;
        // The journal has forgotten what was in the file.
        node.disk.chosen.clear();
        if !goes_on {
            node.acceptor.lose(&address().shard);
            self.lost[n] = Some(Lost { upto, senders: 0 });
        }
    }

    /// A restart detects the lost file again, whether or not the journal has noted it, and starts the restore over.
    pub(super) fn find_lost(&mut self, n: usize) {
        if let Some(lost) = &mut self.lost[n] {
            lost.senders = 0;
            self.node(n).acceptor.lose(&address().shard);
        }
    }

    /// `Step::Regain`: `from` sends its row, if it has one, to `to` as a chosen record.
    pub(super) fn regain(&mut self, from: usize, to: usize) {
        if let Some(row) = self.nodes[from].row() {
            self.receive(from, to, chosen(&row));
        }
        if let Some(lost) = &mut self.lost[to] {
            lost.senders |= 1 << from;
        }
    }

    /// Whether a quorum without this node has sent all its rows, and those are on disk.
    fn may_vote_again(&self, n: usize, lost: &Lost) -> bool {
        let fault = self.scenario.fault;
        // With this fault the node counts itself towards the quorum, although it has lost its rows.
        let itself = if fault == Some(Fault::RegainedFromOne) { 1 << n } else { 0 };
        let quorums = change::quorums(&self.scenario, self.nodes[n].installed.epoch);
        let is_durable = self.nodes[n].unsynced.is_empty() || fault == Some(Fault::RegainedUnsynced);
        is_durable && quorums.is_met(|slot| (lost.senders | itself) & 1 << slot != 0)
    }

    /// `Step::Resume`: node `n` votes again. Its acceptor is given the highest ballot at which it may have voted before.
    pub(super) fn vote_again(&mut self, n: usize) {
        if let Some(lost) = self.lost[n].take() {
            self.node(n).acceptor.regain(&address().shard, lost.upto);
        }
    }
}

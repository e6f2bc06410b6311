//! The model of a disk that loses its shard's file, and restores the content from other replicas (rule 13 of docs/protocol.md).
//!
//! After `Step::LoseFile` the node stops voting. In each `Step::RestoreRow`, one other replica that has no open vote sends it its row. Once
//! a quorum has done so and the rows are on disk, `Step::ResumeVoting` lets it vote again. Each `Fault` here leaves out one of these
//! conditions on purpose, and the model check must then find a violation.

use super::faults::Fault;
use super::node::{address, chosen_message};
use super::node_set::NodeSet;
use super::steps::Step;
use super::voter_change;
use super::world::World;
use crate::types::Ballot;

/// A node that has yet to get back what its file held.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(super) struct LostFile {
    /// The highest ballot at which it may have voted.
    max_voted_ballot: Ballot,
    /// The replicas that have sent it their rows.
    senders: NodeSet,
}

impl World {
    /// Adds all steps of losing and restoring a file that can happen next.
    pub(super) fn add_file_loss_steps(&self, steps: &mut Vec<Step>) {
        let nodes = || 0..self.nodes.len();
        // The model has one key, so a node has at most one row.
        if self.budget.file_losses > 0 {
            steps.extend(nodes().filter(|n| self.nodes[*n].row().is_some()).map(Step::LoseFile));
        }
        for (n, lost) in self.lost_files.iter().enumerate() {
            let Some(lost) = lost else { continue };
            let can_send = |from: &usize| *from != n && !lost.senders.contains(*from) && self.may_send_row(*from);
            steps.extend(nodes().filter(can_send).map(|from| Step::RestoreRow(from, n)));
            if self.may_vote_again(n, lost) {
                steps.push(Step::ResumeVoting(n));
            }
        }
    }

    /// Whether node `n` may send its row: it has its file and no open vote, so the row reflects all that was chosen with its vote.
    fn may_send_row(&self, n: usize) -> bool {
        let is_settled = self.nodes[n].acceptor.pending_of(&address().shard).next().is_none();
        self.lost_files[n].is_none() && (is_settled || self.scenario.fault == Some(Fault::RestoredWithOpenVotes))
    }

    /// `Step::LoseFile`: node `n` loses its row and its GC floor, and stops voting.
    pub(super) fn lose_file(&mut self, n: usize) {
        self.budget.file_losses -= 1;
        let keeps_voting = self.scenario.fault == Some(Fault::VotesWithoutFile);
        let node = self.node(n);
        // The highest of the node's promise, vote, row and floors.
        let max_voted_ballot = node.acceptor.ballot_to_beat(&address(), &node.stored_state());
        node.stored.clear();
        node.gc_floor = Ballot::ZERO;
        // The journal has forgotten what was in the file.
        node.disk.chosen.clear();
        if !keeps_voting {
            node.acceptor.mark_file_lost(&address().shard);
            self.lost_files[n] = Some(LostFile { max_voted_ballot, senders: NodeSet::NONE });
        }
    }

    /// A restart detects the lost file again, whether or not the journal has noted it, and starts the restore over.
    pub(super) fn restart_shard_restore(&mut self, n: usize) {
        if let Some(lost) = &mut self.lost_files[n] {
            lost.senders = NodeSet::NONE;
            self.node(n).acceptor.mark_file_lost(&address().shard);
        }
    }

    /// `Step::RestoreRow`: `from` sends its row, if it has one, to `to` as a chosen record.
    pub(super) fn restore_row(&mut self, from: usize, to: usize) {
        if let Some(row) = self.nodes[from].row() {
            self.receive(from, to, chosen_message(&row));
        }
        if let Some(lost) = &mut self.lost_files[to] {
            lost.senders.insert(from);
        }
    }

    /// Whether a quorum without this node has sent all its rows, and those are on disk.
    fn may_vote_again(&self, n: usize, lost: &LostFile) -> bool {
        let fault = self.scenario.fault;
        // With this fault the node counts itself towards the quorum, although it has lost its rows.
        let senders = if fault == Some(Fault::RestoredWithoutQuorum) { lost.senders.with(n) } else { lost.senders };
        let quorums = voter_change::quorums(&self.scenario, self.nodes[n].installed.epoch);
        let is_durable = self.nodes[n].unsynced.is_empty() || fault == Some(Fault::VotesBeforeRestoreIsSynced);
        is_durable && quorums.is_met(|slot| senders.contains(slot))
    }

    /// `Step::ResumeVoting`: node `n` votes again. Its acceptor is given the highest ballot at which it may have voted before.
    pub(super) fn vote_again(&mut self, n: usize) {
        if let Some(lost) = self.lost_files[n].take() {
            self.node(n).acceptor.mark_file_restored(&address().shard, lost.max_voted_ballot);
        }
    }
}

//! This node's own rounds in a *remote* shard, one that it uses without a copy (rule 23 of docs/protocol.md). What they choose or find
//! is remembered in memory, and goes to neither the journal nor a file.

use super::Core;
use super::files::{Task, commits_of};
use crate::clock::Now;
use crate::replication::Decision;
use crate::replication::quorum::copies::CopyState;
use crate::replication::register::{Body, Commit, Message, Vote};
use crate::store::Stored;
use crate::types::ShardId;

impl Core {
    pub(super) fn is_remote(&self, shard: &ShardId) -> bool {
        self.handles.copies.keeps_no_file(shard) && !self.rounds.is_replica(self.members.me(), shard)
    }

    pub(super) fn has_complete_copy(&self, shard: &ShardId) -> bool {
        self.rounds.is_replica(self.members.me(), shard)
            || self.handles.copies.state_of(shard) == Some(CopyState::Complete)
    }

    /// Runs the task if it is a step of such a round. Any other is returned, to run on the shard's file.
    pub(super) fn run_if_remote(&mut self, now: Now, task: Task) -> Option<Task> {
        let address = task.address();
        // What the journal holds of the key is closed only by a commit to the file.
        if !self.is_remote(&address.shard) || self.rounds.acceptor().peek(address, &Stored::default()).is_some() {
            return Some(task);
        }
        match task {
            Task::Start(address) => {
                let stored = self.files.remote_row(&address);
                if let Some((ballot, request)) = self.rounds.start_round_without_copy(now, &address, stored.row) {
                    self.send_request(now, ballot, &request, None);
                    // No batch of the journal takes the ceiling along here, so every half second a write would wait for it.
                    if matches!(request.body, Body::Prepare { .. }) && !self.handles.clock.is_in_doubt() {
                        self.rounds.extend_ceiling(now);
                    }
                }
            }
            Task::Chosen { address, record, decisions } => {
                let ballot = record.ballot;
                self.members.mark_urgent_if_unblocks_clients(&record, &self.files.remote_row(&address));
                self.commit_in_memory(now, &[Commit { address, record }]);
                decisions.into_iter().for_each(|(id, decision)| self.reply_to_update(now, id, decision, ballot));
            }
            Task::CommitBundle { bundle, completed, .. }
                if self.rounds.unsettled_bundle(&bundle.shard, bundle.id).is_none() =>
            {
                self.rounds.release_claim(bundle.ballot);
                self.commit_in_memory(now, &commits_of(bundle));
                if let Some((id, outcome)) = completed {
                    self.requests.reply_to_transaction(now, id, Decision::Accept(outcome));
                }
            }
            Task::LocalWrite { ref address, .. } => {
                // Its version has to be above those of the node's earlier writes, which a home may have made.
                let _ =
                    self.rounds.issue_ballot_above(now, self.handles.store.shard(&address.shard).last_remote_write());
                let stored = self.files.remote_row(address);
                self.run_task_with_row(now, task, &stored);
            }
            Task::Message { message: Message { ref address, body: Body::Pull { ballot } }, .. } => {
                // If the record is forgotten, the peer finds it in a comparison of rows.
                let stored = self.files.remote_row(address);
                if stored.ballot() >= ballot {
                    self.run_task_with_row(now, task, &stored);
                }
            }
            other => return Some(other),
        }
        None
    }

    fn commit_in_memory(&mut self, now: Now, commits: &[Commit]) {
        for commit in commits {
            // Otherwise a restart would show the local write again.
            let ends_local_write =
                self.requests.outbox().get(&commit.address).is_some_and(|local| local.upd <= commit.record.upd);
            self.rounds.on_chosen_without_copy(now, commit, ends_local_write);
            self.requests.on_chosen(commit);
        }
        self.files.remember_remote_rows(commits);
    }

    /// Learns the GC floor of a remote shard from a replica's answer.
    pub(super) fn note_remote_gc_floor(&self, shard: &ShardId, votes: &[Vote]) {
        if let Some(Vote::Absent(floor)) = votes.iter().find(|vote| matches!(vote, Vote::Absent(_)))
            && self.is_remote(shard)
        {
            self.handles.store.shard(shard).raise_remote_gc_floor(*floor);
        }
    }
}

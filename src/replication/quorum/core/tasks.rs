//! Runs *tasks*: work that needs a key's stored row. A task runs at once if the row is in memory or in an open file. If the file is
//! closed or slow, another thread reads it while the task is parked.

use super::files::{BundleHandling, commits_of};
use super::{Core, Task};
use crate::blocking::in_place_if_long;
use crate::clock::Now;
use crate::replication::register::{Address, Commit, OpId, Record};
use crate::replication::{Decision, journal};
use crate::store::{self, Rejection, Stored};
use crate::types::{Ballot, ShardId};

impl Core {
    /// Runs a task with its key's row, or parks it if the shard's file is closed or slow.
    pub(super) fn run_task(&mut self, now: Now, task: Task) {
        let Some(task) = self.run_if_remote(now, task) else { return };
        if self.files.would_block(&task) {
            return self.park(now, task);
        }
        self.run_task_at_once(now, task);
    }

    /// Runs a task even if its file is slow. The task waits only if the file is not open.
    pub(super) fn run_task_at_once(&mut self, now: Now, task: Task) {
        match self.files.stored_for(&task) {
            Ok(Some(stored)) => self.run_task_with_row(now, task, &stored),
            Ok(None) => self.park(now, task),
            Err(error) => self.on_read_failed(now, task, &error),
        }
    }

    /// Handles a task of which a row cannot be read.
    pub(super) fn on_read_failed(&mut self, now: Now, task: Task, error: &store::Error) {
        if self.files.is_transient(error) {
            return self.retry_later(now, task, error);
        }
        self.on_file_failed(&task.address().shard, error);
        self.end_without_file(now, task);
    }

    /// Carries out a task, given its key's row. Votes and requests for votes are valid only in one epoch, so they are dropped if that has
    /// changed since they arrived.
    pub(super) fn run_task_with_row(&mut self, now: Now, task: Task, stored: &Stored) {
        match task {
            Task::Message { epoch, message, .. }
                if epoch != self.members.epoch() && message.body.requires_same_epoch() => {}
            Task::Message { from, message, .. } => self.on_message_with_row(now, from, message, stored),
            Task::Start(address) => self.start_round(now, &address, Some(stored)),
            Task::Chosen { address, record, decisions } => {
                self.on_own_record_chosen(now, &address, record, decisions, stored);
            }
            Task::Check { from, check, .. } => self.answer_check(now, &from, &check),
            Task::Bundle { epoch, .. } if epoch != self.members.epoch() => {}
            Task::Bundle { from, address, message, handling, .. } => {
                self.run_step(now, message.processing_cost(), |core| {
                    let (message, handling) = match handling {
                        BundleHandling::Conditional => {
                            (core.accept_or_prepare(now, from, message), BundleHandling::Plain)
                        }
                        _ => (message, handling),
                    };
                    core.on_bundle_request(now, from, address, message, handling);
                });
            }
            Task::CommitBundle { bundle, completed, .. } => {
                self.run_step(now, bundle.processing_cost(), |core| core.commit_bundle(now, bundle, completed));
                // On a busy key, the next bundle is right behind.
                self.release_intent_waiters(now);
            }
            Task::LocalWrite { address, op, id } => {
                let stored = self.handles.store.after_flush(&address.shard, &address.key, stored.clone());
                match self.requests.journal_local_write(now, &address, op, id, &stored, &mut self.rounds) {
                    Ok(sealed) => self.run_when_durable(now, sealed),
                    Err(rejection) => self.reply_to_update(now, id, Decision::Reject(rejection), Ballot::ZERO),
                }
            }
            Task::CloseVotes(address) => self.rounds.on_already_stored(&address, stored.ballot(), &mut self.files),
            // A chosen record from outside a round, such as a row that was fetched from a peer.
            Task::Install(address, record) => {
                if self.install_record(now, &address, record, stored) {
                    self.metrics.synced_rows.increment(1);
                }
            }
        }
    }

    /// Runs a step of a transaction, whose processing cost is `bytes`. A long one holds up no other task, and is not taken for silence.
    pub(super) fn run_step(&mut self, now: Now, bytes: usize, step: impl FnOnce(&mut Self)) {
        self.members.announce_if_long_step(now, bytes);
        in_place_if_long(bytes, || step(self));
    }

    /// Handles the success of this node's round. `decisions` are the replies for its clients, which may leave only once the record is
    /// visible here: at once if the row is that new already, and otherwise after the commit.
    fn on_own_record_chosen(
        &mut self,
        now: Now,
        address: &Address,
        record: Record,
        decisions: Vec<(OpId, Decision)>,
        stored: &Stored,
    ) {
        self.members.mark_urgent_if_unblocks_clients(&record, stored);
        let ballot = record.ballot;
        if stored.ballot() >= ballot {
            self.rounds.on_already_stored(address, ballot, &mut self.files);
            return decisions.into_iter().for_each(|(id, decision)| self.reply_to_update(now, id, decision, ballot));
        }
        if decisions.is_empty() {
            // No single-key client waits for the record, but a read-only transaction may have found it.
            self.rounds.delay_next_read_answer();
        } else {
            self.requests.withhold_until_visible(address.clone(), ballot, decisions);
        }
        self.commit_own_record(now, address, record, stored);
    }

    /// Begins the key's next round. This node's acceptor answers from the same row, if that could be read.
    fn start_round(&mut self, now: Now, address: &Address, stored: Option<&Stored>) {
        // The version of the key's pending local write, or zero if there is none.
        let local_version = self.requests.outbox().get(address).map(|write| write.upd).unwrap_or_default();
        // A copy that is being fetched may have a row older than one that it had before, whose direct round is spent.
        let request = if self.has_complete_copy(&address.shard) {
            self.rounds.start_round(now, address, stored.unwrap_or(&Stored::default()), local_version)
        } else {
            self.rounds.start_round_without_copy(now, address, stored.and_then(|stored| stored.row.clone()))
        };
        if let Some((ballot, request)) = request {
            self.send_request(now, ballot, &request, stored);
        }
    }

    /// Queues the task until another thread has read its rows. Drops it if the queue is full.
    pub(super) fn park(&mut self, now: Now, task: Task) {
        if let Some((task, why)) = self.files.park(task) {
            self.drop_task(now, task, &why);
        }
    }

    /// Handles a transient file error: a task with a chosen record is retried later, and any other is dropped.
    fn retry_later(&mut self, now: Now, task: Task, error: &store::Error) {
        if let Some((task, why)) = self.files.retry_later(task, error) {
            self.drop_task(now, task, &why);
        }
    }

    /// Resumes the parked tasks of a shard after the read of its file has ended.
    pub(super) fn on_file_read(&mut self, now: Now, shard: &ShardId, result: Result<(), store::Error>) {
        let Some(tasks) = self.files.unpark(shard, result.is_ok()) else { return };
        match result {
            Ok(()) => tasks.into_iter().for_each(|task| self.run_task_at_once(now, task)),
            Err(store::Error::Closed) => {}
            Err(error) if self.files.is_transient(&error) => {
                tasks.into_iter().for_each(|task| self.retry_later(now, task, &error));
            }
            Err(error) => {
                self.on_file_failed(shard, &error);
                tasks.into_iter().for_each(|task| self.end_without_file(now, task));
            }
        }
    }

    /// Drops a task. A request counts as lost: its sender retries or times out. A chosen record arrives with the next
    /// comparison of rows.
    fn drop_task(&mut self, now: Now, task: Task, why: &Rejection) {
        if task.is_chosen() {
            self.files.mark_record_dropped();
        }
        match task {
            Task::Check { from, check, .. } => self.abstain_from_check(now, &from, &check),
            Task::Start(address) => self.rounds.reject_waiting_updates(&address, why),
            Task::LocalWrite { id, .. } => self.reply_to_update(now, id, Decision::Reject(why.clone()), Ballot::ZERO),
            Task::Message { .. }
            | Task::Chosen { .. }
            | Task::Install(..)
            | Task::CloseVotes(_)
            | Task::Bundle { .. }
            | Task::CommitBundle { .. } => {}
        }
    }

    /// Handles a shard file that has become unusable (rule 13 of docs/protocol.md). This node keeps voting on all other shards. The shard
    /// is named only in the log, because any client may be sent the reason for a refusal.
    pub(super) fn on_file_failed(&mut self, shard: &ShardId, error: &store::Error) {
        let is_whole_disk = error.affects_whole_disk();
        let has_stopped_voting = self.members.fence_reason().is_some();
        let is_known = self.rounds.acceptor().has_lost(shard) && !is_whole_disk;
        if has_stopped_voting || is_known {
            return;
        }
        // The file has gone with its whole directory. If that is put back, its journal must not say that the file is lost.
        let (store, has_batches) = (&self.handles.store, false);
        if !is_whole_disk && journal::is_gone(store.disk(), store.root_dir(), has_batches) {
            return self.members.stop_voting(journal::GONE.to_owned(), &mut self.rounds);
        }
        // Stop voting altogether if the whole disk is at fault, or if the file is the cluster's own, without which the voters are unknown.
        if is_whole_disk || shard.is_system() {
            tracing::error!(%shard, %error, "a shard file cannot be used");
            return self.fence(error.without_path());
        }
        if let Err(why) = self.rounds.stop_voting_on_shard(shard, &mut self.files) {
            tracing::error!(%shard, %error, "a shard file cannot be used");
            return self.fence(why);
        }
        tracing::error!(
            %shard, %error,
            "the file of this shard is lost: this node does not vote on the shard until it has from others what was in it"
        );
        // This node no longer has all rows that it fetched for a change of voters, so it forgets with which peers it has caught up.
        self.handles.caught_up_with.lock().old_voters.clear();
        self.files.publish_lost_shards();
    }

    /// Ends a task whose shard file has failed. A chosen record stays chosen whatever this disk holds, so its clients are answered.
    /// Subscribers hear of it first, or a message that such a client publishes next would overtake its write.
    fn end_without_file(&mut self, now: Now, task: Task) {
        match task {
            Task::Chosen { address, record, decisions } => {
                let ballot = record.ballot;
                self.files.report_without_storing(&[Commit { address, record }]);
                decisions.into_iter().for_each(|(id, decision)| self.reply_to_update(now, id, decision, ballot));
            }
            Task::CommitBundle { bundle, completed, .. } => {
                self.files.report_without_storing(&commits_of(bundle));
                if let Some((id, transacted)) = completed {
                    self.requests.reply_to_transaction(now, id, Decision::Accept(transacted));
                }
            }
            Task::Check { from, check, .. } => self.abstain_from_check(now, &from, &check),
            Task::Message { .. } | Task::Install(..) | Task::CloseVotes(_) | Task::Bundle { .. } => {}
            task @ (Task::Start(_) | Task::LocalWrite { .. }) => {
                let try_again = "this node's file of the shard failed, and is being replaced; try again soon";
                match self.members.reject_if_no_quorum_without_file(&task.address().shard, &self.rounds) {
                    Some(why) => self.drop_task(now, task, &why),
                    // A round builds on what a majority holds, so it does not need the local row.
                    None if matches!(task, Task::Start(_)) => self.start_round(now, task.address(), None),
                    None => self.drop_task(now, task, &Rejection::Busy(try_again.to_owned())),
                }
            }
        }
    }
}

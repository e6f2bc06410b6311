//! Runs *tasks*: work that needs a key's stored row. A task runs at once if the row is in memory or in an open file. If the file is
//! closed or slow, another thread reads it while the task is parked.

use super::bundles::step;
use super::{Core, Task};
use crate::clock::Now;
use crate::replication::Decision;
use crate::replication::register::Address;
use crate::store::{self, Rejection, Stored};
use crate::types::{Ballot, ShardId};

impl Core {
    /// Runs a task with its key's row, or parks it if the shard's file is closed or slow.
    pub(super) fn run(&mut self, now: Now, task: Task) {
        if self.files.has_to_wait(&task) {
            return self.park(now, task);
        }
        self.run_at_once(now, task);
    }

    /// Runs a task even if its file is slow. The task waits only if the file is not open.
    pub(super) fn run_at_once(&mut self, now: Now, task: Task) {
        match self.files.stored(task.address()) {
            Ok(Some(stored)) => self.run_with(now, task, &stored),
            Ok(None) => self.park(now, task),
            Err(error) if self.files.is_passing(&error) => self.put_off(now, task, &error),
            Err(error) => {
                self.on_file_failed(&task.address().shard, &error);
                self.end_without_file(now, task);
            }
        }
    }

    /// Carries out a task, given its key's row. Votes and requests for votes are dropped if the epoch has changed since they arrived.
    fn run_with(&mut self, now: Now, task: Task, stored: &Stored) {
        match task {
            Task::Message { epoch, message, .. } if epoch != self.members.epoch() && message.body.is_of_epoch() => {}
            Task::Message { from, message, .. } => self.on_message(now, from, message, stored),
            Task::Start(address) => self.start(now, &address, Some(stored)),
            // This node's own round has succeeded. `decisions` are the answers for its clients, which may leave only once the record is
            // visible here: at once if the row is that new already, and otherwise after the commit.
            Task::Chosen { address, record, decisions } => {
                // If the record may wake blocked clients on other nodes, send the next batches to the peers without delay.
                self.members.hurry_for(&record, stored);
                let ballot = record.ballot;
                if stored.ballot() >= ballot {
                    self.rounds.on_stored(&address, ballot, &mut self.files);
                    return decisions.into_iter().for_each(|(id, decision)| self.decide(now, id, decision, ballot));
                }
                // If no single-key client waits for the record, the answer to a read-only transaction may rest on it. `note_read_ahead`
                // makes the next such answer wait for the journal.
                if decisions.is_empty() {
                    self.rounds.note_read_ahead();
                } else {
                    self.requests.withhold(address.clone(), ballot, decisions);
                }
                self.learn(now, &address, record, stored);
            }
            Task::Bundle { epoch, .. } if epoch != self.members.epoch() => {}
            // `step` runs its closure here. If the cost is high, another thread serves the other async tasks meanwhile.
            Task::Bundle { from, address, message, .. } => {
                step(message.cost(), || self.on_bundle(now, from, address, message));
            }
            Task::Settle { bundle, ended, .. } => step(bundle.cost(), || self.on_settled(now, bundle, ended)),
            // A local write (rule 9 of docs/protocol.md), not a Paxos `Accept`: it is journalled now, and proposed later.
            Task::Accept { address, op, id } => {
                match self.requests.write_down(now, &address, op, id, stored, &mut self.rounds) {
                    Ok(sealed) => self.take(now, sealed),
                    Err(rejection) => self.decide(now, id, Decision::Reject(rejection), Ballot::ZERO),
                }
            }
            // A chosen record from outside a round, such as a row that was fetched from a peer.
            Task::Install(address, record) => {
                if self.install(now, &address, record, stored) {
                    self.metrics.synced_rows.increment(1);
                }
            }
        }
    }

    /// Begins the key's next round. This node's acceptor answers from the same row, if that could be read.
    fn start(&mut self, now: Now, address: &Address, stored: Option<&Stored>) {
        // The version of the key's pending local write, or zero if there is none.
        let own = self.requests.outbox().get(address).map(|own| own.upd).unwrap_or_default();
        if let Some((ballot, question)) = self.rounds.start(now, address, stored.unwrap_or(&Stored::default()), own) {
            self.ask(now, ballot, &question, stored);
        }
    }

    /// Queues the task until another thread has read its rows. Drops it if the queue is full.
    pub(super) fn park(&mut self, now: Now, task: Task) {
        if let Some((task, why)) = self.files.park(task) {
            self.let_go(now, task, &why);
        }
    }

    /// Handles a transient file error: a task with a chosen record is retried later, and any other is dropped.
    fn put_off(&mut self, now: Now, task: Task, error: &store::Error) {
        if let Some((task, why)) = self.files.put_off(task, error) {
            self.let_go(now, task, &why);
        }
    }

    /// Resumes the parked tasks of a shard after the read of its file has ended.
    pub(super) fn was_read(&mut self, now: Now, shard: &ShardId, result: Result<(), store::Error>) {
        let Some(tasks) = self.files.unpark(shard, result.is_ok()) else { return };
        match result {
            Ok(()) => tasks.into_iter().for_each(|task| self.run_at_once(now, task)),
            Err(store::Error::Closed) => {}
            Err(error) if self.files.is_passing(&error) => {
                tasks.into_iter().for_each(|task| self.put_off(now, task, &error));
            }
            Err(error) => {
                self.on_file_failed(shard, &error);
                tasks.into_iter().for_each(|task| self.end_without_file(now, task));
            }
        }
    }

    /// Drops a task. A request counts as lost: its sender retries or times out. A chosen record arrives with the next
    /// comparison of rows.
    fn let_go(&mut self, now: Now, task: Task, why: &Rejection) {
        if task.is_chosen() {
            self.files.note_missed();
        }
        match task {
            Task::Start(address) => self.rounds.not_begun(&address, why),
            Task::Accept { id, .. } => self.decide(now, id, Decision::Reject(why.clone()), Ballot::ZERO),
            Task::Message { .. }
            | Task::Chosen { .. }
            | Task::Install(..)
            | Task::Bundle { .. }
            | Task::Settle { .. } => {}
        }
    }

    /// Handles a shard file that has become unusable (rule 13 of docs/protocol.md). This node keeps voting on all other shards. The shard
    /// is named only in the log, because any client may be sent the reason for a refusal.
    pub(super) fn on_file_failed(&mut self, shard: &ShardId, error: &store::Error) {
        // Nothing new: this node is *fenced* (has stopped voting on all shards), or the file is known to be lost and the disk is sound.
        if self.members.fenced().is_some() || (self.rounds.acceptor().has_lost(shard) && !error.is_of_disk()) {
            return;
        }
        // Stop voting altogether if the whole disk is at fault, or if the file is the cluster's own, without which the voters are unknown.
        if error.is_of_disk() || shard.is_system() {
            tracing::error!(%shard, %error, "a shard file cannot be used");
            return self.fence(error.without_path());
        }
        if let Err(why) = self.rounds.lose_shard(shard, &mut self.files) {
            tracing::error!(%shard, %error, "a shard file cannot be used");
            return self.fence(why);
        }
        tracing::error!(
            %shard, %error,
            "the file of this shard is lost: this node does not vote on the shard until it has from others what was in it"
        );
        // This node no longer has all the rows that it had compared for a change of voters.
        self.handles.caught_up_with.lock().with.clear();
        // Notify the background task that fetches lost shards again.
        self.files.show_lost();
    }

    /// Ends a task whose shard file has failed. A chosen record stays chosen whatever this disk holds, so its clients are answered.
    /// Reads of this shard now ask a quorum.
    fn end_without_file(&mut self, now: Now, task: Task) {
        match task {
            Task::Chosen { record, decisions, .. } => {
                decisions.into_iter().for_each(|(id, decision)| self.decide(now, id, decision, record.ballot));
            }
            Task::Settle { ended, .. } => {
                if let Some((id, transacted)) = ended {
                    self.requests.answer(now, id, Decision::Accept(transacted));
                }
            }
            Task::Message { .. } | Task::Install(..) | Task::Bundle { .. } => {}
            task @ (Task::Start(_) | Task::Accept { .. }) => {
                let why = "this node's file of the shard failed, and is being replaced; try again soon";
                match self.members.no_quorum_without_file(&task.address().shard, &self.rounds) {
                    Some(why) => self.let_go(now, task, &why),
                    // A round builds on what a majority holds, so it does not need the local row.
                    None if matches!(task, Task::Start(_)) => self.start(now, task.address(), None),
                    None => self.let_go(now, task, &Rejection::Busy(why.to_owned())),
                }
            }
        }
    }
}

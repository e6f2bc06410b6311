//! Shards whose file failed here (rule 13): this node votes on all others, and gets back from others what was in it. The asking
//! is done in `catching_up/lost.rs`.

use super::{Core, Effect};
use crate::clock::Now;
use crate::replication::quorum::core::tasks::Task;
use crate::replication::quorum::input::Lost;
use crate::store;
use crate::store::replicator::{Decision, Rejection};
use crate::types::{Ballot, ShardId};

/// Files that fail one after the other, beyond which it is the disk.
const LOST_MAX: usize = 256;

impl Core {
    /// A shard's file cannot be used any more. Whose it is stands in the log alone: every client is told why it is refused.
    pub(super) fn given_up(&mut self, shard: &ShardId, error: &store::Error) {
        if self.barred.is_some() || (self.acceptor.has_lost(shard) && !error.is_of_disk()) {
            return;
        }
        // Without the cluster's own file nobody knows who votes.
        if error.is_of_disk() || shard.is_system() {
            tracing::error!(%shard, %error, "a shard file cannot be used");
            return self.bar(error.without_path());
        }
        let lost = self.acceptor.lost().len();
        let Some(upto) = self.acceptor.lose(shard).filter(|_| lost < LOST_MAX) else {
            tracing::error!(%shard, %error, "a shard file cannot be used");
            return self.bar(format!("the files of more than {lost} shards cannot be used"));
        };
        tracing::error!(
            %shard, %error,
            "the file of this shard is lost: this node does not vote on the shard until it has from others what was in it"
        );
        self.note_lost(shard, upto);
        // It does not have any more all that it had compared for a change of voters.
        self.handles.scanned.lock().with.clear();
        self.show_lost();
    }

    /// Whether too few others are in reach to decide on a shard without this node's vote.
    pub(super) fn missed_here(&self, shard: &ShardId) -> Option<Rejection> {
        if !self.acceptor.has_lost(shard) {
            return None;
        }
        let reachable = self.reachable();
        let votes = |slot| Some(slot) != self.me && reachable.contains(&slot);
        let why = "this node's file of the shard failed, and too few others that have it are in reach";
        (!self.proposer.electors(shard).quorums.is_met(votes)).then(|| Rejection::NoQuorum(why.to_owned()))
    }

    fn note_lost(&mut self, shard: &ShardId, upto: Ballot) {
        self.handles.manager.lacks(shard);
        self.lost.insert(shard.clone(), upto);
    }

    fn show_lost(&mut self) {
        self.metrics.lost_shards.set(self.lost.len() as f64);
        self.handles.lost.send_replace(self.lost.keys().cloned().collect());
        self.has_news = true;
    }

    /// What a restart finds lost.
    pub(super) fn remember_lost(&mut self) {
        let ceiling = self.acceptor.ceiling();
        self.acceptor.lost().iter().for_each(|shard| self.note_lost(shard, ceiling));
        self.show_lost();
    }

    /// Whoever asks for what can't be had is told by the end of his waiting.
    pub(super) fn on_lost(&mut self, now: Now, asked: Lost) {
        match asked {
            Lost::Noted { done } => self.say_settled(now, done),
            Lost::Regained { shard, epoch, told, done } => {
                let votes = |slot: &usize| self.peers.get(slot).is_some_and(|peer| peer.votes());
                if epoch == self.membership().epoch() && told.iter().all(votes) {
                    self.regain(now, &shard, done);
                }
            }
            Lost::Journal { why } => self.stop_voting(why),
            Lost::Voters { epoch, slots } => self.give_up_inherited(epoch, &slots),
            Lost::TakenAsIs { done } => {
                for shard in self.acceptor.lost() {
                    tracing::warn!(%shard, "what is here of this shard counts as all there is, as it was told to");
                    self.vote_again(&shard);
                }
                self.say_settled(now, done);
            }
        }
    }

    fn regain(&mut self, now: Now, shard: &ShardId, done: tokio::sync::oneshot::Sender<()>) {
        self.vote_again(shard);
        let sealed = self.acceptor.after_all(Effect::Done(done));
        self.take(now, sealed);
    }

    fn vote_again(&mut self, shard: &ShardId) {
        if let Some(upto) = self.lost.remove(shard) {
            self.acceptor.regain(shard, upto);
            self.handles.manager.has_all_again(shard);
            self.show_lost();
        }
    }

    /// The file that would tell what this task needs has failed. What was chosen is so whatever this disk holds, and who waits for
    /// that is told: reads of this shard ask a quorum now.
    pub(super) fn end_without_file(&mut self, now: Now, task: Task) {
        match task {
            Task::Chosen { record, decisions, .. } => {
                decisions.into_iter().for_each(|(id, decision)| self.decide(now, id, decision, record.ballot));
            }
            Task::Settle { ended, .. } => {
                if let Some((id, transacted)) = ended {
                    self.answer(now, id, Decision::Accept(transacted));
                }
            }
            Task::Message { .. } | Task::Install(..) | Task::Bundle { .. } => {}
            task @ (Task::Start(_) | Task::Accept { .. }) => {
                let why = "this node's file of the shard failed, and is being replaced; try again soon";
                match self.missed_here(&task.address().shard) {
                    Some(why) => self.let_go(now, task, &why),
                    // A round builds on what a majority holds, and needs to know nothing of what is here.
                    None if matches!(task, Task::Start(_)) => self.run_with(now, task, &store::Stored::default()),
                    None => self.let_go(now, task, &Rejection::Busy(why.to_owned())),
                }
            }
        }
    }
}

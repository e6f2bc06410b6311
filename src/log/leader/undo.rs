//! Undoes pops: those that their origins return, and those whose origins are silent. Each step changes the pop's answer in the log.
//! So a pop is undone at most once, and never both undone and answered.

use bytes::Bytes;
use outrigger_types::{Key, ShardId};

use super::deliveries::{Delivery, Overdue, PingNumber};
use super::sessions::EntryNumber;
use super::{Leadership, PROPOSAL_GRACE_NANOS, Ran, Turn};
use crate::lease::RecallNumber;
use crate::pop::Popped;
use crate::raft::Deposed;
use crate::request::{Answer, Command, OriginId, Request};

impl Leadership<'_> {
    /// Takes over the replies that the log calls withheld.
    pub(super) fn resume_deliveries(&mut self) {
        for (origin, number, popped) in self.sessions.all_popped() {
            if let Some(command) = popped.withheld.clone() {
                self.deliveries.add(origin, number, command, Some(self.clock.monotonic()));
            }
        }
    }

    pub(super) fn on_ping_answered(&mut self, origin: OriginId, ping: PingNumber) {
        for Delivery { number, withheld_since, is_logged, .. } in self.deliveries.on_ping_answered(origin, ping) {
            if is_logged {
                self.log_withheld(origin, number, None);
            } else if withheld_since.is_some() {
                self.sessions.answer_again(origin, number);
            }
        }
    }

    pub(super) async fn on_silence(&mut self) -> Result<(), Deposed> {
        while let Some(overdue) = self.deliveries.take_overdue(self.clock.monotonic()) {
            match overdue {
                Overdue::Log(origin, number, command) => self.log_withheld(origin, number, Some(command)),
                Overdue::Undo(origin, deliveries) => {
                    // If the origin returns, it finds its blocking requests late, and sends them anew.
                    self.withdraw(origin, self.sessions.waiters.all_of(origin));
                    for Delivery { number, command, .. } in deliveries {
                        self.undo(origin, number, command).await?;
                    }
                    self.serve_waiters().await?;
                }
            }
        }
        Ok(())
    }

    /// If the elements cannot go back, the pop stays in effect, and has a plain reply.
    pub(super) async fn undo(&mut self, origin: OriginId, number: u64, body: Bytes) -> Result<(), Deposed> {
        let Some(popped) = self.sessions.popped(origin, number).cloned() else { return Ok(()) };
        let (reply, deadline) = (popped.reply.clone(), self.next_version().saturating_add(PROPOSAL_GRACE_NANOS));
        let request =
            Request { number, deadline, command: Command { body, ..Command::default() }, ..Request::default() };
        let run = self.run_command(origin, &request, Turn::Undo(Box::new(popped))).await;
        if let Some(Ran::Wrote(_, shard, changes)) = run.ran {
            self.revise(origin, number, Answer::Late, run.recall);
            self.on_write(shard, changes, 0, None);
        } else {
            self.revise(origin, number, Answer::Reply(reply), 0);
        }
        self.advance_if_full().await
    }

    /// No pop of these keys is undone any more. Returns the entry that says so.
    pub(super) fn on_deleted(&mut self, deleted: Vec<(ShardId, Option<Key>)>) -> EntryNumber {
        let mut entry = 0;
        for (shard, key) in deleted {
            for (origin, number, reply) in self.sessions.popped_from(&shard, key.as_ref()) {
                self.revise(origin, number, Answer::Reply(reply), 0);
                self.deleted_in = self.sessions.next_entry();
            }
            entry = self.deleted_in;
        }
        entry
    }

    fn log_withheld(&mut self, origin: OriginId, number: u64, withheld: Option<Bytes>) {
        if let Some(popped) = self.sessions.popped(origin, number).cloned() {
            self.revise(origin, number, Answer::Popped(Box::new(Popped { withheld, ..popped })), 0);
        }
    }

    fn revise(&mut self, origin: OriginId, number: u64, answer: Answer, recall: RecallNumber) {
        self.gathered.get_or_insert_default().bytes += answer.bytes();
        self.sessions.revise(origin, number, answer, recall);
    }
}

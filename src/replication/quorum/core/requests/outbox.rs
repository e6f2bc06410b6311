//! Local writes, which need only this node (rule 9 of docs/protocol.md). They are journalled, made visible to local clients, and kept in
//! the *outbox* until they can be proposed to a quorum.
//!
//! The functions are in the order of a write's steps: admission, the journal, the reply to its client, the proposal, and the quorum's
//! decision. They use the other parts of the core:
//!
//! - `rounds` issues ballots, journals the writes and proposes them.
//! - `files` makes the writes visible in the store, and knows whether the disk is full.
//! - `members` knows whether this node may vote, and whether the peers' disks are full.
//!
//! After a restart, local reads of a key wait while this node's last vote on it is undecided. A newer local write *releases* them.

use std::time::Duration;

use tokio::sync::oneshot;

use super::clients::ReplyTo;
use super::{Files, Members, Requests, Rounds};
use crate::clock::Now;
use crate::replication::outbox::{Outbox, SupersededWrite};
use crate::replication::quorum::core::effect::{Effect, JournalledWrite};
use crate::replication::quorum::core::files::Task;
use crate::replication::quorum::reply::DecisionSender;
use crate::replication::quorum::status::OutboxStatus;
use crate::replication::register::{Address, Commit, LocalWrite, OpId, Sealed};
use crate::replication::{Decision, Proposal};
use crate::store::update::{Change, Condition, Op, Outcome, Row, Update, Verdict};
use crate::store::{Rejection, Stored, StoredRow, WritePriority};
use crate::timers::OUTBOX_PROPOSAL_TIMEOUT;
use crate::types::Ballot;

impl Requests {
    /// Admits a local write. Returns the task that continues it, unless it is rejected.
    pub(crate) fn admit_local_write(
        &mut self,
        now: Now,
        proposal: Proposal,
        reply: oneshot::Sender<Decision>,
        members: &Members,
        rounds: &Rounds,
        files: &Files,
    ) -> Option<Task> {
        let Proposal { shard, key, update, timeout } = proposal;
        let address = Address { shard, key };
        let checked = match self.general_rejection(
            &address.shard,
            update.change.may_write(),
            WritePriority::NewData,
            members,
            rounds,
            files,
        ) {
            Some(rejection) => Err(rejection),
            None => self.unconditional_op(&address, &update),
        };
        let reply = DecisionSender::Retrying(reply);
        match checked {
            Ok(op) => {
                let timeout = timeout.unwrap_or(self.propose_timeout);
                let is_read = false;
                let (id, _) = self.admit(now, ReplyTo::Local(reply), timeout, is_read);
                Some(Task::LocalWrite { address, op, id })
            }
            Err(rejection) => {
                self.send_reply(reply, Decision::Reject(rejection));
                None
            }
        }
    }

    /// The operation that the update performs, if it does not depend on the current row, and the outbox has space for it.
    fn unconditional_op(&self, address: &Address, update: &Update) -> Result<Op, Rejection> {
        // A *blind* write is one that does not read the row.
        let Some(op) = update.blind() else {
            return Err(Rejection::Refused("a condition on what is there needs a quorum".to_owned()));
        };
        self.outbox.check_room(address, op.value_bytes())?;
        Ok(op)
    }

    /// Gives a local write a version above the key's visible one, and journals it. `stored` is what the store holds of the key. The
    /// returned effect is released once the journal is synced, and leads to `on_local_write_durable`.
    pub(crate) fn journal_local_write(
        &mut self,
        now: Now,
        address: &Address,
        op: Op,
        id: OpId,
        stored: &Stored,
        rounds: &mut Rounds,
    ) -> Result<Sealed<Effect>, Rejection> {
        // Check again: other writes may have filled the outbox while the shard file was being opened.
        self.outbox.check_room(address, op.value_bytes())?;
        let (stored_ballot, stored_row) = (stored.ballot(), stored.row.as_ref());
        let upd = rounds.issue_ballot_above(now, stored_ballot).map_err(|ahead| {
            Rejection::Refused(format!("this node's clock is too far behind the version that is there: {ahead}"))
        })?;
        // `before` is the row that clients have seen so far: an earlier local write if that is newer than the stored row, or else the
        // stored row.
        let earlier = self.outbox.get(address).filter(|earlier| stored_row.is_none_or(|row| row.upd < earlier.upd));
        let before = match earlier {
            Some(earlier) => earlier.op.value().map(|value| Row { value: value.clone(), upd: earlier.upd }),
            None => stored_row.cloned().and_then(StoredRow::into_row),
        };
        let before = before.and_then(|row| row.at(now.wall));
        let write = LocalWrite { upd, op };
        let stored_version = stored_row.map_or(Ballot::ZERO, |row| row.upd);
        self.outbox.put(address.clone(), write.clone(), stored_version);
        Ok(rounds.journal_local_write(now, address, JournalledWrite { address: address.clone(), write, before, id }))
    }

    /// Makes a durable local write visible, and answers its client.
    pub(crate) fn on_local_write_durable(
        &mut self,
        now: Now,
        journalled: JournalledWrite,
        members: &mut Members,
        files: &mut Files,
    ) {
        let JournalledWrite { address, write, before, id } = journalled;
        if self.outbox.on_durable(&address, write.upd) {
            files.show_local_write(&address, &write);
            // Any vote that a restart left undecided on the key is older, because this write got its version afterwards.
            files.release_reads_for_local_write(&address);
        }
        let after = write.op.value().map(|value| Row { value: value.clone(), upd: write.upd });
        let outcome = Outcome { verdict: Verdict::Written, before, after };
        // A reply may name, by its ballot, a chosen record that has to be visible first. A local write has none.
        let depends_on_no_record = Ballot::ZERO;
        self.reply_to_update(now, id, Decision::Accept(outcome), depends_on_no_record, members, files);
    }

    /// Restores a local write from the journal and makes it visible, unless the key's row is at least as new.
    pub(crate) fn restore_local_write(
        &mut self,
        address: &Address,
        write: LocalWrite,
        stored_version: Ballot,
        rounds: &Rounds,
        files: &mut Files,
    ) {
        if stored_version < write.upd {
            // If the key has an undecided vote that is newer than this write, reads must go on waiting for it.
            let undecided = rounds.acceptor().peek(address, &Stored::default());
            files.show_local_write(address, &write);
            if undecided.is_none_or(|record| record.upd <= write.upd) {
                files.release_reads_for_local_write(address);
            }
            self.outbox.restore(address, write);
        }
    }

    /// Proposes what is due, as long as a quorum is in reach and this node may take part in it.
    pub(crate) fn propose_outbox(&mut self, now: Now, members: &Members, rounds: &mut Rounds, files: &mut Files) {
        if !self.can_propose_outbox(members, rounds, files) || rounds.is_overloaded(files) {
            return;
        }
        let due_writes = self.outbox.due_writes(now.monotonic);
        for (address, write) in due_writes {
            let id = self.next_op_id();
            // Mark the write as in flight under `id`. Each path below ends in a decision for that ID.
            self.outbox.on_proposed(&address, id);
            // The round needs a ballot above the write's version. Issuing one, though it is not used, advances the ballot clock that far.
            let is_version_too_far_ahead = rounds.issue_ballot_above(now, write.upd).is_err();
            if is_version_too_far_ahead {
                // The clock was ahead when this node took the write. Wait until it has caught up.
                self.retry_outbox_write_later(now, id, files);
                continue;
            }
            if write.op != Op::Del
                && (files.refuses_client_values()
                    || members.reject_if_peers_full(&address.shard, WritePriority::NewData, rounds, files).is_some())
            {
                // The value waits for disk space. Deletions may overtake it.
                self.retry_outbox_write_later(now, id, files);
                continue;
            }
            let change = match write.op {
                Op::Put(value) => Change::Put(value),
                Op::Del => Change::Del,
            };
            // Write only if the key's version is still below that of the local write. So retries are harmless, and a newer write wins.
            let update = Update { condition: Condition::Below(write.upd), change };
            rounds.propose(address, id, update, now.monotonic + OUTBOX_PROPOSAL_TIMEOUT);
        }
    }

    /// Leaves a write in the outbox without proposing it. The outbox retries it as after a timeout.
    fn retry_outbox_write_later(&mut self, now: Now, id: OpId, files: &mut Files) {
        self.on_outbox_write_decided(now, id, &Decision::Timeout, files);
    }

    /// Whether there is a local write whose quorum can be asked now.
    pub(super) fn can_propose_outbox(&self, members: &Members, rounds: &Rounds, files: &Files) -> bool {
        if self.outbox.is_empty() || members.fence_reason().is_some() || files.is_journal_full() {
            return false;
        }
        let has_quorum = |address: &Address| rounds.proposer().check_quorum(&address.shard).is_ok();
        // If all shards have the same replicas, one check is enough.
        let is_fully_replicated = members.membership().is_fully_replicated();
        let addresses_to_check = if is_fully_replicated { 1 } else { usize::MAX };
        self.outbox.addresses().take(addresses_to_check).any(has_quorum)
    }

    /// Handles the decision on a proposal from the outbox. A write that a newer one has overtaken is hidden from local reads.
    pub(super) fn on_outbox_write_decided(&mut self, now: Now, id: OpId, decision: &Decision, files: &mut Files) {
        if let Some(SupersededWrite { address, upd }) = self.outbox.on_decided(now.monotonic, id, decision) {
            files.hide_local_write(&address, upd);
        }
    }

    /// A chosen record is about to become visible, and may end the local write of its key.
    pub(crate) fn on_chosen(&mut self, commit: &Commit) {
        self.outbox.on_chosen(&commit.address, commit.record.upd);
    }

    pub(crate) fn outbox(&self) -> &Outbox {
        &self.outbox
    }

    pub(crate) fn outbox_status(&self, now: Now) -> OutboxStatus {
        let age = self.outbox.oldest().map(|upd| now.wall.saturating_sub(upd.nanos()));
        OutboxStatus {
            entries: self.outbox.len(),
            bytes: self.outbox.bytes(),
            oldest_age: age.map(|nanos| Duration::from_nanos(u64::try_from(nanos).unwrap_or(0))),
            counts: self.outbox.counts(),
        }
    }
}

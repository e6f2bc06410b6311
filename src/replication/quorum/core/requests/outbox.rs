//! Local writes, which need only this node (rule 9 of docs/protocol.md). They are journalled, made visible to local clients, and kept in
//! the *outbox* until they can be proposed to a quorum.
//!
//! A write goes through `accept` (checks), `write_down` (version and journal), `accepted` (the reply, once durable), `drain` (the proposal)
//! and `drained` (its decision). "Accept" here means taking a client's write, and is not the Paxos message.

use std::time::Duration;

use tokio::sync::oneshot;

use super::clients::ReplyTo;
use super::{Files, Members, Requests, Rounds};
use crate::clock::Now;
use crate::replication::outbox::{Outbox, Overtaken};
use crate::replication::quorum::core::effect::{AcceptedWrite, Effect};
use crate::replication::quorum::core::files::Task;
use crate::replication::quorum::status::OutboxStatus;
use crate::replication::register::{Address, Commit, LocalWrite, OpId, Sealed};
use crate::replication::{Decision, Proposal};
use crate::store::update::{Change, Condition, Op, Outcome, Row, Update, Verdict};
use crate::store::{Rejection, Stored, StoredRow};
use crate::types::Ballot;

/// How long one proposal of such a write may take.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(2);

impl Requests {
    /// Admits a local write. Returns the task that continues it, unless it is rejected.
    pub(crate) fn accept(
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
        // `unfit` says why this node can take no update now. `blind` yields the operation only if it does not depend on the current row.
        let fit = match (self.unfit(&address.shard, update.change.may_write(), members, rounds, files), update.blind())
        {
            (Some(rejection), _) => Err(rejection),
            (None, None) => Err(Rejection::Refused("a condition on what is there needs a quorum".to_owned())),
            (None, Some(op)) => self.outbox.check_room(&address, op.weight()).map(|()| op),
        };
        match fit {
            Ok(op) => {
                let within = timeout.unwrap_or(self.propose_timeout);
                let (id, _) = self.admit(now, ReplyTo::Here(reply), within, false);
                Some(Task::Accept { address, op, id })
            }
            Err(rejection) => {
                self.tell(reply, Decision::Reject(rejection));
                None
            }
        }
    }

    /// Gives a local write a version above the key's visible one, and journals it. `known` is what the store holds of the key. The
    /// returned effect is released once the journal is synced, and leads to `accepted`.
    pub(crate) fn write_down(
        &mut self,
        now: Now,
        address: &Address,
        op: Op,
        id: OpId,
        known: &Stored,
        rounds: &mut Rounds,
    ) -> Result<Sealed<Effect>, Rejection> {
        // Check again: other writes may have filled the outbox while the shard file was being opened.
        self.outbox.check_room(address, op.weight())?;
        let (shown, stored) = (known.ballot(), known.row.as_ref());
        let upd = rounds.issue(now, shown).map_err(|ahead| {
            Rejection::Refused(format!("this node's clock is too far behind the version that is there: {ahead}"))
        })?;
        // `before` is the row that clients have seen so far: an earlier local write if that is newer than the stored row, or else the
        // stored row.
        let earlier = self.outbox.get(address).filter(|earlier| stored.is_none_or(|row| row.upd < earlier.upd));
        let before = match earlier {
            Some(earlier) => earlier.op.value().map(|value| Row { value: value.clone(), upd: earlier.upd }),
            None => stored.cloned().and_then(StoredRow::into_row),
        };
        let before = before.filter(|row| !row.value.has_expired(upd.nanos()));
        let write = LocalWrite { upd, op };
        let chosen = stored.map_or(Ballot::ZERO, |row| row.upd);
        self.outbox.put(address.clone(), write.clone(), chosen);
        Ok(rounds.note_local(now, address, AcceptedWrite { address: address.clone(), write, before, id }))
    }

    /// Makes a durable local write visible, and answers its client.
    pub(crate) fn accepted(&mut self, now: Now, accepted: AcceptedWrite, members: &mut Members, files: &mut Files) {
        let AcceptedWrite { address, write, before, id } = accepted;
        if self.outbox.on_durable(&address, write.upd) {
            // `true`: reads need no longer wait for a vote that a restart left undecided on the key. Any such vote is older, because
            // this write got its version afterwards.
            files.show_local(&address, &write, true);
        }
        let after = write.op.value().map(|value| Row { value: value.clone(), upd: write.upd });
        let outcome = Outcome { verdict: Verdict::Written, before, after };
        self.decide(now, id, Decision::Accept(outcome), Ballot::ZERO, members, files);
    }

    /// Restores a local write from the journal and makes it visible, unless the key's row is at least as new.
    pub(crate) fn restore(
        &mut self,
        address: &Address,
        write: LocalWrite,
        stored: Ballot,
        rounds: &Rounds,
        files: &mut Files,
    ) {
        if stored < write.upd {
            // If the key has an undecided vote that is newer than this write, reads must go on waiting for it.
            let undecided = rounds.acceptor().peek(address, &Stored::default());
            files.show_local(address, &write, undecided.is_none_or(|record| record.upd <= write.upd));
            self.outbox.restore(address, write);
        }
    }

    /// Proposes what is due, as long as a quorum is in reach and this node may take part in it.
    pub(crate) fn drain(&mut self, now: Now, members: &Members, rounds: &mut Rounds, files: &mut Files) {
        if !self.can_drain(members, rounds, files) || rounds.is_overloaded(files) {
            return;
        }
        for (address, write) in self.outbox.next(now.monotonic) {
            let id = self.next_op();
            self.outbox.propose(&address, id);
            if rounds.issue(now, write.upd).is_err() {
                // A round needs a ballot above the write's version, and none can be issued yet: this node's clock was ahead when
                // it took the write, and the disk state that recorded that has since been discarded.
                self.drained(now, id, &Decision::Timeout, files);
                continue;
            }
            if write.op != Op::Del
                && (files.is_full() || members.full_elsewhere(&address.shard, rounds, files).is_some())
            {
                // The value waits for disk space. Deletions may overtake it.
                self.drained(now, id, &Decision::Timeout, files);
                continue;
            }
            let change = match write.op {
                Op::Put(value) => Change::Put(value),
                Op::Del => Change::Del,
            };
            // Write only if the key's version is still below that of the local write. So retries are harmless, and a newer write wins.
            let update = Update { condition: Condition::Below(write.upd), change };
            rounds.propose(address, id, update, now.monotonic + DRAIN_TIMEOUT);
        }
    }

    /// Whether there is a local write whose quorum can be asked now.
    pub(super) fn can_drain(&self, members: &Members, rounds: &Rounds, files: &Files) -> bool {
        if self.outbox.is_empty() || members.fenced().is_some() || files.is_journal_full() {
            return false;
        }
        let has_quorum = |address: &Address| rounds.proposer().find_quorum(&address.shard).is_ok();
        // If all shards have the same replicas, one check is enough.
        let looks = if members.membership().is_everywhere() { 1 } else { usize::MAX };
        self.outbox.addresses().take(looks).any(has_quorum)
    }

    /// Handles the decision on a proposal from the outbox. A write that a newer one has overtaken is hidden from local reads.
    pub(super) fn drained(&mut self, now: Now, id: OpId, decision: &Decision, files: &mut Files) {
        if let Some(Overtaken { address, upd }) = self.outbox.decided(now.monotonic, id, decision) {
            files.hide_local(&address, upd);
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

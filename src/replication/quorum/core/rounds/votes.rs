//! Passes requests to the acceptor, and decides when this node refuses to vote. The reasons are:
//!
//! - Another round's *claim*, which reserves keys for a transaction (rule 14 of docs/protocol.md).
//! - A coming GC floor: before a shard's tombstones are dropped, all ballots up to that floor are refused (rule 10 there).
//! - A lost shard file (rule 13 there).
//! - Overload, or a full disk.
//!
//! The acceptor also journals local writes and raises the promise floor, so those calls are here too.

use std::collections::BTreeSet;
use std::time::Duration;

use tokio::sync::oneshot;

use super::Rounds;
use crate::clock::Now;
use crate::cluster::flushes::Flushes;
use crate::replication::quorum::core::effect::{Effect, JournalledWrite};
use crate::replication::quorum::core::files::Files;
use crate::replication::register::{
    Address, Body, BrokenRule, Bundle, BundleBody, BundleMessage, Message, Record, Refusal, Sealed,
};
use crate::store::transaction::KEY_COST_BYTES;
use crate::store::{BoundedRows, Stored};
use crate::types::{Ballot, Key, ShardId};

/// If more shard files than this fail, the whole disk counts as failed.
const LOST_SHARDS_MAX: usize = 256;

impl Rounds {
    /// Why this node does not vote on the shard just now. `me` is its slot, or `None` if it has none or has stopped voting.
    /// `is_new_value` says that it is asked to accept a value for the first time, and not to settle an earlier vote.
    pub(crate) fn reason_to_refuse(
        &self,
        me: Option<usize>,
        shard: &ShardId,
        is_new_value: bool,
        files: &Files,
    ) -> Option<Refusal> {
        if !self.is_replica(me, shard) || self.acceptor.has_lost(shard) {
            // `Barred` tells the proposer that this node has no vote on the shard.
            return Some(Refusal::Barred);
        }
        let is_overloaded = self.has_disk_backlog(files) || (is_new_value && self.has_too_many_votes(files));
        let is_disk_full = files.deletions_refused_error().is_some();
        (is_disk_full || is_overloaded || files.shard_has_apply_backlog(shard)).then_some(Refusal::Full)
    }

    /// Answers a `Prepare`, an `Accept` or a `Read`; no other message has an answer. `stored` is the key's committed row and its shard's GC
    /// floor.
    pub(crate) fn vote(
        &mut self,
        now: Now,
        message: Message,
        stored: &Stored,
    ) -> Result<Option<Sealed<Message>>, BrokenRule> {
        // `held_version` is the version that the sender has already. The answer leaves that version's value out.
        let Message { address, body } = message;
        let answer = match body {
            Body::Prepare { ballot, holds: held_version } => {
                self.acceptor.on_prepare(now, &address, ballot, held_version, stored)?
            }
            Body::Accept { record, .. } => self.acceptor.on_accept(now, &address, record, stored)?,
            Body::Read { round, holds: held_version } => self.acceptor.on_read(&address, round, held_version, stored),
            _ => return Ok(None),
        };
        Ok(Some(answer.map(|body| {
            if matches!(body, Body::Refused { why: Refusal::ClockAhead, .. }) {
                self.metrics.clock_refused.increment(1);
            }
            Message { address, body }
        })))
    }

    /// Answers a request about several keys; `keys` are the message's, and `rows` has the row of each.
    pub(crate) fn vote_on_bundle(
        &mut self,
        now: Now,
        message: BundleMessage,
        keys: Vec<Key>,
        rows: &BoundedRows,
    ) -> Result<Sealed<BundleMessage>, BrokenRule> {
        let (ballot, request_bytes, stored) = (message.ballot(), message.transfer_cost(), &rows.stored);
        let BundleMessage { shard, body } = message;
        let is_prepare = matches!(body, BundleBody::Prepare { .. });
        let answer = match body {
            BundleBody::Accept(bundle) => self.acceptor.on_accept_all(now, bundle, stored)?,
            BundleBody::Learn(bundle) => self.acceptor.on_learn(now, &bundle, stored)?,
            BundleBody::Read { round, .. } => self.acceptor.on_read_all(&shard, round, &keys, stored),
            _ => self.acceptor.on_prepare_all(now, &shard, ballot, &keys, stored)?,
        };
        Ok(answer.map(|mut body| {
            rows.withheld().iter().for_each(|(position, upd)| body.withhold(*position, *upd));
            let message = BundleMessage { shard, body };
            // Only a round whose ballot has the kind `RoundKind::Claim` claims its keys. Its `Prepare` takes the claim if it was promised
            // or outbid. An outbid one does too, because on a busy key a long `Prepare` is always outbid, and the claim then protects its
            // retry. Every later request of the round renews the claim.
            let is_promised_or_outbid =
                matches!(message.body, BundleBody::Promised { .. } | BundleBody::Refused { why: Refusal::Outbid, .. });
            if (is_prepare && is_promised_or_outbid) || self.claims.is_held_by(ballot) {
                // The more bytes a round has to move, the longer its claim lasts.
                let withheld_bytes = if is_prepare { rows.withheld_bytes() } else { 0 };
                let round_bytes =
                    (request_bytes + message.transfer_cost() + withheld_bytes).max(keys.len() * KEY_COST_BYTES);
                // This does nothing for the other kinds of round.
                self.claims.on_step(now.monotonic, &message.shard, keys, ballot, round_bytes);
            }
            message
        }))
    }

    /// Journals a record as a vote would, but for no answer (rule 28 of docs/protocol.md). The acceptor may refuse it.
    pub(crate) fn journal_tentative_record(
        &mut self,
        now: Now,
        address: &Address,
        record: Record,
        stored: &Stored,
    ) -> Result<(), BrokenRule> {
        self.acceptor.on_accept(now, address, record, stored).map(drop)
    }

    pub(crate) fn journal_tentative_bundle(
        &mut self,
        now: Now,
        bundle: Bundle,
        stored: &[Stored],
    ) -> Result<(), BrokenRule> {
        self.acceptor.on_accept_all(now, bundle, stored).map(drop)
    }

    /// The bundle with this id, if this node has voted for it and has not committed it yet.
    pub(crate) fn unsettled_bundle(&self, shard: &ShardId, id: Ballot) -> Option<&Bundle> {
        self.acceptor.unsettled_bundle(shard, id)
    }

    pub(crate) fn promise_if_nothing_newer(&mut self, now: Now, bundle: &Bundle, stored: &[Stored]) -> bool {
        self.acceptor.promise_if_nothing_newer(now, bundle, stored)
    }

    /// The unsettled bundle on this key, if it is known to be chosen and its ballot is at most `ballot`.
    pub(crate) fn chosen_bundle_upto(&self, address: &Address, ballot: Ballot) -> Option<&Bundle> {
        self.acceptor.bundle_proven_settled_by(address, ballot)
    }

    /// Checks that a message may be sent: that all it promises or reports is on disk.
    pub(crate) fn check_outgoing(&self, message: &Message) -> Result<(), BrokenRule> {
        self.acceptor.check_outgoing(message)
    }

    pub(crate) fn check_outgoing_bundle(&self, message: &BundleMessage) -> Result<(), BrokenRule> {
        self.acceptor.check_outgoing_bundle(message)
    }

    /// Whether another round's claim on one of these keys keeps this ballot out.
    pub(crate) fn is_claimed(&self, shard: &ShardId, keys: &[Key], ballot: Ballot) -> bool {
        self.claims.should_refuse(shard, keys, ballot)
    }

    /// Makes this node's round back off if it would violate another node's claim. Returns whether it did.
    pub(crate) fn defer_to_claim(&mut self, now: Now, message: &BundleMessage) -> bool {
        let BundleBody::Prepare { ballot, keys } = &message.body else { return false };
        let defers = self.claims.should_defer(now.monotonic, &message.shard, keys, *ballot);
        if defers {
            self.proposer.defer_bundle(now, *ballot);
        }
        defers
    }

    pub(crate) fn release_claim(&mut self, ballot: Ballot) {
        self.claims.release(ballot);
    }

    /// Ends the claims that have run out. `reachable` has the slots of the members that this node can reach.
    pub(crate) fn expire_claims(&mut self, now: Now, reachable: &BTreeSet<usize>) {
        self.claims.expire(now.monotonic, |slot| reachable.contains(&slot));
    }

    /// Has a local write journalled (rule 9 of docs/protocol.md). The returned effect makes it visible and answers its client.
    pub(crate) fn journal_local_write(
        &mut self,
        now: Now,
        address: &Address,
        journalled: JournalledWrite,
    ) -> Sealed<Effect> {
        self.acceptor.journal_local_write(now, address, journalled.write.clone(), Effect::LocalWrite(journalled))
    }

    /// Raises the promise floor to another node's `ceiling`, and signals `done` once that is durable.
    ///
    /// Ballots are timestamps in nanoseconds, and a ceiling is normally `ceiling_lead` ahead of the clock. One that is much further ahead
    /// comes from a wrong clock. It is ignored and `done` is dropped, because this node could otherwise promise nothing for a long time.
    pub(crate) fn raise_promise_floor(
        &mut self,
        now: Now,
        ceiling: Ballot,
        ceiling_lead: Duration,
        done: oneshot::Sender<()>,
    ) -> Option<Sealed<Effect>> {
        let lead_nanos = i64::try_from(ceiling_lead.as_nanos()).unwrap_or(i64::MAX);
        let is_from_wrong_clock = self.acceptor.is_too_far_ahead(Ballot(ceiling.0.saturating_sub(lead_nanos)), now);
        (!is_from_wrong_clock).then(|| self.acceptor.raise_floor(ceiling, now, Effect::Notify(done)))
    }

    pub(crate) fn refuse_flushed_ballots(&mut self, flushes: &Flushes) {
        self.acceptor.refuse_flushed_ballots(flushes);
    }

    /// Refuses all ballots of the shard up to `floor`. Returns false if it cannot.
    pub(crate) fn refuse_upto(&mut self, now: Now, shard: &ShardId, floor: Ballot) -> bool {
        // A floor in the future would lock out every proposer until then.
        self.acceptor.is_past(floor, now) && self.acceptor.refuse_upto(shard, floor)
    }

    /// The shard's file has this GC floor now.
    pub(crate) fn on_gc_floor_raised(&mut self, shard: &ShardId, floor: Ballot) {
        self.acceptor.on_floor(shard, floor);
    }

    /// Stops voting on a shard whose file failed. An error says why the node has to stop voting altogether.
    pub(crate) fn stop_voting_on_shard(&mut self, shard: &ShardId, files: &mut Files) -> Result<(), String> {
        let lost_before = self.acceptor.lost().len();
        // `mark_file_lost` returns `None` if the acceptor already refuses ballots in too many shards. `LOST_SHARDS_MAX` is a second limit.
        let too_many = || format!("the files of more than {lost_before} shards cannot be used");
        let highest_vote = self.acceptor.mark_file_lost(shard).ok_or_else(too_many)?;
        if lost_before >= LOST_SHARDS_MAX {
            return Err(too_many());
        }
        files.mark_lost(shard, highest_vote);
        Ok(())
    }

    /// Reports to `files` the shards that the journal lists as lost after a restart.
    pub(crate) fn recover_lost_shards(&self, files: &mut Files) {
        let ceiling = self.acceptor.ceiling();
        self.acceptor.lost().iter().for_each(|shard| files.mark_lost(shard, ceiling));
        files.publish_lost_shards();
    }

    /// Resumes voting on a shard whose lost file has been restored.
    pub(crate) fn resume_voting_on_shard(&mut self, shard: &ShardId, files: &mut Files) {
        if let Some(highest_vote) = files.highest_lost_vote(shard) {
            self.acceptor.mark_file_restored(shard, highest_vote);
            files.mark_restored(shard);
        }
    }
}

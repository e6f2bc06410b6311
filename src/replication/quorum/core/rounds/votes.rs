//! The acceptor's votes, and the reasons to refuse one: another round's *claim*, which reserves keys for a transaction (rule 14 of
//! docs/protocol.md); the GC floor, the ballot up to which a shard's tombstones are dropped (rule 10 there); and lost files (rule 13
//! there). This file also has the acceptor journal local writes and raise its promise floor.

use std::collections::BTreeSet;
use std::time::Duration;

use tokio::sync::oneshot;

use super::Rounds;
use crate::clock::Now;
use crate::replication::quorum::core::effect::{AcceptedWrite, Effect};
use crate::replication::quorum::core::files::Files;
use crate::replication::register::{Address, Body, BrokenRule, BundleBody, BundleMessage, Message, Refusal, Sealed};
use crate::store::Stored;
use crate::store::transaction::KEY_COST_BYTES;
use crate::types::{Ballot, Key, ShardId};

/// If more shard files than this fail, the whole disk counts as failed.
const LOST_MAX: usize = 256;

impl Rounds {
    /// Why this node does not vote on the shard just now. `me` is its slot, unless it is fenced. `is_new` says that it is asked to accept
    /// a new value.
    pub(crate) fn refusal(&self, me: Option<usize>, shard: &ShardId, is_new: bool, files: &Files) -> Option<Refusal> {
        if !self.is_replica(me, shard) || self.acceptor.has_lost(shard) {
            return Some(Refusal::Barred);
        }
        let is_overloaded = self.waits_for_disk(files) || (is_new && self.has_too_many_votes(files));
        (files.blocked().is_some() || is_overloaded || files.is_clogged(shard)).then_some(Refusal::Full)
    }

    /// Answers a `Prepare`, an `Accept` or a `Read`; no other message has an answer. `stored` is the key's committed row and its shard's GC
    /// floor.
    pub(crate) fn vote(
        &mut self,
        now: Now,
        message: Message,
        stored: &Stored,
    ) -> Result<Option<Sealed<Message>>, BrokenRule> {
        let Message { address, body } = message;
        let answer = match body {
            Body::Prepare { ballot, holds } => self.acceptor.on_prepare(now, &address, ballot, holds, stored)?,
            Body::Accept { record, .. } => self.acceptor.on_accept(now, &address, record, stored)?,
            Body::Read { round, holds } => self.acceptor.on_read(&address, round, holds, stored),
            _ => return Ok(None),
        };
        Ok(Some(answer.map(|body| {
            if matches!(body, Body::Refused { why: Refusal::ClockAhead, .. }) {
                self.metrics.clock_refused.increment(1);
            }
            Message { address, body }
        })))
    }

    /// Answers a request about several keys; `keys` are the message's, and `stored` has the row of each.
    pub(crate) fn vote_on_bundle(
        &mut self,
        now: Now,
        message: BundleMessage,
        keys: Vec<Key>,
        stored: &[Stored],
    ) -> Result<Sealed<BundleMessage>, BrokenRule> {
        let (ballot, asked_bytes) = (message.ballot(), message.weight());
        let BundleMessage { shard, body } = message;
        let is_prepare = matches!(body, BundleBody::Prepare { .. });
        let answer = match body {
            BundleBody::Accept(bundle) => self.acceptor.on_accept_all(now, bundle, stored)?,
            BundleBody::Learn(bundle) => self.acceptor.on_learn(now, &bundle, stored)?,
            BundleBody::Read { round, .. } => self.acceptor.on_read_all(&shard, round, &keys, stored),
            _ => self.acceptor.on_prepare_all(now, &shard, ballot, &keys, stored)?,
        };
        Ok(answer.map(|body| {
            let message = BundleMessage { shard, body };
            // A `Prepare` that was promised or merely outbid may take a claim, and any step of the round that holds a claim renews it.
            // `on_step` ignores ballots of rounds that do not ask for a claim.
            let may_claim =
                matches!(message.body, BundleBody::Promised { .. } | BundleBody::Refused { why: Refusal::Outbid, .. });
            if (is_prepare && may_claim) || self.claims.is_held_by(ballot) {
                let bytes = (asked_bytes + message.weight()).max(keys.len() * KEY_COST_BYTES);
                self.claims.on_step(now.monotonic, &message.shard, keys, ballot, bytes);
            }
            message
        }))
    }

    /// Whether another round's claim on one of these keys keeps this ballot out.
    pub(crate) fn is_claimed(&self, shard: &ShardId, keys: &[Key], ballot: Ballot) -> bool {
        self.claims.refuse(shard, keys, ballot)
    }

    /// Makes this node's round back off if it would violate another node's claim. Returns whether it did.
    pub(crate) fn defer_to_claim(&mut self, now: Now, message: &BundleMessage) -> bool {
        let BundleBody::Prepare { ballot, keys } = &message.body else { return false };
        let defers = self.claims.defers(now.monotonic, &message.shard, keys, *ballot);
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
    pub(crate) fn note_local(&mut self, now: Now, address: &Address, accepted: AcceptedWrite) -> Sealed<Effect> {
        self.acceptor.note(now, address, accepted.write.clone(), Effect::Accepted(accepted))
    }

    /// Raises the promise floor to `ballot`, and signals `done` once that is durable. `ceiling_lead` is how far a ceiling may be ahead of
    /// the clock. A ballot that is still too far ahead after allowing for that comes from a wrong clock. Then nothing is raised and `done`
    /// is dropped, because this node could otherwise promise nothing for a long time.
    pub(crate) fn promise_above(
        &mut self,
        now: Now,
        ballot: Ballot,
        ceiling_lead: Duration,
        done: oneshot::Sender<()>,
    ) -> Option<Sealed<Effect>> {
        let lead = i64::try_from(ceiling_lead.as_nanos()).unwrap_or(i64::MAX);
        let is_ahead = self.acceptor.is_ahead(Ballot(ballot.0.saturating_sub(lead)), now);
        (!is_ahead).then(|| self.acceptor.raise_floor(ballot, now, Effect::Done(done)))
    }

    /// Refuses all ballots of the shard up to `floor`. Signals `done` once that is durable and no vote up to there is
    /// undecided.
    pub(crate) fn refuse_upto(&mut self, now: Now, shard: &ShardId, floor: Ballot, done: oneshot::Sender<()>) {
        // A floor in the future would lock out every proposer until then.
        if self.acceptor.is_past(floor, now) && self.acceptor.refuse_upto(shard, floor) {
            self.settle_upto(shard, floor, done);
        }
    }

    /// The shard's file has this GC floor now.
    pub(crate) fn on_floor(&mut self, shard: &ShardId, floor: Ballot) {
        self.acceptor.on_floor(shard, floor);
    }

    /// Stops voting on a shard whose file failed. An error says why the node has to stop voting altogether.
    pub(crate) fn lose_shard(&mut self, shard: &ShardId, files: &mut Files) -> Result<(), String> {
        let lost = self.acceptor.lost().len();
        // `upto` is the highest ballot at which this node may have voted in the shard.
        let Some(upto) = self.acceptor.lose(shard).filter(|_| lost < LOST_MAX) else {
            return Err(format!("the files of more than {lost} shards cannot be used"));
        };
        files.note_lost(shard, upto);
        Ok(())
    }

    /// Reports to `files` the shards that the journal lists as lost after a restart.
    pub(crate) fn recover_lost(&self, files: &mut Files) {
        let ceiling = self.acceptor.ceiling();
        self.acceptor.lost().iter().for_each(|shard| files.note_lost(shard, ceiling));
        files.show_lost();
    }

    /// Resumes voting on a shard whose lost file has been restored.
    pub(crate) fn vote_again(&mut self, shard: &ShardId, files: &mut Files) {
        if let Some(upto) = files.lost_upto(shard) {
            self.acceptor.regain(shard, upto);
            files.note_regained(shard);
        }
    }
}

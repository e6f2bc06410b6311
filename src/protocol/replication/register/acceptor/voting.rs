//! The acceptor's answers to the requests of a single-key round: Prepare, Accept and Read (rules 1, 3, 5 and 6 of docs/protocol.md).
//!
//! - Each answer is `Sealed`: it may be sent only once the journal is durable up to a given position, an `Lsn`.
//! - `stored` is what the shard holds of the key. A record that was voted for, and is not there yet, is *pending*.
//! - `proposer_version` is the version of the key that the proposer already has. The answer leaves out the value of that version.
//! - A *write intent* is an unfinished transaction's hold on a key. Single-key rounds on that key get `Refusal::Bundled`.
//! - A ballot is also a timestamp. One that is too far ahead of this node's clock gets `Refusal::ClockAhead`.
//!
//! A ballot that is too low gets `Refusal::Outbid`. Besides the key's own promise and records, it has to exceed two bounds:
//!
//! - `refused_in_shard` holds for one shard. It is the shard's GC floor, or the floor that a garbage collection is about to set.
//! - The *promise floor* holds for all shards. It stands in for promises that the node has forgotten, as in a restart.
//!
//! `refused_upto` is the higher of the two.

use super::{Acceptor, Entry, PendingVote};
use crate::clock::Now;
use crate::replication::register::message::{Address, Body, Refusal};
use crate::replication::register::record::{Record, Vote};
use crate::replication::register::rules::BrokenRule;
use crate::replication::register::sealed::{Lsn, Sealed};
use crate::store::Stored;
use crate::types::Ballot;

impl Acceptor {
    /// Handles a Prepare (rule 1): promises the ballot, and reports the key's newest record.
    pub fn on_prepare(
        &mut self,
        now: Now,
        address: &Address,
        ballot: Ballot,
        proposer_version: Option<Ballot>,
        stored: &Stored,
    ) -> Result<Sealed<Body>, BrokenRule> {
        if self.is_too_far_ahead(ballot, now) {
            return Ok(refuse(ballot, Refusal::ClockAhead, Ballot::ZERO));
        }
        if self.has_write_intent(address, stored) {
            return Ok(refuse(ballot, Refusal::Bundled, Ballot::ZERO));
        }
        let to_beat = self.ballot_to_beat(address, stored);
        if ballot > to_beat || self.is_repeated_prepare(address, ballot, stored) {
            self.promise(address, ballot)?;
        } else if self.may_answer_below_floor(now, ballot, std::iter::once((address, stored))) {
            // Only a promise floor in the future is in the way (`ahead.rs`). That floor already refuses every lower ballot, which is all
            // that a promise would do. So the acceptor answers without recording one.
        } else {
            return Ok(refuse(ballot, Refusal::Outbid, to_beat));
        }
        let (vote, vote_lsn) = self.current_vote(address, proposer_version, stored);
        let ceiling_lsn = self.ensure_ceiling(ballot, now);
        Ok(Sealed::new(ceiling_lsn.max(vote_lsn), Body::Promised { ballot, vote }))
    }

    /// Whether `ballot` is the key's current promise, and still above its records. A proposer repeats its Prepare if the answer was lost.
    fn is_repeated_prepare(&self, address: &Address, ballot: Ballot, stored: &Stored) -> bool {
        let Some(state) = self.keys.get(address) else { return false };
        state.promised == ballot
            && state.pending.as_ref().is_none_or(|pending| pending.record.ballot < ballot)
            && stored.ballot() < ballot
            && ballot > self.refused_upto(address, stored)
    }

    /// Whether this node's proposer may skip the Prepare (a *direct round*, rule 5), and use the ballot `next` right after the record at
    /// `last`, which [`Acceptor::peek`] returned. That record has to be chosen, and nothing higher may have been promised since. On success
    /// `next` is promised, which is how the node remembers that it has used it.
    pub(in crate::replication::register) fn try_promise_direct_round(
        &mut self,
        address: &Address,
        last: Ballot,
        next: Ballot,
        stored: &Stored,
    ) -> bool {
        let is_chosen = stored.ballot() == last || self.pending_vote(address).is_some_and(|pending| pending.chosen);
        is_chosen && self.ballot_to_beat(address, stored) == last && self.promise(address, next).is_ok()
    }

    /// Handles an Accept (rule 3): votes for the record.
    pub fn on_accept(
        &mut self,
        now: Now,
        address: &Address,
        record: Record,
        stored: &Stored,
    ) -> Result<Sealed<Body>, BrokenRule> {
        let ballot = record.ballot;
        if self.is_too_far_ahead(ballot, now) {
            return Ok(refuse(ballot, Refusal::ClockAhead, Ballot::ZERO));
        }
        if let Some(answer) = self.answer_if_already_accepted(now, address, &record, stored)? {
            return Ok(answer);
        }
        if self.has_write_intent(address, stored) {
            return Ok(refuse(ballot, Refusal::Bundled, Ballot::ZERO));
        }
        // The ballot must exceed everything known of the key, or be exactly the one that was promised last.
        let to_beat = self.ballot_to_beat(address, stored);
        let is_promised = to_beat == ballot
            && self.keys.get(address).is_some_and(|state| state.promised == ballot)
            && ballot > self.refused_upto(address, stored);
        if ballot <= to_beat && !is_promised {
            return Ok(refuse(ballot, Refusal::Outbid, to_beat));
        }
        // A new ceiling precedes the vote in the journal, so the vote's position covers both.
        self.ensure_ceiling(ballot, now);
        let lsn = self.append(Entry::Accepted(address.clone(), record.clone()));
        self.promise(address, ballot)?;
        self.set_pending(address, PendingVote { record, lsn, chosen: false, since: now.monotonic });
        // `granted` says that the proposer's next ballot was promised too, which only nodes of 0.1.0 do.
        Ok(Sealed::new(lsn, Body::Accepted { ballot, granted: false }))
    }

    /// The answer to an Accept, if this node already has a record of that ballot, pending or stored.
    fn answer_if_already_accepted(
        &mut self,
        now: Now,
        address: &Address,
        record: &Record,
        stored: &Stored,
    ) -> Result<Option<Sealed<Body>>, BrokenRule> {
        let accepted = Body::Accepted { ballot: record.ballot, granted: false };
        if let Some(pending) = self.pending_vote(address)
            && pending.record.ballot == record.ballot
        {
            // A record that was learnt from a row may arrive before its Accept, and without its lineage. `is_same_vote` allows for that.
            if !pending.record.is_same_vote(record) {
                return Err(BrokenRule::TwoRecords { address: address.clone(), ballot: record.ballot });
            }
            let vote_lsn = pending.lsn;
            return Ok(Some(Sealed::new(vote_lsn.max(self.ensure_ceiling(record.ballot, now)), accepted)));
        }
        let is_committed = stored.row.as_ref().is_some_and(|row| row.ballot == record.ballot);
        Ok(is_committed.then(|| Sealed::new(self.ensure_ceiling(record.ballot, now), accepted)))
    }

    /// Handles a Read. The answer, `Body::Held`, is the acceptor's record of the key, sealed until that record is on disk (rule 6).
    pub fn on_read(
        &self,
        address: &Address,
        round: Ballot,
        proposer_version: Option<Ballot>,
        stored: &Stored,
    ) -> Sealed<Body> {
        if self.has_write_intent(address, stored) {
            return refuse(round, Refusal::Bundled, Ballot::ZERO);
        }
        let (vote, vote_lsn) = self.current_vote(address, proposer_version, stored);
        Sealed::new(vote_lsn, Body::Held { round, vote })
    }

    /// The ballot that a new round on the key has to exceed.
    pub(in crate::replication::register) fn ballot_to_beat(&self, address: &Address, stored: &Stored) -> Ballot {
        self.ballot_to_beat_ignoring_floor(address, stored).max(self.promise_floor)
    }

    /// The highest of the key's promise, its vote, its write intent, its row, and what its shard refuses. This leaves out the promise
    /// floor, up to which the node refuses rounds on all keys.
    pub(super) fn ballot_to_beat_ignoring_floor(&self, address: &Address, stored: &Stored) -> Ballot {
        let state = self.keys.get(address);
        let promised = state.map_or(Ballot::ZERO, |state| state.promised);
        let accepted =
            state.and_then(|state| state.pending.as_ref()).map_or(Ballot::ZERO, |pending| pending.record.ballot);
        let intent = self.bundles.intent_ballot(address);
        promised.max(accepted).max(intent).max(stored.ballot()).max(self.refused_in_shard(address, stored))
    }

    /// The key's newest record as a vote, and the journal position that has to be durable before it is reported.
    pub(in crate::replication::register) fn current_vote(
        &self,
        address: &Address,
        proposer_version: Option<Ballot>,
        stored: &Stored,
    ) -> (Vote, Lsn) {
        match (self.pending_vote(address), &stored.row) {
            (Some(pending), _) if stored.ballot() < pending.record.ballot => {
                (Vote::of_record(&pending.record, pending.chosen, proposer_version), pending.lsn)
            }
            (_, Some(row)) => (Vote::of_row(row, self.lineages.of(address, row.ballot), proposer_version), Lsn(0)),
            // The key is absent as of the shard's GC floor.
            (_, None) => (Vote::Absent(stored.floor), Lsn(0)),
        }
    }
}

/// A refusal, which need not wait for the disk. `above` is the ballot that a retry must exceed, or zero if there is none to name.
fn refuse(ballot: Ballot, why: Refusal, above: Ballot) -> Sealed<Body> {
    Sealed::new(Lsn(0), Body::Refused { ballot, above, why })
}

//! Lets an acceptor answer a Prepare although its promise floor refuses the ballot, in one special case.
//!
//! The *promise floor* is the ballot up to which the acceptor refuses all rounds. Ballots are timestamps, so a node that restarts after its
//! clock was far ahead has a floor in the future, and refuses every ballot that other nodes can issue. But it may have *open* votes:
//! records that it accepted, and does not know to be chosen. Such a vote can be settled only by a round that hears of it (rule 7 of
//! docs/protocol.md). So the acceptor still answers Prepares for those keys.

use super::Acceptor;
use crate::clock::Now;
use crate::replication::register::message::Address;
use crate::store::Stored;
use crate::types::Ballot;

impl Acceptor {
    /// Whether to answer a Prepare of `ballot` for these keys, each given with what its shard holds of it, in spite of the promise floor.
    ///
    /// The answer is as good as any promise, though none is recorded. A promise says that the acceptor will accept no lower ballot, and the
    /// floor already ensures that. It also reports only votes below its ballot, which the last check ensures.
    pub(in crate::replication::register) fn may_answer_below_floor<'a>(
        &self,
        now: Now,
        ballot: Ballot,
        mut keys: impl Iterator<Item = (&'a Address, &'a Stored)> + Clone,
    ) -> bool {
        let is_refused_by_future_floor = ballot <= self.promise_floor && self.is_too_far_ahead(self.promise_floor, now);
        if !is_refused_by_future_floor {
            return false;
        }
        if !keys.clone().any(|(address, stored)| self.has_open_vote(address, stored)) {
            return false;
        }
        // The floor must be the only reason to refuse: the ballot is above every promise, vote and row of these keys.
        keys.all(|(address, stored)| ballot > self.ballot_to_beat_ignoring_floor(address, stored))
    }

    /// Whether the key has an open vote of its own, or the write intent of an unfinished transaction.
    fn has_open_vote(&self, address: &Address, stored: &Stored) -> bool {
        self.pending_vote(address).is_some_and(|vote| !vote.chosen) || self.has_write_intent(address, stored)
    }
}

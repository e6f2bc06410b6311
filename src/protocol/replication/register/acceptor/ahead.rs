//! An acceptor whose promise floor is too far ahead of the clock accepts nothing, since it refuses every ballot up to that floor. This
//! happens if it restarts after its clock was ahead. The votes that it gave earlier still count, so it has to report them (rule 7).

use super::Acceptor;
use crate::clock::Now;
use crate::replication::register::message::Address;
use crate::store::Stored;
use crate::types::Ballot;

impl Acceptor {
    /// Whether to answer a Prepare that only the floor would refuse, because the proposer has to hear an open vote on one of its keys. The
    /// answer is a valid promise: the floor refuses every lower ballot, and no vote on this node is as high.
    pub(in crate::replication::register) fn promises_below_floor<'a>(
        &self,
        now: Now,
        ballot: Ballot,
        mut keys: impl Iterator<Item = (&'a Address, &'a Stored)> + Clone,
    ) -> bool {
        let pending = |address| self.keys.get(address).and_then(|state| state.pending.as_ref());
        let is_open =
            |(address, stored)| pending(address).is_some_and(|vote| !vote.chosen) || self.is_covered(address, stored);
        // In order: the floor refuses the ballot; the floor is too far ahead; a key has an open vote; nothing else refuses the ballot.
        ballot <= self.floor
            && self.is_ahead(self.floor, now)
            && keys.clone().any(is_open)
            && keys.all(|(address, stored)| ballot > self.effective_without_floor(address, stored))
    }
}

//! Completes stale votes (rule 7 of docs/protocol.md). If this node voted for a record and has not learned the outcome, it runs a round
//! itself to decide it.

use std::time::Duration;

use super::{Members, Requests, Rounds};
use crate::clock::Now;
use crate::replication::register::Address;
use crate::store::update::Update;
use crate::types::Ballot;

/// Records completed in the background at once.
const SETTLE_AT_ONCE: usize = 256;
/// How old an undecided vote gets before this node completes it.
const STALE_AFTER: Duration = Duration::from_secs(1);
/// How long one background completion may take.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(2);

impl Requests {
    /// Starts a round for each vote that has been undecided for `STALE_AFTER`: first for single keys, then for bundles. Does nothing if
    /// this node has no vote or is fenced.
    pub(crate) fn settle_stale(&mut self, now: Now, members: &mut Members, rounds: &mut Rounds) {
        if members.active_slot().is_none() {
            return;
        }
        // Votes cast before `before` are stale. Those that a restart left undecided are dated at time zero, so they are completed at once:
        // local reads of their keys wait for them.
        let (before, deadline) = (now.monotonic.saturating_sub(STALE_AFTER), now.monotonic + SETTLE_TIMEOUT);
        for (address, ballot) in rounds.stale(before, SETTLE_AT_ONCE) {
            // This node does not vote on a shard whose file it has lost.
            if rounds.acceptor().has_lost(&address.shard) {
                continue;
            }
            if !self.hand_over(now, &address, ballot, members, rounds) {
                rounds.complete(address, self.next_op(), deadline);
            }
        }
        for (shard, keys) in rounds.stale_bundles(now, before) {
            // To hand a bundle over, use the first of its keys on which this node still holds a bundled vote.
            let mut addresses = keys.iter().map(|key| Address { shard: shard.clone(), key: key.clone() });
            let vote = addresses.find_map(|address| Some((rounds.acceptor().bundled_at(&address)?, address)));
            if !vote.is_some_and(|(ballot, address)| self.hand_over(now, &address, ballot, members, rounds)) {
                rounds.complete_bundle(now, &shard, keys, deadline);
            }
        }
    }

    /// Asks another replica to complete the vote, if peers refuse this node's ballots as too far ahead of their clocks. Returns false if no
    /// replica was asked.
    fn hand_over(
        &mut self,
        now: Now,
        address: &Address,
        ballot: Ballot,
        members: &mut Members,
        rounds: &Rounds,
    ) -> bool {
        // `true`: contention on the key is no reason to hand the vote over.
        let Some(home) = self.better_home(now, address, true, members, rounds) else { return false };
        let id = self.next_op();
        // This read completes only once a ballot at least as high as the vote's is chosen, which settles the vote.
        members.send(now, home, self.forward(home, address.clone(), id, Update::read_above(ballot), SETTLE_TIMEOUT));
        true
    }
}

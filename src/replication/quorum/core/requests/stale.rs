//! Completes stale votes (rule 7). If this node voted for a record and has not learned the outcome, it runs a round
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
    pub(crate) fn settle_stale(&mut self, now: Now, members: &mut Members, rounds: &mut Rounds) {
        if members.active_slot().is_none() {
            return;
        }
        // Votes that a restart left undecided are completed at once, because local reads of those keys wait for them.
        let (before, deadline) = (now.monotonic.saturating_sub(STALE_AFTER), now.monotonic + SETTLE_TIMEOUT);
        for (address, ballot) in rounds.stale(before, SETTLE_AT_ONCE) {
            if rounds.acceptor().has_lost(&address.shard) {
                continue;
            }
            if !self.hand_over(now, &address, ballot, members, rounds) {
                rounds.complete(address, self.next_op(), deadline);
            }
        }
        for (shard, keys) in rounds.stale_bundles(now, before) {
            let mut addresses = keys.iter().map(|key| Address { shard: shard.clone(), key: key.clone() });
            let vote = addresses.find_map(|address| Some((rounds.acceptor().bundled_at(&address)?, address)));
            if !vote.is_some_and(|(ballot, address)| self.hand_over(now, &address, ballot, members, rounds)) {
                rounds.complete_bundle(now, &shard, keys, deadline);
            }
        }
    }

    /// Asks another replica to complete the vote, if this node's own ballots are too far ahead. False if nobody was asked.
    fn hand_over(
        &mut self,
        now: Now,
        address: &Address,
        ballot: Ballot,
        members: &mut Members,
        rounds: &Rounds,
    ) -> bool {
        let Some(home) = self.better_home(now, address, true, members, rounds) else { return false };
        let id = self.next_op();
        members.send(now, home, self.forward(home, address.clone(), id, Update::read_above(ballot), SETTLE_TIMEOUT));
        true
    }
}

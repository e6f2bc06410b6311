//! Settles stale votes (rule 7 of docs/protocol.md). If this node voted for a record and has not learned the outcome, it runs a round
//! itself to find out.

use super::ahead::forward_target;
use super::{Members, Requests, Rounds};
use crate::clock::Now;
use crate::replication::register::Address;
use crate::store::update::Update;
use crate::timers::SETTLE_ROUND_TIMEOUT;
use crate::timers::VOTE_STALE_AFTER;
use crate::types::{Ballot, Key, ShardId};

/// The shard, the keys and the ballot of a tentative record or bundle.
type StaleTentative = (ShardId, Vec<Key>, Ballot);

/// The most single-key votes that one call begins to settle.
const SETTLE_AT_ONCE: usize = 256;

impl Requests {
    /// Starts a round for each vote that has been undecided for `VOTE_STALE_AFTER`: first for single keys, then for bundles. Does nothing if
    /// this node has no slot or has stopped voting. Returns the stale records and bundles that are no votes, but tentative.
    pub(crate) fn settle_stale_votes(
        &mut self,
        now: Now,
        members: &mut Members,
        rounds: &mut Rounds,
    ) -> Vec<StaleTentative> {
        let (me, mut tentative) = (members.active_slot(), Vec::new());
        if me.is_none() {
            return tentative;
        }
        // Votes cast before `before` are stale. Those that a restart left undecided are dated at time zero, so they are settled at once:
        // local reads of their keys wait for them.
        let (before, deadline) = (now.monotonic.saturating_sub(VOTE_STALE_AFTER), now.monotonic + SETTLE_ROUND_TIMEOUT);
        for (address, ballot) in rounds.stale_votes(before, SETTLE_AT_ONCE) {
            // This node does not vote on a shard whose file it has lost.
            if rounds.acceptor().has_lost(&address.shard) {
                continue;
            }
            if !rounds.is_replica(me, &address.shard) {
                tentative.push((address.shard, vec![address.key], ballot));
            } else if !self.ask_peer_to_settle(now, &address, ballot, members, rounds) {
                rounds.settle_vote(address, self.next_op_id(), deadline);
            }
        }
        for (shard, keys) in rounds.stale_bundles(now, before) {
            // A peer is asked about one key only: the first on which this node still holds its vote for the bundle, and not a later one's.
            let addresses = keys.iter().map(|key| Address { shard: shard.clone(), key: key.clone() });
            let vote = addresses
                .filter_map(|address| rounds.acceptor().write_intent_ballot(&address).map(|ballot| (address, ballot)))
                .min_by_key(|(_, ballot)| *ballot);
            if !rounds.is_replica(me, &shard) {
                tentative.extend(vote.map(|(_, ballot)| (shard, keys, ballot)));
                continue;
            }
            let has_asked_peer =
                vote.is_some_and(|(address, ballot)| self.ask_peer_to_settle(now, &address, ballot, members, rounds));
            if !has_asked_peer {
                rounds.settle_bundle(now, &shard, keys, deadline);
            }
        }
        tentative
    }

    /// Asks another replica to settle the vote, if peers refuse this node's ballots as too far ahead of their clocks. Returns false if no
    /// replica was asked.
    fn ask_peer_to_settle(
        &mut self,
        now: Now,
        address: &Address,
        ballot: Ballot,
        members: &mut Members,
        rounds: &Rounds,
    ) -> bool {
        let Some(peer) = forward_target(now, address, members, rounds) else {
            return false;
        };
        let id = self.next_op_id();
        // This read completes only once a ballot at least as high as the vote's is chosen, which settles the vote.
        let request = self.mark_forwarded(peer, address.clone(), id, Update::read_above(ballot), SETTLE_ROUND_TIMEOUT);
        members.send(now, peer, request);
        true
    }
}

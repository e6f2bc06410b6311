//! A node is *ahead* if its ballots are so far ahead of the other nodes' clocks that they refuse its rounds. It then forwards single-key
//! updates to another replica, the key's *home*, which proposes them. Nodes before 0.4.0 also do that for contended keys.
//!
//! The origin's side is `forward_target`, `mark_forwarded` and `on_home_decision`. The home's side is `on_forwarded_update` and
//! `answer_peer`.
//!
//! The message that forwards an update, `Propose`, has one more use. A node that is ahead cannot settle its own undecided votes, so it asks
//! a peer to (`stale.rs`). That request is a forwarded read which names the vote's ballot.

use std::collections::{BTreeSet, HashMap};
use std::time::Duration;

use super::clients::{ForwardedUpdate, ReplyTo};
use super::{Files, Members, Requests, Rounds};
use crate::clock::Now;
use crate::replication::Decision;
use crate::replication::register::{Address, Body, Message, OpId};
use crate::store::update::Update;
use crate::store::{Rejection, WritePriority};
use crate::types::Ballot;

/// Forwarded updates remembered of each peer.
const FORWARDED_MAX: usize = 4096;

/// The latest updates that each peer has forwarded here, so that a duplicate is not applied twice.
#[derive(Debug, Default)]
pub(super) struct SeenForwards(HashMap<usize, BTreeSet<u64>>);

impl SeenForwards {
    /// Records the update with this `number` from the peer in slot `from`, and returns whether it was not seen before. A peer's numbers
    /// only rise, even across its restarts.
    fn insert(&mut self, from: usize, number: u64) -> bool {
        let seen = self.0.entry(from).or_default();
        if seen.len() >= FORWARDED_MAX && seen.first().is_some_and(|oldest| number < *oldest) {
            // Older than all that is remembered: no client waits for it any more.
            return false;
        }
        let is_new = seen.insert(number);
        if seen.len() > FORWARDED_MAX {
            seen.pop_first();
        }
        is_new
    }
}

/// The slot of the replica to forward this key's update to. `None` if this node should propose it.
pub(crate) fn forward_target(now: Now, address: &Address, members: &Members, rounds: &Rounds) -> Option<usize> {
    rounds.proposer().excess_skew(now)?;
    members.home_among_peers(address)
}

impl Requests {
    /// Notes that the update is at `home` from now on, and returns the message that takes it there.
    pub(super) fn mark_forwarded(
        &mut self,
        home: usize,
        address: Address,
        id: OpId,
        update: Update,
        timeout: Duration,
    ) -> Message {
        self.metrics.forwarded += 1;
        if let Some(client) = self.clients.get_mut(id) {
            client.forwarded = Some(ForwardedUpdate { home, address: address.clone(), update: update.clone() });
        }
        let within_ms = u32::try_from(timeout.as_millis()).unwrap_or(u32::MAX);
        Message { address, body: Body::Propose { id: id.0, update, within_ms } }
    }

    /// Proposes a forwarded update locally after all, because its home has not started it and never will.
    fn propose_locally(&mut self, id: OpId, rounds: &mut Rounds) {
        let Some(client) = self.clients.get_mut(id) else { return };
        let deadline = client.deadline;
        if let Some(ForwardedUpdate { address, update, .. }) = client.forwarded.take() {
            rounds.propose(address, id, update, deadline);
        }
    }

    /// Proposes locally the forwarded updates that were never sent. Returns whether there were any.
    pub(crate) fn propose_dropped_forwards(&mut self, members: &mut Members, rounds: &mut Rounds) -> bool {
        let dropped = members.take_dropped_forwards();
        dropped.iter().for_each(|id| self.propose_locally(OpId(*id), rounds));
        !dropped.is_empty()
    }

    /// Ends the updates that were forwarded to a home that has disconnected. No answer will come, so their outcome is
    /// unknown.
    pub(crate) fn on_home_lost(
        &mut self,
        now: Now,
        home: usize,
        members: &mut Members,
        rounds: &mut Rounds,
        files: &mut Files,
    ) {
        self.propose_dropped_forwards(members, rounds);
        for id in self.clients.forwarded_to(home) {
            self.reply_to_update(now, id, Decision::Timeout, Ballot::ZERO, members, files);
        }
    }

    /// Handles a `Propose`: an update of another replica's client.
    pub(crate) fn on_forwarded_update(
        &mut self,
        now: Now,
        from: usize,
        message: Message,
        members: &mut Members,
        rounds: &mut Rounds,
        files: &Files,
    ) {
        let Message { address, body: Body::Propose { id: number, update, within_ms } } = message else { return };
        if !self.seen_forwards.insert(from, number) {
            return;
        }
        if let Some(rejection) = self.general_rejection(
            &address.shard,
            update.change.may_write(),
            WritePriority::NewData,
            members,
            rounds,
            files,
        ) {
            return answer_peer(now, from, number, address, Decision::Reject(rejection), Ballot::ZERO, members);
        }
        let timeout = Duration::from_millis(u64::from(within_ms));
        // The sender may ask to have its vote settled.
        if let Some(vote) = vote_to_settle(&update) {
            // No reply is needed: the sender gets the commit like any replica, and asks again while its vote is undecided.
            return rounds.settle_vote_of_peer(now, from, (address, vote), self.next_op_id(), now.monotonic + timeout);
        }
        let reply = ReplyTo::Peer { peer: from, number, address: address.clone() };
        let (id, deadline) = self.admit(now, reply, timeout, update.is_read());
        rounds.propose(address, id, update, deadline);
    }

    /// Handles a home's answer to a forwarded update. Returns the decision if it is final for the client. Otherwise the
    /// update is proposed locally.
    pub(crate) fn on_home_decision(&mut self, id: OpId, decision: Decision, rounds: &mut Rounds) -> Option<Decision> {
        if matches!(decision, Decision::Reject(Rejection::Busy(_) | Rejection::NoQuorum(_) | Rejection::DiskFull(_))) {
            // This rejection describes the home, not this node: the home may be leaving, or cut off from the others.
            self.propose_locally(id, rounds);
            return None;
        }
        if let Some(client) = self.clients.get_mut(id) {
            client.forwarded = None;
        }
        Some(decision)
    }
}

/// If `update` is a peer's request to settle one of its votes, returns the ballot of that vote.
fn vote_to_settle(update: &Update) -> Option<Ballot> {
    // Only such a request names the lowest ballot that its answer may come from.
    let min_ballot = update.min_chosen_ballot();
    (min_ballot > Ballot::ZERO).then_some(min_ballot)
}

/// Sends another replica the decision on an update that it had forwarded here. `ballot` is that of the record on which the decision
/// depends, or zero if there is none.
pub(super) fn answer_peer(
    now: Now,
    to: usize,
    id: u64,
    address: Address,
    decision: Decision,
    ballot: Ballot,
    members: &mut Members,
) {
    if ballot > Ballot::ZERO {
        // The record that the answer depends on must be visible on that node before its client is answered.
        members.send(now, to, Message { address: address.clone(), body: Body::Commit { ballot } });
    }
    members.send(now, to, Message { address, body: Body::Decided { id, decision, ballot } });
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Regression: a forwarded increment that arrived twice was counted twice.
    #[test]
    fn a_duplicate_of_a_forwarded_update_is_detected() {
        let mut seen = SeenForwards::default();
        assert!(seen.insert(1, 7) && seen.insert(2, 7) && seen.insert(1, 6));
        assert!(!seen.insert(1, 7) && !seen.insert(1, 6));
        assert!((10..10 + FORWARDED_MAX as u64).all(|number| seen.insert(1, number)));
        // Number 7 has dropped out of the set by now. It is still refused, because it is below all that the set holds.
        assert!(!seen.insert(1, 7), "a very late duplicate is refused too");
        assert!(seen.insert(1, 100_000));
    }
}

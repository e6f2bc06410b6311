//! Forwarding for contended keys (the end of rule 4 of docs/protocol.md). If many nodes write a key at once, its updates go to one *home*
//! proposer, where they queue and share rounds instead of colliding. This is only a hint: safety never depends on which node proposes.
//!
//! A node also forwards updates while its ballots are *too far ahead* of the other nodes' clocks, because those nodes refuse its rounds.
//! This file has both sides: the origin's (`better_home`, `forward`, `decided_at_home`) and the home's (`propose_for`, `answer_peer`).

use std::collections::{BTreeSet, HashMap};
use std::time::Duration;

use super::clients::{AtHome, ReplyTo};
use super::{Files, Members, Requests, Rounds};
use crate::clock::Now;
use crate::replication::Decision;
use crate::replication::register::{Address, Body, Message, OpId};
use crate::store::Rejection;
use crate::store::update::Update;
use crate::types::Ballot;

/// How long a key first counts as contended after one of its rounds has lost. The period doubles each time that the key is
/// contended again soon afterwards, because at the end of each period all nodes collide again.
const CONTENDED_FOR_MIN: Duration = Duration::from_secs(1);
/// The longest such period.
const CONTENDED_FOR_MAX: Duration = Duration::from_secs(60);
/// Forwarded updates remembered of each peer.
const FORWARDED_MAX: usize = 4096;
/// Keys remembered as contended.
const CONTENDED_KEYS_MAX: usize = 4096;

/// The keys whose rounds lost lately.
#[derive(Debug, Default)]
pub(super) struct Contended(HashMap<Address, Mark>);

#[derive(Debug, Clone, Copy)]
struct Mark {
    /// How long the key counts as contended.
    period: Duration,
    /// When that period ends.
    until: Duration,
}

impl Mark {
    /// When the mark no longer affects the next period, and can be dropped.
    fn forgotten(self) -> Duration {
        self.until + self.period
    }
}

impl Contended {
    /// Marks the key as contended from `now` on. If the table is full of marks that still matter, a new key is not recorded.
    fn mark(&mut self, now: Duration, address: Address) {
        if self.0.len() >= CONTENDED_KEYS_MAX {
            self.0.retain(|_, mark| mark.forgotten() > now);
        }
        let period = match self.0.get(&address) {
            Some(mark) if now < mark.until => mark.period,
            Some(mark) if now < mark.forgotten() => (mark.period * 2).min(CONTENDED_FOR_MAX),
            _ => CONTENDED_FOR_MIN,
        };
        if self.0.len() < CONTENDED_KEYS_MAX || self.0.contains_key(&address) {
            self.0.insert(address, Mark { period, until: now + period });
        }
    }

    fn is_marked(&self, now: Duration, address: &Address) -> bool {
        self.0.get(address).is_some_and(|mark| mark.until > now)
    }
}

/// The latest updates that each peer has forwarded here, so that a duplicate is not applied twice.
#[derive(Debug, Default)]
pub(super) struct Forwarded(HashMap<usize, BTreeSet<u64>>);

impl Forwarded {
    /// Records the update with this `number` from the peer in slot `from`, and returns whether it was not seen before. A peer's numbers
    /// only rise, even across its restarts.
    fn is_new(&mut self, from: usize, number: u64) -> bool {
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

impl Requests {
    /// A round for this key lost to another node's.
    pub(crate) fn on_contended(&mut self, now: Now, address: Address) {
        self.contended.mark(now.monotonic, address);
    }

    /// The slot (member number) of another reachable replica to forward this key's update to, if the key is contended or if this node's
    /// ballots are refused as too far ahead. With `stays_if_contended`, only the second reason counts.
    pub(super) fn better_home(
        &self,
        now: Now,
        address: &Address,
        stays_if_contended: bool,
        members: &Members,
        rounds: &Rounds,
    ) -> Option<usize> {
        // `overshoot` is the amount by which this node's ballots exceed what the other nodes accept, if they do.
        let is_ahead = rounds.proposer().overshoot(now).is_some();
        let is_contended = !stays_if_contended && self.contended.is_marked(now.monotonic, address);
        if !is_ahead && !is_contended {
            return None;
        }
        members.other_home(address, is_ahead)
    }

    /// Notes that the update is at `home` from now on, and returns the message that takes it there.
    pub(super) fn forward(
        &mut self,

        home: usize,
        address: Address,
        id: OpId,
        update: Update,
        within: Duration,
    ) -> Message {
        self.metrics.forwarded += 1;
        if let Some(client) = self.clients.get_mut(id) {
            client.at_home = Some(AtHome { home, address: address.clone(), update: update.clone() });
        }
        let within_ms = u32::try_from(within.as_millis()).unwrap_or(u32::MAX);
        Message { address, body: Body::Propose { id: id.0, update, within_ms } }
    }

    /// Proposes a forwarded update locally after all, because its home has not started it and never will.
    fn take_back(&mut self, id: OpId, rounds: &mut Rounds) {
        let Some(client) = self.clients.get_mut(id) else { return };
        let deadline = client.deadline;
        if let Some(AtHome { address, update, .. }) = client.at_home.take() {
            rounds.propose(address, id, update, deadline);
        }
    }

    /// Proposes locally the forwarded updates that were never sent. Returns whether there were any.
    pub(crate) fn take_back_unsent(&mut self, members: &mut Members, rounds: &mut Rounds) -> bool {
        let unsent = members.take_unsent();
        unsent.iter().for_each(|id| self.take_back(OpId(*id), rounds));
        !unsent.is_empty()
    }

    /// Ends the updates that were forwarded to a home that has disconnected. No answer will come, so their outcome is
    /// unknown.
    pub(crate) fn home_lost(
        &mut self,
        now: Now,
        home: usize,
        members: &mut Members,
        rounds: &mut Rounds,
        files: &mut Files,
    ) {
        self.take_back_unsent(members, rounds);
        for id in self.clients.at_home(home) {
            self.decide(now, id, Decision::Timeout, Ballot::ZERO, members, files);
        }
    }

    /// Takes in a `Propose`: an update of another replica's client.
    pub(crate) fn propose_for(
        &mut self,
        now: Now,
        from: usize,
        message: Message,
        members: &mut Members,
        rounds: &mut Rounds,
        files: &Files,
    ) {
        let Message { address, body: Body::Propose { id: number, update, within_ms } } = message else { return };
        if !self.forwarded.is_new(from, number) {
            return;
        }
        // `unfit` says why this node can take no update at the moment, if there is a reason.
        if let Some(rejection) = self.unfit(&address.shard, update.change.may_write(), members, rounds, files) {
            return answer_peer(now, from, number, address, Decision::Reject(rejection), Ballot::ZERO, members);
        }
        let within = Duration::from_millis(u64::from(within_ms));
        // `least` is nonzero only for `Update::read_above`. With that, the sender asks this node to complete its undecided vote at that
        // ballot, because its own ballots are too far ahead. The round has to hear that vote, so the sender must run a version that
        // answers a Prepare below its promise floor (`promises_below_floor`). For an older sender, it is proposed like any other update.
        if update.least() > Ballot::ZERO && members.promises_below_floor(from) {
            // No reply is needed: the sender gets the commit like any replica, and asks again while its vote is
            // undecided.
            return rounds.complete_for(now, from, (address, update.least()), self.next_op(), now.monotonic + within);
        }
        let reply = ReplyTo::Peer { peer: from, number, address: address.clone() };
        let (id, deadline) = self.admit(now, reply, within, update.is_read());
        rounds.propose(address, id, update, deadline);
    }

    /// Handles a home's answer to a forwarded update. Returns the decision if it is final for the client. Otherwise the
    /// update is proposed locally.
    pub(crate) fn decided_at_home(&mut self, id: OpId, decision: Decision, rounds: &mut Rounds) -> Option<Decision> {
        if matches!(decision, Decision::Reject(Rejection::Busy(_) | Rejection::NoQuorum(_) | Rejection::DiskFull(_))) {
            // This rejection describes the home, not this node: the home may be leaving, or cut off from the others.
            self.take_back(id, rounds);
            return None;
        }
        if let Some(client) = self.clients.get_mut(id) {
            client.at_home = None;
        }
        Some(decision)
    }
}

/// Tells another replica what became of an update that it had forwarded here. `ballot` is that of the record on which the decision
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
    use crate::types::{Key, ShardId};

    /// Regression: a key that all nodes wrote all the time caused new collisions every second.
    #[test]
    fn a_key_contended_again_and_again_counts_as_such_for_longer_and_longer() {
        let address = Address { shard: ShardId::parse("", "a").unwrap(), key: Key::parse("k").unwrap() };
        let mut contended = Contended::default();
        let seconds = Duration::from_secs;
        let mut now = seconds(100);
        for period in [1, 2, 4, 8, 16, 32, 60, 60] {
            // Rounds that lose in the same moment count once.
            contended.mark(now, address.clone());
            contended.mark(now, address.clone());
            assert!(contended.is_marked(now + seconds(period) - Duration::from_millis(1), &address), "{period}");
            now += seconds(period);
            assert!(!contended.is_marked(now, &address), "{period}");
        }
        // After a further period without contention, the next mark lasts only one second again.
        now += seconds(60);
        contended.mark(now, address.clone());
        assert!(!contended.is_marked(now + seconds(1), &address), "long ago is forgotten");
    }

    /// Regression: a forwarded increment that arrived twice was counted twice.
    #[test]
    fn a_duplicate_of_a_forwarded_update_is_detected() {
        let mut forwarded = Forwarded::default();
        assert!(forwarded.is_new(1, 7) && forwarded.is_new(2, 7) && forwarded.is_new(1, 6));
        assert!(!forwarded.is_new(1, 7) && !forwarded.is_new(1, 6));
        assert!((10..10 + FORWARDED_MAX as u64).all(|number| forwarded.is_new(1, number)));
        // Number 7 has dropped out of the set by now. It is still refused, because it is below all that the set holds.
        assert!(!forwarded.is_new(1, 7), "nor when it comes so late that it was forgotten");
        assert!(forwarded.is_new(1, 100_000));
    }
}

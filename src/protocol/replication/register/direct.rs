//! Direct rounds (rule 5 of docs/protocol.md): if this node wrote the key's last chosen record, its next round skips the Prepare and
//! starts with the Accept.
//!
//! ```text
//!   ballots of one key   … ──[ others' ]── b ─ b+1 ─ b+2 ─ … ──[ others' ]── …
//!                                          │    └ nothing can ever be between the two
//!                                          └ chosen, and issued here
//! ```
//!
//! The Prepare exists to find records chosen at lower ballots. No other node can issue a ballot between b, this node's chosen record, and
//! the next ballot of its own, so there is nothing to find. If another node has begun a later round, the Accept is refused as usual. This
//! needs no state but the row, so it works for every key that this node was the last to write.

use std::time::Duration;

use super::message::Address;
use super::proposer::Proposer;
use super::record::Record;
use super::round::{Attempt, Base, Round, fold};
use crate::clock::Now;
use crate::types::{Ballot, RoundKind, Value};

impl Proposer {
    /// The ballot of a direct round for the key's waiting updates, given this node's record `held`. `None` if the round needs a
    /// Prepare. The ballot is above `least`. The node's acceptor still has to agree.
    pub(super) fn next_direct(&self, now: Now, address: &Address, held: &Record, least: Ballot) -> Option<Ballot> {
        let updates = &self.keys.get(address)?.waiting;
        let only_reads = updates.iter().all(|pending| pending.update.is_read());
        // Reads alone write nothing, so they have no Accept to start with. A key that a transaction is using is excluded too.
        let is_free = !only_reads && !self.transactions.is_busy(address);
        // The record must be this node's own, and from after the last `begin_with_prepares`, which sets `direct_after`.
        if !is_free || !self.clock.is_own(held.ballot) || held.ballot <= self.direct_after {
            return None;
        }
        // Take the first ballot after the record's that is of the kind for single-key rounds.
        let mut successive = std::iter::successors(held.ballot.adjacent(), |ballot| ballot.adjacent());
        let next = successive.find(|ballot| ballot.kind() == RoundKind::Single)?;
        // A round's ballot must be above every version that it may write, and a local write brings a version of its own.
        let kept = updates.iter().filter_map(|pending| pending.update.kept_version()).max();
        // The ballot carries about the time of the last write, so limit its age. Another limit applies while a replica is unreachable.
        let are_all_there = self.config.electorate.on(&address.shard).replicas.is_subset(&self.reachable);
        let age_max = if are_all_there { self.config.direct_age_max } else { self.config.direct_age_max_apart };
        let age = Duration::from_nanos(u64::try_from(now.wall.saturating_sub(next.nanos())).unwrap_or(0));
        // The round would judge expiry by that old time. So if a value involved has expired by now, use a Prepare with a fresh ballot.
        let time = self.clock.time(now.wall);
        let written = updates.iter().filter_map(|pending| pending.update.change.expires());
        let mut expiries = written.chain(held.op.value().and_then(Value::expires));
        let is_good = next > least.max(kept.unwrap_or_default()) && age < age_max;
        (is_good && !expiries.any(|expiry| expiry.is_past(time))).then_some(next)
    }

    /// Applies the round's updates to this node's record, and asks for votes on the result. Returns false if the updates would write
    /// nothing, as after a failed condition. Without a vote, this node cannot know whether the record behind that answer is still the
    /// latest.
    pub(super) fn begin_directly(&mut self, now: Now, address: &Address, round: &mut Round, next: Ballot) -> bool {
        let Some(base) = round.held.as_ref().map(Base::chosen) else { return false };
        // Ballots that are issued from now on must be above this one.
        let _ = self.clock.merge(next, now.wall);
        // `fold` applies the updates in order, and yields the row to write and the outcome of each update.
        let folded = fold(round.updates.clone(), &base, next, self.config.value_bytes_max);
        let Some((upd, op)) = folded.written else { return false };
        self.counts.direct += 1;
        round.updates.clear();
        round.ballot = next;
        let record = Record { ballot: next, upd, op, lineage: base.descendants() };
        self.accept_write(now, address, round, record, Attempt::default(), folded.outcomes);
        true
    }

    /// From now on each key needs a prepare before it is written by direct rounds again.
    pub(super) fn begin_with_prepares(&mut self) {
        self.direct_after = self.clock.latest();
    }
}

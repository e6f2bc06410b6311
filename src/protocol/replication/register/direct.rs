//! Direct rounds (rule 5): a round that goes on from this node's own last one begins with its votes, without a prepare.
//!
//! ```text
//!   ballots of one key   … ──[ others' ]── b ─ b+1 ─ b+2 ─ … ──[ others' ]── …
//!                                          │    └ nothing can ever be between the two
//!                                          └ chosen, and issued here
//! ```
//!
//! Nothing has to be remembered for it but the row, so it holds for every key that this node was the last to write.

use std::time::Duration;

use super::message::Address;
use super::proposer::Proposer;
use super::record::Record;
use super::round::{Attempt, Base, Round, fold};
use crate::clock::Now;
use crate::types::{Ballot, RoundKind, Value};

impl Proposer {
    /// The ballot of a direct round for what waits for the key, of which this node holds `held`; none where the round has to ask
    /// for promises. It is above `least`. The node's acceptor has the last word.
    pub(super) fn next_direct(&self, now: Now, address: &Address, held: &Record, least: Ballot) -> Option<Ballot> {
        let updates = &self.keys.get(address)?.waiting;
        let only_reads = updates.iter().all(|pending| pending.update.is_read());
        let is_free = !only_reads && !self.transactions.is_busy(address);
        if !is_free || !self.clock.is_own(held.ballot) || held.ballot <= self.direct_after {
            return None;
        }
        let mut following = std::iter::successors(held.ballot.adjacent(), |ballot| ballot.adjacent());
        let next = following.find(|ballot| ballot.kind() == RoundKind::Single)?;
        // A round is above every version that it may write.
        let kept = updates.iter().filter_map(|pending| pending.update.kept_version()).max();
        let are_all_there = self.config.electorate.on(&address.shard).replicas.is_subset(&self.reachable);
        let age_max = if are_all_there { self.config.direct_age_max } else { self.config.direct_age_max_apart };
        let age = Duration::from_nanos(u64::try_from(now.wall.saturating_sub(next.nanos())).unwrap_or(0));
        // Numbered a while ago, it would not know that a value has expired since.
        let time = self.clock.time(now.wall);
        let written = updates.iter().filter_map(|pending| pending.update.change.expires());
        let mut expiries = written.chain(held.op.value().and_then(Value::expires));
        let is_good = next > least.max(kept.unwrap_or_default()) && age < age_max;
        (is_good && !expiries.any(|expiry| expiry.is_past(time))).then_some(next)
    }

    /// Asks for votes for what the round's updates make of the record that this node holds. False where nothing would be written:
    /// that record was chosen, and nobody here knows whether something was since.
    pub(super) fn begin_directly(&mut self, now: Now, address: &Address, round: &mut Round, next: Ballot) -> bool {
        let Some(base) = round.held.as_ref().map(Base::chosen) else { return false };
        // What is issued for the key from now on is above it.
        let _ = self.clock.merge(next, now.wall);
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

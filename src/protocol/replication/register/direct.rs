//! Direct rounds (rule 5 of docs/protocol.md): if this node wrote the key's last chosen record, its next round skips the Prepare and
//! starts with the Accept.
//!
//! A ballot is, from its high bits to its low ones, a time, the proposer's slot and a counter. `Ballot::adjacent` raises only the counter,
//! so no other node can issue a ballot between the two:
//!
//! ```text
//!   (time t, slot 1, count 4)    the key's last chosen record, which this node wrote
//!   (time t, slot 1, count 5)    the direct round
//!   (time t, slot 2, count 0)    the lowest higher ballot that another node can issue
//! ```
//!
//! A Prepare exists to find records that were chosen between the two, and there can be none. If another node has begun a later round, the
//! Accept is refused as usual. This needs no state but the row, so it works for every key that this node was the last to write.
//!
//! Some values of the counter are set aside for transactions (`RoundKind`). A direct round skips those.

use std::time::Duration;

use super::base::{Base, round_time};
use super::message::Address;
use super::proposer::Proposer;
use super::record::Record;
use super::round::Round;
use super::tries::TryHistory;
use super::updates::fold;
use crate::clock::Now;
use crate::store::field_expiry::next_expiry;
use crate::types::{Ballot, RoundKind};

impl Proposer {
    /// The ballot of a direct round for the key's waiting updates, or `None` if the round needs a Prepare. The node's acceptor still has to
    /// agree. `local_write_version` is that of a local write of the key (rule 9) which waits in this node's outbox, or zero.
    pub(super) fn direct_ballot(
        &self,
        now: Now,
        address: &Address,
        local_record: &Record,
        local_write_version: Ballot,
    ) -> Option<Ballot> {
        let updates = &self.keys.get(address)?.waiting;
        // Reads alone write nothing, so they have no Accept to start with.
        let only_reads = updates.iter().all(|pending| pending.update.is_read());
        if only_reads || self.transactions.is_busy(address) {
            return None;
        }
        // This node must have issued the record's ballot, and done so after the last call of `require_prepares`.
        if !self.clock.is_own(local_record.ballot) || local_record.ballot <= self.direct_after {
            return None;
        }
        // The next value of the counter that is for single-key rounds. There is none if the counter is used up.
        let mut successors = std::iter::successors(local_record.ballot.adjacent(), |ballot| ballot.adjacent());
        let ballot = successors.find(|ballot| ballot.kind() == RoundKind::Single)?;

        // The ballot must be above the version of every local write: the one in the outbox, and any among these updates.
        let proposed_local_version = updates.iter().filter_map(|pending| pending.update.local_write_version()).max();
        if ballot <= local_write_version.max(proposed_local_version.unwrap_or_default()) {
            return None;
        }
        // A ballot is also a timestamp, and this one has the time of the key's last Prepare, so limit its age.
        let age = Duration::from_nanos(u64::try_from(now.wall.saturating_sub(ballot.nanos())).unwrap_or(0));
        if age >= self.direct_age_max(address) {
            return None;
        }
        // The round would judge expiry by that old time. So if a value involved has expired by now, use a Prepare with a fresh ballot.
        let time = self.clock.next_ballot_time(now.wall);
        let new_expiries = updates.iter().filter_map(|pending| pending.update.change.expires());
        let current_expiry = local_record.op.value().and_then(next_expiry);
        let has_expired = new_expiries.chain(current_expiry).any(|expiry| expiry.is_past(time));
        (!has_expired).then_some(ballot)
    }

    /// How old the ballot of a direct round may be. The limit is much shorter while a replica is unreachable. That replica may take local
    /// writes, and the higher version wins, so a write with an old ballot would lose to a local write that was made before it.
    fn direct_age_max(&self, address: &Address) -> Duration {
        let (usual_max, max_while_partitioned) = (self.config.direct_age_max, self.config.direct_age_max_apart);
        let replica_set = self.config.electorate.for_shard(&address.shard);
        if replica_set.replicas.is_subset(&self.reachable) { usual_max } else { max_while_partitioned }
    }

    /// Applies the round's updates to this node's record, and asks for votes on the result. Returns false if the updates would write
    /// nothing, as after a failed condition. Such a round needs a Prepare, because without a vote this node cannot know that its record is
    /// still the latest.
    pub(super) fn try_begin_direct(&mut self, now: Now, address: &Address, round: &mut Round, ballot: Ballot) -> bool {
        let Some(base) = round.local_record.as_ref().map(Base::chosen) else { return false };
        let base = self.after_flush(address, base);
        // Ballots that are issued from now on must be above this one.
        let _ = self.clock.merge(ballot, now.wall);
        // `fold` applies the updates in order, and yields the row to write and the outcome of each update.
        let folded = fold(round.updates.clone(), &base, ballot, round_time(ballot, now), self.config.value_bytes_max);
        let Some((upd, op)) = folded.written else { return false };
        self.counts.direct += 1;
        round.updates.clear();
        round.ballot = ballot;
        let record = Record { ballot, upd, op, lineage: base.child_lineage() };
        let history = TryHistory { began_directly: true, ..TryHistory::default() };
        self.send_new_try(now, address, round, record, history, folded.outcomes);
        true
    }

    /// From now on, each key needs one round with a Prepare before it is written by direct rounds again.
    pub(super) fn require_prepares(&mut self) {
        self.direct_after = self.clock.highest_ballot();
    }
}

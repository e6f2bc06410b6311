//! Ballots that are refused permanently in a shard: the acceptor's part in garbage-collecting tombstones (rule 10 of docs/protocol.md).
//!
//! A tombstone keeps an older, delayed write from bringing a deleted key back. The tombstones up to a ballot G are dropped in four steps:
//!
//! 1. Every replica durably refuses all ballots up to G, so that no more votes are given up to G.
//! 2. Each settles its open votes up to G, so that whatever was chosen up to G is a row somewhere.
//! 3. The replicas compare their rows, until each has everything that was chosen up to G.
//! 4. Each sets its GC floor to G, and drops the tombstones.
//!
//! A replica then answers "absent as of G" for a key without a record, and any write that arrives late ranks below that answer. This file
//! holds the refusals of step 1 and the check for step 2.
//!
//! A refusal survives restarts as a journal entry, until the shard's file has G as its GC floor, which refuses the same ballots. It works
//! like a promise that was made to no proposer, and its only cost is that rounds which began before G fail.

use super::acceptor::{Acceptor, Entry};
use super::message::Address;
use crate::store::Stored;
use crate::types::{Ballot, ShardId};

/// The most shards that may have a refusal which no GC floor has replaced yet.
const REFUSALS_MAX: usize = 4096;

impl Acceptor {
    /// Refuses every ballot of `shard` up to `upto` from now on. This can be relied on once all appended entries are
    /// durable. Returns false if too many shards already have a refusal.
    pub fn refuse_upto(&mut self, shard: &ShardId, upto: Ballot) -> bool {
        if self.refused_upto_by_shard.get(shard).is_some_and(|refused| *refused >= upto) {
            return true;
        }
        if self.refused_upto_by_shard.len() >= REFUSALS_MAX && !self.refused_upto_by_shard.contains_key(shard) {
            return false;
        }
        self.refused_upto_by_shard.insert(shard.clone(), upto);
        self.append(Entry::Refused(shard.clone(), upto));
        true
    }

    /// The shards that have a refusal which no GC floor has replaced yet.
    #[must_use]
    pub fn shards_with_refusal(&self) -> Vec<ShardId> {
        self.refused_upto_by_shard.keys().cloned().collect()
    }

    /// The check for step 2: all ballots up to `upto` are refused, and no record up to `upto` is pending (accepted, but not yet a row).
    /// Then the shard has everything that was chosen up to `upto` with this acceptor's vote.
    #[must_use]
    pub fn is_settled(&self, shard: &ShardId, upto: Ballot) -> bool {
        let is_refused = self.refused_upto_by_shard.get(shard).is_some_and(|refused| *refused >= upto);
        is_refused && self.pending_of(shard).all(|(_, ballot)| ballot > upto)
    }

    /// Learns that the shard's file has this GC floor, which replaces a refusal that is no higher.
    pub fn on_floor(&mut self, shard: &ShardId, floor: Ballot) {
        if self.refused_upto_by_shard.get(shard).is_some_and(|refused| *refused <= floor) {
            self.refused_upto_by_shard.remove(shard);
        }
    }

    /// The highest ballot that is refused for this key whichever node asks, and whatever was promised.
    #[must_use]
    pub fn refused_upto(&self, address: &Address, stored: &Stored) -> Ballot {
        self.refused_in_shard(address, stored).max(self.promise_floor)
    }

    /// The higher of the shard's refusal and its GC floor. Unlike `refused_upto`, this leaves out the node's promise floor.
    pub(super) fn refused_in_shard(&self, address: &Address, stored: &Stored) -> Ballot {
        let refused =
            if self.refused_upto_by_shard.is_empty() { None } else { self.refused_upto_by_shard.get(&address.shard) };
        refused.copied().unwrap_or_default().max(stored.floor)
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::clock::Now;
    use crate::replication::register::{
        AcceptorConfig, Body, Commit, Durable, Learned, Lineage, Lsn, Record, Refusal, Restored, Vote,
    };
    use crate::store::StoredRow;
    use crate::store::update::Op;
    use crate::types::Key;

    const NOW: Now = Now { wall: 1_000_000, monotonic: Duration::ZERO };
    /// The ballot G of these tests.
    const FLOOR: Ballot = Ballot(0x4fff);

    fn address(shard: &str) -> Address {
        Address { shard: ShardId::parse("", shard).unwrap(), key: Key::parse("k").unwrap() }
    }

    fn record(ballot: i64, op: Op) -> Record {
        let lineage = Lineage::built_on(Ballot::ZERO, &Lineage::default());
        Record { ballot: Ballot(ballot), upd: Ballot(ballot), op, lineage }
    }

    fn acceptor(restored: Restored) -> Acceptor {
        Acceptor::new(AcceptorConfig::default(), restored)
    }

    /// The answer, as if the whole journal were durable.
    fn open(sealed: crate::replication::register::Sealed<Body>) -> Body {
        sealed.open(Durable::synced(Lsn(u64::MAX))).unwrap()
    }

    /// The acceptor's answer to a Prepare for the key "k" of this shard.
    fn prepared(acceptor: &mut Acceptor, shard: &str, ballot: i64, stored: &Stored) -> Body {
        open(acceptor.on_prepare(NOW, &address(shard), Ballot(ballot), None, stored).unwrap())
    }

    fn is_refused(body: &Body) -> bool {
        matches!(body, Body::Refused { why: Refusal::Outbid, .. })
    }

    #[test]
    fn a_refusal_overrides_promises_and_survives_a_restart() {
        let mut before = acceptor(Restored::default());
        let nothing = Stored::default();
        let promised = before.on_prepare(NOW, &address("a"), Ballot(0x2000), None, &nothing).unwrap();
        assert!(matches!(open(promised), Body::Promised { .. }));
        assert!(before.refuse_upto(&address("a").shard, FLOOR));
        // Even the round that got the promise is refused now, in both its Prepare and its Accept.
        assert!(
            is_refused(&prepared(&mut before, "a", 0x2000, &nothing)),
            "even a ballot that was promised before is refused"
        );
        let late = before.on_accept(NOW, &address("a"), record(0x2000, Op::Del), &nothing).unwrap();
        assert!(is_refused(&open(late)));
        let (entries, _) = before.take_entries();
        assert_eq!(entries.iter().filter(|entry| matches!(entry, Entry::Refused(..))).count(), 1);
        let refused = std::collections::HashMap::from([(address("a").shard, FLOOR)]);
        let mut after = acceptor(Restored { refused, ..Restored::default() });
        // The refusal is also written again before the journal deletes its old segments.
        assert!(
            after.entries_to_rewrite().contains(&Entry::Refused(address("a").shard, FLOOR)),
            "the refusal is carried over to the next journal segment"
        );
        for acceptor in [&mut before, &mut after] {
            assert!(is_refused(&prepared(acceptor, "a", 0x3000, &nothing)));
            assert!(!is_refused(&prepared(acceptor, "b", 0x3000, &nothing)), "that is another shard");
            assert!(!is_refused(&prepared(acceptor, "a", 0x5000, &nothing)));
        }
    }

    #[test]
    fn a_shard_is_settled_once_no_vote_up_to_its_refusal_is_pending() {
        let mut acceptor = acceptor(Restored::default());
        let (at, nothing) = (address("a"), Stored::default());
        // Without a refusal, a shard never counts as settled.
        assert!(!acceptor.is_settled(&at.shard, FLOOR), "a shard without a refusal is not settled");
        let vote = acceptor.on_accept(NOW, &at, record(0x2000, Op::Del), &nothing).unwrap();
        assert!(matches!(open(vote), Body::Accepted { .. }));
        acceptor.refuse_upto(&at.shard, FLOOR);
        assert!(!acceptor.is_settled(&at.shard, FLOOR));
        // A vote that is known to be chosen is still pending until it has been applied to the shard.
        let learned = acceptor.on_commit(&at, Ballot(0x2000), &nothing);
        assert!(matches!(learned, Learned::Commit(_)) && !acceptor.is_settled(&at.shard, FLOOR), "not visible yet");
        acceptor.on_applied(&Commit { address: at.clone(), record: record(0x2000, Op::Del) });
        assert!(acceptor.is_settled(&at.shard, FLOOR) && !acceptor.is_settled(&at.shard, Ballot(0x5fff)));
        acceptor.on_floor(&at.shard, FLOOR);
        assert_eq!((acceptor.shards_with_refusal(), acceptor.is_settled(&at.shard, FLOOR)), (Vec::new(), false));
    }

    /// Rule 8 of docs/protocol.md: a chosen record is stored whatever was promised, unless the key's tombstone has been garbage-collected.
    #[test]
    fn an_absent_key_ranks_as_a_record_at_the_gc_floor() {
        let mut acceptor = acceptor(Restored::default());
        let (at, absent) = (address("a"), Stored { row: None, floor: FLOOR });
        assert!(acceptor.install(NOW, &at, record(0x2000, Op::Del), &absent).is_none());
        // A commit below the floor counts as known, so its record is not fetched.
        assert_eq!(
            acceptor.on_commit(&at, Ballot(0x2000), &absent),
            Learned::Known,
            "a record below the floor must not be fetched"
        );
        assert!(is_refused(&prepared(&mut acceptor, "a", 0x3000, &absent)));
        let vote = Vote::Absent(FLOOR);
        assert_eq!(
            prepared(&mut acceptor, "a", 0x5000, &absent),
            Body::Promised { ballot: Ballot(0x5000), vote: vote.clone() }
        );
        let read = acceptor.on_read(&at, Ballot(0x6000), None, &absent);
        assert_eq!(open(read), Body::Held { round: Ballot(0x6000), vote });
        assert!(acceptor.install(NOW, &at, record(0x5000, Op::Del), &absent).is_some());
        // Rounds up to the floor are over for keys that have a record, too.
        let row = StoredRow { op: Op::Del, upd: Ballot(0x1000), ballot: Ballot(0x1000) };
        let old = Stored { row: Some(row), floor: FLOOR };
        assert!(is_refused(&prepared(&mut self::acceptor(Restored::default()), "a", 0x3000, &old)));
    }

    #[test]
    fn refusals_are_bounded() {
        let mut acceptor = acceptor(Restored::default());
        let shard = |n: usize| ShardId::parse("", &format!("s{n}")).unwrap();
        assert!((0..REFUSALS_MAX).all(|n| acceptor.refuse_upto(&shard(n), FLOOR)));
        assert!(!acceptor.refuse_upto(&shard(REFUSALS_MAX), FLOOR));
        // At the limit, an existing refusal can still be raised. Neither a lower refusal nor a lower GC floor then replaces it.
        assert!(acceptor.refuse_upto(&shard(7), Ballot(0x5fff)), "an existing refusal can be raised");
        acceptor.refuse_upto(&shard(7), FLOOR);
        acceptor.on_floor(&shard(7), FLOOR);
        assert!(acceptor.is_settled(&shard(7), Ballot(0x5fff)), "a lower refusal or floor must not replace it");
        // A GC floor that reaches a refusal removes it, which leaves space for another shard.
        acceptor.on_floor(&shard(0), FLOOR);
        assert!(acceptor.refuse_upto(&shard(REFUSALS_MAX), FLOOR));
    }
}

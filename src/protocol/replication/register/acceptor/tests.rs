//! Unit tests of what one acceptor remembers, and for how long. The model checker covers the consequences for whole clusters.
//!
//! Ballots are arbitrary numbers here: only their order matters. An acceptor refuses every ballot up to its *promise floor* (`floor`), and
//! has promised none above its durable *ceiling*. A vote is *pending* until its record is in the shard file, and *open* until it is known
//! to be chosen. The *horizon* is how far the voters' ballots have advanced.

use super::*;
use crate::clock::nanos;
use crate::replication::register::message::{Body, Refusal};
use crate::replication::register::record::{Lineage, Vote};
use crate::replication::register::sealed::Durable;
use crate::store::StoredRow;
use crate::store::update::Op;
use crate::types::{Key, Value};

const NOW: Now = Now { wall: 1_000_000, monotonic: Duration::from_secs(5) };
/// What the shard file holds of a key that was never written: no row, and no GC floor.
const ABSENT: Stored = Stored { row: None, floor: Ballot::ZERO };
/// Above the small ballots here, so that no answer has to wait for a higher ceiling to be synced.
const CEILING: Ballot = Ballot(0xffff);

fn address(key: &str) -> Address {
    Address { shard: ShardId::parse("", "a").unwrap(), key: Key::parse(key).unwrap() }
}

/// A put of one byte at this ballot, built on the ballot before.
fn record(ballot: i64) -> Record {
    let lineage = Lineage::built_on(Ballot(ballot - 1), &Lineage::default());
    Record { ballot: Ballot(ballot), upd: Ballot(ballot), op: Op::Put(Value::from("v")), lineage }
}

/// What the shard file holds once `record(ballot)` is applied.
fn stored(ballot: i64) -> Stored {
    let Record { ballot, upd, op, .. } = record(ballot);
    Stored { row: Some(StoredRow { op, upd, ballot }), floor: Ballot::ZERO }
}

fn acceptor(config: AcceptorConfig) -> Acceptor {
    let mut acceptor = Acceptor::new(config, Restored::default());
    acceptor.ceiling = CEILING;
    acceptor
}

/// Opens an answer as if the whole journal had been synced.
fn synced<T: std::fmt::Debug>(sealed: Sealed<T>) -> T {
    sealed.open(Durable::synced(Lsn(u64::MAX))).unwrap()
}

impl Acceptor {
    /// The answer to a Prepare of `ballot`. `stored` is what the shard file holds of the key.
    fn prepare(&mut self, key: &str, ballot: i64, stored: &Stored) -> Body {
        synced(self.on_prepare(NOW, &address(key), Ballot(ballot), None, stored).unwrap())
    }

    /// The answer to an Accept of `record(ballot)`.
    fn accept(&mut self, key: &str, ballot: i64, stored: &Stored) -> Body {
        synced(self.on_accept(NOW, &address(key), record(ballot), stored).unwrap())
    }
}

fn is_refused(body: &Body) -> bool {
    matches!(body, Body::Refused { why: Refusal::Outbid, .. })
}

/// The ballot of the vote that a promise reports.
fn reported_ballot(body: &Body) -> Ballot {
    let Body::Promised { vote, .. } = body else { panic!("{body:?}") };
    vote.ballot()
}

/// Regression: a restart lost a vote that was only in the journal, and with it what a majority had chosen.
#[test]
fn a_vote_survives_a_restart() {
    let pending = vec![(address("k"), record(0x2000))];
    let mut acceptor =
        Acceptor::new(AcceptorConfig::default(), Restored { ceiling: Ballot(0x3000), pending, ..Restored::default() });
    assert_eq!((acceptor.pending_count(), acceptor.pending_bytes()), (1, 1));
    // A restarted acceptor refuses every ballot up to its old ceiling.
    assert!(is_refused(&acceptor.prepare("k", 0x3000, &ABSENT)));
    assert_eq!(reported_ballot(&acceptor.prepare("k", 0x4000, &ABSENT)), Ballot(0x2000));
}

/// Dropping promises means refusing everything up to them, for all keys. Votes are not dropped with them.
#[test]
fn dropping_old_promises_raises_the_promise_floor_and_keeps_votes() {
    let mut acceptor = acceptor(AcceptorConfig { promises_max: 2, ..AcceptorConfig::default() });
    assert!(matches!(acceptor.accept("voted", 0x2000, &ABSENT), Body::Accepted { .. }));
    acceptor.prepare("old", 0x3000, &ABSENT);
    acceptor.prepare("young", 0x7000, &ABSENT);
    assert_eq!(acceptor.promise_floor(), Ballot::ZERO);
    // The third promise exceeds the limit. Those up to the median, 0x6000, are dropped.
    acceptor.prepare("other", 0x6000, &ABSENT);
    assert_eq!(acceptor.promise_floor(), Ballot(0x6000), "the older ones are forgotten");
    assert!(is_refused(&acceptor.prepare("new", 0x5800, &ABSENT)));
    // The promise of 0x7000 was kept: it still refuses a ballot that is above the floor.
    assert!(is_refused(&acceptor.prepare("young", 0x6800, &ABSENT)), "the newest promise is still kept");
    assert_eq!(reported_ballot(&acceptor.prepare("voted", 0x8000, &ABSENT)), Ballot(0x2000));
}

/// Regression: among very many votes, no promise counted as old. All of them stayed, and each new promise scanned all keys.
#[test]
fn old_promises_are_dropped_even_among_many_pending_votes() {
    let mut acceptor = acceptor(AcceptorConfig { promises_max: 2, ..AcceptorConfig::default() });
    (0..9).for_each(|n| assert!(matches!(acceptor.accept(&format!("v{n}"), 0x2000, &ABSENT), Body::Accepted { .. })));
    for (key, ballot) in [("a", 0x3000), ("b", 0x4000), ("c", 0x5000)] {
        acceptor.prepare(key, ballot, &ABSENT);
    }
    assert_eq!((acceptor.promise_floor(), acceptor.pending_count()), (Ballot(0x4000), 9));
    assert!(is_refused(&acceptor.prepare("d", 0x3800, &ABSENT)));
}

/// Regression: a promise above the chosen record was dropped when that record was written to its shard.
#[test]
fn storing_an_older_record_keeps_a_higher_promise() {
    let mut acceptor = acceptor(AcceptorConfig::default());
    acceptor.accept("k", 0x2000, &ABSENT);
    acceptor.prepare("k", 0x5000, &ABSENT);
    acceptor.on_stored(&address("k"), Ballot(0x2000));
    assert_eq!(acceptor.pending_count(), 0);
    assert!(is_refused(&acceptor.prepare("k", 0x4000, &stored(0x2000))));
}

#[test]
fn no_answer_can_be_opened_before_the_journal_is_synced() {
    let mut acceptor = acceptor(AcceptorConfig::default());
    // No journal entry is durable yet. That must hold back the answers to a local write (`journal_local_write`), an Accept, a read and a Prepare.
    let nothing = Durable::synced(Lsn(0));
    let own = LocalWrite { upd: Ballot(0x1000), op: Op::Del };
    assert!(acceptor.journal_local_write(NOW, &address("own"), own, ()).open(nothing).is_err());
    let vote = acceptor.on_accept(NOW, &address("k"), record(0x2000), &ABSENT).unwrap();
    assert!(vote.open(nothing).is_err());
    assert!(acceptor.on_read(&address("k"), Ballot(0x3000), None, &ABSENT).open(nothing).is_err());
    assert!(acceptor.on_prepare(NOW, &address("k"), Ballot(0x3000), None, &ABSENT).unwrap().open(nothing).is_err());
}

#[test]
fn a_ballot_too_far_ahead_of_the_clock_and_the_horizon_is_refused() {
    let mut acceptor = acceptor(AcceptorConfig::default());
    let ahead = Ballot(NOW.wall + nanos(AcceptorConfig::default().max_skew) + Ballot::TICK);
    let is_clock_ahead = |body| matches!(body, Body::Refused { why: Refusal::ClockAhead, .. });
    assert!(
        is_clock_ahead(acceptor.prepare("k", ahead.0, &ABSENT))
            && is_clock_ahead(acceptor.accept("k", ahead.0, &ABSENT))
    );
    // The horizon counts as the time if it is later than the clock.
    acceptor.set_horizon(Ballot(NOW.wall + 2 * Ballot::TICK));
    assert!(!is_clock_ahead(acceptor.prepare("k", ahead.0, &ABSENT)), "the voters have come that far");
}

/// Regression: a node that had been away did not adopt a GC floor from a time when all clocks were ahead, and was not ready until
/// that time had come.
#[test]
fn a_ballot_is_past_once_the_clock_or_the_horizon_has_passed_it() {
    let mut acceptor = acceptor(AcceptorConfig::default());
    let later = Ballot(NOW.wall + Ballot::TICK);
    assert!(acceptor.is_past(Ballot(NOW.wall - Ballot::TICK), NOW) && !acceptor.is_past(later, NOW));
    acceptor.set_horizon(Ballot(NOW.wall + 2 * Ballot::TICK));
    assert!(acceptor.is_past(later, NOW));
}

#[test]
fn a_chosen_record_is_installed_without_replacing_a_later_vote() {
    let mut acceptor = acceptor(AcceptorConfig::default());
    let at = address("k");
    acceptor.accept("k", 0x3000, &ABSENT);
    // A commit names only a ballot. This acceptor has not voted for that one, so the record has to be fetched.
    assert_eq!(acceptor.on_commit(&at, Ballot(0x4000), &ABSENT), Learned::Missing, "it has to be asked for");
    // An older chosen record is installed, and the vote for 0x3000 is still reported.
    assert!(acceptor.install(NOW, &at, record(0x2000), &ABSENT).is_some());
    assert_eq!(reported_ballot(&acceptor.prepare("k", 0x5000, &ABSENT)), Ballot(0x3000), "the later vote stands");
    // The record that was voted for is installed once, and ignored the second time.
    assert!(acceptor.install(NOW, &at, record(0x3000), &ABSENT).is_some(), "voted for, and chosen now");
    assert!(
        acceptor.install(NOW, &at, record(0x3000), &ABSENT).is_none(),
        "a record that is already known is not installed again"
    );
}

/// Only open votes are reported as stale, and only they have to be settled after a restart.
#[test]
fn a_vote_is_open_until_it_is_chosen() {
    let mut acceptor = acceptor(AcceptorConfig::default());
    acceptor.accept("k", 0x2000, &ABSENT);
    // How many open votes were given by this second of the monotonic clock. The limit of 9 is never reached.
    let stale = |acceptor: &mut Acceptor, seconds| acceptor.stale_votes(Duration::from_secs(seconds), 9).len();
    // The vote was given at second 5 (`NOW`). Each is asked twice, because a call caches the time of the oldest open vote.
    assert_eq!([4, 5, 4, 5].map(|seconds| stale(&mut acceptor, seconds)), [0, 1, 0, 1]);
    // `entries_to_rewrite` is what a new journal segment must repeat. `peek` is the key's latest record, chosen or not.
    assert!(matches!(acceptor.entries_to_rewrite()[..], [Entry::Accepted(..)]));
    assert_eq!(acceptor.peek(&address("k"), &stored(0x1000)), Some(record(0x2000)));
    assert!(matches!(acceptor.on_commit(&address("k"), Ballot(0x2000), &ABSENT), Learned::Commit(_)));
    assert_eq!(stale(&mut acceptor, 5), 0);
    assert!(matches!(acceptor.entries_to_rewrite()[..], [Entry::Chosen(..)]));
    assert!(acceptor.take_entries().0.contains(&Entry::Committed(address("k"), Ballot(0x2000))));
    // A proposer that missed the acknowledgement repeats its Accept, after the record has reached the shard.
    acceptor.on_applied(&Commit { address: address("k"), record: record(0x2000) });
    assert!(matches!(acceptor.accept("k", 0x2000, &stored(0x2000)), Body::Accepted { .. }));
    // A new open vote is found, although the previous call of `stale` found none.
    acceptor.accept("l", 0x3000, &ABSENT);
    assert_eq!(stale(&mut acceptor, 5), 1, "a later one is not overlooked");
}

/// Regression: a retry was answered "unknown" although its outcome was known. A retry learns its outcome from the lineage, the ballots that
/// a record was built on. So the cache has to keep that of the highest record, in whichever order records are applied.
#[test]
fn a_promise_reports_the_cached_lineage_of_the_latest_record() {
    let mut acceptor = acceptor(AcceptorConfig { lineages_max: 2, ..AcceptorConfig::default() });
    for ballot in [0x2000, 0x4000, 0x3000] {
        acceptor.on_applied(&Commit { address: address("k"), record: record(ballot) });
    }
    acceptor.on_applied(&Commit { address: address("l"), record: record(0x2000) });
    let Body::Promised { vote: Vote::Record { lineage, .. }, .. } = acceptor.prepare("k", 0x5000, &stored(0x4000))
    else {
        panic!()
    };
    assert_eq!(lineage, record(0x4000).lineage);
}

/// Regression: promises were dropped between two keys of one Prepare. The next key was then below the floor, and the node stopped voting.
#[test]
fn a_prepare_of_more_keys_than_promises_max_succeeds() {
    let mut acceptor = acceptor(AcceptorConfig { promises_max: 2, ..AcceptorConfig::default() });
    let keys = ["a", "b", "c", "d"].map(|key| address(key).key);
    synced(acceptor.on_prepare_all(NOW, &address("a").shard, Ballot(9), &keys, &[ABSENT; 4]).unwrap());
    assert!(matches!(acceptor.prepare("d", 8, &ABSENT), Body::Refused { above: Ballot(9), .. }));
}

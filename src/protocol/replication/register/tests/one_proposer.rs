//! Regression tests that drive one proposer by hand. It is that of node 0 among three voters. The tests make up the replicas' answers, and
//! check the actions that the proposer returns. `at(ms)` is the time, in milliseconds since the start.
//!
//! `Action::Ask` sends a request about one key to the replicas, and `Action::Decide` answers a client. `AskAll` and `Transacted` do the
//! same for a transaction.

use super::*;
use crate::store::transaction::Transaction;

/// Starts the round of the key's waiting updates, as the driver does after an `Action::Start`. The node has no record of the key, so the
/// round cannot skip its Prepare.
fn start_with_prepare(proposer: &mut Proposer, now: Now) {
    let (local_record, ballot_without_prepare) = (None, None);
    proposer.begin_round(now, &address(), local_record, ballot_without_prepare);
}

/// The promise of a replica that has no record of the key.
fn promise_without_record(ballot: Ballot) -> Message {
    let gc_floor = Ballot::ZERO;
    Message { address: address(), body: Body::Promised { ballot, vote: Vote::Absent(gc_floor) } }
}

/// The refusal of a replica that wants a higher ballot than this one.
fn outbid(ballot: Ballot) -> Message {
    Message { address: address(), body: Body::Refused { ballot, above: ballot, why: Refusal::Outbid } }
}

/// Begins a round for an increment whose client waits `ms` milliseconds.
fn begin_increment(proposer: &mut Proposer, ms: u64) {
    proposer.propose(address(), OpId(1), Update::always(Change::Add(1)), at(ms).monotonic);
    proposer.take_actions();
    start_with_prepare(proposer, at(0));
}

/// Regression: a key whose round never began, because its shard file could not be opened, stayed queued for ever. Its
/// open record was never settled, and under steady load none of its clients was served any more.
#[test]
fn a_round_that_could_not_begin_is_begun_again() {
    let (_, mut proposer) = new_node();
    proposer.settle(address(), OpId(1), at(10).monotonic);
    assert_eq!(proposer.take_actions(), [Action::Start(address())]);
    proposer.on_tick(at(20));
    assert!(!proposer.is_busy());
    proposer.take_actions();
    proposer.settle(address(), OpId(2), at(50).monotonic);
    assert_eq!(
        proposer.take_actions(),
        [Action::Start(address())],
        "after the first request has expired, the second must start a round"
    );

    // If the start is reported as failed, both waiting requests are rejected, and the next one asks for a round again.
    let why = Rejection::Busy("no file".to_owned());
    proposer.propose(address(), OpId(3), Update::read(), at(90).monotonic);
    proposer.on_start_failed(&address(), &why);
    let refused = |id| Action::Decide(OpId(id), Decision::Reject(why.clone()));
    assert_eq!(proposer.take_actions(), [refused(2), refused(3)]);
    proposer.propose(address(), OpId(4), Update::read(), at(90).monotonic);
    assert_eq!(proposer.take_actions(), [Action::Start(address())]);
}

/// Regression: a request that was prepared with one epoch's quorum but not yet sent went out under the next epoch. Two
/// changes later, it could have missed everything chosen since.
#[test]
fn a_change_of_voters_drops_the_requests_that_are_not_yet_sent() {
    let (_, mut proposer) = new_node();
    begin_increment(&mut proposer, 1000);
    // A new epoch begins. The unsent Prepare is dropped, and the next tick starts the round over.
    proposer.set_electorate(at(1), Quorums::majority_of(0..3));
    assert_eq!(proposer.take_actions(), []);
    proposer.on_tick(at(2));
    let actions = proposer.take_actions();
    assert!(matches!(&actions[..], [Action::Ask { message, .. }] if matches!(message.body, Body::Prepare { .. })));

    // The same for a transaction.
    let (_, mut proposer) = new_node();
    let increments = ["k", "l"].map(|name| (Key::parse(name).unwrap(), Change::Add(1))).to_vec();
    let transaction = Transaction { then: increments, ..Transaction::default() };
    proposer.transact(at(0), address().shard, OpId(1), transaction, at(1000).monotonic);
    proposer.set_electorate(at(1), Quorums::majority_of(0..3));
    assert_eq!(proposer.take_actions(), []);
    proposer.on_tick(at(2));
    let actions = proposer.take_actions();
    assert!(
        matches!(&actions[..], [Action::AskAll { message, .. }] if matches!(message.body, BundleBody::Prepare { .. }))
    );
}

/// Regression: replicas that had to open a shard's file took longer than the proposer waited. It retried under a new ballot
/// each time, so no answer ever matched the latest request.
#[test]
fn an_answer_that_comes_late_counts() {
    let (_, mut proposer) = new_node();
    begin_increment(&mut proposer, 60_000);
    let [Action::Ask { ballot, .. }] = proposer.take_actions()[..] else { panic!("expected one request") };
    proposer.on_message(at(100), 0, promise_without_record(ballot));
    proposer.on_tick(at(500));
    let actions = proposer.take_actions();
    let repeats_ballot = matches!(actions[..], [Action::Ask { ballot: repeated, .. }] if repeated == ballot);
    assert!(repeats_ballot, "after the timeout, the Prepare must be repeated with the same ballot: {actions:?}");
    proposer.on_message(at(900), 2, promise_without_record(ballot));
    let actions = proposer.take_actions();
    assert!(matches!(&actions[..], [Action::Ask { message, .. }] if matches!(message.body, Body::Accept { .. })));
}

/// Regression: a transaction that lost its quorum before asking for votes was told that no replica had answered "in time". The
/// message counted the replicas that were back by then as reachable.
#[test]
fn a_no_quorum_error_counts_the_replicas_as_of_the_moment_of_the_loss() {
    let (_, mut proposer) = new_node();
    let keys = ["k", "l"].map(|name| Key::parse(name).unwrap());
    proposer.transact(at(0), address().shard, OpId(1), Transaction::read(keys), at(60_000).monotonic);
    proposer.set_reachable([0].into());
    proposer.set_reachable([0, 1, 2].into());
    proposer.take_actions();
    proposer.on_tick(at(1));
    let actions = proposer.take_actions();
    let [Action::Transacted(OpId(1), Decision::Reject(Rejection::NoQuorum(why)))] = &actions[..] else {
        panic!("{actions:?}")
    };
    assert!(why.starts_with("in reach: 1 of 3"), "{why}");
}

/// Regression: a replica that became reachable during a round was expected to answer, though it was never asked. After a
/// refusal, the round waited for that answer until its client gave up.
#[test]
fn a_round_does_not_wait_for_a_replica_that_was_not_asked() {
    for was_reachable_before in [false, true] {
        let (_, mut proposer) = new_node();
        let reachable = if was_reachable_before { vec![0, 1, 2] } else { vec![0, 1] };
        proposer.set_reachable(reachable.into_iter().collect());
        begin_increment(&mut proposer, 5_000);
        let [Action::Ask { ballot, .. }] = proposer.take_actions()[..] else { panic!("expected one request") };
        // Replica 2 becomes reachable after the Prepare was sent: for the first time, or again after a disconnection.
        proposer.set_reachable([0, 1].into());
        proposer.set_reachable([0, 1, 2].into());
        proposer.on_message(at(1), 1, outbid(ballot));
        proposer.on_tick(at(10));
        let actions = proposer.take_actions();
        assert!(matches!(&actions[..], [Action::Ask { ballot: next, .. }] if *next > ballot), "{actions:?}");
    }
}

/// Regression: when clocks were set on all nodes of a running cluster, a write was refused at once, though the replicas agreed on
/// the time again a moment later.
#[test]
fn a_write_fails_for_clock_skew_only_after_several_tries() {
    let (_, mut proposer) = new_node();
    let mut now = Now { wall: 1_000_000_000_000, monotonic: Duration::ZERO };
    proposer.propose(address(), OpId(1), Update::always(Change::Add(1)), Duration::from_secs(60));
    start_with_prepare(&mut proposer, now);
    let mut refused = 0;
    // Both peers refuse every ballot as too far ahead of their clocks, until the proposer gives up.
    let decided = loop {
        let mut decided = None;
        for action in proposer.take_actions() {
            match action {
                Action::Ask { ballot, .. } => {
                    refused += 1;
                    let body = Body::Refused { ballot, above: Ballot::ZERO, why: Refusal::ClockAhead };
                    for voter in [1, 2] {
                        proposer.on_message(now, voter, Message { address: address(), body: body.clone() });
                    }
                }
                Action::Decide(_, decision) => decided = Some(decision),
                _ => {}
            }
        }
        if let Some(decided) = decided {
            break decided;
        }
        now.monotonic += Duration::from_millis(300);
        proposer.on_tick(now);
    };
    assert!(matches!(decided, Decision::Reject(Rejection::Refused(why)) if why.contains("max_skew")));
    // A loose range around `CLOCK_AHEAD_RETRIES_MAX` in `timing.rs`, which is 9.
    assert!(refused > 5 && refused < 20, "expected about ten refused Prepares, got {refused}");
}

/// Proposes a write that goes back to its caller if rivals keep outbidding it. Replica 0 refuses every Prepare as outbid, the
/// `promising_replicas` promise, and the others are silent. Returns the decisions of the first 200 ms.
fn decisions_while_outbid(promising_replicas: &[usize]) -> Vec<Decision> {
    let (mut acceptor, mut proposer) = new_node();
    proposer.propose_with(
        address(),
        OpId(1),
        Update::put("v".into()),
        Duration::from_secs(9),
        OnConflict::ReturnToCaller,
    );
    let no_local_write = Ballot::ZERO;
    proposer.start(at(0), &address(), &mut acceptor, &Stored::default(), no_local_write);
    let mut decisions = Vec::new();
    for ms in (0..200).step_by(2) {
        proposer.on_tick(at(ms));
        for action in proposer.take_actions() {
            match action {
                Action::Ask { ballot, .. } => {
                    proposer.on_message(at(ms), 0, outbid(ballot));
                    for voter in promising_replicas {
                        proposer.on_message(at(ms), *voter, promise_without_record(ballot));
                    }
                }
                Action::Decide(_, decision) => decisions.push(decision),
                _ => {}
            }
        }
    }
    decisions
}

/// Regression: with one replica paused, a read of a hot key waited for that replica after each refusal, and never counted as outbid.
#[test]
fn a_refused_round_counts_as_outbid_once_a_majority_has_answered() {
    assert_eq!(decisions_while_outbid(&[1]), [Decision::Reject(contention_error())]);
}

#[test]
fn a_refused_round_does_not_count_as_outbid_while_a_majority_is_silent() {
    assert_eq!(decisions_while_outbid(&[]), []);
}

/// Regression: the round began again after 0.4 s, and its copies of the value made a slow link slower still.
#[test]
fn a_large_value_gets_time_to_arrive() {
    let (_, mut proposer) = new_node();
    proposer.propose(address(), OpId(1), Update::put(vec![0_u8; 8 << 20].into()), at(9_000).monotonic);
    proposer.take_actions();
    start_with_prepare(&mut proposer, at(0));
    let [Action::Ask { ballot, .. }] = proposer.take_actions()[..] else { panic!("no Prepare") };
    (0..2).for_each(|voter| proposer.on_message(at(0), voter, promise_without_record(ballot)));
    assert!(
        matches!(&proposer.take_actions()[..], [Action::Ask { message, .. }] if matches!(message.body, Body::Accept { .. }))
    );
    for (millis, begins_again) in [(2_000, false), (3_000, true)] {
        proposer.on_tick(at(millis));
        assert_eq!(!proposer.take_actions().is_empty(), begins_again, "at {millis} ms");
    }
}

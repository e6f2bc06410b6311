//! Tests of when a round is direct (rule 5 of docs/protocol.md), and when it needs a Prepare first.
//!
//! A direct round skips the Prepare, because this node wrote the key's last chosen record. `ms` is always the time of the call, in
//! milliseconds after the first write. The node under test is slot 0 of three voters, and the test makes up the answers of voters 1 and 2.

use super::*;

/// A node that has just written the key at the time zero.
struct Writer {
    acceptor: Acceptor,
    proposer: Proposer,
    stored: Stored,
}

impl Writer {
    fn new() -> Self {
        let (acceptor, proposer) = new_node();
        let mut writer = Self { acceptor, proposer, stored: Stored::default() };
        assert!(matches!(writer.write(0), Body::Prepare { .. }));
        writer.finish(0);
        writer
    }

    /// Writes the key, and returns the first request that the node sends for it.
    fn write(&mut self, ms: u64) -> Body {
        self.first_request_for(ms, Update::always(Change::Add(1)), Ballot::ZERO)
    }

    /// Proposes the update, and returns the first request for it. `local_write_version` is that of a waiting local write, or zero.
    fn first_request_for(&mut self, ms: u64, update: Update, local_write_version: Ballot) -> Body {
        let deadline = at(ms).monotonic + Duration::from_secs(2);
        self.proposer.propose(address(), OpId(ms), update, deadline);
        self.proposer.take_actions();
        self.proposer.start(at(ms), &address(), &mut self.acceptor, &self.stored, local_write_version);
        self.take_request()
    }

    /// The request that the proposer has just queued. There must be exactly one.
    fn take_request(&mut self) -> Body {
        match &self.proposer.take_actions()[..] {
            [Action::Ask { message, .. }] => message.body.clone(),
            other => panic!("expected one request: {other:?}"),
        }
    }

    /// Completes a round that has sent a Prepare: a majority promises and then accepts, and the record is stored.
    fn finish(&mut self, ms: u64) {
        let ballot = self.proposer.clock.highest_ballot();
        self.answer(ms, &Body::Promised { ballot, vote: Vote::Absent(Ballot::ZERO) });
        let Body::Accept { record, .. } = self.take_request() else { panic!("a vote is asked for") };
        self.accept(ms, record);
    }

    /// Completes a round that has sent an Accept: a majority accepts, and the record is stored.
    fn accept(&mut self, ms: u64, record: Record) {
        self.answer(ms, &Body::Accepted { ballot: record.ballot, granted: false });
        assert!(matches!(&self.proposer.take_actions()[..], [Action::Chosen { .. }]));
        self.acceptor.on_stored(&address(), record.ballot);
        self.stored.row = Some(row_of(record));
    }

    fn answer(&mut self, ms: u64, body: &Body) {
        for voter in [1, 2] {
            self.proposer.on_message(at(ms), voter, Message { address: address(), body: body.clone() });
        }
    }
}

fn at(ms: u64) -> Now {
    Now { wall: 1_000_000_000 + i64::try_from(ms).unwrap() * 1_000_000, monotonic: Duration::from_millis(ms) }
}

fn is_direct(body: &Body) -> bool {
    matches!(body, Body::Accept { .. })
}

/// This holds for half an hour, the default of `direct_age_max`.
#[test]
fn a_key_that_this_node_was_the_last_to_write_needs_no_promise() {
    let half_an_hour = 30 * 60_000;
    for (after, expected) in [(1, true), (half_an_hour - 1, true), (half_an_hour + 1, false)] {
        let body = Writer::new().write(after);
        assert_eq!(is_direct(&body), expected, "after {after} ms: {body:?}");
    }
}

/// A ballot consists of a *tick* (0.26 ms of time), a slot and a count. Direct rounds keep the tick of the last Prepare, and only count up.
/// Of the 32 counts, 24 are for single-key rounds, and the Prepare has used one.
#[test]
fn a_prepare_is_needed_once_the_ballots_of_a_tick_are_used_up() {
    let mut writer = Writer::new();
    for round in 1..24 {
        let Body::Accept { record, .. } = writer.write(round) else { panic!("round {round}") };
        assert_eq!(record.ballot.nanos(), Ballot(at(0).wall).nanos());
        writer.accept(round, record);
    }
    assert!(!is_direct(&writer.write(24)));
}

/// A direct round's version is as old as the last Prepare. A replica that is away may take local writes, and the higher version wins. So
/// that version may be at most 250 ms old meanwhile.
#[test]
fn direct_rounds_need_a_recent_prepare_while_a_replica_is_away_and_a_new_one_after() {
    // Replica 1 becomes unreachable. That change needs a new Prepare, at 1 ms.
    let partitioned = || {
        let mut writer = Writer::new();
        writer.proposer.set_reachable([0, 2].into());
        assert!(!is_direct(&writer.write(1)));
        writer.finish(1);
        writer
    };
    let mut writer = partitioned();
    let Body::Accept { record, .. } = writer.write(200) else { panic!() };
    writer.accept(200, record);
    assert!(!is_direct(&writer.write(300)));

    // When the replica returns, a Prepare is needed at once, because it may have taken local writes while it was away.
    let mut reconnected = partitioned();
    reconnected.proposer.set_reachable([0, 1, 2].into());
    assert!(!is_direct(&reconnected.write(200)), "a replica's return needs a new Prepare");
}

/// Otherwise two different records could share a ballot, and be mistaken for each other. The client's deadline is 2 s.
#[test]
fn the_ballot_of_a_timed_out_direct_round_is_not_used_again() {
    let mut writer = Writer::new();
    assert!(is_direct(&writer.write(1)));
    writer.proposer.on_tick(at(2_002));
    assert!(matches!(&writer.proposer.take_actions()[..], [.., Action::Decide(OpId(1), Decision::Timeout)]));
    assert!(!is_direct(&writer.write(2_003)));
}

#[test]
fn a_prepare_is_needed_after_another_nodes_round_or_a_change_of_voters() {
    // This node has promised a ballot of another node.
    let mut promised = Writer::new();
    let later = Ballot::at(at(1).wall, Slot::new(1).unwrap());
    let _ = promised.acceptor.on_prepare(at(1), &address(), later, None, &promised.stored).unwrap();
    assert!(!is_direct(&promised.write(2)));

    // The stored row is another node's record.
    let mut overtaken = Writer::new();
    overtaken.stored.row.as_mut().unwrap().ballot = later;
    assert!(!is_direct(&overtaken.write(2)), "that is another node's record");

    // A configuration was installed since the last write. That counts as a change even with the same voters.
    let mut changed = Writer::new();
    changed.proposer.set_electorate(at(1), Quorums::majority_of(0..3));
    assert!(!is_direct(&changed.write(2)), "a new configuration needs a new Prepare");
}

/// A direct round's ballot is just above the row's, so it could be below the version of a newer local write.
#[test]
fn no_direct_round_is_numbered_below_a_local_write() {
    let version = |writer: &Writer| writer.stored.row.as_ref().unwrap().upd;
    // A local write waits on this node while another update is proposed.
    let mut with_outbox = Writer::new();
    let local = Ballot(version(&with_outbox).0 + 10);
    assert!(
        !is_direct(&with_outbox.first_request_for(1, Update::always(Change::Add(1)), local)),
        "a local write is newer"
    );
    // The local write itself is proposed. With `Condition::Below` it keeps its version, so the round's ballot has to be above that.
    let mut proposing_local = Writer::new();
    let update = Update { condition: Condition::Below(local), change: Change::Put(Value::from("7")) };
    assert!(
        !is_direct(&proposing_local.first_request_for(1, update, Ballot::ZERO)),
        "a local write with a higher version needs a Prepare"
    );
}

//! Regression tests that drive one acceptor by hand.
//!
//! - An answer is `Sealed`. It opens only with a `Durable`, which shows that its journal entries are synced.
//! - The *ceiling* is a ballot on disk, above which the node has promised and accepted nothing.
//! - A record's *lineage* lists the ballots that it was built on.
//! - The `None` in calls of `on_prepare` says that the proposer has no version of the key yet.

use super::*;

/// Three ballots in ascending order, all before the time `NOW`.
const FIRST: Ballot = Ballot(4096);
const SECOND: Ballot = Ballot(8192);
const THIRD: Ballot = Ballot(12288);

/// A record that writes a value at this ballot, and builds on some earlier record.
fn record(ballot: Ballot) -> Record {
    let earlier = Ballot(5);
    Record {
        ballot,
        upd: ballot,
        op: Op::Put(Value::from("v")),
        lineage: Lineage::built_on(earlier, &Lineage::default()),
    }
}

/// The acceptor's vote for the record of this ballot. Only nodes of release 0.1.0 set `granted`, which concerns a further ballot.
fn vote_for(ballot: Ballot) -> Body {
    Body::Accepted { ballot, granted: false }
}

/// The proof that all of the acceptor's new journal entries are synced. The acceptor is not told yet.
fn write_journal(acceptor: &mut Acceptor) -> Durable {
    let (_entries, last_position) = acceptor.take_entries();
    Durable::synced(last_position)
}

/// Treats all of the acceptor's new journal entries as synced.
fn sync(acceptor: &mut Acceptor) -> Durable {
    let durable = write_journal(acceptor);
    acceptor.on_durable(durable);
    durable
}

/// Regression: a row fetched from a peer carries no lineage. The Accept of the same round arrived after it and was
/// taken for a different record under the same ballot, so the node stopped voting for good.
#[test]
fn an_accept_that_arrives_after_its_row_is_no_conflict() {
    let (mut acceptor, _) = new_node();
    let row = Record { lineage: Lineage::default(), ..record(FIRST) };
    let installed = acceptor
        .install(NOW, &address(), row.clone(), &Stored::default())
        .expect("the record is not known yet, so it is installed");
    let late_answer = acceptor
        .on_accept(NOW, &address(), record(FIRST), &Stored::default())
        .expect("an Accept that differs from the installed row only by its lineage is no conflict");
    let durable = write_journal(&mut acceptor);
    assert_eq!(late_answer.open(durable), Ok(vote_for(FIRST)));
    // The other order: the row arrives again after the Accept, and changes nothing.
    assert!(acceptor.install(NOW, &address(), row, &Stored::default()).is_none());
    let other = Record { op: Op::Del, ..record(FIRST) };
    assert!(
        acceptor.on_accept(NOW, &address(), other, &Stored::default()).is_err(),
        "a different record under the same ballot is a conflict"
    );
    assert!(installed.open(durable).is_ok());
}

/// The check of outgoing messages for rules 1 to 3 of docs/protocol.md. It stops any ballot above the durable ceiling, and any vote that
/// is not on disk yet, even if a caller forgot to wait for the sync.
#[test]
fn no_message_is_sent_that_a_crash_would_take_back() {
    let (mut acceptor, _) = new_node();
    let ballot = FIRST;
    let message = |body| Message { address: address(), body };
    let accepted = message(vote_for(ballot));
    let promised = acceptor.on_prepare(NOW, &address(), ballot, None, &Stored::default()).unwrap();
    // This node's own requests as a proposer. Their optional fields do not matter here.
    let requests =
        [message(Body::Prepare { ballot, holds: None }), message(Body::Accept { record: record(FIRST), next: None })];
    for message in requests.iter().chain([&accepted]) {
        let broken = acceptor.check_outgoing(message).unwrap_err();
        assert_eq!(broken, BrokenRule::AboveCeiling { ballot, ceiling: Ballot::ZERO });
    }
    let durable = sync(&mut acceptor);
    assert_eq!(acceptor.check_outgoing(&message(promised.open(durable).unwrap())), Ok(()));
    assert!(requests.iter().all(|message| acceptor.check_outgoing(message).is_ok()));

    let sealed = acceptor.on_accept(NOW, &address(), record(FIRST), &Stored::default()).unwrap();
    assert_eq!(acceptor.check_outgoing(&accepted), Err(BrokenRule::NotDurable { address: address(), ballot }));
    let durable = sync(&mut acceptor);
    assert_eq!(acceptor.check_outgoing(&message(sealed.open(durable).unwrap())), Ok(()));
}

/// Regression: a vote for a bundle was checked only against the ceiling.
#[test]
fn no_message_about_a_bundle_is_sent_that_a_crash_would_take_back() {
    let (mut acceptor, _) = new_node();
    let (Address { shard, key }, stored) = (address(), [Stored::default()]);
    let bundle = Bundle { shard: shard.clone(), id: FIRST, ballot: SECOND, records: vec![(key, record(SECOND))] };
    let is_stopped = |acceptor: &Acceptor, body: &BundleBody| match acceptor
        .check_outgoing_bundle(&BundleMessage { shard: shard.clone(), body: body.clone() })
    {
        Err(broken) => broken == BrokenRule::NotDurable { address: address(), ballot: SECOND },
        Ok(()) => false,
    };
    let promise = |is_chosen| BundleBody::Promised {
        ballot: THIRD,
        votes: vec![Vote::Absent(Ballot::ZERO)],
        bundles: vec![(bundle.clone(), is_chosen)],
    };
    let answers = [BundleBody::Accepted(SECOND), promise(false), BundleBody::Noted(SECOND), promise(true)];
    let stopped = |acceptor: &Acceptor| answers.each_ref().map(|body| is_stopped(acceptor, body));
    let _ = acceptor.seal(THIRD, NOW, ());
    sync(&mut acceptor);

    let _ = acceptor.on_accept_all(NOW, bundle.clone(), &stored).unwrap();
    assert_eq!(stopped(&acceptor)[..2], [true, true]);
    sync(&mut acceptor);
    let _ = acceptor.on_learn(NOW, &bundle, &stored).unwrap();
    assert_eq!(stopped(&acceptor), [false, false, true, true]);
    sync(&mut acceptor);
    assert_eq!(stopped(&acceptor), [false; 4]);

    // A Learn that comes after the bundle is settled journals it once more. Earlier answers are still true.
    let _ = acceptor.settle(NOW, bundle.clone(), &stored);
    let _ = acceptor.on_learn(NOW, &bundle, &stored).unwrap();
    assert_eq!(stopped(&acceptor), [false; 4]);
}

/// Regression: of two ceilings appended in a row only the second was remembered, so the first did not count once it was
/// durable. The node's self-check then took its own valid promises for broken ones.
#[test]
fn a_ceiling_counts_once_it_is_durable_though_a_higher_one_is_on_its_way() {
    let (mut acceptor, _) = new_node();
    let two_seconds_ahead = NOW.wall + Duration::from_secs(2).as_nanos() as i64;
    let promised = acceptor.on_prepare(NOW, &address(), FIRST, None, &Stored::default()).unwrap();
    let first_sync = write_journal(&mut acceptor);
    let higher_promised =
        acceptor.on_prepare(NOW, &address(), Ballot(two_seconds_ahead), None, &Stored::default()).unwrap();
    acceptor.on_durable(first_sync);
    assert!(acceptor.ceiling() >= FIRST && acceptor.ceiling() < Ballot(two_seconds_ahead));
    assert_eq!(
        acceptor.check_outgoing(&Message { address: address(), body: promised.open(first_sync).unwrap() }),
        Ok(())
    );
    assert!(higher_promised.open(first_sync).is_err());
}

/// A new voter must keep the promises that an old voter may have made, so it raises its promise floor. It then refuses every ballot up to
/// that floor, also after a restart.
#[test]
fn a_raised_floor_is_a_promise_for_every_key() {
    let (mut acceptor, _) = new_node();
    let sealed = acceptor.raise_floor(SECOND, NOW, ());
    let durable = sync(&mut acceptor);
    assert!(sealed.open(durable).is_ok() && acceptor.ceiling() >= SECOND);
    let restarted =
        Acceptor::new(AcceptorConfig::default(), Restored { ceiling: acceptor.ceiling(), ..Restored::default() });
    for mut acceptor in [acceptor, restarted] {
        let refused =
            |sealed: Sealed<Body>| matches!(sealed.open(durable), Ok(Body::Refused { above, .. }) if above >= SECOND);
        assert!(refused(acceptor.on_prepare(NOW, &address(), SECOND, None, &Stored::default()).unwrap()));
        assert!(refused(acceptor.on_accept(NOW, &address(), record(FIRST), &Stored::default()).unwrap()));
    }
}

/// A vote that stayed on a node after it stopped replicating the shard would still be there if the node became a replica
/// again, and might outrank what the others chose meanwhile.
#[test]
fn a_former_replica_drops_its_open_votes_and_keeps_chosen_records() {
    let (mut acceptor, _) = new_node();
    let _ = acceptor.on_accept(NOW, &address(), record(FIRST), &Stored::default()).unwrap();
    let _ = acceptor.take_entries();
    // The closure says whether this node still replicates the shard. The call returns the votes that it dropped.
    assert!(acceptor.drop_votes_of_former_shards(|_| true).is_empty());
    assert_eq!(acceptor.drop_votes_of_former_shards(|_| false), [(address(), FIRST)]);
    assert_eq!((acceptor.pending_count(), acceptor.pending_bytes(), acceptor.entries_to_rewrite()), (0, 0, Vec::new()));
    let (entries, lsn) = acceptor.take_entries();
    assert_eq!(entries, [Entry::Dropped(address(), FIRST)]);
    let durable = Durable::synced(lsn);
    acceptor.on_durable(durable);
    let promised = acceptor.on_prepare(NOW, &address(), SECOND, None, &Stored::default()).unwrap();
    assert!(matches!(promised.open(durable), Ok(Body::Promised { vote: Vote::Absent(_), .. })));

    // A record that is known to be chosen stays until it is applied.
    let _ = acceptor.on_accept(NOW, &address(), record(THIRD), &Stored::default()).unwrap();
    let _ = acceptor.on_commit(&address(), THIRD, &Stored::default());
    assert!(acceptor.drop_votes_of_former_shards(|_| false).is_empty());
    assert_eq!(acceptor.pending_count(), 1);
}

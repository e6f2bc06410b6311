//! Tests of when a node may raise a shard's GC floor, and so drop its tombstones (rule 10 of docs/protocol.md).
//!
//! One real node, `a`, talks to the scripted peers `b` and `c` (`mod.rs`). `b.call` sends the real node a request, and returns its answers.
//! `b.obtain_vote` leaves an undecided vote on the real node. `b.behavior` records what the real node has requested of `b`.

use super::*;
use crate::replication::wire::GcRound;

/// A GC floor just below this time. It must not be the ballot of any round, and `overwritten` makes such a number.
fn gc_floor(time: i64) -> Ballot {
    Ballot(time).overwritten()
}

/// Step 1 of a garbage collection: refuse all ballots up to `floor`.
fn refuse_up_to(floor: Ballot, epoch: u64) -> PeerMessage {
    PeerMessage::RefuseOldBallots(GcRound { shard: shard(), floor, epoch })
}

/// Step 2: report a digest of the rows up to `floor`.
fn digest_up_to(floor: Ballot, epoch: u64) -> PeerMessage {
    PeerMessage::OldRowsDigest(GcRound { shard: shard(), floor, epoch }, Ballot::ZERO)
}

/// Step 3, in epoch 1: raise the GC floor and drop the tombstones, if the node still has this disk.
fn raise_floor(floor: Ballot, disk: StorageId) -> PeerMessage {
    PeerMessage::RaiseGcFloor(GcRound { shard: shard(), floor, epoch: 1 }, disk)
}

/// Regression: tombstones were collected although one replica had missed a deletion, or a local write that was still in the outbox was
/// taken for older than the floor.
#[tokio::test(start_paused = true)]
async fn a_gc_floor_is_raised_only_after_older_ballots_are_refused_and_settled() {
    let real = RealNode::start(epoch_one(), vec![Entry::Chosen(address_of("old"), record(old_ballot(1), "v"))]).await;
    let mut b = ScriptedPeer::join(&real, B).await;
    let (own_disk, other_disk) = (REAL_NODE_DISK, UNKNOWN_DISK);
    assert!(b.call(refuse_up_to(gc_floor(9), 2)).await.is_err(), "a request of another epoch must fail");
    let in_a_minute = gc_floor(now() + 60_000_000_000);
    assert!(b.call(refuse_up_to(in_a_minute, 1)).await.is_err(), "a floor in the future would block all writes");

    // Put the floor a few microseconds above an undecided vote. Steps 2 and 3 fail as long as step 1 has not succeeded.
    let undecided = b.obtain_vote("k", "v").await;
    let floor = gc_floor(undecided.ballot.0 + 4096);
    wait_until("the floor is in the past", async || now() > floor.nanos()).await;
    let later_steps_fail =
        async || b.call(digest_up_to(floor, 1)).await.is_err() && b.call(raise_floor(floor, own_disk)).await.is_err();
    assert!(later_steps_fail().await, "steps 2 and 3 must fail before step 1");

    // Step 1 is answered only after the undecided vote is committed.
    let is_chosen = AtomicBool::new(false);
    let step_one = async {
        b.call(refuse_up_to(floor, 1)).await.unwrap();
        assert!(is_chosen.load(Ordering::SeqCst), "step 1 must wait for the commit");
    };
    let commit = async {
        b.let_node_run().await;
        assert!(later_steps_fail().await, "steps 2 and 3 must fail while the vote is undecided");
        is_chosen.store(true, Ordering::SeqCst);
        b.send(address_of("k"), Body::Commit { ballot: undecided.ballot });
    };
    tokio::join!(step_one, commit);

    // Steps 2 and 3 must name this node's disk and epoch. Then they raise the floor.
    assert!(b.call(raise_floor(floor, other_disk)).await.is_err(), "a request for another disk must fail");
    assert!(b.call(digest_up_to(floor, 2)).await.is_err(), "a request of another epoch must fail");
    let copy = real.node.open_shard().await;
    assert_eq!(copy.gc_floor(), Ballot::ZERO);
    b.call(digest_up_to(floor, 1)).await.unwrap();
    b.call(raise_floor(floor, own_disk)).await.unwrap();
    assert_eq!(copy.gc_floor(), floor);

    // A local write that waits in the outbox is unknown to the peers, so no floor may pass it.
    copy.write_local(&key("own"), put("v"), None).await.unwrap();
    let above_local_write = gc_floor(now());
    wait_until("the floor is in the past", async || now() > above_local_write.nanos()).await;
    assert!(b.call(refuse_up_to(above_local_write, 1)).await.is_err(), "no floor may pass a pending local write");
}

/// Regression: adopting a floor waited for the votes below it, which a node without the shard's file never settles.
#[tokio::test(start_paused = true)]
async fn adopting_a_floor_drops_the_votes_up_to_it() {
    let [below, above] = [(1, "below"), (3, "above")].map(|(n, value)| record(old_ballot(n), value));
    let floor = gc_floor(old_ballot(2).0);
    let votes = vec![Entry::Accepted(address_of("k"), below.clone()), Entry::Accepted(address_of("l"), above.clone())];
    let real = RealNode::start(epoch_one(), votes).await;
    let b = ScriptedPeer::join_as(&real, B, PeerScript { floor, ..PeerScript::default() }).await;
    let copy = real.node.open_shard().await;
    wait_until("the floor is adopted", async || copy.gc_floor() == floor).await;
    real.node.wait_for_status("one vote is left", |status| (status.pending, status.unsettled) == (1, 1)).await;
    // `b` has no row of "k", so the key was deleted, whatever became of the vote.
    b.send(address_of("k"), Body::Commit { ballot: below.ballot });
    b.send(address_of("l"), Body::Commit { ballot: above.ballot });
    real.node.wait_ready().await;
    assert!(real.node.stored("k").await.is_none() && real.node.stored("l").await.is_some());
}

/// Regression: a deleted row that arrived after the comparison with a peer stayed for good under that peer's floor.
#[tokio::test(start_paused = true)]
async fn a_deleted_row_that_arrives_while_a_floor_is_adopted_is_removed() {
    let (floor, stale) = (gc_floor(old_ballot(2).0), Entry::Chosen(address_of("stale"), record(old_ballot(1), "v")));
    let real = RealNode::start(epoch_one(), vec![stale]).await;
    let b = ScriptedPeer::join_as(&real, B, PeerScript { floor, is_slow: true, ..PeerScript::default() }).await;
    // The first listing looks for newer rows, and the second for deleted ones.
    b.behavior.pauses_after_second_listing.store(true, Ordering::SeqCst);
    b.behavior.is_slow.store(false, Ordering::SeqCst);
    let listings = || b.behavior.count_requests(|request| matches!(request, PeerMessage::ListVersions(..)));
    wait_until("the deleted rows are listed", async || listings() == 2).await;
    b.let_node_run().await;
    let copy = real.node.open_shard().await;
    assert_eq!(copy.gc_floor(), Ballot::ZERO);
    real.node.store.on_commit(&frame("late", Op::Put("v".into()), old_ballot(1)));
    b.behavior.pauses_after_second_listing.store(false, Ordering::SeqCst);
    wait_until("the floor is adopted", async || copy.gc_floor() == floor).await;
    assert_eq!((real.node.stored("stale").await, real.node.stored("late").await), (None, None));
}

/// Regression: a peer that had lost its file listed no keys, so all rows up to its former floor were removed as deleted.
#[tokio::test(start_paused = true)]
async fn no_row_is_removed_for_a_peer_that_loses_its_file_during_the_comparison() {
    let (kept, floor) = (record(old_ballot(1), "v"), gc_floor(old_ballot(2).0));
    let rows = vec![Entry::Chosen(address_of("kept"), kept.clone())];
    let real = RealNode::start(epoch_one(), rows).await;
    // Another key in the bucket of "kept" makes that bucket differ.
    let other = (0..).map(|n| format!("k{n}")).find(|name| bucket_of(name) == bucket_of("kept")).unwrap();
    let rows = vec![(key("kept"), kept.clone()), (key(&other), kept)];
    let b = ScriptedPeer::join_as(&real, B, PeerScript { floor, rows, is_slow: true, ..PeerScript::default() }).await;
    b.behavior.loses_file_at_listing.store(true, Ordering::SeqCst);
    b.behavior.is_slow.store(false, Ordering::SeqCst);
    real.node.wait_ready().await;
    assert!(real.node.stored("kept").await.is_some());
    assert_eq!(real.node.open_shard().await.gc_floor(), Ballot::ZERO, "it lacks a row from below that floor");
}

/// Regression: a deletion that one replica had not heard of was garbage-collected by the others, and brought back by that one.
#[tokio::test(start_paused = true)]
async fn tombstones_are_not_collected_while_a_replica_differs() {
    // A shard's home coordinates its garbage collection. Find a shard where that is the real node.
    // It has a tombstone there that b and c lack.
    let is_coordinated_here = |candidate: &ShardId| {
        crate::replication::quorum::liveness::shard_home(&epoch_one(), candidate, |_| true)
            .is_some_and(|home| home.slot_index() == 0)
    };
    let coordinated =
        (0..).map(|n| ShardId::parse("acme", &format!("s{n}")).unwrap()).find(is_coordinated_here).unwrap();
    let deleted = Record { op: Op::Del, ..record(old_ballot(1), "") };
    let deleted = Entry::Chosen(Address { shard: coordinated, key: key("k") }, deleted);
    let opts = NodeOptions { grace: Duration::from_millis(200), ..NodeOptions::default() };
    let real = RealNode::start_as(epoch_one(), vec![deleted], PeerDiskRecords::default(), opts).await;
    let b = ScriptedPeer::join(&real, B).await;
    let _c = ScriptedPeer::join(&real, C).await;
    // The node keeps asking b for its digest, which differs from its own. So it must never tell b to drop tombstones.
    // On the wire, step 2 of a collection is `Old`, and step 3 is `Forget`.
    let is_digest_request = |request: &PeerMessage| matches!(request, PeerMessage::OldRowsDigest(..));
    let is_raise_request = |request: &PeerMessage| matches!(request, PeerMessage::RaiseGcFloor(..));
    wait_until("b is asked for its digest repeatedly", async || {
        b.behavior.count_requests(is_digest_request) > 3 || b.behavior.count_requests(is_raise_request) > 0
    })
    .await;
    assert_eq!(b.behavior.count_requests(is_raise_request), 0, "tombstones must not be dropped while b lacks one");
}

//! Tests of the guarantees that other nodes rely on: that a node's votes are settled, that a shard's GC floor may be raised, and that a
//! copy is complete.
//!
//! One real node, `a`, talks to the scripted peers `b` and `c` (`mod.rs`). `b.call` sends the real node a request, and returns its answers.
//! `b.obtain_vote` leaves an undecided vote on the real node. `b.behavior` records what the real node has requested of `b`.

use super::*;
use crate::replication::register::Refusal;
use crate::replication::wire::Collection as GcRound;

/// A new voter's request to the real node: settle your votes from before this joint epoch, and report your ceiling.
fn settle_old_votes(epoch: u64) -> Request {
    Request::Inherited { epoch, slot: 0 }
}

fn is_settle_old_votes(request: &Request) -> bool {
    matches!(request, Request::Inherited { .. })
}

/// Asks the real node with which old voters it has compared rows in the joint epoch 2. Returns their slots.
async fn compared_voters(peer: &ScriptedPeer) -> BTreeSet<usize> {
    match &peer.call(Request::Scanned).await.unwrap()[..] {
        [Answer::Scanned(2, slots)] => slots.clone(),
        [Answer::Scanned(..)] => BTreeSet::new(),
        other => panic!("expected a report of progress, got {other:?}"),
    }
}

/// The GC floor for a time. A floor has a form that no round's ballot has.
fn gc_floor(time: i64) -> Ballot {
    Ballot(time).overwritten()
}

/// Step 1 of a garbage collection: refuse all ballots up to `floor`.
fn refuse_up_to(floor: Ballot, epoch: u64) -> Request {
    Request::Refuse(GcRound { shard: shard(), floor, epoch })
}

/// Step 2: report a digest of the rows up to `floor`.
fn digest_up_to(floor: Ballot, epoch: u64) -> Request {
    Request::Old(GcRound { shard: shard(), floor, epoch }, Ballot::ZERO)
}

/// Step 3, in epoch 1: raise the GC floor and drop the tombstones, if the node still has this disk.
fn raise_floor(floor: Ballot, disk: StorageId) -> Request {
    Request::Forget(GcRound { shard: shard(), floor, epoch: 1 }, disk)
}

/// Regression: an old voter reported its votes as settled while one was still undecided, so a change of voters ended without that record.
#[tokio::test(start_paused = true)]
async fn an_old_voter_confirms_its_votes_only_once_they_are_settled() {
    // The undecided vote is either cast in epoch 1 while the node runs, or found in its journal when it starts in epoch 2.
    for is_restarted in [false, true] {
        let mut undecided = record(old_ballot(2), "open");
        let entries = vec![Entry::Ceiling(undecided.ballot), Entry::Accepted(address_of("k"), undecided.clone())];
        let real = if is_restarted {
            RealNode::start(joint_epoch_two(), entries)
        } else {
            RealNode::start(epoch_one(), Vec::new())
        }
        .await;
        let mut b = ScriptedPeer::join(&real, B).await;
        if !is_restarted {
            undecided = b.obtain_vote("k", "open").await;
            // The node refuses the request until it has installed the joint epoch.
            assert!(
                b.call(settle_old_votes(1)).await.is_err() && b.call(settle_old_votes(2)).await.is_err(),
                "expected a refusal before the joint epoch"
            );
            b.install_config(&real, &joint_epoch_two()).await;
        }
        // An older chosen record of the key does not settle the vote.
        b.send(address_of("k"), Body::Chosen { record: record(old_ballot(1), "older") });
        wait_until("the older record is stored", async || real.node.stored("k").await.is_some()).await;
        b.let_node_run().await;
        let is_chosen = AtomicBool::new(false);
        // The node lists itself (index 0) as done only once its own votes are settled.
        let has_compared_with_itself = async || compared_voters(&b).await.contains(&0);
        let commit = async {
            b.let_node_run().await;
            assert!(
                !has_compared_with_itself().await,
                "the node must not be done while its vote is undecided; restarted: {is_restarted}"
            );
            is_chosen.store(true, Ordering::SeqCst);
            b.send(address_of("k"), Body::Commit { ballot: undecided.ballot });
            wait_until("it has compared with itself", has_compared_with_itself).await;
        };
        let request = async {
            let answers = b.call(settle_old_votes(2)).await.unwrap();
            assert!(is_chosen.load(Ordering::SeqCst), "the answer must wait for the commit; restarted: {is_restarted}");
            assert!(matches!(answers[..], [Answer::Ceiling(ceiling)] if ceiling >= undecided.ballot), "{answers:?}");
        };
        // The request is made at once, but must not be answered before the commit.
        tokio::join!(request, commit);
    }
}

/// A new voter must use only ballots above the old voters' ceilings. Regression: an absent old voter held an undecided vote with a high
/// ballot. The new voters chose a write with a lower ballot, and the old vote later overwrote it.
#[tokio::test(start_paused = true)]
async fn a_new_voter_outbids_what_the_old_ones_may_have_voted_for() {
    let [old, higher] = [1, 2].map(old_ballot);
    let real = RealNode::start(joint_epoch_two(), vec![Entry::Chosen(address_of("k"), record(old, "v"))]).await;
    let ceiling = Ballot(now() + 5_000_000_000);
    // b's ceiling is 5 s ahead. It has the same version of `k`, but chosen again at a higher ballot.
    let chosen_again = Record { ballot: higher, ..record(old, "v") };
    let mut b = ScriptedPeer::join_as(
        &real,
        B,
        PeerScript { ceiling, rows: vec![(key("k"), chosen_again)], ..PeerScript::default() },
    )
    .await;
    // c reports a ceiling years ahead. The node must not adopt it, or it would refuse every ballot until then.
    let far_ahead = PeerScript { ceiling: Ballot(i64::MAX / 2), ..PeerScript::default() };
    let c = ScriptedPeer::join_as(&real, C, far_ahead).await;
    wait_until("compared with b", async || compared_voters(&b).await.contains(&B)).await;
    // The comparison with c is retried, and never counts as done.
    wait_until("the comparison with c is retried", async || c.behavior.count_requests(is_settle_old_votes) > 2).await;
    assert!(!compared_voters(&b).await.contains(&C));
    assert_eq!(real.node.stored("k").await.unwrap().ballot, higher, "expected the higher ballot to be fetched");
    {
        // The node must have b settle its votes before it asks for the rows that were voted for again (`Raised`), or it could miss some.
        let requests = b.behavior.requests.lock();
        let settled_at = requests.iter().position(is_settle_old_votes).expect("b must be asked to settle its votes");
        let fetched_at = requests.iter().position(|request| matches!(request, Request::Raised(_)));
        assert!(settled_at < fetched_at.expect("b must be asked for its higher ballots"), "{requests:?}");
    }
    // The node has adopted b's ceiling: it refuses ballots below it, and promises those above.
    b.send_prepare("below");
    assert!(matches!(b.next_answer().await.1, Body::Refused { why: Refusal::Outbid, .. }));
    b.send(address_of("above"), prepare(Ballot::at(ceiling.0 + 1_000_000_000, b.slot)));
    assert!(matches!(b.next_answer().await.1, Body::Promised { .. }));
}

/// Regression: the new voters decided alone before they knew what the old ones had chosen.
#[tokio::test(start_paused = true)]
async fn a_change_is_not_ended_before_the_new_voters_have_compared() {
    let real = RealNode::start(joint_epoch_two(), Vec::new()).await;
    let mut b = ScriptedPeer::join(&real, B).await;
    let _c = ScriptedPeer::join(&real, C).await;
    // The node keeps asking b for its progress, and b always answers that it has compared with nobody.
    let progress_requests = || b.behavior.count_requests(|request| matches!(request, Request::Scanned));
    wait_until("b is asked for its progress repeatedly", async || progress_requests() > 3).await;
    b.send_prepare("k");
    // Ending the change would begin with a round on the configuration. So b must hear the answer about `k`, and no request before it.
    let next_address = |message: &Message| {
        let is_request = matches!(message.body, Body::Read { .. } | Body::Prepare { .. } | Body::Accept { .. });
        (is_request || message.address == address_of("k")).then(|| message.address.clone())
    };
    assert_eq!(b.receive("a request or the answer", next_address).await, address_of("k"));
}

/// Regression: tombstones were collected although one replica had missed a deletion, or a local write that was still in the outbox was
/// taken for older than the floor.
#[tokio::test(start_paused = true)]
async fn a_gc_floor_is_raised_only_after_older_ballots_are_refused_and_settled() {
    let real = RealNode::start(epoch_one(), vec![Entry::Chosen(address_of("old"), record(old_ballot(1), "v"))]).await;
    let mut b = ScriptedPeer::join(&real, B).await;
    let (own_disk, other_disk) = (StorageId(1), StorageId(8));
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

/// Regression: a node adopted a peer's floor while its own votes below that floor were undecided, so a missing row did not yet mean
/// "deleted".
#[tokio::test(start_paused = true)]
async fn a_floor_is_adopted_once_the_votes_below_it_are_settled() {
    let [undecided, newer] = [(1, "open"), (3, "newer")].map(|(n, value)| record(old_ballot(n), value));
    let floor = gc_floor(old_ballot(2).0);
    let real = RealNode::start(epoch_one(), vec![Entry::Accepted(address_of("k"), undecided.clone())]).await;
    // b's GC floor is above the node's undecided vote. The node fetches b's newer row, but adopts the floor only after that vote is
    // committed.
    let script = PeerScript { floor, rows: vec![(key("newer"), newer)], ..PeerScript::default() };
    let b = ScriptedPeer::join_as(&real, B, script).await;
    wait_until("the newer row is fetched", async || real.node.stored("newer").await.is_some()).await;
    for _ in 0..20 {
        b.let_node_run().await;
    }
    let copy = real.node.open_shard().await;
    assert_eq!(copy.gc_floor(), Ballot::ZERO);
    b.send(address_of("k"), Body::Commit { ballot: undecided.ballot });
    wait_until("the floor is adopted", async || copy.gc_floor() == floor).await;
}

/// Regression: a deletion that one replica had not heard of was garbage-collected by the others, and brought back by that one.
#[tokio::test(start_paused = true)]
async fn tombstones_are_not_collected_while_a_replica_differs() {
    // The home of the key "tombstones" coordinates a shard's garbage collection. Find a shard where that is the real node.
    // It has a tombstone there that b and c lack.
    let is_coordinated_here =
        |of: &ShardId| epoch_one().home(of, &key("tombstones"), |_| true).is_some_and(|home| home.replica() == 0);
    let coordinated =
        (0..).map(|n| ShardId::parse("acme", &format!("s{n}")).unwrap()).find(is_coordinated_here).unwrap();
    let deleted = Record { op: Op::Del, ..record(old_ballot(1), "") };
    let deleted = Entry::Chosen(Address { shard: coordinated, key: key("k") }, deleted);
    let opts = NodeOptions { grace: Duration::from_millis(200), ..NodeOptions::default() };
    let real = RealNode::start_as(epoch_one(), vec![deleted], PeerMemory::default(), opts).await;
    let b = ScriptedPeer::join(&real, B).await;
    let _c = ScriptedPeer::join(&real, C).await;
    // The node keeps asking b for its digest, which differs from its own. So it must never tell b to drop tombstones.
    let is_digest_request = |request: &Request| matches!(request, Request::Old(..));
    let is_raise_request = |request: &Request| matches!(request, Request::Forget(..));
    wait_until("b is asked for its digest repeatedly", async || {
        b.behavior.count_requests(is_digest_request) > 3 || b.behavior.count_requests(is_raise_request) > 0
    })
    .await;
    assert_eq!(b.behavior.count_requests(is_raise_request), 0, "tombstones must not be dropped while b lacks one");
}

/// Regression: a node copied a shard without a record that it had accepted itself, and that another node had already acknowledged to a
/// client.
#[tokio::test(start_paused = true)]
async fn catching_up_waits_for_this_nodes_own_undecided_votes() {
    let real = RealNode::start(epoch_one(), Vec::new()).await;
    let mut b = ScriptedPeer::join(&real, B).await;
    real.node.wait_reachable(2).await;
    let undecided = b.obtain_vote("k", "v").await;
    // The catch-up starts while the vote is undecided. It must end only after the commit, and so with the record in the store.
    let catch_up = async {
        real.node.replicator.catch_up(&shard()).await.unwrap();
        assert_eq!(real.node.stored("k").await.map(|row| row.upd), Some(undecided.upd));
        assert!(
            b.behavior.count_requests(|request| matches!(request, Request::Settle(_))) > 0,
            "b must be asked to settle its votes too"
        );
    };
    let commit = async {
        b.let_node_run().await;
        b.send(address_of("k"), Body::Commit { ballot: undecided.ballot });
    };
    tokio::join!(catch_up, commit);
}

/// Regression: the list of all shards came from a majority of the voters. It lacked the shards whose replicas were all among the rest.
#[tokio::test(start_paused = true)]
async fn listing_all_shards_needs_a_majority_of_every_shards_replicas() {
    let real = RealNode::start(epoch_one().with_replication_factor(Some(2)).unwrap(), Vec::new()).await;
    let _b = ScriptedPeer::join(&real, B).await;
    real.node.wait_reachable(2).await;
    // With two replicas for each shard, a majority is both of them. So the list needs all three voters.
    let listed = real.node.replicator.shards().await;
    assert!(matches!(listed, Err(Rejection::NoQuorum(_))), "{listed:?}");
    let _c = ScriptedPeer::join(&real, C).await;
    real.node.wait_reachable(3).await;
    real.node.replicator.shards().await.unwrap();
}

/// Regression: a shard counted as scrubbed although no peer had reported its rows, or while its set of replicas was changing.
#[tokio::test(start_paused = true)]
async fn a_scrub_without_a_majority_is_not_done() {
    let real = RealNode::start(epoch_one(), vec![Entry::Chosen(address_of("k"), record(old_ballot(1), "v"))]).await;
    // Runs one scrub (a comparison of the rows with the other replicas), and returns whether it succeeded.
    let scrub_succeeds = async || {
        let mut status = real.node.replicator.scrub_status();
        let before = *status.borrow_and_update();
        real.node.replicator.scrub(Some(shard())).unwrap();
        let is_over = |now: &ScrubStatus| !now.running && (now.failed, now.bytes) != (before.failed, before.bytes);
        let after = *tokio::time::timeout(TEST_TIMEOUT, status.wait_for(is_over)).await.unwrap().unwrap();
        after.failed == before.failed
    };
    assert!(!scrub_succeeds().await, "a scrub without peers must fail");
    let mut b = ScriptedPeer::join(&real, B).await;
    real.node.wait_reachable(2).await;
    assert!(scrub_succeeds().await);
    let _c = ScriptedPeer::join(&real, C).await;
    real.node.wait_reachable(3).await;
    b.install_config(&real, &joint_epoch_two()).await;
    assert!(!scrub_succeeds().await, "a scrub during a change of voters must fail");
}

/// Regression: empty disks founded a new cluster although one of them had not been asked whether it knew the old one: it was unreachable,
/// or had connected while the others were being asked.
#[tokio::test(start_paused = true)]
async fn a_cluster_is_founded_only_after_every_voter_reports_no_configuration() {
    let unwritten = Membership::epoch_one(NAMES.map(node).to_vec()).unwrap();
    let real = RealNode::start_on(tempfile::tempdir().unwrap(), unwritten, NodeOptions::default()).await;
    let is_shard_listing = |request: &Request| matches!(request, Request::Shards);
    let on_new_disk = PeerScript { is_new: true, ..PeerScript::default() };
    // b delays its answer. Meanwhile c connects, and fails every call. The cluster must not be founded until c answers too.
    let b = ScriptedPeer::join_as(&real, B, PeerScript { is_slow: true, ..on_new_disk.clone() }).await;
    wait_until("b is asked", async || b.behavior.count_requests(is_shard_listing) > 0).await;
    let c = ScriptedPeer::join_as(&real, C, PeerScript { fails_calls: true, ..on_new_disk }).await;
    real.node.wait_for_status("connected to both peers", |status| status.peers.iter().all(|peer| peer.live)).await;
    b.behavior.is_slow.store(false, Ordering::SeqCst);
    let mut membership = real.node.replicator.membership();
    wait_until("c is asked again and again", async || {
        c.behavior.count_requests(is_shard_listing) > 3 || membership.borrow().is_written()
    })
    .await;
    assert!(!membership.borrow().is_written());
    c.behavior.fails_calls.store(false, Ordering::SeqCst);
    tokio::time::timeout(TEST_TIMEOUT, membership.wait_for(Membership::is_written)).await.unwrap().unwrap();
}

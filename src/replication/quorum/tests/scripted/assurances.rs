//! Tests of the guarantees that other nodes rely on: that a node's votes are *settled* (their outcome is committed), that the GC floor (the
//! ballot up to which tombstones are dropped) may be raised, and that a copy is complete.
//!
//! One real node, `a`, talks to the scripted peers `b` and `c`; their indexes are 0, 1 and 2. `first()` is the configuration of epoch 1.
//! `second()` is epoch 2, which adds a voter and is *joint*: both the old and the new voters count. An *open* vote is an undecided one.
//!
//! The requests that these tests use:
//!
//! - `Inherited`: a new voter asks an old one to settle its votes of earlier epochs, and to report its ceiling, the bound on all its votes.
//! - `Scanned`: with which voters has the node finished that, and compared rows, in this epoch?
//! - `Refuse`, `Old`, `Forget`: the three steps of garbage collection. Refuse ballots up to a floor, report a digest of the rows up to it,
//!   and drop the tombstones.
//!
//! `b.asks` sends such a request to the real node, and returns its answers. `b.obtain_vote` leaves an open vote there. `b.behavior` records
//! what the real node has asked of `b`. Ballots are timestamps in nanoseconds, so `Ballot(n << 20)` is a very old one, ordered by `n`.

use super::*;
use crate::replication::register::Refusal;
use crate::replication::wire::Collection;

/// Regression: an old voter reported its votes as settled while one was still undecided, so a change of voters ended without that record.
#[tokio::test(start_paused = true)]
async fn an_old_voter_confirms_its_votes_only_once_they_are_settled() {
    // The open vote is either cast in epoch 1 while the node runs, or found in its journal when it starts in epoch 2.
    for is_restarted in [false, true] {
        let mut open = record(Ballot(2 << 20), "open");
        let entries = vec![Entry::Ceiling(open.ballot), Entry::Accepted(at("k"), open.clone())];
        let real =
            if is_restarted { RealNode::start(second(), entries) } else { RealNode::start(first(), Vec::new()) }.await;
        let mut b = ScriptedPeer::join(&real, 1).await;
        let inherited = |epoch| Request::Inherited { epoch, slot: 0 };
        if !is_restarted {
            open = b.obtain_vote("k", "open").await;
            // The node refuses the request until it has installed the joint epoch.
            assert!(b.asks(inherited(1)).await.is_err() && b.asks(inherited(2)).await.is_err(), "it is not there yet");
            b.install_config(&real, &second()).await;
        }
        // An older chosen record of the key does not settle the vote.
        b.sends(at("k"), Body::Chosen { record: record(Ballot(1 << 20), "older") });
        until("the older one is here", async || real.node.stored("k").await.is_some()).await;
        b.let_node_run().await;
        let is_chosen = AtomicBool::new(false);
        // The node lists itself (index 0) as done only once its own votes are settled.
        let has_compared_with_itself = async || {
            let answers = b.asks(Request::Scanned).await.unwrap();
            matches!(&answers[..], [Answer::Scanned(2, with)] if with.contains(&0))
        };
        let settles = async {
            b.let_node_run().await;
            assert!(!has_compared_with_itself().await, "its own votes are open; restarted: {is_restarted}");
            is_chosen.store(true, Ordering::SeqCst);
            b.sends(at("k"), Body::Commit { ballot: open.ballot });
            until("it has compared with itself", has_compared_with_itself).await;
        };
        let asks = async {
            let answers = b.asks(inherited(2)).await.unwrap();
            assert!(is_chosen.load(Ordering::SeqCst), "it vouched for what was open; restarted: {is_restarted}");
            assert!(matches!(answers[..], [Answer::Ceiling(ceiling)] if ceiling >= open.ballot), "{answers:?}");
        };
        // The request is made at once, but must not be answered before the commit.
        tokio::join!(asks, settles);
    }
}

/// Regression: a vote of the old epoch that nobody else knew of was above what the new voters had chosen since, and undid it.
#[tokio::test(start_paused = true)]
async fn a_new_voter_outbids_what_the_old_ones_may_have_voted_for() {
    let [old, again] = [1, 2].map(|n| Ballot(n << 20));
    let real = RealNode::start(second(), vec![Entry::Chosen(at("k"), record(old, "v"))]).await;
    let ceiling = Ballot(now() + 5_000_000_000);
    // b has the same version of `k`, but voted for again at a higher ballot, and a ceiling that is 5 s ahead.
    let raised = Record { ballot: again, ..record(old, "v") };
    let mut b = ScriptedPeer::join_as(
        &real,
        1,
        PeerScript { ceiling, rows: vec![(key("k"), raised)], ..PeerScript::default() },
    )
    .await;
    // c reports a ceiling years ahead. The node must not adopt it, or it would refuse every ballot until then.
    let far = PeerScript { ceiling: Ballot(i64::MAX / 2), ..PeerScript::default() };
    let c = ScriptedPeer::join_as(&real, 2, far).await;
    let compared = async || match &b.asks(Request::Scanned).await.unwrap()[..] {
        [Answer::Scanned(2, with)] => with.clone(),
        other => panic!("{other:?}"),
    };
    until("compared with b", async || compared().await.contains(&1)).await;
    let is_inherited = |request: &Request| matches!(request, Request::Inherited { .. });
    // The comparison with c is retried, and never counts as done.
    until("c was asked twice over", async || c.behavior.count_requests(is_inherited) > 2).await;
    assert!(!compared().await.contains(&2));
    assert_eq!(real.node.stored("k").await.unwrap().ballot, again, "the same version, voted for again");
    {
        // The node must have b settle its votes before it asks for the rows that were voted for again (`Raised`), or it could miss some.
        let asked = b.behavior.asked.lock();
        let fetches = asked.iter().position(|request| matches!(request, Request::Raised(_)));
        assert!(asked.iter().position(is_inherited) < fetches, "what is settled first is among the rows");
    }
    // The node has adopted b's ceiling: it refuses ballots below it, and promises those above.
    b.prepares("below");
    assert!(matches!(b.next_answer().await.1, Body::Refused { why: Refusal::Outbid, .. }));
    b.sends(at("above"), Body::Prepare { ballot: Ballot::at(ceiling.0 + 1_000_000_000, b.slot), holds: None });
    assert!(matches!(b.next_answer().await.1, Body::Promised { .. }));
}

/// Regression: the new voters decided alone before they knew what the old ones had chosen.
#[tokio::test(start_paused = true)]
async fn a_change_is_not_ended_before_the_new_voters_have_compared() {
    let real = RealNode::start(second(), Vec::new()).await;
    let mut b = ScriptedPeer::join(&real, 1).await;
    let _c = ScriptedPeer::join(&real, 2).await;
    // The node keeps asking b for its progress, and b always answers that it has compared with nobody.
    let is_asked = || b.behavior.count_requests(|request| matches!(request, Request::Scanned));
    until("b is asked how far it is, and says that it has compared with nobody", async || is_asked() > 3).await;
    b.prepares("k");
    // Ending the change would begin with a round on the configuration. So b must hear the answer about `k`, and no request before it.
    let first = |said: &Message| {
        let asks = matches!(said.body, Body::Read { .. } | Body::Prepare { .. } | Body::Accept { .. });
        (asks || said.address == at("k")).then(|| said.address.clone())
    };
    assert_eq!(b.receive("anything", first).await, at("k"));
}

/// Regression: tombstones were collected although one replica had missed a deletion, or a local write that was still in the outbox was
/// taken for older than the floor.
#[tokio::test(start_paused = true)]
async fn a_gc_floor_is_raised_only_after_older_ballots_are_refused_and_settled() {
    let real = RealNode::start(first(), vec![Entry::Chosen(at("old"), record(Ballot(1 << 20), "v"))]).await;
    let mut b = ScriptedPeer::join(&real, 1).await;
    let collection = |floor, epoch| Collection { shard: shard(), floor, epoch };
    // `overwritten()` rounds a ballot to the form that a floor has. A floor of another epoch, or in the future, is rejected.
    let to_come = Ballot(now() + 60_000_000_000).overwritten();
    assert!(b.asks(Request::Refuse(collection(Ballot(9).overwritten(), 2))).await.is_err(), "another epoch");
    assert!(b.asks(Request::Refuse(collection(to_come, 1))).await.is_err(), "nobody could write until then");
    let open = b.obtain_vote("k", "v").await;
    // Put the floor just above the open vote. The later steps fail as long as `Refuse` has not succeeded.
    let floor = Ballot(open.ballot.0 + 4096).overwritten();
    until("that is past", async || now() > floor.nanos()).await;
    let old = |epoch| b.asks(Request::Old(collection(floor, epoch), Ballot::ZERO));
    let forget = |disk| b.asks(Request::Forget(collection(floor, 1), StorageId(disk)));
    assert!(old(1).await.is_err() && forget(1).await.is_err(), "it has refused nothing");

    let is_chosen = AtomicBool::new(false);
    let refuses = async {
        b.asks(Request::Refuse(collection(floor, 1))).await.unwrap();
        assert!(is_chosen.load(Ordering::SeqCst), "something up to the floor was open");
    };
    let settles = async {
        b.let_node_run().await;
        assert!(old(1).await.is_err() && forget(1).await.is_err(), "something is open");
        is_chosen.store(true, Ordering::SeqCst);
        b.sends(at("k"), Body::Commit { ballot: open.ballot });
    };
    // `Refuse` is answered only after the open vote is committed.
    tokio::join!(refuses, settles);
    // The later steps must name this node's disk (id 1) and epoch. Then they raise the floor.
    assert!(forget(8).await.is_err(), "that was another disk");
    assert!(old(2).await.is_err(), "that was another epoch");
    let own = real.node.open().await;
    assert_eq!(own.gc_floor(), Ballot::ZERO);
    old(1).await.unwrap();
    forget(1).await.unwrap();
    assert_eq!(own.gc_floor(), floor);

    // A local write that waits in the outbox is unknown to the peers, so no floor may pass it.
    own.write_local(&key("own"), put("v"), None).await.unwrap();
    let later = Ballot(now()).overwritten();
    until("later", async || now() > later.nanos()).await;
    assert!(b.asks(Request::Refuse(collection(later, 1))).await.is_err(), "a local write waits");
}

/// Regression: a node adopted a peer's floor while its own votes below that floor were undecided, so a missing row did not yet mean
/// "deleted".
#[tokio::test(start_paused = true)]
async fn a_floor_is_adopted_once_the_votes_below_it_are_settled() {
    let [open, newer] = [(1, "open"), (3, "newer")].map(|(n, value)| record(Ballot(n << 20), value));
    let floor = Ballot(2 << 20).overwritten();
    let real = RealNode::start(first(), vec![Entry::Accepted(at("k"), open.clone())]).await;
    // b's GC floor is above the node's open vote. The node fetches b's newer row, but adopts the floor only after that vote is committed.
    let role = PeerScript { floor, rows: vec![(key("newer"), newer)], ..PeerScript::default() };
    let b = ScriptedPeer::join_as(&real, 1, role).await;
    until("what is newer there is here", async || real.node.stored("newer").await.is_some()).await;
    for _ in 0..20 {
        b.let_node_run().await;
    }
    let own = real.node.open().await;
    assert_eq!(own.gc_floor(), Ballot::ZERO);
    b.sends(at("k"), Body::Commit { ballot: open.ballot });
    until("it is adopted", async || own.gc_floor() == floor).await;
}

/// Regression: a deletion that one replica had not heard of was forgotten by all, and brought back by that one.
#[tokio::test(start_paused = true)]
async fn tombstones_are_not_collected_while_a_replica_differs() {
    // Find a shard whose garbage collection the real node coordinates. It has a tombstone there that b and c lack.
    let is_coordinated_here =
        |of: &ShardId| first().home(of, &key("tombstones"), |_| true).is_some_and(|home| home.replica() == 0);
    let mine = (0..).map(|n| ShardId::parse("acme", &format!("s{n}")).unwrap()).find(is_coordinated_here).unwrap();
    let deleted = Record { op: Op::Del, ..record(Ballot(1 << 20), "") };
    let deleted = Entry::Chosen(Address { shard: mine, key: key("k") }, deleted);
    let opts = NodeOptions { grace: Duration::from_millis(200), ..NodeOptions::default() };
    let real = RealNode::start_as(first(), vec![deleted], PeerMemory::default(), opts).await;
    let b = ScriptedPeer::join(&real, 1).await;
    let _c = ScriptedPeer::join(&real, 2).await;
    // The node keeps asking b for its digest, which differs from its own. So it must never tell b to drop tombstones.
    let looks = |request: &Request| matches!(request, Request::Old(..));
    let forgets = |request: &Request| matches!(request, Request::Forget(..));
    until("b was looked at again and again", async || {
        b.behavior.count_requests(looks) > 3 || b.behavior.count_requests(forgets) > 0
    })
    .await;
    assert_eq!(b.behavior.count_requests(forgets), 0, "b has not heard of it");
}

/// Regression: a node copied a shard without a record that it had accepted itself, and that another node had already acknowledged to a
/// client.
#[tokio::test(start_paused = true)]
async fn catching_up_waits_for_this_nodes_own_undecided_votes() {
    let real = RealNode::start(first(), Vec::new()).await;
    let mut b = ScriptedPeer::join(&real, 1).await;
    real.node.wait_reachable(2).await;
    let open = b.obtain_vote("k", "v").await;
    // The catch-up starts while the vote is open. It must end only after the commit, and so with the record in the store.
    let levels = async {
        real.node.replicator.catch_up(&shard()).await.unwrap();
        assert_eq!(real.node.stored("k").await.map(|row| row.upd), Some(open.upd));
        assert!(b.behavior.count_requests(|asked| matches!(asked, Request::Settle(_))) > 0, "b has settled, too");
    };
    let settles = async {
        b.let_node_run().await;
        b.sends(at("k"), Body::Commit { ballot: open.ballot });
    };
    tokio::join!(levels, settles);
}

/// Regression: a list of all shards lacked those that no node that was asked replicates.
#[tokio::test(start_paused = true)]
async fn listing_all_shards_needs_a_majority_of_every_shards_replicas() {
    let real = RealNode::start(first().with_replication_factor(Some(2)).unwrap(), Vec::new()).await;
    let _b = ScriptedPeer::join(&real, 1).await;
    real.node.wait_reachable(2).await;
    // With two replicas for each shard, a majority is both of them. So the list needs all three voters.
    let listed = real.node.replicator.shards().await;
    assert!(matches!(listed, Err(Rejection::NoQuorum(_))), "{listed:?}");
    let _c = ScriptedPeer::join(&real, 2).await;
    real.node.wait_reachable(3).await;
    real.node.replicator.shards().await.unwrap();
}

/// Regression: a shard counted as scrubbed although no peer had reported its rows, or while its set of replicas was changing.
#[tokio::test(start_paused = true)]
async fn a_scrub_without_a_majority_is_not_done() {
    let real = RealNode::start(first(), vec![Entry::Chosen(at("k"), record(Ballot(1 << 20), "v"))]).await;
    // Runs one scrub (a comparison of the rows with the other replicas), and returns whether it succeeded.
    let is_done = async || {
        let mut status = real.node.replicator.scrub_status();
        let before = *status.borrow_and_update();
        real.node.replicator.scrub(Some(shard())).unwrap();
        let is_over = |now: &ScrubStatus| !now.running && (now.failed, now.bytes) != (before.failed, before.bytes);
        let after = *tokio::time::timeout(TEST_TIMEOUT, status.wait_for(is_over)).await.unwrap().unwrap();
        after.failed == before.failed
    };
    assert!(!is_done().await, "nobody is there");
    let mut b = ScriptedPeer::join(&real, 1).await;
    real.node.wait_reachable(2).await;
    assert!(is_done().await);
    let _c = ScriptedPeer::join(&real, 2).await;
    real.node.wait_reachable(3).await;
    b.install_config(&real, &second()).await;
    assert!(!is_done().await, "a change is under way");
}

/// Regression: empty disks founded a new cluster although one of them had not been asked whether it knew the old one: it was unreachable,
/// or had connected while the others were being asked.
#[tokio::test(start_paused = true)]
async fn a_cluster_is_founded_only_after_every_voter_reports_no_configuration() {
    let epoch_one = Membership::epoch_one(NAMES.map(node).to_vec()).unwrap();
    let real = RealNode::start_on(tempfile::tempdir().unwrap(), epoch_one, NodeOptions::default()).await;
    let lists = |request: &Request| matches!(request, Request::Shards);
    let new = |is_mute, is_slow| PeerScript { is_new: true, is_mute, is_slow, ..PeerScript::default() };
    // b delays its answer. Meanwhile c connects, and fails every call. The cluster must not be founded until c answers too.
    let b = ScriptedPeer::join_as(&real, 1, new(false, true)).await;
    until("b is asked", async || b.behavior.count_requests(lists) > 0).await;
    let c = ScriptedPeer::join_as(&real, 2, new(true, false)).await;
    real.node.wait_for_status("all there", |status| status.peers.iter().all(|peer| peer.live)).await;
    b.behavior.is_slow.store(false, Ordering::SeqCst);
    let mut membership = real.node.replicator.membership();
    until("c is asked again and again", async || {
        c.behavior.count_requests(lists) > 3 || membership.borrow().is_written()
    })
    .await;
    assert!(!membership.borrow().is_written());
    c.behavior.is_mute.store(false, Ordering::SeqCst);
    tokio::time::timeout(TEST_TIMEOUT, membership.wait_for(Membership::is_written)).await.unwrap().unwrap();
}

//! Tests that a node hears from enough peers, and settles its own votes, before it counts a catch-up, a listing of shards, a scrub or the
//! founding of a cluster as done.
//!
//! One real node, `a`, talks to the scripted peers `b` and `c` (`mod.rs`).
//! `b.obtain_vote` leaves an undecided vote on the real node. `b.behavior` records what the real node has requested of `b`.

use super::*;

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
            b.behavior.count_requests(|request| matches!(request, PeerMessage::Settle(_))) > 0,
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
        let is_over = |current: &ScrubStatus| {
            !current.running && (current.failed, current.bytes) != (before.failed, before.bytes)
        };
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
    let from_settings = Membership::epoch_one(NAMES.map(node).to_vec()).unwrap();
    let real = RealNode::start_on(tempfile::tempdir().unwrap(), from_settings, NodeOptions::default()).await;
    // The configuration is a row of a system shard. So the node asks a peer for it by fetching that shard, which begins with a listing.
    let is_shard_listing = |request: &PeerMessage| matches!(request, PeerMessage::ListShards);
    let on_new_disk = PeerScript { is_new: true, ..PeerScript::default() };
    // b delays its answer. Meanwhile c connects, and fails every call. The cluster must not be founded until c answers too.
    let b = ScriptedPeer::join_as(&real, B, PeerScript { is_slow: true, ..on_new_disk.clone() }).await;
    wait_until("b is asked", async || b.behavior.count_requests(is_shard_listing) > 0).await;
    let c = ScriptedPeer::join_as(&real, C, PeerScript { fails_calls: true, ..on_new_disk }).await;
    real.node.wait_for_status("connected to both peers", |status| status.peers.iter().all(|peer| peer.live)).await;
    b.behavior.is_slow.store(false, Ordering::SeqCst);
    let mut membership = real.node.replicator.membership();
    wait_until("c is asked again and again", async || {
        c.behavior.count_requests(is_shard_listing) > 3 || membership.borrow().is_stored()
    })
    .await;
    assert!(!membership.borrow().is_stored(), "no configuration may be stored before c has answered");
    c.behavior.fails_calls.store(false, Ordering::SeqCst);
    tokio::time::timeout(TEST_TIMEOUT, membership.wait_for(Membership::is_stored)).await.unwrap().unwrap();
}

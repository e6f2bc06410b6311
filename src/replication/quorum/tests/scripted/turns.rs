//! Tests of the order in which a node's comparisons of one shard read all its keys (rule 24 of docs/protocol.md).
//!
//! A scripted peer remembers no changes, so the real node has to list its keys to find a row.

use super::*;

/// Connects a peer that has this row, and waits until the real node has asked for its keys. It never sends them.
async fn join_and_stall_listing(real: &RealNode, n: usize, name: &str) -> ScriptedPeer {
    let rows = vec![(key(name), record(old_ballot(1), "v"))];
    let peer = ScriptedPeer::join_as(real, n, PeerScript { rows, is_slow: true, ..PeerScript::default() }).await;
    peer.behavior.stalls_listings.store(true, Ordering::SeqCst);
    peer.behavior.is_slow.store(false, Ordering::SeqCst);
    let is_listing = |request: &PeerMessage| matches!(request, PeerMessage::ListVersions(..));
    wait_until("it is asked for its keys", async || peer.behavior.count_requests(is_listing) > 0).await;
    peer
}

/// Regression: the comparison with a sound voter waited twice for 30 s, and then went on beside the stalled one.
#[tokio::test(start_paused = true)]
async fn a_stalled_listing_gives_way_to_a_comparison_with_another_voter() {
    let real = RealNode::start(epoch_one(), Vec::new()).await;
    let _c = join_and_stall_listing(&real, C, "k").await;
    let script = PeerScript { rows: vec![(key("k"), record(old_ballot(1), "v"))], ..PeerScript::default() };
    let _b = ScriptedPeer::join_as(&real, B, script).await;
    assert!(tokio::time::timeout(Duration::from_secs(10), real.node.wait_ready()).await.is_ok());
    assert!(real.node.stored("k").await.is_some());
}

/// Regression: a client's list waited for a listing that a node which had caught up ran in the background.
#[tokio::test(start_paused = true)]
async fn a_clients_list_does_not_wait_for_a_listing_in_the_background() {
    let real = RealNode::start(epoch_one(), Vec::new()).await;
    let b = ScriptedPeer::join(&real, B).await;
    real.node.wait_ready().await;
    let _c = join_and_stall_listing(&real, C, "k").await;
    // A row that `b` lacks, and that the change log does not explain. So the client needs a listing too.
    real.node.store.on_commit(&frame("here", Op::Put("v".into()), old_ballot(1)));
    let copy = real.node.open_shard().await;
    drop((copy.begin_loading(), real.node.store.on_commit(&frame("too", Op::Put("v".into()), old_ballot(1)))));
    copy.mark_snapshot_synced();
    let caught_up = tokio::time::timeout(AT_ONCE, real.node.replicator.catch_up(&shard())).await;
    assert_eq!(caught_up, Ok(Ok(())));
    assert!(b.behavior.count_requests(|request| matches!(request, PeerMessage::ListVersions(..))) > 0);
}

#[tokio::test(start_paused = true)]
async fn a_peer_that_is_left_alone_in_one_shard_is_still_compared_in_the_next() {
    let earlier = Address { shard: ShardId::parse("acme", "earlier").unwrap(), key: key("k") };
    let real = RealNode::start(epoch_one(), vec![Entry::Chosen(earlier.clone(), record(old_ballot(1), "v"))]).await;
    let _b = ScriptedPeer::join(&real, B).await;
    real.node.wait_ready().await;
    let rows = vec![(key("k"), record(old_ballot(1), "v"))];
    let script = PeerScript { rows, behind_in: Some(earlier.shard), ..PeerScript::default() };
    let _c = ScriptedPeer::join_as(&real, C, script).await;
    real.node.wait_for_value("k", "v").await;
}

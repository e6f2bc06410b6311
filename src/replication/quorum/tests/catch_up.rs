//! Tests of catching a copy up with every acknowledged write: what this node has missed is fetched first.
//!
//! Nodes 0, 1 and 2 are the voters a, b and c. `update_ok` runs an update through a quorum, and `read_local` is a local read.
//! `network_model` holds the limits on a's messages.

use std::sync::atomic::AtomicI32;

use super::*;

/// Limits how many more protocol messages from `a` reach each peer. A negative number means no limit.
#[derive(Debug)]
struct MessageLimit {
    to_b: AtomicI32,
    to_c: AtomicI32,
}

impl NetworkModel for MessageLimit {
    fn message(&self, from: &NodeId, to: &NodeId, lane: Lane, _: usize) -> MessageOutcome {
        let left = if to.as_str() == "b" { &self.to_b } else { &self.to_c };
        if lane != Lane::Protocol || from.as_str() != "a" || left.load(Ordering::Relaxed) < 0 {
            return MessageOutcome::Arrives(Duration::ZERO);
        }
        let passes = left.fetch_update(Ordering::Relaxed, Ordering::Relaxed, |left| Some((left - 1).max(0)));
        if passes.is_ok_and(|left| left > 0) { MessageOutcome::Arrives(Duration::ZERO) } else { MessageOutcome::Lost }
    }
}

/// A cluster whose messages from `a` can be limited, and the limits, which are off at first.
async fn limited_cluster() -> (Cluster, Arc<MessageLimit>) {
    let network_model = Arc::new(MessageLimit { to_b: AtomicI32::new(-1), to_c: AtomicI32::new(-1) });
    let cluster = Cluster::start_on(Network::with_model(network_model.clone())).await;
    cluster.put_everywhere("before", "v").await;
    (cluster, network_model)
}

/// c gets none of a's protocol messages, so it misses two writes. Catching up brings both, even in a shard that c has never seen.
#[tokio::test(start_paused = true)]
async fn catching_up_fetches_rows_that_peers_have_committed() {
    let (cluster, network_model) = limited_cluster().await;
    network_model.to_c.store(0, Ordering::Relaxed);
    cluster.nodes[0].update_ok("k", put("v")).await;
    let elsewhere = ShardId::parse("acme", "elsewhere").unwrap();
    let proposal = Proposal { shard: elsewhere.clone(), key: key("k"), update: put("v"), timeout: None };
    assert!(matches!(cluster.nodes[0].replicator.propose(proposal).await, Decision::Accept(_)));
    let lagging = &cluster.nodes[2];
    assert_eq!(lagging.read_local("k").await, None, "the write must not have reached this node yet");
    lagging.replicator.catch_up(&shard()).await.unwrap();
    assert!(lagging.read_local("k").await.is_some());
    assert!(lagging.replicator.shards().await.unwrap().contains(&elsewhere));
    lagging.replicator.catch_up(&elsewhere).await.unwrap();
    let open = lagging.store.get(&elsewhere).await.unwrap();
    assert!(open.read(&key("k")).unwrap().is_some());
}

/// b has accepted a record but never learns that it was chosen, and its proposer a is gone. c must still get it by catching up.
#[tokio::test(start_paused = true)]
async fn catching_up_fetches_a_record_that_a_peer_had_only_accepted() {
    let (cluster, network_model) = limited_cluster().await;
    network_model.to_c.store(0, Ordering::Relaxed);
    // b gets the Prepare and the Accept, but not the Commit.
    network_model.to_b.store(2, Ordering::Relaxed);
    cluster.nodes[0].update_ok("k", put("v")).await;
    cluster.isolate(0);
    let (holder, lagging) = (&cluster.nodes[1], &cluster.nodes[2]);
    assert!(holder.read_local("k").await.is_none() && lagging.read_local("k").await.is_none());
    lagging.wait_reachable(2).await;
    lagging.replicator.catch_up(&shard()).await.unwrap();
    assert!(lagging.read_local("k").await.is_some());
    // Without a majority, catching up is refused.
    cluster.isolate(1);
    lagging.wait_reachable(1).await;
    assert!(matches!(lagging.replicator.catch_up(&shard()).await, Err(Rejection::NoQuorum(_))));
}

//! Tests of local reads and readiness on a node that has just got its vote, its copies or a new disk. Until it has compared its rows with
//! its peers, such a node must neither report ready nor answer local reads from its own, possibly empty, files.
//!
//! `cluster.wipe(n)` restarts node `n` on an empty disk. The cluster then replaces the lost disk in two steps: epoch 2 is *joint* (the old
//! and the new voters both count), and in epoch 3 the change is complete. `has_copy` says whether one shard can be read locally without
//! fetching it first, and `holds_every_shard` says so of all shards.
//!
//! Nodes 0, 1, 2 … are named a, b, c …. The first argument of `wait_until` and `wait_for_status` only labels the wait.

use std::collections::BTreeSet;

use parking_lot::Mutex;

use super::changes::add;
use super::placement::{FIVE, opts};
use super::*;
use crate::transport::memory::TrafficKind;

/// How many times a test checks that a state does not change.
const CHECKS: usize = 30;
const CHECK_EVERY: Duration = Duration::from_millis(20);

/// A network that keeps the named nodes from catching up: it garbles their requests to compare rows, and passes all else.
#[derive(Debug, Default)]
struct CatchUpBlocker(Mutex<BTreeSet<NodeId>>);

impl CatchUpBlocker {
    /// Replaces the set of nodes that cannot compare rows.
    fn block_only(&self, names: &[&str]) {
        *self.0.lock() = names.iter().map(|name| node(name)).collect();
    }
}

impl NetworkModel for CatchUpBlocker {
    fn said(&self, sender: &NodeId, kind: TrafficKind, bytes: Bytes) -> Bytes {
        let is_comparison = |bytes: &Bytes| {
            matches!(
                decode_call(bytes),
                Some(PeerMessage::ListShards | PeerMessage::Digest(_) | PeerMessage::Settle(_))
            )
        };
        let is_blocked = kind == TrafficKind::Request && self.0.lock().contains(sender) && is_comparison(&bytes);
        // The receiver cannot decode this, and answers with an error.
        if is_blocked { Bytes::from_static(b"?") } else { bytes }
    }
}

/// Starts three nodes that all have the key `k`. Also returns the blocker of their network, which blocks no node yet.
async fn start_three_with_key() -> (Cluster, Arc<CatchUpBlocker>) {
    let blocker = Arc::<CatchUpBlocker>::default();
    let cluster = Cluster::start_on(Network::with_model(blocker.clone())).await;
    cluster.put_everywhere("k", "v").await;
    (cluster, blocker)
}

/// Regression: a restarted new voter read "not found", because the fact that it was still waiting for its rows was kept only in memory.
#[tokio::test(start_paused = true)]
async fn a_new_voter_waits_for_its_rows_after_a_restart_too() {
    let (mut cluster, blocker) = start_three_with_key().await;
    blocker.block_only(&["c"]);
    cluster.wipe(2).await;
    for restarts in 0..3 {
        let new_voter = &cluster.nodes[2];
        new_voter.wait_for_config(|membership| membership.epoch() == 3 && !membership.is_joint()).await;
        new_voter.wait_reachable(3).await;
        assert!(
            !new_voter.replicator.has_copy(&shard()) && !new_voter.replicator.holds_every_shard(),
            "after {restarts} restarts"
        );
        assert!(new_voter.replicator.status().ready().is_err(), "after {restarts} restarts");
        // This keeps the node unhealthy, so that no operator takes the next disk.
        new_voter
            .wait_for_status("copying", |status| status.not_replaced.as_ref().is_some_and(|why| why.contains("copies")))
            .await;
        cluster.restart(2).await;
    }
    blocker.block_only(&[]);
    cluster.nodes[2].wait_ready().await;
    assert_eq!(cluster.nodes[2].read_local("k").await.unwrap().value, Value::from("v"));
}

/// Regression: an empty disk under a voter's name that was started twice before it heard of the others read "not found".
#[tokio::test(start_paused = true)]
async fn an_empty_disk_waits_for_the_others_however_often_it_is_started() {
    let (mut cluster, _) = start_three_with_key().await;
    cluster.isolate(2);
    cluster.wipe(2).await;
    for restarts in 0..3 {
        assert!(!cluster.nodes[2].replicator.has_copy(&shard()), "after {restarts} restarts");
        cluster.restart(2).await;
    }
    cluster.rejoin(2);
    cluster.nodes[2].wait_ready().await;
    cluster.nodes[2].wait_for_value("k", "v").await;
}

/// A caught-up node keeps serving local reads without its peers, whatever changed before its restart.
#[tokio::test(start_paused = true)]
async fn a_caught_up_voter_serves_local_reads_after_a_restart_without_peers() {
    let (mut cluster, _) = start_three_with_key().await;
    cluster.isolate(2);
    cluster.restart(2).await;
    assert!(cluster.nodes[2].replicator.holds_every_shard());
    assert_eq!(cluster.nodes[2].read_local("k").await.unwrap().value, Value::from("v"));
    cluster.rejoin(2);
    cluster.nodes[2].wait_ready().await;

    // Add a fourth voter. Node c gains no shards by this, so it stays caught up.
    let d = cluster.join("d", &NAMES).await;
    cluster.nodes[d].wait_until_member().await;
    cluster.nodes[0].replicator.change(add("d")).await.unwrap();
    cluster.nodes[2].wait_for_voters(&["a", "b", "c", "d"]).await;
    // The new voter d does gain shards, and catches up a moment later.
    let new_voter = &cluster.nodes[d];
    wait_until("caught up", async || new_voter.replicator.holds_every_shard()).await;
    // Both serve local reads when cut off from all peers, c even after another restart.
    for (n, name) in [(2, "c"), (d, "d")] {
        for other in NAMES.into_iter().chain(["d"]).filter(|other| *other != name) {
            cluster.cut(name, other);
        }
        if n == 2 {
            cluster.restart(2).await;
        }
        assert_eq!(cluster.nodes[n].read_local("k").await.unwrap().value, Value::from("v"), "{name}");
    }
}

/// Regression: a new disk that had compared rows with only one of five voters counted as caught up. It read "not found" for its
/// application's earlier write if that voter had missed it.
#[tokio::test(start_paused = true)]
async fn a_new_disk_is_caught_up_once_it_has_compared_with_a_majority() {
    let blocker = Arc::<CatchUpBlocker>::default();
    // Without a replication factor, all five voters replicate every shard. Node a is cut off, and misses the write.
    let mut cluster =
        Cluster::start_five(Network::with_model(blocker.clone()), NodeOptions { factor: None, ..opts() }).await;
    cluster.isolate(0);
    cluster.nodes[4].wait_reachable(4).await;
    cluster.nodes[4].update_ok("k", put("v")).await;
    for n in 1..5 {
        // Wait until each of the others has the row. A vote left undecided would be completed later, and bring the row to node a.
        cluster.nodes[n].wait_for_value("k", "v").await;
    }

    // Node a reconnects, but cannot compare rows, so it still lacks the write. Node e restarts on an empty disk, and reaches only a.
    blocker.block_only(&["a"]);
    cluster.rejoin(0);
    FIVE[1..4].iter().for_each(|other| cluster.cut("e", other));
    cluster.restart_on(4, Some(tempfile::tempdir().unwrap())).await;
    let replacement = &cluster.nodes[4];
    replacement.wait_for_epoch(3).await;
    let compared = |status: &QuorumStatus| status.peers.iter().filter(|peer| peer.caught_up).count() == 1;
    replacement.wait_for_status("compared with a", compared).await;
    for _ in 0..CHECKS {
        assert!(replacement.replicator.status().ready().is_err());
        assert!(!replacement.replicator.has_copy(&shard()) && !replacement.replicator.holds_every_shard());
        tokio::time::sleep(CHECK_EVERY).await;
    }
    assert_eq!(cluster.nodes[0].stored("k").await, None);

    cluster.rejoin(4);
    replacement.wait_ready().await;
    wait_until("caught up", async || replacement.replicator.holds_every_shard()).await;
    assert_eq!(replacement.read_local("k").await.unwrap().value, Value::from("v"));
}

/// Regression: a new voter reported ready as soon as it had its vote, because it had compared rows earlier. Its local reads still waited,
/// and so did the clients that sent it work.
#[tokio::test(start_paused = true)]
async fn a_new_voter_is_ready_when_its_reads_do_not_wait() {
    let (mut cluster, blocker) = start_three_with_key().await;
    // Nodes a and b cannot compare rows, so they cannot confirm that they have the old epoch's rows, and the epoch stays joint.
    blocker.block_only(&["a", "b"]);
    cluster.wipe(2).await;
    let new_voter = &cluster.nodes[2];
    new_voter.wait_for_config(|membership| membership.epoch() == 2).await;
    wait_until("caught up", async || !new_voter.replicator.copies.has_incomplete_shards()).await;
    // Node c has caught up once, in the joint epoch. Now let the change complete, and keep c from comparing again.
    blocker.block_only(&["c"]);
    new_voter.wait_for_config(|membership| membership.epoch() == 3).await;
    for _ in 0..CHECKS {
        assert!(new_voter.replicator.status().ready().is_err() && !new_voter.replicator.holds_every_shard());
        tokio::time::sleep(CHECK_EVERY).await;
    }
    blocker.block_only(&[]);
    new_voter.wait_ready().await;
    wait_until("no read waits", async || new_voter.replicator.holds_every_shard()).await;
    assert_eq!(new_voter.read_local("k").await.unwrap().value, Value::from("v"));
}

/// Regression: after a node started over with a new disk ID, it read its copy of another node's shard at once, although the old disk had
/// lost writes that its application had seen acknowledged.
#[tokio::test(start_paused = true)]
async fn a_copy_is_fetched_anew_on_another_disk() {
    let mut cluster = Cluster::start_five(Network::new(), opts()).await;
    let (replicas, others) = cluster.replicas_and_others();
    // Node `n` is no replica of the shard. It gets a copy by reading it.
    let n = others[0];
    cluster.nodes[replicas[0]].update_ok("k", put("old")).await;
    cluster.nodes[n].wait_for_value("k", "old").await;
    // Snapshot the data directory, in which the copy is marked as complete. Restoring it below simulates a disk that lost writes.
    let old_snapshot = tempfile::tempdir().unwrap();
    super::changes::copy(cluster.dirs[n].path(), old_snapshot.path());
    cluster.nodes[n].update_ok("k", put("new")).await;
    // There is no gossip here, so the others learn its journal position only when it reconnects.
    cluster.isolate(n);
    cluster.nodes[n].wait_reachable(1).await;
    cluster.rejoin(n);
    cluster.nodes[n].wait_reachable(5).await;
    // The peers notice that the disk went back, and the node is fenced. At its next start it takes a new disk ID.
    cluster.restart_on(n, Some(old_snapshot)).await;
    cluster.nodes[n].wait_fenced().await;

    cluster.isolate(n);
    cluster.restart_on(n, None).await;
    assert!(!cluster.nodes[n].replicator.has_copy(&shard()));
    cluster.rejoin(n);
    wait_until("the copy is fetched", async || cluster.nodes[n].replicator.fetch_copy(&shard()).await.is_ok()).await;
    assert_eq!(cluster.nodes[n].read_local("k").await.unwrap().value, Value::from("new"));
}

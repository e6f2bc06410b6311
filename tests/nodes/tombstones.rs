//! Three real processes that remember deletions for half a second: all forget them once all hold them, none before, and what
//! was deleted stays away over SIGKILL and restarts.

use std::time::{Duration, Instant};

use crate::common::{Cluster, Node, read_only, rows_of, start_all, until};
use crate::operator::{out, outrigger};

const GRACE: Duration = Duration::from_millis(500);
const KEYS: usize = 60;

async fn start() -> Cluster {
    Cluster::start_with(3, &format!("[store]\ntombstone_grace = \"{}ms\"\n", GRACE.as_millis())).await
}

fn remembered(node: &Node) -> i64 {
    let file = read_only(&node.data().join("_/default.db"));
    file.query_row("SELECT count(*) FROM tombstone", [], |row| row.get(0)).unwrap()
}

/// Waits until the first node has collected this many tombstones, and no node has any. A file also has none while they are on their way
/// to it, so that alone would prove nothing.
async fn collected_everywhere(cluster: &Cluster, tombstones: usize) {
    until("the first node has dropped the tombstones", async || {
        cluster.nodes[0].metric("outrigger_tombstones_dropped_total").await >= Some(tombstones as f64)
    })
    .await;
    for node in &cluster.nodes {
        until(&format!("{} has forgotten all deletions", node.name), async || {
            node.metric("outrigger_tombstones").await == Some(0.0)
                && node.metric("outrigger_tombstone_age_seconds").await == Some(0.0)
                && remembered(node) == 0
        })
        .await;
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long"]
async fn deletions_go_from_all_nodes_and_nothing_deleted_comes_back() {
    let mut cluster = start().await;
    let key = |n: usize| format!("k{n}");
    for n in 0..KEYS {
        cluster.nodes[n % 3].client().put(&key(n), "v").await.unwrap();
    }
    cluster.nodes[0].client().put("kept", "v").await.unwrap();
    for n in 0..KEYS {
        if n == KEYS / 2 {
            cluster.nodes[2].kill();
        }
        cluster.nodes[n % 2].client().del(&key(n)).await.unwrap();
    }
    cluster.nodes[2].start_ready().await;
    collected_everywhere(&cluster, KEYS).await;

    for victims in [0..1, 1..3, 0..3] {
        cluster.nodes[victims.clone()].iter_mut().for_each(Node::kill);
        start_all(&mut cluster.nodes[victims]).await;
        for n in 0..KEYS {
            let node = &cluster.nodes[n % 3];
            assert!(node.local_reader().get(&key(n)).await.unwrap().is_none(), "{}: {} is back", node.name, key(n));
            assert!(node.quorum_reader().get(&key(n)).await.unwrap().is_none(), "{}: {} is back", node.name, key(n));
        }
    }
    for node in &mut cluster.nodes {
        assert!(node.terminate().success(), "{}:\n{}", node.name, node.log());
        let rows = rows_of(&node.data().join("_/default.db"));
        assert_eq!(rows.iter().map(|(key, ..)| key.as_str()).collect::<Vec<_>>(), ["kept"], "{}", node.name);
    }
}

/// A node that holds rows, and is stopped for longer than a deletion would be remembered without it.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "long"]
async fn a_deletion_waits_for_a_node_that_is_stopped() {
    let mut cluster = start().await;
    cluster.nodes[0].client().put("k", "old").await.unwrap();
    for node in &cluster.nodes {
        until("it is everywhere", async || node.local_reader().get("k").await.unwrap().is_some()).await;
    }
    cluster.nodes[2].kill();
    cluster.nodes[0].client().del("k").await.unwrap();
    until("the deletion is counted", async || cluster.nodes[0].metric("outrigger_tombstones").await == Some(1.0)).await;
    let deleted = Instant::now();
    until("many times the grace has passed", async || {
        assert_eq!(remembered(&cluster.nodes[0]), 1, "forgotten while a node is stopped that holds the row");
        deleted.elapsed() > 10 * GRACE
    })
    .await;
    assert_eq!(cluster.nodes[0].metric("outrigger_tombstones").await, Some(1.0));
    assert_eq!(cluster.nodes[0].metric("outrigger_tombstones_dropped_total").await.unwrap_or(0.0), 0.0);
    cluster.nodes[2].start_ready().await;
    collected_everywhere(&cluster, 1).await;
    for node in &cluster.nodes {
        assert!(node.local_reader().get("k").await.unwrap().is_none(), "{}: it is back", node.name);
        assert!(node.quorum_reader().get("k").await.unwrap().is_none(), "{}: it is back", node.name);
    }
}

/// Nothing removed a shard: `drop` deletes what any node acknowledged, everywhere, and the deletions go as all others do.
#[tokio::test(flavor = "multi_thread")]
async fn a_dropped_shard_is_gone_from_all_nodes() {
    let cluster = start().await;
    let run = |arguments: &[&str]| outrigger(&cluster.nodes[1], arguments);
    for n in 0..KEYS {
        cluster.nodes[n % 3].client().put(&format!("k{n}"), "v").await.unwrap();
    }
    for refused in [vec!["drop", "--yes"], vec!["drop", "--ns", "default"]] {
        assert_eq!(run(&refused).status.code(), Some(2), "{refused:?}");
    }
    let dropped = run(&["drop", "--ns", "default", "--yes"]);
    assert_eq!(out(&dropped), format!("{KEYS} keys deleted\n"));
    for node in &cluster.nodes {
        until("it is on no list", async || node.client().shards(None).await.unwrap().is_empty()).await;
        assert!(node.client().copyable(None).await.unwrap().shards.is_empty(), "{} would back it up", node.name);
    }
    collected_everywhere(&cluster, KEYS).await;
}

//! What clients leave behind is deleted as fast as they make it.

use super::redis::Redis;
use crate::common::{Cluster, start_all, until};

/// The sweep removed one list in six, and the file grew without a bound.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "long"]
async fn deleted_large_collections_do_not_pile_up() {
    make_and_delete_lists(1).await;
}

/// Only replicas slowed their writers.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "long"]
async fn collections_that_an_observer_deletes_do_not_pile_up() {
    make_and_delete_lists(2).await;
}

/// A shard's writers were throttled only during its own time slice, and ran free during that of the other.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "long"]
async fn collections_of_several_shards_do_not_pile_up() {
    let cluster = Cluster::start(1).await;
    futures_util::future::join_all(["a", "b", "c"].map(|namespace| churn_lists(&cluster, namespace))).await;
}

/// On the last of so many nodes. The first one votes.
async fn make_and_delete_lists(nodes: usize) {
    let mut cluster = Cluster::prepare_voters(nodes, 1);
    start_all(&mut cluster.nodes).await;
    churn_lists(&cluster, "default").await;
}

async fn churn_lists(cluster: &Cluster, namespace: &str) {
    const ROUNDS_MIN: u64 = 30;
    let (node, elements) = (cluster.nodes.last().unwrap(), vec!["e".repeat(1_000); 18].join(" "));
    let (mut redis, keys) = (Redis::at(&node.socket()).await, (0..100).map(|n| format!("list{n}")).collect::<Vec<_>>());
    assert_eq!(redis.ask(&format!("AUTH _/{namespace} any")).await, ["OK"]);
    // The sweep begins within a second or two. A faster build writes more until then, so it has to go on for longer.
    let (mut rounds, mut unthrottled) = (0, 0);
    while rounds < ROUNDS_MIN.max(3 * unthrottled.min(ROUNDS_MIN)) {
        rounds += 1;
        unthrottled += u64::from(!node.has_counted("outrigger_throttled_writes_total").await);
        redis.all(keys.iter().map(|key| format!("RPUSH {key} {elements}"))).await;
        assert_eq!(redis.number(&format!("DEL {}", keys.join(" "))).await, 100);
    }
    let (written, kept) = (
        rounds * 100 * 18_000,
        std::fs::metadata(cluster.nodes[0].data().join(format!("_/{namespace}.db"))).unwrap().len(),
    );
    assert!(
        node.has_counted("outrigger_throttled_writes_total").await || kept < written / 4,
        "{kept} of {written} bytes"
    );
    assert!(kept < written * 2 / 3, "{kept} of {written} bytes");
}

/// Between its rests a node deleted a few hundred expired values a second, however many came.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "long"]
async fn expired_values_do_not_pile_up() {
    let cluster = Cluster::start(1).await;
    let (node, value) = (&cluster.nodes[0], "v".repeat(1_000));
    let (mut redis, mut written) = (Redis::at(&node.socket()).await, 0);
    let mut write = async |count: usize| {
        redis.all((written..written + count).map(|n| format!("SET k{n} {value} PX 1000"))).await;
        written += count;
        written as f64 - node.metric("outrigger_expired_values_total").await.unwrap_or(0.0)
    };
    for _ in 0..120 {
        write(500).await;
    }
    until("the backlog is worked off while more comes", async || write(10).await < 25_000.0).await;
}

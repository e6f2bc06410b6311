//! Tests that comparisons cost what has changed, and not the shard's size (rule 22 of docs/protocol.md).

use std::sync::atomic::AtomicBool;

use metrics_exporter_prometheus::{PrometheusBuilder, PrometheusRecorder};

use super::*;
use crate::telemetry::COMPARED_ROWS;

/// Enough rows that a list of one bucket's keys is ten times as long as its changes.
const ROWS: usize = 10_240;

/// The value of a counter that all nodes of the test share.
pub(super) fn counted(recorder: &PrometheusRecorder, name: &str) -> usize {
    let metrics = recorder.handle().render();
    metrics.lines().find_map(|line| line.strip_prefix(name)?.trim().parse().ok()).unwrap_or(0)
}

/// Commits rows of a long-past version to these nodes alone.
pub(super) fn commit_rows(nodes: &[Node], prefix: &str, count: usize) {
    for node in nodes {
        (0..count)
            .for_each(|n| node.store.on_commit(&frame(&format!("{prefix}{n}"), Op::Put("v".into()), Ballot(1 << 20))));
    }
}

/// Starts three voters that have `ROWS` rows, and have finished comparing them.
async fn filled(cluster: Cluster) -> Cluster {
    cluster.all_in_sync().await;
    commit_rows(&cluster.nodes, "old", ROWS);
    tokio::time::sleep(Duration::from_secs(2)).await;
    cluster.nodes[2].replicator.catch_up(&shard()).await.unwrap();
    cluster
}

#[tokio::test(start_paused = true)]
async fn a_current_copy_takes_one_round_trip_and_a_busy_one_lists_only_its_last_changes() {
    const ROUND_TRIP: Duration = Duration::from_millis(20);
    let recorder = PrometheusBuilder::new().build_recorder();
    let _recording = metrics::set_default_local_recorder(&recorder);
    let cluster = filled(Cluster::start_with_latency_ms(10).await).await;
    let (reader, id) = (&cluster.nodes[2], shard());
    let (began, listed) = (reader.clock.monotonic(), counted(&recorder, COMPARED_ROWS));
    futures_util::future::try_join_all((0..50).map(|_| reader.replicator.catch_up(&id))).await.unwrap();
    assert!(reader.clock.monotonic() - began < ROUND_TRIP * 3 / 2, "{:?}", reader.clock.monotonic() - began);
    assert_eq!(counted(&recorder, COMPARED_ROWS), listed);

    // Every node writes, so each has rows that the others lack yet.
    let is_over = AtomicBool::new(false);
    let writers = (0..60).map(async |writer| {
        tokio::time::sleep(Duration::from_millis(writer as u64)).await;
        for n in (0..).take_while(|_| !is_over.load(Ordering::Relaxed)) {
            cluster.nodes[writer % 3].update_ok(&format!("w{writer}-{}", n % 4), put("v")).await;
        }
    });
    let read = async {
        for n in 0..5 {
            cluster.nodes[0].update_ok(&format!("k{n}"), put("v")).await;
            let began = reader.clock.monotonic();
            reader.replicator.catch_up(&id).await.unwrap();
            assert!(reader.stored(&format!("k{n}")).await.is_some());
            // One to ask, one for the open votes, and one to fetch.
            assert!(reader.clock.monotonic() - began < ROUND_TRIP * 4);
        }
        is_over.store(true, Ordering::Relaxed);
    };
    tokio::join!(futures_util::future::join_all(writers), read);
    assert!(counted(&recorder, COMPARED_ROWS) - listed <= 5 * 2 * 256);
}

#[tokio::test(start_paused = true)]
async fn repair_after_a_restart_lists_what_was_missed_however_old_its_versions_are() {
    let recorder = PrometheusBuilder::new().build_recorder();
    let _recording = metrics::set_default_local_recorder(&recorder);
    let mut cluster = filled(Cluster::start().await).await;
    cluster.stop(2).await;
    commit_rows(&cluster.nodes[..2], "missed", 200);
    cluster.nodes[0].update_ok("old7", Update::del()).await;
    let listed = counted(&recorder, COMPARED_ROWS);
    cluster.start_node(2).await;
    cluster.nodes[2].wait_ready().await;
    cluster.all_in_sync().await;
    assert_eq!(cluster.nodes[2].root(), cluster.nodes[0].root());
    assert!(counted(&recorder, COMPARED_ROWS) - listed <= 3 * 256);
}

#[tokio::test(start_paused = true)]
async fn a_row_is_found_behind_many_changes_and_beyond_the_log() {
    let small_log =
        NodeOptions { memory: MemoryBounds { feed: 3 << 14, ..MemoryBounds::UNLIMITED }, ..NodeOptions::default() };
    for (opts, later_changes) in [(NodeOptions::default(), 5_000), (small_log, 300)] {
        let cluster = Cluster::start_unconnected(Network::new(), opts).await.connected().await;
        cluster.all_in_sync().await;
        commit_rows(&cluster.nodes[..2], "missed", 1);
        commit_rows(&cluster.nodes, "later", later_changes);
        cluster.nodes[2].replicator.catch_up(&shard()).await.unwrap();
        assert!(cluster.nodes[2].stored("missed0").await.is_some());
    }
}

#[tokio::test(start_paused = true)]
async fn rows_beyond_the_log_are_found_whether_or_not_all_keys_fit_into_memory() {
    let recorder = PrometheusBuilder::new().build_recorder();
    let _recording = metrics::set_default_local_recorder(&recorder);
    for (compared_versions, listings) in [(1 << 17, 2), (1 << 25, 1)] {
        let memory = MemoryBounds { feed: 3 << 14, compared_versions, ..MemoryBounds::UNLIMITED };
        let opts = NodeOptions { memory, ..NodeOptions::default() };
        let cluster = filled(Cluster::start_unconnected(Network::new(), opts).await.connected().await).await;
        for node in &cluster.nodes[..2] {
            node.store.on_commit(&frame("old7", Op::Del, Ballot(2 << 20)));
            node.store.on_commit(&frame("old8", Op::Put("new".into()), Ballot(2 << 20)));
        }
        commit_rows(&cluster.nodes[..2], "missed", 3_000);
        let listed = counted(&recorder, COMPARED_ROWS);
        cluster.nodes[2].replicator.catch_up(&shard()).await.unwrap();
        let (mine, theirs) = (cluster.nodes[2].open_shard().await, cluster.nodes[0].open_shard().await);
        assert_eq!(mine.digest().unwrap().summary(), theirs.digest().unwrap().summary());
        assert_eq!(mine.stats().unwrap().keys, ROWS as u64 + 2_999);
        assert_eq!((counted(&recorder, COMPARED_ROWS) - listed) / ROWS, listings);
    }
}

/// Regression: while a returning voter read all keys of one peer, both peers read all of its keys too.
#[tokio::test(start_paused = true)]
async fn only_the_node_that_is_behind_lists_all_keys() {
    let recorder = PrometheusBuilder::new().build_recorder();
    let _recording = metrics::set_default_local_recorder(&recorder);
    let mut cluster = filled(Cluster::start_with_latency_ms(400).await).await;
    cluster.stop(2).await;
    commit_rows(&cluster.nodes[..2], "missed", 3_000);
    for n in 0..2 {
        cluster.restart(n).await;
    }
    futures_util::future::join_all(cluster.nodes[..2].iter().map(Node::wait_ready)).await;
    let listed = counted(&recorder, COMPARED_ROWS);
    cluster.start_node(2).await;
    cluster.all_in_sync().await;
    assert_eq!(cluster.nodes[2].root(), cluster.nodes[0].root());
    assert_eq!((counted(&recorder, COMPARED_ROWS) - listed) / ROWS, 1);
}

/// Without gossip only the collection itself can bring the row, and digests of all old rows would never agree.
#[tokio::test(start_paused = true)]
async fn a_garbage_collection_exchanges_recent_changes_before_it_raises_the_floor() {
    let cluster = Cluster::start_with_grace(Duration::from_secs(1)).await;
    cluster.put_everywhere("k", "v").await;
    tokio::time::sleep(Duration::from_secs(2)).await;
    (0..3).for_each(|n| commit_rows(&cluster.nodes[n..=n], NAMES[n], 1));
    cluster.nodes[0].update_ok("k", Update::del()).await;
    for node in &cluster.nodes {
        wait_until("the tombstone is dropped", async || node.stored("k").await.is_none()).await;
        assert_eq!(node.open_shard().await.stats().unwrap().keys, 3);
    }
}

//! Tests that a new copy of a large shard comes as a snapshot, and not key by key through the journal.

use metrics_exporter_prometheus::PrometheusBuilder;

use super::recent_changes::counted;
use super::*;
use crate::telemetry::{COMPARED_BYTES, COMPARED_ROWS};
use crate::types::{Expiry, ValueType};

const ROWS: usize = 2_000;
const VALUE_BYTES: usize = 1_000;

/// Rows of every kind: tombstones, expiry times, types, and ballots above their versions.
fn rows() -> impl Iterator<Item = Frame> {
    (0..ROWS).map(|n| {
        let value = Value::from(vec![b'v'; VALUE_BYTES]);
        let op = match n % 10 {
            0 => Op::Del,
            1 => Op::Put(value.expiring(Some(Expiry(i64::MAX / 2)))),
            2 => Op::Put(value.with_type(ValueType::Hash)),
            _ => Op::Put(value),
        };
        Frame { ballot: Ballot((1 + n as i64 % 3) << 20), ..frame(&format!("k{n:04}"), op, Ballot(1 << 20)) }
    })
}

/// Three voters with these rows, and with so little memory that a snapshot has several ranges.
async fn filled_cluster() -> Cluster {
    let memory = MemoryBounds { overlay: 3 << 20, ..MemoryBounds::UNLIMITED };
    let network = Network::with_model(Arc::new(Latency(Duration::from_millis(5))));
    let cluster =
        Cluster::start_unconnected(network, NodeOptions { memory, ..NodeOptions::default() }).await.connected().await;
    tokio::time::sleep(Duration::from_secs(2)).await;
    for node in &cluster.nodes {
        rows().for_each(|row| node.store.on_commit(&row));
        node.store.sync_all().unwrap();
    }
    cluster
}

async fn assert_has_rows(node: &Node, changed: &[&str]) {
    for Frame { key, op, upd, ballot, .. } in rows().filter(|row| !changed.contains(&row.key.as_str())) {
        assert_eq!(node.stored(key.as_str()).await, Some(StoredRow { op, upd, ballot }), "{key}");
    }
    assert!(!node.open_shard().await.has_unsynced_snapshot() && node.replicator.snapshot_notes().is_empty());
}

#[tokio::test(start_paused = true)]
async fn a_new_disk_and_a_lost_file_get_each_row_once_and_compare_no_keys() {
    let recorder = PrometheusBuilder::new().build_recorder();
    let _recording = metrics::set_default_local_recorder(&recorder);
    let mut cluster = filled_cluster().await;
    cluster.wipe(2).await;
    cluster.nodes[2].wait_for_epoch(3).await;
    cluster.nodes[2].wait_ready().await;
    assert_has_rows(&cluster.nodes[2], &[]).await;

    cluster.restart_after(1, |dir| std::fs::remove_file(dir.join("acme/orders.db")).unwrap()).await;
    let node = &cluster.nodes[1];
    wait_until("the file is restored", async || node.store.shards_missing_rows().is_empty()).await;
    assert_has_rows(node, &[]).await;
    assert!(counted(&recorder, COMPARED_ROWS) < ROWS / 2, "{}", counted(&recorder, COMPARED_ROWS));
    assert!(counted(&recorder, COMPARED_BYTES) < ROWS * VALUE_BYTES * 5 / 2, "{}", counted(&recorder, COMPARED_BYTES));
}

#[tokio::test(start_paused = true)]
async fn a_snapshot_goes_on_from_another_replica_and_keeps_the_writes_meanwhile() {
    let recorder = PrometheusBuilder::new().build_recorder();
    let _recording = metrics::set_default_local_recorder(&recorder);
    let (cluster, dir) = (filled_cluster().await, tempfile::tempdir().unwrap());
    let observer = Node::start_as(&cluster.network, dir.path(), "d", cluster.opts).await;
    observer.dial(&cluster.nodes);
    observer.wait_ready().await;
    observer.wait_reachable(3).await;
    let interfere = async {
        wait_until("half has come", async || observer.stored("k1001").await.is_some()).await;
        assert!(observer.store.is_inconsistent(&shard()) && observer.stored("k1999").await.is_none());
        let notes = observer.replicator.snapshot_notes();
        let source = NAMES.iter().position(|name| notes[0].contains(&format!("from {name}:"))).unwrap();
        cluster.nodes[source].transport.close().await;
        tokio::join!(observer.update_ok("k1999", put("new")), observer.update_ok("k0003", Update::del()));
    };
    let (first_read, ()) = tokio::join!(observer.read_local("k1998"), interfere);
    assert!(first_read.is_some() && observer.read_local("k0003").await.is_none());
    assert_eq!(observer.read_local("k1999").await.unwrap().value, Value::from("new"));
    assert_has_rows(&observer, &["k0003", "k1999"]).await;
    assert!(counted(&recorder, COMPARED_BYTES) < ROWS * VALUE_BYTES * 5 / 4, "{}", counted(&recorder, COMPARED_BYTES));
    observer.store.wait_for_repair(&shard(), TEST_TIMEOUT).await.unwrap();
}

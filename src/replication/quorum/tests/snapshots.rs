//! Tests that a new copy of a large shard comes as a snapshot, and not key by key through the journal.

use futures_util::FutureExt as _;
use metrics_exporter_prometheus::PrometheusBuilder;

use super::recent_changes::counted;
use super::*;
use crate::clock::SteadyClock;
use crate::replication::quorum::catch_up::snapshot;
use crate::replication::quorum::handles::Handles;
use crate::replication::quorum::peer_client::PeerClient;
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

/// So little memory that a snapshot has several ranges.
const MEMORY: MemoryBounds = MemoryBounds { overlay: 3 << 20, ..MemoryBounds::UNLIMITED };

async fn filled_cluster() -> Cluster {
    filled_with(NodeOptions::default()).await
}

/// A cluster whose replicas have these rows.
async fn filled_with(opts: NodeOptions<'static>) -> Cluster {
    let opts = NodeOptions { memory: MEMORY, ..opts };
    let network = Network::with_model(Arc::new(Latency(Duration::from_millis(5))));
    let cluster = Cluster::start_unconnected(network, opts).await.connected().await;
    tokio::time::sleep(Duration::from_secs(2)).await;
    for node in cluster.replicas_and_others().0.into_iter().map(|n| &cluster.nodes[n]) {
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
    assert_eq!(node.open_shard().await.snapshot_position().unwrap(), None);
    assert!(!node.open_shard().await.lacks_expiry_index());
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

/// Copies the files of a running node, as `kill -9` would leave them.
fn copy_files(from: &Path, to: &Path) {
    std::fs::create_dir_all(to).unwrap();
    for entry in std::fs::read_dir(from).unwrap().map(Result::unwrap) {
        let (from, to) = (entry.path(), to.join(entry.file_name()));
        if from.is_dir() {
            copy_files(&from, &to);
        } else {
            std::fs::copy(from, to).unwrap();
        }
    }
}

/// Regression: a node that was killed in the second half of a snapshot fetched the rest key by key.
#[tokio::test(start_paused = true)]
async fn a_snapshot_goes_on_after_its_receiver_is_killed() {
    let recorder = PrometheusBuilder::new().build_recorder();
    let _recording = metrics::set_default_local_recorder(&recorder);
    let (mut cluster, killed) = (filled_cluster().await, tempfile::tempdir().unwrap());
    cluster.wipe(2).await;
    wait_until("most has come", async || cluster.nodes[2].stored("k1201").await.is_some()).await;
    cluster.nodes[2].transport.close().await;
    assert!(cluster.nodes[2].stored("k1999").await.is_none());
    copy_files(cluster.dirs[2].path(), killed.path());
    cluster.stop(2).await;
    cluster.dirs[2] = killed;
    let bytes_before = counted(&recorder, COMPARED_BYTES);
    cluster.start_node(2).await;
    cluster.nodes[2].wait_ready().await;
    assert_has_rows(&cluster.nodes[2], &[]).await;
    assert!(counted(&recorder, COMPARED_BYTES) - bytes_before < ROWS * VALUE_BYTES * 2 / 3);
    assert!(counted(&recorder, COMPARED_ROWS) < ROWS / 2, "{}", counted(&recorder, COMPARED_ROWS));
}

#[tokio::test(start_paused = true)]
async fn a_shard_migrates_as_a_snapshot() {
    let recorder = PrometheusBuilder::new().build_recorder();
    let _recording = metrics::set_default_local_recorder(&recorder);
    let cluster = filled_with(placement::opts()).await;
    let (_, others) = cluster.replicas_and_others();
    let to = others.iter().map(|n| node(placement::FIVE[*n])).collect();
    cluster.nodes[0].replicator.change(VoterChange::Move { shard: shard(), to }).await.unwrap();
    for node in others.iter().map(|n| &cluster.nodes[*n]) {
        node.wait_for_epoch(3).await;
        assert_has_rows(node, &[]).await;
        node.store.wait_for_repair(&shard(), TEST_TIMEOUT).await.unwrap();
    }
    assert!(counted(&recorder, COMPARED_ROWS) < ROWS / 2, "{}", counted(&recorder, COMPARED_ROWS));
    assert!(counted(&recorder, COMPARED_BYTES) < ROWS * VALUE_BYTES * 5 / 2, "{}", counted(&recorder, COMPARED_BYTES));
}

/// Regression: a voter waited a minute for its peer's snapshot, compared nothing else meanwhile, and then read all keys.
#[tokio::test(start_paused = true)]
async fn a_long_snapshot_holds_up_no_other_comparison() {
    let mut cluster = filled_cluster().await;
    let copy = cluster.nodes[2].open_shard().await;
    let loading = copy.begin_loading();
    let row = frame("new", Op::Put("v".into()), Ballot(1 << 20));
    cluster.nodes[2].store.on_commit(&row);
    cluster.nodes[2].store.on_commit(&Frame { shard: other_shard(), ..row });
    cluster.restart(0).await;
    tokio::time::sleep(Duration::from_secs(2)).await;
    assert!(cluster.nodes[0].store.get(&other_shard()).await.unwrap().stored(&key("new")).unwrap().is_some());
    tokio::time::sleep(Duration::from_secs(70)).await;
    assert!(cluster.nodes[0].stored("new").await.is_none());
    drop(loading);
    cluster.nodes[0].wait_for_value("new", "v").await;
}

/// Regression: a third of the expired keys were left to a replica that did not have them yet, until all writers were throttled.
#[tokio::test(start_paused = true)]
async fn values_expire_while_their_home_loads_a_snapshot() {
    let cluster = filled_cluster().await;
    let copy = cluster.nodes[2].open_shard().await;
    let _loading = copy.begin_loading();
    let loader = Arc::clone(&copy);
    crate::blocking::run(move || loader.flush_snapshot(None)).await.unwrap().unwrap();
    assert!(copy.lacks_expiry_index());
    let (node, names) = (&cluster.nodes[0], (0..30).map(|n| format!("brief {n}")));
    for name in names.clone() {
        node.update_ok(&name, Update::put(Value::from("v").expiring(Some(Expiry(node.store.time() + 300_000_000)))))
            .await;
    }
    for name in names {
        wait_until(&name, async || node.stored(&name).await.is_some_and(|row| row.op == Op::Del)).await;
    }
    assert!(copy.lacks_expiry_index());
}

/// Regression: the journal never had a snapshot's rows, yet a file that was deleted soon afterwards counted as one that never existed.
#[tokio::test(start_paused = true)]
async fn a_file_that_is_lost_just_after_its_snapshot_is_missed() {
    let (mut cluster, killed) = (filled_cluster().await, tempfile::tempdir().unwrap());
    cluster.wipe(2).await;
    cluster.nodes[2].wait_for_epoch(3).await;
    cluster.nodes[2].wait_ready().await;
    copy_files(cluster.dirs[2].path(), killed.path());
    cluster.stop(2).await;
    std::fs::remove_dir_all(killed.path().join("acme")).unwrap();
    cluster.dirs[2] = killed;
    cluster.start_node(2).await;
    assert_eq!(cluster.nodes[2].store.shards_missing_rows(), [shard()]);
}

/// Handles on the node's store and network, whose inputs go to the test.
fn handles_without_driver(node: &Node) -> (Handles, mpsc::Receiver<Input>) {
    let ((inputs, inbox), Node { store, replicator, transport, clock }) = (mpsc::channel(1), node);
    let steady = SteadyClock::new(clock.clone(), store.saved_clock_offset());
    let (handshake, membership) = (replicator.handshake.clone(), replicator.membership.borrow().clone());
    let (clocks, copy_limit) = ((clock.clone() as _, steady), CopyLimit::default());
    let senders = (inputs, replicator.first_copy_tx.clone());
    (Handles::new(clocks, handshake, store.clone(), transport.clone(), senders, membership, copy_limit), inbox)
}

/// Otherwise peers would compare rows with half a copy, and list all keys.
#[tokio::test(start_paused = true)]
async fn a_snapshot_is_under_way_while_the_fetch_that_takes_it_over_waits() {
    let (cluster, source) = (Cluster::start().await, node("b"));
    let copy = cluster.nodes[0].open_shard().await;
    drop(copy.begin_loading());
    let (handles, _inbox) = handles_without_driver(&cluster.nodes[0]);
    let peer = PeerClient::new(&source, &handles);
    let mut load = Box::pin(snapshot::load_if_due(&peer, &handles, &copy));
    assert!(load.as_mut().now_or_never().is_none() && copy.is_snapshot_under_way());
    drop(load);
    assert!(!copy.is_snapshot_under_way());
}

/// Regression: rows that a dropped fetch had left in the driver's inbox entered the copy after its sync, and counted as durable.
#[tokio::test(start_paused = true)]
async fn a_snapshot_is_synced_only_after_the_driver_has_taken_all_earlier_inputs() {
    let dir = tempfile::tempdir().unwrap();
    let node = Node::ready_alone(dir.path()).await;
    let copy = node.open_shard().await;
    drop(copy.begin_loading());
    let (handles, mut inbox) = handles_without_driver(&node);
    let mut sync = Box::pin(snapshot::sync(&handles, &copy));
    let done = tokio::select! {
        synced = &mut sync => panic!("it has not waited for the driver: {synced:?}"),
        Some(Input::CommitFetchedRows { done, .. }) = inbox.recv() => done,
    };
    node.store.on_commit(&frame("late", Op::Put("v".into()), Ballot(1 << 20)));
    done.send(()).unwrap();
    sync.await.unwrap();
    assert!(!copy.has_unsynced_snapshot() && node.store.unapplied(copy.id()).is_empty());
}

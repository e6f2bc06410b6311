//! Tests that rows which another program or the disk has changed in a shard file are found and repaired.
//!
//! The ordinary comparison between nodes looks only at keys and versions. A *scrub* also reads the values, compares them with the other
//! replicas', and repairs this node's rows by the majority. Its status counts the rows that it repaired (`mended`), and those on which no
//! majority agrees (`unclear`). In the SQL below, `x'626164'` is "bad" and `x'6e6577'` is "new". `upd` is a row's version, which
//! the tests move a little up or down. `cluster.put_everywhere` writes a key and waits until all nodes have it, `update_ok` runs an update
//! through a quorum, and `wait_for_value` waits until a local read returns the value.

use super::*;
use crate::store::feed::WatchEnd;

impl Node {
    /// Runs SQL on this node's file of the shard, as another program might.
    fn tamper(&self, shard: &ShardId, sql: &str) {
        self.store.sync_all().unwrap();
        let file = rusqlite::Connection::open(self.store.shard_path(shard)).unwrap();
        file.busy_timeout(TEST_TIMEOUT).unwrap();
        assert!(file.execute(sql, []).unwrap() > 0, "{sql} changes nothing");
        // Otherwise the node would answer from its cache.
        self.store.forget_cached(shard);
    }

    /// Scrubs one shard, and waits until that is done.
    async fn scrub(&self, shard: &ShardId) {
        let mut status = self.replicator.scrub_status();
        self.replicator.scrub(Some(shard.clone())).unwrap();
        let ended = tokio::time::timeout(TEST_TIMEOUT, status.wait_for(|status| !status.running));
        assert!(ended.await.is_ok(), "never done: {:?}", self.scrub_status());
        assert_eq!(self.scrub_status().failed, 0);
    }

    /// This node's scrub status.
    fn scrub_status(&self) -> ScrubStatus {
        *self.replicator.scrub_status().borrow()
    }
}

impl Cluster {
    /// Exchanges root digests (one hash over all of a node's rows) as gossip would, until all are equal and all nodes report being in sync.
    async fn agree(&self) {
        wait_until("all nodes report that they are in sync", async || {
            self.exchange_digests();
            let agrees = |node: &Node| node.root().is_some() && node.root() == self.nodes[0].root();
            self.nodes.iter().all(|node| agrees(node) && is_in_sync(&node.replicator.status()))
        })
        .await;
    }
}

/// Regression: a value that was changed in one node's file was served there forever, even by quorum reads: it has the same version as on
/// all other nodes, and nothing compared values.
#[tokio::test(start_paused = true)]
async fn a_value_that_was_changed_is_set_right_by_the_others() {
    let cluster = Cluster::start().await;
    let written = cluster.put_everywhere("k", "good").await;
    cluster.put_everywhere("other", "v").await;
    cluster.agree().await;
    let victim = &cluster.nodes[0];
    let watch = victim.watch("");
    victim.tamper(&shard(), "UPDATE kv SET value = x'626164' WHERE key = 'k'");
    // Before the scrub, even a quorum read returns the changed value. That is a documented limit.
    let read = victim.update_ok("k", Update::read()).await.before.unwrap();
    assert_eq!(read.value, Value::from("bad"), "before a scrub, the altered value is served (see docs/reliability.md)");
    // Another node's scrub repairs nothing, because a node repairs only its own file.
    cluster.nodes[1].scrub(&shard()).await;
    assert_eq!(
        (cluster.nodes[1].scrub_status().mended, victim.scrub_status().mended),
        (0, 0),
        "a node must repair only its own file"
    );
    victim.scrub(&shard()).await;
    assert_eq!(victim.read_local("k").await, Some(written.clone()));
    assert_eq!(victim.update_ok("k", Update::read()).await.before, Some(written));
    assert_eq!((victim.scrub_status().mended, victim.scrub_status().unclear), (1, 0));
    // The repair ends the watch, because the watcher may have seen the wrong value.
    assert_eq!(watch.take(10, 1000), Err(WatchEnd::Lost), "the watcher must be disconnected");
    cluster.agree().await;
    victim.scrub(&shard()).await;
    // The counters are cumulative: the second scrub has repaired nothing more, and each scrub has read both rows.
    assert_eq!(victim.scrub_status().mended, 1, "nothing is left to mend");
    assert!(victim.scrub_status().rows >= 4);
}

/// Regression: rows were deleted, added and given other versions in the file, and the maintained digest showed none of it.
#[tokio::test(start_paused = true)]
async fn rows_that_were_deleted_added_or_given_other_versions_are_found() {
    let cluster = Cluster::start().await;
    for name in ["deleted", "lowered", "raised", "stuck"] {
        cluster.put_everywhere(name, "v").await;
    }
    cluster.agree().await;
    let victim = &cluster.nodes[2];
    victim.tamper(&shard(), "DELETE FROM kv WHERE key = 'deleted'");
    victim.tamper(&shard(), "UPDATE kv SET upd = upd - 4096, value = x'626164' WHERE key = 'lowered'");
    // This row also gets a ballot above the peers', so fetching their record does not replace it. Only the scrub can.
    victim.tamper(&shard(), "UPDATE kv SET upd = upd - 4096, value = x'626164' WHERE key = 'stuck'");
    victim.tamper(&shard(), "INSERT INTO outrigger_ballot SELECT key, upd + 8192 FROM kv WHERE key = 'stuck'");
    victim.tamper(&shard(), "UPDATE kv SET upd = upd + 4096, value = x'6e6577' WHERE key = 'raised'");
    victim.tamper(&shard(), "INSERT INTO kv SELECT 'added', value, upd FROM kv WHERE key = 'raised'");
    victim.scrub(&shard()).await;
    cluster.agree().await;
    for node in &cluster.nodes {
        for name in ["deleted", "lowered", "stuck"] {
            node.wait_for_value(name, "v").await;
        }
        // A version above all others cannot be told from a write that the other nodes missed, so these two rows spread.
        node.wait_for_value("raised", "new").await;
        node.wait_for_value("added", "new").await;
    }
    // Only "stuck" counts as repaired by the scrub. The ordinary comparison of versions has fetched "deleted" and "lowered".
    assert_eq!(victim.scrub_status().mended, 1, "the others were brought by the comparison of versions");
}

/// Regression: up to the GC floor, a missing row means "deleted". So no comparison fetched what one node lacked or removed its extra rows.
/// The nodes differed forever, and tombstones were never collected again.
#[tokio::test(start_paused = true)]
async fn rows_that_differ_below_the_gc_floor_are_repaired_and_collection_resumes() {
    let cluster = Cluster::start_with_grace(Duration::from_millis(200)).await;
    let kept = cluster.put_everywhere("kept", "v").await;
    // Collecting the tombstone of "k" raises the GC floor above the version of "kept".
    cluster.nodes[0].update_ok("k", put("v")).await;
    cluster.nodes[0].update_ok("k", Update::del()).await;
    let forgotten = async || {
        let mut all = true;
        for node in &cluster.nodes {
            let open = node.open_shard().await;
            all &= open.gc_floor() > kept.upd && open.count_tombstones().unwrap().count == 0;
        }
        all
    };
    wait_until("the deletion is forgotten", forgotten).await;
    cluster.nodes[0].tamper(&shard(), "DELETE FROM kv WHERE key = 'kept'");
    cluster.nodes[1].tamper(&shard(), &format!("INSERT INTO kv VALUES('added', 'v', {})", kept.upd.0 + 4096));
    for node in &cluster.nodes {
        node.scrub(&shard()).await;
    }
    assert_eq!(Vec::from_iter(cluster.nodes.iter().map(|node| node.scrub_status().mended)), [1, 1, 0]);
    for node in &cluster.nodes {
        assert_eq!(node.read_local("kept").await, Some(kept.clone()));
        assert_eq!(node.read_local("added").await, None);
    }
    cluster.agree().await;
    // Garbage collection works again: a new tombstone is removed on all nodes.
    cluster.nodes[2].update_ok("l", put("v")).await;
    cluster.nodes[2].update_ok("l", Update::del()).await;
    wait_until("the next deletion is forgotten", async || {
        let mut all = true;
        for node in &cluster.nodes {
            let open = node.open_shard().await;
            all &= node.stored("l").await.is_none() && open.count_tombstones().unwrap().count == 0;
        }
        all
    })
    .await;
}

/// Regression: the nodes had the same rows but different digests, so the status column `IN STEP` showed them as out of sync forever.
#[tokio::test(start_paused = true)]
async fn a_wrong_digest_over_equal_rows_is_corrected_without_a_scrub() {
    let cluster = Cluster::start().await;
    cluster.put_everywhere("k", "v").await;
    cluster.agree().await;
    cluster.nodes[0].tamper(&shard(), "DELETE FROM kv WHERE key = 'k'");
    // Node 0 finds no old row to subtract from its digest, which then counts both the old row and the new one.
    cluster.put_everywhere("k", "w").await;
    assert_ne!(cluster.nodes[0].root(), cluster.nodes[1].root());
    cluster.agree().await;
    assert!(cluster.nodes.iter().all(|node| node.scrub_status().done == 0));
}

#[tokio::test(start_paused = true)]
async fn without_a_majority_a_row_is_left_and_reported() {
    let cluster = Cluster::start().await;
    cluster.put_everywhere("k", "v").await;
    cluster.agree().await;
    // Each node gets another value under the same version: "a", "b" and "c".
    for (node, value) in cluster.nodes.iter().zip(["61", "62", "63"]) {
        node.tamper(&shard(), &format!("UPDATE kv SET value = x'{value}' WHERE key = 'k'"));
    }
    for (node, value) in cluster.nodes.iter().zip(["a", "b", "c"]) {
        node.scrub(&shard()).await;
        assert_eq!((node.scrub_status().unclear, node.scrub_status().mended), (1, 0));
        node.wait_for_value("k", value).await;
    }
    // A new write replaces all three values, so the row is no longer unclear.
    cluster.nodes[0].update_ok("k", put("again")).await;
    for node in &cluster.nodes {
        node.wait_for_value("k", "again").await;
        node.scrub(&shard()).await;
        assert_eq!(node.scrub_status().unclear, 0, "a write settles it");
    }
}

/// The configuration's shard is a shard like any other.
#[tokio::test(start_paused = true)]
async fn the_system_shard_is_scrubbed_too() {
    let cluster = Cluster::start().await;
    cluster.put_everywhere("k", "v").await;
    let upd = Ballot(cluster.nodes[0].clock.now().wall);
    for node in &cluster.nodes {
        node.store.on_commit(&Frame { shard: ShardId::system(), ..frame("x", Op::Put("v".into()), upd) });
    }
    let victim = &cluster.nodes[1];
    victim.tamper(&ShardId::system(), "UPDATE kv SET value = x'626164' WHERE key = 'x'");
    // `None` scrubs all shards. There are two: the system shard and that of "k".
    victim.replicator.scrub(None).unwrap();
    wait_until("every shard is scrubbed", async || victim.scrub_status().last_pass.is_some()).await;
    assert_eq!((victim.scrub_status().done, victim.scrub_status().mended), (2, 1), "{:?}", victim.scrub_status());
    let open = victim.store.get(&ShardId::system()).await.unwrap();
    assert_eq!(open.read(&key("x")).unwrap().unwrap().value, Value::from("v"));
}

/// Regression: a damaged file was counted only if it had to be kept, and not if it was discarded and fetched anew.
#[tokio::test(start_paused = true)]
async fn a_damaged_file_that_is_discarded_is_counted() {
    let recorder = metrics_exporter_prometheus::PrometheusBuilder::new().build_recorder();
    let _recording = metrics::set_default_local_recorder(&recorder);
    let cluster = Cluster::start().await;
    cluster.put_everywhere("k", "v").await;
    let node = &cluster.nodes[0];
    node.wait_reachable(NAMES.len()).await;
    node.store.sync_all().unwrap();
    // Leave a page that belongs to no table, which SQLite's integrity check reports as damage.
    let leak_a_page = "PRAGMA writable_schema = ON; BEGIN; CREATE TABLE junk(x); \
        DELETE FROM sqlite_schema WHERE name = 'junk'; COMMIT";
    rusqlite::Connection::open(node.store.shard_path(&shard())).unwrap().execute_batch(leak_a_page).unwrap();

    node.replicator.scrub(Some(shard())).unwrap();
    let is_counted = || recorder.handle().render().contains("outrigger_scrub_found_total{kind=\"damage\"} 1\n");
    wait_until("the damage is counted", async || is_counted()).await;
    assert_eq!(node.scrub_status().damaged, 0, "the file must be discarded, not kept");
}

/// Regression: until its shards were listed, a scrub showed the status of the one before, and so seemed to be over.
#[tokio::test(start_paused = true)]
async fn a_scrub_is_running_from_its_request_to_its_end() {
    let cluster = Cluster::start().await;
    cluster.put_everywhere("k", "v").await;
    let node = &cluster.nodes[0];
    for _ in 0..2 {
        let (mut status, before) = (node.replicator.scrub_status(), node.scrub_status().rows);
        node.replicator.scrub(None).unwrap();
        let ended = tokio::time::timeout(TEST_TIMEOUT, status.wait_for(|status| !status.running));
        assert!(ended.await.unwrap().unwrap().rows > before);
    }
}

/// Regression: a scrub that had left out the check of pages was reported as a full pass.
#[tokio::test(start_paused = true)]
async fn a_scrub_that_gives_way_to_writes_is_not_done() {
    let (dir, disk) = (tempfile::tempdir().unwrap(), paused::PausedDisk::default());
    let shared: Arc<dyn Disk> = Arc::new(disk.clone());
    let opts = NodeOptions { voters: &["a"], disk: Some(&shared), ..NodeOptions::default() };
    let node = Node::start_as(&Network::new(), dir.path(), "a", opts).await;
    node.wait_ready().await;
    (1..2_000).for_each(|n| node.store.on_commit(&frame(&format!("k{n}"), Op::Put("v".into()), Ballot(n))));
    node.store.sync_all().unwrap();
    let copy = node.store.find(&shard()).await.unwrap().unwrap();
    disk.grow_logs();
    for is_done in [false, true] {
        node.replicator.scrub(Some(shard())).unwrap();
        let ended = *node.replicator.scrub_status().wait_for(|status| !status.running).await.unwrap();
        assert_eq!((ended.failed, copy.last_scrub_time().unwrap() > 0), (1, is_done));
    }
}

/// A network that runs a function once, when a node next asks for rows.
#[derive(Default)]
struct BeforeFetch(parking_lot::Mutex<Option<Box<dyn FnOnce() + Send>>>);

impl NetworkModel for BeforeFetch {
    fn said(&self, _: &NodeId, _: crate::transport::memory::TrafficKind, bytes: Bytes) -> Bytes {
        if let Some(run) = self.0.lock().take_if(|_| matches!(decode_call(&bytes), Some(PeerMessage::Rows(..)))) {
            run();
        }
        bytes
    }
}

#[tokio::test(start_paused = true)]
async fn a_row_that_changes_after_it_was_compared_is_neither_taken_nor_overwritten() {
    let hook = Arc::<BeforeFetch>::default();
    let cluster = Arc::new(Cluster::start_on(Network::with_model(hook.clone())).await);
    let (victim, written) = (&cluster.nodes[0], cluster.put_everywhere("k", "good").await);
    cluster.agree().await;
    victim.tamper(&shard(), "UPDATE kv SET value = x'626164'");
    let shared = cluster.clone();
    *hook.0.lock() = Some(Box::new(move || {
        shared.all_but(0).for_each(|source| source.tamper(&shard(), "UPDATE kv SET value = x'6e6577'"));
    }));
    victim.scrub(&shard()).await;
    assert!(hook.0.lock().is_none() && victim.scrub_status().mended == 0);

    let (store, newer) =
        (victim.store.clone(), frame("k", Op::Put("newer".into()), Ballot(written.upd.0 + Ballot::TICK)));
    *hook.0.lock() = Some(Box::new(move || store.on_commit(&newer)));
    victim.scrub(&shard()).await;
    assert_eq!((victim.read_local("k").await.unwrap().value, victim.scrub_status().mended), (Value::from("newer"), 0));
}

//! Tests that tombstones (the rows that record deletions) are garbage-collected by all replicas or by none, and that deleted keys stay
//! deleted.
//!
//! After a grace period the replicas raise the shard's *GC floor*, a ballot, and drop the tombstones up to it. From then on, a row at or
//! below the floor that the peers lack counts as deleted. There is no gossip here: `cluster.exchange_digests()` exchanges the nodes'
//! digests in its place, which makes nodes that differ compare their rows.
//!
//! Of the shared helpers, `update_ok` runs an update through a quorum, `read_local` is a local read, and `stored` returns a key's row even
//! if it is a tombstone. `roots_agree` waits until all nodes have the same digest of their rows. *Forgotten* means garbage-collected.

use super::*;
use crate::store::feed::WatchEnd;

/// A grace period after which tombstones are collected during a test.
const SHORT: Duration = Duration::from_millis(200);

impl Node {
    /// The shard's GC floor: the ballot up to which its tombstones are dropped.
    async fn floor(&self) -> Ballot {
        self.open_shard().await.gc_floor()
    }

    /// Waits until the key has no row here, and the shard no tombstones.
    async fn wait_collected(&self, name: &str) {
        wait_until(&format!("{name} is forgotten"), async || {
            self.stored(name).await.is_none() && self.open_shard().await.count_tombstones().unwrap().count == 0
        })
        .await;
    }
}

impl Cluster {
    /// Waits until every node has the key's tombstone.
    async fn deleted_everywhere(&self, name: &str) {
        for node in &self.nodes {
            wait_until("it is deleted", async || node.stored(name).await.is_some_and(|row| row.op == Op::Del)).await;
        }
    }
}

/// A GC floor just above the deletion of `name`. `overwritten` makes it a ballot that no round can have.
async fn floor_above(node: &Node, name: &str) -> Ballot {
    let deleted = node.stored(name).await.unwrap();
    Ballot(deleted.ballot.nanos() + 2 * Ballot::TICK).overwritten()
}

fn put_if_absent(value: &str) -> Update {
    Update { condition: Condition::Absent, ..put(value) }
}

/// All nodes collect their tombstones. Watchers see nothing of that, and the deleted keys stay absent after a restart.
#[tokio::test(start_paused = true)]
async fn deletions_are_forgotten_everywhere_and_what_was_deleted_stays_so() {
    let mut cluster = Cluster::start_with_grace(SHORT).await;
    let watch = cluster.nodes[1].watch("");
    for n in 0..20 {
        cluster.nodes[n % 3].update_ok(&format!("k{n}"), put("v")).await;
        cluster.nodes[n % 2].update_ok(&format!("k{n}"), Update::del()).await;
    }
    let kept = cluster.nodes[2].update_ok("kept", put("v")).await.after.unwrap();
    for node in &cluster.nodes {
        for n in 0..20 {
            node.wait_collected(&format!("k{n}")).await;
        }
    }
    let floors = [0, 1, 2].map(|n| cluster.nodes[n].open_shard());
    let floors: Vec<_> = futures_util::future::join_all(floors).await.iter().map(|open| open.gc_floor()).collect();
    assert!(floors.iter().all(|floor| *floor > Ballot::ZERO));
    // Take up to 1,000 events, of any size.
    let seen = watch.take(1000, usize::MAX).unwrap().events;
    assert!(seen.iter().all(|event| event.op != Op::Del || event.key.as_str() != "kept"));
    // The 21 puts and 20 deletions at most: collecting a tombstone is no event.
    assert!(seen.len() <= 41, "nothing but puts and deletions was seen: {seen:?}");
    // After a restart each node still has its floor, and neither a quorum read nor a local read finds a deleted key.
    for (n, floor) in floors.into_iter().enumerate() {
        cluster.restart(n).await;
        cluster.nodes[n].wait_ready().await;
        assert!(cluster.nodes[n].floor().await >= floor, "a floor outlives the process");
        let read = cluster.nodes[n].update_ok("k7", Update::read()).await;
        assert_eq!((read.before, cluster.nodes[n].read_local("k7").await), (None, None));
    }
    cluster.wait_for_value_everywhere("kept", "v").await;
    assert_eq!(cluster.nodes[0].read_local("kept").await, Some(kept));
    // A key whose tombstone is gone counts as absent, and can be created again, but only once.
    let again = cluster.nodes[0].update_ok("k7", put_if_absent("again")).await;
    assert_eq!(again.verdict, Verdict::Written);
    assert_eq!(cluster.nodes[1].update_ok("k7", put_if_absent("later")).await.verdict, Verdict::ConditionFailed);
    cluster.wait_for_value_everywhere("k7", "again").await;
}

/// One node holds the row and misses its deletion. The others must keep the tombstone until that node is back, however late.
#[tokio::test(start_paused = true)]
async fn a_deletion_is_remembered_for_as_long_as_a_replica_is_away() {
    let mut cluster = Cluster::start_with_grace(SHORT).await;
    cluster.put_everywhere("k", "old").await;
    // Cut off the third node, and wait until each of the others reaches only two voters, itself included.
    cluster.isolate(2);
    for node in &cluster.nodes[..2] {
        node.wait_reachable(2).await;
    }
    cluster.nodes[0].update_ok("k", Update::del()).await;
    let deleted = cluster.nodes[0].clock.now().wall;
    wait_until("many times the grace has passed", async || {
        assert!(cluster.nodes[0].stored("k").await.is_some(), "the deletion was forgotten while a replica is away");
        cluster.nodes[0].clock.now().wall - deleted > 15 * i64::try_from(SHORT.as_nanos()).unwrap()
    })
    .await;
    // The third node still has the old value. Once it is back, it learns of the deletion, and all three collect the tombstone.
    assert_eq!(cluster.nodes[2].read_local("k").await.unwrap().value, Value::from("old"));
    cluster.restart(2).await;
    cluster.rejoin(2);
    for node in &cluster.nodes {
        node.wait_collected("k").await;
        assert_eq!(node.read_local("k").await, None);
    }
    let read = cluster.nodes[2].update_ok("k", Update::read()).await;
    assert_eq!(read.before, None);
}

/// The node that coordinated the collection died before it reached the last replica.
#[tokio::test(start_paused = true)]
async fn a_replica_that_missed_a_collection_adopts_the_gc_floor() {
    let cluster = Cluster::start().await;
    cluster.nodes[0].update_ok("kept", put("v")).await;
    cluster.nodes[0].update_ok("k", put("v")).await;
    cluster.nodes[0].update_ok("k", Update::del()).await;
    cluster.deleted_everywhere("k").await;
    cluster.wait_for_value_everywhere("kept", "v").await;
    cluster.all_in_sync().await;
    // Raise the floor on two nodes only. The empty list says that no live rows are to be removed with it.
    let floor = floor_above(&cluster.nodes[0], "k").await;
    for node in &cluster.nodes[..2] {
        node.open_shard().await.raise_floor(floor, &[]).unwrap();
    }
    wait_until("the third node has caught up", async || {
        cluster.exchange_digests();
        cluster.nodes[2].floor().await == floor
    })
    .await;
    cluster.nodes[2].wait_collected("k").await;
    cluster.wait_for_value_everywhere("kept", "v").await;
    cluster.roots_agree().await;
}

/// A copy was not updated for longer than tombstones are kept, as on a node that becomes a replica again. The rows that the others have
/// deleted meanwhile must be removed from it, and must not spread to them.
#[tokio::test(start_paused = true)]
async fn a_stale_row_below_the_peers_gc_floor_is_removed() {
    let cluster = Cluster::start().await;
    cluster.put_everywhere("kept", "v").await;
    cluster.all_in_sync().await;
    // Give the third node alone a row that is older than "kept". Then raise the other nodes' floor above both.
    // The 4096 is only a small distance between ballots.
    let upd = Ballot(cluster.nodes[0].stored("kept").await.unwrap().upd.0 - 4096);
    let stale = &cluster.nodes[2];
    stale.store.on_commit(&frame("k", Op::Put(Value::from("stale")), upd));
    stale.wait_for_value("k", "stale").await;
    let watch = stale.watch("k");
    let floor = Ballot(cluster.nodes[0].stored("kept").await.unwrap().upd.0 + 4096).overwritten();
    for node in &cluster.nodes[..2] {
        node.open_shard().await.raise_floor(floor, &[]).unwrap();
    }
    wait_until("it is gone", async || {
        cluster.exchange_digests();
        stale.read_local("k").await.is_none()
    })
    .await;
    assert_eq!(stale.floor().await, floor);
    // The row vanished without an event, so its watcher is cut off and has to start again from a snapshot.
    assert_eq!(watch.take(10, 1000), Err(WatchEnd::Lost), "the watcher must be disconnected");
    for node in &cluster.nodes {
        assert_eq!(node.read_local("k").await, None);
    }
    cluster.wait_for_value_everywhere("kept", "v").await;
    cluster.roots_agree().await;
}

/// A single node garbage-collects its tombstones too, and the key can then be written again.
#[tokio::test(start_paused = true)]
async fn a_single_node_collects_its_tombstones() {
    let dir = tempfile::tempdir().unwrap();
    let opts = NodeOptions { voters: &["a"], grace: SHORT, ..NodeOptions::default() };
    let only = Node::start_as(&Network::new(), dir.path(), "a", opts).await;
    only.update_ok("k", put("v")).await;
    only.update_ok("k", Update::del()).await;
    only.wait_collected("k").await;
    assert_eq!(only.update_ok("k", put_if_absent("again")).await.verdict, Verdict::Written);
    only.stop().await;
}

/// Regression: a late local write can replace a tombstone that has outlasted a collection. A replica that had missed both never got it.
#[tokio::test(start_paused = true)]
async fn a_version_below_the_gc_floor_is_fetched_if_it_was_chosen_above() {
    let mut cluster = Cluster::start().await;
    cluster.put_everywhere("kept", "v").await;
    let floor = floor_above(&cluster.nodes[0], "kept").await;
    for node in &cluster.nodes {
        node.open_shard().await.raise_floor(floor, &[]).unwrap();
    }
    let late = Frame { ballot: Ballot(floor.0 + 1), ..frame("k", Op::Put("late".into()), Ballot(1 << 20)) };
    cluster.nodes[..2].iter().for_each(|node| node.store.on_commit(&late));
    cluster.restart(2).await;
    cluster.nodes[2].wait_for_value("k", "late").await;
}

/// Regression: rows that had come back under an adopted floor stayed, and the shard's tombstones were never collected again.
#[tokio::test(start_paused = true)]
async fn copies_that_differ_below_equal_floors_follow_the_majority() {
    let mut cluster = Cluster::start().await;
    let observer = cluster.join("d", &NAMES).await;
    cluster.nodes[observer].wait_ready().await;
    cluster.put_everywhere("kept", "v").await;
    let floor = floor_above(&cluster.nodes[0], "kept").await;
    // The first voter and the observer have a deleted row, and the second voter lacks a live one.
    for (n, node) in cluster.nodes.iter().enumerate() {
        let rows = [("deleted", n == 0 || n == observer), ("live", n != 1)];
        for (name, _) in rows.into_iter().filter(|(_, is_here)| *is_here) {
            node.store.on_commit(&frame(name, Op::Put("v".into()), Ballot(1 << 20)));
        }
        node.open_shard().await.raise_floor(floor, &[]).unwrap();
    }
    for node in &cluster.nodes {
        wait_until("it has the majority's rows", async || {
            cluster.exchange_digests();
            node.stored("deleted").await.is_none() && node.stored("live").await.is_some()
        })
        .await;
    }
    cluster.wait_for_value_everywhere("kept", "v").await;
    cluster.roots_agree().await;
}

#[tokio::test(start_paused = true)]
async fn a_shard_is_reported_for_as_long_as_its_collections_fail() {
    let cluster = Cluster::start_unconnected(Network::new(), NodeOptions { grace: SHORT, ..NodeOptions::default() });
    let cluster = cluster.await.connected().await;
    cluster.put_everywhere("k", "v").await;
    let failing = || cluster.nodes.iter().flat_map(|node| node.replicator.failing_collections()).collect::<Vec<_>>();
    // A replica refuses a collection while it loads a snapshot.
    let copy = cluster.nodes[1].open_shard().await;
    let loading = copy.begin_loading();
    cluster.nodes[0].update_ok("k", Update::del()).await;
    wait_until("one node names the shard", async || failing() == [shard()]).await;
    copy.mark_snapshot_synced();
    drop(loading);
    wait_until("none does", async || failing().is_empty()).await;
    cluster.nodes[0].wait_collected("k").await;
}

//! Tests of a node that loses one shard's file (rule 13 of docs/protocol.md): it keeps voting on the other shards, and restores this one
//! from its peers. The test shard's file is `acme/orders.db`. `update_ok` runs an update through a quorum, `wait_for_value` waits for a
//! local read to return a value, `start_node(n)` starts node `n` again, and `recover` is the operator's `outrigger cluster
//! recover`.

use super::*;

/// Writes to another shard until these journals have removed all their current segments.
async fn rotate_journal(node: &Node, dirs: &[&Path]) {
    let files =
        dirs.iter().flat_map(|dir| std::fs::read_dir(dir.join(crate::replication::journal::DIRECTORY)).unwrap());
    let old: Vec<_> =
        files.map(|file| file.unwrap().path()).filter(|path| path.extension().is_some_and(|it| it == "log")).collect();
    wait_until("old segments are given up", async || {
        node.update_in(other_shard(), "k", Update::put(Value::from(vec![b'x'; 32 * 1024]))).await;
        old.iter().all(|path| !path.exists())
    })
    .await;
}

/// Overwrites the test shard's file with garbage of the same length.
fn break_file(node: &Node) {
    let file = node.store.shard_path(&shard());
    std::fs::write(&file, vec![0x5a; std::fs::metadata(&file).unwrap().len().try_into().unwrap()]).unwrap();
}

/// Regression: one unreadable file cost the node its vote on all shards, and the same fault on two nodes stopped the cluster.
#[tokio::test(start_paused = true)]
async fn a_broken_file_costs_its_shard_alone_and_comes_back_from_the_others() {
    let mut cluster = Cluster::start().await;
    for n in 0..50 {
        cluster.nodes[0].update_ok(&format!("k{n}"), put("v")).await;
    }
    for node in &cluster.nodes {
        node.wait_for_value("k49", "v").await;
        node.store.sync_all().unwrap();
    }
    for n in [1, 2] {
        cluster.restart_after(n, |dir| std::fs::write(dir.join("acme/orders.db"), vec![0x5a; 40_000]).unwrap()).await;
        let node = &cluster.nodes[n];
        node.wait_reachable(NAMES.len()).await;
        // A read of one of its keys makes the node notice the damage, and is still answered correctly.
        let read = node.update_ok("k7", Update::read()).await.after.unwrap();
        assert_eq!(read.value, Value::from("v"));
        assert!(matches!(node.update_in(other_shard(), "k", put("w")).await, Decision::Accept(_)));
        // The node as a whole is not fenced.
        assert_eq!(node.replicator.status().barred, None);
        let is_set_aside = || node.store.shard_path(&shard()).with_file_name("orders.db.lost").exists();
        wait_until("a new file", async || is_set_aside()).await;
        for key in ["k0", "k49"] {
            wait_until(key, async || {
                let open = node.store.get(&shard()).await;
                open.is_ok_and(|open| open.read(&self::key(key)).is_ok_and(|row| row.is_some()))
            })
            .await;
        }
        node.wait_ready().await;
    }
    // They vote again: they form a quorum without the node that never lost its file.
    cluster.isolate(0);
    cluster.nodes[1].wait_reachable(2).await;
    assert_eq!(cluster.nodes[1].update_ok("k7", Update::read()).await.after.unwrap().value, Value::from("v"));
    cluster.nodes[2].update_ok("k7", put("w")).await;
}

/// Regression: a node forgot a vote with its lost file and voted again for another value, so an acknowledged write was lost.
#[tokio::test(start_paused = true)]
async fn a_node_that_lost_a_file_does_not_vote_on_the_shard_until_it_is_restored() {
    let mut cluster = Cluster::start().await;
    // Only nodes 0 and 1 get the write. Then node 0 stops, and node 1 loses its file.
    cluster.isolate(2);
    cluster.nodes[0].wait_reachable(2).await;
    cluster.nodes[0].update_ok("k", put("only here and on the next")).await;
    cluster.nodes[1].wait_for_value("k", "only here and on the next").await;
    cluster.nodes[1].store.sync_all().unwrap();
    cluster.nodes[1].open_shard().await.checkpoint().await.unwrap();
    cluster.stop(0).await;
    cluster.rejoin(2);
    break_file(&cluster.nodes[1]);
    cluster.nodes[1].store.forget_cached(&shard());
    // Nodes 1 and 2 are a majority without the value. A read may fail, but must not report the key as absent.
    for n in [2, 1] {
        let asked = cluster.nodes[n].update("k", Update::read()).await;
        assert!(!matches!(&asked, Decision::Accept(outcome) if outcome.after.is_none()), "{asked:?}");
    }
    cluster.start_node(0).await;
    let value = Value::from("only here and on the next");
    wait_until("all vote again", async || {
        matches!(cluster.nodes[2].update("k", Update::read()).await,
            Decision::Accept(outcome) if outcome.after.as_ref().is_some_and(|row| row.value == value))
    })
    .await;
}

/// A single node has no peer to restore the shard from. Its other shards keep working, also after a restart, and the lost one is refused
/// until the operator runs `recover`.
#[tokio::test(start_paused = true)]
async fn a_node_alone_goes_on_with_its_other_shards() {
    let dir = tempfile::tempdir().unwrap();
    let only = Node::ready_alone(dir.path()).await;
    only.update_ok("k", put("v")).await;
    only.store.sync_all().unwrap();
    let shard_file = only.store.shard_path(&shard());
    only.stop().await;
    std::fs::write(&shard_file, [0x5a; 9_000]).unwrap();
    for _ in 0..2 {
        let only = Node::ready_alone(dir.path()).await;
        // The write is refused for lack of a quorum. The error mentions the file, but must not reveal the shard's name.
        wait_until("refused, as there is no other replica", async || {
            let refused = only.update("k", put("w")).await;
            assert!(!matches!(refused, Decision::Accept(_)));
            matches!(refused, Decision::Reject(Rejection::NoQuorum(why)) if why.contains("file") && !why.contains("orders"))
        })
        .await;
        assert!(matches!(only.update_in(other_shard(), "k", put("w")).await, Decision::Accept(_)));
        // Regression: the journal kept all its segments for as long as the shard was lost.
        rotate_journal(&only, &[dir.path()]).await;
        let _ = only.close().await;
    }
    // The damaged file is left untouched, since it is the only copy.
    assert_eq!(std::fs::read(&shard_file).unwrap(), [0x5a; 9_000], "the only copy must be left as it is");
    let only = Node::ready_alone(dir.path()).await;
    only.replicator.recover().await.unwrap();
    only.update_ok("k", put("w")).await;
    assert!(shard_file.with_file_name("orders.db.lost").exists());
    only.stop().await;
}

/// Regression: a deleted or emptied file was taken for a new one, so two such nodes agreed that nothing had ever been written. And if a
/// majority had lost a file, only stopping nodes resolved it.
#[tokio::test(start_paused = true)]
async fn deleted_files_are_detected_and_recover_keeps_the_remaining_rows() {
    let mut cluster = Cluster::start().await;
    cluster.put_everywhere("k", "v").await;
    rotate_journal(&cluster.nodes[0], &[cluster.dirs[1].path(), cluster.dirs[2].path()]).await;
    cluster.stop_all().await;
    std::fs::remove_file(cluster.dirs[1].path().join("acme/orders.db")).unwrap();
    std::fs::write(cluster.dirs[2].path().join("acme/orders.db"), "").unwrap();
    for n in [1, 2] {
        cluster.start_node(n).await;
        // The node reports the shard as lost.
        wait_until("the file is reported as lost", async || {
            cluster.nodes[n].replicator.lost_shards.borrow().len() == 1
        })
        .await;
    }
    let node = &cluster.nodes[1];
    node.wait_reachable(2).await;
    assert!(matches!(node.update("k", Update::read()).await, Decision::Reject(_)));
    assert!(matches!(node.update_in(other_shard(), "k", put("w")).await, Decision::Accept(_)));
    // Recovery is refused while node 0 is down, because it may still have the rows.
    assert!(node.replicator.recover().await.is_err(), "the third may have it");
    cluster.start_node(0).await;
    wait_until("recovered", async || cluster.nodes[1].replicator.recover().await.is_ok()).await;
    for node in &cluster.nodes {
        wait_until("none is lost", async || node.replicator.lost_shards_warning().is_none()).await;
        node.wait_reachable(3).await;
        assert_eq!(node.update_ok("k", Update::read()).await.after.unwrap().value, Value::from("v"));
    }
}

/// Regression: while another program held the lock of one file, the journal grew with the writes to all shards.
#[tokio::test(start_paused = true)]
async fn writes_that_wait_for_a_locked_file_survive_journal_compaction() {
    let dir = tempfile::tempdir().unwrap();
    let only = Node::ready_alone(dir.path()).await;
    only.update_ok("k", put("v")).await;
    only.store.sync_all().unwrap();
    let theirs = rusqlite::Connection::open(only.store.shard_path(&shard())).unwrap();
    theirs.execute_batch("BEGIN EXCLUSIVE").unwrap();
    only.update_ok("k", put("w")).await;
    rotate_journal(&only, &[dir.path()]).await;
    // Closing fails, as the second write cannot reach the locked file. After the restart it must come from the journal.
    only.close().await.unwrap_err();
    drop(theirs);
    let only = Node::ready_alone(dir.path()).await;
    only.wait_for_value("k", "w").await;
    only.stop().await;
}

/// Regression: a node missed a shard's file before it missed the directory, and still took the file for lost once all was put back.
#[tokio::test(start_paused = true)]
async fn a_file_that_goes_away_with_its_directory_is_not_lost() {
    let (dir, elsewhere) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let node = Node::ready_alone(dir.path()).await;
    node.update_ok("k", put("v")).await;
    std::fs::rename(dir.path(), elsewhere.path()).unwrap();
    node.store.poison_as_damaged(&shard(), "it is gone".to_owned());
    node.wait_fenced().await;
    std::fs::rename(elsewhere.path(), dir.path()).unwrap();
    let _ = node.close().await;
    drop(node);

    let node = Node::ready_alone(dir.path()).await;
    assert_eq!(node.replicator.lost_shards_warning(), None);
    assert_eq!(node.update_ok("k", Update::read()).await.after.unwrap().value, Value::from("v"));
}

/// Regression: the restore waited for an old vote to be settled, and that vote for the file.
#[tokio::test(start_paused = true)]
async fn a_file_is_restored_although_the_journal_has_a_vote_below_the_peers_floor() {
    let mut cluster = Cluster::start().await;
    let kept = cluster.put_everywhere("kept", "v").await;
    for node in &cluster.nodes {
        node.open_shard().await.raise_floor(kept.upd.overwritten(), &[]).unwrap();
    }
    let lose_file = |dir: &Path| {
        let vote = Entry::Accepted(address_of("deleted"), record(Ballot(1 << 20), "v"));
        journal_at(dir).append(&[vote], Lsn(1)).unwrap();
        std::fs::remove_file(dir.join("acme/orders.db")).unwrap();
    };
    cluster.restart_after(1, lose_file).await;
    let node = &cluster.nodes[1];
    node.wait_ready().await;
    wait_until("the file is restored", async || node.store.shards_missing_rows().is_empty()).await;
    assert_eq!((node.read_local("kept").await, node.read_local("deleted").await), (Some(kept), None));
}

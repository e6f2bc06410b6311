//! Tests of restarts, full disks, locked files and connections at the wrong moment. A test's doc comment describes the fault that
//! it guards against.
//!
//! The tests read these fields of a node's status:
//!
//! - `pending` counts its undecided votes, and `unsettled` the keys whose undecided vote dates from before its restart.
//! - `barred` is the reason why the node is *fenced*, that is, has stopped voting.
//! - `in_step` says that a peer is in sync: a comparison has found the same rows on it.

use super::*;

/// A ballot from long ago. These are ordered by `n`; the shift leaves the low bits, which hold a ballot's other fields, at zero.
fn old_ballot(n: i64) -> Ballot {
    Ballot(n << 12)
}

/// Regression: a commit that reached the shard file before its entry reached the journal left the record pending forever after a restart. A
/// few hundred of those kept every other undecided record from being settled.
#[tokio::test(start_paused = true)]
async fn what_the_shard_file_holds_is_not_pending_after_a_restart() {
    let dir = tempfile::tempdir().unwrap();
    // The journal has 599 undecided votes. The shard file already holds all but the last ten as committed.
    let name = |n: i64| format!("k{n}");
    let mut journal = journal_at(dir.path());
    let entries: Vec<_> = (1..600).map(|n| Entry::Accepted(address_of(&name(n)), record(old_ballot(n), "v"))).collect();
    journal.append(&entries, Lsn(600)).unwrap();
    drop(journal);
    let store = Store::with_config(StoreConfig::at(dir.path()), paused::clock()).unwrap();
    for n in 1..590 {
        store.on_commit(&frame(&name(n), Op::Put("v".into()), old_ballot(n)));
    }
    store.close().await.unwrap();
    let node = Node::ready_alone(dir.path()).await;
    node.wait_for_status("nothing pending", |status| status.pending == 0).await;
    node.wait_for_value("k599", "v").await;
    node.stop().await;
}

/// Regression: the driver read slow files itself, so a write of a cached key took eight times as long beside writes of many other keys.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn slow_files_are_read_ahead() {
    let cluster = Cluster::start().await;
    let [first, second, _] = &cluster.nodes[..] else { panic!("three nodes") };
    for n in 0..20 {
        first.update_ok(&format!("k{n}"), put("v")).await;
    }
    for node in &cluster.nodes {
        node.open_shard().await.checkpoint().await.unwrap();
        node.store.forget_cached(&shard());
        node.store.slow_down();
    }
    // The row is not cached and the file counts as slow, so the driver would have to wait, until the row is read ahead.
    let keys = || vec![key("k1")];
    assert!(first.store.would_block(&shard(), keys));
    first.store.read_ahead(&shard(), keys()).await.unwrap();
    assert!(!first.store.would_block(&shard(), keys));
    // Reads, writes and quorum reads still give the right results while the files count as slow.
    let row = second.open_shard().await.read_without_blocking(&key("k2")).await.unwrap();
    assert_eq!(row.unwrap().value, Value::from("v"));
    let writes = (0..20).map(|n| async move {
        let name = format!("k{n}");
        second.update_ok(&name, put("w")).await;
        assert_eq!(first.update_ok(&name, Update::read()).await.after.unwrap().value, Value::from("w"));
    });
    futures_util::future::join_all(writes).await;
}

/// Regression: another program that held a lock on one shard file while it was being opened made the node stop voting for good.
#[tokio::test(start_paused = true)]
#[ignore = "long"]
async fn a_shard_file_locked_by_another_program_is_waited_for() {
    let dir = tempfile::tempdir().unwrap();
    let first_run = Node::start_alone(dir.path()).await;
    first_run.update_ok("k", put("v")).await;
    first_run.stop().await;
    let node = Node::ready_alone(dir.path()).await;
    let other = other_shard();
    let path = node.store.shard_path(&other);
    // Lock the file of a shard that the node has not opened yet. A write is refused as busy, but the node keeps voting, and the write
    // succeeds once the lock is gone.
    let other_program = rusqlite::Connection::open(path).unwrap();
    other_program.execute_batch("CREATE TABLE t(x); BEGIN EXCLUSIVE").unwrap();
    let timeout = Some(Duration::from_secs(8));
    let proposal = Proposal { shard: other, key: key("k"), update: put("v"), timeout };
    let refused = node.replicator.propose(proposal.clone()).await;
    assert!(matches!(refused, Decision::Reject(Rejection::Busy(_))), "{refused:?}");
    assert_eq!(node.replicator.status().barred, None);
    other_program.execute_batch("COMMIT").unwrap();
    drop(other_program);
    let accepted = node.replicator.propose(proposal).await;
    assert!(matches!(accepted, Decision::Accept(_)), "{accepted:?}");
    node.update_ok("k", put("w")).await;
    node.stop().await;
}

/// Checks that the node is not ready, says why, and refuses writes that it could not keep.
async fn assert_fenced(node: &Node, why: &str) {
    node.wait_for_status("fenced", |status| status.barred.is_some()).await;
    let reason = node.replicator.status().ready().unwrap_err();
    assert!(reason.contains("must not vote") && reason.contains(why), "{reason}");
    let refused = node.update("late", put("v")).await;
    assert!(matches!(refused, Decision::Reject(Rejection::NoQuorum(_))), "{refused:?}");
}

/// Regression: after its journal had failed, a node wrote nothing more, but still reported itself as ready.
#[tokio::test(start_paused = true)]
async fn a_node_whose_journal_fails_is_not_ready_and_says_why() {
    let dir = tempfile::tempdir().unwrap();
    let node = Node::ready_alone(dir.path()).await;
    // Move the journal's directory away, and write until the journal needs a new segment, which it cannot create.
    std::fs::rename(dir.path().join(crate::replication::journal::DIRECTORY), dir.path().join("gone")).unwrap();
    let writes = async {
        for n in 0.. {
            node.update(&format!("k{n}"), Update::put(Value::from(vec![b'x'; 32 * 1024]))).await;
            // A refusal returns without waiting, so without this sleep the paused clock would never advance.
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    tokio::select! {
        () = writes => {}
        () = assert_fenced(&node, "journal") => {}
    }
}

/// A file system of its own, gone with the test.
struct SmallDisk(TempDir);

impl SmallDisk {
    /// `None`, and a skip, if this user may not mount.
    fn mount(size: &str) -> Option<Self> {
        let dir = tempfile::tempdir().unwrap();
        crate::skip::mount_tmpfs(size, dir.path()).then(|| Self(dir))
    }

    /// Takes up all free space with a file, and returns that file's path.
    fn fill(&self) -> std::path::PathBuf {
        use std::io::Write;
        let path = self.0.path().join("ballast");
        let mut ballast = std::fs::File::options().create(true).append(true).open(&path).unwrap();
        while ballast.write_all(&[1; 4096]).is_ok() {}
        path
    }
}

impl Drop for SmallDisk {
    fn drop(&mut self) {
        let _ = std::process::Command::new("umount").arg("-l").arg(self.0.path()).status();
    }
}

/// Regression: a node with a full disk kept fetching the others' commits into memory without bound, and could not be stopped.
#[tokio::test(start_paused = true)]
async fn a_full_disk_neither_fills_the_memory_nor_blocks_the_shutdown() {
    let Some(disk) = SmallDisk::mount("24m") else { return };
    let network = Network::new();
    let dirs: Vec<_> = NAMES.iter().map(|_| tempfile::tempdir().unwrap()).collect();
    let paths = [dirs[0].path(), dirs[1].path(), disk.0.path()];
    let mut nodes = Vec::new();
    for (name, path) in NAMES.iter().zip(paths) {
        nodes.push(Node::start(&network, path, name, &NAMES).await);
    }
    let cluster = Cluster { network, opts: NodeOptions::default(), dirs, nodes };
    cluster.dial();
    let [first, _, small] = &cluster.nodes[..] else { panic!("three nodes") };
    first.wait_ready().await;
    small.wait_ready().await;
    first.update_ok("k", put("v")).await;
    small.wait_for_value("k", "v").await;
    // Fill the third node's disk while the others write on. It must not pile their commits up in memory.
    let ballast = disk.fill();
    let big = Update::put(Value::from(vec![b'x'; 40 * 1024]));
    for n in 0..150 {
        first.update_ok(&format!("k{n}"), big.clone()).await;
    }
    small.wait_for_status("full", |status| status.full.is_some()).await;
    let pending = small.replicator.status().pending;
    // A few records arrive before the node notices that the disk is full. Without a bound, all 150 would be pending.
    assert!(pending < 30, "{pending} records wait in memory for a full disk");
    assert!(matches!(small.update("k", Update::read()).await, Decision::Accept(_)), "reads must still work");
    // With free space again, it catches up.
    std::fs::remove_file(&ballast).unwrap();
    small.wait_for_status("free space", |status| status.full.is_none()).await;
    small.wait_ready().await;
    for n in 0..150 {
        let name = format!("k{n}");
        wait_until(&name, async || small.read_local(&name).await.is_some()).await;
    }
    // Fill the disk again, repeatedly, since the journal frees space as it goes. The node must still be able to stop.
    let mut n = 0;
    wait_until("full again", async || {
        disk.fill();
        first.update_ok(&format!("m{n}"), big.clone()).await;
        n += 1;
        small.replicator.status().full.is_some()
    })
    .await;
    let closed = tokio::time::timeout(TEST_TIMEOUT / 4, small.replicator.close()).await;
    assert!(closed.is_ok(), "a full disk must not block the shutdown");
}

/// Regression: many long keys at once made a request that was too large to send: the node never got back in sync.
#[tokio::test(start_paused = true)]
async fn long_keys_are_fetched_in_parts() {
    let cluster = Cluster::start().await;
    cluster.isolate(2);
    cluster.nodes[0].wait_reachable(2).await;
    // Each key has the greatest length, 64 KiB. So 20 of them exceed the 1 MiB that one request may have.
    let long = |n: usize| format!("{n:02}{}", "k".repeat(crate::types::KEY_BYTES_LIMIT - 2));
    for n in 0..20 {
        cluster.nodes[0].update_ok(&long(n), put("v")).await;
    }
    cluster.rejoin(2);
    let late = &cluster.nodes[2];
    late.wait_in_sync().await;
    for n in 0..20 {
        assert!(late.read_local(&long(n)).await.is_some(), "key {n} must have been fetched");
    }
}

/// Regression: a peer compared rows with a node that had not yet noticed its connection, and so announced nothing to it. The peer counted
/// as in sync without the commits of that moment, until it reconnected.
#[tokio::test(start_paused = true)]
async fn a_comparison_waits_until_the_peer_has_noticed_the_connection() {
    let network = Network::new();
    let dirs: Vec<_> = NAMES.iter().map(|_| tempfile::tempdir().unwrap()).collect();
    // Hold back a's first transport event, b's connection, until the test sends `notice`.
    let (notice, noticed) = oneshot::channel::<()>();
    let delay_first_event = |mut events: mpsc::Receiver<Event>| {
        let (forward, forwarded) = mpsc::channel(64);
        tokio::spawn(async move {
            let first = events.recv().await.unwrap();
            let _ = noticed.await;
            forward.send(first).await.unwrap();
            while let Some(event) = events.recv().await {
                let _ = forward.send(event).await;
            }
        });
        forwarded
    };
    let slow = Node::start_intercepted(&network, dirs[0].path(), "a", NodeOptions::default(), delay_first_event).await;
    let quick = Node::start(&network, dirs[1].path(), "b", &NAMES).await;
    quick.dial([&slow]);
    // b's `peers` are a and c, in that order. b must get in sync with c, but not with a until a has noticed the connection.
    quick.wait_for_status("connected", |status| status.peers[0].live).await;
    let third = Node::start(&network, dirs[2].path(), "c", &NAMES).await;
    third.dial([&quick]);
    quick.wait_for_status("in sync with c", |status| status.peers[1].in_step).await;
    assert!(!quick.replicator.status().peers[0].in_step, "b must not be in sync with a before a has noticed it");
    notice.send(()).unwrap();
    quick.wait_for_status("in sync with a", |status| status.peers[0].in_step).await;
}

/// Regression: a clock that was set back by an hour made a node that is the only voter refuse its own ballots for that hour.
#[tokio::test(start_paused = true)]
async fn a_single_voter_writes_after_its_clock_is_set_back() {
    let dir = tempfile::tempdir().unwrap();
    let mut journal = journal_at(dir.path());
    let hour = i64::try_from(Duration::from_secs(3600).as_nanos()).unwrap();
    // A ceiling an hour in the future is what the node finds after its clock was set back by an hour.
    journal.append(&[Entry::Ceiling(Ballot(now() + hour))], Lsn(1)).unwrap();
    drop(journal);
    let node = Node::ready_alone(dir.path()).await;
    node.update_ok("k", put("v")).await;
    node.update_ok("k", Update::read()).await;
    node.stop().await;
}

/// Regression: two replicas had reached their memory bound for undecided votes, and so refused forever the rounds that would decide them.
#[tokio::test(start_paused = true)]
async fn replicas_with_too_many_open_votes_complete_them() {
    let opts = NodeOptions { memory: MemoryBounds::of(Some(64 << 20)), ..NodeOptions::default() };
    let mut cluster = Cluster::start_unconnected(Network::new(), opts).await.connected().await;
    cluster.nodes[0].update_ok("k", put("before")).await;
    cluster.stop_all().await;
    // Give a and b eleven large undecided votes each, more than their memory bound allows. c stays down, so both are needed.
    for (n, dir) in cluster.dirs.iter().enumerate().take(2) {
        // The votes are for rounds that c has proposed.
        let slot_of_c = Slot::new(2).unwrap();
        let ballot = Ballot(now()).next_of(slot_of_c);
        // b's values have expired already, so settling them writes deletions.
        let value = Value::from(vec![0; 512 << 10]).expiring((n == 1).then(|| crate::types::Expiry(now())));
        let vote = |key| Entry::Accepted(address_of(&format!("{n}.{key}")), record(ballot, value.clone()));
        let mut journal = journal_at(dir.path());
        (1..=11).for_each(|key| _ = journal.append(&[vote(key)], Lsn(key)).unwrap());
    }
    for n in 0..2 {
        cluster.start_node(n).await;
    }
    for node in &cluster.nodes[..2] {
        node.wait_for_status("settled", |status| status.unsettled == 0 && status.pending == 0).await;
    }
    cluster.nodes[0].update_ok("k", put("after")).await;
}

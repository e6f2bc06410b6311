//! The basic tests of complete drivers: reads, writes, partitions and restarts. `mod.rs` has `Cluster` and `Node`.

use super::*;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_write_here_is_read_there() {
    let cluster = Cluster::start().await;
    let written = cluster.nodes[0].update_ok("k", put("v")).await.after.unwrap();
    assert_eq!(cluster.nodes[0].read_local("k").await.as_ref(), Some(&written), "visible here when it is acknowledged");
    let read = cluster.nodes[1].update_ok("k", Update::read()).await;
    assert_eq!((read.verdict, read.before.as_ref()), (Verdict::Unchanged, Some(&written)));
    for node in &cluster.nodes {
        node.wait_for_value("k", "v").await;
        assert_eq!(node.read_local("k").await, Some(written.clone()), "one version everywhere");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn increments_from_everywhere_count_once() {
    const EACH: i64 = 100;
    let cluster = Cluster::start().await;
    let add = async |node: &Node| {
        let mut unknown = 0;
        for _ in 0..EACH {
            match node.update("n", Update::always(Change::Add(1))).await {
                Decision::Accept(_) => {}
                Decision::Timeout => unknown += 1,
                Decision::Reject(why) => panic!("{why}"),
            }
        }
        unknown
    };
    let (a, b, c) = tokio::join!(add(&cluster.nodes[0]), add(&cluster.nodes[1]), add(&cluster.nodes[2]));
    let read = cluster.nodes[0].update_ok("n", Update::read()).await.before.unwrap();
    let sum: i64 = std::str::from_utf8(read.value.as_bytes()).unwrap().parse().unwrap();
    let all = 3 * EACH;
    assert!((all - (a + b + c)..=all).contains(&sum), "{sum} of {all}, {a}+{b}+{c} unknown");
}

/// Many clients on every node write one key, and know of no home.
#[tokio::test(start_paused = true)]
async fn writes_of_a_contended_key_are_retried_and_count_once() {
    const CLIENTS: usize = 16;
    const EACH: usize = 50;
    let cluster = Arc::new(Cluster::start().await);
    let mut clients = tokio::task::JoinSet::new();
    for client in 0..3 * CLIENTS {
        let cluster = cluster.clone();
        clients.spawn(async move {
            let (mut accepted, mut unknown) = (0, 0);
            for _ in 0..EACH {
                match cluster.nodes[client % 3].update("n", Update::always(Change::Add(1))).await {
                    Decision::Accept(outcome) => {
                        accepted += 1;
                        // An acknowledged write is visible on the node that took it.
                        let here = cluster.nodes[client % 3].read_local("n").await.unwrap();
                        assert!(here.upd >= outcome.after.unwrap().upd);
                    }
                    Decision::Timeout => unknown += 1,
                    Decision::Reject(why) => panic!("{why}"),
                }
            }
            (accepted, unknown)
        });
    }
    let (_, unknown) = assert_counted_once(clients, &cluster.nodes[0]).await;
    assert_eq!(unknown, 0);
}

#[tokio::test(start_paused = true)]
async fn contention_is_reported_although_each_write_gets_through_by_retrying() {
    struct CancelIfContended(tokio_util::sync::CancellationToken);

    impl crate::store::Subscriber for CancelIfContended {
        fn on_commit(&self, _: &crate::store::Frame) {}

        fn on_contended(&self, _: &ShardId, _: &Key) {
            self.0.cancel();
        }
    }

    let (cluster, reported) =
        (Arc::new(Cluster::start_with_latency_ms(15).await), tokio_util::sync::CancellationToken::new());
    let mut clients = tokio::task::JoinSet::new();
    cluster.nodes.iter().for_each(|node| node.replicator.subscribe(Arc::new(CancelIfContended(reported.clone()))));
    for client in 0..6 {
        let cluster = cluster.clone();
        clients.spawn(async move {
            let (mut accepted, mut unknown) = (0, 0);
            for _ in 0..20 {
                let update = Update::always(Change::Add(1));
                let proposal = Proposal { shard: shard(), key: key("n"), update, timeout: Some(TEST_TIMEOUT) };
                match cluster.nodes[client % 3].replicator.try_propose(proposal).await {
                    Ok(Decision::Accept(_)) => accepted += 1,
                    Ok(Decision::Timeout) => unknown += 1,
                    Ok(Decision::Reject(why)) => panic!("{why}"),
                    Err(_) => {}
                }
            }
            (accepted, unknown)
        });
    }
    assert_counted_once(clients, &cluster.nodes[0]).await;
    assert!(reported.is_cancelled());
}

#[tokio::test(start_paused = true)]
async fn conditions_are_evaluated_on_the_chosen_value() {
    let cluster = Cluster::start().await;
    let first = cluster.nodes[0].update_ok("k", put("1")).await.after.unwrap();
    let swap = |upd| Update { condition: Condition::UpdIs(upd), change: Change::Put(Value::from("2")) };
    let second = cluster.nodes[1].update_ok("k", swap(first.upd)).await;
    assert_eq!(second.verdict, Verdict::Written);
    let third = cluster.nodes[2].update_ok("k", swap(first.upd)).await;
    assert_eq!((third.verdict, third.before), (Verdict::ConditionFailed, second.after));
}

#[tokio::test(start_paused = true)]
async fn without_a_majority_a_write_is_rejected_at_once() {
    let cluster = Cluster::start().await;
    cluster.isolate(0);
    let alone = &cluster.nodes[0];
    alone.wait_reachable(1).await;
    let decision = alone.update("k", put("lost")).await;
    assert!(matches!(decision, Decision::Reject(Rejection::NoQuorum(_))), "{decision:?}");
    assert!(alone.replicator.status().health().unwrap_err().contains("1 of 3"));
    cluster.nodes[1].update_ok("k", put("kept")).await;
    cluster.rejoin(0);
    alone.wait_for_value("k", "kept").await;
    alone.wait_ready().await;
    alone.update_ok("k", put("again")).await;
}

#[tokio::test(start_paused = true)]
async fn a_node_that_was_cut_off_fetches_the_writes_it_missed() {
    let cluster = Cluster::start().await;
    cluster.nodes[0].update_ok("deleted", put("v")).await;
    cluster.isolate(2);
    cluster.nodes[0].wait_reachable(2).await;
    for n in 0..50 {
        cluster.nodes[n % 2].update_ok(&format!("k{n:02}"), put("v")).await;
    }
    cluster.nodes[0].update_ok("deleted", Update::del()).await;
    cluster.rejoin(2);
    let late = &cluster.nodes[2];
    late.wait_in_sync().await;
    for n in 0..50 {
        assert!(late.read_local(&format!("k{n:02}")).await.is_some(), "k{n:02} was missed");
    }
    assert_eq!(late.read_local("deleted").await, None);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restart_keeps_everything_and_rejoins() {
    let mut cluster = Cluster::start().await;
    for n in 0..20 {
        cluster.nodes[1].update_ok(&format!("k{n}"), put("v")).await;
    }
    cluster.restart(1).await;
    cluster.nodes[1].wait_ready().await;
    for n in 0..20 {
        cluster.nodes[1].wait_for_value(&format!("k{n}"), "v").await;
    }
    cluster.nodes[1].update_ok("k0", put("after")).await;
    cluster.nodes[0].wait_for_value("k0", "after").await;
}

#[tokio::test(start_paused = true)]
async fn old_journal_segments_are_removed_without_losing_rows() {
    let mut cluster = Cluster::start().await;
    // Segments of 64 KiB: this is several times as many as are kept.
    let big = Update::put(Value::from(vec![b'x'; 32 * 1024]));
    for n in 0..40 {
        cluster.nodes[0].update_ok(&format!("k{n}"), big.clone()).await;
    }
    let journal = cluster.dirs[0].path().join(crate::replication::journal::DIRECTORY);
    let segments = || std::fs::read_dir(&journal).unwrap().count();
    let node = &cluster.nodes[0];
    // The 40 values alone fill at least 20 segments, so fewer than 15 files means that some were removed.
    wait_until("old segments are removed", async || {
        node.update_ok("tick", put("tock")).await;
        segments() < 15
    })
    .await;
    cluster.restart(0).await;
    cluster.nodes[0].wait_ready().await;
    for n in 0..40 {
        assert!(cluster.nodes[0].read_local(&format!("k{n}")).await.is_some(), "k{n} is lost");
    }
}

#[tokio::test(start_paused = true)]
async fn malformed_messages_from_a_peer_do_no_harm() {
    let cluster = Cluster::start().await;
    // Node b sends two bad messages to node a: bytes that do not decode, and a batch from an epoch (7) that does not exist.
    let garbage = Bytes::from_static(b"\xc1 this is no batch");
    cluster.nodes[1].transport.send(&node("a"), garbage).unwrap();
    let batch = encode_batch(7, 0, []);
    cluster.nodes[1].transport.send(&node("a"), batch).unwrap();
    cluster.nodes[1].update_ok("k", put("v")).await;
    cluster.nodes[0].wait_for_value("k", "v").await;
}

#[tokio::test(start_paused = true)]
async fn sequence_numbers_rise_across_restarts() {
    #[derive(Default)]
    struct Seen(parking_lot::Mutex<Vec<u64>>);
    impl Subscriber for Seen {
        fn on_commit(&self, frame: &Frame) {
            self.0.lock().push(frame.seq);
        }
    }
    let mut cluster = Cluster::start().await;
    let seen = Arc::new(Seen::default());
    cluster.nodes[0].replicator.subscribe(seen.clone());
    cluster.nodes[0].update_ok("k", put("1")).await;
    cluster.restart(0).await;
    cluster.nodes[0].replicator.subscribe(seen.clone());
    cluster.nodes[0].wait_ready().await;
    cluster.nodes[0].update_ok("k", put("2")).await;
    let seen = seen.0.lock();
    assert!(seen.len() >= 2 && seen.is_sorted_by(|a, b| a < b), "{seen:?}");
}

#[tokio::test(start_paused = true)]
async fn one_node_alone_agrees_with_itself() {
    let dir = tempfile::tempdir().unwrap();
    let only = Node::ready_alone(dir.path()).await;
    only.update_ok("k", put("v")).await;
    only.stop().await;
    let again = Node::ready_alone(dir.path()).await;
    again.wait_for_value("k", "v").await;
    again.replicator.close().await;
    let late = again.update("k", put("late")).await;
    assert!(matches!(late, Decision::Reject(Rejection::Busy(_))), "{late:?}");
}

/// A program that embeds a node may keep the handle, and start another node on the same port.
#[tokio::test(start_paused = true)]
async fn the_handle_of_a_stopped_replicator_does_not_keep_the_transport() {
    let dir = tempfile::tempdir().unwrap();
    let only = Node::ready_alone(dir.path()).await;
    let (_handle, transport) = (only.replicator.clone(), Arc::downgrade(&only.transport));
    only.stop().await;
    wait_until("the transport is dropped", async || transport.strong_count() == 0).await;
}

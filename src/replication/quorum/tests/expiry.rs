//! Tests that values expire on all nodes, whatever their clocks show. `update_ok` runs an update through a quorum and expects it to be
//! accepted, `stored` is a node's own row or tombstone, and clock skews are in seconds.

use super::*;
use crate::store::feed::EventBatch;
use crate::types::Expiry;

/// A put of a value with this time to live, by the time of `node`.
fn put_with_ttl(node: &Node, value: &'static str, ttl: Duration) -> Update {
    let expires = node.store.time() + i64::try_from(ttl.as_nanos()).unwrap();
    Update::put(Value::from(value).expiring(Some(Expiry(expires))))
}

#[tokio::test(start_paused = true)]
async fn expired_values_are_deleted_everywhere_and_watchers_see_them_as_expired() {
    let cluster = Cluster::start().await;
    let watch = cluster.nodes[1].watch("");
    watch.skip_to_latest();
    for n in 0..30 {
        let node = &cluster.nodes[n % 3];
        node.update_ok(&format!("k{n}"), put_with_ttl(node, "v", Duration::from_millis(300))).await;
    }
    cluster.nodes[0].update_ok("kept", put("v")).await;
    for node in &cluster.nodes {
        for n in 0..30 {
            // No client reads the keys, so the tombstones must come from the background deletion.
            let name = format!("k{n}");
            wait_until(&name, async || node.stored(&name).await.is_some_and(|row| row.op == Op::Del)).await;
        }
        node.wait_for_value("kept", "v").await;
    }
    // The watcher sees all 30 deletions as expirations. The limits of `take` are a number of events and of bytes.
    let mut deleted = 0;
    while deleted < 30 {
        watch.changed().await;
        let EventBatch { events, .. } = watch.take(100, 1 << 20).unwrap();
        let of_expiry = events.iter().filter(|event| event.op == Op::Del);
        deleted += of_expiry.inspect(|event| assert!(event.has_expired, "{event:?}")).count();
    }
    // A client's deletion is not reported as an expiration.
    let removed = cluster.nodes[0].update_ok("kept", Update::del()).await;
    assert_eq!(removed.verdict, Verdict::Written);
    wait_until("the last event", async || {
        watch.take(100, 1 << 20).unwrap().events.iter().any(|event| event.op == Op::Del && !event.has_expired)
    })
    .await;
}

/// Regression: shards were expired one after the other, each to its end, so one value of a quiet org waited for 50 s.
#[tokio::test(start_paused = true)]
async fn a_quiet_shard_waits_for_no_backlog() {
    let cluster = Cluster::start().await;
    let of = |org, namespace| ShardId::parse(org, namespace).unwrap();
    // Puts `count` values that have already expired straight into every node's store.
    let fill = |shard: &ShardId, count: u64| {
        let op = Op::Put(Value::from("v").expiring(Some(Expiry(cluster.nodes[0].store.time()))));
        let (upd, ballot) = (Ballot(1), Ballot(1));
        let frame =
            |seq| Frame { shard: shard.clone(), seq, key: key(&format!("k{seq}")), op: op.clone(), upd, ballot };
        let frames: Vec<_> = (0..count).map(frame).collect();
        cluster.nodes.iter().for_each(|node| node.store.on_commit_together(&frames));
    };
    // How many of the shard's first `count` keys are not deleted yet.
    let left = async |shard: &ShardId, count: u64| {
        let open = cluster.nodes[0].store.get(shard).await.unwrap();
        (0..count).filter(|n| open.stored(&key(&format!("k{n}"))).unwrap().unwrap().op != Op::Del).count()
    };
    let (busy, quiet) = ([of("busy", "a"), of("busy", "b")], [of("busy", "quiet"), of("quiet", "a")]);
    busy.iter().for_each(|shard| fill(shard, 6_000));
    wait_until("deletions begin", async || left(&busy[0], 20).await < 20).await;
    quiet.iter().for_each(|shard| fill(shard, 1));
    for shard in &quiet {
        wait_until("the quiet shard's turn", async || left(shard, 1).await == 0).await;
    }
    wait_until("the second backlog's turn", async || left(&busy[1], 20).await < 20).await;
    // The other three shards were served while much of the first backlog was still left.
    assert!(left(&busy[0], 6_000).await > 1_000);
}

/// Regression: rounds judged expiry by their ballots, so a disk whose ceiling was seconds ahead freed every lock.
#[tokio::test(start_paused = true)]
async fn ballots_that_are_ahead_of_the_time_expire_nothing() {
    let mut cluster = Cluster::start().await;
    let ceiling = Entry::Ceiling(Ballot(now() + 9_000_000_000));
    cluster.restart_after(0, |dir| journal_at(dir).append(&[ceiling], Lsn(1)).map(drop).unwrap()).await;
    cluster.nodes[0].wait_ready().await;
    let take = |node| Update { condition: Condition::Absent, ..put_with_ttl(node, "v", Duration::from_secs(2)) };
    let taken = cluster.nodes[0].update_ok("lock", take(&cluster.nodes[0])).await.after.unwrap();
    assert!(taken.value.has_expired(taken.upd.nanos()), "the ballot must be ahead");
    for node in &cluster.nodes {
        assert_eq!(node.update_ok("lock", take(node)).await.verdict, Verdict::ConditionFailed);
        assert_eq!(node.update_ok("lock", Update::read()).await.after.as_ref(), Some(&taken));
    }
    tokio::time::sleep(Duration::from_secs(2)).await;
    assert_eq!(cluster.nodes[1].update_ok("lock", take(&cluster.nodes[1])).await.verdict, Verdict::Written);
}

/// A clock that is ahead, set while its node runs or before it starts, does not take a lock from its holder.
#[tokio::test(start_paused = true)]
async fn a_lock_is_not_free_to_a_clock_that_is_ahead() {
    for (restarts, seconds) in [(false, 9), (true, 9), (false, 3_600), (true, 3_600)] {
        let mut cluster = Cluster::start().await;
        let ttl = Duration::from_secs(seconds - 1);
        let seconds = i64::try_from(seconds).unwrap();
        let take = |node: &Node, name| Update { condition: Condition::Absent, ..put_with_ttl(node, name, ttl) };
        let taken = cluster.nodes[1].update_ok("lock", take(&cluster.nodes[1], "theirs")).await;
        assert_eq!(taken.verdict, Verdict::Written);
        if restarts {
            cluster.restart_with_skew(0, seconds).await;
            cluster.nodes[0].wait_for_status("connected to a peer", |status| status.reachable > 1).await;
        } else {
            cluster.nodes[0].clock.set_skew_seconds(seconds);
        }
        let tried = cluster.nodes[0].update("lock", take(&cluster.nodes[0], "mine")).await;
        let is_taken = matches!(&tried, Decision::Accept(outcome) if outcome.verdict == Verdict::Written);
        assert!(!is_taken, "{tried:?}");
        assert_eq!(cluster.nodes[1].update_ok("lock", Update::read()).await.after, taken.after);
    }
}

/// Regression: a key that was set again before the background deletion got no event of its expiry.
#[tokio::test(start_paused = true)]
async fn a_value_that_is_replaced_just_after_it_expired_is_reported_once() {
    let cluster = Cluster::start().await;
    let (writer, watch, ttl) = (&cluster.nodes[0], cluster.nodes[1].watch(""), Duration::from_millis(130));
    for _ in 0..10 {
        writer.update_ok("k", put_with_ttl(writer, "v", ttl)).await;
        tokio::time::sleep(ttl + Duration::from_millis(1)).await;
    }
    writer.update_ok("k", put_with_ttl(writer, "replaced in time", TEST_TIMEOUT)).await;
    writer.update_ok("k", put("last")).await;
    cluster.nodes[1].wait_for_value("k", "last").await;
    let events = watch.take(100, 1 << 20).unwrap().events;
    assert_eq!(events.iter().filter(|event| event.has_expired).count(), 10, "{events:?}");
    assert!(events.is_sorted_by(|earlier, later| earlier.upd < later.upd), "{events:?}");
}

/// A node that has missed the write which extended a value's life must not report that it has expired.
#[tokio::test(start_paused = true)]
async fn an_expiry_is_reported_only_if_the_next_write_came_after_it() {
    let cluster = Cluster::start().await;
    let node = &cluster.nodes[0];
    let row = node.update_ok("k", put_with_ttl(node, "v", TEST_TIMEOUT)).await.after.unwrap();
    let [before, after] = [-2, 2].map(|ticks| Ballot(row.value.expires().unwrap().0 + ticks * Ballot::TICK));
    let watch = node.watch("");
    for (next, events) in [(None, 0), (Some(before), 0), (Some(after), 1), (Some(after), 0)] {
        node.store.report_expiry(&shard(), &key("k"), after, |_| next);
        assert_eq!(watch.take(100, 1 << 20).unwrap().events.len(), events, "{next:?}");
    }
}

//! Tests of wrong clocks, on one node and on many (rule 11 of docs/protocol.md). Ballots and versions are timestamps, and peers refuse
//! those that are more than `max_skew` (10 s here) in the future.
//!
//! - A node's *skew* is how far the test has set its wall clock ahead of the true time.
//! - A node whose clock its peers contradict applies a *correction* (`status.clock_correction_us`).
//! - A node that has run with a skew keeps a *future ceiling* on its disk, even after its clock is set right. The status reports that as
//!   `overshoot`.
//! - If all nodes have future ceilings, the cluster keeps using that wrong time, because ballots must not go back. The status reports its
//!   lead over the clocks as `ahead_of_time`.
//!
//! The cluster has three nodes. `isolate(n)` cuts node `n` off, and `wait_reachable(n)` waits until a node reaches `n` voters, itself
//! included.

use super::*;
use crate::replication::register::Bundle;
use crate::types::RoundKind;
use crate::types::Slot;

const HOUR: i64 = 3_600;

/// How far a version is from the machine's time, in seconds.
fn seconds_ahead(upd: Ballot) -> i64 {
    (upd.nanos() - now()) / 1_000_000_000
}

/// One clock jumps forward and back, by up to a day. Its node keeps using the others' time, and its ceiling stays near theirs,
/// so that it can vote again right after a restart.
#[tokio::test(start_paused = true)]
async fn a_clock_that_jumps_does_no_harm() {
    let mut cluster = Cluster::start().await;
    let before = cluster.nodes[0].update_ok("k", put("0")).await.after.unwrap().upd;
    for (n, seconds) in [600, -3600, 0, 86_400].into_iter().enumerate() {
        cluster.nodes[0].clock.set_skew_seconds(seconds);
        for (node, name) in cluster.nodes.iter().zip(NAMES) {
            let upd = node.update_ok(&format!("k{n}"), put("v")).await.after.unwrap().upd;
            let since = Duration::from_nanos(u64::try_from(upd.nanos() - before.nanos()).unwrap());
            assert!(
                since < Duration::from_secs(30),
                "with a skew of {seconds} s, the version from {name} jumped by {since:?}"
            );
        }
    }
    // The clock was left a day (86,400 s) ahead, so the correction must be about minus one day.
    let corrected = |status: &QuorumStatus| status.clock_correction_us < -80_000_000_000;
    cluster.nodes[0].wait_for_status("corrected", corrected).await;
    cluster.restart(0).await;
    cluster.nodes[0].wait_ready().await;
    cluster.nodes[0].update_ok("k", put("1")).await;
}

/// If two nodes start, neither can tell whose clock is wrong. The one that is ahead is refused, and says so.
#[tokio::test(start_paused = true)]
async fn of_two_nodes_whose_clocks_disagree_the_one_ahead_is_refused() {
    let mut cluster = Cluster::start().await;
    cluster.isolate(2);
    restart_first_two(&mut cluster, 600).await;
    cluster.nodes[0].wait_reachable(2).await;
    let decision = cluster.nodes[0].update("k", put("v")).await;
    assert!(matches!(&decision, Decision::Reject(Rejection::Refused(why)) if why.contains("max_skew")), "{decision:?}");
    cluster.nodes[0].clock.set_skew_seconds(0);
    cluster.rejoin(2);
    cluster.nodes[1].wait_reachable(3).await;
    cluster.nodes[1].update_ok("k", put("w")).await;
}

/// Restarts the first two nodes so that neither learns the time from a running one. The first one's clock is `seconds` ahead.
async fn restart_first_two(cluster: &mut Cluster, seconds: i64) {
    cluster.stop(1).await;
    cluster.restart_with_skew(0, seconds).await;
    cluster.start_node(1).await;
}

#[tokio::test(start_paused = true)]
async fn a_node_that_starts_with_a_wrong_clock_takes_the_time_of_one_that_runs() {
    let mut cluster = Cluster::start().await;
    cluster.isolate(2);
    for seconds in [600, -HOUR] {
        cluster.restart_with_skew(0, seconds).await;
        cluster.nodes[0].wait_ready().await;
        assert!(seconds_ahead(cluster.nodes[0].update_ok("k", put("v")).await.after.unwrap().upd).abs() < 60);
    }
}

/// Regression: with only one peer in reach, no majority contradicted a clock that was set while the node ran. The ballots that it issued
/// meanwhile locked it out for the length of the jump, even once the clock was right again.
#[tokio::test(start_paused = true)]
async fn a_clock_that_jumps_with_one_peer_in_reach_does_no_harm() {
    let cluster = Cluster::start().await;
    cluster.isolate(2);
    cluster.nodes[0].wait_reachable(2).await;
    for seconds in [600, -3600, 0] {
        cluster.nodes[0].clock.set_skew_seconds(seconds);
        cluster.nodes[0].update_ok("k", put("v")).await;
    }
}

/// Regression: a clock that was set right while the node ran was not trusted until a majority confirmed it. With the third node away nobody
/// could, and two nodes with the right time refused each other's ballots until one was restarted.
#[tokio::test(start_paused = true)]
async fn a_clock_set_right_is_believed_once_one_peer_agrees() {
    let mut cluster = Cluster::start().await;
    cluster.isolate(2);
    restart_first_two(&mut cluster, -600).await;
    cluster.nodes[1].wait_reachable(2).await;
    let refused = cluster.nodes[1].update("k", put("v")).await;
    assert!(matches!(&refused, Decision::Reject(Rejection::Refused(why)) if why.contains("max_skew")), "{refused:?}");
    cluster.nodes[0].clock.set_skew_seconds(0);
    wait_until("both to agree on the time", async || {
        matches!(cluster.nodes[1].update("k", put("v")).await, Decision::Accept(_))
    })
    .await;
    cluster.nodes[0].update_ok("k", put("w")).await;
    cluster.nodes[0].wait_for_status("uncorrected", |status| status.clock_correction_us == 0).await;
}

/// Regression: three nodes whose clocks were an hour ahead, all stopped and started with clocks that were right, refused every write until
/// that hour had passed: each found the others' ballots, and its own, too far ahead of its clock.
#[tokio::test(start_paused = true)]
async fn a_cluster_whose_clocks_were_ahead_goes_on_from_there() {
    for seconds in [HOUR, 365 * 24 * HOUR] {
        let mut cluster = Cluster::start().await;
        cluster.restart_all(seconds).await;
        let before = cluster.nodes[0].update_ok("k", put("0")).await.after.unwrap().upd;
        assert!(seconds_ahead(before) > seconds - 60);
        cluster.restart_all(0).await;
        for (n, node) in cluster.nodes.iter().enumerate() {
            node.wait_ready().await;
            let upd = node.update_ok("k", put("1")).await.after.unwrap().upd;
            assert!(upd > before, "versions must keep rising");
            // Versions continue from the old, wrong time, and do not jump further ahead.
            assert!(seconds_ahead(upd) < seconds + 60, "versions must not jump further ahead");
            node.update_ok(&format!("new {n}"), put("2")).await;
            node.update_ok("k", Update::read()).await;
            node.wait_for_status("ahead of time", |status| {
                status.ahead_of_time.is_some_and(|ahead| ahead.as_secs().abs_diff(seconds.unsigned_abs()) < 60)
            })
            .await;
        }
        for node in &cluster.nodes {
            assert_eq!(node.replicator.status().clock_correction_us, 0, "a right clock needs no correction");
        }
    }
}

/// Regression: clocks were corrected one after the other. The first right one was outvoted by the others and kept the wrong time forever,
/// as did the next.
#[tokio::test(start_paused = true)]
async fn clocks_set_right_one_by_one_are_believed_once_most_are() {
    let mut cluster = Cluster::start().await;
    cluster.restart_all(HOUR).await;
    for n in [1, 2, 0] {
        cluster.restart_with_skew(n, 0).await;
        cluster.nodes[n].wait_ready().await;
        for node in &cluster.nodes {
            node.update_ok("k", put("v")).await;
        }
    }
    for node in &cluster.nodes {
        node.wait_for_status("uncorrected", |status| status.clock_correction_us == 0).await;
    }
    // And while they run: a majority that is set together is believed at once.
    for node in &cluster.nodes {
        node.clock.set_skew_seconds(-HOUR);
    }
    for node in &cluster.nodes {
        node.update_ok("k", put("w")).await;
        node.wait_for_status("uncorrected", |status| status.clock_correction_us == 0).await;
    }
}

/// One node has a ceiling an hour in the future, from a clock that once was wrong.
/// Another replica proposes its clients' writes, with the right
/// time. Regression: they were all refused for that hour.
#[tokio::test(start_paused = true)]
async fn one_disk_that_is_ahead_is_served_by_the_others() {
    let mut cluster = Cluster::start().await;
    cluster.nodes[1].update_ok("k", put("0")).await;
    restart_with_future_ceiling(&mut cluster, Vec::new()).await;
    for node in &cluster.nodes {
        let upd = node.update_ok("k", put("1")).await.after.unwrap().upd;
        assert!(seconds_ahead(upd) < 60, "a new version must have the true time");
        assert_eq!(node.update_ok("k", Update::read()).await.before.unwrap().upd, upd);
    }
    assert!(cluster.nodes.iter().all(|node| node.replicator.status().ahead_of_time.is_none()));
    assert!(seconds_ahead(Ballot(cluster.nodes[0].store.time())) < 60, "values must expire by the true time");
}

/// A node with a future ceiling cannot complete its undecided votes itself, so the others must. Any such vote may belong to an
/// acknowledged write. The test plants the votes in the node's journal.
///
/// Regression: such a vote was overwritten. A transaction's vote was never completed, so that its node was not ready.
#[tokio::test(start_paused = true)]
async fn the_votes_on_a_disk_that_is_ahead_are_completed_by_the_others() {
    let mut cluster = Cluster::start().await;
    cluster.nodes[1].update_ok("written", put("0")).await;
    cluster.nodes[1].update_ok("superseded", put("newer")).await;
    let mut clock = HybridClock::new(Slot::new(2).unwrap(), Duration::ZERO, Ballot::ZERO);
    let old = clock.issue_for(RoundKind::Single, now() - 60_000_000_000);
    let (single_ballot, bundle_ballot) =
        (clock.issue_for(RoundKind::Single, now()), clock.issue_for(RoundKind::Bundle, now()));
    let records = ["x", "y"].map(|name| (key(name), record(bundle_ballot, "voted"))).into();
    // Votes on a key with an older value, on a new key, on a key that has been written since (that vote loses), and of a transaction.
    let votes = vec![
        Entry::Accepted(address_of("written"), record(single_ballot, "voted")),
        Entry::Accepted(address_of("absent"), record(single_ballot, "voted")),
        Entry::Accepted(address_of("superseded"), record(old, "voted")),
        Entry::Bundled(Bundle { shard: shard(), id: bundle_ballot, ballot: bundle_ballot, records }),
    ];
    restart_with_future_ceiling(&mut cluster, votes).await;
    cluster.nodes[0].wait_for_status("settled", |status| status.unsettled == 0 && status.pending == 0).await;
    cluster.isolate(0);
    for (name, value) in
        [("written", "voted"), ("absent", "voted"), ("superseded", "newer"), ("x", "voted"), ("y", "voted")]
    {
        let row = cluster.nodes[1].update_ok(name, Update::read()).await.before;
        assert_eq!(row.map(|row| row.value), Some(value.into()), "{name}");
    }
}

/// Regression: a node that started with its clock ahead moved its ceiling there, for a promise or a round of its own. It then could not
/// vote until that time had come, even with its clock set right.
#[tokio::test(start_paused = true)]
async fn a_clock_that_is_in_doubt_does_not_put_its_disk_ahead() {
    let mut cluster = Cluster::start().await;
    cluster.isolate(2);
    restart_first_two(&mut cluster, 600).await;
    cluster.nodes[0].wait_reachable(2).await;
    cluster.nodes[1].wait_reachable(2).await;
    assert!(matches!(cluster.nodes[0].update("k", put("v")).await, Decision::Reject(Rejection::Refused(_))));
    tokio::time::sleep(Duration::from_secs(1)).await;
    cluster.nodes[1].update_ok("k", put("w")).await;
    cluster.restart_with_skew(0, 0).await;
    assert!(seconds_ahead(cluster.nodes[0].replicator.status().ceiling) < 60);
}

/// Restarts the first node with these entries in its journal, and a ceiling an hour in the future.
async fn restart_with_future_ceiling(cluster: &mut Cluster, mut entries: Vec<Entry>) {
    let ahead = i64::try_from(Duration::from_secs(3_600).as_nanos()).unwrap();
    entries.push(Entry::Ceiling(Ballot(now() + ahead)));
    cluster
        .restart_after(0, |dir| {
            journal_at(dir).append(&entries, Lsn(entries.len() as u64)).unwrap();
        })
        .await;
    cluster.nodes[0].wait_reachable(3).await;
    cluster.nodes[0].wait_for_status("with a future ceiling", |status| status.overshoot.is_some()).await;
}

/// Regression: a peer's clock was known only from its last message, and an idle cluster sends none. A host that had started with a wrong
/// clock counted as wrong for hours, and formed a majority with the next such host against the third.
#[tokio::test(start_paused = true)]
async fn an_idle_cluster_knows_how_far_its_clocks_are_apart() {
    let cluster = Cluster::start().await;
    // Whether the skew of node 0, as node 1 has measured it, is within this range of microseconds.
    let measured_skew_is_in = |range_us: std::ops::Range<i64>| {
        let status = cluster.nodes[1].replicator.status();
        status.peers.iter().any(|peer| peer.slot == 0 && peer.clock_skew_us.is_some_and(|us| range_us.contains(&us)))
    };
    // Put node 0's clock 0.9 s ahead, too little to count as a jump.
    cluster.nodes[0].clock.skew_nanos.store(900_000_000, Ordering::Relaxed);
    wait_until("node 1 measures the skew", async || measured_skew_is_in(500_000..900_001)).await;
    cluster.nodes[0].clock.set_skew_seconds(0);
    wait_until("node 1 measures no skew", async || measured_skew_is_in(-100_000..400_000)).await;
}

/// Regression: a clock that a majority contradicted was corrected once for each queued message. Writes of that moment got ballots minutes
/// ahead, which no node accepted until that time had come. Found by the simulation.
#[tokio::test(start_paused = true)]
async fn a_clock_is_corrected_once_however_many_say_that_it_is_wrong() {
    let dirs: [_; 3] = std::array::from_fn(|_| tempfile::tempdir().unwrap());
    let network = Network::new();
    // Route a's transport events through a channel, so that the test can inject its own.
    let (event_tx, event_rx) = mpsc::channel(100);
    let mut forwarder = None;
    let intercept = |mut events: mpsc::Receiver<Event>| {
        let event_tx = event_tx.clone();
        forwarder = Some(tokio::spawn(async move {
            while let Some(event) = events.recv().await {
                let _ = event_tx.send(event).await;
            }
        }));
        event_rx
    };
    let node_a = Node::start_intercepted(&network, dirs[0].path(), "a", NodeOptions::default(), intercept).await;
    let mut others = Vec::new();
    for (dir, name) in dirs[1..].iter().zip(&NAMES[1..]) {
        let other = Node::start(&network, dir.path(), name, &NAMES).await;
        other.dial([&node_a]);
        others.push(other);
    }
    node_a.wait_reachable(3).await;
    // Stop the real events, and queue twenty messages whose senders' clocks are 70 s ahead.
    forwarder.unwrap().abort();
    let wall = now() + 70_000_000_000;
    let message = encode_batch(1, wall, []);
    for name in NAMES[1..].iter().cycle().take(20) {
        event_tx.try_send(Event::Message { node: node(name), message: message.clone() }).unwrap();
    }
    node_a.wait_for_status("corrected", |status| status.clock_correction_us != 0).await;
    let seconds = node_a.replicator.status().clock_correction_us / 1_000_000;
    assert!((60..80).contains(&seconds), "expected one correction of about 70 s, got {seconds} s");
}

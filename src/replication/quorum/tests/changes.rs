//! Tests of changes of voters on complete drivers: a node joins, gets a vote, leaves, or loses its disk.
//!
//! Each change takes two epochs: a *joint* one, in which old and new voters decide together, and the final one. So a cluster is in epoch 3
//! after its first change. `recover()` is the operator's command that makes one node the only voter if a majority is lost for good.
//!
//! A `Cluster` (`mod.rs`) starts with the voters `NAMES`: a, b and c, at indexes 0 to 2. `cut` and `heal` act on one link, and `isolate(n)`
//! and `rejoin(n)` on all links of node `n` to the other initial voters.

use std::sync::atomic::{AtomicBool, AtomicUsize};

use super::*;
use crate::cluster::membership::Member;

/// Writes all the time, one key after the other, and remembers what was acknowledged.
struct WriteLoad {
    stop: Arc<AtomicBool>,
    task: tokio::task::JoinHandle<Vec<String>>,
    acknowledged: Arc<AtomicUsize>,
}

impl WriteLoad {
    fn on(node: &Node) -> Self {
        let (stop, acknowledged) = (Arc::<AtomicBool>::default(), Arc::<AtomicUsize>::default());
        let (replicator, stopped, count) = (node.replicator.clone(), stop.clone(), acknowledged.clone());
        let task = tokio::spawn(async move {
            let mut written = Vec::new();
            for n in 0.. {
                if stopped.load(Ordering::Relaxed) {
                    break;
                }
                let name = format!("load{n}");
                let timeout = Some(Duration::from_secs(5));
                let proposal = Proposal { shard: shard(), key: key(&name), update: put(&name), timeout };
                if matches!(replicator.propose(proposal).await, Decision::Accept(_)) {
                    written.push(name);
                    count.fetch_add(1, Ordering::Relaxed);
                } else {
                    // A rejection returns at once. Without this pause the loop would spin, and the paused clock would never advance.
                    tokio::time::sleep(Duration::from_millis(5)).await;
                }
            }
            written
        });
        Self { stop, task, acknowledged }
    }

    /// Waits until more has been acknowledged.
    async fn wait_for_progress(&self) {
        let before = self.acknowledged.load(Ordering::Relaxed);
        wait_until("writes go on", async || self.acknowledged.load(Ordering::Relaxed) > before + 10).await;
    }

    /// Stops; every acknowledged write must be on this node.
    async fn stop_and_verify(self, node: &Node) {
        self.stop.store(true, Ordering::Relaxed);
        for name in self.task.await.unwrap() {
            node.wait_for_value(&name, &name).await;
        }
    }
}

impl Node {
    /// Waits until exactly these nodes are the voters, and no change is under way.
    pub(super) async fn wait_for_voters(&self, names: &[&str]) {
        let voters: Vec<_> = names.iter().map(|name| node(name)).collect();
        self.wait_for_config(|membership| !membership.is_joint() && membership.voter_names().iter().eq(&voters)).await;
    }

    /// Waits until the node reports that it is no member, for a reason that contains `why`.
    pub(super) async fn wait_not_member(&self, why: &str) {
        self.wait_for_status(why, |status| status.not_joined.as_ref().is_some_and(|reason| reason.contains(why))).await;
    }

    pub(super) async fn wait_until_member(&self) {
        self.wait_for_status("a member", |status| status.not_joined.is_none()).await;
    }
}

impl Cluster {
    /// Adds two observers, d and e, that use the shard and are not connected to each other. Returns their indexes.
    pub(super) async fn add_two_unconnected_observers(&mut self) -> (usize, usize) {
        let (d, e) = (self.join("d", &NAMES).await, self.join("e", &NAMES).await);
        self.cut("d", "e");
        for n in [d, e] {
            self.nodes[n].wait_ready().await;
            self.nodes[n].update_ok("k", put("v")).await;
            self.nodes[n].read_local("k").await;
        }
        (d, e)
    }

    /// Starts a node whose configuration file names these `voters`, and connects it to all others. Returns its index.
    pub(super) async fn join(&mut self, name: &str, voters: &[&str]) -> usize {
        let dir = tempfile::tempdir().unwrap();
        let node = Node::start(&self.network, dir.path(), name, voters).await;
        node.dial(&self.nodes);
        self.dirs.push(dir);
        self.nodes.push(node);
        self.nodes.len() - 1
    }

    /// As if the disk had been lost: the node comes back with an empty directory.
    pub(super) async fn wipe(&mut self, n: usize) {
        let lost = std::mem::replace(&mut self.dirs[n], tempfile::tempdir().unwrap());
        self.restart(n).await;
        drop(lost);
    }
}

pub(super) fn add(name: &str) -> VoterChange {
    VoterChange::Add(node(name))
}

#[tokio::test(start_paused = true)]
async fn a_node_joins_gets_a_vote_and_is_removed_again_under_load() {
    let mut cluster = Cluster::start_with_latency_ms(3).await;
    let load = WriteLoad::on(&cluster.nodes[0]);
    let d = cluster.join("d", &NAMES).await;
    cluster.nodes[d].wait_until_member().await;
    load.wait_for_progress().await;
    cluster.nodes[1].replicator.change(add("d")).await.unwrap();
    for node in &cluster.nodes {
        node.wait_for_voters(&["a", "b", "c", "d"]).await;
    }
    load.wait_for_progress().await;
    let refused = cluster.nodes[2].replicator.change(add("x")).await.unwrap_err().to_string();
    assert!(refused.contains("cannot add x: x is no member"), "{refused}");
    cluster.nodes[2].replicator.change(VoterChange::Remove(node("c"))).await.unwrap();
    for node in &cluster.nodes {
        node.wait_for_voters(&["a", "b", "d"]).await;
    }
    cluster.nodes[2].wait_until_member().await;
    load.wait_for_progress().await;
    // d's vote counts: a and d decide.
    cluster.cut("a", "b");
    cluster.cut("a", "c");
    cluster.nodes[0].update_ok("late", put("v")).await;
    load.wait_for_progress().await;
    cluster.heal("a", "b");
    cluster.heal("a", "c");
    load.stop_and_verify(&cluster.nodes[d]).await;
}

/// Regression: new voters refused ballots up to ceilings that were still in the future, so versions jumped there.
#[tokio::test(start_paused = true)]
async fn versions_keep_to_the_time_through_a_change() {
    let mut cluster = Cluster::start_with_latency_ms(3).await;
    let d = cluster.join("d", &NAMES).await;
    cluster.nodes[d].wait_until_member().await;
    cluster.nodes[1].replicator.change(add("d")).await.unwrap();
    for node in &cluster.nodes {
        let upd = node.update_ok("k", put("v")).await.after.unwrap().upd;
        assert!(upd.nanos() <= now(), "{} ns ahead", upd.nanos() - now());
    }
}

#[tokio::test(start_paused = true)]
async fn an_observer_that_knows_only_addresses_reads_and_writes() {
    let mut cluster = Cluster::start().await;
    cluster.nodes[0].update_ok("k", put("v")).await;
    let d = cluster.join("d", &[]).await;
    cluster.nodes[d].wait_ready().await;
    cluster.nodes[d].wait_for_value("k", "v").await;
    let read = cluster.nodes[d].update_ok("k", Update::read()).await;
    assert_eq!(read.before.unwrap().value, Value::from("v"));
    cluster.nodes[d].update_ok("k", put("w")).await;
    cluster.nodes[1].wait_for_value("k", "w").await;
    cluster.nodes[d].wait_for_value("k", "w").await;
    cluster.nodes[2].update_ok("k", put("x")).await;
    cluster.nodes[d].wait_for_value("k", "x").await;
}

/// Regression: an observer's write reached another observer, to which it is not connected, only with the next comparison of rows.
#[tokio::test(start_paused = true)]
async fn unconnected_observers_get_each_others_writes() {
    let mut cluster = Cluster::start().await;
    let (d, e) = cluster.add_two_unconnected_observers().await;
    // The voters must pass each commit on. If e learnt of them only by comparing rows, which takes seconds each time, the 20 writes would
    // exceed the timeout.
    let all_arrived = tokio::time::timeout(TEST_TIMEOUT, async {
        for n in 0..20 {
            let name = format!("k{n}");
            cluster.nodes[d].update_ok(&name, put("w")).await;
            cluster.nodes[e].wait_for_value(&name, "w").await;
        }
    });
    all_arrived.await.expect("each write must reach e without a comparison of rows");
}

#[tokio::test(start_paused = true)]
async fn a_lost_disk_is_replaced_automatically_each_time() {
    let mut cluster = Cluster::start_with_latency_ms(3).await;
    let load = WriteLoad::on(&cluster.nodes[0]);
    for _ in 0..3 {
        let before = cluster.nodes[0].replicator.membership().borrow().epoch();
        cluster.wipe(2).await;
        for node in &cluster.nodes {
            node.wait_for_epoch(before + 2).await;
        }
        cluster.nodes[2].wait_ready().await;
        load.wait_for_progress().await;
    }
    // Its vote counts again.
    cluster.cut("a", "b");
    load.wait_for_progress().await;
    cluster.heal("a", "b");
    load.stop_and_verify(&cluster.nodes[2]).await;
}

/// Regression: a voter on an empty disk served local reads as soon as it was given a vote, before it had the rows.
#[tokio::test(start_paused = true)]
async fn a_new_voter_s_local_reads_wait_for_its_rows() {
    const KEYS: usize = 64;
    /// Delays calls, in which rows are fetched, but not messages, which carry votes. So the new disk gets its vote before its rows.
    struct SlowCalls;

    impl NetworkModel for SlowCalls {
        fn packet(&self, _: &NodeId, _: &NodeId) -> Option<Duration> {
            Some(Duration::from_millis(100))
        }
    }
    let mut cluster = Cluster::start_on(Network::with_model(Arc::new(SlowCalls))).await;
    let value = "v".repeat(512 * 1024);
    for n in 0..KEYS {
        cluster.nodes[0].update_ok(&format!("k{n}"), put(&value)).await;
    }
    cluster.wipe(2).await;
    let node = &cluster.nodes[2];
    // Until the node is ready: whenever it allows local reads (`has_copy`), it must have all rows. The test means something only if
    // it also sees the node in a later epoch with rows still missing.
    let mut saw_missing_rows = false;
    while node.replicator.status().ready().is_err() {
        if node.replicator.has_copy(&shard()) {
            let shard = node.open_shard().await;
            let present = (0..KEYS).filter(|n| shard.read(&key(&format!("k{n}"))).unwrap().is_some()).count();
            assert_eq!(present, KEYS, "the node allows local reads, so it must have all rows");
        } else if !saw_missing_rows && node.replicator.membership().borrow().epoch() > 1 {
            let shard = node.open_shard().await;
            saw_missing_rows = (0..KEYS).any(|n| shard.stored(&key(&format!("k{n}"))).unwrap().is_none());
        }
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
    assert!(saw_missing_rows, "expected the node to get its vote before its rows");
    node.wait_for_value("k0", &value).await;
}

/// Regression: two processes with the same name kept replacing each other's disk.
#[tokio::test(start_paused = true)]
async fn a_second_process_of_a_name_waits_until_the_first_is_gone() {
    let mut cluster = Cluster::start().await;
    cluster.nodes[0].update_ok("k", put("v")).await;
    let dir = tempfile::tempdir().unwrap();
    let duplicate = Node::start(&cluster.network, dir.path(), "c", &NAMES).await;
    for other in &cluster.nodes[..2] {
        duplicate.dial([other]);
        other.dial([&duplicate]);
    }
    let refused_by = |other: &str| {
        let refusals = duplicate.transport.refusals();
        refusals.iter().any(|refusal| refusal.node == Some(node(other)) && refusal.reason.contains("on another disk"))
    };
    wait_until("both peers refuse the duplicate", async || refused_by("a") && refused_by("b")).await;
    // Its configuration file names it as a voter, but it must not answer local reads from its empty disk.
    assert!(!duplicate.replicator.has_copy(&shard()));
    cluster.nodes[0].update_ok("k", put("w")).await;
    assert_eq!(cluster.nodes[0].replicator.status().reachable, 3);
    assert_eq!(cluster.nodes[0].replicator.membership().borrow().epoch(), 1);

    // Once the original c is gone, the second process replaces its disk.
    cluster.nodes.remove(2).stop().await;
    duplicate.wait_for_epoch(3).await;
    duplicate.wait_for_value("k", "w").await;
}

/// Regression: two processes with the same name, connected to different nodes, kept replacing each other's disk.
#[tokio::test(start_paused = true)]
async fn a_duplicate_node_gets_no_slot_from_a_voter_that_has_not_met_the_original() {
    let (network, dirs) = (Network::new(), [(); 4].map(|()| tempfile::tempdir().unwrap()));
    let start = async |n: usize, name| Node::start(&network, dirs[n].path(), name, &NAMES).await;
    let (a, b, c) = (start(0, "a").await, start(1, "b").await, start(2, "c").await);
    a.dial([&b, &c]);
    // The configuration records c's disk once one node, here a, is connected to all initial voters.
    let disk_of_c = |membership: &Membership| membership.newest_disk(&node("c"));
    let disk = async |node: &Node| disk_of_c(&node.wait_for_config(|membership| disk_of_c(membership).is_some()).await);
    let first = disk(&b).await;
    // A second process named c connects only to b, which has never been connected to the original.
    let duplicate = start(3, "c").await;
    duplicate.dial([&b]);
    duplicate.wait_not_member("a node called c is connected to a already").await;
    assert_eq!(disk(&a).await, first);

    c.stop().await;
    duplicate.wait_ready().await;
    assert_ne!(disk(&a).await, first);
}

/// A rollout replaces the next pod as soon as this one is ready. If this node's vote still belonged to the lost disk, losing the next
/// disk would be one loss too many.
#[tokio::test(start_paused = true)]
async fn a_node_is_not_ready_before_its_new_disk_has_its_vote() {
    let mut cluster = Cluster::start().await;
    cluster.nodes[0].update_ok("k", put("v")).await;
    for round in 0..2 {
        for (n, name) in NAMES.iter().enumerate() {
            let slots = |node: &Node| -> Vec<usize> {
                let membership = node.replicator.membership().borrow().clone();
                membership.voters().filter(|voter| voter.node.as_str() == *name).map(Member::slot_index).collect()
            };
            // Once the node is ready, it must vote with exactly one slot, that of its new disk.
            let before = slots(&cluster.nodes[n]);
            cluster.wipe(n).await;
            cluster.nodes[n].wait_ready().await;
            let after = slots(&cluster.nodes[n]);
            assert!(after.len() == 1 && after != before, "round {round}, {name}: slots {before:?}, then {after:?}");
        }
    }
    cluster.nodes[0].wait_for_value("k", "v").await;
}

#[tokio::test(start_paused = true)]
async fn a_voter_is_not_removed_if_the_rest_would_have_no_reachable_majority() {
    let cluster = Cluster::start().await;
    cluster.isolate(1);
    cluster.nodes[0].wait_reachable(2).await;
    let refused = cluster.nodes[0].replicator.change(VoterChange::Remove(node("c"))).await.unwrap_err().to_string();
    assert!(refused.contains("1 of 2 voters, 2 needed"), "{refused}");
    cluster.nodes[0].update_ok("k", put("v")).await;
    cluster.nodes[0].replicator.change(VoterChange::Remove(node("b"))).await.unwrap();
    cluster.nodes[0].wait_for_voters(&["a", "c"]).await;
    cluster.nodes[0].update_ok("k", put("w")).await;
}

/// Copies a directory recursively.
pub(super) fn copy(from: &Path, to: &Path) {
    std::fs::create_dir_all(to).unwrap();
    for entry in std::fs::read_dir(from).unwrap() {
        let entry = entry.unwrap();
        let to = to.join(entry.file_name());
        if entry.file_type().unwrap().is_dir() {
            copy(&entry.path(), &to);
        } else {
            std::fs::copy(entry.path(), to).unwrap();
        }
    }
}

/// A cluster whose third node runs on an old copy of its data directory. That has `k`, but lacks the later
/// promises for the key `later_key`.
async fn with_rolled_back_disk(later_key: &str) -> Cluster {
    let mut cluster = Cluster::start().await;
    cluster.nodes[0].update_ok("k", put("old")).await;
    cluster.nodes[2].wait_for_value("k", "old").await;
    // Flush the row to the shard file. Otherwise the copy might hold only a vote for it.
    cluster.nodes[2].open_shard().await.checkpoint().await.unwrap();
    let old_copy = tempfile::tempdir().unwrap();
    copy(cluster.dirs[2].path(), old_copy.path());
    for n in 0..20 {
        cluster.nodes[2].update_ok(later_key, put(&format!("{n}"))).await;
    }
    // There is no gossip here, so the others learn its journal position only when it reconnects.
    cluster.isolate(2);
    cluster.nodes[2].wait_reachable(1).await;
    cluster.rejoin(2);
    cluster.nodes[2].wait_reachable(3).await;
    let lost = std::mem::replace(&mut cluster.dirs[2], old_copy);
    cluster.restart(2).await;
    drop(lost);
    cluster.nodes[2].wait_fenced().await;
    cluster
}

/// Regression: the peers kept what they had seen of the disk only in memory.
#[tokio::test(start_paused = true)]
async fn a_rolled_back_disk_is_detected_after_its_peer_has_restarted() {
    let mut cluster = Cluster::start().await;
    cluster.nodes[2].update_ok("k", put("old")).await;
    cluster.nodes[2].open_shard().await.checkpoint().await.unwrap();
    let old_copy = tempfile::tempdir().unwrap();
    copy(cluster.dirs[2].path(), old_copy.path());
    // After the copy, c votes on a write with a alone. Then a restarts, and c comes back on the copy. a must still detect that.
    tokio::time::sleep(Duration::from_secs(2)).await;
    cluster.isolate(1);
    cluster.nodes[0].wait_reachable(2).await;
    cluster.nodes[0].update_ok("k", put("new")).await;
    cluster.stop(2).await;
    cluster.restart(0).await;
    cluster.dirs[2] = old_copy;
    cluster.start_node(2).await;
    cluster.nodes[2].wait_fenced().await;
}

#[tokio::test(start_paused = true)]
async fn a_rolled_back_disk_does_not_vote_and_restarts_with_a_new_id() {
    let mut cluster = with_rolled_back_disk("k").await;
    let rolled_back = &cluster.nodes[2];
    let decision = rolled_back.update("k", put("x")).await;
    assert!(matches!(&decision, Decision::Reject(Rejection::NoQuorum(why)) if why.contains("vote")), "{decision:?}");
    // A round that it began before it was fenced may leave one write with an unknown outcome.
    wait_until("a write succeeds", async || {
        matches!(cluster.nodes[0].update("k", put("new")).await, Decision::Accept(_))
    })
    .await;
    // Its vote counts for nobody: with b gone as well, a is alone.
    cluster.cut("a", "b");
    cluster.nodes[0].wait_reachable(1).await;
    cluster.heal("a", "b");
    cluster.nodes[0].wait_reachable(2).await;
    cluster.restart(2).await;
    // After the restart, c has a new disk id, and one change of voters gives it back its vote.
    cluster.nodes[2].wait_for_epoch(3).await;
    cluster.nodes[2].wait_for_value("k", "new").await;
    cluster.cut("a", "b");
    cluster.nodes[2].update_ok("k", put("newest")).await;
}

#[tokio::test(start_paused = true)]
async fn with_two_of_three_disks_lost_the_last_one_decides_alone_after_recover() {
    let mut cluster = Cluster::start().await;
    cluster.put_everywhere("k", "v").await;
    cluster.isolate(0);
    // Each connects only to the node that remembers its old disk, before the two connect to each other.
    cluster.cut("b", "c");
    cluster.wipe(1).await;
    cluster.wipe(2).await;
    cluster.rejoin(0);
    cluster.nodes[0]
        .wait_for_status("alone", |status| status.no_quorum.as_ref().is_some_and(|why| why.contains("recover")))
        .await;
    cluster.nodes[1].wait_for_status("no member", |status| status.not_joined.is_some()).await;
    cluster.nodes[2].wait_for_status("no member", |status| status.not_joined.is_some()).await;
    cluster.heal("b", "c");
    assert!(matches!(cluster.nodes[0].update("k", put("w")).await, Decision::Reject(_)));
    cluster.nodes[0].replicator.recover().await.unwrap();
    cluster.nodes[0].update_ok("k", put("w")).await;
    for n in [1, 2] {
        cluster.nodes[n].wait_until_member().await;
        cluster.nodes[n].wait_for_value("k", "w").await;
        cluster.nodes[0].replicator.change(add(NAMES[n])).await.unwrap();
        cluster.nodes[0].wait_for_voters(&NAMES[..=n]).await;
    }
    let refused = cluster.nodes[0].replicator.recover().await.unwrap_err().to_string();
    assert!(refused.contains("a majority of the voters is in reach"), "{refused}");
}

/// Regression: the last remaining disk was itself rolled back. Told to decide alone, it made itself the only voter, and then could not
/// vote.
#[tokio::test(start_paused = true)]
async fn a_fenced_disk_can_recover_alone_only_after_a_restart_with_a_new_id() {
    let mut cluster = with_rolled_back_disk("other").await;
    // Wait until c has connected to its peers, so that the lack of a quorum below comes from the isolation, not from its start.
    cluster.nodes[2].wait_for_status("a quorum", |status| status.no_quorum.is_none()).await;
    cluster.isolate(2);
    cluster.nodes[2].wait_for_status("without a quorum", |status| status.no_quorum.is_some()).await;

    let refused = cluster.nodes[2].replicator.recover().await.unwrap_err().to_string();
    assert!(refused.contains("restart the node"), "{refused}");
    assert_eq!(cluster.nodes[2].replicator.membership().borrow().epoch(), 1, "a refused recovery must change nothing");
    cluster.restart(2).await;
    assert!(matches!(cluster.nodes[2].update("k", put("w")).await, Decision::Reject(_)));
    cluster.nodes[2].replicator.recover().await.unwrap();
    cluster.nodes[2].wait_for_value("k", "old").await;
    cluster.nodes[2].update_ok("k", put("w")).await;
}

/// The node that began a change is cut off as soon as the joint epoch is written. Another voter finishes the change.
#[tokio::test(start_paused = true)]
async fn a_change_whose_initiator_is_gone_is_finished_by_another_voter() {
    let mut cluster = Cluster::start().await;
    let d = cluster.join("d", &NAMES).await;
    cluster.nodes[d].wait_until_member().await;
    cluster.nodes[0].replicator.change(add("d")).await.unwrap();
    cluster.nodes[1].wait_for_config(Membership::is_joint).await;
    cluster.isolate(0);
    cluster.cut("a", "d");
    for n in [1, 2, d] {
        cluster.nodes[n].wait_for_voters(&["a", "b", "c", "d"]).await;
    }
    cluster.heal("a", "d");
    cluster.rejoin(0);
    cluster.nodes[0].wait_for_voters(&["a", "b", "c", "d"]).await;
}

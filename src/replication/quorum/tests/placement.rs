//! Tests of placement: which nodes hold a shard when the replication factor is below the number of voters.
//!
//! Most tests run five voters with a factor of three, and use one shard, `shard()`. Its three *replicas* vote on it. The two other nodes
//! have no file for it until their application uses it. Then they fetch a *copy*, follow its changes, and drop it once it goes unused.
//!
//! Helpers from `mod.rs`: `update_ok` runs an update through a quorum. `read_local` is a local read, which fetches a copy if needed and
//! counts as a use; `wait_for_value` repeats it until it returns a value. `stored` reads the node's store without fetching.
//! `wait_reachable(n)` waits until the node is connected to `n` voters, counting itself. `wait_until(label, condition)` polls.

use super::*;

pub(super) const FIVE: [&str; 5] = ["a", "b", "c", "d", "e"];

/// The usual options of these tests: five voters, each shard on three of them.
pub(super) fn opts() -> NodeOptions<'static> {
    NodeOptions { voters: &FIVE, factor: Some(3), ..NodeOptions::default() }
}

impl Cluster {
    /// Starts and connects five voters. Of each two nodes, only one dials the other.
    pub(super) async fn start_five(network: Arc<Network>, opts: NodeOptions<'static>) -> Self {
        let cluster = Self::start_unconnected(network, opts).await;
        for (from, node) in cluster.nodes.iter().enumerate() {
            node.dial(&cluster.nodes[from + 1..]);
        }
        for node in &cluster.nodes {
            node.wait_for_status("fully connected", |status| status.ready().is_ok() && status.reachable == FIVE.len())
                .await;
        }
        cluster
    }

    /// The cluster's configuration, as the first node knows it.
    fn membership(&self) -> Membership {
        self.nodes[0].replicator.membership().borrow().clone()
    }

    /// Restarts node `n` on the data directory `dir`, or on its own if `None`, and reconnects it to all other nodes.
    pub(super) async fn restart_on(&mut self, n: usize, dir: Option<TempDir>) {
        self.stop(n).await;
        if let Some(dir) = dir {
            self.dirs[n] = dir;
        }
        self.nodes[n] = Node::start_as(&self.network, self.dirs[n].path(), FIVE[n], self.opts).await;
        for other in self.all_but(n) {
            self.nodes[n].dial([other]);
            other.dial([&self.nodes[n]]);
        }
    }

    /// The indexes of the nodes that replicate the test shard, and those of the other nodes.
    pub(super) fn replicas_and_others(&self) -> (Vec<usize>, Vec<usize>) {
        // While no change of the configuration is under way, the "old" replicas are the current ones.
        let replicas = self.membership().old_replicas(&shard());
        (0..FIVE.len()).partition(|n| replicas.contains(n))
    }

    /// Waits until every node has a configuration that matches and is not *joint*, that is, not halfway between two sets of replicas.
    async fn wait_for_all_configs(&self, is: impl Fn(&Membership) -> bool) {
        for node in &self.nodes {
            node.wait_for_config(|now| !now.is_joint() && is(now)).await;
        }
    }
}

impl Node {
    /// Whether the test shard's file exists on this node.
    fn holds_file(&self) -> bool {
        self.store.exists(&shard())
    }
}

#[tokio::test(start_paused = true)]
async fn a_shard_is_on_its_replicas_alone_until_others_use_it() {
    let cluster = Cluster::start_five(Network::new(), opts()).await;
    let (replicas, others) = cluster.replicas_and_others();
    assert_eq!((replicas.len(), others.len()), (3, 2));
    cluster.nodes[replicas[0]].update_ok("k", put("v")).await;
    for n in &replicas {
        cluster.nodes[*n].wait_for_value("k", "v").await;
    }
    let [first, second] = others[..] else { panic!("{others:?}") };
    assert!(!cluster.nodes[first].holds_file() && !cluster.nodes[second].holds_file());
    // A quorum read needs no copy. The first local read fetches one, and the node follows the shard from then on.
    let read = cluster.nodes[first].update_ok("k", Update::read()).await;
    assert_eq!(read.before.unwrap().value, Value::from("v"));
    assert_eq!(
        cluster.nodes[first].read_local("k").await.unwrap().value,
        Value::from("v"),
        "the first copy must be complete"
    );
    cluster.nodes[replicas[1]].update_ok("k", put("w")).await;
    cluster.nodes[first].wait_for_value("k", "w").await;
    assert!(!cluster.nodes[second].holds_file());
    // A node that writes without being a replica sees its own write.
    cluster.nodes[second].update_ok("l", put("x")).await;
    assert_eq!(cluster.nodes[second].read_local("l").await.unwrap().value, Value::from("x"));
    assert_eq!(cluster.nodes[second].read_local("k").await.unwrap().value, Value::from("w"));
    cluster.nodes[first].wait_for_value("l", "x").await;
}

/// Regression: a copy was fetched from a single replica, so a write that only the two others had was read as absent.
#[tokio::test(start_paused = true)]
async fn a_first_copy_needs_a_majority_of_the_replicas() {
    let cluster = Cluster::start_five(Network::new(), opts()).await;
    let (replicas, others) = cluster.replicas_and_others();
    let reader = &cluster.nodes[others[0]];
    // Cut the reader off from two of the three replicas. It still reaches itself, the other non-replica and one replica.
    for away in &replicas[1..] {
        cluster.cut(FIVE[others[0]], FIVE[*away]);
    }
    reader.wait_reachable(3).await;
    let refused = tokio::time::timeout(AT_ONCE, reader.replicator.fetch_copy(&shard())).await.expect("refused at once");
    assert!(matches!(refused, Err(Rejection::NoQuorum(_))), "{refused:?}");
    assert!(!reader.replicator.has_copy(&shard()));
    // With a second replica in reach, the fetch succeeds.
    cluster.heal(FIVE[others[0]], FIVE[replicas[1]]);
    reader.wait_reachable(4).await;
    reader.replicator.fetch_copy(&shard()).await.unwrap();
    assert!(reader.replicator.has_copy(&shard()));
}

/// A write needs two of the shard's three replicas. Voters that do not replicate the shard do not count.
#[tokio::test(start_paused = true)]
async fn a_majority_of_the_replicas_decides_and_nobody_else() {
    let cluster = Cluster::start_five(Network::new(), opts()).await;
    let (replicas, others) = cluster.replicas_and_others();
    let writer = &cluster.nodes[others[0]];
    writer.update_ok("k", put("v")).await;
    // Cut off one replica and the other non-replica. Two replicas are left, so the write succeeds.
    for away in [replicas[0], others[1]] {
        cluster.isolate(away);
    }
    writer.update_ok("k", put("w")).await;
    // Cut off a second replica, and bring the non-replica back. The writer then reaches three of five voters, but only one replica.
    cluster.isolate(replicas[1]);
    writer.wait_reachable(2).await;
    cluster.heal(FIVE[others[0]], FIVE[others[1]]);
    cluster.heal(FIVE[others[1]], FIVE[replicas[2]]);
    writer.wait_reachable(3).await;
    match tokio::time::timeout(AT_ONCE, writer.update("k", put("x"))).await.expect("refused at once") {
        Decision::Reject(Rejection::NoQuorum(why)) => {
            assert!(why.contains("1 of 3 replicas of acme/orders, 2 needed; away: "), "{why}");
        }
        other => panic!("{other:?}"),
    }
    // After healing, all replicas have the accepted "w", not the rejected "x".
    for away in &replicas[..2] {
        cluster.rejoin(*away);
    }
    for n in replicas {
        cluster.nodes[n].wait_for_value("k", "w").await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_moved_shard_reaches_its_new_replicas_and_leaves_the_old_ones() {
    let cluster = Cluster::start_five(Network::new(), opts()).await;
    let (replicas, others) = cluster.replicas_and_others();
    for n in 0..200 {
        cluster.nodes[replicas[0]].update_ok(&format!("k{n}"), put("v")).await;
    }
    // Pin the shard to the two non-replicas. The factor stays three, so two of the former replicas lose the shard.
    let to = others.iter().map(|n| node(FIVE[*n])).collect();
    cluster.nodes[replicas[0]].replicator.change(VoterChange::Move { shard: shard(), to }).await.unwrap();
    cluster.wait_for_all_configs(|now| others.iter().all(|other| now.old_replicas(&shard()).contains(other))).await;
    let after = cluster.membership().old_replicas(&shard());
    assert_eq!(after.len(), 3);
    let left: Vec<usize> = replicas.iter().copied().filter(|n| !after.contains(n)).collect();
    assert_eq!(left.len(), 2);
    for n in &after {
        let node = &cluster.nodes[*n];
        wait_until("moved here", async || node.stored("k199").await.is_some() && node.stored("k0").await.is_some())
            .await;
    }
    for n in &left {
        let node = &cluster.nodes[*n];
        // A former replica drops its file, unless it is the node that wrote the keys: that one still uses the shard.
        if *n != replicas[0] {
            wait_until("the copy is dropped", async || !node.holds_file()).await;
        }
        // Whether it kept its copy or has to fetch one again, a local read finds the value.
        assert_eq!(node.read_local("k7").await.unwrap().value, Value::from("v"), "and fetched again where it is used");
    }
    cluster.nodes[left[0]].update_ok("late", put("w")).await;
    for n in after {
        cluster.nodes[n].wait_for_value("late", "w").await;
    }
}

#[tokio::test(start_paused = true)]
async fn the_factor_changes_and_nothing_is_lost() {
    let cluster = Cluster::start_five(Network::new(), NodeOptions { factor: None, ..opts() }).await;
    for n in 0..100 {
        cluster.nodes[n % 5].update_ok(&format!("k{n}"), put("v")).await;
    }
    // `None` means that all voters replicate every shard.
    for factor in [Some(3), Some(1), None] {
        cluster.nodes[2].replicator.change(VoterChange::Factor(factor)).await.unwrap();
        cluster.wait_for_all_configs(|now| now.current_placement().replication_factor == factor).await;
        let name = format!("with {factor:?}");
        cluster.nodes[1].update_ok(&name, put("w")).await;
        for node in &cluster.nodes {
            assert_eq!(node.update_ok(&name, Update::read()).await.before.unwrap().value, Value::from("w"));
        }
    }
    for node in &cluster.nodes {
        for n in 0..100 {
            node.wait_for_value(&format!("k{n}"), "v").await;
        }
    }
}

/// A non-replica that is cut off keeps answering local reads from its stale copy, and catches up once it is reconnected.
#[tokio::test(start_paused = true)]
async fn a_copy_that_missed_commits_is_repaired() {
    let cluster = Cluster::start_five(Network::new(), opts()).await;
    let (replicas, others) = cluster.replicas_and_others();
    let follower = &cluster.nodes[others[0]];
    cluster.nodes[replicas[0]].update_ok("k", put("v")).await;
    follower.wait_for_value("k", "v").await;
    cluster.isolate(others[0]);
    follower.wait_reachable(1).await;
    cluster.nodes[replicas[0]].update_ok("k", put("w")).await;
    assert_eq!(follower.read_local("k").await.unwrap().value, Value::from("v"), "its copy is read all the same");
    cluster.rejoin(others[0]);
    follower.wait_for_value("k", "w").await;
    cluster.all_in_sync().await;
}

/// The file of an unused copy is removed, and the next local read fetches the shard again.
#[tokio::test(start_paused = true)]
async fn a_copy_that_nobody_uses_is_given_up() {
    let cluster =
        Cluster::start_five(Network::new(), NodeOptions { unused_drop_after: Duration::from_secs(1), ..opts() }).await;
    let (replicas, others) = cluster.replicas_and_others();
    cluster.nodes[replicas[0]].update_ok("k", put("v")).await;
    let follower = &cluster.nodes[others[0]];
    follower.wait_for_value("k", "v").await;
    assert!(follower.holds_file());
    wait_until("the copy is dropped", async || !follower.holds_file()).await;
    cluster.nodes[replicas[0]].update_ok("k", put("w")).await;
    follower.wait_for_value("k", "w").await;
}

/// Regression: a copy that was marked as unused, but not yet dropped, missed writes, and was then read without fetching them.
#[tokio::test(start_paused = true)]
async fn a_copy_that_was_unused_for_long_is_compared_before_it_is_read_again() {
    let cluster = Cluster::start_five(Network::new(), opts()).await;
    let (replicas, others) = cluster.replicas_and_others();
    cluster.nodes[replicas[0]].update_ok("k", put("v")).await;
    let follower = &cluster.nodes[others[0]];
    follower.wait_for_value("k", "v").await;
    let copies = &follower.replicator.copies;
    // Run the periodic check for unused copies by hand; the closure says that no shard is watched. The first run only clears the flag of
    // the recent use, and the second marks the copy as unused.
    (0..2).for_each(|_| copies.release_unused(|_| false));
    assert!(!copies.is_in_use(&shard()));
    for n in 0..20 {
        cluster.nodes[replicas[0]].update_ok("k", put(&n.to_string())).await;
    }
    assert_eq!(follower.read_local("k").await.unwrap().value, Value::from("19"));
}

/// An open watch keeps a copy in use. Regression: a watch that outlasted the timeout for unused copies got no more events once the peers
/// had restarted.
#[tokio::test(start_paused = true)]
async fn to_watch_a_shard_is_to_use_it() {
    let cluster =
        Cluster::start_five(Network::new(), NodeOptions { unused_drop_after: Duration::from_secs(1), ..opts() }).await;
    let (replicas, others) = cluster.replicas_and_others();
    cluster.nodes[replicas[0]].update_ok("k", put("v")).await;
    let follower = &cluster.nodes[others[0]];
    let watch = follower.watch("");
    wait_until("fetched", async || follower.stored("k").await.is_some()).await;
    // Three times as long as an unused copy is kept.
    tokio::time::sleep(Duration::from_secs(3)).await;
    assert!(follower.replicator.copies.is_in_use(&shard()) && follower.holds_file());
    cluster.nodes[replicas[0]].update_ok("later", put("w")).await;
    wait_until("the change has arrived", async || follower.stored("later").await.is_some()).await;
    drop(watch);
    wait_until("the copy is dropped", async || !follower.holds_file()).await;
}

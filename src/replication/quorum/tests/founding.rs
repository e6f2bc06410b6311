//! Tests of founding a cluster. The initial voters, `NAMES`, are a, b and c. They write the first configuration only once all three are
//! connected on new disks. `recover()` is the operator's command to go on without the missing ones.

use super::changes::add;
use super::*;

impl Node {
    /// Waits until the node reports that it cannot found the cluster without these initial voters.
    async fn wait_for_missing_founders(&self, names: &[&str]) {
        self.wait_not_member(&format!(": waiting for {}, or", names.join(", "))).await;
    }
}

/// Regression: two of three nodes that came back with empty disks took themselves for a new cluster, until they met the third.
#[tokio::test(start_paused = true)]
async fn a_majority_with_empty_disks_founds_no_cluster_while_a_voter_is_away() {
    let mut cluster = Cluster::start().await;
    cluster.nodes[0].update_ok("k", put("v")).await;
    cluster.nodes[2].wait_for_value("k", "v").await;
    cluster.isolate(2);
    for n in [0, 1] {
        cluster.stop(n).await;
        cluster.dirs[n] = tempfile::tempdir().unwrap();
    }
    for n in [0, 1] {
        cluster.start_node(n).await;
    }
    for n in [0, 1] {
        // Founding a cluster needs all initial voters, and the status names the missing one.
        cluster.nodes[n].wait_for_missing_founders(&["c"]).await;
        assert!(matches!(cluster.nodes[n].update("k", put("w")).await, Decision::Reject(Rejection::NoQuorum(_))));
        assert!(!cluster.nodes[n].replicator.has_copy(&shard()), "an empty disk must not serve local reads");
    }

    cluster.rejoin(2);
    for n in [0, 1] {
        // The node has learnt of the existing cluster from c. Its status now says that it waits to register, which takes a majority.
        let waits_to_register = "registers";
        cluster.nodes[n].wait_not_member(waits_to_register).await;
    }
    cluster.nodes[2].replicator.recover().await.unwrap();
    for node in &cluster.nodes {
        node.wait_until_member().await;
        node.wait_for_value("k", "v").await;
    }
}

/// Before the cluster is founded no disk has promised anything, so b may come back on another disk (directory 3).
#[tokio::test(start_paused = true)]
async fn a_cluster_is_founded_once_all_initial_voters_connect_even_on_replaced_disks() {
    let (network, dirs) = (Network::new(), [(); 4].map(|()| tempfile::tempdir().unwrap()));
    let start = async |n: usize, name| Node::start(&network, dirs[n].path(), name, &NAMES).await;
    let (a, b) = (start(0, "a").await, start(1, "b").await);
    a.wait_for_missing_founders(&["b", "c"]).await;
    a.dial([&b]);
    a.wait_for_missing_founders(&["c"]).await;
    b.stop().await;
    a.wait_for_missing_founders(&["b", "c"]).await;
    let (b, c) = (start(3, "b").await, start(2, "c").await);
    a.dial([&b, &c]);
    // b and c are not connected to each other, and learn of the founding from a.
    for node in [&a, &b, &c] {
        node.wait_ready().await;
    }
    b.dial([&c]);
    b.update_ok("k", put("v")).await;
    c.wait_for_value("k", "v").await;

    // Once the cluster is founded, a majority is enough after a restart: b and c do not wait for a.
    a.stop().await;
    b.stop().await;
    c.stop().await;
    let (b, c) = (start(3, "b").await, start(2, "c").await);
    b.dial([&c]);
    b.wait_reachable(2).await;
    b.update_ok("k", put("w")).await;
    c.wait_for_value("k", "w").await;
}

#[tokio::test(start_paused = true)]
async fn a_new_cluster_begins_without_an_initial_voter_after_recover() {
    let (network, dirs) = (Network::new(), [(); 2].map(|()| tempfile::tempdir().unwrap()));
    let start = async |n: usize, name| Node::start(&network, dirs[n].path(), name, &NAMES).await;
    let (a, b) = (start(0, "a").await, start(1, "b").await);
    a.dial([&b]);
    b.wait_for_missing_founders(&["c"]).await;
    b.replicator.recover().await.unwrap();
    b.wait_ready().await;
    a.wait_until_member().await;
    b.replicator.change(add("a")).await.unwrap();
    a.wait_for_voters(&["a", "b"]).await;
    a.update_ok("k", put("v")).await;
}

/// Regression: an observer that had outlived all voters' disks kept the new voters from founding a cluster.
#[tokio::test(start_paused = true)]
async fn an_old_observer_does_not_stop_a_founding_even_through_a_new_observer() {
    let mut cluster = Cluster::start().await;
    let old = cluster.join("d", &NAMES).await;
    cluster.nodes[old].wait_ready().await;
    cluster.nodes[old].update_ok("k", put("old")).await;
    cluster.stop_all().await;
    cluster.dirs[..3].fill_with(|| tempfile::tempdir().unwrap());
    cluster.start_node(0).await;
    let dir = tempfile::tempdir().unwrap();
    let new = Node::start(&cluster.network, dir.path(), "e", &NAMES).await;
    new.dial([&cluster.nodes[0]]);
    wait_until("it is connected", async || new.replicator.handshake.connected_disk(&node("a")).is_some()).await;
    new.dial([&cluster.nodes[old]]);
    new.wait_for_config(Membership::is_stored).await;
    for n in [1, 2] {
        cluster.start_node(n).await;
    }
    cluster.nodes[0].wait_ready().await;
    for observer in [&cluster.nodes[old], &new] {
        wait_until("it gives way", async || *observer.replicator.handshake.superseded().borrow()).await;
    }
    assert!(cluster.nodes[0].update_ok("k", Update::read()).await.before.is_none());
}

/// Regression: both clusters acknowledged writes for good.
#[tokio::test(start_paused = true)]
async fn a_single_first_voter_that_founded_a_second_cluster_stops_when_it_meets_the_first() {
    let (network, dirs) = (Network::new(), [(); 5].map(|()| tempfile::tempdir().unwrap()));
    let start = async |n: usize, name| Node::start(&network, dirs[n].path(), name, &["a"]).await;
    let (a, b, c) = (start(0, "a").await, start(1, "b").await, start(2, "c").await);
    b.dial([&a]);
    c.dial([&a, &b]);
    for (asked, joining, voters) in [(&a, &b, &NAMES[..2]), (&b, &c, &NAMES[..])] {
        joining.wait_ready().await;
        asked.replicator.change(add(voters[voters.len() - 1])).await.unwrap();
        joining.wait_for_voters(voters).await;
    }
    for voter in [&b, &c] {
        voter.wait_for_voters(&NAMES).await;
    }
    a.stop().await;
    for voter in ["b", "c"] {
        network.cut(&node("a"), &node(voter));
    }
    let (a, observer) = (start(3, "a").await, start(4, "d").await);
    observer.dial([&a]);
    a.wait_for_config(Membership::is_stored).await;
    network.heal(&node("a"), &node("b"));
    a.dial([&b]);
    b.dial([&a, &c]);
    a.wait_fenced().await;
    b.update_ok("k", put("v")).await;
}

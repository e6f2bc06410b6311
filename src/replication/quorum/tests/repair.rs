//! Tests of repairing rows that a node missed while it was connected. Nodes notice them because their *roots*, one hash over
//! all rows, differ. "In step" means that a comparison found the same rows on both.
//!
//! Calling `on_commit` on a node's store directly gives a row to that node alone, without a Paxos round. The string passed
//! to `wait_until` only labels the wait if it times out.

use super::*;
use crate::replication::wire::Answer;
use crate::store::digest::{Buckets, Root};
use crate::transport::CALL_ANSWERS_MAX;

impl Node {
    /// Writes all committed frames to the shard files, and returns the node's root.
    pub(super) fn root(&self) -> Option<Root> {
        self.store.sync_all().unwrap();
        self.store.root()
    }
}

impl Cluster {
    /// Gives each node the roots of all nodes, as gossip does about once a second.
    pub(super) fn exchange_digests(&self) {
        let roots: Vec<_> = self.nodes.iter().zip(NAMES).map(|(each, name)| (node(name), each.root())).collect();
        for (each, (name, root)) in self.nodes.iter().zip(&roots) {
            each.replicator
                .compare_root_digests(*root, roots.iter().filter(|(other, _)| other != name).cloned().collect());
        }
    }

    pub(super) async fn roots_agree(&self) {
        wait_until("all agree", async || self.nodes.iter().all(|node| node.root() == self.nodes[0].root())).await;
    }

    pub(super) async fn all_in_sync(&self) {
        for node in &self.nodes {
            node.wait_in_sync().await;
        }
    }
}

/// Regression: after a node had died, a ready voter lacked its last writes for two minutes.
#[tokio::test(start_paused = true)]
async fn a_voter_gets_the_writes_of_a_dead_node_that_never_reached_it() {
    for writer in ["a", "d"] {
        let mut cluster = Cluster::start().await;
        let dying = if writer == "a" { 0 } else { cluster.join(writer, &NAMES).await };
        cluster.all_in_sync().await;
        cluster.cut(writer, "c");
        // The comparisons that this causes find nothing yet.
        tokio::time::sleep(Duration::from_secs(5)).await;
        cluster.nodes[dying].update_ok("k", put("v")).await;
        cluster.nodes[1].wait_for_value("k", "v").await;
        assert!(cluster.nodes[2].stored("k").await.is_none());
        cluster.nodes[dying].transport.close().await;
        tokio::select! {
            () = cluster.nodes[2].wait_for_value("k", "v") => {}
            () = cluster.nodes[2].wait_for_status("unready", |status| status.ready().is_err()) => panic!("c must stay ready"),
            // Noticing a silent death takes up to four of the five seconds.
            () = tokio::time::sleep(Duration::from_secs(1)) => panic!("c lacks the write of {writer}"),
        }
    }
}

#[tokio::test(start_paused = true)]
async fn losing_an_observer_that_never_wrote_starts_no_comparison() {
    let mut cluster = Cluster::start().await;
    let observer = cluster.join("d", &NAMES).await;
    cluster.nodes[observer].wait_ready().await;
    // The comparisons of its joining end.
    tokio::time::sleep(Duration::from_secs(5)).await;
    // Only a comparison can bring this row to c.
    cluster.nodes[1].store.on_commit(&frame("k", Op::Put("v".into()), Ballot(now())));
    cluster.nodes[1].store.sync_all().unwrap();
    cluster.nodes[observer].transport.close().await;
    tokio::time::sleep(Duration::from_secs(2)).await;
    assert!(cluster.nodes[2].stored("k").await.is_none());
    cluster.nodes[0].transport.close().await;
    cluster.nodes[2].wait_for_value("k", "v").await;
}

/// Regression: a node missed a commit, as when a queue was full, and kept the old row until it reconnected.
#[tokio::test(start_paused = true)]
async fn a_missed_commit_is_found_by_comparing_root_digests() {
    let cluster = Cluster::start().await;
    cluster.put_everywhere("k", "old").await;
    cluster.all_in_sync().await;
    // Simulate a write and a deletion that were chosen, but whose commits the third node missed.
    let upd = Ballot(cluster.nodes[0].clock.now().wall);
    for node in &cluster.nodes[..2] {
        node.store.on_commit(&frame("k", Op::Put("new".into()), upd));
        node.store.on_commit(&frame("gone", Op::Del, upd));
    }
    // The differing roots make the third node fetch the rows.
    wait_until("its copy is brought up to date", async || {
        cluster.exchange_digests();
        cluster.nodes[2].read_local("k").await.is_some_and(|row| row.value == Value::from("new"))
    })
    .await;
    cluster.roots_agree().await;
    // Every node ends up reporting all its peers as in step.
    wait_until("the nodes report that they are in sync", async || {
        cluster.exchange_digests();
        cluster.nodes.iter().all(|node| is_in_sync(&node.replicator.status()))
    })
    .await;
}

/// Regression: a peer was reported as "in step" once its rows had been compared, whatever the result.
#[tokio::test(start_paused = true)]
async fn a_peer_that_lacks_a_row_is_not_called_in_step() {
    let cluster = Cluster::start().await;
    cluster.all_in_sync().await;
    let upd = Ballot(cluster.nodes[0].clock.now().wall);
    cluster.nodes[0].store.on_commit(&frame("k", Op::Put(Value::from("here alone")), upd));
    // Only this node checks the roots, so only it compares.
    let first = &cluster.nodes[0];
    let root = cluster.nodes[1].root();
    let theirs: Vec<_> = ["b", "c"].map(|name| (node(name), root)).into();
    // The first node finds that both peers lack its row, and reports them as not in step.
    wait_until("the difference is detected", async || {
        first.replicator.compare_root_digests(first.root(), theirs.clone());
        first.replicator.status().peers.iter().all(|peer| !peer.in_step)
    })
    .await;
    // It stays ready, because it lacks nothing itself.
    assert!(first.replicator.status().ready().is_ok(), "it has what they have");
    // Once the peers check the roots too, they fetch the row.
    wait_until("all have the row, and are in sync", async || {
        cluster.exchange_digests();
        is_in_sync(&first.replicator.status())
    })
    .await;
    cluster.wait_for_value_everywhere("k", "here alone").await;
}

/// A *listing* is a call for a shard's keys and versions (`PeerMessage::ListVersions`), and a peer fetches rows while it is still reading one.
/// Regression: sixteen listings held all permits for serving calls, so the calls for their rows waited for ever.
#[tokio::test(start_paused = true)]
async fn rows_are_served_while_listings_wait_for_their_readers() {
    let cluster = Cluster::start().await;
    cluster.all_in_sync().await;
    let (server, upd) = (node("a"), Ballot(cluster.nodes[0].clock.now().wall));
    // Write enough keys that a listing has more answers than a call's channels hold. It then stalls until it is read.
    for n in 0..(3 * CALL_ANSWERS_MAX + 4) * wire::PAIRS_PER_ANSWER_MAX {
        cluster.nodes[0].store.on_commit(&frame(&n.to_string(), Op::Put("v".into()), upd));
    }
    cluster.nodes[0].store.sync_all().unwrap();
    // Calls `a` from `b`, and reads only the first answer. The call stays open as long as the returned receiver is kept.
    let call = async |request: PeerMessage| {
        let mut answers = cluster.nodes[1].transport.call(&server, encode_call(&request)).await.unwrap();
        let first = tokio::time::timeout(TEST_TIMEOUT, answers.recv()).await.expect("an answer");
        (wire::decode::<Answer>(&first.unwrap().unwrap()).unwrap(), answers)
    };
    let mut listings = Vec::new();
    for _ in 0..16 {
        listings.push(call(PeerMessage::ListVersions(shard(), Buckets::all())).await);
    }
    let (answer, _) = call(PeerMessage::Rows(shard(), vec![key("0")])).await;
    assert!(matches!(answer, Answer::Rows(rows) if rows.len() == 1));
}

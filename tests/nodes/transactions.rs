//! Transactions on three real nodes that are killed: each is made once and as a whole, or not at all.

use std::cell::Cell;
use std::path::PathBuf;

use futures_util::future::join_all;
use outrigger::client::{Client, Operation};
use rustix::process::Signal;

use crate::bank::Bank;
use crate::common::{Cluster, Node, REST, TEST_TIMEOUT, start_all};

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long"]
async fn no_transfer_is_lost_halved_or_doubled_whichever_node_is_killed() {
    let mut cluster = Cluster::start(3).await;
    let bank = Bank::open(cluster.nodes.iter().map(Node::socket).collect()).await;
    for victim in [2, 0, 1] {
        bank.goes_on(100).await;
        cluster.nodes[victim].kill();
        bank.goes_on(100).await;
        cluster.nodes[victim].start_ready().await;
    }
    cluster.nodes[2].signal(Signal::STOP);
    bank.goes_on(100).await;
    cluster.nodes[2].signal(Signal::CONT);
    bank.goes_on(100).await;
    bank.close().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long"]
async fn transfers_survive_the_end_of_all_nodes_at_once() {
    let mut cluster = Cluster::start(3).await;
    let bank = Bank::open(cluster.nodes.iter().map(Node::socket).collect()).await;
    bank.goes_on(200).await;
    cluster.nodes.iter_mut().for_each(Node::kill);
    start_all(&mut cluster.nodes).await;
    bank.goes_on(100).await;
    bank.close().await;
}

/// One node won all the time: clients of the two others ended without an answer.
/// `src/replication/quorum/tests/latency.rs` checks each node's share.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "long"]
async fn clients_of_all_nodes_write_the_same_keys_and_nobody_starves() {
    let cluster = Cluster::start(3).await;
    let done: [Cell<usize>; 3] = Default::default();
    let all_have_won = || done.iter().all(|done| done.get() >= 50);
    let write = async |node: usize, number: usize| {
        let client = cluster.nodes[node].client();
        while !all_have_won() {
            let keys = ["same".to_owned(), format!("other/{}", (number + done[node].get()) % 4)];
            let put = |key| Operation::put(key, number.to_string());
            match client.transaction().then(put(&keys[0])).then(put(&keys[1])).send().await {
                Ok(_) => done[node].update(|count| count + 1),
                // On a slow machine others may write so much meanwhile that nobody can tell any more.
                Err(error) => assert!(error.is_unavailable(), "{error}"),
            }
        }
    };
    let all = join_all((0..24).map(|client| write(client % 3, client / 3)));
    assert!(tokio::time::timeout(TEST_TIMEOUT, all).await.is_ok(), "{done:?}");
}

/// More keys than a message held before protocol level 4, and so many bytes that they travel in pieces.
fn many_keys() -> impl Iterator<Item = String> {
    (0..2_048).map(|n| format!("k{n}"))
}

/// True where it was acknowledged.
async fn set_many(socket: PathBuf, to: u8) -> bool {
    let client = Client::builder(socket).build();
    let all = many_keys().fold(client.transaction(), |all, key| all.then(Operation::put(key, vec![to; 3_200])));
    all.send().await.is_ok()
}

/// What all of the keys are set to.
async fn the_one_value(node: &Node) -> u8 {
    let found = Client::builder(node.socket()).build().snapshot(many_keys()).await.unwrap();
    let mut values: Vec<u8> = found.into_iter().map(|row| row.unwrap().value[0]).collect();
    values.dedup();
    assert_eq!(values.len(), 1, "parts of several transactions: {values:?}");
    values[0]
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long"]
async fn a_large_transaction_is_all_or_nothing_when_its_proposer_or_every_node_is_killed() {
    let mut cluster = Cluster::start(3).await;
    assert!(set_many(cluster.nodes[0].socket(), 0).await);
    // The first so many nodes are killed once the witness holds a vote.
    for (value, victims, witness) in [(1, 1, 0), (2, 1, 2), (3, 3, 0)] {
        let before = the_one_value(&cluster.nodes[0]).await;
        let witness = Client::builder(cluster.nodes[witness].socket()).build();
        let writing = tokio::spawn(set_many(cluster.nodes[0].socket(), value));
        while !writing.is_finished() && witness.cluster().await.unwrap().pending_frames == 0 {
            tokio::time::sleep(REST).await;
        }
        cluster.nodes[..victims].iter_mut().for_each(Node::kill);
        let is_acknowledged = writing.await.unwrap();
        cluster.nodes[1..victims].iter_mut().for_each(Node::start);
        cluster.nodes[1].ready().await;
        let without_proposer = the_one_value(&cluster.nodes[1]).await;
        assert!(without_proposer == value || (without_proposer == before && !is_acknowledged));
        cluster.nodes[0].start_ready().await;
        assert!([without_proposer, value].contains(&the_one_value(&cluster.nodes[0]).await));
    }
}

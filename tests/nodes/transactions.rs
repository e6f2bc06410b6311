//! Transactions on three real nodes that are killed: each is made once and as a whole, or not at all.

use std::path::PathBuf;
use std::time::{Duration, Instant};

use futures_util::future::join_all;
use outrigger::client::{Client, Operation};
use rustix::process::Signal;

use crate::bank::Bank;
use crate::common::{Cluster, Node};

#[tokio::test(flavor = "multi_thread")]
async fn no_transfer_is_lost_halved_or_doubled_whichever_node_is_killed() {
    let mut cluster = Cluster::start(3).await;
    let bank = Bank::open(cluster.nodes.iter().map(Node::socket).collect()).await;
    for victim in [2, 0, 1] {
        bank.goes_on(100).await;
        cluster.nodes[victim].kill();
        bank.goes_on(100).await;
        cluster.nodes[victim].start();
        cluster.nodes[victim].ready().await;
    }
    cluster.nodes[2].signal(Signal::STOP);
    bank.goes_on(100).await;
    cluster.nodes[2].signal(Signal::CONT);
    bank.goes_on(100).await;
    bank.close().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn transfers_survive_the_end_of_all_nodes_at_once() {
    let mut cluster = Cluster::start(3).await;
    let bank = Bank::open(cluster.nodes.iter().map(Node::socket).collect()).await;
    bank.goes_on(200).await;
    for node in &mut cluster.nodes {
        node.kill();
    }
    for node in &mut cluster.nodes {
        node.start();
    }
    for node in &mut cluster.nodes {
        node.ready().await;
    }
    bank.goes_on(100).await;
    bank.close().await;
}

/// Random pauses alone let one node win all the time: clients of the two others ended without an answer.
#[tokio::test(flavor = "multi_thread")]
async fn clients_of_all_nodes_write_the_same_keys_and_nobody_starves() {
    let cluster = Cluster::start(3).await;
    let until = Instant::now() + Duration::from_secs(5);
    let write = async |socket: PathBuf, number: usize| {
        let client = Client::builder(socket).build();
        let mut done = 0;
        while Instant::now() < until {
            let keys = ["same".to_owned(), format!("other/{}", (number + done) % 4)];
            let put = |key| Operation::put(key, number.to_string());
            match client.transaction().then(put(&keys[0])).then(put(&keys[1])).send().await {
                Ok(_) => done += 1,
                // On a slow machine others may write so much meanwhile that nobody can tell any more.
                Err(error) => assert!(error.is_unavailable(), "{error}"),
            }
        }
        done
    };
    let of_node = |node: &Node| join_all((0..8).map(|number| write(node.socket(), number)));
    let done = join_all(cluster.nodes.iter().map(of_node)).await;
    let done: Vec<usize> = done.iter().map(|clients| clients.iter().sum()).collect();
    let all: usize = done.iter().sum();
    assert!(done.iter().all(|done| done * 6 > all), "{done:?}");
}

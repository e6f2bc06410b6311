//! A node with one thread to serve on, as on one or two cores: long work leaves that thread to the others.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use outrigger::client::{Client, Operation};

use crate::common::Cluster;

/// The longest that `ask` takes until `is_over`.
async fn slowest(is_over: &AtomicBool, mut ask: impl AsyncFnMut()) -> Duration {
    let mut slowest = Duration::ZERO;
    while !is_over.load(Ordering::Relaxed) {
        let began = Instant::now();
        ask().await;
        slowest = slowest.max(began.elapsed());
        // A pace, so that this client is no load.
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    slowest
}

async fn write_many(client: Client) {
    let puts = (0..16_384).map(|n| Operation::put(format!("key-{n}"), "v"));
    puts.fold(client.transaction(), |all, put| all.then(put)).send().await.unwrap();
}

/// Writes pause during its steps, which tells how long those take on this machine.
#[tokio::test(flavor = "multi_thread")]
async fn local_reads_go_on_during_a_large_transaction() {
    let mut cluster = Cluster::prepare(3);
    for node in &mut cluster.nodes {
        node.launcher = ["env", "TOKIO_WORKER_THREADS=1"].map(Into::into).into();
        node.start();
    }
    for node in &mut cluster.nodes {
        node.ready().await;
    }
    let (client, is_over) = (cluster.nodes[0].client(), AtomicBool::new(false));
    client.put("other", "v").await.unwrap();
    let large = async {
        let ended = tokio::spawn(write_many(cluster.nodes[0].client())).await;
        is_over.store(true, Ordering::Relaxed);
        ended.unwrap();
    };
    let reads = slowest(&is_over, async || assert!(client.get("other").await.unwrap().is_some()));
    // It may run out of time.
    let writes = slowest(&is_over, async || drop(client.put("third", "v").await));
    let ((), read, write) = tokio::join!(large, reads, writes);
    assert!(read * 2 < write, "a read took {read:?}, and the longest pause of writes was {write:?}");
}

//! A node with one thread to serve on, as on one or two cores: long work leaves that thread to the others.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use outrigger::client::Client;

use crate::common::{Cluster, Node};
use crate::operator::raw;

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

/// The longest read and the longest write beside a large transaction.
fn pauses_beside_transaction(node: &Node, reader: &Client, writer: &Client) -> (Duration, Duration) {
    let sets: String = (0..16_384).map(|n| format!("SET key-{n} v\r\n")).collect();
    let (runtime, is_over) = (tokio::runtime::Handle::current(), AtomicBool::new(false));
    std::thread::scope(|threads| {
        let others = threads.spawn(|| {
            let reads = slowest(&is_over, async || assert!(reader.get("other").await.unwrap().is_some()));
            let writes = slowest(&is_over, async || assert!(writer.put("third", "v").await.is_ok()));
            runtime.block_on(async { tokio::join!(reads, writes) })
        });
        let answer = raw(node, &format!("MULTI\r\n{sets}EXEC\r\n"));
        is_over.store(true, Ordering::Relaxed);
        assert_eq!(answer.matches("+OK").count(), 1 + 16_384, "{:?}", answer.lines().last());
        others.join().unwrap()
    })
}

/// Writes pause during its steps, which tells how long those take on this machine. Reads that waited for the steps would do so every
/// time. A busy machine may hold one up now and then.
#[tokio::test(flavor = "multi_thread")]
async fn local_reads_go_on_during_a_large_transaction() {
    let mut cluster = Cluster::prepare(1);
    let node = &mut cluster.nodes[0];
    node.launcher = ["env", "TOKIO_WORKER_THREADS=1"].map(Into::into).into();
    node.start_ready().await;
    let [reader, writer] = [(); 2].map(|()| Client::builder(node.socket()).timeout(Duration::from_secs(60)).build());
    writer.put("other", "v").await.unwrap();
    let mut pauses = Vec::new();
    while pauses.last().is_none_or(|(read, write)| *read * 2 >= *write) {
        assert!(pauses.len() < 3, "the longest pauses of reads and of writes were {pauses:?}");
        pauses.push(pauses_beside_transaction(node, &reader, &writer));
    }
}

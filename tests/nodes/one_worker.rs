//! A node with one thread to serve on, as on one or two cores: long work leaves that thread to the others.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use outrigger::client::Client;

use crate::common::Cluster;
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

/// Writes pause during its steps, which tells how long those take on this machine.
#[tokio::test(flavor = "multi_thread")]
async fn local_reads_go_on_during_a_large_transaction() {
    let mut cluster = Cluster::prepare(1);
    let node = &mut cluster.nodes[0];
    node.launcher = ["env", "TOKIO_WORKER_THREADS=1"].map(Into::into).into();
    node.start_ready().await;
    let [reader, writer] = [(); 2].map(|()| Client::builder(node.socket()).timeout(Duration::from_secs(60)).build());
    writer.put("other", "v").await.unwrap();
    let sets: String = (0..16_384).map(|n| format!("SET key-{n} v\r\n")).collect();
    let (node, is_over) = (&*node, AtomicBool::new(false));
    let (runtime, mut answer) = (tokio::runtime::Handle::current(), String::new());
    let (read, write) = std::thread::scope(|threads| {
        let others = threads.spawn(|| {
            let reads = slowest(&is_over, async || assert!(reader.get("other").await.unwrap().is_some()));
            let writes = slowest(&is_over, async || assert!(writer.put("third", "v").await.is_ok()));
            runtime.block_on(async { tokio::join!(reads, writes) })
        });
        answer = raw(node, &format!("MULTI\r\n{sets}EXEC\r\n"));
        is_over.store(true, Ordering::Relaxed);
        others.join().unwrap()
    });
    assert_eq!(answer.matches("+OK").count(), 1 + 16_384, "{:?}", answer.lines().last());
    assert!(read * 2 < write, "a read took {read:?}, and the longest pause of writes was {write:?}");
}

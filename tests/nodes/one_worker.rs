//! A node with one thread to serve on, as on one or two cores: long work leaves that thread to the others.

use std::sync::{Arc, mpsc};

use outrigger::client::{Client, Consistency, Operation};
use outrigger::node::Node;
use outrigger::store::replicator::{Frame, Subscriber};
use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::common::{TEST_TIMEOUT, short_dir};
use crate::nodes::ALONE;
use crate::nodes::in_process::{config, ready};

const KEYS: usize = 16_384;

/// Holds the driver in the step that makes the large transaction visible.
struct Barrier {
    reached: Notify,
    /// Gone once the step has given up waiting: nothing can be sent then.
    release: Mutex<Option<mpsc::Receiver<()>>>,
}

impl Subscriber for Barrier {
    fn on_commit(&self, _: &Frame) {}

    fn on_commit_together(&self, frames: &[Frame]) {
        if frames.len() == KEYS {
            let release = self.release.lock().take().unwrap();
            self.reached.notify_one();
            let _ = release.recv_timeout(TEST_TIMEOUT);
        }
    }
}

/// The steps of a large transaction ran on the only worker, and reads waited for them. `benches/pauses.py` measures the waits.
#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn local_reads_go_on_during_a_large_transaction() {
    let _alone = ALONE.lock().await;
    let dir = short_dir();
    let mut alone = config(dir.path(), "a", &[]);
    alone.cluster.voters.truncate(1);
    let reader = Client::builder(&alone.socket.path).consistency(Consistency::Local).build();
    let writer = Client::builder(&alone.socket.path).build();
    let node = Node::builder(alone).start().await.unwrap();
    ready(&node).await;
    writer.put("other", "v").await.unwrap();
    let (go_on, release) = mpsc::channel();
    let barrier = Arc::new(Barrier { reached: Notify::new(), release: Mutex::new(Some(release)) });
    node.member().store().replicator().unwrap().subscribe(barrier.clone());

    let large = (0..KEYS).fold(writer.transaction(), |all, n| all.then(Operation::put(format!("key-{n}"), "v")));
    let read = async {
        tokio::time::timeout(TEST_TIMEOUT, barrier.reached.notified()).await.expect("the step is reached");
        assert!(reader.get("other").await.unwrap().is_some());
        go_on.send(()).expect("the read is answered while the step is held");
    };
    let (written, ()) = tokio::join!(large.send(), read);
    assert!(written.unwrap().succeeded);
    node.drain().await;
}

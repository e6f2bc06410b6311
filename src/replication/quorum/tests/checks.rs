//! Tests of checked reads (rule 19 of docs/protocol.md) on whole drivers.

use std::sync::atomic::{AtomicUsize, Ordering};

use tokio::time::timeout;

use super::*;
use crate::replication::register::CheckOutcome::{Confirmed, Outdated, Unavailable};

impl Node {
    pub(super) async fn read_versions(&self, names: &[&str]) -> Vec<ReadVersion> {
        let copy = self.open_shard().await;
        let read = |key| ReadVersion::of(&key, &copy.committed_row(&key).unwrap(), self.store.time()).unwrap();
        names.iter().map(|name| read(key(name))).collect()
    }

    async fn check_at_once(&self, versions: Vec<ReadVersion>) -> CheckOutcome {
        timeout(Duration::from_millis(50), self.replicator.check_read(&shard(), versions, TEST_TIMEOUT)).await.unwrap()
    }

    async fn check_copy(&self, names: &[&str]) -> CheckOutcome {
        self.check_at_once(self.read_versions(names).await).await
    }
}

#[tokio::test(start_paused = true)]
async fn voters_and_observers_have_only_current_rows_confirmed() {
    let mut cluster = Cluster::start_with_grace(Duration::from_millis(200)).await;
    let observer = cluster.join("d", &[]).await;
    cluster.nodes[observer].wait_ready().await;
    cluster.nodes[observer].wait_reachable(3).await;
    cluster.put_everywhere("k", "v").await;
    let read = cluster.nodes[observer].read_versions(&["absent", "k"]).await;
    for node in &cluster.nodes {
        assert_eq!(node.check_at_once(read.clone()).await, Confirmed);
    }
    cluster.nodes[0].update_ok("k", Update::del()).await;
    for node in &cluster.nodes {
        assert_eq!(node.check_at_once(read.clone()).await, Outdated(vec![1]));
    }
    for node in &cluster.nodes {
        wait_until("the tombstone is collected", async || node.stored("k").await.is_none()).await;
    }
    for node in &cluster.nodes {
        assert_eq!(node.check_at_once(read.clone()).await, Outdated(vec![0, 1]));
        assert_eq!(node.check_copy(&["absent", "k"]).await, Confirmed);
    }
}

/// Loses all messages to the voter with this index, and closes no connection.
struct SilentVoter(AtomicUsize);

impl NetworkModel for SilentVoter {
    fn message(&self, _: &NodeId, to: &NodeId, _: Lane, _: usize) -> MessageOutcome {
        let is_lost = NAMES.get(self.0.load(Ordering::Relaxed)) == Some(&to.as_str());
        if is_lost { MessageOutcome::Lost } else { MessageOutcome::Arrives(Duration::from_millis(1)) }
    }

    fn packet(&self, _: &NodeId, _: &NodeId) -> Option<Duration> {
        Some(Duration::from_millis(1))
    }
}

#[tokio::test(start_paused = true)]
async fn a_check_goes_around_a_silent_voter_but_needs_a_majority() {
    for silent in [1, 2] {
        let model = Arc::new(SilentVoter(usize::MAX.into()));
        let cluster = Cluster::start_on(Network::with_model(model.clone())).await;
        cluster.put_everywhere("k", "v").await;
        assert_eq!(cluster.nodes[0].check_copy(&["k"]).await, Confirmed);
        model.0.store(silent, Ordering::Relaxed);
        assert_eq!(cluster.nodes[0].check_copy(&["k"]).await, Confirmed);
        cluster.isolate(0);
        cluster.nodes[0].wait_for_status("no quorum", |status| status.no_quorum.is_some()).await;
        assert_eq!(cluster.nodes[0].check_copy(&["k"]).await, Unavailable);
    }
}

#[tokio::test(start_paused = true)]
async fn the_driver_reads_no_slow_file_for_its_own_check() {
    let cluster = Cluster::start().await;
    cluster.put_everywhere("k", "v").await;
    let reader = &cluster.nodes[0];
    let read = reader.read_versions(&["k"]).await;
    reader.open_shard().await.checkpoint().await.unwrap();
    reader.store.forget_cached(&shard());
    reader.store.slow_down();
    assert_eq!(reader.check_at_once(read).await, Confirmed);
    assert!(reader.store.would_block(&shard(), || vec![key("k")]), "a read would have cached the row");
}

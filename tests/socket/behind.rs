//! Local reads of a node that is behind.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use async_trait::async_trait;
use outrigger::clock::ManualClock;
use outrigger::store::replicator::{Decision, Proposal, Rejection, Replicator, Subscriber};
use outrigger::store::update::Update;
use outrigger::types::ShardId;

use crate::socket::support::{Node, Setup, TEST_TIMEOUT, local, manual_clock};

/// Always behind. Each read shares its round with two writes, and finds what the first one left.
struct BetweenWrites(Arc<dyn Replicator>);

#[async_trait]
impl Replicator for BetweenWrites {
    async fn propose(&self, proposal: Proposal) -> Decision {
        let is_read = proposal.update == Update::read();
        let mut decision = self.0.propose(proposal).await;
        if let Decision::Accept(outcome) = &mut decision
            && let Some(row) = outcome.after.as_mut().filter(|_| is_read)
        {
            (row.value, row.upd) = ("overwritten".into(), row.upd.overwritten());
        }
        decision
    }
    fn is_behind(&self) -> bool {
        true
    }
    async fn caught_up(&self) {
        std::future::pending::<()>().await;
    }
    fn subscribe(&self, subscriber: Arc<dyn Subscriber>) {
        self.0.subscribe(subscriber);
    }
    fn is_durable(&self) -> bool {
        true
    }
    async fn close(&self) {}
}

/// After a partition, a local read showed a version that no row ever had, and on which no condition could hold.
#[tokio::test]
async fn a_local_read_shows_no_value_that_its_round_overwrote() {
    let node = Node::replicated(|store| Arc::new(BetweenWrites(local(store)))).await;
    assert_eq!(node.typed("SET k stored").await, "+OK");
    assert_eq!(node.typed("GET k").await, "$6 stored");
}

/// Its first catch-up takes far longer than a command may, by the node's clock.
struct SlowCatchUp {
    inner: Arc<dyn Replicator>,
    clock: Arc<ManualClock>,
    is_behind: bool,
    is_first: AtomicBool,
}

#[async_trait]
impl Replicator for SlowCatchUp {
    async fn propose(&self, proposal: Proposal) -> Decision {
        self.inner.propose(proposal).await
    }
    async fn catch_up(&self, _: &ShardId) -> Result<(), Rejection> {
        if self.is_first.swap(false, Ordering::SeqCst) {
            self.clock.advance(10 * TEST_TIMEOUT);
        }
        Ok(())
    }
    fn is_behind(&self) -> bool {
        self.is_behind
    }
    async fn caught_up(&self) {
        std::future::pending::<()>().await;
    }
    fn subscribe(&self, subscriber: Arc<dyn Subscriber>) {
        self.inner.subscribe(subscriber);
    }
    fn is_durable(&self) -> bool {
        self.inner.is_durable()
    }
    async fn close(&self) {}
}

/// After a restart `KEYS` waited for what the node had missed, but a script that called it got `BUSY` after two seconds.
#[tokio::test]
async fn a_script_that_lists_keys_waits_for_a_node_that_is_behind() {
    for is_behind in [true, false] {
        let clock = manual_clock();
        let setup = Setup { clock: clock.clone(), ..Setup::default() };
        let slow = |store: &_| {
            Arc::new(SlowCatchUp { inner: local(store), clock, is_behind, is_first: AtomicBool::new(true) }) as _
        };
        let node = Node::start_as(slow, |config| config, setup).await;
        assert_eq!(node.typed("SET k v").await, "+OK");
        let answer = node.resp(&[&["EVAL", "return #redis.call('KEYS', '*')", "0"]]).await;
        assert!(answer.starts_with(if is_behind { ":1" } else { "-" }), "{is_behind}: {answer}");
    }
}

/// After a restart such a key was read as absent, though its write may have been acknowledged.
#[tokio::test]
async fn an_undecided_key_of_a_shard_without_a_file_is_not_absent() {
    let (node, _) = Node::scripted(outrigger::store::replicator::Decision::Timeout, 9).await;
    let (shard, key) = (outrigger::types::ShardId::parse("", "default"), outrigger::types::Key::parse("k"));
    node.manager.mark_unsettled(&shard.unwrap(), &key.unwrap());
    let reply = node.typed("GET k").await;
    assert!(reply.starts_with("-NOQUORUM"), "{reply}");
}

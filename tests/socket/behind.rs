//! Local reads of a node that is behind.

use std::sync::Arc;

use async_trait::async_trait;
use outrigger::store::replicator::{Decision, Proposal, Replicator, Subscriber};
use outrigger::store::update::Update;

use crate::socket::support::{Node, local};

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
        std::future::pending().await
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

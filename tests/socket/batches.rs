//! What joins a connection's batch, and what becomes of the next one if that is chosen but never settled.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use async_trait::async_trait;
use outrigger::replication::register::{Contended, OnChosen};
use outrigger::store::replicator::{Decision, Proposal, Replicator, Subscriber};
use outrigger::store::transaction::{Transaction, TransactionOutcome};
use outrigger::types::ShardId;
use tokio::sync::Notify;

use crate::socket::support::{Client, Node, local, until};

#[derive(Default)]
struct Learning {
    chosen: AtomicUsize,
    times_out: Notify,
}

/// Its transactions are chosen, and then wait in vain to be settled.
struct NeverSettles(Arc<dyn Replicator>, Arc<Learning>);

#[async_trait]
impl Replicator for NeverSettles {
    async fn propose(&self, proposal: Proposal) -> Decision {
        self.0.propose(proposal).await
    }
    async fn try_transact(
        &self,
        _: &ShardId,
        _: Transaction,
        _: Option<Duration>,
        on_chosen: Option<OnChosen>,
    ) -> Result<Decision<TransactionOutcome>, Contended> {
        on_chosen.unwrap()();
        self.1.chosen.fetch_add(1, Ordering::SeqCst);
        self.1.times_out.notified().await;
        Ok(Decision::Timeout)
    }
    fn subscribe(&self, subscriber: Arc<dyn Subscriber>) {
        self.0.subscribe(subscriber);
    }
    fn is_durable(&self) -> bool {
        true
    }
    async fn close(&self) {}
}

/// The `first` batch is chosen, the `second` writes the key `later`, and then the first times out. Returns the first word of each reply, and
/// a subscriber of `news`.
async fn overtaken(first: &str, second: &str) -> (Node, Vec<String>, Client) {
    let learning = Arc::new(Learning::default());
    let node = Node::replicated(|store| Arc::new(NeverSettles(local(store), Arc::clone(&learning)))).await;
    let shard = node.shard("", "default").await;
    // A read joins a batch only if the size of its value is known from memory.
    assert_eq!(node.typed("SET later 0").await, "+OK");
    assert_eq!(node.typed("GET later").await, "$1 0");
    let mut subscriber = node.sent(b"SUBSCRIBE news\r\n").await;
    subscriber.read_to(":1\r\n").await;
    let mut client = node.sent(first.as_bytes()).await;
    until("chosen", async || learning.chosen.load(Ordering::SeqCst) == 1).await;
    client.send(second.as_bytes()).await;
    until("overtaken", async || shard.get("later").await.unwrap().unwrap().value.as_bytes() == b"1").await;
    // No message has left so far.
    subscriber.say(&["PING"], "*2\r\n$4\r\npong\r\n$0\r\n\r\n").await;
    learning.times_out.notify_one();
    let replies = client.finish().await.lines().map(|line| line.split(' ').next().unwrap().to_owned()).collect();
    (node, replies, subscriber)
}

/// The read ran again after its batch had failed, and showed the write behind it.
#[tokio::test]
async fn a_read_does_not_run_again_once_a_later_batch_has_begun() {
    let (_node, replies, _) =
        overtaken("AUTH default~local any\r\nHSET a f 1\r\nHSET b f 1\r\nGET later\r\n", "SET later 1\r\n").await;
    assert_eq!(replies, ["+OK", "-TIMEOUT", "-TIMEOUT", "-TIMEOUT", "+OK"]);
}

/// All writes before the message take effect, so without it a cache would stay stale.
#[tokio::test]
async fn a_message_waits_for_a_chosen_batch_and_goes_out_although_that_times_out() {
    let (_node, replies, mut subscriber) =
        overtaken("SET a 1\r\nSET b 1\r\n", "SET later 1\r\nPUBLISH news later\r\n").await;
    assert_eq!(replies, ["-TIMEOUT", "-TIMEOUT", "+OK", ":1"]);
    subscriber.expect("*3\r\n$7\r\nmessage\r\n$4\r\nnews\r\n$5\r\nlater\r\n").await;
}

/// Each waited for the write before it, and had a round of its own.
#[tokio::test]
async fn commands_on_several_keys_join_the_batch_with_tracking_and_in_any_namespace() {
    let (mset, script) = ("MSET wf/n/b 1 wf/n/c 1", r#"EVAL "return redis.call('SET',KEYS[1],1)" 1 wf/n/b"#);
    let (tracking, org_wide) = ("AUTH acme/n any\r\nHELLO 3\r\nCLIENT TRACKING ON", "AUTH acme/* any");
    let multi = "MULTI\r\nSET wf/n/b 1\r\nEXEC";
    for (login, command) in
        [(tracking, mset), (tracking, script), (tracking, multi), (org_wide, mset), (org_wide, script)]
    {
        let node = Node::start().await;
        // A script's first run may be too slow for a batch that others wait for.
        let mut client = node.sent(format!("{login}\r\n{command}\r\nPING\r\n").as_bytes()).await;
        client.read_to("+PONG\r\n").await;
        client.send(format!("SET wf/n/a 1\r\n{command}\r\n").as_bytes()).await;
        client.finish().await;
        let shard = node.shard("acme", "n").await;
        let version = async |key| shard.get(key).await.unwrap().unwrap().upd;
        assert_eq!(version("wf/n/a").await, version("wf/n/b").await, "{login}: {command}");
    }
}

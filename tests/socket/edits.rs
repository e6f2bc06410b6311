//! Edits of one key that meet each other, or another write, on their way.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use async_trait::async_trait;
use outrigger::store::replicator::{Decision, Proposal, Replicator, Subscriber};
use outrigger::store::transaction::{Transacted, Transaction};
use outrigger::types::ShardId;
use tokio::sync::Notify;

use crate::socket::support::{Client, Node, Scripted, local, until};

#[derive(Default)]
struct Gate {
    proposals: AtomicUsize,
    opened: Notify,
}

/// Agrees with itself. Its first proposal waits at the gate.
struct Gated(Arc<dyn Replicator>, Arc<Gate>);

#[async_trait]
impl Replicator for Gated {
    async fn propose(&self, proposal: Proposal) -> Decision {
        if self.1.proposals.fetch_add(1, Ordering::SeqCst) == 0 {
            self.1.opened.notified().await;
        }
        self.0.propose(proposal).await
    }
    async fn transact(&self, shard: &ShardId, asked: Transaction, within: Option<Duration>) -> Decision<Transacted> {
        self.0.transact(shard, asked, within).await
    }
    fn subscribe(&self, subscriber: Arc<dyn Subscriber>) {
        self.0.subscribe(subscriber);
    }
    fn is_durable(&self) -> bool {
        true
    }
    async fn close(&self) {}
}

/// A node, and its first client, whose `commands` have come to the gate.
async fn at_the_gate(commands: &str) -> (Node, Arc<Gate>, Client) {
    let gate = Arc::new(Gate::default());
    let node = Node::replicated(|store| Arc::new(Gated(local(store), Arc::clone(&gate)))).await;
    let _open = node.shard("", "default").await;
    let client = node.sent(commands.as_bytes()).await;
    until("proposed", async || gate.proposals.load(Ordering::SeqCst) == 1).await;
    (node, gate, client)
}

/// Returns once the node has begun the edit.
async fn edit_behind(node: &Node, client: &mut Client, command: &str) {
    client.send(format!("{command}\r\nCLIENT SETNAME behind\r\n").as_bytes()).await;
    until("begun", async || node.typed("CLIENT LIST").await.contains("name=behind")).await;
}

#[tokio::test]
async fn an_edit_that_is_overtaken_stays_before_those_behind_it() {
    let (node, gate, mut client) = at_the_gate("SETRANGE k 0 first\r\n").await;
    edit_behind(&node, &mut client, "SETRANGE k 0 2").await;
    assert_eq!(node.typed("SET k overtaken").await, "+OK");
    gate.opened.notify_one();
    client.expect(":9\r\n:9\r\n+OK\r\n").await;
    assert_eq!(node.typed("GET k").await, "$9 2irstaken");
}

#[tokio::test]
async fn no_edit_of_a_client_that_is_killed_is_left_out() {
    let (node, gate, mut killed) = at_the_gate("RPUSH l a\r\n").await;
    edit_behind(&node, &mut killed, "RPUSH l b").await;
    assert_eq!(node.typed("CLIENT KILL ID 1").await, ":1");
    assert_eq!(killed.rest().await, b"");
    gate.opened.notify_one();
    assert_eq!(node.typed("RPUSH l c; LRANGE l 0 -1").await, ":3 *3 $1 a $1 b $1 c");
}

#[tokio::test]
async fn the_edits_of_a_pipeline_are_one_proposal() {
    let (_node, gate, mut client) = at_the_gate("RPUSH l a\r\nRPUSH l b\r\nLPOP l\r\n").await;
    gate.opened.notify_one();
    client.expect(":1\r\n:2\r\n$1\r\na\r\n").await;
    assert_eq!(gate.proposals.load(Ordering::SeqCst), 1);
}

/// A node that decides nothing, and 20 clients that have sent it 4,000 edits.
async fn crowded() -> (Node, Arc<Scripted>, Vec<Client>) {
    let (scripted, mut clients) = (Scripted::new(Decision::Timeout, 0), Vec::new());
    let node = Node::replicated(|_| scripted.clone()).await;
    for client in 0..20 {
        clients.push(node.sent(edits(&client.to_string()).as_bytes()).await);
    }
    until("the bound is reached", async || scripted.asked.lock().len() >= 2_048).await;
    (node, scripted, clients)
}

fn edits(prefix: &str) -> String {
    (0..200).map(|key| format!("SETRANGE {prefix}:{key} 0 v\r\n")).collect()
}

/// 500 pipelines had 125,000 edits under way, behind which other orgs waited for five seconds.
#[tokio::test]
async fn the_pipelines_of_an_org_have_a_bound_together() {
    let (node, scripted, _clients) = crowded().await;
    // Its turn comes after all that was begun.
    let _other = node.sent(format!("AUTH other/org none\r\n{}", edits("k")).as_bytes()).await;
    let of = |org| scripted.asked.lock().iter().filter(|proposal| proposal.shard.org.as_str() == org).count();
    until("another org has begun all", async || of("other") == 200).await;
    assert!(scripted.asked.lock().len() < 3_000);
}

#[tokio::test]
async fn a_subscriber_whose_edits_wait_in_a_crowd_gets_its_messages() {
    let (node, scripted, _clients) = crowded().await;
    let _subscriber = node.sent(format!("HELLO 3\r\nSUBSCRIBE news\r\n{}", edits("own")).as_bytes()).await;
    until("begun", async || scripted.asked.lock().iter().any(|asked| asked.key.as_str() == "own:0")).await;
    assert_eq!(node.typed("PUBLISH news today").await, ":1");
    // It stands behind the replies that are not there yet.
    let has_it = |client: &str| client.contains(" sub=1 ") && !client.contains(" omem=0 ");
    until("taken from the mailbox", async || node.typed("CLIENT LIST").await.split("\\n").any(has_it)).await;
}

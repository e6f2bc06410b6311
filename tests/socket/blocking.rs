//! Blocked clients at a node's bounds, and when rounds fail. `tests/clients/test_blocking.py` has them on several nodes.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use async_trait::async_trait;
use outrigger::store::feed::WATCHERS_MAX;
use outrigger::store::replicator::{Decision, Proposal, Rejection, Replicator, Subscriber};
use outrigger::store::transaction::{Transaction, TransactionOutcome};
use outrigger::store::update::{Outcome, Verdict};
use outrigger::types::ShardId;
use tokio::io::AsyncWriteExt;

use crate::socket::support::{Node, blocked, local, until};

/// Tools find the workers to unblock by this flag.
#[tokio::test]
async fn the_list_of_clients_tells_which_are_blocked() {
    let node = Node::start().await;
    let mut client = blocked(&node, "BLPOP jobs 0", 1).await;
    assert_eq!(node.typed("CLIENT LIST").await.matches(" flags=bU ").count(), 1);
    node.typed("RPUSH jobs a").await;
    client.expect("*2\r\n$4\r\njobs\r\n$1\r\na\r\n").await;
    assert!(!node.typed("CLIENT LIST").await.contains("flags=b"));
}

/// Each key that a client waited for took a watcher's place: twelve clients left none for any org.
#[tokio::test]
async fn blocked_clients_leave_the_watchers_their_places() {
    let (node, mut clients) = (Node::start().await, Vec::new());
    for count in 1..=WATCHERS_MAX / 128 + 1 {
        let keys: String = (0..128).map(|key| format!(" {count}:{key}")).collect();
        clients.push(blocked(&node, &format!("BLPOP{keys} 0"), count).await);
    }
    assert!(node.typed("SUBSCRIBE __keyspace@0__:k").await.starts_with("*3 $9 subscribe"));
    node.typed("MULTI; RPUSH 13:127 x; EXEC").await;
    clients[12].expect("*2\r\n$6\r\n13:127\r\n$1\r\nx\r\n").await;
}

/// ioredis' `disconnect()` shuts down the sending side. A worker that was shutting down so took one more job.
#[tokio::test]
async fn a_client_that_sends_no_more_waits_no_more() {
    let node = Node::start().await;
    let mut worker = blocked(&node, "BRPOP jobs 0\r\nBRPOP behind 0", 1).await;
    assert_eq!(node.typed("LPUSH behind x").await, ":1");
    worker.0.shutdown().await.unwrap();
    assert_eq!(node.typed("LPUSH jobs x").await, ":1");
    assert_eq!(worker.rest_text().await, "", "BullMQ would log an error reply");
    assert_eq!(node.typed("LLEN behind").await, ":1");
    assert_eq!(node.typed("BRPOP jobs 0").await, "*2 $4 jobs $1 x", "what is there takes no waiting");
    assert_eq!(node.typed("BRPOP jobs 0").await, "");
}

/// `CLIENT UNBLOCK` was lost on a pop that was still trying its keys, which then waited for ever.
#[tokio::test]
async fn a_pop_can_be_unblocked_before_it_waits() {
    let unchanged = Outcome { verdict: Verdict::Unchanged, before: None, after: None };
    let (node, scripted) = Node::scripted(Decision::Accept(unchanged), 0).await;
    let mut client = node.sent(b"CLIENT ID\r\nBLPOP l 0\r\n").await;
    client.expect(":1\r\n").await;
    until("proposed", async || !scripted.asked.lock().is_empty()).await;
    assert_eq!(node.typed("CLIENT UNBLOCK 1").await, ":1");
    scripted.turns.add_permits(1);
    client.expect("*-1\r\n").await;
    assert_eq!(node.typed("CLIENT UNBLOCK 1").await, ":0");
}

/// Agrees with itself, but rejects the next so many transactions, and updates of the key `k`.
struct Flaky(Arc<dyn Replicator>, Arc<AtomicUsize>, Rejection);

impl Flaky {
    fn fails(&self) -> bool {
        self.1.fetch_update(Ordering::SeqCst, Ordering::SeqCst, |left| left.checked_sub(1)).is_ok()
    }
}

#[async_trait]
impl Replicator for Flaky {
    async fn propose(&self, proposal: Proposal) -> Decision {
        match proposal.key.as_str() == "k" && self.fails() {
            true => Decision::Reject(self.2.clone()),
            false => self.0.propose(proposal).await,
        }
    }
    async fn transact(
        &self,
        shard: &ShardId,
        asked: Transaction,
        within: Option<Duration>,
    ) -> Decision<TransactionOutcome> {
        if self.fails() { Decision::Reject(self.2.clone()) } else { self.0.transact(shard, asked, within).await }
    }
    fn subscribe(&self, subscriber: Arc<dyn Subscriber>) {
        self.0.subscribe(subscriber);
    }
    fn is_durable(&self) -> bool {
        true
    }
    async fn close(&self) {}
}

/// Workers of RQ ended with NOQUORUM when their nodes' rounds for one job had stopped each other.
#[tokio::test]
async fn a_blocked_client_waits_on_after_a_round_that_took_nothing() {
    let (node, failures) = flaky().await;
    let mut worker = blocked(&node, "BLMOVE jobs begun LEFT LEFT 0", 1).await;
    failures.store(3, Ordering::SeqCst);
    assert_eq!(node.http("PUT /v1/kv/_/default/jobs?type=list", br#"["x"]"#).await.status, 204);
    worker.expect("$1\r\nx\r\n").await;
    assert_eq!(failures.load(Ordering::SeqCst), 0);
    assert_eq!(node.typed("LLEN jobs; LLEN begun").await, ":0 :1");
}

/// The third overtook the two whose tries were queued.
#[tokio::test]
async fn elements_that_no_batch_has_pushed_go_to_those_who_waited_longest() {
    let (node, mut workers) = (Node::start().await, Vec::new());
    for count in 1..=3 {
        workers.push(blocked(&node, "BLPOP l 0", count).await);
    }
    assert_eq!(node.http("PUT /v1/kv/_/default/l?type=list", br#"["1","2"]"#).await.status, 204);
    workers[0].expect("*2\r\n$1\r\nl\r\n$1\r\n1\r\n").await;
    workers[1].expect("*2\r\n$1\r\nl\r\n$1\r\n2\r\n").await;
    assert_eq!(node.typed("RPUSH l 3").await, ":1");
    workers[2].expect("*2\r\n$1\r\nl\r\n$1\r\n3\r\n").await;
}

async fn flaky() -> (Node, Arc<AtomicUsize>) {
    rejecting(Rejection::NoQuorum("too few replicas answered in time".to_owned())).await
}

async fn rejecting(why: Rejection) -> (Node, Arc<AtomicUsize>) {
    let failures = Arc::new(AtomicUsize::new(0));
    (Node::replicated(|store| Arc::new(Flaky(local(store), Arc::clone(&failures), why.clone()))).await, failures)
}

/// RQ ended with BUSY at `BLMOVE`, whose first try had lost to the workers of other nodes.
#[tokio::test]
async fn a_pop_whose_first_try_meets_a_busy_key_waits() {
    let (node, failures) = rejecting(Rejection::Busy("others change this key all the time".to_owned())).await;
    assert_eq!(node.typed("RPUSH jobs x").await, ":1");
    failures.store(1, Ordering::SeqCst);
    assert_eq!(node.typed("BLMOVE jobs begun LEFT LEFT 0").await, "$1 x");
    assert_eq!(failures.load(Ordering::SeqCst), 0);
}

/// Celery and RQ ended at the first NOQUORUM.
#[tokio::test]
async fn commands_wait_for_a_majority_while_their_shard_has_a_worker() {
    let (node, failures) = flaky().await;
    failures.store(1, Ordering::SeqCst);
    let mut worker = node.sent(b"BLPOP k 0.01\r\n").await;
    worker.expect("*-1\r\n").await;
    for (commands, replies) in [
        ("RPUSH k a; RPUSH k b; LRANGE k 0 -1", ":1 :2 *2 $1 a $1 b"),
        ("SET k 1", "+OK"),
        ("READWRITE; GET k", "+OK $1 1"),
        ("MULTI; INCR k; INCR l; EXEC", "+OK +QUEUED +QUEUED *2 :2 :1"),
        ("DEL k l", ":2"),
    ] {
        failures.store(2, Ordering::SeqCst);
        assert_eq!((node.typed(commands).await, failures.load(Ordering::SeqCst)), (replies.to_owned(), 0));
    }
    failures.store(2, Ordering::SeqCst);
    assert!(node.typed("SELECT 1; SET k 1").await.starts_with("+OK -NOQUORUM "), "not in another shard");
    worker.0.shutdown().await.unwrap();
    worker.rest().await;
    assert!(node.typed("SET k 1").await.starts_with("-NOQUORUM "), "nor once it has left");
}

/// On nodes that were short of processor time, Celery ended with BUSY at the `MULTI` that acknowledges a job.
#[tokio::test]
async fn small_changes_outlast_overload_while_their_shard_has_a_worker() {
    let (node, failures) = rejecting(Rejection::Busy("too many writes wait".to_owned())).await;
    let _worker = blocked(&node, "BLPOP jobs 0", 1).await;
    failures.store(2, Ordering::SeqCst);
    assert_eq!(node.typed("MULTI; INCR k; INCR l; EXEC").await, "+OK +QUEUED +QUEUED *2 :1 :1");
    assert_eq!(failures.swap(2, Ordering::SeqCst), 0);
    assert!(node.typed("SELECT 1; RPUSH k a").await.starts_with("+OK -BUSY "), "not in another shard");
}

/// Its library may have sent it again.
#[tokio::test]
async fn a_command_that_waits_for_a_majority_is_dropped_when_its_client_leaves() {
    let (node, failures) = flaky().await;
    let _worker = blocked(&node, "BLPOP jobs 0", 1).await;
    for command in ["INCR k\r\n", "RPUSH k a\r\n"] {
        failures.store(usize::MAX, Ordering::SeqCst);
        let client = node.sent(command.as_bytes()).await;
        until("refused", async || failures.load(Ordering::SeqCst) < usize::MAX).await;
        drop(client);
        until("it has ended", async || node.typed("CLIENT LIST").await.matches(" flags=").count() == 2).await;
        failures.store(0, Ordering::SeqCst);
        assert_eq!(node.typed("READWRITE; EXISTS k").await, "+OK :0");
    }
}

/// They got `BUSY`, which ends Celery and RQ.
#[tokio::test]
async fn a_node_that_stops_closes_on_blocked_clients_without_a_word() {
    let node = Node::start().await;
    let mut worker = blocked(&node, "BLPOP jobs 0\r\nSET behind 1", 1).await;
    node.service.drain();
    assert_eq!(worker.rest().await, b"");
}

/// Celery names four keys for each queue.
#[tokio::test]
async fn a_pop_takes_from_the_first_of_four_thousand_keys_that_has_an_element() {
    let (node, keys) = (Node::start().await, (0..4_096).map(|key| format!(" {key}")).collect::<String>());
    node.typed("RPUSH 4095 last; RPUSH 300 first").await;
    let mut worker = blocked(&node, &format!("BLPOP{keys} 0\r\n").repeat(3), 1).await;
    worker.expect("*2\r\n$3\r\n300\r\n$5\r\nfirst\r\n*2\r\n$4\r\n4095\r\n$4\r\nlast\r\n").await;
    node.typed("RPUSH 700 late").await;
    worker.expect("*2\r\n$3\r\n700\r\n$4\r\nlate\r\n").await;
    assert!(node.typed(&format!("BLPOP{keys} more 0")).await.starts_with("-ERR a command waits for at most 4096 keys"));
}

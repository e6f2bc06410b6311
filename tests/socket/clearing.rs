//! All keys of a shard deleted, at each door.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use async_trait::async_trait;
use outrigger::api::access::{Grant, Pattern, Rule};
use outrigger::api::limits::OrgLimit;
use outrigger::client::Client;
use outrigger::store::replicator::{Decision, Proposal, Replicator, Subscriber};
use serde_json::json;

use crate::socket::access::guarded;
use crate::socket::support::{Node, local};

/// More than are deleted at once.
const KEYS: usize = 2_500;

/// `SET`s of so many keys.
async fn fill(node: &Node, shard: &str, keys: usize) {
    let sets: String = (0..keys).map(|n| format!("; SET k{n} v")).collect();
    // With an empty password.
    assert_eq!(node.piped(&format!("AUTH {shard}~local {sets}")).await, "+OK\r\n".repeat(keys + 1));
}

async fn stored(node: &Node) -> (serde_json::Value, Vec<String>) {
    let orgs = node.http("GET /v1/orgs", b"").await.json()["orgs"].clone();
    let shards = node.http("GET /v1/shards", b"").await.json()["shards"].clone();
    let name = |shard: &serde_json::Value| {
        format!("{}/{}", shard["org"].as_str().unwrap(), shard["namespace"].as_str().unwrap())
    };
    (orgs, shards.as_array().unwrap().iter().map(name).collect())
}

/// Every test suite of a Redis client begins with it. It was an unknown command.
#[tokio::test]
async fn flushdb_deletes_the_connections_shard_and_nothing_that_comes_after() {
    let node = Node::start().await;
    fill(&node, "acme/pay", KEYS).await;
    fill(&node, "acme/orders", 1).await;
    let auth: &[&str] = &["AUTH", "acme/pay", ""];
    let said = node.resp(&[auth, &["DBSIZE"], &["FLUSHDB"], &["SET", "k1", "new"], &["DBSIZE"], &["GET", "k1"]]).await;
    assert_eq!(said, format!("+OK\r\n:{KEYS}\r\n+OK\r\n+OK\r\n:1\r\n$3\r\nnew\r\n"));
    let said = node.resp(&[auth, &["flushall", "async"], &["DBSIZE"], &["FLUSHDB", "SYNC"], &["FLUSHDB", "NOW"]]).await;
    assert_eq!(said, "+OK\r\n+OK\r\n:0\r\n+OK\r\n-ERR syntax error\r\n");
    assert_eq!(node.resp(&[&["AUTH", "acme/orders", ""], &["DBSIZE"]]).await, "+OK\r\n:1\r\n", "another shard");
}

/// Nothing took a shard, or its org, off the lists.
#[tokio::test]
async fn a_dropped_shard_is_in_no_list_until_it_is_written_to() {
    let node = Node::start().await;
    for shard in ["acme/pay", "beta/a", "beta/b"] {
        fill(&node, shard, 3).await;
    }
    let answer = node.http("DELETE /v1/shards/acme/pay", b"").await;
    assert_eq!((answer.status, answer.json()), (200, json!({ "deleted": 3 })));
    let client = Client::builder(node.path()).shard("beta", "a").unwrap().build();
    assert_eq!((client.clear().await.unwrap(), client.clear().await.unwrap()), (3, 0));
    assert_eq!(stored(&node).await, (json!(["beta"]), vec!["beta/b".to_owned()]));
    assert_eq!(client.copyable(None).await.unwrap().shards.len(), 1);
    client.put("again", "v").await.unwrap();
    assert_eq!(stored(&node).await.1, ["beta/a", "beta/b"]);
    // What was never there is not made by it.
    assert_eq!(node.http("DELETE /v1/shards/no/such", b"").await.json(), json!({ "deleted": 0 }));
    assert!(!node.dir.path().join("data/no").exists());
    assert_eq!(node.http("DELETE /v1/shards/acme/pay?all=1", b"").await.status, 400);
}

/// Agrees to so many writes, then to none until it is told of more.
struct Tiring {
    inner: Arc<dyn Replicator>,
    left: Arc<AtomicUsize>,
}

#[async_trait]
impl Replicator for Tiring {
    async fn propose(&self, proposal: Proposal) -> Decision {
        match self.left.fetch_update(Ordering::SeqCst, Ordering::SeqCst, |left| left.checked_sub(1)) {
            Ok(_) => self.inner.propose(proposal).await,
            Err(_) => Decision::Timeout,
        }
    }
    fn subscribe(&self, subscriber: Arc<dyn Subscriber>) {
        self.inner.subscribe(subscriber);
    }
    fn is_durable(&self) -> bool {
        self.inner.is_durable()
    }
    async fn close(&self) {
        self.inner.close().await;
    }
}

#[tokio::test]
async fn what_was_broken_off_says_so_and_goes_on_when_asked_again() {
    let left = Arc::new(AtomicUsize::new(KEYS + 1_500));
    let node = Node::replicated(|store| Arc::new(Tiring { inner: local(store), left: left.clone() })).await;
    fill(&node, "acme/pay", KEYS).await;
    let broken = node.http("DELETE /v1/shards/acme/pay", b"").await;
    assert_eq!(broken.problem(), (504, "timeout".to_owned(), "unknown".to_owned()));
    assert!(broken.text().contains("1500 keys were deleted"), "{}", broken.text());
    left.store(usize::MAX, Ordering::SeqCst);
    assert_eq!(node.http("DELETE /v1/shards/acme/pay", b"").await.json(), json!({ "deleted": KEYS - 1_500 }));
}

/// Each key costs what any write does: more than its org may ask for in a second takes as many seconds, and comes to its end.
#[tokio::test]
async fn rules_and_limits_are_asked_as_for_any_write() {
    let rule = |orgs: &str, allow| Rule {
        uids: vec![rustix::process::getuid().as_raw()],
        orgs: vec![Pattern::of_orgs(orgs).unwrap()],
        namespaces: vec![Pattern::Any],
        allow: Some(allow),
        ..Rule::default()
    };
    let limit = OrgLimit { org: Pattern::of_orgs("acme").unwrap(), bytes_max: None, requests_per_second_max: Some(40) };
    let node = guarded(vec![rule("acme", Grant::Write), rule("read", Grant::Read)], vec![limit]).await;
    fill(&node, "acme/pay", 40).await;
    assert_eq!(node.http("DELETE /v1/shards/acme/pay", b"").await.json(), json!({ "deleted": 40 }));
    assert_eq!(node.http("DELETE /v1/shards/read/x", b"").await.status, 403);
    assert!(node.resp(&[&["AUTH", "read/x", ""], &["FLUSHDB"]]).await.contains("-NOPERM"));
}

#[tokio::test]
async fn a_command_that_fails_half_way_says_so() {
    let left = Arc::new(AtomicUsize::new(70));
    let node = Node::replicated(|store| Arc::new(Tiring { inner: local(store), left: left.clone() })).await;
    let mset = (0..200).fold("AUTH acme/* x; MSET".to_owned(), |words, n| format!("{words} wf/n{}/{n} v", n % 2));
    let reply = node.piped(&mset).await;
    assert!(reply.contains("in part: it changed at least 70 keys"), "{reply}");
}

/// Each proposal needs a permit.
struct Gated {
    inner: Arc<dyn Replicator>,
    permits: Arc<tokio::sync::Semaphore>,
}

#[async_trait]
impl Replicator for Gated {
    async fn propose(&self, proposal: Proposal) -> Decision {
        self.permits.acquire().await.unwrap().forget();
        self.inner.propose(proposal).await
    }
    fn subscribe(&self, subscriber: Arc<dyn Subscriber>) {
        self.inner.subscribe(subscriber);
    }
    fn is_durable(&self) -> bool {
        self.inner.is_durable()
    }
    async fn close(&self) {
        self.inner.close().await;
    }
}

/// A client's timeout left the shard half emptied.
#[tokio::test]
async fn deleting_goes_on_after_its_client_has_left() {
    let permits = Arc::new(tokio::sync::Semaphore::new(0));
    let node = Node::replicated(|store| Arc::new(Gated { inner: local(store), permits: permits.clone() })).await;
    let until_left = async |keys: usize| {
        let wait = async {
            while node.resp(&[&["DBSIZE"]]).await != format!(":{keys}\r\n") {
                tokio::time::sleep(std::time::Duration::from_millis(10)).await;
            }
        };
        tokio::time::timeout(crate::socket::support::TEST_TIMEOUT, wait).await.expect("keys are deleted");
    };
    for request in ["DELETE /v1/shards/_/default HTTP/1.1\r\nhost: localhost\r\n\r\n", "*1\r\n$7\r\nFLUSHDB\r\n"] {
        permits.add_permits(KEYS + 1);
        fill(&node, "_/default", KEYS).await;
        let mut client = node.connect().await;
        client.send(request.as_bytes()).await;
        until_left(KEYS - 1).await;
        drop(client);
        permits.add_permits(KEYS - 1);
        until_left(0).await;
    }
}

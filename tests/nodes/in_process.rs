//! Three whole nodes in one process, over real QUIC on loopback: what an embedding program would do.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};
use std::time::Duration;

use outrigger::client::{Client, Consistency, Error, Written};
use outrigger::clock::{Clock, Now, OsClock};
use outrigger::config::{Config, Environment, Overrides};
use outrigger::node::{Node, NodeEnvironment};

use crate::common::{TEST_TIMEOUT, admin, secret, short_dir, until};
use crate::nodes::ALONE;

const VOTERS: [&str; 3] = ["a", "b", "c"];

/// All that one of three nodes needs, but for what it proves itself with.
pub(crate) fn overrides(dir: &Path, name: &str) -> Overrides {
    let home = dir.join(name);
    std::fs::create_dir_all(&home).unwrap();
    Overrides::default()
        .text("node.name", Some(name.to_owned()))
        .text("node.data_dir", Some(home.join("data").display().to_string()))
        .text("socket.path", Some(home.join("s").display().to_string()))
        .text("peer.listen", Some("127.0.0.1:0".to_owned()))
        .list("cluster.voters", VOTERS.map(str::to_owned).to_vec())
        .text("timeouts.propose", Some(format!("{}s", TEST_TIMEOUT.as_secs())))
        .text("admin.listen", Some("127.0.0.1:0".to_owned()))
}

pub(crate) fn config(dir: &Path, name: &str, seeds: &[String]) -> Config {
    let key = dir.join("key");
    // Nodes that run look at it again.
    if !key.exists() {
        secret(&key, "a secret of the whole cluster");
    }
    let overrides = overrides(dir, name).list("peer.seeds", seeds.to_vec());
    Config::load(None, &Environment::default(), overrides.text("cluster.key_file", key.to_str().map(str::to_owned)))
        .unwrap()
}

pub(crate) fn seeds<'a>(nodes: impl IntoIterator<Item = &'a Node>) -> Vec<String> {
    nodes.into_iter().map(|node| node.member().peer_addr().unwrap().to_string()).collect()
}

async fn start(dir: &Path, name: &str, seed_nodes: &[&Node]) -> Node {
    Node::builder(config(dir, name, &seeds(seed_nodes.iter().copied()))).start().await.unwrap()
}

pub(crate) async fn ready(node: &Node) {
    assert!(tokio::time::timeout(TEST_TIMEOUT, node.member().wait_ready()).await.is_ok(), "never ready");
}

pub(crate) fn client(dir: &Path, name: &str) -> Client {
    Client::builder(dir.join(name).join("s")).consistency(Consistency::Quorum).build()
}

/// One after the other, as a process has one set of metrics. As three tests, two would keep others from running while they wait.
#[tokio::test(flavor = "multi_thread")]
async fn whole_nodes_in_one_process() {
    let _alone = ALONE.lock().await;
    Box::pin(three_nodes_agree_over_quic_and_outlive_one()).await;
    a_node_is_not_ready_while_another_has_its_socket().await;
    Box::pin(rejected_and_busy_over_the_socket()).await;
}

async fn three_nodes_agree_over_quic_and_outlive_one() {
    let dir = short_dir();
    let dir = dir.path();
    let a = start(dir, "a", &[]).await;
    // One seed is enough: b and c hear of each other by gossip.
    let b = start(dir, "b", &[&a]).await;
    let c = start(dir, "c", &[&a]).await;
    for node in [&a, &b, &c] {
        ready(node).await;
    }
    client(dir, "a").put("k", "1").await.unwrap();
    let seen = client(dir, "c").get("k").await.unwrap().unwrap();
    assert_eq!(seen.value, "1");
    until("b and c have met", async || client(dir, "b").cluster().await.unwrap().nodes.iter().all(|node| node.live))
        .await;

    // The seed leaves; the others go on, and it finds them again on another port.
    a.drain().await;
    for n in 0..20 {
        client(dir, "b").put("k", format!("{n}")).await.unwrap();
    }
    let a = start(dir, "a", &[&b, &c]).await;
    ready(&a).await;
    let local = Client::builder(dir.join("a/s")).consistency(Consistency::Local).build();
    assert_eq!(local.get("k").await.unwrap().unwrap().value, "19", "in step before it calls itself ready");
    for node in [a, b, c] {
        node.drain().await;
    }
}

/// A node that nobody could reach by its socket called itself ready.
async fn a_node_is_not_ready_while_another_has_its_socket() {
    let dir = short_dir();
    let mut alone = config(dir.path(), "a", &[]);
    alone.cluster.voters.truncate(1);
    let socket = alone.socket.path.clone();
    let node = Node::builder(alone).start().await.unwrap();
    ready(&node).await;
    let readyz = async || admin(node.admin_addr().port(), "/readyz").await.unwrap();
    assert!(readyz().await.starts_with("HTTP/1.1 200"));
    std::fs::remove_file(&socket).unwrap();
    let other = std::os::unix::net::UnixListener::bind(&socket).unwrap();
    let becomes = async |answer: &str| until(answer, async || readyz().await.contains(answer)).await;
    // The node may have found the place free and fail to listen there, once: it says so until it looks again.
    becomes("another process listens on this socket").await;
    assert!(readyz().await.starts_with("HTTP/1.1 503"));
    let unready = node.member().view().cluster().unready.unwrap();
    assert!(unready.contains("another process listens on this socket"), "{unready}");
    drop(other);
    std::fs::remove_file(&socket).unwrap();
    becomes("HTTP/1.1 200").await;
    client(dir.path(), "a").put("k", "1").await.unwrap();
    node.drain().await;
    assert!(!socket.exists());
}

/// The system's clock, with a wall clock that can be set by hand.
#[derive(Debug)]
pub(crate) struct SettableClock {
    os: Arc<dyn Clock>,
    off: AtomicI64,
}

impl SettableClock {
    pub(crate) fn off_by(seconds: i64) -> Arc<Self> {
        Arc::new(Self { os: OsClock::shared(), off: AtomicI64::new(seconds * 1_000_000_000) })
    }

    pub(crate) fn set_off(&self, seconds: i64) {
        self.off.store(seconds * 1_000_000_000, Ordering::Relaxed);
    }
}

impl Clock for SettableClock {
    fn now(&self) -> Now {
        let now = self.os.now();
        Now { wall: now.wall + self.off.load(Ordering::Relaxed), ..now }
    }
}

fn problem(error: Error) -> (u16, String, Option<Written>) {
    match error {
        Error::Problem(problem) => (problem.status, problem.kind, problem.written),
        other => panic!("{other}"),
    }
}

/// Two rows of the outcome table that take a clock and a moment of the process's own: of two nodes that start, the one whose
/// clock is minutes ahead is rejected; while it drains it is busy, and says that nothing was written.
async fn rejected_and_busy_over_the_socket() {
    let dir = short_dir();
    let dir = dir.path();
    let b = start(dir, "b", &[]).await;
    // A new cluster begins with all three.
    let others = [start(dir, "a", &[&b]).await, start(dir, "c", &[&b]).await];
    for node in others.iter().chain([&b]) {
        ready(node).await;
    }
    for node in others.into_iter().chain([b]) {
        node.drain().await;
    }
    let b = start(dir, "b", &[]).await;
    let environment = NodeEnvironment { clock: SettableClock::off_by(600), ..NodeEnvironment::default() };
    let a = Node::builder(config(dir, "a", &seeds([&b]))).environment(environment).start().await.unwrap();
    ready(&a).await;
    ready(&b).await;
    client(dir, "b").put("k", "1").await.unwrap();
    let writer = client(dir, "a");
    let (status, kind, written) = problem(writer.put("new", "2").await.unwrap_err());
    assert_eq!((status, written), (409, Some(Written::No)), "{kind}");
    assert!(kind.contains("frame-rejected"), "{kind}");
    assert_eq!(client(dir, "b").get("new").await.unwrap(), None, "nothing was written");
    let unsure = client(dir, "b").lock("job", "b", TEST_TIMEOUT, Duration::ZERO).await.unwrap_err();
    assert!(unsure.to_string().contains("agreed on the time"), "{unsure}");

    let writer = client(dir, "b");
    writer.put("other", "2").await.unwrap();
    // The part of its drain in which it still listens. A writer beside a whole drain may miss that moment.
    b.member().leave().await;
    let refused = problem(writer.put("other", "3").await.unwrap_err());
    assert_eq!((refused.0, refused.2), (503, Some(Written::No)));
    assert!(refused.1.contains("busy"), "{}", refused.1);
    b.drain().await;
    a.drain().await;
}

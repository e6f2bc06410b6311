//! Three whole nodes in one process, over real QUIC on loopback: what an embedding program would do.

use std::io::Write as _;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};
use std::time::Duration;

use outrigger::client::{Client, Consistency, Error, Written};
use outrigger::clock::{Clock, Now, OsClock};
use outrigger::config::{Config, Environment, Overrides};
use outrigger::node::{Node, Surroundings};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

use crate::ALONE;

const VOTERS: [&str; 3] = ["a", "b", "c"];
/// How long anything may take before a test calls it lost.
const PATIENCE: Duration = Duration::from_secs(60);

pub(crate) fn config(dir: &Path, name: &str, seeds: &[String]) -> Config {
    let home = dir.join(name);
    std::fs::create_dir_all(&home).unwrap();
    let key = std::fs::File::options().create(true).truncate(false).write(true).mode(0o600).open(dir.join("key"));
    key.unwrap().write_all(b"a secret of the whole cluster").unwrap();
    let path = |path: &Path| Some(path.to_str().unwrap().to_owned());
    let overrides = Overrides::default()
        .text("node.name", Some(name.to_owned()))
        .text("node.data_dir", path(&home.join("data")))
        .text("socket.path", path(&home.join("s")))
        .text("peer.listen", Some("127.0.0.1:0".to_owned()))
        .list("peer.seeds", seeds.to_vec())
        .list("cluster.voters", VOTERS.map(str::to_owned).to_vec())
        .text("cluster.key_file", path(&dir.join("key")))
        .text("admin.listen", Some("127.0.0.1:0".to_owned()));
    Config::load(None, &Environment::default(), overrides).unwrap()
}

pub(crate) async fn ready(node: &Node) {
    assert!(tokio::time::timeout(PATIENCE, node.member().wait_ready()).await.is_ok(), "never ready");
}

pub(crate) fn client(dir: &Path, name: &str) -> Client {
    Client::builder(dir.join(name).join("s")).consistency(Consistency::Quorum).build()
}

/// One after the other, as a process has one set of metrics. As three tests, two would keep others from running while they wait.
#[tokio::test(flavor = "multi_thread")]
async fn whole_nodes_in_one_process() {
    let _alone = ALONE.lock().await;
    three_nodes_agree_over_quic_and_outlive_one().await;
    a_node_is_not_ready_while_another_has_its_socket().await;
    rejected_and_busy_over_the_socket().await;
}

async fn three_nodes_agree_over_quic_and_outlive_one() {
    let dir = tempfile::Builder::new().prefix("og").tempdir_in("/tmp").unwrap();
    let dir = dir.path();
    let a = Node::start(config(dir, "a", &[])).await.unwrap();
    // One seed is enough: b and c hear of each other by gossip.
    let seeds = [a.member().peer_addr().unwrap().to_string()];
    let b = Node::start(config(dir, "b", &seeds)).await.unwrap();
    let c = Node::start(config(dir, "c", &seeds)).await.unwrap();
    for node in [&a, &b, &c] {
        ready(node).await;
    }
    client(dir, "a").put("k", "1").await.unwrap();
    let seen = client(dir, "c").get("k").await.unwrap().unwrap();
    assert_eq!(seen.value, "1");
    let all_live = async {
        while !client(dir, "b").cluster().await.unwrap().nodes.iter().all(|node| node.live) {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };
    assert!(tokio::time::timeout(PATIENCE, all_live).await.is_ok(), "b and c never met");

    // The seed leaves; the others go on, and it finds them again on another port.
    let others = [b.member().peer_addr().unwrap().to_string(), c.member().peer_addr().unwrap().to_string()];
    a.drain().await;
    for n in 0..20 {
        client(dir, "b").put("k", format!("{n}")).await.unwrap();
    }
    let a = Node::start(config(dir, "a", &others)).await.unwrap();
    ready(&a).await;
    let local = Client::builder(dir.join("a/s")).build();
    assert_eq!(local.get("k").await.unwrap().unwrap().value, "19", "in step before it calls itself ready");
    for node in [a, b, c] {
        node.drain().await;
    }
}

/// What `/readyz` answers.
async fn readyz(node: &Node) -> String {
    let mut stream = tokio::net::TcpStream::connect(node.admin_addr()).await.unwrap();
    stream.write_all(b"GET /readyz HTTP/1.1\r\nhost: o\r\nconnection: close\r\n\r\n").await.unwrap();
    let mut answer = String::new();
    stream.read_to_string(&mut answer).await.unwrap();
    answer
}

/// A node that nobody could reach by its socket called itself ready.
async fn a_node_is_not_ready_while_another_has_its_socket() {
    let dir = tempfile::Builder::new().prefix("og").tempdir_in("/tmp").unwrap();
    let mut alone = config(dir.path(), "a", &[]);
    alone.cluster.voters.truncate(1);
    let socket = alone.socket.path.clone();
    let node = Node::start(alone).await.unwrap();
    ready(&node).await;
    assert!(readyz(&node).await.starts_with("HTTP/1.1 200"));
    std::fs::remove_file(&socket).unwrap();
    let other = std::os::unix::net::UnixListener::bind(&socket).unwrap();
    let becomes = async |answer: &str| {
        while !readyz(&node).await.contains(answer) {
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    };
    // The node may have found the place free and fail to listen there, once: it says so until it looks again.
    tokio::time::timeout(PATIENCE, becomes("another process listens on this socket")).await.unwrap();
    assert!(readyz(&node).await.starts_with("HTTP/1.1 503"));
    let unready = node.member().view().cluster().unready.unwrap();
    assert!(unready.contains("another process listens on this socket"), "{unready}");
    drop(other);
    std::fs::remove_file(&socket).unwrap();
    tokio::time::timeout(PATIENCE, becomes("HTTP/1.1 200")).await.unwrap();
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
    let dir = tempfile::Builder::new().prefix("og").tempdir_in("/tmp").unwrap();
    let dir = dir.path();
    let b = Node::start(config(dir, "b", &[])).await.unwrap();
    let seeds = [b.member().peer_addr().unwrap().to_string()];
    // A new cluster begins with all three.
    let others =
        [Node::start(config(dir, "a", &seeds)).await.unwrap(), Node::start(config(dir, "c", &seeds)).await.unwrap()];
    for node in others.iter().chain([&b]) {
        ready(node).await;
    }
    for node in others.into_iter().chain([b]) {
        node.drain().await;
    }
    let b = Node::start(config(dir, "b", &[])).await.unwrap();
    let seeds = [b.member().peer_addr().unwrap().to_string()];
    let surroundings = Surroundings { clock: SettableClock::off_by(600), ..Surroundings::default() };
    let a = Node::start_in(config(dir, "a", &seeds), surroundings).await.unwrap();
    ready(&a).await;
    ready(&b).await;
    client(dir, "b").put("k", "1").await.unwrap();
    let writer = client(dir, "a");
    let (status, kind, written) = problem(writer.put("new", "2").await.unwrap_err());
    assert_eq!((status, written), (409, Some(Written::No)), "{kind}");
    assert!(kind.contains("frame-rejected"), "{kind}");
    assert_eq!(client(dir, "b").get("new").await.unwrap(), None, "nothing was written");
    let unsure = client(dir, "b").lock("job", "b", PATIENCE, Duration::ZERO).await.unwrap_err();
    assert!(unsure.to_string().contains("agreed on the time"), "{unsure}");

    let writer = client(dir, "b");
    let draining = tokio::spawn(b.drain());
    let refused = loop {
        if let Err(error) = writer.put("other", "3").await {
            break problem(error);
        }
    };
    assert_eq!((refused.0, refused.2), (503, Some(Written::No)));
    assert!(refused.1.contains("busy"), "{}", refused.1);
    draining.await.unwrap();
    a.drain().await;
}

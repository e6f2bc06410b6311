//! A node on the Raft log and a `redis-server` side by side, and their answers as bytes.

use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use outrigger::config::{Environment, Overrides, Setup};
use outrigger::node::Node;
use tempfile::TempDir;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::UnixStream;

use crate::socket::support::{TEST_TIMEOUT, VALUE_BYTES_MAX, command};

pub(super) struct Connection(BufReader<UnixStream>);

impl Connection {
    pub(super) async fn ask(&mut self, words: &[impl AsRef<[u8]>]) -> Answer {
        self.0.write_all(&command(words)).await.unwrap();
        self.next().await
    }

    pub(super) async fn next(&mut self) -> Answer {
        let mut head = Vec::new();
        let read = tokio::time::timeout(Duration::from_secs(60), self.0.read_until(b'\n', &mut head));
        assert_ne!(read.await.expect("an answer").unwrap(), 0, "the connection has ended");
        let mut answer = Answer { head, bulk: Vec::new(), items: Vec::new() };
        match (answer.head[0], answer.number().and_then(|length| usize::try_from(length).ok())) {
            (b'$' | b'=', Some(length)) => {
                answer.bulk.resize(length + 2, 0);
                self.0.read_exact(&mut answer.bulk).await.unwrap();
                assert_eq!(answer.bulk.split_off(length), b"\r\n");
            }
            (kind @ (b'*' | b'~' | b'>' | b'%'), Some(length)) => {
                for _ in 0..length * (1 + usize::from(kind == b'%')) {
                    answer.items.push(Box::pin(self.next()).await);
                }
            }
            _ => {}
        }
        answer
    }
}

/// Of RESP2 or RESP3.
#[derive(PartialEq, Eq)]
pub(super) struct Answer {
    /// Its first line.
    pub(super) head: Vec<u8>,
    pub(super) bulk: Vec<u8>,
    pub(super) items: Vec<Self>,
}

impl Answer {
    pub(super) fn number(&self) -> Option<i64> {
        std::str::from_utf8(&self.head[1..]).ok()?.trim_end().parse().ok()
    }

    pub(super) fn error(&self) -> Option<String> {
        self.head.strip_prefix(b"-").map(|line| String::from_utf8_lossy(line).trim_end().to_owned())
    }
}

impl std::fmt::Debug for Answer {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{} {}", shown(self.head.trim_ascii_end()), shown(&self.bulk))?;
        if self.items.is_empty() { Ok(()) } else { self.items.fmt(f) }
    }
}

pub(super) fn shown(bytes: &[u8]) -> String {
    bytes[..bytes.len().min(200)].escape_ascii().to_string()
}

/// Ends when the test does.
struct Process(Child);

impl Drop for Process {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// A release to compare with, by what its `INFO` says, and the variable that names its server.
#[derive(Clone, Copy)]
pub(super) struct Release {
    version: &'static str,
    variable: &'static str,
}

/// For the commands that it has. Later releases have changed some of their replies.
pub(super) const REDIS_7_2: Release = Release { version: "redis_version:7.2", variable: "REDIS_SERVER" };
/// For the commands and options that came after 7.2.
pub(super) const REDIS_8_8: Release = Release { version: "redis_version:8.8", variable: "REDIS_8_SERVER" };
pub(super) const VALKEY_9_1: Release = Release { version: "valkey_version:9.1", variable: "VALKEY_SERVER" };

async fn start_node(dir: &Path) -> (Node, UnixStream) {
    let (path, socket) = (|name| Some(dir.join(name).display().to_string()), dir.join("outrigger.sock"));
    let overrides = Overrides::default()
        .text("node.name", Some("a".to_owned()))
        .list("cluster.voters", vec!["a".to_owned()])
        .text("node.data_dir", path("data"))
        .text("socket.path", path("outrigger.sock"))
        .text("peer.listen", Some("127.0.0.1:0".to_owned()))
        .text("admin.listen", Some("127.0.0.1:0".to_owned()))
        .text("store.key_size_max", Some("1KiB".to_owned()))
        .text("store.value_size_max", Some(format!("{VALUE_BYTES_MAX}B")))
        .text("timeouts.propose", Some(format!("{}s", TEST_TIMEOUT.as_secs())));
    let mut setup = Setup::load(None, &Environment::default(), overrides).unwrap();
    setup.uses_log = true;
    let node = Node::builder(setup).start().await.unwrap();
    node.member().wait_ready().await;
    (node, UnixStream::connect(socket).await.unwrap())
}

pub(super) struct Servers {
    pub(super) ours: Connection,
    pub(super) redis: Connection,
    _running: (Process, Node, TempDir),
}

impl Servers {
    pub(super) async fn start() -> Self {
        Self::beside(REDIS_7_2).await
    }

    pub(super) async fn beside(Release { version, variable }: Release) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let (node, ours) = start_node(dir.path()).await;
        let socket = dir.path().join("redis.sock");
        let mut redis = Command::new(std::env::var_os(variable).unwrap_or_else(|| "redis-server".into()));
        redis.args(["--port", "0", "--save", "", "--notify-keyspace-events", "K$", "--unixsocket"]);
        let process = Process(
            redis.arg(&socket).env("LC_ALL", "C").stdout(Stdio::null()).spawn().expect("redis-server can be run"),
        );
        for _ in 0..6_000 {
            if let Ok(stream) = UnixStream::connect(&socket).await {
                let [mut redis, ours] = [stream, ours].map(BufReader::new).map(Connection);
                let info = redis.ask(&["INFO", "server"]).await;
                assert!(
                    shown(&info.bulk).contains(&format!("{version}.")),
                    "{variable} must name a server with {version}: {info:?}"
                );
                return Self { ours, redis, _running: (process, node, dir) };
            }
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        panic!("redis-server does not listen");
    }

    /// Without keys or a transaction, in this version of the protocol.
    pub(super) async fn reset(&mut self, version: u8) {
        for server in [&mut self.ours, &mut self.redis] {
            for words in [&["RESET"][..], &["FLUSHALL"], &["SCRIPT", "FLUSH"], &["HELLO", &version.to_string()]] {
                assert_eq!(server.ask(words).await.error(), None);
            }
        }
    }
}

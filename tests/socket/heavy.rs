//! Commands on large values wait their turn. They used to be proposed all at once, and other orgs waited behind them for seconds.

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use outrigger::api::{self, Server, Service, ServiceConfig};
use outrigger::store::Manager;
use outrigger::store::replicator::{Decision, Proposal, Replicator, Subscriber};
use outrigger::store::transaction::{Transaction, TransactionOutcome};
use outrigger::types::ShardId;
use serde_json::json;
use tokio::io::AsyncWriteExt;
use tokio::net::UnixStream;
use tokio::sync::watch;

use crate::socket::support::{Answer, Client, command, local, put_into};
use crate::stub_status::StubStatus;

const MIB: usize = 1 << 20;
/// How many values of a mebibyte an org has under way.
const AT_ONCE: usize = 8;
const KEYS: usize = 12;
const TIMEOUT: Duration = Duration::from_secs(100);

/// Agrees with itself, but holds back what concerns `_/default` until it is opened.
struct Dam {
    local: Arc<dyn Replicator>,
    is_open: watch::Sender<bool>,
    came: watch::Sender<usize>,
}

impl Dam {
    async fn hold(&self, shard: &ShardId) {
        if *shard == busy() {
            self.came.send_modify(|came| *came += 1);
            self.is_open.subscribe().wait_for(|is_open| *is_open).await.unwrap();
        }
    }

    async fn until(&self, count: usize) {
        let mut came = self.came.subscribe();
        tokio::time::timeout(TIMEOUT / 2, came.wait_for(|came| *came >= count)).await.unwrap().unwrap();
    }
}

#[async_trait]
impl Replicator for Dam {
    async fn propose(&self, proposal: Proposal) -> Decision {
        self.hold(&proposal.shard).await;
        self.local.propose(proposal).await
    }
    async fn transact(
        &self,
        shard: &ShardId,
        all: Transaction,
        timeout: Option<Duration>,
    ) -> Decision<TransactionOutcome> {
        self.hold(shard).await;
        self.local.transact(shard, all, timeout).await
    }
    fn subscribe(&self, _: Arc<dyn Subscriber>) {}
    fn is_durable(&self) -> bool {
        true
    }
    async fn close(&self) {}
}

fn busy() -> ShardId {
    ShardId::parse("_", "default").unwrap()
}

/// A node whose keys `k0`, `k1` and so on hold a mebibyte each, which only a closed file knows.
struct Node {
    dam: Arc<Dam>,
    server: Server,
    _dir: tempfile::TempDir,
}

impl Node {
    async fn start() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let before = Manager::new(dir.path().join("data")).unwrap();
        for n in 0..KEYS {
            put_into(&before.get(&busy()).await.unwrap(), &format!("k{n}"), vec![b'v'; MIB]).await;
        }
        before.close().await.unwrap();
        let manager = Manager::new(dir.path().join("data")).unwrap();
        let local = local(&manager);
        let dam = Arc::new(Dam { local, is_open: watch::Sender::new(false), came: watch::Sender::new(0) });
        manager.with_replicator(dam.clone());
        let config = ServiceConfig {
            key_bytes_max: 1024,
            value_bytes_max: MIB,
            input_bytes_max: api::INPUT_BYTES_MAX,
            timeout_default: TIMEOUT,
            timeout_max: 10 * TIMEOUT,
            max_skew: TIMEOUT,
        };
        let service = Service::new(config, manager, Arc::new(StubStatus::default()), None);
        let server = api::serve(api::Config::at(dir.path().join("outrigger.sock")), service).await.unwrap();
        Self { dam, server, _dir: dir }
    }

    async fn send(&self, bytes: &[u8]) -> Client {
        let mut client = Client(UnixStream::connect(self.server.path()).await.unwrap());
        client.send(bytes).await;
        client.0.shutdown().await.unwrap();
        client
    }

    /// One client for each key. Returns once the org has all under way that it may, and another org was served beside that.
    async fn crowd(&self, request: impl Fn(usize) -> Vec<u8>) -> Vec<Client> {
        self.crowd_of(AT_ONCE, request).await
    }

    async fn crowd_of(&self, at_once: usize, request: impl Fn(usize) -> Vec<u8>) -> Vec<Client> {
        self.dam.is_open.send_replace(false);
        self.dam.came.send_replace(0);
        let mut clients = Vec::new();
        for n in 0..KEYS {
            clients.push(self.send(&request(n)).await);
        }
        self.dam.until(at_once).await;
        assert!(self.ask("PUT /v1/kv/other/a/k", &"v".repeat(MIB)).await.status < 300);
        assert_eq!(*self.dam.came.borrow(), at_once, "{:.60}", request(0).escape_ascii().to_string());
        clients
    }

    async fn ask(&self, line: &str, body: &str) -> Answer {
        self.send(&http(line, body)).await.answer().await
    }
}

fn http(line: &str, body: &str) -> Vec<u8> {
    format!("{line} HTTP/1.1\r\nhost: o\r\nconnection: close\r\ncontent-length: {}\r\n\r\n{body}", body.len())
        .into_bytes()
}

/// The request with the number `n` in the place of each `#`.
fn typed(text: &str) -> impl Fn(usize) -> Vec<u8> {
    move |n| format!("{text}\r\n").replace('#', &n.to_string()).into_bytes()
}

#[tokio::test]
async fn a_command_counts_by_what_it_sends_finds_or_leaves() {
    let node = Node::start().await;
    let answered = async |clients: Vec<Client>, answer: &str| {
        node.dam.is_open.send_replace(true);
        for mut client in clients {
            client.expect(answer).await;
        }
    };
    for (text, answer) in [
        ("READWRITE\r\nSTRLEN k#", "+OK\r\n:1048576\r\n"),
        ("EXPIRE k# 1000", ":1\r\n"),
        ("SETBIT k# 0 1", ":0\r\n"),
        ("SETBIT new# 8388607 1", ":0\r\n"),
        ("MULTI\r\nSETBIT made# 8388607 1\r\nEXEC", "+OK\r\n+QUEUED\r\n*1\r\n:0\r\n"),
        ("DEL made#", ":1\r\n"),
    ] {
        answered(node.crowd(typed(text)).await, answer).await;
    }
    answered(node.crowd(|n| command(&["SET", &format!("sent{n}"), &"v".repeat(MIB)])).await, "+OK\r\n").await;
    answered(node.crowd_of(3, typed("COPY k# copy#")).await, ":1\r\n").await;
    for (route, list, key) in [("batch", "ops", "new"), ("txn", "then", "copy")] {
        let body = |n| json!({list: [{"del": {"key": format!("{key}{n}")}}]}).to_string();
        answered(node.crowd(|n| http(&format!("POST /v1/{route}/_/default"), &body(n))).await, "HTTP/1.1 200").await;
    }
}

/// Their rows are light, but each holds what it has made until that is agreed on.
#[tokio::test]
async fn an_org_has_four_commands_of_thousands_of_elements_under_way() {
    let node = Node::start().await;
    node.dam.is_open.send_replace(true);
    let members: String = (0..5_000).map(|n| format!(" {n}")).collect();
    for n in 0..KEYS {
        node.send(&typed(&format!("SADD set#{members}"))(n)).await.expect(":5000\r\n").await;
    }
    let clients = node.crowd_of(4, typed("SUNIONSTORE all# set#")).await;
    node.dam.is_open.send_replace(true);
    for mut client in clients {
        client.expect(":5000\r\n").await;
    }
}

#[tokio::test]
async fn only_a_timeout_that_the_client_named_runs_while_it_waits() {
    let node = Node::start().await;
    let clients = node.crowd(typed("DEL k#")).await;
    let large = "v".repeat(MIB);
    let hurried = node.ask("PUT /v1/kv/_/a/k?timeout=50ms", &large).await;
    assert_eq!(hurried.problem(), (503, "busy".to_owned(), "no".to_owned()));
    assert!(node.ask("PUT /v1/kv/_/a/k", "small").await.status < 300);
    assert!(node.ask("PUT /v1/kv/_/a/k?consistency=local", &large).await.status < 300);
    tokio::time::pause();
    tokio::time::advance(2 * TIMEOUT).await;
    tokio::time::resume();
    node.dam.until(AT_ONCE + 1).await;
    assert!(node.ask("PUT /v1/kv/other/a/k", &large).await.status < 300);
    assert_eq!(*node.dam.came.borrow(), AT_ONCE + 1, "after slow commands, fewer are under way");
    node.dam.is_open.send_replace(true);
    let mut deleted = 0;
    for mut client in clients {
        deleted += usize::from(client.rest().await == b":1\r\n");
    }
    assert!(deleted >= KEYS - AT_ONCE, "{deleted}");
}

#[tokio::test]
async fn writes_that_wait_keep_their_order_and_outlast_their_client() {
    let node = Node::start().await;
    let _crowd = node.crowd(typed("DEL k#")).await;
    // The node has this thread, so its first reply meets a closed socket.
    let mut gone = std::os::unix::net::UnixStream::connect(node.server.path()).unwrap();
    std::io::Write::write_all(&mut gone, b"PING\r\nSETBIT left 8000000 1\r\n").unwrap();
    gone.shutdown(std::net::Shutdown::Both).unwrap();
    let mut client = node.send(b"PING\r\nSETBIT a 800000 1\r\nSET a small\r\nGET a\r\n").await;
    client.expect("+PONG\r\n").await;
    node.dam.is_open.send_replace(true);
    client.expect(":0\r\n+OK\r\n$5\r\nsmall\r\n").await;
    while node.send(b"EXISTS left\r\n").await.rest_text().await != ":1\r\n" {
        tokio::task::yield_now().await;
    }
}

/// 128 replies of a megabyte were made for each connection that read none of them.
#[tokio::test]
async fn a_pipeline_is_read_no_further_than_its_rows_allow() {
    let node = Node::start().await;
    let all = |text| (0..KEYS).flat_map(typed(text)).collect::<Vec<_>>();
    node.send(&all("STRLEN k#")).await.rest().await;
    let _unread = node.send(&[&b"READWRITE\r\n"[..], &all("GET k#"), b"CLIENT SETNAME through\r\n"].concat()).await;
    node.dam.until(1).await;
    let clients = node.send(b"CLIENT LIST\r\n").await.rest_text().await;
    assert!(clients.contains("cmd=get") && !clients.contains("through"), "{clients}");
}

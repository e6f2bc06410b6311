//! A node's socket in a temporary directory, and clients that see its bytes.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use outrigger::api::{self, Server, Service, ServiceConfig};
use outrigger::clock::{Clock, ManualClock, OsClock};
use outrigger::cluster::status::{ClusterAdmin, StatusSource};
use outrigger::memory::MemoryBounds;
use outrigger::replication::local::LocalReplicator;
use outrigger::store::replicator::{Decision, Proposal, Replicator, Subscriber};
use outrigger::store::transaction::{Transaction, TransactionOutcome};
use outrigger::store::update::Update;
use outrigger::store::{Manager, Shard, StoreConfig};
use outrigger::types::{Key, ShardId, Value};
use parking_lot::Mutex;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::UnixStream;
use tokio::sync::Semaphore;

use crate::stub_status::StubStatus;

/// How long anything may take before a test calls it lost, and how long requests have.
pub(crate) const TEST_TIMEOUT: Duration = Duration::from_secs(60);

/// The largest value of these nodes, in bytes.
pub(crate) const VALUE_BYTES_MAX: usize = 64 * 1024;

/// A replicator that decides as it is told, once it is let.
pub(crate) struct Scripted {
    decision: Decision,
    /// One permit per decision.
    pub(crate) turns: Semaphore,
    /// What it was asked, in order.
    pub(crate) asked: Mutex<Vec<Proposal>>,
}

impl Scripted {
    pub(crate) fn new(decision: Decision, turns: usize) -> Arc<Self> {
        Arc::new(Self { decision, turns: Semaphore::new(turns), asked: Mutex::default() })
    }
}

#[async_trait]
impl Replicator for Scripted {
    async fn propose(&self, proposal: Proposal) -> Decision {
        self.asked.lock().push(proposal);
        self.turns.acquire().await.unwrap().forget();
        self.decision.clone()
    }
    async fn transact(&self, _: &ShardId, _: Transaction, _: Option<Duration>) -> Decision<TransactionOutcome> {
        match self.decision.clone() {
            Decision::Accept(outcome) => {
                Decision::Accept(TransactionOutcome { succeeded: true, outcomes: vec![outcome] })
            }
            Decision::Reject(why) => Decision::Reject(why),
            Decision::Timeout => Decision::Timeout,
        }
    }
    fn subscribe(&self, _: Arc<dyn Subscriber>) {}
    fn is_durable(&self) -> bool {
        true
    }
    async fn close(&self) {}
}

/// Agreement of a node with itself.
pub(crate) fn local(manager: &Arc<Manager>) -> Arc<dyn Replicator> {
    LocalReplicator::new(manager, OsClock::shared())
}

/// Writes past the socket, and waits longer than the store does by default.
pub(crate) async fn put_into(shard: &Shard, key: &str, value: impl Into<Value>) {
    shard.update(&Key::parse(key).unwrap(), Update::put(value.into()), Some(TEST_TIMEOUT)).await.unwrap();
}

/// A clock that shows the present, and stands still.
pub(crate) fn manual_clock() -> Arc<ManualClock> {
    ManualClock::new(OsClock::shared().now().wall)
}

/// What a node is started with.
pub(crate) struct Setup {
    pub(crate) clock: Arc<dyn Clock>,
    pub(crate) limits: ServiceConfig,
    pub(crate) govern: Option<Arc<dyn ClusterAdmin>>,
    pub(crate) memory: MemoryBounds,
}

impl Default for Setup {
    fn default() -> Self {
        let limits = ServiceConfig {
            key_bytes_max: 1024,
            value_bytes_max: VALUE_BYTES_MAX,
            input_bytes_max: api::INPUT_BYTES_MAX,
            timeout_default: TEST_TIMEOUT,
            timeout_max: TEST_TIMEOUT,
            max_skew: Duration::from_secs(10),
        };
        Self { clock: OsClock::shared(), limits, govern: None, memory: MemoryBounds::UNLIMITED }
    }
}

/// One node's socket.
pub(crate) struct Node {
    pub(crate) dir: tempfile::TempDir,
    pub(crate) manager: Arc<Manager>,
    pub(crate) service: Arc<Service>,
    pub(crate) told: Arc<StubStatus>,
    pub(crate) server: Server,
}

impl Node {
    /// A node that agrees with itself.
    pub(crate) async fn start() -> Self {
        Self::configured(|config| config).await
    }

    /// A node that agrees with itself, with other settings of its socket.
    pub(crate) async fn configured(change: impl FnOnce(api::Config) -> api::Config) -> Self {
        Self::start_as(local, change, Setup::default()).await
    }

    /// A node that agrees with itself, and whose clock stands still until the test advances it.
    pub(crate) async fn with_manual_clock() -> (Self, Arc<ManualClock>) {
        let clock = manual_clock();
        let replicator = |manager: &Arc<Manager>| LocalReplicator::new(manager, clock.clone()) as _;
        let setup = Setup { clock: clock.clone(), ..Setup::default() };
        (Self::start_as(replicator, |config| config, setup).await, clock)
    }

    /// A node that decides so each time, and may do that so often until it is given more turns.
    pub(crate) async fn scripted(decision: Decision, turns: usize) -> (Self, Arc<Scripted>) {
        let scripted = Scripted::new(decision, turns);
        (Self::replicated(|_| scripted.clone()).await, scripted)
    }

    /// A node that agrees with itself, and has this one change its cluster.
    pub(crate) async fn governed(govern: Arc<dyn ClusterAdmin>) -> Self {
        Self::start_as(local, |config| config, Setup { govern: Some(govern), ..Setup::default() }).await
    }

    /// A node that agrees with itself, and whose connections may buffer so much input together, in bytes.
    pub(crate) async fn with_room(input_bytes_max: usize) -> Self {
        let mut setup = Setup::default();
        setup.limits.input_bytes_max = input_bytes_max;
        Self::start_as(local, |config| config, setup).await
    }

    pub(crate) async fn replicated(replicator: impl FnOnce(&Arc<Manager>) -> Arc<dyn Replicator>) -> Self {
        Self::start_as(replicator, |config| config, Setup::default()).await
    }

    /// A node whose requests have two seconds, for those that can only end by running out of time.
    pub(crate) async fn hasty(replicator: impl FnOnce(&Arc<Manager>) -> Arc<dyn Replicator>) -> Self {
        let mut setup = Setup::default();
        setup.limits.timeout_default = Duration::from_secs(2);
        Self::start_as(replicator, |config| config, setup).await
    }

    /// A node whose memory allows transactions of 16,384 keys, which a debug build reaches in time.
    pub(crate) async fn with_little_memory() -> Self {
        let setup = Setup { memory: MemoryBounds::of(Some(128 << 20)), ..Setup::default() };
        Self::start_as(local, |config| config, setup).await
    }

    pub(crate) async fn start_as(
        replicator: impl FnOnce(&Arc<Manager>) -> Arc<dyn Replicator>,
        change: impl FnOnce(api::Config) -> api::Config,
        Setup { clock, limits, govern, memory }: Setup,
    ) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let store = StoreConfig { value_bytes_max: VALUE_BYTES_MAX, ..StoreConfig::at(dir.path().join("data")) };
        let manager = Manager::without_evictor(store, clock, memory).unwrap();
        manager.with_replicator(replicator(&manager));
        let told = Arc::new(StubStatus::default());
        let service = Service::new(limits, Arc::clone(&manager), Arc::clone(&told) as Arc<dyn StatusSource>, govern);
        let socket = change(api::Config::at(dir.path().join("outrigger.sock")));
        let server = api::serve(socket, Arc::clone(&service)).await.unwrap();
        Self { dir, manager, service, told, server }
    }

    pub(crate) fn path(&self) -> PathBuf {
        self.server.path().to_owned()
    }

    pub(crate) async fn connect(&self) -> Client {
        Client(UnixStream::connect(self.path()).await.unwrap())
    }

    /// A client that has sent this, and has read nothing.
    pub(crate) async fn sent(&self, bytes: &[u8]) -> Client {
        let mut client = self.connect().await;
        client.send(bytes).await;
        client
    }

    pub(crate) async fn shard(&self, org: &str, namespace: &str) -> Arc<Shard> {
        self.manager.get(&ShardId::parse(org, namespace).unwrap()).await.unwrap()
    }

    /// Sends one HTTP request on a connection of its own.
    pub(crate) async fn http(&self, head: &str, body: &[u8]) -> Answer {
        let length = if body.is_empty() { String::new() } else { format!("content-length: {}\r\n", body.len()) };
        let (line, headers) = head.split_once('\n').unwrap_or((head, ""));
        let headers: String = headers.lines().map(|header| format!("{}\r\n", header.trim())).collect();
        let head = format!("{line} HTTP/1.1\r\nhost: o\r\nconnection: close\r\n{headers}{length}\r\n");
        self.sent(&[head.as_bytes(), body].concat()).await.answer().await
    }

    /// Sends inline commands, parted by `; `, and returns all replies with blanks for their line ends.
    pub(crate) async fn typed(&self, commands: &str) -> String {
        let mut client = self.sent(format!("{}\r\n", commands.replace("; ", "\r\n")).as_bytes()).await;
        client.0.shutdown().await.unwrap();
        client.rest().await.escape_ascii().to_string().replace("\\r\\n", " ").trim_end().to_owned()
    }

    /// Sends RESP commands, each given as its words, and returns all replies.
    pub(crate) async fn resp(&self, commands: &[&[&str]]) -> String {
        let mut client = self.connect().await;
        for words in commands {
            client.send(&command(words)).await;
        }
        client.finish().await
    }

    /// The same, for commands as [`pipeline`] takes them.
    pub(crate) async fn piped(&self, commands: &str) -> String {
        self.sent(&pipeline(commands)).await.finish().await
    }
}

/// Looks again and again until it is so. Gives up well before the minute after which a request that waits ends by itself.
pub(crate) async fn until(what: &str, mut is_so: impl AsyncFnMut() -> bool) {
    let waiting = async {
        while !is_so().await {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    assert!(tokio::time::timeout(Duration::from_secs(40), waiting).await.is_ok(), "never came true: {what}");
}

/// Sends a command, and waits until `count` clients are blocked.
pub(crate) async fn blocked(node: &Node, command: &str, count: usize) -> Client {
    let client = node.sent(format!("{command}\r\n").as_bytes()).await;
    until("blocked", async || node.typed("INFO clients").await.contains(&format!("blocked_clients:{count} "))).await;
    client
}

/// Commands, each as its words and with its reply.
pub(crate) type Dialogue<'a> = [(&'a [&'a str], &'a str)];

/// Has this dialogue with a new node, in which no time passes.
pub(crate) async fn answers(dialogue: &Dialogue<'_>) {
    let (node, _) = Node::with_manual_clock().await;
    node.connect().await.talk(dialogue).await;
}

/// RESP commands as bytes, of a text in which `; ` parts commands and a blank their words.
pub(crate) fn pipeline(commands: &str) -> Vec<u8> {
    commands.split("; ").flat_map(|words| command(&words.split(' ').collect::<Vec<_>>())).collect()
}

/// A RESP command as bytes.
pub(crate) fn command(words: &[impl AsRef<[u8]>]) -> Vec<u8> {
    let mut bytes = format!("*{}\r\n", words.len()).into_bytes();
    for word in words.iter().map(AsRef::as_ref) {
        bytes.extend_from_slice(format!("${}\r\n", word.len()).as_bytes());
        bytes.extend_from_slice(word);
        bytes.extend_from_slice(b"\r\n");
    }
    bytes
}

/// One connection.
pub(crate) struct Client(pub(crate) UnixStream);

impl Client {
    pub(crate) async fn send(&mut self, bytes: &[u8]) {
        self.0.write_all(bytes).await.unwrap();
    }

    /// Reads exactly as many bytes as `expected` has, and compares. A shorter answer fails the test, and does not hang it.
    pub(crate) async fn expect(&mut self, expected: &str) {
        let (mut got, mut read) = (vec![0; expected.len()], 0);
        let all = async {
            while read < got.len() {
                match self.0.read(&mut got[read..]).await.unwrap() {
                    0 => break,
                    more => read += more,
                }
            }
        };
        let _ = tokio::time::timeout(TEST_TIMEOUT, all).await;
        assert_eq!(String::from_utf8_lossy(&got[..read]), expected);
    }

    pub(crate) async fn say(&mut self, words: &[impl AsRef<[u8]>], reply: &str) {
        self.send(&command(words)).await;
        self.expect(reply).await;
    }

    pub(crate) async fn talk(&mut self, dialogue: &Dialogue<'_>) {
        for (words, reply) in dialogue {
            self.say(words, reply).await;
        }
    }

    /// Reads up to `end`, and no byte more.
    pub(crate) async fn read_to(&mut self, end: &str) -> String {
        let mut read = Vec::new();
        let reading = async {
            while !read.ends_with(end.as_bytes()) {
                read.push(self.0.read_u8().await.unwrap());
            }
        };
        let in_time = tokio::time::timeout(TEST_TIMEOUT, reading).await.is_ok();
        let read = String::from_utf8(read).unwrap();
        assert!(in_time, "{read:?} and never {end:?}");
        read
    }

    /// Everything until the node closes the connection.
    pub(crate) async fn rest(&mut self) -> Vec<u8> {
        let mut rest = Vec::new();
        self.0.read_to_end(&mut rest).await.unwrap();
        rest
    }

    pub(crate) async fn rest_text(&mut self) -> String {
        String::from_utf8(self.rest().await).unwrap()
    }

    /// The rest, as an answer of HTTP.
    pub(crate) async fn answer(&mut self) -> Answer {
        Answer::parse(&self.rest().await)
    }

    /// Says that nothing more is sent, and reads the rest.
    pub(crate) async fn finish(&mut self) -> String {
        // A node that has refused the connection may be gone already.
        let _ = self.0.shutdown().await;
        self.rest_text().await
    }
}

/// An HTTP answer.
#[derive(Debug)]
pub(crate) struct Answer {
    pub(crate) status: u16,
    head: String,
    pub(crate) body: Vec<u8>,
}

impl Answer {
    pub(crate) fn parse(bytes: &[u8]) -> Self {
        let end = bytes.windows(4).position(|four| four == b"\r\n\r\n").expect("no head");
        let head = String::from_utf8(bytes[..end].to_vec()).unwrap();
        let status = head.split(' ').nth(1).unwrap().parse().unwrap();
        let mut body = bytes[end + 4..].to_vec();
        if head.to_ascii_lowercase().contains("transfer-encoding: chunked") {
            body = unchunked(&body);
        }
        Self { status, head, body }
    }

    pub(crate) fn header(&self, name: &str) -> Option<&str> {
        let mut headers = self.head.lines().filter_map(|line| line.split_once(": "));
        headers.find(|(found, _)| found.eq_ignore_ascii_case(name)).map(|(_, value)| value)
    }

    pub(crate) fn text(&self) -> &str {
        std::str::from_utf8(&self.body).unwrap()
    }

    pub(crate) fn json(&self) -> serde_json::Value {
        serde_json::from_slice(&self.body).unwrap_or_else(|why| panic!("{why}: {:?}", self.text()))
    }

    /// Checks that this is a problem, and says which: its type's last part, and `written`.
    pub(crate) fn problem(&self) -> (u16, String, String) {
        assert_eq!(self.header("content-type"), Some("application/problem+json"), "{self:?}");
        let problem = self.json();
        assert_eq!(problem["status"], self.status);
        assert!(problem["title"].is_string() && problem["detail"].is_string());
        let kind = problem["type"].as_str().unwrap().strip_prefix("urn:outrigger:problem:").unwrap();
        (self.status, kind.to_owned(), problem["written"].as_str().unwrap().to_owned())
    }
}

/// The version in an item of a list, in an event or in a result.
pub(crate) fn version(item: &serde_json::Value) -> i64 {
    item["upd"].as_str().unwrap_or_else(|| panic!("no string: {item}")).parse().unwrap()
}

fn unchunked(mut bytes: &[u8]) -> Vec<u8> {
    let mut body = Vec::new();
    loop {
        let line = bytes.windows(2).position(|two| two == b"\r\n").expect("no chunk");
        let size = usize::from_str_radix(std::str::from_utf8(&bytes[..line]).unwrap(), 16).unwrap();
        if size == 0 {
            return body;
        }
        body.extend_from_slice(&bytes[line + 2..line + 2 + size]);
        bytes = &bytes[line + 2 + size + 2..];
    }
}

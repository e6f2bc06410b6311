//! The test nodes and harnesses for the suite that every transport passes. The clock is paused, even over real sockets.
//!
//! A `Peer` is one node under test. A `Harness` starts peers on one transport: `OverMemory` in memory, `OverQuic` on loopback sockets.
//! A *hello* is the first message on a connection. The receiver's `Handshake` accepts or refuses it.

mod conformance;
mod network_faults;

use std::collections::HashMap;
use std::future::Future;
use std::io::Write as _;
use std::net::SocketAddr;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::runtime::{Handle, RuntimeFlavor};
use tokio::time::timeout;

use super::memory::{MemoryTransport, Network};
use super::quic::{Config, Error, QuicTransport};
use super::{Event, Handshake, Inbox, Refusal, Transport, tls};
use crate::types::NodeId;

/// Longer than any awaited event takes on a busy machine. Only a failing test waits this long.
pub(in crate::transport) const TEST_TIMEOUT: Duration = Duration::from_secs(60);

pub(in crate::transport) fn node(name: &str) -> NodeId {
    NodeId::parse(name).unwrap()
}

/// Awaits `work`, and fails the test if it takes too long. `what` names it in the message.
pub(in crate::transport) async fn with_timeout<T>(what: &str, work: impl Future<Output = T>) -> T {
    timeout(TEST_TIMEOUT, work).await.unwrap_or_else(|_| panic!("waited in vain for {what}"))
}

/// Polls for a condition that no event reports.
pub(in crate::transport) async fn until<T>(what: &str, mut ask: impl FnMut() -> Option<T>) -> T {
    with_timeout(what, async {
        loop {
            if let Some(found) = ask() {
                return found;
            }
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    })
    .await
}

/// A handshake that sends a fixed hello, and refuses one given hello.
pub(in crate::transport) struct FixedHandshake {
    pub(in crate::transport) sends: &'static str,
    pub(in crate::transport) refuses: &'static str,
}

impl Handshake for FixedHandshake {
    fn hello(&self, peer: &NodeId) -> Bytes {
        format!("{} to {peer}", self.sends).into()
    }

    fn check(&self, _peer: &NodeId, hello: &[u8]) -> Result<(), String> {
        let received = String::from_utf8_lossy(hello);
        if received.starts_with(self.refuses) { Err(format!("{received}? no")) } else { Ok(()) }
    }
}

/// The usual handshake of these tests: sends "hello", and refuses "go away".
pub(in crate::transport) fn default_handshake() -> Arc<dyn Handshake> {
    Arc::new(FixedHandshake { sends: "hello", refuses: "go away" })
}

/// A node under test: its transport and its inbox.
pub(in crate::transport) struct Peer<T> {
    pub(in crate::transport) node: NodeId,
    pub(in crate::transport) addr: SocketAddr,
    pub(in crate::transport) transport: Arc<T>,
    pub(in crate::transport) inbox: Inbox,
}

impl<T: Transport> Peer<T> {
    pub(in crate::transport) fn new(name: &str, (transport, inbox): (Arc<T>, Inbox)) -> Self {
        Self { node: node(name), addr: transport.local_addr(), transport, inbox }
    }

    pub(in crate::transport) async fn event(&mut self) -> Event {
        with_timeout("an event", self.inbox.events.recv()).await.expect("the inbox is open")
    }

    /// Expects the next event to be that `peer` is connected. Returns its hello.
    pub(in crate::transport) async fn up(&mut self, peer: &str) -> Bytes {
        match self.event().await {
            Event::Up { node, hello } if node.as_str() == peer => hello,
            other => panic!("{}: wanted {peer} up, got {other:?}", self.node),
        }
    }

    /// Expects the next event to be that `peer` is disconnected. Returns the reason.
    pub(in crate::transport) async fn down(&mut self, peer: &str) -> String {
        match self.event().await {
            Event::Down { node, reason } if node.as_str() == peer => reason,
            other => panic!("{}: wanted {peer} down, got {other:?}", self.node),
        }
    }

    /// Expects the next event to be a message from `peer`. Returns the message.
    pub(in crate::transport) async fn message(&mut self, peer: &str) -> Bytes {
        match self.event().await {
            Event::Message { node, message } if node.as_str() == peer => message,
            other => panic!("{}: wanted a message from {peer}, got {other:?}", self.node),
        }
    }

    pub(in crate::transport) fn send(&self, to: &Self, message: impl Into<Bytes>) {
        self.transport.send(&to.node, message.into()).unwrap();
    }

    /// Dials `other`, and waits until both ends are up.
    pub(in crate::transport) async fn connect(&mut self, other: &mut Self) {
        self.connect_at(other.addr, other).await;
    }

    /// Like `connect`, but dials `addr` instead of `other`'s own address.
    pub(in crate::transport) async fn connect_at(&mut self, addr: SocketAddr, other: &mut Self) {
        self.transport.dial(addr);
        self.up(other.node.as_str()).await;
        other.up(self.node.as_str()).await;
    }

    /// Sends a message, and expects it to be the next event in `other`'s inbox.
    pub(in crate::transport) async fn assert_delivers(&self, other: &mut Self, message: &str) {
        self.send(other, message.to_owned());
        assert_eq!(other.message(self.node.as_str()).await, message);
    }

    /// Waits until the transport has recorded a refused connection whose reason contains these words.
    pub(in crate::transport) async fn refusal(&self, words: &str) -> Refusal {
        let find = || self.transport.refusals().into_iter().find(|refusal| refusal.reason.contains(words));
        until(words, find).await
    }
}

/// Makes nodes of one cluster; a node started under a former name listens where that one did.
pub(in crate::transport) trait Harness: Default {
    /// The transport under test.
    type UnderTest: Transport;

    /// Starts a node with this handshake.
    async fn start_with_handshake(&self, name: &str, handshake: Arc<dyn Handshake>) -> Peer<Self::UnderTest>;

    async fn start(&self, name: &str) -> Peer<Self::UnderTest> {
        self.start_with_handshake(name, default_handshake()).await
    }

    /// Starts a second node with the name of a running one, at another address.
    async fn start_duplicate(&self, name: &str) -> Peer<Self::UnderTest> {
        self.start(name).await
    }

    /// Two nodes with a connection between them.
    async fn connected(&self, a: &str, b: &str) -> (Peer<Self::UnderTest>, Peer<Self::UnderTest>) {
        let (mut a, mut b) = (self.start(a).await, self.start(b).await);
        a.connect(&mut b).await;
        (a, b)
    }
}

struct OverMemory(Arc<Network>);

impl Default for OverMemory {
    fn default() -> Self {
        Self(Network::new())
    }
}

impl Harness for OverMemory {
    type UnderTest = MemoryTransport;

    async fn start_with_handshake(&self, name: &str, handshake: Arc<dyn Handshake>) -> Peer<MemoryTransport> {
        Peer::new(name, self.0.join(node(name), handshake))
    }
}

/// Advances a paused clock a millisecond at a time, and polls the sockets before each step. Otherwise a packet that the kernel
/// delivers a moment late would find that the clock has jumped to a timeout.
pub(in crate::transport) fn step_the_clock() {
    tokio::spawn(async {
        loop {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    });
}

pub(in crate::transport) type QuicPeer = Peer<QuicTransport>;

/// The harness for QUIC. All nodes share the cluster key in the file `key` of `dir`.
pub(in crate::transport) struct OverQuic {
    pub(in crate::transport) dir: tempfile::TempDir,
    /// The port on which each node name last listened, so that a restarted node gets it again.
    ports: Mutex<HashMap<String, u16>>,
}

impl Default for OverQuic {
    fn default() -> Self {
        if Handle::try_current().is_ok_and(|runtime| runtime.runtime_flavor() == RuntimeFlavor::CurrentThread) {
            step_the_clock();
        }
        let made = Self { dir: tempfile::tempdir().unwrap(), ports: Mutex::default() };
        made.file("key", "the secret of these tests\n");
        made
    }
}

impl OverQuic {
    /// Writes a file that only its owner may read into the test's directory.
    pub(in crate::transport) fn file(&self, name: &str, contents: impl AsRef<[u8]>) -> PathBuf {
        let path = self.dir.path().join(name);
        let mut options = std::fs::File::options();
        let file = options.create(true).truncate(true).write(true).mode(0o600).open(&path);
        file.unwrap().write_all(contents.as_ref()).unwrap();
        path
    }

    /// A node's settings: its former port, or any free one. The key for stateless resets stays the same across restarts.
    pub(in crate::transport) fn config(&self, name: &str) -> Config {
        let port = self.ports.lock().get(name).copied().unwrap_or(0);
        let listen = SocketAddr::from(([127, 0, 0, 1], port));
        let reset_key = [u8::try_from(name.len()).unwrap(); 32];
        Config::new(node(name), listen, tls::Identity::KeyFile(self.dir.path().join("key")), reset_key)
    }

    pub(in crate::transport) async fn start_with(&self, config: Config) -> QuicPeer {
        self.listen(config, default_handshake()).await
    }

    /// Starts a node, and retries while its port is taken: a former holder's socket closes a moment after its last connection.
    async fn listen(&self, config: Config, handshake: Arc<dyn Handshake>) -> QuicPeer {
        let start = || match QuicTransport::start(config.clone(), Arc::clone(&handshake)) {
            Err(Error::Listen { .. }) => None,
            started => Some(started.unwrap()),
        };
        let peer = Peer::new(config.node.as_str(), until("the port", start).await);
        self.ports.lock().insert(peer.node.to_string(), peer.addr.port());
        peer
    }
}

impl Harness for OverQuic {
    type UnderTest = QuicTransport;

    async fn start_with_handshake(&self, name: &str, handshake: Arc<dyn Handshake>) -> QuicPeer {
        self.listen(self.config(name), handshake).await
    }

    async fn start_duplicate(&self, name: &str) -> QuicPeer {
        self.ports.lock().remove(name);
        self.start(name).await
    }
}

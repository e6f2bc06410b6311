//! Moves opaque bytes between nodes, over connections on which both ends have proved their names.
//!
//! This module does not interpret messages. It identifies peers by the name in their certificate, holds at most one
//! connection to each, and asks a [`Handshake`] for the *hello* (the first message) to send and whether to accept the peer's. Two
//! implementations pass one conformance suite: [`quic`] for production, and [`memory`] for tests in one process.
//!
//! ```text
//!   dial(addr) ──► handshake (TLS) ──► hello/hello ──► Event::Up ──► send / call ... ──► Event::Down ──► redial
//! ```
//!
//! A *lane* is an ordered stream of messages, and a *call* is a request with a stream of answers. Delivery is at most once, in order within
//! one lane of one connection; a lost connection loses what was queued.
//! Nothing here blocks a sender: a full queue drops the message and says so.

pub(crate) mod alone;
mod certificate;
mod dialer;
mod identity;
pub mod memory;
pub(crate) mod port_identity;
mod queue;
pub mod quic;
mod refusal;
mod registry;
mod signal;
#[cfg(test)]
mod tests;
pub mod tls;
mod wire;

use std::net::SocketAddr;
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use outrigger_log::{GroupId, Stream};
use tokio::sync::mpsc;

use crate::types::NodeId;

/// Messages that must not delay each other travel in lanes of their own.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Lane {
    /// Small protocol batches: the write path.
    Protocol,
    Gossip,
}

/// The largest message in a lane, in bytes.
pub const MESSAGE_BYTES_MAX: usize = 72 * 1024 * 1024;
/// How many messages wait for one peer's lane before more are dropped.
pub const LANE_MESSAGES_MAX: usize = 4096;
/// How many calls one peer may have open at once.
pub const CALLS_PER_PEER_MAX: usize = 32;
/// How many bytes wait for one peer's lane before more are dropped.
pub const LANE_BYTES_MAX: usize = 96 * 1024 * 1024;
/// The largest request of a call, in bytes.
pub const REQUEST_BYTES_MAX: usize = 1024 * 1024;
/// The largest hello, in bytes.
pub const HELLO_BYTES_MAX: usize = 64 * 1024;
/// How many peers a node knows at once.
pub const PEERS_MAX: usize = 1024;
/// How many addresses a node dials at once.
pub const DIALS_MAX: usize = 1024;
/// How many events, and how many gossip messages, wait in an [`Inbox`].
pub const INBOX_EVENTS_MAX: usize = 1024;
/// How many calls wait in an [`Inbox`].
pub const INBOX_CALLS_MAX: usize = 64;
/// How many answers of one call wait at either end.
pub const CALL_ANSWERS_MAX: usize = 4;

/// Why a message was not even queued.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum SendError {
    /// No connection to that node now.
    #[error("not connected")]
    NotConnected,
    /// The peer takes messages slower than they come.
    #[error("its queue is full")]
    QueueFull,
    /// Larger than [`MESSAGE_BYTES_MAX`].
    #[error("the message is too large")]
    TooLarge,
}

/// Why a call ended early.
#[derive(Debug, Clone, thiserror::Error)]
pub enum CallError {
    /// No connection to that node now.
    #[error("not connected to {0}")]
    NotConnected(NodeId),
    /// The connection broke while answers were on their way.
    #[error("the connection to {0} broke: {1}")]
    Broken(NodeId, String),
    /// Larger than [`REQUEST_BYTES_MAX`].
    #[error("a request of {bytes} bytes is too large: at most {REQUEST_BYTES_MAX} are allowed")]
    TooLarge { bytes: usize },
}

/// The reason that a node gives its peers when it shuts down in good order.
const LEAVING: &str = "leaving";

impl CallError {
    /// Whether the peer has shut down in good order.
    pub(crate) fn is_shutdown(&self) -> bool {
        matches!(self, Self::Broken(_, reason) if reason == LEAVING)
    }
}

/// An event of a connection. For one peer, `Up` and `Down` alternate and messages come in between, even if a new
/// connection replaces an old one.
#[derive(Debug)]
pub enum Event {
    /// Both ends agreed to talk; `hello` is what the peer said of itself.
    Up {
        /// The peer, as its certificate names it.
        node: NodeId,
        /// Its hello, already approved by the [`Handshake`].
        hello: Bytes,
    },
    /// The connection is gone and messages queued for it are lost.
    Down {
        node: NodeId,
        /// Why, in words for a log.
        reason: String,
    },
    /// A message of the [`Lane::Protocol`] lane.
    Message { node: NodeId, message: Bytes },
}

/// A request that wants a stream of answers; it has a stream of its own, so that bulk never delays votes.
#[derive(Debug)]
pub struct Call {
    pub node: NodeId,
    pub request: Bytes,
    /// The bounded channel for the answers, through which a slow reader slows the writer. Dropping it ends the call.
    pub answers: mpsc::Sender<Bytes>,
}

/// Everything that arrives at one node, a receiver per consumer.
#[derive(Debug)]
pub struct Inbox {
    /// Connection events and protocol messages, in order.
    pub events: mpsc::Receiver<Event>,
    /// Calls from peers.
    pub calls: mpsc::Receiver<Call>,
    /// Gossip messages with the address that an answer may be sent to.
    pub gossip: mpsc::Receiver<(SocketAddr, Bytes)>,
}

/// The sending halves of an [`Inbox`].
#[derive(Debug, Clone)]
struct InboxSender {
    events: mpsc::Sender<Event>,
    calls: mpsc::Sender<Call>,
    gossip: mpsc::Sender<(SocketAddr, Bytes)>,
}

impl Inbox {
    fn channel() -> (InboxSender, Self) {
        let (to_events, events) = mpsc::channel(INBOX_EVENTS_MAX);
        let (to_calls, calls) = mpsc::channel(INBOX_CALLS_MAX);
        let (to_gossip, gossip) = mpsc::channel(INBOX_EVENTS_MAX);
        (InboxSender { events: to_events, calls: to_calls, gossip: to_gossip }, Self { events, calls, gossip })
    }
}

/// The application's part of the handshake: supplies this node's hello, and checks the peer's. The bytes are opaque to the transport.
pub trait Handshake: Send + Sync + 'static {
    /// What to say to `peer`.
    fn hello(&self, peer: &NodeId) -> Bytes;

    /// Judges the hello of `peer`; `Err` is the reason for refusing it, shown in both ends' logs.
    fn check(&self, peer: &NodeId, hello: &[u8]) -> Result<(), String>;

    /// What this node shows if `peer` has refused it for `reason`. The peer's hello may not have arrived then.
    fn explain_refusal(&self, _peer: &NodeId, reason: &str) -> String {
        reason.to_owned()
    }
}

/// One connection as `status` shows it.
#[derive(Debug, Clone)]
pub struct Link {
    pub node: NodeId,
    /// Where it is.
    pub addr: SocketAddr,
    /// Smoothed round-trip time.
    pub round_trip: Duration,
}

/// Why a connection did not come about, as `status` shows it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Refusal {
    /// The peer, if its certificate could be trusted.
    pub node: Option<NodeId>,
    /// Where it is.
    pub addr: SocketAddr,
    /// Why, in one line.
    pub reason: String,
}

/// One form of each address. A dual-stack socket shows IPv4 peers as IPv6; the rest of the program knows them by their IPv4
/// address, or the same node would be dialled twice.
pub(crate) fn canonical(addr: SocketAddr) -> SocketAddr {
    SocketAddr::new(addr.ip().to_canonical(), addr.port())
}

/// A node's connections to its peers.
#[async_trait]
pub trait Transport: Send + Sync + 'static {
    /// Where this node listens; others reach it there unless it listens on all of its host's addresses.
    fn local_addr(&self) -> SocketAddr;

    /// Keeps a connection to the node at `addr`: dials, and redials with back-off, until [`Transport::forget`]. Does nothing while a
    /// connection to that node exists, whichever side dialled it. Harmless if called again, or for this node's own address.
    fn dial(&self, addr: SocketAddr);

    /// Stops dialling `addr`. An existing connection is left alone.
    fn forget(&self, addr: SocketAddr);

    /// Ends the connection to `node`, so that its hello is judged anew on the next one.
    fn greet_again(&self, _node: &NodeId) {}

    /// Dials the addresses without a connection now, instead of after their back-off.
    fn redial(&self) {}

    /// Whether an address without a connection is being dialled for the first time, or has refused the last attempt.
    fn awaits_connection(&self) -> bool {
        false
    }

    /// Queues a protocol message; returns at once.
    fn send(&self, to: &NodeId, message: Bytes) -> Result<(), SendError>;

    /// Like [`Transport::send`], for a receiver that is one of `peers` nodes which together may use only the byte limit of one queue.
    fn send_sharing(&self, to: &NodeId, message: Bytes, _peers: usize) -> Result<(), SendError> {
        self.send(to, message)
    }

    /// Queues a gossip message for the node at `to`, which is either the source address of its packets or the address at
    /// which this node dialled it. The message is dropped if there is no such connection yet.
    fn gossip(&self, to: SocketAddr, message: Bytes) -> Result<(), SendError>;

    /// Sends a request on a stream of its own, and returns a channel of its answers. The channel closes after the last answer, and nothing
    /// follows an `Err`. Waits while [`CALLS_PER_PEER_MAX`] calls to that peer are open. Dropping the receiver ends the call at the other
    /// end.
    async fn call(&self, to: &NodeId, request: Bytes) -> Result<mpsc::Receiver<Result<Bytes, CallError>>, CallError>;

    /// Opens a stream of messages in both directions, to that node's part in this group. It may wait while
    /// [`STREAMS_MAX`](outrigger_log::STREAMS_MAX) are open.
    async fn open_stream(&self, to: &NodeId, _group: GroupId) -> Result<Stream, CallError> {
        Err(CallError::NotConnected(to.clone()))
    }

    /// Hands on the streams that peers open for this group from now on. They are refused while there is no receiver.
    fn accept_streams(&self, _group: GroupId, _accepted: mpsc::Sender<Stream>) {}

    /// The established connections.
    fn links(&self) -> Vec<Link>;

    /// Peers that were refused here, or that refused this node, and have not been connected since; the latest ones.
    fn refusals(&self) -> Vec<Refusal>;

    /// The connected peers to which no new connection could be made, because a key or a certificate has changed since.
    fn key_mismatches(&self) -> Vec<NodeId> {
        Vec::new()
    }

    /// Closes all connections after what was queued has been handed to the network, bounded to a second.
    async fn close(&self);
}

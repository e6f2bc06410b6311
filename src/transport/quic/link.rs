//! One link: a connection whose two ends have agreed to talk, with the send queues of its two lanes (protocol messages and gossip).
//! Also reads (`Messages`) and writes (`write_message`) the length-prefixed messages of a stream.

use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use quinn::{Connection, RecvStream, SendStream};
use tokio::sync::Semaphore;

use super::close::{REPLACED, close};
use crate::transport::queue::SendQueue;
use crate::transport::registry::LiveConnection;
use crate::transport::signal::Signal;
use crate::transport::wire::Unpacker;
use crate::transport::{CALLS_PER_PEER_MAX, Lane, Link, wire};
use crate::types::NodeId;
use metrics::Counter;

/// How many chunks of a stream are read at once; each is what one packet brought.
const READ_CHUNKS: usize = 32;

pub(super) struct QuicLink {
    pub(super) connection: Connection,
    pub(super) node: NodeId,
    pub(super) addr: SocketAddr,
    /// The random id of the peer's process.
    process_id: u64,
    /// The connection's random id, by which the two ends agree on which of two connections to keep (`transport/registry.rs`).
    token: u64,
    pub(super) protocol: SendQueue,
    pub(super) gossip: SendQueue,
    /// Limits the calls that are open at once.
    pub(super) calls: Arc<Semaphore>,
    /// Why this node itself closed it.
    pub(super) closed_because: OnceLock<String>,
    /// Set once both lanes have been written to their end.
    pub(super) flushed: Signal,
    /// Set once the link's end has been reported to the node, as a `Down` event.
    pub(super) down_reported: Signal,
    /// How often this node had reloaded its keys when they were last tried on this peer, and whether that failed (`key_check.rs`).
    pub(super) checked_at_reload: AtomicU64,
    pub(super) has_key_mismatch: AtomicBool,
}

impl LiveConnection for QuicLink {
    fn node(&self) -> &NodeId {
        &self.node
    }
    fn addr(&self) -> SocketAddr {
        self.addr
    }
    fn process_id(&self) -> u64 {
        self.process_id
    }
    fn token(&self) -> u64 {
        self.token
    }
    fn is_closed(&self) -> bool {
        self.connection.close_reason().is_some()
    }
    fn replace(&self) {
        self.close(REPLACED, "a newer connection took its place");
    }
}

impl QuicLink {
    /// `dropped` is the metric for what the two send queues drop, and `queue_bytes_max` the size limit of each.
    pub(super) fn new(
        connection: Connection,
        node: NodeId,
        addr: SocketAddr,
        process_id: u64,
        token: u64,
        dropped: &Counter,
        queue_bytes_max: usize,
    ) -> Self {
        Self {
            connection,
            node,
            addr,
            process_id,
            token,
            protocol: SendQueue::new(dropped.clone(), queue_bytes_max),
            gossip: SendQueue::new(dropped.clone(), queue_bytes_max),
            calls: Arc::new(Semaphore::new(CALLS_PER_PEER_MAX)),
            closed_because: OnceLock::new(),
            flushed: Signal::default(),
            down_reported: Signal::default(),
            checked_at_reload: AtomicU64::new(0),
            has_key_mismatch: AtomicBool::new(false),
        }
    }

    pub(super) fn queue(&self, lane: Lane) -> &SendQueue {
        match lane {
            Lane::Protocol => &self.protocol,
            Lane::Gossip => &self.gossip,
        }
    }

    pub(super) fn describe(&self) -> Link {
        Link { node: self.node.clone(), addr: self.addr, round_trip: self.connection.rtt() }
    }

    /// Queues nothing more; what waits is still written.
    pub(super) fn close_queues(&self) {
        self.protocol.close();
        self.gossip.close();
    }

    /// Waits until the peer's QUIC has acknowledged everything that was queued before [`Self::close_queues`].
    pub(super) async fn flushed(&self) {
        tokio::select! {
            () = self.flushed.wait() => (),
            _ = self.connection.closed() => (),
        }
    }

    pub(super) fn close(&self, code: u32, reason: &str) {
        let _ = self.closed_because.set(reason.to_owned());
        self.close_queues();
        close(&self.connection, code, reason);
    }
}

/// The messages of one stream.
pub(super) struct Messages {
    stream: RecvStream,
    unpacker: Unpacker,
    /// Read, but not yet parsed.
    chunks: std::iter::Take<std::array::IntoIter<Bytes, READ_CHUNKS>>,
    /// Why the stream ended, if not as it should.
    pub(super) broken: Option<quinn::ReadError>,
}

impl Messages {
    pub(super) fn new(stream: RecvStream, message_bytes_max: usize) -> Self {
        let chunks = [const { Bytes::new() }; READ_CHUNKS].into_iter().take(0);
        Self { stream, unpacker: Unpacker::new(message_bytes_max), chunks, broken: None }
    }

    /// The next message. `None` once the stream has ended, whether cleanly or with the error in `broken`. Cancel-safe.
    pub(super) async fn next(&mut self) -> Result<Option<Bytes>, String> {
        loop {
            if let Some(message) = self.unpacker.next().map_err(|error| error.to_string())? {
                return Ok(Some(message));
            }
            if let Some(chunk) = self.chunks.next() {
                self.unpacker.push(chunk);
                continue;
            }
            let mut chunks = [const { Bytes::new() }; READ_CHUNKS];
            match self.stream.read_chunks(&mut chunks).await {
                Ok(Some(read)) => self.chunks = chunks.into_iter().take(read),
                Ok(None) => return Ok(None),
                Err(error) => {
                    self.broken = Some(error);
                    return Ok(None);
                }
            }
        }
    }

    pub(super) fn set_bytes_max(&mut self, message_bytes_max: usize) {
        self.unpacker.max = message_bytes_max;
    }

    /// Whether the stream is between two messages, where it may end.
    pub(super) fn is_at_boundary(&self) -> bool {
        self.unpacker.is_at_boundary()
    }

    /// Asks the other end to send no more.
    pub(super) fn stop(&mut self, code: u32) {
        let _ = self.stream.stop(code.into());
    }
}

/// Writes one message with its length before it.
pub(super) async fn write_message(send: &mut SendStream, message: &[u8]) -> Result<(), quinn::WriteError> {
    send.write_all(&[&wire::length_prefix(message), message].concat()).await
}

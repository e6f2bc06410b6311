//! Accepts and dials QUIC connections, and runs the handshake that turns one into a *link*, a connection that both nodes have agreed to
//! use.
//!
//! 1. TLS verifies both certificates. Each end reads the peer's name from its certificate.
//! 2. On the first stream, each end sends the random id of its process and its *hello* (its description of itself). An end that
//!    finds the other's hello incompatible closes the connection with the reason.
//! 3. Both nodes may have dialled at once, so they agree on whether to keep this connection. The node with the larger name reports what it
//!    knows of their previous one. The node with the smaller name decides (`registry.rs`): it sends a *token*, the random id of the kept
//!    connection, or closes it as a duplicate.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::{Buf, BufMut, Bytes, BytesMut};
use quinn::{Connection, Incoming, RecvStream, SendStream};
use rustls::pki_types::CertificateDer;
use tokio::time::timeout;

use super::close::{CloseCause, DUPLICATE, MALFORMED, MYSELF, REFUSED, TOO_MANY, close};
use super::handshake_limiter::{HandshakeLimiter, HandshakeVerdict};
use super::lanes::{self, KeepNotice};
use super::link::{QuicLink, write_message};
use super::shared::QuicState;
use crate::timers::HANDSHAKE_TIMEOUT;
use crate::timers::HELLO_TIMEOUT;
use crate::transport::dialer::{Connector, DialOutcome};
use crate::transport::refusal::{ConnectionStage, too_many_peers};
use crate::transport::registry::{PeerReport, Registration, Registry};
use crate::transport::{HELLO_BYTES_MAX, canonical, certificate, wire};
use crate::types::NodeId;

/// How long a refused dialler gets to read the hello, unless it closes first.
const REFUSAL_LINGER: Duration = Duration::from_millis(250);
/// A placeholder that quinn requires. It is never sent, and certificates are not checked against it.
pub(super) const SERVER_NAME: &str = "node.outrigger";
/// The size of the process id before each hello.
const PROCESS_ID_BYTES: usize = 8;
/// The size of the report in step 3: the last token that the node received (8 bytes), and whether that connection is still open (1 byte).
const REPORT_BYTES: usize = 9;
const TOKEN_BYTES: usize = 8;

/// The accept loop: takes incoming connections until the endpoint closes.
pub(super) async fn accept(shared: Arc<QuicState>) {
    let limiter = Arc::new(HandshakeLimiter::default());
    while let Some(incoming) = shared.endpoint.accept().await {
        let from = canonical(incoming.remote_address()).ip();
        // A QUIC *retry* makes a client prove that it receives packets at its address. It cannot be asked for twice.
        let is_validated = !incoming.may_retry();
        let permit = match limiter.enter(from, is_validated) {
            HandshakeVerdict::Admitted(permit) => permit,
            HandshakeVerdict::MustValidate => {
                // Fails only if the connection may not be asked to retry again.
                let _ = incoming.retry();
                continue;
            }
            HandshakeVerdict::Ignored => {
                incoming.ignore();
                continue;
            }
        };
        let shared = Arc::clone(&shared);
        tokio::spawn(async move {
            shared.answer(incoming).await;
            drop(permit);
        });
    }
}

impl Connector for QuicState {
    type Link = QuicLink;

    async fn attempt(self: Arc<Self>, addr: SocketAddr) -> DialOutcome {
        let config = self.client.read().clone();
        let connecting = match self.endpoint.connect_with(config, addr, SERVER_NAME) {
            Ok(connecting) => connecting,
            Err(error) => {
                tracing::debug!(%addr, %error, "cannot dial");
                return DialOutcome::Failed;
            }
        };
        match timeout(HANDSHAKE_TIMEOUT, connecting).await {
            Ok(Ok(connection)) => self.open(connection, Some(addr)).await,
            Ok(Err(error)) => self.outcome_of_close(&CloseCause::of(&error), addr, None),
            Err(_) => self.outcome_of_close(&CloseCause::Broken("no answer".to_owned()), addr, None),
        }
    }

    fn registry(&self) -> &Registry<QuicLink> {
        &self.registry
    }
}

/// Both directions of a connection's first stream, with the peer's address and name.
struct HandshakeStream<'a> {
    connection: &'a Connection,
    addr: SocketAddr,
    node: NodeId,
    send: SendStream,
    recv: RecvStream,
}

/// Why a handshake ended early.
enum HandshakeStop {
    /// The peer closed, or broke off.
    PeerClosed,
    /// Something arrived that cannot be understood.
    Malformed(String),
    /// The peer's hello is incompatible.
    Refuse(String),
    /// The limit on peers is reached.
    TooMany,
    /// Close with this code and return this outcome, without recording a refusal: the connection is a duplicate, or to this node itself.
    Quiet(u32, DialOutcome),
}

impl QuicState {
    /// Accepts an incoming connection, and runs its handshake.
    async fn answer(self: Arc<Self>, incoming: Incoming) {
        let addr = canonical(incoming.remote_address());
        let Ok(connecting) = incoming.accept() else { return };
        match timeout(HANDSHAKE_TIMEOUT, connecting).await {
            Ok(Ok(connection)) => drop(self.open(connection, None).await),
            Ok(Err(error)) => drop(self.outcome_of_close(&CloseCause::of(&error), addr, None)),
            Err(_) => tracing::debug!(%addr, "no handshake within {HANDSHAKE_TIMEOUT:?}"),
        }
    }

    /// Turns a connection that has passed TLS into a link, or closes it with the reason. `dialled` is `None` if it is incoming.
    async fn open(self: Arc<Self>, connection: Connection, dialled: Option<SocketAddr>) -> DialOutcome {
        let addr = canonical(connection.remote_address());
        let Some(node) = peer_name(&connection) else {
            close(&connection, MALFORMED, "no certificate");
            return DialOutcome::Refused;
        };
        // Remember which node is at this address, so that it is not dialled again while that node is connected.
        if let Some(dialled) = dialled
            && node != self.node
        {
            self.registry.record_address(dialled, &node);
        }
        let exchanged = timeout(HELLO_TIMEOUT, self.exchange_hellos(&connection, addr, &node, dialled.is_some())).await;
        let stop = match exchanged {
            Ok(Ok(())) => return DialOutcome::Connected,
            Ok(Err(stop)) => stop,
            Err(_) => HandshakeStop::Malformed(format!("no hello within {HELLO_TIMEOUT:?}")),
        };
        // The handshake has failed. If the connection is closed already, its reason says more than the local error.
        if let Some(error) = connection.close_reason().filter(|_| !matches!(stop, HandshakeStop::Refuse(_))) {
            return self.outcome_of_close(&CloseCause::of(&error), addr, Some(&node));
        }
        match stop {
            HandshakeStop::Quiet(code, outcome) => {
                close(&connection, code, "");
                outcome
            }
            HandshakeStop::Refuse(reason) => {
                close(&connection, REFUSED, &reason);
                self.refusals.record(ConnectionStage::Hello, addr, Some(&node), &reason);
                DialOutcome::Refused
            }
            HandshakeStop::TooMany => {
                close(&connection, TOO_MANY, &too_many_peers());
                self.refusals.record(ConnectionStage::Hello, addr, Some(&node), &too_many_peers());
                DialOutcome::Refused
            }
            HandshakeStop::Malformed(reason) => {
                close(&connection, MALFORMED, &reason);
                self.metrics.malformed.increment(1);
                self.outcome_of_close(&CloseCause::Broken(reason), addr, Some(&node))
            }
            HandshakeStop::PeerClosed => {
                self.outcome_of_close(&CloseCause::Broken("it broke off".to_owned()), addr, Some(&node))
            }
        }
    }

    /// The outcome of a dial whose connection ended before it became a link.
    fn outcome_of_close(&self, cause: &CloseCause, addr: SocketAddr, node: Option<&NodeId>) -> DialOutcome {
        match cause {
            CloseCause::Tls(reason) => {
                self.refusals.record(ConnectionStage::Tls, addr, None, reason);
                DialOutcome::Refused
            }
            CloseCause::Refused(reason) => {
                let explained = node.map(|node| self.handshake.explain_refusal(node, reason));
                self.refusals.record(ConnectionStage::TheirHello, addr, node, explained.as_ref().unwrap_or(reason));
                DialOutcome::Refused
            }
            CloseCause::Duplicate => DialOutcome::Connected,
            CloseCause::Myself => DialOutcome::Myself,
            CloseCause::Broken(reason) => {
                tracing::debug!(%addr, reason, "no connection");
                DialOutcome::Failed
            }
        }
    }

    /// Exchanges and checks the hellos, and then settles with the peer whether to keep the connection.
    async fn exchange_hellos(
        self: &Arc<Self>,
        connection: &Connection,
        addr: SocketAddr,
        node: &NodeId,
        is_dialler: bool,
    ) -> Result<(), HandshakeStop> {
        let streams = if is_dialler { connection.open_bi().await } else { connection.accept_bi().await };
        let (send, recv) = streams.map_err(|_| HandshakeStop::PeerClosed)?;
        let mut stream = HandshakeStream { connection, addr, node: node.clone(), send, recv };

        let mut own_hello = BytesMut::new();
        own_hello.put_u64(self.process_id);
        own_hello.put(self.handshake.hello(node));
        stream.write(&own_hello).await?;
        let mut hello = stream.read(PROCESS_ID_BYTES + HELLO_BYTES_MAX).await?;
        let process_id =
            hello.try_get_u64().map_err(|_| HandshakeStop::Malformed("a hello without a number".to_owned()))?;

        // A peer with this node's name is either this very process, dialled by its own address, or a misconfigured second node.
        if *node == self.node {
            if process_id == self.process_id {
                return Err(HandshakeStop::Quiet(MYSELF, DialOutcome::Myself));
            }
            return Err(HandshakeStop::Refuse(format!(
                "two nodes are called {node}: give each node its own [node] name, and run it once"
            )));
        }
        if let Err(reason) = self.handshake.check(node, &hello) {
            if !is_dialler {
                // Closing discards what is not delivered. The dialler needs this node's hello to learn that its own cluster is gone.
                let _ = timeout(REFUSAL_LINGER, connection.closed()).await;
            }
            return Err(HandshakeStop::Refuse(reason));
        }
        if !self.registry.has_capacity(node) {
            return Err(HandshakeStop::TooMany);
        }
        let has_smaller_name = self.node < *node;
        if has_smaller_name {
            self.decide_whether_to_keep(stream, process_id, hello).await
        } else {
            self.ask_whether_to_keep(stream, process_id, hello).await
        }
    }

    /// Decides whether to keep the connection. Runs on the node with the smaller name.
    async fn decide_whether_to_keep(
        self: &Arc<Self>,
        mut stream: HandshakeStream<'_>,
        process_id: u64,
        hello: Bytes,
    ) -> Result<(), HandshakeStop> {
        let mut report = stream.read(REPORT_BYTES).await?;
        let (Ok(last_token), Ok(is_open)) = (report.try_get_u64(), report.try_get_u8()) else {
            return Err(HandshakeStop::Malformed("a report that is cut short".to_owned()));
        };
        let token = rand::random_range(1..=u64::MAX);
        let link = Arc::new(self.new_link(&stream, process_id, token));
        let replaced = replaced_link(self.registry.admit(&link, PeerReport { last_token, is_open: is_open != 0 }))?;
        // Start the tasks that carry the link's messages. They first send the token to the peer.
        lanes::start(Arc::clone(self), link, hello, replaced, Some(KeepNotice { stream: stream.send, token }));
        Ok(())
    }

    /// Asks the peer whether to keep the connection. Runs on the node with the larger name.
    async fn ask_whether_to_keep(
        self: &Arc<Self>,
        mut stream: HandshakeStream<'_>,
        process_id: u64,
        hello: Bytes,
    ) -> Result<(), HandshakeStop> {
        let known_here = self.registry.report_for(&stream.node);
        let mut report = BytesMut::with_capacity(REPORT_BYTES);
        report.put_u64(known_here.last_token);
        report.put_u8(u8::from(known_here.is_open));
        stream.write(&report).await?;
        let _ = stream.send.finish();
        let token = stream.read(TOKEN_BYTES).await?.try_get_u64();
        let token = token.map_err(|_| HandshakeStop::Malformed("a token that is cut short".to_owned()))?;
        let link = Arc::new(self.new_link(&stream, process_id, token));
        // A token has arrived, so the peer keeps this connection. Register it here too.
        let replaced = replaced_link(self.registry.register_unconditionally(&link))?;
        lanes::start(Arc::clone(self), link, hello, replaced, None);
        Ok(())
    }

    fn new_link(&self, stream: &HandshakeStream<'_>, process_id: u64, token: u64) -> QuicLink {
        let dropped = self.metrics.dropped.clone();
        QuicLink::new(
            stream.connection.clone(),
            stream.node.clone(),
            stream.addr,
            process_id,
            token,
            &dropped,
            self.queue_bytes_max,
        )
    }
}

/// For a link that the registry keeps, the link that it replaces, if any. Otherwise why the handshake stops.
fn replaced_link(registration: Registration<QuicLink>) -> Result<Option<Arc<QuicLink>>, HandshakeStop> {
    match registration {
        Registration::Kept(replaced) => Ok(replaced),
        Registration::Duplicate => Err(HandshakeStop::Quiet(DUPLICATE, DialOutcome::Connected)),
        Registration::TooMany => Err(HandshakeStop::TooMany),
    }
}

impl HandshakeStream<'_> {
    async fn write(&mut self, message: &[u8]) -> Result<(), HandshakeStop> {
        write_message(&mut self.send, message).await.map_err(|_| HandshakeStop::PeerClosed)
    }

    /// Reads one length-prefixed message of at most `max` bytes.
    async fn read(&mut self, max: usize) -> Result<Bytes, HandshakeStop> {
        let mut length_prefix = [0; wire::PREFIX_BYTES];
        self.recv.read_exact(&mut length_prefix).await.map_err(|_| HandshakeStop::PeerClosed)?;
        let bytes = usize::try_from(u32::from_be_bytes(length_prefix)).unwrap_or(usize::MAX);
        if bytes > max {
            return Err(HandshakeStop::Malformed(wire::TooLarge { bytes, max }.to_string()));
        }
        // Allocate for the bytes that have arrived, not for the declared length.
        let mut message = BytesMut::new();
        while message.len() < bytes {
            let chunk =
                self.recv.read_chunk(bytes - message.len(), true).await.map_err(|_| HandshakeStop::PeerClosed)?;
            message.put(chunk.ok_or(HandshakeStop::PeerClosed)?.bytes);
        }
        Ok(message.freeze())
    }
}

/// The node name in the peer's certificate, which TLS has already verified.
fn peer_name(connection: &Connection) -> Option<NodeId> {
    let chain = connection.peer_identity()?.downcast::<Vec<CertificateDer<'static>>>().ok()?;
    certificate::name_of(chain.first()?).ok()
}

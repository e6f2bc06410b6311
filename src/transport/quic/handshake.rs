//! Accepts and dials QUIC connections, and runs the handshake that turns one into a *link*, a connection that both nodes have agreed to
//! use.
//!
//! 1. TLS verifies both certificates. Each end reads the peer's name from its certificate.
//! 2. On the first stream, each end sends its *run* (the random id of its process) and its *hello* (its description of itself). An end that
//!    finds the other's hello incompatible closes the connection with the reason.
//! 3. Both nodes may have dialled at once, so they agree on whether to keep this connection. The node with the larger name reports what it
//!    knows of their previous one. The node with the smaller name decides (`registry.rs`): it sends a *token*, the random id of the kept
//!    connection, or closes it as a duplicate.

use std::cmp::Ordering;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::{Buf, BufMut, Bytes, BytesMut};
use quinn::{Connection, Incoming, RecvStream, SendStream};
use rustls::pki_types::CertificateDer;
use tokio::time::timeout;

use super::close::{CloseCause, DUPLICATE, MALFORMED, MYSELF, REFUSED, TOO_MANY, close};
use super::handshake_limiter::{HandshakeLimiter, HandshakeVerdict};
use super::lanes;
use super::link::{QuicLink, say};
use super::shared::QuicState;
use crate::transport::dialer::{Connector, DialOutcome};
use crate::transport::refusal::{ConnectionStage, too_many_peers};
use crate::transport::registry::{Knowledge, Registration, Registry};
use crate::transport::{HELLO_BYTES_MAX, canonical, certificate, wire};
use crate::types::NodeId;

/// How long the TLS handshake may take, and then the hellos.
pub(super) const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(3);
const HELLO_TIMEOUT: Duration = Duration::from_secs(3);
/// A placeholder that quinn requires. It is never sent, and certificates are not checked against it.
const SERVER_NAME: &str = "node.outrigger";
/// The size of the run id before each hello: a random number that identifies the process.
const RUN_BYTES: usize = 8;
/// The size of the report in step 3: the last token that the node received (`learnt`, 8 bytes), and whether that token's connection is
/// still open (`stands`, 1 byte).
const REPORT_BYTES: usize = 9;
const TOKEN_BYTES: usize = 8;

/// The accept loop: takes incoming connections until the endpoint closes.
pub(super) async fn accept(shared: Arc<QuicState>) {
    let limiter = Arc::new(HandshakeLimiter::default());
    while let Some(incoming) = shared.endpoint.accept().await {
        let from = canonical(incoming.remote_address()).ip();
        // Bound the handshakes in progress. A client that may not be asked to retry has already validated its address.
        let permit = match limiter.enter(from, !incoming.may_retry()) {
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
            Ok(Err(error)) => self.ended(&CloseCause::of(&error), addr, None),
            Err(_) => self.ended(&CloseCause::Broken("no answer".to_owned()), addr, None),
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
    Theirs,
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
            Ok(Err(error)) => drop(self.ended(&CloseCause::of(&error), addr, None)),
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
            self.registry.found(dialled, &node);
        }
        let talked = timeout(HELLO_TIMEOUT, self.talk(&connection, addr, &node, dialled.is_some())).await;
        let stop = match talked {
            Ok(Ok(())) => return DialOutcome::Connected,
            Ok(Err(stop)) => stop,
            Err(_) => HandshakeStop::Malformed(format!("no hello within {HELLO_TIMEOUT:?}")),
        };
        // The handshake has failed. If the connection is closed already, its reason says more than the local error.
        if let Some(error) = connection.close_reason() {
            return self.ended(&CloseCause::of(&error), addr, Some(&node));
        }
        match stop {
            HandshakeStop::Quiet(code, outcome) => {
                close(&connection, code, "");
                outcome
            }
            HandshakeStop::Refuse(reason) => {
                close(&connection, REFUSED, &reason);
                self.refusals.note(ConnectionStage::Hello, addr, Some(&node), &reason);
                DialOutcome::Refused
            }
            HandshakeStop::TooMany => {
                close(&connection, TOO_MANY, &too_many_peers());
                self.refusals.note(ConnectionStage::Hello, addr, Some(&node), &too_many_peers());
                DialOutcome::Refused
            }
            HandshakeStop::Malformed(reason) => {
                close(&connection, MALFORMED, &reason);
                self.metrics.malformed.increment(1);
                self.ended(&CloseCause::Broken(reason), addr, Some(&node))
            }
            HandshakeStop::Theirs => self.ended(&CloseCause::Broken("it broke off".to_owned()), addr, Some(&node)),
        }
    }

    /// The outcome of a dial whose connection ended before it became a link.
    fn ended(&self, ending: &CloseCause, addr: SocketAddr, node: Option<&NodeId>) -> DialOutcome {
        match ending {
            CloseCause::Tls(reason) => {
                self.refusals.note(ConnectionStage::Tls, addr, None, reason);
                DialOutcome::Refused
            }
            CloseCause::Refused(reason) => {
                self.refusals.note(ConnectionStage::TheirHello, addr, node, reason);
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
    async fn talk(
        self: &Arc<Self>,
        connection: &Connection,
        addr: SocketAddr,
        node: &NodeId,
        dialled: bool,
    ) -> Result<(), HandshakeStop> {
        let streams = if dialled { connection.open_bi().await } else { connection.accept_bi().await };
        let (send, recv) = streams.map_err(|_| HandshakeStop::Theirs)?;
        let mut talk = HandshakeStream { connection, addr, node: node.clone(), send, recv };

        let mut ours = BytesMut::new();
        ours.put_u64(self.run);
        ours.put(self.handshake.hello(node));
        talk.say(&ours).await?;
        let mut hello = talk.hear(RUN_BYTES + HELLO_BYTES_MAX).await?;
        let run = hello.try_get_u64().map_err(|_| HandshakeStop::Malformed("a hello without a number".to_owned()))?;

        // A peer with this node's name is either this very process, dialled by its own address, or a misconfigured second node.
        match (node.cmp(&self.node), run == self.run) {
            (Ordering::Equal, true) => Err(HandshakeStop::Quiet(MYSELF, DialOutcome::Myself)),
            (Ordering::Equal, false) => Err(HandshakeStop::Refuse(format!(
                "two nodes are called {node}: give each node its own [node] name, and run it once"
            ))),
            (order, _) => {
                self.handshake.check(node, &hello).map_err(HandshakeStop::Refuse)?;
                if !self.registry.has_capacity(node) {
                    return Err(HandshakeStop::TooMany);
                }
                if order == Ordering::Greater {
                    self.decide(talk, run, hello).await
                } else {
                    self.ask(talk, run, hello).await
                }
            }
        }
    }

    /// Decides whether to keep the connection. Runs on the node with the smaller name.
    async fn decide(
        self: &Arc<Self>,
        mut talk: HandshakeStream<'_>,
        run: u64,
        hello: Bytes,
    ) -> Result<(), HandshakeStop> {
        let mut verdict = talk.hear(REPORT_BYTES).await?;
        let (Ok(learnt), Ok(stands)) = (verdict.try_get_u64(), verdict.try_get_u8()) else {
            return Err(HandshakeStop::Malformed("a verdict that is cut short".to_owned()));
        };
        let token = rand::random_range(1..=u64::MAX);
        let link = Arc::new(self.link(&talk, run, token));
        let before = admitted(self.registry.admit(&link, Knowledge { learnt, stands: stands != 0 }))?;
        // Run the link in place of `before`. Its task first sends the token to the peer, on the handshake's stream.
        lanes::start(Arc::clone(self), link, hello, before, Some((talk.send, token)));
        Ok(())
    }

    /// Asks the peer whether to keep the connection. Runs on the node with the larger name.
    async fn ask(self: &Arc<Self>, mut talk: HandshakeStream<'_>, run: u64, hello: Bytes) -> Result<(), HandshakeStop> {
        let known = self.registry.knowledge(&talk.node);
        let mut verdict = BytesMut::with_capacity(REPORT_BYTES);
        verdict.put_u64(known.learnt);
        verdict.put_u8(u8::from(known.stands));
        talk.say(&verdict).await?;
        let _ = talk.send.finish();
        let token = talk.hear(TOKEN_BYTES).await?.try_get_u64();
        let token = token.map_err(|_| HandshakeStop::Malformed("a token that is cut short".to_owned()))?;
        let link = Arc::new(self.link(&talk, run, token));
        // A token has arrived, so the peer keeps this connection. Register it here too.
        let before = admitted(self.registry.obey(&link))?;
        lanes::start(Arc::clone(self), link, hello, before, None);
        Ok(())
    }

    fn link(&self, talk: &HandshakeStream<'_>, run: u64, token: u64) -> QuicLink {
        let dropped = self.metrics.dropped.clone();
        QuicLink::new(talk.connection.clone(), talk.node.clone(), talk.addr, run, token, &dropped, self.queue_bytes_max)
    }
}

/// For a link that the registry keeps, the link that it replaces, if any. Otherwise why the handshake stops.
fn admitted(admission: Registration<QuicLink>) -> Result<Option<Arc<QuicLink>>, HandshakeStop> {
    match admission {
        Registration::Kept(before) => Ok(before),
        Registration::Duplicate => Err(HandshakeStop::Quiet(DUPLICATE, DialOutcome::Connected)),
        Registration::TooMany => Err(HandshakeStop::TooMany),
    }
}

impl HandshakeStream<'_> {
    async fn say(&mut self, message: &[u8]) -> Result<(), HandshakeStop> {
        say(&mut self.send, message).await.map_err(|_| HandshakeStop::Theirs)
    }

    /// Reads one length-prefixed message of at most `max` bytes.
    async fn hear(&mut self, max: usize) -> Result<Bytes, HandshakeStop> {
        let mut head = [0; wire::HEAD_BYTES];
        self.recv.read_exact(&mut head).await.map_err(|_| HandshakeStop::Theirs)?;
        let bytes = usize::try_from(u32::from_be_bytes(head)).unwrap_or(usize::MAX);
        if bytes > max {
            return Err(HandshakeStop::Malformed(wire::TooLarge { bytes, max }.to_string()));
        }
        // Allocate for the bytes that have arrived, not for the declared length.
        let mut message = BytesMut::new();
        while message.len() < bytes {
            let chunk = self.recv.read_chunk(bytes - message.len(), true).await.map_err(|_| HandshakeStop::Theirs)?;
            message.put(chunk.ok_or(HandshakeStop::Theirs)?.bytes);
        }
        Ok(message.freeze())
    }
}

/// The node name in the peer's certificate, which TLS has already verified.
fn peer_name(connection: &Connection) -> Option<NodeId> {
    let chain = connection.peer_identity()?.downcast::<Vec<CertificateDer<'static>>>().ok()?;
    certificate::name_of(chain.first()?).ok()
}

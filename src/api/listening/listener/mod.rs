//! The listener for clients, on the Unix socket and the TCP port. This file starts it and shuts it down.
//!
//! `accept.rs` accepts connections, and `limit.rs` limits their number. `connection.rs` detects the dialect of one connection (HTTP or RESP),
//! and serves or refuses it. At shutdown Redis clients are closed first, and HTTP clients last: see `ShutdownSignals`.

mod accept;
mod connection;
mod limit;

use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use self::limit::ClientLimit;
use super::port::{self, PortError};
use super::socket_file::{Error, SocketFile};
use super::tls::PortTls;
use crate::api::access::authorizer::Authorizer;
use crate::api::admission::backlog::{REPLIES_BYTES_MAX, REPLIES_TOTAL_BYTES_MAX, WaitingReplies};
use crate::api::execution::service::Service;
use crate::api::resp::Shared;
use crate::transport::port_identity::PortTlsPaths;

/// The default limit on concurrent connections.
pub const CONNECTIONS_MAX: usize = 10_000;
/// The default mode of the socket file: access for its owner and group.
pub const SOCKET_MODE: u32 = 0o660;
/// The default for how many connections over the limit are open at once, to be sent an error or to run an operator's request.
pub const REFUSALS_MAX: usize = 64;
/// How long a refused client may take to reveal its dialect, and to read the error.
const REFUSAL_TIMEOUT: Duration = Duration::from_secs(1);

/// Where and for whom to listen.
#[derive(Clone)]
pub struct Config {
    /// The socket file.
    pub path: PathBuf,
    /// The socket file's permissions, such as `0o660`.
    pub mode: u32,
    /// How many connections are served at once. Further clients get `BUSY`.
    pub connections_max: usize,
    /// How many further connections are open at once, to be sent `BUSY` or to run an operator's request. The others wait for their turn.
    pub refusals_max: usize,
    /// How many bytes of replies may wait in memory for one client.
    pub replies_bytes_max: usize,
    /// How many may wait for all clients together.
    pub replies_total_bytes_max: usize,
    /// The authorizer, which decides who may do what.
    pub gate: Arc<Authorizer>,
}

impl Config {
    /// At `path`, with the defaults: open to any process that can open the socket's file.
    #[must_use]
    pub fn at(path: impl Into<PathBuf>) -> Self {
        Self {
            path: path.into(),
            mode: SOCKET_MODE,
            connections_max: CONNECTIONS_MAX,
            refusals_max: REFUSALS_MAX,
            replies_bytes_max: REPLIES_BYTES_MAX,
            replies_total_bytes_max: REPLIES_TOTAL_BYTES_MAX,
            gate: Authorizer::open(),
        }
    }
}

/// The listening socket. Dropping it stops accepting; [`Server::shutdown`] ends it properly.
#[derive(Debug)]
pub struct Server {
    path: PathBuf,
    /// Why new clients cannot connect, if they cannot.
    unreachable_reason: watch::Receiver<Option<String>>,
    accept_context: AcceptContext,
    accepting: JoinHandle<()>,
    tls: Option<PortTlsPaths>,
}

/// Listens on the socket and serves every connection, until [`Server::shutdown`].
///
/// A stale socket file is replaced, but one on which another process answers is an error. If the file is later removed or replaced, the
/// server notices within a second, and listens again once the path is free. See [`Server::obstacle`].
pub async fn serve(config: Config, service: Arc<Service>) -> Result<Server, Error> {
    let (socket_file, listener) = SocketFile::bind(config.path.clone(), config.mode).await?;
    let signals = ShutdownSignals::default();
    let authorizer = config.gate;
    signals.connections.spawn(Arc::clone(&authorizer).watch_token_files(signals.stop.clone()));
    let (report_unreachable, unreachable_reason) = watch::channel(None);
    let shared = Shared::new(&config.path, config.connections_max, &service);
    let replies = WaitingReplies::new(
        config.replies_bytes_max,
        service.pools.socket_output_buffers(config.replies_total_bytes_max),
    );
    let accept_context = AcceptContext {
        limit: Arc::new(ClientLimit::new(config.connections_max, config.refusals_max, &service)),
        service,
        authorizer,
        shared,
        replies,
        signals,
        tls: None,
        bound: None,
    };
    let accepting = tokio::spawn(accept_context.clone().accept_unix(socket_file, listener, report_unreachable));
    Ok(Server { path: config.path, unreachable_reason, accept_context, accepting, tls: None })
}

impl Server {
    /// Serves clients over TCP too. Returns the address, with the port that the system chose for a 0.
    pub fn listen(&self, address: SocketAddr) -> Result<SocketAddr, PortError> {
        // Refuse an address that the access rules would leave unprotected from other machines.
        self.accept_context.authorizer.register_port(address)?;
        self.listen_unguarded(address)
    }

    /// [`Server::listen`], whatever the access rules are.
    pub(crate) fn listen_unguarded(&self, address: SocketAddr) -> Result<SocketAddr, PortError> {
        let tls = self.tls.clone().map(PortTls::load).transpose().map_err(|why| PortError::Tls(why.to_string()))?;
        let (listener, bound) = port::bind(address).map_err(|why| PortError::Listen(address, why))?;
        self.accept_context.shared.port.store(bound.port(), Ordering::Relaxed);
        let ShutdownSignals { stop, connections, .. } = &self.accept_context.signals;
        let tls = tls.map(|(tls, reload_certificates)| {
            connections.spawn(stop.clone().run_until_cancelled_owned(reload_certificates));
            tls
        });
        let tcp_context = AcceptContext { tls, bound: Some(bound), ..self.accept_context.clone() };
        connections.spawn(tcp_context.accept_tcp(listener));
        Ok(bound)
    }

    /// Sets the certificate for the TCP ports that are opened from now on.
    pub(crate) fn set_tls(&mut self, files: Option<PortTlsPaths>) {
        self.tls = files;
    }

    /// The socket file.
    #[must_use]
    pub fn path(&self) -> &std::path::Path {
        &self.path
    }

    /// Why new clients cannot connect at the moment, if they cannot: the socket file was removed or replaced.
    #[must_use]
    pub fn obstacle(&self) -> watch::Receiver<Option<String>> {
        self.unreachable_reason.clone()
    }

    /// Stops listening, and closes the connections of Redis clients while their commands still succeed: these clients handle a closed
    /// connection, but not the errors of a stopping node. Before that, workers get the time `lame_duck` to finish their current jobs.
    pub(crate) async fn dismiss_redis_clients(&self, lame_duck: Duration, deadline: Duration) {
        let AcceptContext { shared, signals: ShutdownSignals { stop, not_http, .. }, .. } = &self.accept_context;
        // Blocking pops take nothing from now on. The result says whether there are workers.
        if shared.withhold_jobs() {
            tokio::time::sleep(lame_duck).await;
        }
        stop.cancel();
        shared.dismiss_blocked();
        not_http.close();
        let _ = tokio::time::timeout(deadline, not_http.wait()).await;
    }

    /// Removes the socket file, lets every connection finish the requests already sent, and closes those that are not done by the deadline.
    /// Every request that was sent gets an answer, and later sends fail at once with a broken pipe. Returns how many connections had to be
    /// closed.
    pub async fn shutdown(self, deadline: Duration) -> usize {
        let AcceptContext { signals, shared, .. } = self.accept_context;
        let ShutdownSignals { stop, stop_http, connections, abort, .. } = signals;
        stop.cancel();
        stop_http.cancel();
        shared.dismiss_blocked();
        let _ = self.accepting.await;
        connections.close();
        if tokio::time::timeout(deadline, connections.wait()).await.is_ok() {
            return 0;
        }
        let closed = connections.len();
        abort.cancel();
        connections.wait().await;
        closed
    }
}

/// The phases of a shutdown, in order, each with the tasks that it waits for.
#[derive(Clone, Default)]
struct ShutdownSignals {
    /// Phase 1: stops the accept loops, and ends the input of all connections except those of HTTP.
    stop: CancellationToken,
    /// The connections that `stop` ends.
    not_http: TaskTracker,
    /// Phase 2: ends the input of HTTP connections.
    stop_http: CancellationToken,
    /// All connections, and the listener's background tasks.
    connections: TaskTracker,
    /// Phase 3: closes the connections that remain at the deadline.
    abort: CancellationToken,
}

/// The state of an accept loop, which is passed to every connection.
#[derive(Clone)]
struct AcceptContext {
    service: Arc<Service>,
    authorizer: Arc<Authorizer>,
    /// The state that all connections share, such as the executor of Redis commands.
    shared: Arc<Shared>,
    /// Accounts for the replies that are buffered for all clients.
    replies: Arc<WaitingReplies>,
    limit: Arc<ClientLimit>,
    signals: ShutdownSignals,
    tls: Option<Arc<PortTls>>,
    /// The TCP address on which this loop accepts connections.
    bound: Option<SocketAddr>,
}

impl std::fmt::Debug for AcceptContext {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("AcceptContext").field("connections", &self.signals.connections).finish_non_exhaustive()
    }
}

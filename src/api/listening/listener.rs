//! The listener for clients, on the Unix socket and the TCP port. It accepts and limits connections, detects the dialect of each (HTTP or
//! RESP), and shuts them down gracefully.
//!
//! Each accepted connection takes a *slot*, one permit of the connection limit, and is served by its own task. Without a slot it gets a
//! `BUSY` error in its dialect. A `SocketStream` is `Left` for the Unix socket and `Right` for TCP. The Unix accept loop also recreates the
//! socket file if it is removed. At shutdown Redis clients are closed first, and HTTP clients last.

use std::io;
use std::net::{Shutdown, SocketAddr};
use std::path::PathBuf;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::{Buf, Bytes, BytesMut};
use socket2::SockRef;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream, UnixListener, UnixStream};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, watch};
use tokio::task::JoinHandle;
use tokio::time::MissedTickBehavior;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use super::buffered_stream::{GracefulStream, Guarded, ReadTimeouts};
use super::cancel::Cancellation;
use super::dialect::{self, Dialect};
use super::port::{self, PortError};
use super::socket::SocketStream;
use super::socket_file::{Error, SocketFile};
use super::tls::{ClientStream, PortTls, may_be_plain};
use crate::api::access::Peer;
use crate::api::access::authorizer::Authorizer;
use crate::api::access::caller::{Caller, UNAUTHENTICATED_TIMEOUT};
use crate::api::admission::backlog::{REPLIES_BYTES_MAX, REPLIES_TOTAL_BYTES_MAX, WaitingReplies};
use crate::api::execution::service::Service;
use crate::api::resp::{self, Shared};
use crate::api::{ApiError, http};
use crate::telemetry;
use crate::transport::port_identity::PortIdentity;

/// The default limit on concurrent connections.
pub const CONNECTIONS_MAX: usize = 2_048;
/// The default mode of the socket file: access for its owner and group.
pub const SOCKET_MODE: u32 = 0o660;
/// Clients that no rule matches by uid or gid, and that must present a token first, get at most one in this many connection slots.
const UNAUTHENTICATED_ONE_IN: usize = 2;
/// The timeouts after which a client that does not read its pending replies is dropped: one if it is silent too, one regardless.
const READ_TIMEOUTS: ReadTimeouts = ReadTimeouts { silence: Duration::from_secs(30), unread: Duration::from_secs(600) };
/// The default for how many connections over the limit are being sent an error at once. Further ones are closed silently.
pub const REFUSALS_MAX: usize = 64;
/// How often to check that the socket file still exists.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// How long a client may take for the rest of its first line.
const FIRST_LINE_TIMEOUT: Duration = Duration::from_secs(30);
/// How long a refused client may take to reveal its dialect, and to read the error.
const REFUSAL_TIMEOUT: Duration = Duration::from_secs(1);
/// The most input that is read and discarded, so that closing with unread input does not make the client miss the error.
const REFUSAL_DISCARD_BYTES_MAX: usize = 1024 * 1024;
/// How long to wait before accepting again if the process has run out of file descriptors.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

/// Where and for whom to listen.
#[derive(Clone)]
pub struct Config {
    /// The socket file.
    pub path: PathBuf,
    /// The socket file's permissions, such as `0o660`.
    pub mode: u32,
    /// How many connections are served at once. Further clients get `BUSY`.
    pub connections_max: usize,
    /// How many clients are being sent `BUSY` at once. Further connections are closed silently.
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
    obstacle: watch::Receiver<Option<String>>,
    accept_context: AcceptContext,
    accepting: JoinHandle<()>,
    tls: Option<PortIdentity>,
}

/// Listens on the socket and serves every connection, until [`Server::shutdown`].
///
/// A stale socket file is replaced, but one on which another process answers is an error. If the file is later removed or replaced, the
/// server notices within a second, and listens again once the path is free. See [`Server::obstacle`].
pub async fn serve(config: Config, service: Arc<Service>) -> Result<Server, Error> {
    let (socket_file, listener) = SocketFile::take(config.path.clone(), config.mode).await?;
    let (stop, abort, connections) = (CancellationToken::new(), CancellationToken::new(), TaskTracker::new());
    connections.spawn(Arc::clone(&config.gate).follow_files(stop.clone()));
    let (blocked, obstacle) = watch::channel(None);
    let shared = Shared::new(&config.path, config.connections_max, &service);
    let replies = WaitingReplies::new(config.replies_bytes_max, service.pools.replies(config.replies_total_bytes_max));
    let accept_context = AcceptContext {
        service,
        authorizer: config.gate,
        shared,
        replies,
        permits_max: config.connections_max,
        permits: Arc::new(Semaphore::new(config.connections_max)),
        unauthenticated_permits: Arc::new(Semaphore::new(config.connections_max.div_ceil(UNAUTHENTICATED_ONE_IN))),
        refusals: Arc::new(Semaphore::new(config.refusals_max)),
        stop,
        stop_http: CancellationToken::new(),
        not_http: TaskTracker::new(),
        abort,
        connections,
        tls: None,
        bound: None,
    };
    let accepting = tokio::spawn(accept_context.clone().accept(socket_file, listener, blocked));
    Ok(Server { path: config.path, obstacle, accept_context, accepting, tls: None })
}

impl Server {
    /// Serves clients over TCP too. Returns the address, with the port that the system chose for a 0.
    pub fn listen(&self, address: SocketAddr) -> Result<SocketAddr, PortError> {
        // Refuse an address that the access rules would leave unprotected from other machines.
        self.accept_context.authorizer.guard(address)?;
        let tls = self.tls.clone().map(PortTls::load).transpose().map_err(|why| PortError::Tls(why.to_string()))?;
        let (listener, bound) = port::bind(address).map_err(|why| PortError::Listen(address, why))?;
        self.accept_context.shared.port.store(bound.port(), Ordering::Relaxed);
        let tls = tls.map(|(tls, follow_files)| {
            self.accept_context
                .connections
                .spawn(self.accept_context.stop.clone().run_until_cancelled_owned(follow_files));
            tls
        });
        self.accept_context
            .connections
            .spawn(AcceptContext { tls, bound: Some(bound), ..self.accept_context.clone() }.accept_tcp(listener));
        Ok(bound)
    }

    /// Sets the certificate for the TCP ports that are opened from now on.
    pub(crate) fn set_tls(&mut self, files: Option<PortIdentity>) {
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
        self.obstacle.clone()
    }

    /// Stops listening, and closes the connections of Redis clients while their commands still succeed: these clients handle a closed
    /// connection, but not the errors of a stopping node. First, workers get no more jobs (popped elements), and have the time
    /// `lame_duck` to finish their current ones.
    pub(crate) async fn dismiss_redis_clients(&self, lame_duck: Duration, deadline: Duration) {
        let AcceptContext { shared, stop, not_http, .. } = &self.accept_context;
        // Stop serving blocking pops. If any client takes jobs that way, give it time to finish its current one.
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
        let AcceptContext { stop, stop_http, abort, connections, shared, .. } = self.accept_context;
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

/// The state of an accept loop, which is passed to every connection.
#[derive(Clone)]
struct AcceptContext {
    service: Arc<Service>,
    authorizer: Arc<Authorizer>,
    /// The state that all connections share, such as the executor of Redis commands.
    shared: Arc<Shared>,
    replies: Arc<WaitingReplies>,
    permits_max: usize,
    /// One permit for each connection that is served.
    permits: Arc<Semaphore>,
    /// The smaller number of permits, of which a client that still needs a token takes one in addition.
    unauthenticated_permits: Arc<Semaphore>,
    /// One permit for each connection that is being told that there are too many.
    refusals: Arc<Semaphore>,
    /// Stops the listeners, and ends the input of all connections except those of HTTP.
    stop: CancellationToken,
    /// Ends the input of HTTP connections, which are served for longer during a shutdown.
    stop_http: CancellationToken,
    /// The connections that `stop` ends.
    not_http: TaskTracker,
    /// Closes all remaining connections at the shutdown's deadline.
    abort: CancellationToken,
    connections: TaskTracker,
    tls: Option<Arc<PortTls>>,
    /// The TCP address on which this loop accepts connections.
    bound: Option<SocketAddr>,
}

impl std::fmt::Debug for AcceptContext {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("AcceptContext").field("connections", &self.connections).finish_non_exhaustive()
    }
}

impl AcceptContext {
    /// The accept loop of the Unix socket. It also checks the socket file regularly, and reports on `blocked` why clients cannot connect.
    async fn accept(
        self,
        mut socket_file: SocketFile,
        mut listener: UnixListener,
        blocked: watch::Sender<Option<String>>,
    ) {
        let mut checks = tokio::time::interval(CHECK_INTERVAL);
        checks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            let accepted = tokio::select! {
                biased;
                _ = checks.tick() => {
                    if let Some(anew) = check_socket_file(&mut socket_file, &blocked).await {
                        self.retire(std::mem::replace(&mut listener, anew));
                    }
                    continue;
                }
                () = self.stop.cancelled() => {
                    // Remove the socket file first, so that no new client connects. Connections in the kernel's backlog may already have
                    // sent requests, so they are served.
                    socket_file.leave();
                    self.retire(listener);
                    return;
                }
                accepted = listener.accept() => accepted,
            };
            self.admit_or_pause(accepted.map(|(stream, _)| SocketStream::Left(stream))).await;
        }
    }

    async fn accept_tcp(self, listener: TcpListener) {
        while let Some(accepted) = self.stop.run_until_cancelled(listener.accept()).await {
            self.admit_or_pause(accepted.map(|(stream, _)| SocketStream::Right(stream))).await;
        }
        // Connections in the kernel's backlog may already have sent requests.
        let Ok(listener) = listener.into_std() else { return };
        for stream in listener.incoming().map_while(Result::ok).take(self.permits_max) {
            if let Ok(stream) = stream.set_nonblocking(true).and_then(|()| TcpStream::from_std(stream)) {
                self.admit(SocketStream::Right(stream));
            }
        }
    }

    async fn admit_or_pause(&self, accepted: io::Result<SocketStream>) {
        match accepted {
            Ok(stream) => self.admit(stream),
            Err(error) => {
                // Usually the process is out of file descriptors. Some are freed as existing connections end.
                tracing::warn!(%error, "cannot accept a connection");
                tokio::time::sleep(ACCEPT_PAUSE).await;
            }
        }
    }

    /// Closes a listener after accepting the connections in its backlog.
    fn retire(&self, listener: UnixListener) {
        let accept_context = self.clone();
        self.connections.spawn(async move {
            if let Some(Err(error)) =
                accept_context.abort.run_until_cancelled(accept_context.admit_waiting(listener)).await
            {
                tracing::warn!(%error, "cannot accept the last connections of a socket");
            }
        });
    }

    async fn admit_waiting(&self, listener: UnixListener) -> io::Result<()> {
        // Ask the kernel directly: tokio also reports "none" if it has not polled yet, or if this task has used up its budget.
        let listener = listener.into_std()?;
        // Linux refuses further connections from here on, and keeps those that wait.
        let _ = SockRef::from(&listener).shutdown(Shutdown::Read);
        loop {
            // Wait until a refusal can be sent, so that a connection over the limit gets an error and is not closed silently.
            drop(tokio::time::timeout(REFUSAL_TIMEOUT, self.refusals.acquire()).await);
            let stream = match listener.accept() {
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => return Ok(()),
                accepted => accepted?.0,
            };
            stream.set_nonblocking(true)?;
            self.admit(SocketStream::Left(UnixStream::from_std(stream)?));
        }
    }

    /// Starts a task that serves the connection, or one that sends it an error if there is no slot. If too many are being refused already,
    /// the connection is just closed.
    fn admit(&self, stream: SocketStream) {
        let peer = match &stream {
            SocketStream::Left(unix) => unix.peer_cred().ok().map(|peer| Peer { uid: peer.uid(), gid: peer.gid() }),
            SocketStream::Right(_) => None,
        };
        let stream = GracefulStream::new(stream, self.stop.clone());
        let caller = Caller::new(Arc::clone(&self.service), Arc::clone(&self.authorizer), peer, stream.presence());
        if let Some(permits) = self.take_permits(&caller) {
            let accept_context = self.clone();
            self.connections.spawn(async move {
                let abort = Cancellation::of(accept_context.abort.clone());
                let _ = abort.or(pin!(accept_context.serve(stream, caller, permits))).await;
            });
        } else if let Ok(refusal) = Arc::clone(&self.refusals).try_acquire_owned() {
            let (why, accept_context) = (self.too_many(&caller), self.clone());
            self.connections.spawn(async move {
                let _refusal = refusal;
                let refused = async {
                    let (stream, dialect) = accept_context.open(stream, &mut BytesMut::new()).await?;
                    refuse(stream, dialect, why).await
                };
                let _ = tokio::time::timeout(REFUSAL_TIMEOUT, refused).await;
            });
        }
    }

    /// The error for a connection that gets no slot.
    fn too_many(&self, caller: &Caller) -> ApiError {
        let (max, whose) = if caller.is_unauthenticated() && self.unauthenticated_permits.available_permits() == 0 {
            (self.permits_max.div_ceil(UNAUTHENTICATED_ONE_IN), " of clients that need a token")
        } else {
            (self.permits_max, "")
        };
        // Name what lowered the limit, if anything did: the limit of open files, or the memory limit.
        let or = if self.permits_max < self.service.memory().connections {
            ", or raise the node's limit of open files (ulimit -Hn)"
        } else if self.permits_max < CONNECTIONS_MAX {
            ", or raise [node] memory_max"
        } else {
            ""
        };
        ApiError::Busy(format!("too many connections on this socket: it takes {max}{whose} at once; close some{or}"))
    }

    /// Takes a connection slot, within the limit for this kind of caller.
    fn take_permits(&self, caller: &Caller) -> Option<Vec<OwnedSemaphorePermit>> {
        let unauthenticated = caller.is_unauthenticated().then_some(&self.unauthenticated_permits);
        let permits = std::iter::once(&self.permits).chain(unauthenticated);
        permits.map(|permits| Arc::clone(permits).try_acquire_owned().ok()).collect()
    }

    /// Does the TLS handshake if the client speaks TLS, and reads until the dialect is known.
    async fn open(&self, stream: GracefulStream, first: &mut BytesMut) -> io::Result<(ClientStream, Dialect)> {
        let mut stream = ClientStream::accept(stream, self.tls.as_deref()).await?;
        let dialect = listen(&mut stream, first).await?;
        Ok((stream, dialect))
    }

    /// Whether this client must use TLS on this port.
    fn needs_tls(&self, caller: &Caller) -> bool {
        let Some(bound) = self.bound.filter(|_| self.tls.is_some()) else { return false };
        !caller.presence().addresses().is_some_and(|[client, _]| may_be_plain(client, bound))
    }

    /// Serves one connection, from detecting its dialect to closing it.
    async fn serve(self, stream: GracefulStream, caller: Caller, _permits: Vec<OwnedSemaphorePermit>) {
        // Until its dialect is known, a connection counts as one that is not HTTP.
        let (_counted, not_http) = (Counted::new(&self), self.not_http.token());
        let mut first = BytesMut::with_capacity(4 * 1024);
        let within = if caller.is_unauthenticated() { UNAUTHENTICATED_TIMEOUT } else { Duration::MAX };
        let Ok(Ok((mut stream, dialect))) = tokio::time::timeout(within, self.open(stream, &mut first)).await else {
            return;
        };
        if stream.is_plain() && self.needs_tls(&caller) {
            let why = ApiError::Invalid("this port takes TLS alone: connect with rediss:// or https://".to_owned());
            return drop(tokio::time::timeout(REFUSAL_TIMEOUT, refuse(stream, dialect, why)).await);
        }
        let is_resp = dialect == Dialect::Resp;
        // A Redis client waits until the starting node can serve it. An HTTP connection switches to the later of the two stop signals.
        if is_resp {
            self.stop.run_until_cancelled(self.service.warmed_up()).await;
        } else {
            stream.socket().stop_with(self.stop_http.clone());
            drop(not_http);
        }
        // RESP takes the bytes read so far as its input buffer. HTTP reads them again from the stream.
        let (input, again) = if is_resp { (first, Bytes::new()) } else { (BytesMut::new(), first.freeze()) };
        let backlog = self.replies.backlog();
        let mut guarded = Guarded::new(stream, again, Arc::clone(&backlog), READ_TIMEOUTS);
        // Serve requests until the connection ends. `has_unread`: input may be left, which must be drained before closing.
        let has_unread = if is_resp {
            match resp::serve(&mut guarded, input, caller, self.shared, backlog).await {
                resp::Ended::Killed => return,
                ended => ended == resp::Ended::Unread,
            }
        } else {
            http::serve(&mut guarded, caller, self.shared, backlog).await == http::HttpEnd::Unread
        };
        // Pending replies are sent first.
        if guarded.shutdown().await.is_ok() && has_unread {
            let _ = tokio::time::timeout(REFUSAL_TIMEOUT, linger(&mut guarded)).await;
        }
    }
}

/// Reads into `first` until it is clear which dialect the client speaks.
async fn listen(stream: &mut (impl AsyncRead + Unpin), first: &mut BytesMut) -> io::Result<Dialect> {
    // There is no timeout until the client has sent its first byte.
    if stream.read_buf(first).await? == 0 {
        return Err(io::ErrorKind::UnexpectedEof.into());
    }
    let rest = async {
        loop {
            // Both dialects ignore leading blank lines.
            let blank = first.iter().take_while(|byte| matches!(byte, b'\r' | b'\n')).count();
            first.advance(blank);
            if let Some(dialect) = dialect::tell(first) {
                return Ok(dialect);
            }
            if stream.read_buf(first).await? == 0 {
                return Ok(dialect::guess(first));
            }
        }
    };
    tokio::time::timeout(FIRST_LINE_TIMEOUT, rest).await?
}

/// Checks that the socket file is still ours. If it is not, reports that, and listens again if possible.
async fn check_socket_file(
    socket_file: &mut SocketFile,
    blocked: &watch::Sender<Option<String>>,
) -> Option<UnixListener> {
    let path = socket_file.path().display().to_string();
    if socket_file.is_ours() {
        if blocked.send_replace(None).is_some() {
            tracing::warn!(path, "the socket's file is back: clients get in again");
        }
        return None;
    }
    if blocked.borrow().is_none() {
        metrics::counter!(telemetry::SOCKET_LOST).increment(1);
        tracing::warn!(path, "the socket's file was removed or replaced, so nobody new gets in; listening anew");
    }
    let why = match socket_file.retake().await {
        Ok(Some(listener)) => {
            tracing::warn!(path, "listening anew: clients get in again");
            blocked.send_replace(None);
            return Some(listener);
        }
        Ok(None) => format!("{path}: the socket's file was replaced by that of a process that is gone"),
        Err(error) => format!("the socket's file was removed or replaced, and cannot be made anew: {error}"),
    };
    let is_news = blocked.borrow().as_ref() != Some(&why);
    if is_news {
        tracing::warn!(path, why, "nobody new gets in by the socket");
        blocked.send_replace(Some(why));
    }
    None
}

/// Keeps the count of connections.
struct Counted(Arc<Service>, Arc<Shared>);

impl Counted {
    fn new(accept_context: &AcceptContext) -> Self {
        accept_context.shared.connections.fetch_add(1, Ordering::Relaxed);
        accept_context.service.metrics.connections.increment(1.0);
        Self(Arc::clone(&accept_context.service), Arc::clone(&accept_context.shared))
    }
}

impl Drop for Counted {
    fn drop(&mut self) {
        self.1.connections.fetch_sub(1, Ordering::Relaxed);
        self.0.metrics.connections.decrement(1.0);
    }
}

/// Tells a client why it is not served, in its own dialect.
async fn refuse(mut stream: ClientStream, dialect: Dialect, why: ApiError) -> io::Result<()> {
    let answer = match dialect {
        Dialect::Resp => Bytes::from(format!("-{}\r\n", why.resp_line())),
        Dialect::Http => http::raw_answer(&why, None),
    };
    stream.write_all(&answer).await?;
    linger(&mut stream).await
}

/// Shuts down the sending side and keeps reading briefly. Closing with unread input would reset the connection before the client has read
/// the last reply.
async fn linger(stream: &mut (impl AsyncReadExt + AsyncWriteExt + Unpin)) -> io::Result<()> {
    stream.shutdown().await?;
    let (mut discarded, mut piece) = (0, [0_u8; 4 * 1024]);
    while discarded < REFUSAL_DISCARD_BYTES_MAX {
        match stream.read(&mut piece).await? {
            0 => break,
            count => discarded += count,
        }
    }
    Ok(())
}

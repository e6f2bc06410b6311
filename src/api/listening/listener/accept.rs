//! The accept loops of the Unix socket and of the TCP port.
//!
//! Each accepted connection takes one permit of the connection limit, and is served by its own task. Without a permit it gets a `BUSY`
//! error in its dialect. The loop of the Unix socket also recreates the socket file if that is removed.

use std::io;
use std::net::Shutdown;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use socket2::SockRef;
use tokio::net::{TcpListener, TcpStream, UnixListener, UnixStream};
use tokio::sync::watch;
use tokio::time::MissedTickBehavior;

use super::AcceptContext;
use crate::api::access::Peer;
use crate::api::access::caller::Caller;
use crate::api::listening::cancel::Cancellation;
use crate::api::listening::graceful_stream::GracefulStream;
use crate::api::listening::socket::SocketStream;
use crate::api::listening::socket_file::SocketFile;
use crate::telemetry;

/// How often to check that the socket file still exists.
const SOCKET_FILE_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// How long to wait before accepting again if the process has run out of file descriptors.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

impl AcceptContext {
    /// The accept loop of the Unix socket. It also checks the socket file regularly, and reports on `unreachable_reason` why clients cannot
    /// connect.
    pub(super) async fn accept_unix(
        self,
        mut socket_file: SocketFile,
        mut listener: UnixListener,
        unreachable_reason: watch::Sender<Option<String>>,
    ) {
        let mut checks = tokio::time::interval(SOCKET_FILE_CHECK_INTERVAL);
        checks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            let accepted = tokio::select! {
                biased;
                _ = checks.tick() => {
                    if let Some(new_listener) = check_socket_file(&mut socket_file, &unreachable_reason).await {
                        self.retire(std::mem::replace(&mut listener, new_listener));
                    }
                    continue;
                }
                () = self.signals.stop.cancelled() => {
                    // Remove the socket file first, so that no new client connects. Connections in the kernel's backlog may already have
                    // sent requests, so they are served.
                    socket_file.remove_if_ours();
                    self.retire(listener);
                    return;
                }
                accepted = listener.accept() => accepted,
            };
            self.admit_or_pause(accepted.map(|(stream, _)| SocketStream::Unix(stream))).await;
        }
    }

    pub(super) async fn accept_tcp(self, listener: TcpListener) {
        while let Some(accepted) = self.signals.stop.run_until_cancelled(listener.accept()).await {
            self.admit_or_pause(accepted.map(|(stream, _)| SocketStream::Tcp(stream))).await;
        }
        // Connections in the kernel's backlog may already have sent requests.
        let Ok(listener) = listener.into_std() else { return };
        for stream in listener.incoming().map_while(Result::ok).take(self.limit.max()) {
            if let Ok(stream) = stream.set_nonblocking(true).and_then(|()| TcpStream::from_std(stream)) {
                self.signals.abort.run_until_cancelled(self.admit(SocketStream::Tcp(stream))).await;
            }
        }
    }

    async fn admit_or_pause(&self, accepted: io::Result<SocketStream>) {
        match accepted {
            Ok(stream) => self.admit(stream).await,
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
        self.signals.connections.spawn(async move {
            let admitting = accept_context.admit_waiting(listener);
            if let Some(Err(error)) = accept_context.signals.abort.run_until_cancelled(admitting).await {
                tracing::warn!(%error, "cannot accept the last connections of a socket");
            }
        });
    }

    /// Accepts the connections that wait in the kernel's backlog of a listener that is about to be closed.
    async fn admit_waiting(&self, listener: UnixListener) -> io::Result<()> {
        // Ask the kernel directly: tokio also reports "none" if it has not polled yet, or if this task has used up its budget.
        let listener = listener.into_std()?;
        // Linux refuses further connections from here on, and keeps those that wait.
        let _ = SockRef::from(&listener).shutdown(Shutdown::Read);
        loop {
            let stream = match listener.accept() {
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => return Ok(()),
                accepted => accepted?.0,
            };
            stream.set_nonblocking(true)?;
            self.admit(SocketStream::Unix(UnixStream::from_std(stream)?)).await;
        }
    }

    /// Starts a task that serves the connection, or one that refuses it.
    async fn admit(&self, stream: SocketStream) {
        let peer = match &stream {
            SocketStream::Unix(unix) => unix.peer_cred().ok().map(|peer| Peer { uid: peer.uid(), gid: peer.gid() }),
            SocketStream::Tcp(_) => None,
        };
        let stream = GracefulStream::new(stream, self.signals.stop.clone());
        let caller = Caller::new(Arc::clone(&self.service), Arc::clone(&self.authorizer), peer, stream.presence());
        match self.limit.admit(&caller) {
            Ok(permit) => self.spawn_connection(|context| context.serve_connection(stream, caller, permit)),
            Err(why) => {
                let Some(place) = self.limit.begin_refusal().await else { return };
                self.spawn_connection(|context| context.refuse_connection(stream, caller, why, place));
            }
        }
    }

    fn spawn_connection<F: Future<Output = ()> + Send>(&self, serve: impl FnOnce(Self) -> F + Send + 'static) {
        let accept_context = self.clone();
        self.signals.connections.spawn(async move {
            let abort = Cancellation::new(accept_context.signals.abort.clone());
            let _ = abort.unless_cancelled(pin!(serve(accept_context))).await;
        });
    }
}

/// Checks that the socket file is still ours. If it is not, reports that, and returns a new listener if one can be bound.
async fn check_socket_file(
    socket_file: &mut SocketFile,
    unreachable_reason: &watch::Sender<Option<String>>,
) -> Option<UnixListener> {
    let path = socket_file.path().display().to_string();
    if socket_file.is_ours() {
        if unreachable_reason.send_replace(None).is_some() {
            tracing::warn!(path, "the socket's file is back: clients can connect again");
        }
        return None;
    }
    if unreachable_reason.borrow().is_none() {
        metrics::counter!(telemetry::SOCKET_LOST).increment(1);
        tracing::warn!(path, "the socket's file was removed or replaced, so new clients cannot connect; recreating it");
    }
    let why = match socket_file.rebind().await {
        Ok(Some(listener)) => {
            tracing::warn!(path, "the socket was recreated: clients can connect again");
            unreachable_reason.send_replace(None);
            return Some(listener);
        }
        Ok(None) => format!("{path}: the socket's file was replaced by that of a process that is gone"),
        Err(error) => format!("the socket's file was removed or replaced, and cannot be made anew: {error}"),
    };
    let has_changed = unreachable_reason.borrow().as_ref() != Some(&why);
    if has_changed {
        tracing::warn!(path, why, "new clients cannot connect to the socket");
        unreachable_reason.send_replace(Some(why));
    }
    None
}

//! Detects whether a connection's client is still there to read a reply.
//!
//! A client can end its connection in two ways:
//!
//! - A *half-close* shuts down only its sending side. It may go on reading.
//! - A *full close* also ends its reading.
//!
//! The server sees the end of the input in both cases. On a Unix socket, a write of zero bytes tells them apart: it sends nothing, and
//! fails with `EPIPE` only after a full close, however much input is still unread. TCP cannot tell them apart without sending data. So
//! over TCP a half-close counts as a full close, as it does in Redis.
//!
//! This file has two tests:
//!
//! - A client is *disconnected* after a full close, when no reply can reach it.
//! - A client has *hung up* after either kind of close. That is how a client in a blocking command stops waiting.

use std::io::ErrorKind;
use std::net::SocketAddr;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};
use std::time::Duration;

use socket2::SockRef;

use super::socket::Socket;
use crate::api::error::ApiError;

/// How often to check on a client whose input has ended. The runtime has no event for its disconnecting.
const CHECK_INTERVAL: Duration = Duration::from_millis(100);
/// How long a read request keeps running after a TCP client has ended its input, as `nc` does before it reads the answer.
const TCP_GRACE: Duration = Duration::from_secs(1);

/// A handle to one connection's client. It costs nothing until it is queried, and does not keep the connection open.
#[derive(Debug, Clone)]
pub(in crate::api) enum ClientProbe {
    Socket(Weak<Socket>),
    /// A client in this process, which never disconnects.
    InMemory,
}

impl ClientProbe {
    pub(in crate::api) fn of(socket: &Arc<Socket>) -> Self {
        Self::Socket(Arc::downgrade(socket))
    }

    pub(in crate::api) fn is_over_tcp(&self) -> bool {
        matches!(self, Self::Socket(socket) if socket.upgrade().is_some_and(|socket| socket.is_tcp()))
    }

    pub(in crate::api) fn is_over_tls(&self) -> bool {
        matches!(self, Self::Socket(socket) if socket.upgrade().is_some_and(|socket| socket.is_tls.load(Ordering::Relaxed)))
    }

    /// See [`Socket::addresses`].
    pub(in crate::api) fn addresses(&self) -> Option<[SocketAddr; 2]> {
        let Self::Socket(socket) = self else { return None };
        socket.upgrade()?.addresses()
    }

    /// Sends a few bytes on a connection that has been sent nothing, and is about to be closed. It does not wait.
    pub(super) fn send_last(&self, bytes: &[u8]) {
        if let Self::Socket(socket) = self
            && let Some(socket) = socket.upgrade()
        {
            // Fails only if the client has gone.
            let _ = SockRef::from(&socket).send(bytes);
        }
    }

    /// True once no answer can reach the client. One system call, from any thread.
    pub(in crate::api) fn is_disconnected(&self) -> bool {
        let Self::Socket(socket) = self else { return false };
        socket.upgrade().is_none_or(|socket| {
            (socket.is_tcp() && socket.has_client_ended_input())
                || SockRef::from(&socket).send(&[]).is_err_and(|error| error.kind() == ErrorKind::BrokenPipe)
        })
    }

    /// True after a half-close or a full close.
    pub(in crate::api) fn has_hung_up(&self) -> bool {
        self.is_disconnected()
            || matches!(self, Self::Socket(socket) if socket.upgrade().is_some_and(|socket| socket.has_client_ended_input()))
    }

    /// Waits until the client is disconnected. For the connection's own task: the socket stays open while this waits.
    pub(in crate::api) async fn disconnected(&self) {
        self.wait_until(Self::is_disconnected, TCP_GRACE).await;
    }

    /// Waits until the client has hung up.
    pub(in crate::api) async fn hung_up(&self) {
        self.wait_until(Self::has_hung_up, Duration::ZERO).await;
    }

    /// Waits for the end of the input, over TCP for `tcp_grace` more, and then until `condition` holds.
    async fn wait_until(&self, condition: fn(&Self) -> bool, tcp_grace: Duration) {
        let Self::Socket(socket) = self else { return std::future::pending().await };
        if let Some(socket) = socket.upgrade() {
            let _ = socket.input_ended().await;
            if socket.is_tcp() {
                tokio::time::sleep(tcp_grace).await;
            }
        }
        while !condition(self) {
            tokio::time::sleep(CHECK_INTERVAL).await;
        }
    }

    /// Waits for `work`, and drops it if the client disconnects. Not for writes: a write that was received in full is always executed.
    pub(in crate::api) async fn unless_disconnected<T>(&self, work: impl Future<Output = T>) -> Result<T, ApiError> {
        tokio::select! {
            biased;
            done = work => Ok(done),
            () = self.disconnected() => Err(client_disconnected()),
        }
    }
}

/// The error for a request whose client has disconnected. Only the metrics see it.
pub(in crate::api) fn client_disconnected() -> ApiError {
    ApiError::SlowClient("the client left before its answer".to_owned())
}

/// The error that ends the wait of a blocked client that has hung up.
pub(in crate::api) fn client_hung_up() -> ApiError {
    ApiError::SlowClient("the client has shut down its sending side, so it waits no more; nothing was taken".to_owned())
}

#[cfg(test)]
mod tests {
    use std::future::pending;

    use futures_util::FutureExt;
    use tokio::io::AsyncWriteExt;
    use tokio::net::UnixStream;

    use super::*;
    use crate::api::listening::socket::SocketStream;

    #[tokio::test]
    async fn a_full_close_disconnects_and_a_half_close_does_not() {
        for is_half_closed_first in [false, true] {
            let (server, mut client) = UnixStream::pair().unwrap();
            server.writable().await.unwrap();
            let writer = Arc::new(Socket::split(SocketStream::Unix(server)).1);
            let probe = ClientProbe::of(&writer);
            // Neither unread input nor a full socket is mistaken for a disconnect, or hides one.
            client.write_all(b"unread").await.unwrap();
            while writer.try_write(&[0; 4096]).is_ok() {}
            if is_half_closed_first {
                client.shutdown().await.unwrap();
            }
            tokio::task::yield_now().await;
            let mut waiting = Box::pin(probe.unless_disconnected(pending::<()>()));
            assert!(!probe.is_disconnected() && waiting.as_mut().now_or_never().is_none());
            drop(client);
            assert_eq!(tokio::time::timeout(Duration::from_secs(60), waiting).await, Ok(Err(client_disconnected())));
            drop(writer);
            assert!(probe.is_disconnected());
        }
    }
}

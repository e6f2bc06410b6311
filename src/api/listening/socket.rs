//! A client's connection, over the Unix socket or over TCP.
//!
//! In each `Either`, `Left` is the Unix socket and `Right` is TCP. The connection is split: its task owns the reading half, and the
//! `Socket` is shared, so that other code can ask whether the client is still there.

use std::io::{self, IoSlice};
use std::net::{Shutdown, SocketAddr};
use std::os::fd::{AsFd, BorrowedFd};
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll};

use futures_util::FutureExt as _;
use socket2::SockRef;
use tokio::io::{Interest, Ready};
use tokio::net::{TcpStream, UnixStream, tcp, unix};
use tokio_util::either::Either;

/// An accepted connection.
pub(in crate::api) enum SocketStream {
    Unix(UnixStream),
    Tcp(TcpStream),
}

pub(in crate::api) type ReadHalf = Either<unix::OwnedReadHalf, tcp::OwnedReadHalf>;

/// The reading half, if the connection is over TCP.
pub(super) fn tcp_reader(reader: &mut ReadHalf) -> Option<&mut tcp::OwnedReadHalf> {
    match reader {
        Either::Left(_) => None,
        Either::Right(reader) => Some(reader),
    }
}

/// A shareable handle to a connection, for everything except reading.
#[derive(Debug)]
pub(in crate::api) struct Socket {
    writer: Either<unix::OwnedWriteHalf, tcp::OwnedWriteHalf>,
    /// True if the node, not the client, has shut down the input.
    is_input_shut_by_node: AtomicBool,
    pub(in crate::api) is_tls: AtomicBool,
}

/// Calls a method that both kinds of stream have.
macro_rules! on_stream {
    ($socket:expr, $($call:tt)+) => {
        match &$socket.writer {
            Either::Left(writer) => writer.as_ref().$($call)+,
            Either::Right(writer) => writer.as_ref().$($call)+,
        }
    };
}

impl Socket {
    pub(in crate::api) fn split(stream: SocketStream) -> (ReadHalf, Self) {
        let (reader, writer) = match stream {
            SocketStream::Unix(stream) => {
                let (reader, writer) = stream.into_split();
                (Either::Left(reader), Either::Left(writer))
            }
            SocketStream::Tcp(stream) => {
                let (reader, writer) = stream.into_split();
                (Either::Right(reader), Either::Right(writer))
            }
        };
        (reader, Self { writer, is_input_shut_by_node: AtomicBool::new(false), is_tls: AtomicBool::new(false) })
    }

    pub(super) fn is_tcp(&self) -> bool {
        matches!(self.writer, Either::Right(_))
    }

    /// The client's address and the node's. `None` on a Unix socket, or if the connection has ended.
    pub(in crate::api) fn addresses(&self) -> Option<[SocketAddr; 2]> {
        let Either::Right(writer) = &self.writer else { return None };
        Some([writer.peer_addr().ok()?, writer.local_addr().ok()?])
    }

    pub(super) fn is_input_shut_by_node(&self) -> bool {
        self.is_input_shut_by_node.load(Ordering::Relaxed)
    }

    /// Shuts down the input. Data that has already arrived can still be read.
    pub(super) fn end_input(&self) {
        self.is_input_shut_by_node.store(true, Ordering::Relaxed);
        // Fails only if the client has gone.
        let _ = SockRef::from(self).shutdown(Shutdown::Read);
    }

    /// Waits until the input is shut down, however much of it is unread. On systems other than Linux, it also returns if there is
    /// unread data, so check the result with `is_read_closed`.
    pub(in crate::api) async fn input_ended(&self) -> io::Result<Ready> {
        // A wait for `PRIORITY` (urgent data) also ends when the input is closed, but not when ordinary data arrives. The socket is not
        // registered for urgent data, so only the close ends it.
        #[cfg(target_os = "linux")]
        let interest = Interest::PRIORITY;
        #[cfg(not(target_os = "linux"))]
        let interest = Interest::READABLE;
        on_stream!(self, ready(interest).await)
    }

    /// Whether the client, and not this node, has shut down the input. Does not wait.
    pub(super) fn has_client_ended_input(&self) -> bool {
        let known = tokio::task::unconstrained(self.input_ended()).now_or_never();
        matches!(known, Some(Ok(ready)) if ready.is_read_closed()) && !self.is_input_shut_by_node()
    }

    pub(super) fn poll_read_ready(&self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        on_stream!(self, poll_read_ready(context))
    }

    pub(super) fn poll_write_ready(&self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        on_stream!(self, poll_write_ready(context))
    }

    pub(super) fn try_io(&self, interest: Interest, io: impl FnOnce() -> io::Result<()>) -> io::Result<()> {
        on_stream!(self, try_io(interest, io))
    }

    pub(super) fn try_write(&self, buf: &[u8]) -> io::Result<usize> {
        on_stream!(self, try_write(buf))
    }

    pub(super) fn try_write_vectored(&self, bufs: &[IoSlice<'_>]) -> io::Result<usize> {
        on_stream!(self, try_write_vectored(bufs))
    }
}

impl AsFd for Socket {
    fn as_fd(&self) -> BorrowedFd<'_> {
        on_stream!(self, as_fd())
    }
}

//! A client's socket, wrapped so that its input ends when the node stops. This is the innermost layer of a connection, below TLS.

use std::future::Future;
use std::io::{self, IoSlice};
use std::net::Shutdown;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use socket2::SockRef;
use tokio::io::{AsyncRead, AsyncWrite, Interest, ReadBuf};
use tokio_util::sync::CancellationToken;

use super::cancel::Cancellation;
use super::presence::ClientProbe;
use super::socket::{ReadHalf, Socket, SocketStream, tcp_reader};

/// A client's connection that can be stopped without leaving the outcome of a request unknown.
///
/// If a connection is closed while a request is in transit, the client cannot know what became of it. So to stop, the receiving side is
/// shut down first. From then on the client's writes fail, so it knows for each request whether it was sent. What was already sent is still
/// read, followed by a normal end of input. Over TCP the client's writes do not fail: it finds the connection closed instead.
pub(in crate::api) struct GracefulStream {
    reader: ReadHalf,
    socket: Arc<Socket>,
    stop: Cancellation,
}

impl GracefulStream {
    pub(in crate::api) fn new(stream: SocketStream, stop: CancellationToken) -> Self {
        let (reader, socket) = Socket::split(stream);
        Self { reader, socket: Arc::new(socket), stop: Cancellation::new(stop) }
    }

    /// Replaces the token that stops the stream, unless the stream has stopped already.
    pub(super) fn stop_with(&mut self, stop: CancellationToken) {
        self.stop = Cancellation::new(stop);
    }

    pub(in crate::api) fn presence(&self) -> ClientProbe {
        ClientProbe::of(&self.socket)
    }

    pub(super) fn note_tls(&self) {
        self.socket.is_tls.store(true, std::sync::atomic::Ordering::Relaxed);
    }

    /// Call when the client has ended its input at the TLS layer. From then on the socket reports end of input too.
    pub(super) fn note_end_of_input(&self) {
        // Fails only if the client has gone.
        let _ = SockRef::from(&self.socket).shutdown(Shutdown::Read);
    }

    /// Shuts down the input once the node is stopping.
    fn poll_stop(&mut self, context: &mut Context<'_>) {
        if !self.socket.is_input_shut_by_node() && Pin::new(&mut self.stop).poll(context).is_ready() {
            self.socket.end_input();
        }
    }

    /// The next byte, which stays unread. None at the end of the input, and on the Unix socket.
    pub(super) async fn peek_tcp(&mut self) -> io::Result<Option<u8>> {
        std::future::poll_fn(|context| {
            self.poll_stop(context);
            let Some(reader) = tcp_reader(&mut self.reader) else { return Poll::Ready(Ok(None)) };
            let mut byte = [0];
            let count = ready!(reader.poll_peek(context, &mut ReadBuf::new(&mut byte)))?;
            Poll::Ready(Ok(byte.first().copied().filter(|_| count > 0)))
        })
        .await
    }

    fn poll_send(&self, context: &mut Context<'_>, send: impl Fn() -> io::Result<usize>) -> Poll<io::Result<usize>> {
        loop {
            ready!(self.socket.poll_write_ready(context))?;
            match send() {
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                sent => return Poll::Ready(sent),
            }
        }
    }
}

impl AsyncRead for GracefulStream {
    fn poll_read(mut self: Pin<&mut Self>, context: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        self.poll_stop(context);
        Pin::new(&mut self.reader).poll_read(context, buf)
    }
}

impl AsyncWrite for GracefulStream {
    fn poll_write(self: Pin<&mut Self>, context: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        self.poll_send(context, || self.socket.try_write(buf))
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bufs: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.poll_send(context, || self.socket.try_write_vectored(bufs))
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(SockRef::from(&self.socket).shutdown(Shutdown::Write))
    }
}

/// Tells whether the client has sent something that is not read yet.
pub(in crate::api) trait Incoming {
    /// Whether unread input is available. If not, the task is woken when some arrives.
    fn poll_is_sending(&mut self, context: &mut Context<'_>) -> bool;
}

impl Incoming for GracefulStream {
    fn poll_is_sending(&mut self, context: &mut Context<'_>) -> bool {
        // The runtime's readiness may be stale. If there is no data, clear the readiness and poll once more.
        for _ in 0..2 {
            if self.socket.poll_read_ready(context).is_pending() {
                return false;
            }
            // `FIONREAD` returns the number of unread bytes in the socket.
            let check_unread = || match rustix::io::ioctl_fionread(&self.socket) {
                Ok(1..) => Ok(()),
                Ok(0) => Err(io::ErrorKind::WouldBlock.into()),
                Err(error) => Err(io::Error::from(error)),
            };
            if self.socket.try_io(Interest::READABLE, check_unread).is_ok() {
                return true;
            }
        }
        // The client has ended its side: it sends nothing more.
        false
    }
}

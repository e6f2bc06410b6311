//! Wrappers around a connection's byte stream. They replay the bytes that were read to detect the dialect, buffer replies for a client that
//! is still sending, drop a client that stops reading, and close gracefully.
//!
//! `GracefulStream` is the inner one, directly on the socket: it ends the input when the node stops. `Guarded` is the outer one, above TLS
//! if there is any, and does the rest. Without its buffer, a client that sends a whole pipeline before it reads would deadlock with the
//! node.

use std::collections::VecDeque;
use std::future::Future;
use std::io::{self, IoSlice};
use std::mem::MaybeUninit;
use std::net::Shutdown;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::{Buf, Bytes, BytesMut};
use socket2::SockRef;
use tokio::io::{AsyncRead, AsyncWrite, Interest, ReadBuf};
use tokio::time::Sleep;
use tokio_util::sync::CancellationToken;

use super::cancel::Cancellation;
use super::presence::Presence;
use super::socket::{ReadHalf, Socket, SocketStream};
use crate::api::admission::backlog::{ALLOWANCE_BYTES, Backlog};

/// Buffered replies are coalesced into chunks of up to this size, so that memory is freed chunk by chunk.
const PIECE_BYTES_MAX: usize = 64 * 1024;
/// The most input that is read and discarded so that a client that keeps sending gets to read its replies.
const DISCARD_BYTES_MAX: usize = 1024 * 1024 * 1024;
/// How many bytes are discarded per read.
const DISCARD_PIECE_BYTES: usize = 8 * 1024;

/// A client's connection that can be stopped without leaving the fate of a request unknown.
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
        Self { reader, socket: Arc::new(socket), stop: Cancellation::of(stop) }
    }

    /// Replaces the token that stops the stream, unless the stream has stopped already.
    pub(super) fn stop_with(&mut self, stop: CancellationToken) {
        self.stop = Cancellation::of(stop);
    }

    pub(in crate::api) fn presence(&self) -> Presence {
        Presence::of(&self.socket)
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
        // `is_deaf`: the node has shut the input down already.
        if !self.socket.is_deaf() && Pin::new(&mut self.stop).poll(context).is_ready() {
            self.socket.end_input();
        }
    }

    /// The next byte, which stays unread. None at the end of the input, and on the Unix socket.
    pub(super) async fn peek_tcp(&mut self) -> io::Result<Option<u8>> {
        std::future::poll_fn(|context| {
            self.poll_stop(context);
            // `Right` is TCP, and `Left` the Unix socket.
            let (ReadHalf::Right(reader), mut byte) = (&mut self.reader, [0]) else { return Poll::Ready(Ok(None)) };
            let count = ready!(reader.poll_peek(context, &mut ReadBuf::new(&mut byte)))?;
            Poll::Ready(Ok(byte.into_iter().take(count).next()))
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

/// The timeouts for a client that does not read its replies.
#[derive(Debug, Clone, Copy)]
pub(in crate::api) struct ReadTimeouts {
    /// Applies while nothing else happens on the connection either.
    pub(super) silence: Duration,
    /// Applies regardless of other activity.
    pub(in crate::api) unread: Duration,
}

/// A stream that buffers replies in memory for a client that is still sending (see [`Backlog`]), and that fails once the client has read
/// nothing for too long.
///
/// While the client sends nothing, only a little is buffered, and writes wait for the client instead. So a long reply goes out at the
/// reader's pace.
pub(in crate::api) struct Guarded<S> {
    inner: S,
    /// Bytes that were read to detect the dialect. They are returned again first.
    first: Bytes,
    backlog: Arc<Backlog>,
    /// Bytes that are written but not yet sent.
    queue: VecDeque<BytesMut>,
    timeouts: ReadTimeouts,
    /// The timers of the two `timeouts`. Each is `None` while it is not running.
    silence: Option<Pin<Box<Sleep>>>,
    unread: Option<Pin<Box<Sleep>>>,
    /// The bytes read and discarded during shutdown. Reading stops at the limit, or at the end of the input.
    discarded: usize,
    is_broken: bool,
}

impl<S: AsyncRead + AsyncWrite + Incoming + Unpin> Guarded<S> {
    pub(in crate::api) fn new(inner: S, first: Bytes, backlog: Arc<Backlog>, timeouts: ReadTimeouts) -> Self {
        let queue = VecDeque::new();
        let (silence, unread) = (None, None);
        Self { inner, first, backlog, queue, timeouts, silence, unread, discarded: 0, is_broken: false }
    }

    /// Sends as much of the queue as possible. An error ends the connection. The task is woken when more can be sent.
    fn send(&mut self, context: &mut Context<'_>) -> io::Result<()> {
        if self.is_broken {
            return Err(io::ErrorKind::BrokenPipe.into());
        }
        while let Some(chunk) = self.queue.front_mut() {
            match Pin::new(&mut self.inner).poll_write(context, chunk) {
                Poll::Ready(Ok(count @ 1..)) => {
                    (self.silence, self.unread) = (None, None);
                    chunk.advance(count);
                    self.backlog.take(count);
                    if chunk.is_empty() {
                        self.queue.pop_front();
                    }
                    if self.queue.is_empty() {
                        self.queue = VecDeque::new();
                    }
                }
                Poll::Ready(ended) => return Err(self.broken(ended.err().unwrap_or(io::ErrorKind::WriteZero.into()))),
                Poll::Pending => return self.wait(context),
            }
        }
        Ok(())
    }

    /// Fails if a timeout for the client has expired. Otherwise arranges for the task to be woken when one does.
    fn wait(&mut self, context: &mut Context<'_>) -> io::Result<()> {
        let is_sending = self.inner.poll_is_sending(context);
        self.backlog.set_sending(is_sending);
        let timers = [(&mut self.silence, self.timeouts.silence), (&mut self.unread, self.timeouts.unread)];
        // Start the timers that are not running. Any progress in sending resets them.
        let is_over = timers.into_iter().any(|(timer, timeout)| {
            let timer = timer.get_or_insert_with(|| Box::pin(tokio::time::sleep(timeout)));
            timer.as_mut().poll(context).is_ready()
        });
        if !is_over {
            return Ok(());
        }
        if let Some(bound) = self.backlog.met() {
            self.backlog.count(bound);
        }
        Err(self.broken(io::ErrorKind::TimedOut.into()))
    }

    /// Marks the connection as failed, discards its queue, and returns `why`.
    fn broken(&mut self, why: io::Error) -> io::Error {
        self.is_broken = true;
        self.queue = VecDeque::new();
        self.backlog.take(self.backlog.queued());
        why
    }

    /// Whether more may be queued. That is always so below `ALLOWANCE_BYTES`, and for the final error to a client that keeps sending and
    /// never reads (`is_over`). Otherwise only while the client is still sending and no limit of the backlog is reached.
    fn has_capacity(&self) -> bool {
        let has_capacity = || self.backlog.is_sending() && self.backlog.met().is_none();
        self.backlog.is_over() || self.backlog.queued() < ALLOWANCE_BYTES || has_capacity()
    }

    /// Queues all of `bufs`, even beyond the limits. Over HTTP, the error for a client that does not read can only be the response to
    /// its next request, and hyper reads that request only once the current response has been accepted in full.
    fn put(&mut self, bufs: &[IoSlice<'_>]) -> usize {
        let mut put = 0;
        for buf in bufs.iter().filter(|buf| !buf.is_empty()) {
            put += buf.len();
            match self.queue.back_mut() {
                Some(last) if last.len() + buf.len() <= PIECE_BYTES_MAX => last.extend_from_slice(buf),
                _ => self.queue.push_back(BytesMut::from(&**buf)),
            }
        }
        self.backlog.queue(put);
        if self.backlog.is_sending() {
            // A client that still sends need not read yet.
            self.silence = None;
        }
        put
    }

    /// Writes directly, by calling `write`, if nothing is queued. If the socket is full, queues `bufs` or waits for the client.
    fn write(
        &mut self,
        context: &mut Context<'_>,
        bufs: &[IoSlice<'_>],
        write: impl FnOnce(Pin<&mut S>, &mut Context<'_>) -> Poll<io::Result<usize>>,
    ) -> Poll<io::Result<usize>> {
        self.send(context)?;
        if self.queue.is_empty() {
            let written = write(Pin::new(&mut self.inner), context);
            if written.is_ready() {
                (self.silence, self.unread) = (None, None);
                return written;
            }
        }
        self.wait(context)?;
        if !self.has_capacity() {
            return Poll::Pending;
        }
        // `put` may reset the silence timer, so `wait` runs again afterwards to restart it.
        let put = self.put(bufs);
        self.wait(context)?;
        Poll::Ready(Ok(put))
    }
}

impl<S: AsyncRead + AsyncWrite + Incoming + Unpin> AsyncRead for Guarded<S> {
    fn poll_read(mut self: Pin<&mut Self>, context: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        if !self.first.is_empty() {
            let count = self.first.len().min(buf.remaining());
            buf.put_slice(self.first.get(..count).unwrap_or_default());
            self.first.advance(count);
            return Poll::Ready(Ok(()));
        }
        self.send(context)?;
        let before = buf.filled().len();
        let read = Pin::new(&mut self.inner).poll_read(context, buf);
        if buf.filled().len() > before {
            self.silence = None;
        }
        read
    }
}

impl<S: AsyncRead + AsyncWrite + Incoming + Unpin> AsyncWrite for Guarded<S> {
    fn poll_write(mut self: Pin<&mut Self>, context: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        self.write(context, &[IoSlice::new(buf)], |inner, context| inner.poll_write(context, buf))
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bufs: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.write(context, bufs, |inner, context| inner.poll_write_vectored(context, bufs))
    }

    fn is_write_vectored(&self) -> bool {
        self.inner.is_write_vectored()
    }

    /// Sends what can be sent, and does not wait for the rest: what is queued is on its way.
    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.send(context)?;
        if self.queue.is_empty() { Pin::new(&mut self.inner).poll_flush(context) } else { Poll::Ready(Ok(())) }
    }

    /// Sends the whole queue first. The client may be in the middle of a send, and read nothing until that completes. So its input is read
    /// and discarded meanwhile.
    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        loop {
            self.send(context)?;
            if self.queue.is_empty() {
                return Pin::new(&mut self.inner).poll_shutdown(context);
            }
            if self.discarded >= DISCARD_BYTES_MAX {
                return Poll::Pending;
            }
            let mut scratch = [MaybeUninit::uninit(); DISCARD_PIECE_BYTES];
            let mut chunk = ReadBuf::uninit(&mut scratch);
            match Pin::new(&mut self.inner).poll_read(context, &mut chunk) {
                Poll::Pending => return Poll::Pending,
                Poll::Ready(Ok(())) if !chunk.filled().is_empty() => {
                    self.discarded += chunk.filled().len();
                    self.silence = None;
                }
                // There is no more to come.
                Poll::Ready(_) => self.discarded = DISCARD_BYTES_MAX,
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream};

    use super::*;
    use crate::api::admission::backlog::WaitingReplies;

    const READ_TIMEOUTS: ReadTimeouts =
        ReadTimeouts { silence: Duration::from_secs(30), unread: Duration::from_secs(600) };

    impl Incoming for DuplexStream {
        fn poll_is_sending(&mut self, _: &mut Context<'_>) -> bool {
            false
        }
    }

    /// A stream that may buffer `connection_max` bytes, and whose dialect detection has read the bytes `first`.
    fn guarded(inner: DuplexStream, connection_max: usize) -> (Guarded<DuplexStream>, Arc<Backlog>) {
        let backlog = WaitingReplies::alone(connection_max, 2 * connection_max).backlog();
        (Guarded::new(inner, Bytes::from_static(b"first"), Arc::clone(&backlog), READ_TIMEOUTS), backlog)
    }

    #[tokio::test(start_paused = true)]
    async fn a_client_that_never_reads_is_given_up_and_a_slow_one_is_not() {
        let (ours, mut theirs) = tokio::io::duplex(1024);
        let (mut guarded, backlog) = guarded(ours, 1024);
        let mut first = [0; 5];
        guarded.read_exact(&mut first).await.unwrap();
        assert_eq!(&first, b"first");

        // This client reads 1 KiB every 20 s, within the `silence` timeout of 30 s, so it is never dropped.
        let slow = tokio::spawn(async move {
            for _ in 0..512 {
                tokio::time::sleep(Duration::from_secs(20)).await;
                let mut chunk = [0; 1024];
                theirs.read_exact(&mut chunk).await.unwrap();
            }
            theirs
        });
        // Data is buffered up to the allowance. Then the writer waits.
        let chunk = vec![b'x'; ALLOWANCE_BYTES / 2];
        for _ in 0..4 {
            guarded.write_all(&chunk).await.unwrap();
            assert!(backlog.queued() <= 2 * ALLOWANCE_BYTES);
        }
        guarded.shutdown().await.unwrap();
        let _unread = slow.await.unwrap();
        assert_eq!((backlog.queued(), guarded.queue.capacity()), (0, 0));
    }

    /// If a limit is reached in the middle of an HTTP response, the client must not be cut off without an error.
    #[tokio::test]
    async fn a_reply_that_passes_the_bound_is_queued_whole() {
        let (ours, _theirs) = tokio::io::duplex(8);
        let (mut guarded, backlog) = guarded(ours, 1024);
        guarded.write_all(&[b'x'; 8]).await.unwrap();
        assert_eq!(AsyncWriteExt::write(&mut guarded, &vec![0; 3 << 20]).await.unwrap(), 3 << 20);
        assert_eq!(backlog.queued(), 3 << 20);
    }

    #[tokio::test(start_paused = true)]
    async fn nothing_is_kept_for_a_client_that_never_reads() {
        let (ours, _theirs) = tokio::io::duplex(8);
        let (mut guarded, backlog) = guarded(ours, 1024);
        guarded.write_all(&[b'x'; 2 * ALLOWANCE_BYTES]).await.unwrap();
        let error = guarded.write_all(b"more").await.unwrap_err();
        assert_eq!((error.kind(), backlog.queued()), (io::ErrorKind::TimedOut, 0));
        assert!(guarded.shutdown().await.is_err());
    }
}

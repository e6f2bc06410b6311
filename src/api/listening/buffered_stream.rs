//! A connection's bytes: what was read to tell the dialect comes first, replies wait for a client that still sends, and one
//! that stops reading is dropped.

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

/// Replies that wait are put together up to this many bytes, so that memory is given back piece by piece.
const PIECE_BYTES_MAX: usize = 64 * 1024;
/// The most bytes that are read and thrown away so that a client which sends on gets to read.
const DISCARD_BYTES_MAX: usize = 1024 * 1024 * 1024;
/// How many of them at once.
const DISCARD_PIECE_BYTES: usize = 8 * 1024;

/// A client's connection that ends without a request between two stools.
///
/// A connection closed while a request is on its way leaves its client to wonder what became of it. So once it is to
/// stop, the receiving side is shut down first: from then on the client's writes fail, so that it knows of each request
/// whether it was sent; what had been sent is still read, up to an end like that of a client which sends no more.
/// Over TCP the client's writes do not fail. It finds the connection closed instead.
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

    /// Has another token stop it, unless it has stopped already.
    pub(super) fn stop_with(&mut self, stop: CancellationToken) {
        self.stop = Cancellation::of(stop);
    }

    pub(in crate::api) fn presence(&self) -> Presence {
        Presence::of(&self.socket)
    }

    pub(super) fn note_tls(&self) {
        self.socket.is_tls.store(true, std::sync::atomic::Ordering::Relaxed);
    }

    /// The client has said within TLS that it sends no more. From now on the socket tells the same.
    pub(super) fn note_end_of_input(&self) {
        // Fails only if the client has gone.
        let _ = SockRef::from(&self.socket).shutdown(Shutdown::Read);
    }

    fn poll_stop(&mut self, context: &mut Context<'_>) {
        if !self.socket.is_deaf() && Pin::new(&mut self.stop).poll(context).is_ready() {
            self.socket.end_input();
        }
    }

    /// The next byte, which stays unread. None at the end of the input, and on the Unix socket.
    pub(super) async fn peek_tcp(&mut self) -> io::Result<Option<u8>> {
        std::future::poll_fn(|context| {
            self.poll_stop(context);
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

/// Tells whether the other side has sent something that is not read yet.
pub(in crate::api) trait Incoming {
    /// Wakes the task once it has, where it has not.
    fn poll_is_sending(&mut self, context: &mut Context<'_>) -> bool;
}

impl Incoming for GracefulStream {
    fn poll_is_sending(&mut self, context: &mut Context<'_>) -> bool {
        // What the runtime knows may be older than what is there: where nothing is, it is told, and asked once more.
        for _ in 0..2 {
            if self.socket.poll_read_ready(context).is_pending() {
                return false;
            }
            let look = || match rustix::io::ioctl_fionread(&self.socket) {
                Ok(1..) => Ok(()),
                Ok(0) => Err(io::ErrorKind::WouldBlock.into()),
                Err(error) => Err(io::Error::from(error)),
            };
            if self.socket.try_io(Interest::READABLE, look).is_ok() {
                return true;
            }
        }
        // The client has ended its side: it sends nothing more.
        false
    }
}

/// How long a client may leave its replies where they are.
#[derive(Debug, Clone, Copy)]
pub(in crate::api) struct Patience {
    /// While nothing else happens on the connection either.
    pub(super) silence: Duration,
    /// Whatever else happens.
    pub(in crate::api) unread: Duration,
}

/// A stream that takes replies into memory for a client that still sends, see [`Backlog`]; and that fails once a client has
/// read nothing for too long.
///
/// As long as the client sends nothing, only a little waits here, and writing waits for the client instead: so a long answer
/// goes out at its reader's pace.
pub(in crate::api) struct Guarded<S> {
    inner: S,
    /// Read already, to be read again first.
    first: Bytes,
    backlog: Arc<Backlog>,
    /// What is written and not sent.
    queue: VecDeque<BytesMut>,
    patience: Patience,
    silence: Option<Pin<Box<Sleep>>>,
    unread: Option<Pin<Box<Sleep>>>,
    /// Bytes read and thrown away on leaving; none are read any more once there are too many, or no more come.
    discarded: usize,
    is_broken: bool,
}

impl<S: AsyncRead + AsyncWrite + Incoming + Unpin> Guarded<S> {
    pub(in crate::api) fn new(inner: S, first: Bytes, backlog: Arc<Backlog>, patience: Patience) -> Self {
        let queue = VecDeque::new();
        let (silence, unread) = (None, None);
        Self { inner, first, backlog, queue, patience, silence, unread, discarded: 0, is_broken: false }
    }

    /// Sends of the queue what can be sent. An error is the connection's end. The task is woken when more can be sent.
    fn send(&mut self, context: &mut Context<'_>) -> io::Result<()> {
        if self.is_broken {
            return Err(io::ErrorKind::BrokenPipe.into());
        }
        while let Some(piece) = self.queue.front_mut() {
            match Pin::new(&mut self.inner).poll_write(context, piece) {
                Poll::Ready(Ok(count @ 1..)) => {
                    (self.silence, self.unread) = (None, None);
                    piece.advance(count);
                    self.backlog.take(count);
                    if piece.is_empty() {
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

    /// Fails where the client is not waited for any longer, and sees to it that the task is woken then.
    fn wait(&mut self, context: &mut Context<'_>) -> io::Result<()> {
        let is_sending = self.inner.poll_is_sending(context);
        self.backlog.set_sending(is_sending);
        let timers = [(&mut self.silence, self.patience.silence), (&mut self.unread, self.patience.unread)];
        let is_over = timers.into_iter().any(|(timer, patience)| {
            let timer = timer.get_or_insert_with(|| Box::pin(tokio::time::sleep(patience)));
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

    fn broken(&mut self, why: io::Error) -> io::Error {
        self.is_broken = true;
        self.queue = VecDeque::new();
        self.backlog.take(self.backlog.queued());
        why
    }

    /// Whether more may be queued.
    fn has_room(&self) -> bool {
        let has_room = || self.backlog.is_sending() && self.backlog.met().is_none();
        self.backlog.is_over() || self.backlog.queued() < ALLOWANCE_BYTES || has_room()
    }

    /// Queues all of it. hyper reads no request until its answer is taken, and only at a request is a stuck client told why.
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
        if !self.has_room() {
            return Poll::Pending;
        }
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

    /// Sends all of the queue first. The client may be in the middle of sending, and read nothing until it is through: so
    /// what it sends meanwhile is read and thrown away.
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
            let mut piece = ReadBuf::uninit(&mut scratch);
            match Pin::new(&mut self.inner).poll_read(context, &mut piece) {
                Poll::Pending => return Poll::Pending,
                Poll::Ready(Ok(())) if !piece.filled().is_empty() => {
                    self.discarded += piece.filled().len();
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

    const PATIENCE: Patience = Patience { silence: Duration::from_secs(30), unread: Duration::from_secs(600) };

    impl Incoming for DuplexStream {
        fn poll_is_sending(&mut self, _: &mut Context<'_>) -> bool {
            false
        }
    }

    fn guarded(inner: DuplexStream, connection_max: usize) -> (Guarded<DuplexStream>, Arc<Backlog>) {
        let backlog = WaitingReplies::alone(connection_max, 2 * connection_max).backlog();
        (Guarded::new(inner, Bytes::from_static(b"first"), Arc::clone(&backlog), PATIENCE), backlog)
    }

    #[tokio::test(start_paused = true)]
    async fn a_client_that_never_reads_is_given_up_and_a_slow_one_is_not() {
        let (ours, mut theirs) = tokio::io::duplex(1024);
        let (mut guarded, backlog) = guarded(ours, 1024);
        let mut first = [0; 5];
        guarded.read_exact(&mut first).await.unwrap();
        assert_eq!(&first, b"first");

        let slow = tokio::spawn(async move {
            for _ in 0..512 {
                tokio::time::sleep(Duration::from_secs(20)).await;
                let mut piece = [0; 1024];
                theirs.read_exact(&mut piece).await.unwrap();
            }
            theirs
        });
        // Up to its allowance it waits here, then the writer waits.
        let piece = vec![b'x'; ALLOWANCE_BYTES / 2];
        for _ in 0..4 {
            guarded.write_all(&piece).await.unwrap();
            assert!(backlog.queued() <= 2 * ALLOWANCE_BYTES);
        }
        guarded.shutdown().await.unwrap();
        let _unread = slow.await.unwrap();
        assert_eq!((backlog.queued(), guarded.queue.capacity()), (0, 0));
    }

    /// Where a bound was met within an answer of HTTP, its client was cut off without a word.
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

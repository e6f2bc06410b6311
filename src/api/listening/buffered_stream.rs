//! The outermost layer of a client's connection, above TLS if there is any. It buffers replies for a client that is still sending.
//!
//! Without that buffer, a client that sends a whole pipeline before it reads would deadlock with the node. The connection's `Backlog`
//! counts the buffered bytes, and knows their limits.
//!
//! A client counts as sending while input is left in the socket. So while the socket is full of replies, the stream reads some input ahead.
//! A client whose pipeline fits in there has finished sending, and its replies go out at its own pace.
//!
//! The stream also replays the bytes that were read to detect the dialect, and drops a client that has stopped reading.

use std::collections::VecDeque;
use std::future::Future;
use std::io::{self, IoSlice};
use std::mem::MaybeUninit;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::{Buf, Bytes, BytesMut};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::Sleep;

use super::graceful_stream::Incoming;
use crate::api::admission::backlog::{ALLOWANCE_BYTES, Backlog};
use crate::api::admission::pool::Reservation;

/// Buffered replies are coalesced into chunks of up to this size, so that memory is freed chunk by chunk.
const CHUNK_BYTES_MAX: usize = 64 * 1024;
/// The most input that is read and discarded so that a client that keeps sending gets to read its replies.
const DISCARD_BYTES_MAX: usize = 1024 * 1024 * 1024;
/// The most input that is read ahead.
const INPUT_BUFFER_BYTES_MAX: usize = 256 * 1024;
/// How many bytes are discarded, or read ahead, per read.
const READ_BYTES: usize = 8 * 1024;

/// The timeouts for a client that does not read its replies.
#[derive(Debug, Clone, Copy)]
pub(in crate::api) struct SlowClientTimeouts {
    /// For a client that sends nothing either.
    pub(super) silence: Duration,
    /// For any client, even one that keeps sending.
    pub(in crate::api) unread: Duration,
}

/// A stream that buffers replies in memory for a client that is still sending (see [`Backlog`]), and that fails once the client has read
/// nothing for too long.
///
/// While the client sends nothing, only a little is buffered, and writes wait for the client instead. So a long reply goes out at the
/// reader's pace.
pub(in crate::api) struct ReplyBufferedStream<S> {
    inner: S,
    /// Bytes that were read to detect the dialect, or were read ahead. They are returned first.
    input: VecDeque<u8>,
    /// `None` once the stream is shutting down, and nothing will read its input.
    input_memory: Option<Reservation>,
    backlog: Arc<Backlog>,
    /// Bytes that are written but not yet sent.
    queue: VecDeque<BytesMut>,
    timeouts: SlowClientTimeouts,
    /// The timers of the two `timeouts`. Each is `None` while it is not running.
    silence_timer: Option<Pin<Box<Sleep>>>,
    unread_timer: Option<Pin<Box<Sleep>>>,
    /// The bytes read and discarded during shutdown. Reading stops at the limit, or at the end of the input.
    discarded: usize,
    is_broken: bool,
    /// Sending has failed because the client has closed. What it sent before can still be read.
    is_closed: bool,
}

impl<S: AsyncRead + AsyncWrite + Incoming + Unpin> ReplyBufferedStream<S> {
    pub(in crate::api) fn new(
        inner: S,
        replay: Bytes,
        input_memory: Reservation,
        backlog: Arc<Backlog>,
        timeouts: SlowClientTimeouts,
    ) -> Self {
        let queue = VecDeque::new();
        Self {
            inner,
            input: Vec::from(replay).into(),
            input_memory: Some(input_memory),
            backlog,
            queue,
            timeouts,
            silence_timer: None,
            unread_timer: None,
            discarded: 0,
            is_broken: false,
            is_closed: false,
        }
    }

    /// Sends as much of the queue as possible. An error ends the connection. The task is woken when more can be sent.
    fn send_queued(&mut self, context: &mut Context<'_>) -> io::Result<()> {
        if self.is_broken {
            return Err(io::ErrorKind::BrokenPipe.into());
        }
        while let Some(chunk) = self.queue.front_mut() {
            match Pin::new(&mut self.inner).poll_write(context, chunk) {
                Poll::Ready(Ok(count @ 1..)) => {
                    (self.silence_timer, self.unread_timer) = (None, None);
                    chunk.advance(count);
                    self.backlog.release(count);
                    if chunk.is_empty() {
                        self.queue.pop_front();
                    }
                    if self.queue.is_empty() {
                        // Free the queue's memory.
                        self.queue = VecDeque::new();
                    }
                }
                Poll::Ready(Ok(_)) => return Err(self.fail(io::ErrorKind::WriteZero.into())),
                Poll::Ready(Err(error)) => return Err(self.fail(error)),
                Poll::Pending => return self.poll_timeouts(context),
            }
        }
        Ok(())
    }

    /// Fails if a timeout for the client has expired. Otherwise arranges for the task to be woken when one does.
    fn poll_timeouts(&mut self, context: &mut Context<'_>) -> io::Result<()> {
        let is_sending = self.read_ahead(context)?;
        self.backlog.set_sending(is_sending);
        let timers = [(&mut self.silence_timer, self.timeouts.silence), (&mut self.unread_timer, self.timeouts.unread)];
        // Start the timers that are not running. Any progress in sending resets them.
        let has_timed_out = timers.into_iter().any(|(timer, timeout)| {
            let timer = timer.get_or_insert_with(|| Box::pin(tokio::time::sleep(timeout)));
            timer.as_mut().poll(context).is_ready()
        });
        if !has_timed_out {
            return Ok(());
        }
        if let Some(limit) = self.backlog.reached_limit() {
            self.backlog.count_closed_connection(limit);
        }
        Err(self.fail(io::ErrorKind::TimedOut.into()))
    }

    /// Takes input out of the socket, as far as its limit and the memory budget allow. Returns whether some is left there.
    fn read_ahead(&mut self, context: &mut Context<'_>) -> io::Result<bool> {
        while self.inner.poll_is_sending(context) {
            let capacity = (self.input.len() + READ_BYTES).next_power_of_two().max(self.input.capacity());
            let memory = self.input_memory.as_mut().filter(|_| capacity <= INPUT_BUFFER_BYTES_MAX);
            if !memory.is_some_and(|memory| memory.resize_optional(capacity)) {
                return Ok(true);
            }
            let mut scratch = [MaybeUninit::uninit(); READ_BYTES];
            let mut chunk = ReadBuf::uninit(&mut scratch);
            if let Poll::Ready(Err(error)) = Pin::new(&mut self.inner).poll_read(context, &mut chunk) {
                return Err(self.fail(error));
            }
            if chunk.filled().is_empty() {
                return Ok(self.inner.poll_is_sending(context));
            }
            self.input.reserve_exact(capacity - self.input.len());
            self.input.extend(chunk.filled());
            self.silence_timer = None;
            // A read may be waiting for these bytes, of which the socket will not tell it now.
            context.waker().wake_by_ref();
        }
        Ok(false)
    }

    /// Moves bytes of `input` to `buf`, and frees its memory once it is empty.
    fn take_input(&mut self, buf: &mut ReadBuf<'_>) {
        let (front, _) = self.input.as_slices();
        let count = front.len().min(buf.remaining());
        buf.put_slice(front.get(..count).unwrap_or_default());
        self.input.drain(..count);
        if self.input.is_empty() {
            self.input = VecDeque::new();
            // Shrinking cannot fail.
            let _ = self.input_memory.as_mut().map(|memory| memory.resize(0));
        }
    }

    /// Marks the connection as failed, discards its queue, and returns `why`.
    fn fail(&mut self, why: io::Error) -> io::Error {
        self.is_broken = true;
        self.is_closed = is_closed_by_client(&why);
        self.queue = VecDeque::new();
        self.backlog.release(self.backlog.queued());
        why
    }

    /// Whether more bytes may be queued now.
    fn has_capacity(&self) -> bool {
        // The final error to a stuck client is queued regardless of the limits, and so is a small amount for any client.
        if self.backlog.is_abandoned() || self.backlog.queued() < ALLOWANCE_BYTES {
            return true;
        }
        self.backlog.is_sending() && self.backlog.reached_limit().is_none()
    }

    /// Queues all of `bufs`, even if that passes a limit. Returns their size.
    ///
    /// A response must not be left half accepted. The HTTP library would then never read the client's next request, and only the response
    /// to that request can carry the error that says why the connection is closed.
    fn enqueue(&mut self, bufs: &[IoSlice<'_>]) -> usize {
        let mut queued_bytes = 0;
        for buf in bufs.iter().filter(|buf| !buf.is_empty()) {
            queued_bytes += buf.len();
            match self.queue.back_mut() {
                Some(last) if last.len() + buf.len() <= CHUNK_BYTES_MAX => last.extend_from_slice(buf),
                _ => self.queue.push_back(BytesMut::from(&**buf)),
            }
        }
        self.backlog.queue(queued_bytes);
        if self.backlog.is_sending() {
            // A client that still sends need not read yet.
            self.silence_timer = None;
        }
        queued_bytes
    }

    /// Writes directly, by calling `write`, if nothing is queued. If the socket is full, queues `bufs` or waits for the client.
    fn write(
        &mut self,
        context: &mut Context<'_>,
        bufs: &[IoSlice<'_>],
        write: impl FnOnce(Pin<&mut S>, &mut Context<'_>) -> Poll<io::Result<usize>>,
    ) -> Poll<io::Result<usize>> {
        self.send_queued(context)?;
        if self.queue.is_empty() {
            let written = write(Pin::new(&mut self.inner), context);
            if written.is_ready() {
                (self.silence_timer, self.unread_timer) = (None, None);
                return written;
            }
        }
        self.poll_timeouts(context)?;
        if !self.has_capacity() {
            return Poll::Pending;
        }
        // `enqueue` may reset the silence timer, so `poll_timeouts` runs again afterwards to restart it.
        let queued_bytes = self.enqueue(bufs);
        self.poll_timeouts(context)?;
        Poll::Ready(Ok(queued_bytes))
    }
}

pub(in crate::api) fn is_closed_by_client(why: &io::Error) -> bool {
    matches!(why.kind(), io::ErrorKind::BrokenPipe | io::ErrorKind::ConnectionReset | io::ErrorKind::UnexpectedEof)
}

impl<S: AsyncRead + AsyncWrite + Incoming + Unpin> AsyncRead for ReplyBufferedStream<S> {
    fn poll_read(mut self: Pin<&mut Self>, context: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        if !self.is_closed {
            self.send_queued(context)?;
        }
        if !self.input.is_empty() {
            self.take_input(buf);
            return Poll::Ready(Ok(()));
        }
        let before = buf.filled().len();
        let read = Pin::new(&mut self.inner).poll_read(context, buf);
        if buf.filled().len() > before {
            self.silence_timer = None;
        }
        read
    }
}

impl<S: AsyncRead + AsyncWrite + Incoming + Unpin> AsyncWrite for ReplyBufferedStream<S> {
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
        self.send_queued(context)?;
        if self.queue.is_empty() { Pin::new(&mut self.inner).poll_flush(context) } else { Poll::Ready(Ok(())) }
    }

    /// Sends the whole queue first. The client may be in the middle of a send, and read nothing until that completes. So its input is read
    /// and discarded meanwhile.
    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        (self.input, self.input_memory) = (VecDeque::new(), None);
        loop {
            self.send_queued(context)?;
            if self.queue.is_empty() {
                return Pin::new(&mut self.inner).poll_shutdown(context);
            }
            if self.discarded >= DISCARD_BYTES_MAX {
                return Poll::Pending;
            }
            let mut scratch = [MaybeUninit::uninit(); READ_BYTES];
            let mut chunk = ReadBuf::uninit(&mut scratch);
            match Pin::new(&mut self.inner).poll_read(context, &mut chunk) {
                Poll::Pending => return Poll::Pending,
                Poll::Ready(Ok(())) if !chunk.filled().is_empty() => {
                    self.discarded += chunk.filled().len();
                    self.silence_timer = None;
                }
                // The input has ended or failed, so stop reading.
                Poll::Ready(_) => self.discarded = DISCARD_BYTES_MAX,
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream};
    use tokio::net::UnixStream;
    use tokio_util::sync::CancellationToken;

    use super::*;
    use crate::api::admission::backlog::WaitingReplies;
    use crate::api::admission::pool::{Pool, PoolSpec};
    use crate::api::listening::graceful_stream::GracefulStream;
    use crate::api::listening::socket::SocketStream;

    const TIMEOUTS: SlowClientTimeouts =
        SlowClientTimeouts { silence: Duration::from_secs(30), unread: Duration::from_secs(600) };

    impl Incoming for DuplexStream {
        fn poll_is_sending(&mut self, _: &mut Context<'_>) -> bool {
            false
        }
    }

    /// A stream that may buffer `connection_max` bytes, and replays the text "first".
    fn buffered(inner: DuplexStream, connection_max: usize) -> (ReplyBufferedStream<DuplexStream>, Arc<Backlog>) {
        let backlog = WaitingReplies::standalone(connection_max, 2 * connection_max).backlog();
        let memory = Pool::new(PoolSpec::new("input", usize::MAX), None).reservation();
        (ReplyBufferedStream::new(inner, Bytes::from_static(b"first"), memory, Arc::clone(&backlog), TIMEOUTS), backlog)
    }

    /// A stream whose socket is full of replies, and its client.
    async fn full_socket(pool: &Arc<Pool>) -> (ReplyBufferedStream<GracefulStream>, UnixStream) {
        let (ours, theirs) = UnixStream::pair().unwrap();
        let ours = GracefulStream::new(SocketStream::Unix(ours), CancellationToken::new());
        let backlog = WaitingReplies::standalone(usize::MAX, usize::MAX).backlog();
        let mut buffered = ReplyBufferedStream::new(ours, Bytes::new(), pool.reservation(), backlog, TIMEOUTS);
        buffered.write_all(&vec![0; 16 << 20]).await.unwrap();
        (buffered, theirs)
    }

    async fn read_ahead_to_the_limit(buffered: &mut ReplyBufferedStream<GracefulStream>) {
        while !buffered.backlog.is_sending() {
            buffered.flush().await.unwrap();
            tokio::task::yield_now().await;
        }
    }

    #[tokio::test]
    async fn input_is_read_ahead_within_its_limit_and_budget_and_keeps_its_order() {
        let (large, small) = (usize::MAX, 8 * READ_BYTES);
        for (budget, total, read_ahead) in
            [(large, large, INPUT_BUFFER_BYTES_MAX), (small, large, small / 2), (large, small, small / 2)]
        {
            let parent = Pool::new(PoolSpec::new("all", total), None);
            let pool = Pool::new(PoolSpec { allowance: READ_BYTES, ..PoolSpec::new("input", budget) }, Some(parent));
            let (mut buffered, mut theirs) = full_socket(&pool).await;
            let sent: Vec<u8> = (0..=250).cycle().take(4 * INPUT_BUFFER_BYTES_MAX).collect();
            let receive = async {
                read_ahead_to_the_limit(&mut buffered).await;
                let (taken, mut received) = (pool.taken(), vec![0; sent.len()]);
                buffered.read_exact(&mut received).await.unwrap();
                (taken, received)
            };
            let (written, (taken, received)) = tokio::join!(theirs.write_all(&sent), receive);
            assert!(written.is_ok() && received == sent);
            assert_eq!((taken, pool.taken()), (read_ahead, 0));
        }
    }

    /// A client that was given up may go on sending for minutes.
    #[tokio::test]
    async fn a_stream_that_shuts_down_keeps_no_input() {
        let pool = Pool::new(PoolSpec::new("input", usize::MAX), None);
        let (mut buffered, mut theirs) = full_socket(&pool).await;
        let sent = vec![0; 64 * INPUT_BUFFER_BYTES_MAX];
        let shut_down = async {
            read_ahead_to_the_limit(&mut buffered).await;
            buffered.shutdown().await
        };
        tokio::select! {
            _ = shut_down => panic!("its replies were not read"),
            written = theirs.write_all(&sent) => written.unwrap(),
        }
        assert_eq!(pool.taken(), 0);
    }

    #[tokio::test(start_paused = true)]
    async fn a_client_that_reads_slowly_is_not_dropped() {
        let (ours, mut theirs) = tokio::io::duplex(1024);
        let (mut buffered, backlog) = buffered(ours, 1024);
        let mut first = [0; 5];
        buffered.read_exact(&mut first).await.unwrap();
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
            buffered.write_all(&chunk).await.unwrap();
            assert!(backlog.queued() <= 2 * ALLOWANCE_BYTES);
        }
        buffered.shutdown().await.unwrap();
        let _unread = slow.await.unwrap();
        assert_eq!((backlog.queued(), buffered.queue.capacity()), (0, 0));
    }

    /// If a limit is reached in the middle of an HTTP response, the client must not be cut off without an error.
    #[tokio::test]
    async fn a_reply_that_passes_the_bound_is_queued_whole() {
        let (ours, _theirs) = tokio::io::duplex(8);
        let (mut buffered, backlog) = buffered(ours, 1024);
        buffered.write_all(&[b'x'; 8]).await.unwrap();
        assert_eq!(AsyncWriteExt::write(&mut buffered, &vec![0; 3 << 20]).await.unwrap(), 3 << 20);
        assert_eq!(backlog.queued(), 3 << 20);
    }

    #[tokio::test(start_paused = true)]
    async fn nothing_is_kept_for_a_client_that_never_reads() {
        let (ours, _theirs) = tokio::io::duplex(8);
        let (mut buffered, backlog) = buffered(ours, 1024);
        buffered.write_all(&[b'x'; 2 * ALLOWANCE_BYTES]).await.unwrap();
        let error = buffered.write_all(b"more").await.unwrap_err();
        assert_eq!((error.kind(), backlog.queued()), (io::ErrorKind::TimedOut, 0));
        assert!(buffered.shutdown().await.is_err());
    }
}

//! Moves bytes between a connection's buffers and its stream.
//!
//! One future does both directions. Two would each need a half of the stream, and those take a lock whenever they are polled.

use std::future::poll_fn;
use std::io;
use std::pin::{Pin, pin};
use std::task::{Context, Poll, ready};

use bytes::{Buf, BytesMut};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite};

use super::connection::Connection;
use super::input::ReadBuffer;
use crate::api::admission::backlog::Backlog;
use crate::api::admission::budget::copy_steps;
use crate::api::listening::buffered_stream::is_closed_by_client;

/// The most bytes that are handed to the stream before other tasks may run. The stream copies what the client does not read at once.
const WRITE_BYTES_MAX: usize = 1024 * 1024;

/// A direction, and how many bytes have gone in it.
pub(super) enum Transfer {
    Sent(io::Result<usize>),
    Received(io::Result<usize>),
}

impl Connection {
    /// Fails if the connection has to be given up.
    pub(super) fn on_transfer(&mut self, moved: Transfer) -> io::Result<()> {
        match moved {
            Transfer::Sent(Ok(bytes)) => {
                self.time_slice.spend(copy_steps(bytes));
                self.shared.statistics.output_bytes.add(bytes);
                self.shrink_output();
            }
            Transfer::Received(Ok(0)) => self.input_ended = true,
            Transfer::Received(Ok(bytes)) => {
                // The input may now hold a complete command.
                self.needs_input = false;
                self.shared.statistics.input_bytes.add(bytes);
            }
            Transfer::Sent(Err(why)) if is_closed_by_client(&why) && !self.is_client_gone => self.is_client_gone = true,
            // The stream sends before it reads, so input may remain after its first error.
            Transfer::Received(Err(why)) if is_closed_by_client(&why) => {
                self.input_ended = std::mem::replace(&mut self.is_client_gone, true);
            }
            Transfer::Sent(Err(why)) | Transfer::Received(Err(why)) => return Err(why),
        }
        Ok(())
    }
}

/// Waits until the stream has taken some of the `output`, or has added to the `input`, if that is given. Replies go first.
///
/// If there is no output, it also ends once the client has read some of the replies that are buffered in the stream. No byte is lost if
/// it is cancelled.
pub(super) async fn transfer(
    stream: &mut (impl AsyncRead + AsyncWrite + Unpin),
    output: &mut BytesMut,
    mut input: Option<&mut ReadBuffer>,
    backlog: &Backlog,
    is_client_gone: bool,
) -> Transfer {
    let (has_buffered_replies, sent_before) = (backlog.queued() > 0, backlog.sent_bytes());
    poll_fn(|context| {
        let sent = if !output.is_empty() {
            poll_send(stream, context, output, is_client_gone)
        } else if has_buffered_replies {
            poll_drain(stream, context, backlog, sent_before).map_ok(|()| 0)
        } else {
            Poll::Pending
        };
        match &mut input {
            Some(input) if sent.is_pending() => {
                pin!(stream.read_buf(input.compact())).poll(context).map(Transfer::Received)
            }
            _ => sent.map(Transfer::Sent),
        }
    })
    .await
}

/// Hands replies to the stream, and returns how many bytes.
fn poll_send(
    stream: &mut (impl AsyncWrite + Unpin),
    context: &mut Context<'_>,
    output: &mut BytesMut,
    is_client_gone: bool,
) -> Poll<io::Result<usize>> {
    if is_client_gone {
        output.clear();
        return Poll::Ready(Ok(0));
    }
    // `write_buf` is avoided because it calls `writev`, which takes a longer path through the kernel.
    let count = ready!(Pin::new(stream).poll_write(context, output.get(..WRITE_BYTES_MAX).unwrap_or(output)))?;
    output.advance(count);
    Poll::Ready(if count == 0 { Err(io::ErrorKind::WriteZero.into()) } else { Ok(count) })
}

/// Ready once the stream has sent more of its buffered replies on to the client than `sent_before`.
fn poll_drain(
    stream: &mut (impl AsyncWrite + Unpin),
    context: &mut Context<'_>,
    backlog: &Backlog,
    sent_before: u64,
) -> Poll<io::Result<()>> {
    // This stream's flush sends what it can, and is ready even if bytes remain. The socket then wakes the task once it takes more.
    ready!(Pin::new(stream).poll_flush(context))?;
    if backlog.sent_bytes() == sent_before { Poll::Pending } else { Poll::Ready(Ok(())) }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::admission::backlog::WaitingReplies;

    /// Regression test: a reply of 64 MiB was copied without yielding.
    #[tokio::test]
    async fn a_long_reply_is_handed_on_in_parts() {
        let (backlog, mut output) = (WaitingReplies::standalone(1, 1).backlog(), BytesMut::zeroed(WRITE_BYTES_MAX + 7));
        for part in [WRITE_BYTES_MAX, 7] {
            let moved = transfer(&mut tokio::io::empty(), &mut output, None, &backlog, false).await;
            assert!(matches!(moved, Transfer::Sent(Ok(bytes)) if bytes == part));
        }
    }
}

//! The I/O loop of one connection. It waits for the client and for commands in flight. It also times out a client that does not log in,
//! or does not finish sending a command.
//!
//! The *backlog* counts the replies that the client has not read yet. At its limit, no further command starts. A *time slice* bounds the
//! work that the connection does before it yields to other tasks. *Messages* are those of pub/sub, and *invalidations* tell a client to
//! drop keys from its own cache.

use std::future::poll_fn;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Poll, ready};
use std::time::Duration;

use bytes::{Buf, BytesMut};
use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use futures_util::stream::StreamExt;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::sync::OwnedSemaphorePermit;
use tokio::time::Sleep;

use super::Shared;
use super::args::Refusal;
use super::connection::{Connection, Ended};
use super::monitor_feeds::Monitoring;
use super::pubsub::Subscriptions;
use crate::api::access::caller::{Caller, UNAUTHENTICATED_TIMEOUT};
use crate::api::admission::backlog::Backlog;
use crate::api::admission::budget::copy_steps;
use crate::api::error::ApiError;
use crate::api::listening::buffered_stream::is_closed_by_client;
use crate::api::listening::cancel::Cancellation;

/// How long a client may take to send the rest of a command.
const HALF_SENT_TIMEOUT: Duration = Duration::from_secs(60);
/// The most bytes that are handed to the stream before other tasks may run. The stream copies what the client does not read at once.
const WRITE_BYTES_MAX: usize = 1024 * 1024;

/// A timer that may be off.
type OptionalTimer = Pin<Box<Option<Sleep>>>;

/// Serves one connection until either side ends it. `input` is what has already been read from it. The `unauthenticated` permit is
/// given back once the client has logged in.
pub(in crate::api) async fn serve<S: AsyncRead + AsyncWrite + Unpin>(
    stream: &mut S,
    input: BytesMut,
    caller: Caller,
    shared: Arc<Shared>,
    backlog: Arc<Backlog>,
    unauthenticated: Option<OwnedSemaphorePermit>,
) -> Ended {
    shared.sample_rates(caller.monotonic());
    shared.statistics.input_bytes.add(input.len());
    let connection = Connection::new(caller, shared, input, Arc::clone(&backlog));
    let killed = Cancellation::new(connection.client.killed().clone());
    // A kill ends the connection whatever it is waiting for, and whether or not its client reads.
    killed
        .unless_cancelled(pin!(run_loop(stream, connection, &backlog, unauthenticated)))
        .await
        .unwrap_or(Ended::Killed)
}

/// Repeats three steps until the connection is finished: do all the work that needs no waiting, set the timers, wait for one event.
async fn run_loop<S: AsyncRead + AsyncWrite + Unpin>(
    stream: &mut S,
    mut connection: Connection,
    backlog: &Arc<Backlog>,
    mut unauthenticated: Option<OwnedSemaphorePermit>,
) -> Ended {
    let (mut reader, mut writer) = tokio::io::split(stream);
    let mut partial_command_timer: OptionalTimer = Box::pin(None);
    let mut login_timer: OptionalTimer = Box::pin(None);
    // Set while the backlog is at its limit. Resolves once the client has read enough, or fails if the client is stuck.
    let mut backlog_drained: Option<BoxFuture<'static, Result<(), ApiError>>> = None;
    loop {
        let commands_before = connection.session.command_count;
        let mut has_more_work = dispatch_and_deliver(&mut connection).await;
        let begun = connection.session.command_count - commands_before;
        if begun > 0 {
            connection.count_commands(begun);
        }
        connection.update_reply_accounting();
        connection.update_client_entry(begun > 0);
        if connection.is_finished() {
            break;
        }
        if backlog_drained.is_none() && backlog.reached_limit().is_some() && !backlog.is_abandoned() {
            backlog_drained = Some(Arc::clone(backlog).wait_below_limit().boxed());
        }
        // The timer of an unauthenticated client keeps running, whatever the client sends.
        if !connection.caller.is_unauthenticated() {
            login_timer.set(None);
            drop(unauthenticated.take());
        } else if login_timer.is_none() {
            login_timer.set(Some(tokio::time::sleep(UNAUTHENTICATED_TIMEOUT)));
        }
        // Each command that has only partly arrived gets its own timeout.
        if !connection.has_partial_command() {
            partial_command_timer.set(None);
        } else if partial_command_timer.is_none() || connection.session.command_count != commands_before {
            partial_command_timer.set(Some(tokio::time::sleep(HALF_SENT_TIMEOUT)));
        }
        let (may_read, takes_invalidations) = (connection.may_read(), connection.has_space_for_invalidations());
        has_more_work |= std::mem::take(&mut connection.gathers_input);
        tokio::select! {
            biased;
            Some(finished) = connection.running.next(), if !connection.running.is_empty() => {
                connection.finish(finished);
                connection.finish_all_ready();
            }
            written = send_replies(&mut writer, &mut connection.replies.output, backlog, connection.is_client_gone),
                if !connection.replies.output.is_empty() || backlog.queued() > 0 => {
                match written {
                    Ok(bytes) => {
                        connection.time_slice.spend(copy_steps(bytes));
                        connection.shared.sample_rates(connection.caller.monotonic());
                        connection.shared.statistics.output_bytes.add(bytes);
                        connection.shrink_output();
                    }
                    Err(why) if is_closed_by_client(&why) && !connection.is_client_gone => connection.is_client_gone = true,
                    Err(_) => return connection.finish_writes().await,
                }
            }
            read = async { reader.read_buf(connection.input.compact()).await }, if may_read => match read {
                Ok(0) => connection.input_ended = true,
                Ok(bytes) => {
                    // The input may now hold a complete command.
                    connection.needs_input = false;
                    connection.shared.sample_rates(connection.caller.monotonic());
                    connection.shared.statistics.input_bytes.add(bytes);
                }
                // The stream sends before it reads, so input may remain after its first error.
                Err(why) if is_closed_by_client(&why) => {
                    connection.input_ended = std::mem::replace(&mut connection.is_client_gone, true);
                }
                Err(_) => return connection.finish_writes().await,
            },
            drained = or_never(backlog_drained.as_mut()) => {
                backlog_drained = None;
                if let Err(why) = drained {
                    connection.close_with_error(&why);
                }
            }
            () = or_never(connection.script_search.running.as_mut()) => connection.script_search.running = None,
            // Invalidations or messages have arrived. The next iteration delivers them.
            () = connection.client.invalidations.wait_pending(), if takes_invalidations => {}
            () = or_never(connection.subscriptions.as_deref_mut().map(Subscriptions::notified)) => {}
            () = or_never(connection.monitoring.as_ref().map(Monitoring::changed)) => {}
            () = or_never(login_timer.as_mut().as_pin_mut()) => {
                connection.refuse(&Refusal::new("NOAUTH no token was shown in time"));
                connection.session.is_closing = true;
                login_timer.set(None);
            }
            () = or_never(partial_command_timer.as_mut().as_pin_mut()) => {
                // Reply in case the client is still reading. The rest of the command is not waited for.
                connection.refuse(&Refusal::new("ERR the rest of the command did not arrive in time"));
                connection.input_ended = true;
                partial_command_timer.set(None);
            }
            // A time slice ended with work left, so do not wait.
            () = std::future::ready(()), if has_more_work => {}
        }
    }
    let _ = writer.flush().await;
    connection.ended()
}

/// Starts buffered commands, and writes pending messages. Each of the two gets its own time slice, so that neither starves the other.
/// Returns true if a slice has ended with work left.
async fn dispatch_and_deliver(connection: &mut Connection) -> bool {
    let mut has_more_work = false;
    for work in [Connection::dispatch, Connection::deliver] {
        work(connection);
        has_more_work |= connection.time_slice.is_overdrawn();
        // Charges nothing more, and yields if the slice is used up.
        connection.time_slice.spend_and_yield(0).await;
    }
    // After a change of subscriptions, or a publish that met congestion, the peers have to catch up before the client gets its reply.
    if std::mem::take(&mut connection.waits_for_peers) {
        Box::pin(connection.caller.messages().flush()).await;
        Box::pin(connection.caller.service().prefixes_followed()).await;
    }
    // Likewise, a replica has to know what a client tracks in a remote shard, and a subscription begins after earlier writes.
    if !connection.change_waits.is_empty() {
        futures_util::future::join_all(std::mem::take(&mut connection.change_waits)).await;
        has_more_work = true;
    }
    has_more_work
}

/// Hands replies to the stream, and returns how many bytes. If there are no replies, waits until the client has read some of those that
/// are buffered in the stream.
async fn send_replies(
    writer: &mut (impl AsyncWrite + Unpin),
    output: &mut BytesMut,
    backlog: &Backlog,
    is_client_gone: bool,
) -> std::io::Result<usize> {
    if output.is_empty() {
        return wait_for_drain(writer, backlog).await.map(|()| 0);
    }
    if is_client_gone {
        output.clear();
        return Ok(0);
    }
    // `write_buf` is avoided because it calls `writev`, which takes a longer path through the kernel.
    let count = writer.write(output.get(..WRITE_BYTES_MAX).unwrap_or(output)).await?;
    output.advance(count);
    if count == 0 { Err(std::io::ErrorKind::WriteZero.into()) } else { Ok(count) }
}

/// Waits until the stream has sent some of its buffered replies on to the client.
async fn wait_for_drain(writer: &mut (impl AsyncWrite + Unpin), backlog: &Backlog) -> std::io::Result<()> {
    let sent_before = backlog.sent_bytes();
    poll_fn(|context| {
        // This stream's flush sends what it can, and is ready even if bytes remain. The socket then wakes the task once it takes more.
        ready!(Pin::new(&mut *writer).poll_flush(context))?;
        if backlog.sent_bytes() == sent_before { Poll::Pending } else { Poll::Ready(Ok(())) }
    })
    .await
}

/// Waits for the event, or for ever if there is none.
async fn or_never<F: Future>(event: Option<F>) -> F::Output {
    match event {
        Some(event) => event.await,
        None => std::future::pending().await,
    }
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
            assert_eq!(send_replies(&mut Vec::new(), &mut output, &backlog, false).await.unwrap(), part);
        }
    }
}

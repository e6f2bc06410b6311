//! The I/O loop of one connection. It waits for the client and for commands in flight. It also times out a client that does not log in,
//! or does not finish sending a command.
//!
//! The *backlog* counts the replies that the client has not read yet. At its limit, no further command starts. A *time slice* bounds the
//! work that the connection does before it yields to other tasks. *Messages* are those of pub/sub, and *invalidations* tell a client to
//! drop keys from its own cache.

use std::pin::{Pin, pin};
use std::sync::Arc;
use std::time::Duration;

use bytes::BytesMut;
use futures_util::FutureExt;
use futures_util::future::{BoxFuture, poll_immediate};
use futures_util::stream::StreamExt;
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt};
use tokio::sync::OwnedSemaphorePermit;
use tokio::time::Sleep;

use super::Shared;
use super::args::Refusal;
use super::connection::{Connection, Ended};
use super::monitor_feeds::Monitoring;
use super::pubsub::Subscriptions;
use super::transfer::transfer;
use crate::api::access::caller::{Caller, UNAUTHENTICATED_TIMEOUT};
use crate::api::admission::backlog::Backlog;
use crate::api::error::ApiError;
use crate::api::listening::cancel::Cancellation;

/// How long a client may take to send the rest of a command.
const HALF_SENT_TIMEOUT: Duration = Duration::from_secs(60);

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

/// Runs until the connection is finished. Each iteration does all the work that needs no waiting, sets the timers, and waits for one event.
async fn run_loop<S: AsyncRead + AsyncWrite + Unpin>(
    stream: &mut S,
    mut connection: Connection,
    backlog: &Arc<Backlog>,
    mut unauthenticated: Option<OwnedSemaphorePermit>,
) -> Ended {
    let mut partial_command_timer: OptionalTimer = Box::pin(None);
    let mut login_timer: OptionalTimer = Box::pin(None);
    // Set while the backlog is at its limit. Resolves once the client has read enough, or fails if the client is stuck.
    let mut backlog_drained: Option<BoxFuture<'static, Result<(), ApiError>>> = None;
    let mut last_transfer = None;
    loop {
        connection.begin_iteration();
        if last_transfer.take().is_some_and(|moved| connection.on_transfer(moved).is_err()) {
            return connection.finish_writes().await;
        }
        let was_backlog_full = connection.check_backlog();
        let commands_before = connection.session.command_count;
        let mut has_more_work = dispatch_and_deliver(&mut connection).await;
        // Its replies would acknowledge messages that may be lost. So the connection ends without them, as one to a lost Redis does.
        if let Some(after) = connection.published_after.take()
            && !Box::pin(connection.caller.messages().confirm_published(after)).await
        {
            return connection.finish_writes().await;
        }
        let begun = connection.session.command_count - commands_before;
        if begun > 0 {
            connection.count_commands(begun);
        }
        connection.update_client_entry(begun > 0);
        // The timer of an unauthenticated client keeps running, whatever the client sends.
        if !connection.caller.is_unauthenticated() {
            login_timer.set(None);
            drop(unauthenticated.take());
        } else if login_timer.is_none() {
            login_timer.set(Some(tokio::time::sleep(UNAUTHENTICATED_TIMEOUT)));
        }
        // A client may act on a reply at once, so other connections have to see all of the above first.
        if connection.has_only_replies_left() {
            let send = transfer(stream, &mut connection.replies.output, None, backlog, connection.is_client_gone);
            if poll_immediate(send).await.is_some_and(|moved| connection.on_transfer(moved).is_err()) {
                return connection.finish_writes().await;
            }
            let has_begun = false;
            connection.update_client_entry(has_begun);
        }
        connection.update_reply_accounting();
        if connection.is_finished() {
            break;
        }
        // A limit that has paused this iteration's work may have ended since. The wait then ends at once, and the work goes on.
        if backlog_drained.is_none() && (was_backlog_full || connection.is_backlog_full) && !backlog.is_abandoned() {
            backlog_drained = Some(Arc::clone(backlog).wait_below_limit().boxed());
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
            moved = transfer(
                stream,
                &mut connection.replies.output,
                may_read.then_some(&mut connection.input),
                backlog,
                connection.is_client_gone,
            ) => last_transfer = Some(moved),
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
    let _ = stream.flush().await;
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
        connection.check_event_sources();
    }
    // Likewise, a replica has to know what a client tracks in a remote shard, and a subscription begins after earlier writes.
    if !connection.change_waits.is_empty() {
        futures_util::future::join_all(std::mem::take(&mut connection.change_waits)).await;
        has_more_work = true;
    }
    has_more_work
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
    use std::cell::Cell;
    use std::io;
    use std::path::Path;
    use std::task::{Context, Poll};

    use tokio::io::{AsyncReadExt, DuplexStream, ReadBuf};

    use super::*;
    use crate::admin::tests::Observed;
    use crate::api::access::authorizer::Authorizer;
    use crate::api::admission::backlog::{ALLOWANCE_BYTES, WaitingReplies};
    use crate::api::admission::budget::{SLICE_STEPS, copy_steps};
    use crate::api::error::Written;
    use crate::api::listening::presence::ClientProbe;
    use crate::api::metrics::Class;
    use crate::api::resp::connection::OUTPUT_BYTES_MAX;
    use crate::api::resp::order::Order;
    use crate::api::{INPUT_BYTES_MAX, Service, ServiceConfig};
    use crate::clock::{Clock, Now};
    use crate::memory::MemoryBounds;
    use crate::store::{Store, StoreConfig};

    const TIMEOUT: Duration = Duration::from_secs(10);

    thread_local! {
        /// How often this thread has read a `CountingClock`. The store's threads read it too, whenever they happen to start.
        static CLOCK_READINGS: Cell<usize> = const { Cell::new(0) };
    }

    /// A clock that stands still, and counts how often it is read.
    #[derive(Debug)]
    struct CountingClock;

    impl Clock for CountingClock {
        fn now(&self) -> Now {
            CLOCK_READINGS.set(CLOCK_READINGS.get() + 1);
            Now { wall: 0, monotonic: Duration::ZERO }
        }
    }

    /// A client that sends its next command in the very moment in which it gets a reply.
    struct InstantClient {
        next_command: &'static [u8],
        replies: Vec<u8>,
    }

    impl AsyncRead for InstantClient {
        fn poll_read(mut self: Pin<&mut Self>, context: &mut Context, into: &mut ReadBuf) -> Poll<io::Result<()>> {
            if self.replies.is_empty() {
                Poll::Pending
            } else {
                Pin::new(&mut self.next_command).poll_read(context, into)
            }
        }
    }

    impl AsyncWrite for InstantClient {
        fn poll_write(mut self: Pin<&mut Self>, context: &mut Context, bytes: &[u8]) -> Poll<io::Result<usize>> {
            Pin::new(&mut self.replies).poll_write(context, bytes)
        }

        fn poll_flush(self: Pin<&mut Self>, _: &mut Context) -> Poll<io::Result<()>> {
            Poll::Ready(Ok(()))
        }

        fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context) -> Poll<io::Result<()>> {
            Poll::Ready(Ok(()))
        }
    }

    /// A connection to a node without peers.
    fn new_connection(directory: &Path, backlog: &Arc<Backlog>) -> Connection {
        let store =
            Store::without_evictor(StoreConfig::at(directory), Arc::new(CountingClock), MemoryBounds::UNLIMITED)
                .unwrap();
        let config = ServiceConfig {
            key_bytes_max: 1024,
            value_bytes_max: OUTPUT_BYTES_MAX,
            input_bytes_max: INPUT_BYTES_MAX,
            timeout_default: TIMEOUT,
            timeout_max: TIMEOUT,
            max_skew: TIMEOUT,
        };
        let service = Service::new(config, store, Arc::new(Observed(Ok(()).into())), None);
        let shared = Shared::new(directory, 1, &service);
        let caller = Caller::new(service, Authorizer::open(), None, ClientProbe::InMemory);
        Connection::new(caller, shared, BytesMut::new(), Arc::clone(backlog))
    }

    /// A client of such a node. The stream between them holds as many bytes as make a connection pause.
    fn connect(directory: &Path, backlog: Arc<Backlog>) -> DuplexStream {
        let connection = new_connection(directory, &backlog);
        let (client, mut stream) = tokio::io::duplex(OUTPUT_BYTES_MAX);
        tokio::spawn(async move { run_loop(&mut stream, connection, &backlog, None).await });
        client
    }

    async fn expect(client: &mut DuplexStream, reply: &str) {
        let mut read = vec![0; reply.len()];
        tokio::time::timeout(TIMEOUT, client.read_exact(&mut read)).await.expect("no reply has come").unwrap();
        assert!(read == reply.as_bytes());
    }

    /// The paused clock advances only once every task waits.
    async fn until_idle() {
        tokio::time::sleep(Duration::from_millis(1)).await;
    }

    /// Regression test: it took two iterations, and read the clock four times.
    #[tokio::test(start_paused = true)]
    async fn a_command_that_is_answered_at_once_takes_one_iteration() {
        let directory = tempfile::tempdir().unwrap();
        let backlog = WaitingReplies::standalone(usize::MAX, usize::MAX).backlog();
        let mut client = connect(directory.path(), backlog);
        until_idle().await;
        let before = CLOCK_READINGS.get();
        for _ in 0..100 {
            client.write_all(b"PING\r\n").await.unwrap();
            expect(&mut client, "+PONG\r\n").await;
        }
        assert_eq!(CLOCK_READINGS.get() - before, 100);
    }

    /// Regression test: it paused at a limit that had ended when it chose what to wait for, so nothing ended the pause.
    #[tokio::test(start_paused = true)]
    async fn a_connection_goes_on_after_its_replies_while_others_have_used_up_the_limit() {
        let (directory, limit) = (tempfile::tempdir().unwrap(), 8 * OUTPUT_BYTES_MAX);
        let replies = WaitingReplies::standalone(limit, limit);
        let mut client = connect(directory.path(), replies.backlog());
        // One such reply fills the stream, and the next makes the connection pause.
        let length = OUTPUT_BYTES_MAX - "$1234567\r\n\r\n".len();
        let text = format!("${length}\r\n{}\r\n", "x".repeat(length));
        let echo = format!("*2\r\n$4\r\nECHO\r\n{text}");
        client.write_all(format!("{echo}{echo}PING\r\n").as_bytes()).await.unwrap();
        until_idle().await;
        let other = replies.backlog();
        other.hold(limit);
        expect(&mut client, &format!("{text}{text}+PONG\r\n")).await;
    }

    /// The limit is reached when the iteration begins, and has ended when the connection chooses what to wait for.
    #[tokio::test(start_paused = true)]
    async fn a_connection_goes_on_if_others_have_ended_the_limit_while_it_yielded() {
        let (directory, limit) = (tempfile::tempdir().unwrap(), 8 * ALLOWANCE_BYTES);
        let replies = WaitingReplies::standalone(limit, limit);
        let (backlog, other) = (replies.backlog(), replies.backlog());
        backlog.queue(ALLOWANCE_BYTES);
        other.hold(limit);
        let mut connection = new_connection(directory.path(), &backlog);
        // The first iteration yields.
        connection.time_slice.spend(SLICE_STEPS);
        let (mut client, mut stream) = tokio::io::duplex(OUTPUT_BYTES_MAX);
        client.write_all(b"PING\r\n").await.unwrap();
        let mut serving = Box::pin(async move { run_loop(&mut stream, connection, &backlog, None).await });
        assert_eq!(poll_immediate(&mut serving).await, None);
        drop(other);
        tokio::spawn(serving);
        expect(&mut client, "+PONG\r\n").await;
    }

    /// An unknown outcome refuses the later writes of its pipeline. A command that follows the reply is no part of that pipeline.
    #[tokio::test]
    async fn a_retry_is_not_refused_although_the_failed_write_has_overdrawn_the_time_slice() {
        let directory = tempfile::tempdir().unwrap();
        let backlog = WaitingReplies::standalone(usize::MAX, usize::MAX).backlog();
        let mut connection = new_connection(directory.path(), &backlog);
        // It waits for input, while a write is in flight whose bytes take two slices to copy.
        connection.dispatch();
        let (bytes, timeout) = (16 * SLICE_STEPS, ApiError::from_store(crate::store::Error::Timeout, Written::Unknown));
        assert_eq!(copy_steps(bytes), 2 * SLICE_STEPS);
        connection.start(Order::Exclusive, Class::Write, bytes, std::future::ready(Err(timeout)));
        let mut client = InstantClient { next_command: b"SET k v\r\n", replies: Vec::new() };
        run_loop(&mut client, connection, &backlog, None).await;
        let replies = String::from_utf8(client.replies).unwrap();
        assert!(replies.starts_with("-TIMEOUT") && replies.ends_with("\r\n+OK\r\n"), "{replies}");
    }
}

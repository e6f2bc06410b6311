//! The state of one RESP connection, which runs its commands concurrently if they allow it, and replies in order.
//!
//! A command is either answered at once, or becomes a future in `running`. If it has to wait for earlier commands (see `Order`), it becomes
//! the `waiting_request`, and nothing after it is parsed. Nothing starts while too much is in flight or unread (`must_pause_commands`).
//!
//! [`Connection::dispatch`] starts commands and never waits. The rest of the connection's work is in other files:
//!
//! - `serve.rs` waits for input, output and timers, and `transfer.rs` moves the bytes.
//! - `next_request.rs` parses the input.
//! - `way.rs` decides when and how a request starts, and `dispatch.rs` starts it.
//! - `running.rs` starts asynchronous commands, and collects their replies.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::BytesMut;
use futures_util::future::BoxFuture;
use futures_util::stream::FuturesUnordered;
use outrigger_log::IsUnwanted;

use super::Shared;
use super::admission::MultiAndLogin;
use super::args::Refusal;
use super::blocking::is_plain_pop;
use super::clients::{Activity, Client};
use super::context::{CommandResponse, Context};
use super::inline::OwnedArgs;
use super::input::ReadBuffer;
use super::monitor_feeds::Monitoring;
use super::order::{Order, OrderState};
use super::parse::{ARGS_MANY, Parser};
use super::pubsub::Subscriptions;
use super::replies::Replies;
use super::reply::Reply;
use super::request::Request;
use super::script_search::ScriptSearch;
use super::session::Session;
use super::slow_log::CommandPrefix;
use super::spans;
use super::statistics::CommandCounters;
use super::taking;
use super::watched::SharedWatched;
use crate::api::access::caller::Caller;
use crate::api::admission::backlog::Backlog;
use crate::api::admission::budget::TimeSlice;
use crate::api::admission::connection_in_flight::{CommandCost, ConnectionInFlight};
use crate::api::admission::pool::Reservation;
use crate::api::error::ApiError;
use crate::api::execution::command::Address;
use crate::api::execution::element_sizes::element_bytes_max;
use crate::api::execution::executor::{CountGuard, Sequence};
use crate::api::execution::remote::follower::PollWait;
use crate::api::messages::GapWatch;
use crate::api::messages::TopicKind;
use crate::api::metrics::{Class, DialectMetrics};
use crate::timers::OUTAGE_WAIT;
use crate::traces::TraceSpan;

/// No further command starts while this many bytes of replies wait for an earlier reply, or to be handed to the stream.
pub(super) const OUTPUT_BYTES_MAX: usize = 1024 * 1024;
/// An idle connection keeps no larger buffer for replies.
const IDLE_BUFFER_BYTES_MAX: usize = 256 * 1024;
/// The most bytes of one command's arguments together, unless the limit on values calls for more.
pub(super) const COMMAND_BYTES_MAX: usize = 64 * 1024 * 1024;
/// A command of this size takes milliseconds to parse, so another thread serves the other connections meanwhile.
const LARGE_COMMAND_BYTES: usize = 4 * 1024 * 1024;

/// The result of an asynchronous command that has finished.
pub(super) struct FinishedCommand {
    /// The position of its reply in the order of replies.
    pub(super) reply_index: u64,
    pub(super) order: Order,
    pub(super) cost: CommandCost,
    pub(super) class: Class,
    pub(super) started: Duration,
    pub(super) name: &'static str,
    pub(super) slow_log_args: CommandPrefix,
    pub(super) response: CommandResponse,
    /// It has failed, and may take effect all the same.
    pub(super) is_unknown: bool,
}

/// Why the connection ended.
#[derive(Debug, PartialEq, Eq)]
pub(in crate::api) enum Ended {
    /// Both sides are done, or the client is gone.
    Done,
    /// The input was not RESP, or the client sent too much without reading its replies. Unread input may remain.
    Aborted,
    /// Another connection killed this one with `CLIENT KILL`.
    Killed,
}

pub(super) struct Connection {
    // ---- The client and its settings ----
    pub(super) caller: Caller,
    pub(super) shared: Arc<Shared>,
    /// This connection's entry in the node's table of clients, which `CLIENT LIST` shows.
    pub(super) client: Arc<Client>,
    pub(super) session: Session,
    pub(super) value_bytes_max: usize,

    // ---- Input ----
    pub(super) parser: Parser,
    pub(super) input: ReadBuffer,
    /// The input holds no further complete command.
    pub(super) needs_input: bool,
    /// The client will send no more, or the connection has stopped reading.
    pub(super) input_ended: bool,
    /// The input broke the protocol, so nothing more of it is parsed.
    pub(super) has_protocol_error: bool,
    /// Input is read although no command can start, to notice if a TCP client leaves during its blocking pop. Cleared if memory is short.
    pub(super) reads_ahead: bool,
    /// A command is held back for one more read.
    pub(super) gathers_input: bool,
    /// The last reservation for the input was refused.
    pub(super) lacks_input_memory: bool,
    /// Why the command being read is discarded, if the reason is not its size.
    pub(super) discard_reason: Option<ApiError>,

    // ---- Output ----
    pub(super) replies: Replies,
    /// The client has closed. What it has sent is still carried out, and the replies are dropped.
    pub(super) is_client_gone: bool,
    /// Counts the bytes of replies that the client has not read yet, against a limit.
    pub(super) backlog: Arc<Backlog>,
    /// What `check_backlog` has last found. Other connections affect that limit, so two readings of it may differ.
    pub(super) is_backlog_full: bool,

    // ---- Commands in flight, and their order ----
    pub(super) running: FuturesUnordered<BoxFuture<'static, FinishedCommand>>,
    /// Counts the commands in `running` and their sizes, against the limits of the connection and of its org.
    pub(super) in_flight: ConnectionInFlight,
    pub(super) order: OrderState,
    pub(super) sequence: Sequence,

    // ---- CPU time and memory ----
    /// When the current iteration of the connection's loop began.
    iteration_began: Duration,
    /// Counts the work done since the connection last yielded to other tasks.
    pub(super) time_slice: TimeSlice,
    /// The memory that is reserved for `input` and the commands in flight.
    pub(super) input_memory: Reservation,
    /// The memory that is reserved for the largest reply, until the client has read all replies.
    pub(super) reply_memory: Option<Reservation>,
    /// The reservations of the replies that arrived while the client was not reading. They bound the cost of a wrong estimate.
    pub(super) unread_reservations: Vec<Reservation>,

    // ---- What earlier commands have set up ----
    pub(super) subscriptions: Option<Box<Subscriptions>>,
    pub(super) monitoring: Option<Monitoring>,
    /// The connection has to wait until the peers have processed what it has subscribed to or published.
    pub(super) waits_for_peers: bool,
    /// No reply is sent until the voters have confirmed this node's messages after this number.
    pub(super) published_after: Option<u64>,
    /// A command has waited for the voters. Until this changes, the outage is the same, and later commands do not wait.
    pub(super) awaited_gap: Option<GapWatch>,
    /// The connection has to wait until replicas follow what it tracks in remote shards, until the feed has caught up, or until
    /// pops have left their homes.
    pub(super) change_waits: Vec<PollWait>,
    /// The number of the last command that has waited for that.
    pub(super) followed_command: u64,
    /// Queues the commands after `MULTI`, and refuses commands after a failed login.
    pub(super) multi_and_login: MultiAndLogin,
    /// The keys of `WATCH`, with their versions.
    pub(super) watched: SharedWatched,
    /// Counts the connection as a worker (a job queue consumer, see `workers.rs`), from its first blocking pop on.
    pub(super) worker: Option<CountGuard>,
    /// Why a command was refused with `LOADING`. So is the rest of its pipeline, because clients resend the whole pipeline.
    pub(super) loading: Option<&'static str>,
    /// A command's outcome is unknown. The writes in the rest of its pipeline are refused, because they could overtake it.
    pub(super) is_after_unknown: bool,

    // ---- The command that was read last ----
    last_command_at: Duration,
    /// The parsed command and its size in the input, while it has to wait for earlier commands.
    pub(super) waiting_request: Option<(Request, usize)>,
    pub(super) script_search: ScriptSearch,
    /// The command's trace span, until the command is answered or its future takes the span over.
    pub(super) span: Option<TraceSpan>,
    /// The command's arguments, if it may have to be forwarded to another node.
    pub(super) raw_args: Option<Arc<OwnedArgs>>,
    /// The command's first arguments, in case it turns out to be slow.
    pub(super) slow_log_args: CommandPrefix,
}

/// Whether a command could be started.
pub(super) enum StartResult {
    Started,
    /// The command has to wait for others, and is the first to start once they have ended.
    Deferred(Request),
}

impl Connection {
    pub(super) fn new(caller: Caller, shared: Arc<Shared>, input: BytesMut, backlog: Arc<Backlog>) -> Self {
        let config = caller.config();
        let (key_bytes_max, value_bytes_max) = (config.key_bytes_max, config.value_bytes_max);
        let bulk_bytes_max = element_bytes_max(value_bytes_max).max(key_bytes_max);
        let parser = Parser::new(bulk_bytes_max, COMMAND_BYTES_MAX.max(2 * bulk_bytes_max));
        let now = caller.monotonic();
        let client = shared.clients.register(now, caller.client_probe().addresses());
        let input_memory = caller.input_reservation();
        Self {
            caller,
            in_flight: ConnectionInFlight::new(&shared.pipeline_limit),
            sequence: Sequence::new(&shared.executor, client.session().id),
            shared,
            session: client.session(),
            client,
            iteration_began: now,
            last_command_at: now,
            value_bytes_max,
            parser,
            input: ReadBuffer::new(input.into()),
            time_slice: TimeSlice::default(),
            replies: Replies::default(),
            backlog,
            is_backlog_full: false,
            running: FuturesUnordered::new(),
            input_memory,
            reply_memory: None,
            discard_reason: None,
            order: OrderState::default(),
            unread_reservations: Vec::new(),
            is_after_unknown: false,
            is_client_gone: false,
            subscriptions: None,
            monitoring: None,
            waits_for_peers: false,
            published_after: None,
            awaited_gap: None,
            change_waits: Vec::new(),
            followed_command: 0,
            multi_and_login: MultiAndLogin::default(),
            watched: SharedWatched::default(),
            reads_ahead: false,
            gathers_input: false,
            lacks_input_memory: false,
            worker: None,
            loading: None,
            waiting_request: None,
            script_search: ScriptSearch::default(),
            needs_input: false,
            input_ended: false,
            has_protocol_error: false,
            span: None,
            raw_args: None,
            slow_log_args: CommandPrefix::default(),
        }
    }

    pub(super) fn metrics(&self) -> &DialectMetrics {
        &self.caller.metrics().resp
    }

    /// Reads the clock, once for all the statistics of an iteration of the connection's loop.
    pub(super) fn begin_iteration(&mut self) {
        self.iteration_began = self.caller.monotonic();
        self.shared.sample_rates(self.iteration_began);
    }

    pub(super) fn count_commands(&self, count: u64) {
        self.metrics().requests.increment(count);
        self.shared.commands.fetch_add(count, Ordering::Relaxed);
    }

    /// Updates this connection's entry in the table of clients. If a command `has_begun`, the connection's idle time starts over.
    pub(super) fn update_client_entry(&mut self, has_begun: bool) {
        if has_begun {
            self.last_command_at = self.iteration_began;
        }
        let count = |kind| self.subscriptions.as_ref().map_or(0, |subscriptions| subscriptions.count(kind));
        let (held_replies, held_bytes) = self.replies.held();
        let activity = Activity {
            last: self.last_command_at,
            channels: count(TopicKind::Channel),
            patterns: count(TopicKind::Pattern),
            shard_channels: count(TopicKind::ShardChannel),
            is_in_multi: self.multi_and_login.is_in_multi(),
            input_bytes: self.input.len(),
            input_bytes_free: self.input.capacity() - self.input.len(),
            in_flight_bytes: self.in_flight.input_bytes,
            output_bytes: self.replies.output.len(),
            queued_replies: held_replies,
            queued_bytes: held_bytes,
        };
        self.client.update_activity(self.session.last_command, activity);
    }

    /// True if no more commands will be answered, and all replies have been handed to the stream.
    pub(super) fn is_finished(&self) -> bool {
        let is_input_done =
            self.session.is_closing || self.has_protocol_error || (self.input_ended && self.needs_input);
        is_input_done && self.waiting_request.is_none() && self.running.is_empty() && self.replies.output.is_empty()
    }

    /// True if a few replies are all that is left to do. Sending them lets no other work go on, so no further iteration has to follow it.
    pub(super) fn has_only_replies_left(&self) -> bool {
        let has_commands = !self.needs_input || self.waiting_request.is_some() || !self.running.is_empty();
        let may_have_messages = self.subscriptions.is_some() || self.monitoring.is_some();
        !has_commands && !may_have_messages && !self.must_pause_replies()
    }

    /// True if no further command may start for now.
    pub(super) fn must_pause_commands(&self) -> bool {
        self.in_flight.is_full(|| self.caller.is_congested(&self.session.keyspace.shard.org))
            || self.must_pause_replies()
    }

    /// True if no more replies should be produced for now: too many wait for the client, or the time slice is used up.
    pub(super) fn must_pause_replies(&self) -> bool {
        self.replies.bytes() >= OUTPUT_BYTES_MAX || self.time_slice.is_overdrawn() || self.is_backlog_full
    }

    /// Notes and returns whether the backlog is at its limit.
    pub(super) fn check_backlog(&mut self) -> bool {
        self.is_backlog_full = self.backlog.reached_limit().is_some();
        self.is_backlog_full
    }

    /// Counts the buffered replies in the backlog, and releases the memory that was reserved for replies which the client has read.
    pub(super) fn update_reply_accounting(&mut self) {
        let is_all_sent = || self.replies.bytes() + self.backlog.queued() == 0;
        self.reply_memory.take_if(|_| is_all_sent());
        self.backlog.hold(self.replies.bytes());
        self.check_backlog();
        // The replies of the sequence keep their own reservations only while the output is paused.
        if !self.unread_reservations.is_empty() && !self.must_pause_replies() {
            self.unread_reservations.clear();
        }
    }

    /// Why the connection ended. Valid once it is finished.
    pub(super) fn ended(&self) -> Ended {
        if self.has_protocol_error || self.backlog.is_abandoned() || self.replies.is_cut_off() {
            Ended::Aborted
        } else {
            Ended::Done
        }
    }

    /// Gives up on a client that keeps sending without reading. This error is its last reply, in place of all commands not yet started.
    pub(super) fn close_with_error(&mut self, why: &ApiError) {
        self.fail(why);
        self.waiting_request = None;
        self.session.is_closing = true;
    }

    /// Starts every buffered command that may start, and reserves memory for the remaining input.
    pub(super) fn dispatch(&mut self) {
        let is_large = self.parser.args().len() >= ARGS_MANY
            || self.input.len() >= LARGE_COMMAND_BYTES
            || self.waiting_request.as_ref().is_some_and(|(_, bytes)| *bytes >= LARGE_COMMAND_BYTES);
        if is_large {
            crate::blocking::in_place(|| self.start_buffered_commands());
        } else {
            self.start_buffered_commands();
        }
        if self.waiting_request.is_none() {
            (self.span, self.raw_args) = (None, None);
        }
        self.fit_input_to_memory();
        self.sequence.flush();
    }

    /// Starts commands until one has to wait, the input is used up, or the connection is full.
    pub(super) fn start_buffered_commands(&mut self) {
        loop {
            let next = match self.waiting_request {
                Some(_) if self.must_pause_commands() => None,
                Some(_) => self.waiting_request.take(),
                None => self.next_request(),
            };
            let Some((request, bytes)) = next else { return };
            if let StartResult::Deferred(request) = self.begin(request, bytes) {
                self.waiting_request = Some((request, bytes));
                return;
            }
            self.replies.end_command();
        }
    }

    /// What an asynchronous command needs of its connection, as a copy that the command can own.
    pub(super) fn context(&self) -> Context {
        Context {
            caller: self.caller.clone(),
            keyspace: self.session.keyspace.clone(),
            read_consistency: self.session.read_consistency,
            write_consistency: self.session.write_consistency,
            version: self.session.version,
            shared: Arc::clone(&self.shared),
            client_id: self.session.id,
            span: self.span.as_ref().map(|span| span.as_parent().clone()),
            raw_args: self.raw_args.clone(),
            unfollowed_keys: None,
            own_writes: self.session.own_writes.clone(),
            takes: taking::takes(self.session.last_command),
            is_unwanted: self.is_awaited_pop().then(|| self.is_late_and_gone()),
        }
    }

    /// Whether the last command is a non-blocking pop that may have to be undone. A client that wants no reply misses none by leaving.
    pub(super) fn is_awaited_pop(&self) -> bool {
        is_plain_pop(self.session.last_command) && !self.replies.is_muted()
    }

    /// Such a pop is undone if it outlasts both the usual timeout and its client. A quicker one stays in effect, since a client may send
    /// a command and leave without waiting.
    fn is_late_and_gone(&self) -> IsUnwanted {
        let (in_time, probe) = (self.caller.deadline(self.caller.timeout(None)), self.caller.client_probe().clone());
        Arc::new(move || in_time.left().is_zero() && probe.is_disconnected())
    }

    /// The size estimate of a command on one key whose reply may be the value.
    pub(super) fn cost_with_reply(&self, address: &Address, input_bytes: usize) -> CommandCost {
        CommandCost::of_row(input_bytes, self.caller.value_bytes(address), Some(self.value_bytes_max))
    }

    /// The statistics of the command that was read last.
    pub(super) fn command_counters(&self) -> &CommandCounters {
        self.shared.statistics.counters_of(self.session.last_command)
    }

    /// Answers a command that waits for nothing.
    pub(super) fn answer(&mut self, write: impl FnOnce(&mut Reply<'_>)) {
        let mut has_failed = false;
        self.replies.write(self.session.version, |reply| has_failed = reply.write_and_is_error(write));
        if has_failed {
            self.command_counters().failed.add(1);
        }
    }

    /// Replies with an error of the service, and counts the command as failed.
    pub(super) fn fail(&mut self, error: &ApiError) {
        self.metrics().count_error(error.row().label);
        spans::fail(&mut self.span, error.row().label);
        self.answer(|reply| reply.failure(error));
        let is_own_error = true;
        self.on_error_at_once(error.row().label, is_own_error);
    }

    /// Replies with an error line, and counts the command as failed.
    pub(super) fn refuse(&mut self, refusal: &Refusal) {
        self.command_counters().failed.add(1);
        self.write_error_line(refusal);
    }

    /// Replies with an error line, without counting any command as failed. So it also suits input that could not be parsed.
    pub(super) fn write_error_line(&mut self, refusal: &Refusal) {
        self.metrics().count_error(refusal.label);
        spans::fail(&mut self.span, refusal.label);
        self.replies.write(self.session.version, |reply| reply.error(&refusal.line));
        self.on_error_at_once(refusal.label, refusal.cause.is_some());
    }

    /// Frees the buffer that one large reply has left behind.
    pub(super) fn shrink_output(&mut self) {
        let output = &mut self.replies.output;
        // `capacity` excludes the part that has been sent. `try_reclaim` succeeds only if the whole allocation has this many bytes.
        if output.is_empty() && output.try_reclaim(IDLE_BUFFER_BYTES_MAX + 1) {
            *output = BytesMut::new();
        }
    }
}

impl Drop for Connection {
    fn drop(&mut self) {
        self.shared.clients.unregister(&self.client);
        // A worker whose subscription was disconnected opens all its connections anew. Its first commands have to wait out the outage too.
        if let Some(worker) = self.worker.take_if(|_| self.caller.messages().is_cut_off())
            && let Ok(runtime) = tokio::runtime::Handle::try_current()
        {
            runtime.spawn(async move {
                tokio::time::sleep(OUTAGE_WAIT).await;
                drop(worker);
            });
        }
    }
}

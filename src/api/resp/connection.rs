//! The state of one RESP connection: splits its input into commands, runs them concurrently if they allow it, and replies in order.
//!
//! [`Connection::dispatch`] makes all the decisions and never waits; [`serve`](super::serve) waits and decides nothing.
//!
//! A command is answered at once, or joins `running` with a slot reserved for its reply. If it has to wait for earlier commands (see
//! `Order`), it is `held_back` and nothing behind it is parsed. Nothing starts while too much is in flight or unread (`is_full`).

use std::collections::HashSet;
use std::future::Future;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::BytesMut;
use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use futures_util::stream::{FuturesUnordered, StreamExt};

use super::Shared;
use super::admission::Admission;
use super::args::{Args, Limits, Refusal};
use super::clients::{Activity, Client};
use super::commands::{parse_steps, spec_named};
use super::context::{Answered, Context};
use super::executor::FORWARDED_BYTES_MAX;
use super::inline::LineWords;
use super::input::{READ_BYTES, ReadBuffer};
use super::operation::{Needs, Single};
use super::parse::{ARGS_MANY, Parser, Step};
use super::pubsub::Subscriptions;
use super::replies::Replies;
use super::reply::Reply;
use super::request::{Alone, Request};
use super::sequence::Sequence;
use super::session::Session;
use super::shard_counts::CountGuard;
use super::slow_log::{CommandHead, SLOW_FROM, SlowCommand};
use super::spans;
use super::statistics::CommandTallies;
use super::watched::SharedWatched;
use crate::api::access::caller::Caller;
use crate::api::admission::backlog::Backlog;
use crate::api::admission::budget::{ITEM_STEPS, READ_STEPS, Slice, copy_steps};
use crate::api::admission::connection_in_flight::{CommandCost, ConnectionInFlight};
use crate::api::admission::pool::Share;
use crate::api::error::ApiError;
use crate::api::execution::command::Address;
use crate::api::messages::By;
use crate::api::metrics::{Class, DialectMetrics};
use crate::traces::TraceSpan;
use crate::types::{Key, KeyMap, Seeded};

/// No further command starts while this many bytes of replies wait for an earlier reply, or to be handed to the stream.
pub(super) const OUTPUT_BYTES_MAX: usize = 1024 * 1024;
/// An idle connection keeps no larger buffer for replies.
const IDLE_BUFFER_BYTES_MAX: usize = 256 * 1024;
/// The most bytes of one command's arguments together, unless the limit on values calls for more.
pub(super) const COMMAND_BYTES_MAX: usize = 64 * 1024 * 1024;
/// A command of this size takes milliseconds to parse, so another thread serves the other connections meanwhile.
const LARGE_COMMAND_BYTES: usize = 4 * 1024 * 1024;

/// How much input is read ahead during a blocking pop. Over TCP, only the end of the input shows that the client has left, and it comes
/// after all unread bytes.
const READ_AHEAD_BYTES_MAX: usize = 8 * 1024 * 1024;

/// The minimum memory overhead of one argument.
const ARG_BYTES: usize = size_of::<Key>() + size_of::<Range<usize>>();

/// Which later commands of its connection wait for a command.
pub(super) enum Order {
    /// Those on this key.
    Key(Address),
    /// Those that cannot follow it in the [`Sequence`], the connection's pipeline of scripts, transactions and moves.
    Sequence,
    /// All.
    Alone,
}

/// The result of an asynchronous command that has finished.
pub(super) struct Finished {
    /// The position of its reply in the order of replies.
    slot: u64,
    order: Order,
    weight: CommandCost,
    class: Class,
    started: Duration,
    command: (&'static str, CommandHead),
    answered: Answered,
}

/// Why the connection ended.
#[derive(Debug, PartialEq, Eq)]
pub(in crate::api) enum Ended {
    /// Both sides are done, or the client is gone.
    Done,
    /// The input was not RESP, or the client sent too much without reading its replies. Unread input may remain.
    Unread,
    /// Another connection killed this one with `CLIENT KILL`.
    Killed,
}

pub(super) struct Connection {
    pub(super) caller: Caller,
    pub(super) shared: Arc<Shared>,
    pub(super) client: Arc<Client>,
    /// When the last command was read.
    last: Duration,
    pub(super) session: Session,
    pub(super) key_bytes_max: usize,
    pub(super) value_bytes_max: usize,
    parser: Parser,
    pub(super) input: ReadBuffer,
    /// The work done since the connection last yielded to other tasks, in *steps* of about a nanosecond each.
    pub(super) slice: Slice,
    pub(super) replies: Replies,
    pub(super) backlog: Arc<Backlog>,
    pub(super) running: FuturesUnordered<BoxFuture<'static, Finished>>,
    in_flight: ConnectionInFlight,
    /// The share of the memory budget for `input` and the commands in flight.
    share: Share,
    /// The share of the memory budget for the largest reply, held until the client has read all replies. The backlog bounds the others.
    answer_share: Option<Share>,
    /// Why the command being read is discarded, if the reason is not its size.
    discard_reason: Option<ApiError>,
    /// The keys that have a command of this connection in flight.
    pub(super) busy_keys: HashSet<Address, Seeded>,
    /// The number of edits (read-modify-write commands) in flight on each busy key that has only edits in flight.
    pub(super) queued_edits: KeyMap<Address, usize>,
    pub(super) subscriptions: Option<Box<Subscriptions>>,
    /// The connection has to wait until the peers have processed what it has subscribed to or published.
    pub(super) waits_for_peers: bool,
    /// Holds the state of `MULTI`. Its `spoil` makes an open transaction fail.
    pub(super) admission: Admission,
    pub(super) watched: SharedWatched,
    /// A command that runs alone is running.
    pub(super) alone: bool,
    /// That command is a blocking pop of a TCP client, and the memory budget allows reading the input after it.
    pub(super) reads_ahead: bool,
    pub(super) sequence: Sequence,
    /// Counts the connection as a worker (a job queue consumer, see `workers.rs`), from its first blocking pop on.
    pub(super) worker: Option<CountGuard>,
    /// A command was refused with `LOADING`. So is the rest of its pipeline, because clients resend the whole pipeline.
    pub(super) is_loading: bool,
    /// A command that must wait for others, and its size in the input.
    pub(super) held_back: Option<(Request, usize)>,
    /// The input holds no further complete command.
    pub(super) starved: bool,
    /// The client will send no more, or the connection has stopped reading.
    pub(super) input_ended: bool,
    /// The input broke the protocol, so nothing more of it is parsed.
    garbage: bool,
    /// The trace span of the command that was read last, until the command is answered or its job takes the span over.
    span: Option<TraceSpan>,
    /// The arguments of that command, if it may have to be forwarded to another node.
    words: Option<Arc<LineWords>>,
    /// The first arguments of that command, for the slow log.
    head: CommandHead,
}

/// Whether a command could be begun.
pub(super) enum Begun {
    Yes,
    /// The command has to wait for others, and is the first to start once they have ended.
    NotYet(Request),
}

impl Connection {
    pub(super) fn new(caller: Caller, shared: Arc<Shared>, input: BytesMut, backlog: Arc<Backlog>) -> Self {
        let config = caller.config();
        let (key_bytes_max, value_bytes_max) = (config.key_bytes_max, config.value_bytes_max);
        let bulk_bytes_max = value_bytes_max.max(key_bytes_max);
        let parser = Parser::new(bulk_bytes_max, COMMAND_BYTES_MAX.max(2 * bulk_bytes_max));
        let last = caller.monotonic();
        let client = shared.clients.enter(last, caller.presence().addresses());
        let share = caller.share();
        Self {
            caller,
            in_flight: ConnectionInFlight::new(&shared.pipeline_limit),
            shared,
            session: client.session(),
            client,
            last,
            key_bytes_max,
            value_bytes_max,
            parser,
            input: ReadBuffer::new(input.into()),
            slice: Slice::default(),
            replies: Replies::default(),
            backlog,
            running: FuturesUnordered::new(),
            share,
            answer_share: None,
            discard_reason: None,
            busy_keys: HashSet::default(),
            queued_edits: KeyMap::default(),
            subscriptions: None,
            waits_for_peers: false,
            admission: Admission::default(),
            watched: SharedWatched::default(),
            alone: false,
            reads_ahead: false,
            sequence: Sequence::default(),
            worker: None,
            is_loading: false,
            held_back: None,
            starved: false,
            input_ended: false,
            garbage: false,
            span: None,
            words: None,
            head: CommandHead::default(),
        }
    }

    pub(super) fn metrics(&self) -> &DialectMetrics {
        &self.caller.metrics().resp
    }

    pub(super) fn count_commands(&self, begun: u64) {
        self.metrics().requests.increment(begun);
        self.shared.commands.fetch_add(begun, Ordering::Relaxed);
    }

    /// Publishes this connection's activity to the client registry. `has_begun`: a command has begun, so the idle time starts over.
    pub(super) fn show(&mut self, has_begun: bool) {
        if has_begun {
            self.last = self.caller.monotonic();
        }
        let count = |by| self.subscriptions.as_ref().map_or(0, |subscriptions| subscriptions.count(by));
        let (held_replies, held_bytes) = self.replies.held();
        let activity = Activity {
            last: self.last,
            channels: count(By::Channel),
            patterns: count(By::Pattern),
            shard_channels: count(By::ShardChannel),
            is_in_multi: self.admission.is_in_multi(),
            input_bytes: self.input.len(),
            input_bytes_free: self.input.capacity() - self.input.len(),
            in_flight_bytes: self.in_flight.input_bytes,
            output_bytes: self.replies.output.len(),
            held_replies,
            held_bytes,
        };
        self.client.act(self.session.command, activity);
    }

    /// True if no more commands will be answered, and all replies have been handed to the stream.
    pub(super) fn is_finished(&self) -> bool {
        let no_more = self.session.ended || self.garbage || (self.input_ended && self.starved);
        no_more && self.held_back.is_none() && self.running.is_empty() && self.replies.output.is_empty()
    }

    /// True if the client has sent part of a command, and the connection waits for the rest.
    pub(super) fn is_midway(&self) -> bool {
        self.starved && !self.input_ended && (self.parser.is_midway() || !self.input.is_empty())
    }

    /// True if no further command may start for now.
    pub(super) fn is_full(&self) -> bool {
        self.in_flight.is_full(|| self.caller.is_congested(&self.session.keyspace.shard.org)) || self.is_output_full()
    }

    /// True if no more replies should be produced for now: too many wait for the client, or the time slice is used up.
    pub(super) fn is_output_full(&self) -> bool {
        self.replies.bytes() >= OUTPUT_BYTES_MAX || self.slice.is_overdrawn() || self.backlog.met().is_some()
    }

    /// Counts the buffered replies in the backlog of replies that wait for the client.
    pub(super) fn count_replies(&mut self) {
        self.answer_share.take_if(|_| self.replies.bytes() + self.backlog.queued() == 0);
        self.backlog.hold(self.replies.bytes());
        if !self.sequence.unread.is_empty() && !self.is_output_full() {
            self.sequence.unread.clear();
        }
    }

    /// Why the connection ended. Valid once it is finished.
    pub(super) fn ended(&self) -> Ended {
        if self.garbage || self.backlog.is_over() { Ended::Unread } else { Ended::Done }
    }

    /// Gives up on a client that keeps sending without reading. This error is its last reply, in place of all commands not yet started.
    pub(super) fn give_up(&mut self, why: &ApiError) {
        self.fail(why);
        self.held_back = None;
        self.session.ended = true;
    }

    /// Starts every buffered command that may start, and reserves memory for the remaining input.
    pub(super) fn dispatch(&mut self) {
        let is_large = self.parser.args().len() >= ARGS_MANY
            || self.input.len() >= LARGE_COMMAND_BYTES
            || self.held_back.as_ref().is_some_and(|(_, bytes)| *bytes >= LARGE_COMMAND_BYTES);
        if is_large {
            crate::blocking::in_place(|| self.begin_all());
        } else {
            self.begin_all();
        }
        if self.held_back.is_none() {
            (self.span, self.words) = (None, None);
        }
        let resized = self.reserve_memory();
        if resized.is_err() {
            self.admission.spoil();
            self.reads_ahead = false;
        }
        if let Err(busy) = resized
            && self.is_midway()
            && self.discard_reason.is_none()
        {
            // The memory budget does not cover the rest of this command, so the rest is discarded.
            self.parser.skip();
            self.discard_reason = Some(busy);
            self.begin_all();
            // Releases the memory that the command had reserved.
            let _ = self.reserve_memory();
        }
        self.input.resize(self.input_wanted());
    }

    /// True if more input should be read from the client.
    pub(super) fn may_read(&self) -> bool {
        (self.starved || (self.reads_ahead && self.input.len() < READ_AHEAD_BYTES_MAX)) && !self.input_ended
    }

    fn input_wanted(&self) -> usize {
        self.input.wanted(self.may_read().then(|| self.parser.needed()))
    }

    /// Reserves memory for the size that the input buffer is about to have, filled or not, minus the size of one read.
    fn reserve_memory(&mut self) -> Result<(), ApiError> {
        let input_bytes = self.input_wanted().saturating_sub(READ_BYTES).max(self.input.len());
        let held_bytes = self.held_back.as_ref().map_or(0, |(_, bytes)| *bytes);
        let kept_bytes = held_bytes + self.in_flight.input_bytes + self.admission.queued_bytes();
        self.share.resize(input_bytes + self.parser.args_capacity_bytes() + kept_bytes)
    }

    fn begin_all(&mut self) {
        while !self.is_full() {
            let (request, bytes) = match self.held_back.take() {
                Some(held_back) => held_back,
                None => match self.next_request() {
                    Some(next) => next,
                    None => return,
                },
            };
            if let Begun::NotYet(request) = self.begin(request, bytes) {
                self.held_back = Some((request, bytes));
                return;
            }
        }
    }

    /// The next command of the input, and its size in bytes. Commands that cannot run are answered with an error and skipped.
    pub(super) fn next_request(&mut self) -> Option<(Request, usize)> {
        let is_subscribed = self.is_subscribed();
        (self.span, self.words) = (None, None);
        while !self.session.ended && !self.garbage && !self.is_full() {
            let typed;
            let (bytes, args) = match self.parser.next(&self.input) {
                Ok(Step::Incomplete) => {
                    // The pipeline has ended once the input is used up outside a transaction.
                    self.is_loading &= !self.input.is_empty() || self.admission.is_in_multi();
                    self.starved = true;
                    return None;
                }
                Ok(Step::Skip(bytes)) => {
                    self.input.advance(bytes);
                    continue;
                }
                Ok(Step::TooLarge(bytes)) => {
                    let why = self.discard_reason.take().unwrap_or_else(|| self.too_large());
                    self.consume(bytes);
                    self.admission.spoil();
                    self.session.commands += 1;
                    self.reject(&why.into());
                    continue;
                }
                Ok(Step::Command(bytes)) => (bytes, Args::new(&self.input, self.parser.args())),
                Ok(Step::Inline(bytes)) => {
                    let Some(words) = self.input.get(..bytes).and_then(LineWords::of) else {
                        self.end_as_garbage("ERR Protocol error: unbalanced quotes in request");
                        return None;
                    };
                    typed = words;
                    (bytes, typed.args())
                }
                Err(garbage) => {
                    self.end_as_garbage(&format!("ERR {garbage}"));
                    return None;
                }
            };
            if args.len() == 0 {
                self.slice.spend(ITEM_STEPS);
                self.consume(bytes);
                continue;
            }
            if Admission::is_http(args) {
                self.end_as_garbage("ERR this is a request of HTTP on a connection that speaks the Redis protocol");
                return None;
            }
            let (key_bytes_max, value_bytes_max) = (self.key_bytes_max, self.value_bytes_max);
            let limits =
                Limits { key_bytes_max, value_bytes_max, clock: &|| (self.caller.time(), self.caller.clock_offset()) };
            let parsed = self.admission.parse_request(args, is_subscribed, limits);
            let weight = bytes + args.len() * ARG_BYTES;
            if weight <= FORWARDED_BYTES_MAX && parsed.as_ref().is_ok_and(|(_, request)| self.may_be_forwarded(request))
            {
                self.words = Some(Arc::new(LineWords::copy(args)));
            }
            self.head.set(args);
            if parsed.is_err() {
                spec_named(args).iter().for_each(|spec| self.shared.statistics.of(spec.name).rejected.add(1));
            }
            self.slice.spend(parse_steps(&parsed, bytes));
            self.consume(bytes);
            self.session.commands += 1;
            match parsed {
                Ok((spec, request)) => {
                    self.session.command = spec.name;
                    self.tallies().calls.add(1);
                    self.span = spans::begin(&self.caller, spec.name);
                    let weight = weight.max(request.value_bytes());
                    return Some((request, weight));
                }
                Err(refusal) => self.reject(&refusal),
            }
        }
        None
    }

    /// Whether the executor may send this request to another node, which needs a copy of its arguments.
    fn may_be_forwarded(&self, request: &Request) -> bool {
        let service = self.caller.service();
        service.peers.get().is_some()
            && match request {
                Request::OnKey(_, Single::Write(_, answer)) => {
                    answer.needs == Needs::ValueBefore || self.shared.executor.has_hot_keys(service)
                }
                Request::OnKey(_, Single::Edit { .. }) | Request::Alone(Alone::Script(_) | Alone::Keys(_)) => true,
                _ => false,
            }
    }

    fn too_large(&self) -> ApiError {
        ApiError::TooLarge(match self.parser.bound_of_all_met() {
            Some(max) => format!("the arguments of a command have at most {max} bytes together: send several commands"),
            None => format!("an argument exceeds value_size_max = {} bytes", self.value_bytes_max),
        })
    }

    /// Ends the input, because the start of the next command is unknown, or that command must not run.
    fn end_as_garbage(&mut self, why: &str) {
        self.reject(&Refusal::new(why));
        self.garbage = true;
        self.input.advance(self.input.len());
    }

    fn consume(&mut self, bytes: usize) {
        self.input.advance(bytes);
        self.parser.reset();
    }

    pub(super) fn context(&self) -> Context {
        Context {
            caller: self.caller.clone(),
            keyspace: self.session.keyspace.clone(),
            consistency: self.session.consistency,
            writes: self.session.writes,
            version: self.session.version,
            shared: Arc::clone(&self.shared),
            span: self.span.as_ref().map(|span| span.as_parent().clone()),
            words: self.words.clone(),
        }
    }

    /// The size estimate of a command on one key whose reply may be the value.
    pub(super) fn cost_with_reply(&self, at: &Address, input_bytes: usize) -> CommandCost {
        CommandCost::of_row(input_bytes, self.caller.value_bytes(at), Some(self.value_bytes_max))
    }

    /// Called when the client is gone. Completes the writes that it has started, including those that are still queued.
    pub(super) async fn finish_writes(&mut self) -> Ended {
        while self.in_flight.writes > 0
            && let Some(finished) = self.running.next().await
        {
            self.in_flight.remove(finished.weight, finished.class);
        }
        Ended::Done
    }

    /// Starts an asynchronous command, and reserves a slot for its reply.
    pub(super) fn start(
        &mut self,
        order: Order,
        class: Class,
        weight: impl Into<CommandCost>,
        job: impl Future<Output = Result<Answered, ApiError>> + Send + 'static,
    ) {
        let slot = self.replies.reserve();
        let weight = weight.into();
        self.in_flight.add(&self.session.keyspace.shard.org, weight, class);
        match &order {
            Order::Key(key) => drop(self.busy_keys.insert(key.clone())),
            Order::Sequence => self.sequence.add(),
            Order::Alone => self.alone = true,
        }
        let (started, version) = (self.caller.monotonic(), self.session.version);
        let command = (self.session.command, self.head.clone());
        let finished = job.map(move |ended| {
            let answered = ended.unwrap_or_else(|why| Answered::new(version, |reply| reply.failure(&why)));
            Finished { slot, order, weight, class, started, command, answered }
        });
        self.running.push(spans::around(self.span.take(), finished.boxed(), |ended| ended.answered.error));
    }

    /// Puts the reply of a finished command in its slot, and outputs the replies that are now in order.
    pub(super) fn finish(&mut self, finished: Finished) {
        let took = self.caller.monotonic().saturating_sub(finished.started);
        let tallies = self.shared.statistics.of(finished.command.0);
        if !finished.answered.has_blocked {
            self.metrics().seconds(finished.class).record(took);
            tallies.took(took);
            if took >= SLOW_FROM {
                self.log_as_slow(&finished, took);
            }
        }
        if finished.answered.out.starts_with(b"-") {
            tallies.failed.add(1);
        }
        if let Some(label) = finished.answered.error {
            self.metrics().count_error(label);
        }
        if let Some(database) = finished.answered.selects {
            // The transaction has checked the name.
            let _ = self.select(database);
        }
        if finished.answered.is_last {
            (self.held_back, self.session.ended) = (None, true);
        }
        match &finished.order {
            Order::Key(key) => self.release(key),
            Order::Sequence => self.sequence.remove(finished.answered.out.len(), finished.started + took),
            Order::Alone => (self.alone, self.reads_ahead) = (false, false),
        }
        self.in_flight.remove(finished.weight, finished.class);
        // Charge the time slice: the command may never have yielded, because its result can be ready at the first poll.
        self.slice.spend(READ_STEPS + copy_steps(finished.answered.out.len().max(finished.weight.bytes)));
        // Keep the reply's memory reserved. While the output is full, each reply of a sequence keeps its share, else only the largest.
        match finished.answered.share {
            Some(share) if matches!(finished.order, Order::Sequence) && share.taken() > 0 && self.is_output_full() => {
                self.sequence.unread.push(share);
            }
            share => share.into_iter().for_each(|share| self.keep_memory(share)),
        }
        self.replies.fill(finished.slot, finished.answered.out);
    }

    fn log_as_slow(&self, finished: &Finished, took: Duration) {
        let (shard, words_max) = match (&finished.order, self.session.keyspace.only()) {
            (Order::Key(at), _) => (&at.shard, usize::MAX),
            (_, Some(shard)) => (shard, usize::MAX),
            // Log only the command's name. Its keys may belong to shards that readers of this shard must not see.
            (_, None) => (&self.session.keyspace.shard, 1),
        };
        let [address, _] = self.shared.clients.addresses(&self.client);
        let command = SlowCommand {
            shard: shard.clone(),
            unix_seconds: self.caller.clock_offset().date_at(self.caller.time()) / 1_000_000_000,
            took,
            words: finished.command.1.words(words_max),
            address: address.clone(),
            client_name: self.session.name.clone(),
        };
        self.shared.slow_log.lock().add(command);
    }

    /// The statistics of the command that was read last.
    pub(super) fn tallies(&self) -> &CommandTallies {
        self.shared.statistics.of(self.session.command)
    }

    /// One command on the key has ended.
    fn release(&mut self, key: &Address) {
        if let Some(queued) = self.queued_edits.get_mut(key) {
            *queued -= 1;
            if *queued > 0 {
                return;
            }
            self.queued_edits.remove(key);
        }
        self.busy_keys.remove(key);
    }

    /// Keeps the memory share of the largest reply until all replies are sent. The [`Backlog`] bounds how many replies there are.
    pub(super) fn keep_memory(&mut self, share: Share) {
        self.answer_share = self.answer_share.take().into_iter().chain([share]).max_by_key(Share::taken);
    }

    /// Collects all other commands that have finished in the meantime, so that their replies are sent in one write.
    pub(super) fn finish_all_ready(&mut self) {
        while let Some(Some(finished)) = self.running.next().now_or_never() {
            self.finish(finished);
        }
    }

    /// Answers a command that waits for nothing.
    pub(super) fn answer(&mut self, write: impl FnOnce(&mut Reply<'_>)) {
        let mut has_failed = false;
        self.replies.write(self.session.version, |reply| has_failed = reply.fails_in(write));
        if has_failed {
            self.tallies().failed.add(1);
        }
    }

    pub(super) fn fail(&mut self, error: &ApiError) {
        self.metrics().count_error(error.row().label);
        spans::fail(&mut self.span, error.row().label);
        self.answer(|reply| reply.failure(error));
    }

    /// Replies with an error to a command that was parsed, and counts it as failed.
    pub(super) fn refuse(&mut self, refusal: &Refusal) {
        self.tallies().failed.add(1);
        self.reject(refusal);
    }

    /// Replies with an error to input that could not be parsed as a command.
    fn reject(&mut self, refusal: &Refusal) {
        self.metrics().count_error(refusal.label);
        spans::fail(&mut self.span, refusal.label);
        self.replies.write(self.session.version, |reply| reply.error(&refusal.line));
    }

    /// Frees the buffer that one large reply has left behind.
    pub(super) fn shrink(&mut self) {
        let output = &mut self.replies.output;
        // The buffer's capacity does not show its real size, because it excludes the part that has been sent.
        if output.is_empty() && output.try_reclaim(IDLE_BUFFER_BYTES_MAX + 1) {
            *output = BytesMut::new();
        }
    }
}

impl Drop for Connection {
    fn drop(&mut self) {
        self.shared.clients.leave(&self.client);
    }
}

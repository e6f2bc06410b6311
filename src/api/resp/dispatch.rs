//! Decides when a connection's next request may start, and routes it to the code that runs it.
//!
//! A command on one key waits only for earlier commands on that key. Most others run *alone*: after all earlier commands, and before all
//! later ones. Scripts, transactions and moves need not wait for each other, because the executor keeps them in order; those in flight are
//! the connection's *sequence*. An *edit* is a read-modify-write command on one key, such as `HSET`.

use std::sync::Arc;

use super::admission::Admission;
use super::args::Refusal;
use super::atomic::{BatchItem, CommandBatch};
use super::connection::{Begun, Connection, Order};
use super::context::{Answered, Context};
use super::keyspace::Keyspace;
use super::operation::{BlockingPop, Needs, Several, Single};
use super::reply::Reply;
use super::request::{Alone, AtOnce, HandlerContext, Job, Login, Queue, Request};
use super::script::ScriptCall;
use super::sequence::{SequenceTag, fits_sequence, passes_sequence};
use super::watched::Watched;
use crate::api::access::Want;
use crate::api::access::caller::FILLING;
use crate::api::admission::budget::LARGE_ITEM_STEPS;
use crate::api::admission::connection_in_flight::CommandCost;
use crate::api::error::ApiError;
use crate::api::execution::command::{Address, Consistency};
use crate::api::metrics::Class;

/// While a command or transaction of at least this size is being queued, another thread serves the other connections.
const LONG_COMMAND_BYTES: usize = 256 * 1024;

impl Connection {
    /// Starts a request whose command had this many `bytes`, unless it has to wait for earlier commands.
    pub(super) fn begin(&mut self, request: Request, bytes: usize) -> Begun {
        // `is_sequenced`: the request is of a kind that joins the sequence. `follows`: it may start behind those that are in it now.
        let is_sequenced = fits_sequence(&request, bytes) && self.may_sequence();
        let follows = is_sequenced && !self.sequence.is_empty() && self.sequence.has_capacity();
        // Wait while a command runs alone. Wait for the sequence too, unless the request joins it or depends on nothing in it.
        if self.alone || !(self.sequence.is_empty() || follows || passes_sequence(&request)) {
            return Begun::NotYet(request);
        }
        // A node that is still fetching its data refuses commands on keys. A job with an `at_once` handler can answer without the data.
        if matches!(request, Request::OnKey(..) | Request::Alone(_)) && self.refuses_as_loading() {
            if let Request::Alone(Alone::Job(Job { at_once: Some(handler), .. })) = request {
                self.handle(handler);
                return Begun::Yes;
            }
            if matches!(request, Request::Alone(Alone::Exec(_) | Alone::ExecWithArguments)) {
                *self.watched.lock() = Watched::default();
            }
            self.refuse(&Refusal { line: format!("LOADING {FILLING}"), label: "busy" });
            return Begun::Yes;
        }
        // `CLIENT TRACKING`: record the keys before they are read, so that no change between the read and the record is missed.
        if self.session.is_tracking && (self.running.is_empty() || matches!(request, Request::OnKey(..))) {
            let Self { session, caller, shared, client, .. } = self;
            let command = session.commands;
            HandlerContext { session, caller, shared, client }.track(&request, command);
        }
        match request {
            Request::OnKey(key, single) => match self.session.keyspace.address(key) {
                Ok(at) if self.is_busy(&at) && !self.may_follow(&at, &single) => {
                    return Begun::NotYet(Request::OnKey(at.key, single));
                }
                Ok(at) => self.begin_on_key(at, single, bytes),
                Err(error) => self.fail(&error),
            },
            Request::AtOnce(at_once) => self.answer_at_once(at_once),
            Request::Alone(_) | Request::Pubsub(_) | Request::Publish(_) if !self.running.is_empty() && !follows => {
                return Begun::NotYet(request);
            }
            Request::Pubsub(change) => return self.pubsub(change),
            Request::Publish(publish) => self.publish(publish),
            Request::Alone(alone) => self.begin_alone(alone, bytes, is_sequenced),
        }
        Begun::Yes
    }

    /// Whether to reply with `LOADING`, which clients know and wait on. An unauthenticated client gets the authentication error
    /// instead.
    fn refuses_as_loading(&mut self) -> bool {
        self.is_loading |= self.caller.service().is_filling() && !self.caller.is_unauthenticated();
        self.is_loading
    }

    /// Whether commands may join the sequence. The executor keeps order only within one shard. A connection with key tracking records
    /// its keys only once all earlier commands have ended.
    fn may_sequence(&self) -> bool {
        self.session.keyspace.only().is_some()
            && !self.session.is_tracking
            && self.session.writes == Consistency::Quorum
    }

    /// Whether an earlier command of this connection is still running on the key.
    fn is_busy(&self, at: &Address) -> bool {
        !self.busy_keys.is_empty() && self.busy_keys.contains(at)
    }

    /// Whether the command may start although its key is busy. An edit may follow earlier edits, because the executor keeps them in order.
    fn may_follow(&self, at: &Address, single: &Single) -> bool {
        matches!(single, Single::Edit { .. }) && self.queued_edits.contains_key(at)
    }

    /// Starts a command on one key. `start` takes which later commands wait for it, its class for metrics, its cost and its future.
    fn begin_on_key(&mut self, at: Address, single: Single, bytes: usize) {
        match single {
            Single::Read(view) => self.begin_read(at, view, bytes),
            Single::Write(..) if self.has_to_queue(&at) => self.begin_edit(at, single, bytes),
            // A write whose reply needs the previous value, such as `GETSET`.
            Single::Write(update, answer) if answer.needs == Needs::ValueBefore => {
                let weight = self.cost_with_reply(&at, bytes);
                let job = self.context().exchange(at.clone(), update, answer);
                self.start(Order::Key(at), Class::Write, weight, job);
            }
            Single::Write(update, answer) => {
                let found = self.caller.value_bytes(&at);
                let job = self.context().write(at.clone(), found, update, answer);
                self.start(Order::Key(at), Class::Write, CommandCost::of_row(bytes, found, None), job);
            }
            Single::Edit { .. } => self.begin_edit(at, single, bytes),
        }
    }

    /// Whether a plain write has to go through the executor, because batches are using its key or the key is hot.
    fn has_to_queue(&self, at: &Address) -> bool {
        self.session.writes == Consistency::Quorum && self.shared.executor.is_in_use(at, self.caller.service())
    }

    fn begin_edit(&mut self, at: Address, single: Single, bytes: usize) {
        let queued = self.queued_edits.entry(at.clone()).or_default();
        *queued += 1;
        // Edits of one key share its row, so only the first counts the row's size. A short command may still create a large value.
        let is_first = *queued == 1;
        let found = if is_first { self.caller.value_bytes(&at) } else { Some(0) };
        let weight = CommandCost::of_row(bytes, found, None).at_least(single.growth().min(self.value_bytes_max));
        let job = self.context().edit(at.clone(), found.filter(|_| is_first), single);
        self.start(Order::Key(at), Class::Write, weight, job);
    }

    /// Answers a command about the connection or the server, which needs no key.
    fn answer_at_once(&mut self, at_once: AtOnce) {
        match at_once {
            AtOnce::Constant(answer) => self.answer(answer),
            AtOnce::Question(handler) | AtOnce::Action(None, handler) => self.handle(handler),
            AtOnce::Action(Some(login), handler) => match self.log_in(&login) {
                Ok(()) => self.handle(handler),
                Err(error) => self.fail(&error),
            },
            AtOnce::Ping(text) if self.is_subscribed() => self.answer(|reply| {
                reply.push(2);
                reply.bulk(b"pong");
                reply.bulk(&text.unwrap_or_default());
            }),
            AtOnce::Ping(text) => self.answer(|reply| reply.pong(text.as_deref())),
            AtOnce::Select(database) => match self.select(database) {
                Ok(()) => self.answer(|reply| reply.ok()),
                Err(error) => self.fail(&error),
            },
            AtOnce::Unwatch => {
                *self.watched.lock() = Watched::default();
                self.answer(|reply| reply.ok());
            }
            AtOnce::Reset => {
                *self.watched.lock() = Watched::default();
                self.subscriptions = None;
                self.admission = Admission::default();
                // Log out: the caller presents no token from now on.
                self.caller = self.caller.showing(None);
                self.client.stop_tracking(&mut self.session);
                self.session.reset();
                self.handle(|_, reply| reply.simple("RESET"));
            }
        }
    }

    /// Runs a handler. The connection's entry in `CLIENT LIST` is updated before the handler runs, and again with what it changed.
    fn handle(&mut self, handler: impl FnOnce(&mut HandlerContext<'_>, &mut Reply<'_>)) {
        self.show(true);
        let Self { session, caller, shared, client, replies, .. } = self;
        let (command, mut has_failed) = (session.command, false);
        replies.write(session.version, |reply| {
            has_failed =
                reply.fails_in(|reply| handler(&mut HandlerContext { session, caller, shared, client }, reply));
        });
        if has_failed {
            shared.statistics.of(command).failed.add(1);
        }
        client.choose(session);
    }

    /// Switches to another database. Checks no rights, because each command does. If `SELECT` were refused, the rest of a pipeline would
    /// run in the previous database.
    pub(super) fn select(&mut self, database: u8) -> Result<(), ApiError> {
        self.session.keyspace = self.session.keyspace.select(database)?;
        self.client.choose(&self.session);
        self.renew_tracking();
        Ok(())
    }

    /// Moves `CLIENT TRACKING` to the connection's new shard. If its prefixes cannot be tracked there, closes the connection, which makes
    /// the client empty its cache.
    fn renew_tracking(&mut self) {
        if let Some(tracking) = &mut *self.client.tracking.lock() {
            self.session.ended |= tracking.renew(&self.shared.trackers, &self.caller, &self.session.keyspace).is_err();
        }
    }

    /// Switches to the login's token and shard. The selected database number does not change, as in Redis.
    fn log_in(&mut self, login: &Login) -> Result<(), ApiError> {
        let (named, current) = (login.keyspace.as_ref(), &self.session.keyspace);
        let caller = self.caller.log_in(named.and_then(Keyspace::only), login.token);
        let logged_in = caller.and_then(|caller| Ok((caller, named.unwrap_or(current).select(current.database())?)));
        self.admission.on_login(logged_in.is_ok());
        (self.caller, self.session.keyspace) = logged_in?;
        self.renew_tracking();
        if login.wants_quorum_reads {
            self.session.consistency = Consistency::Quorum;
        }
        Ok(())
    }

    /// Starts a command that runs alone, or in the sequence if `is_sequenced`.
    fn begin_alone(&mut self, alone: Alone, bytes: usize, is_sequenced: bool) {
        self.slice.spend(LARGE_ITEM_STEPS);
        let (context, sequence) = (self.context(), is_sequenced.then(|| self.sequence.tag(self.session.id)));
        match alone {
            Alone::Keys(several) => self.begin_on_keys(context, several, bytes, sequence),
            Alone::Script(call) => match context.find_script(call) {
                Ok(call) => self.begin_script(context, call, bytes, sequence),
                Err(refusal) => self.refuse(&refusal),
            },
            Alone::Job(job) if job.may_write => self.start(Order::Alone, Class::Other, bytes, (job.run)(context)),
            Alone::Job(job) => self.start_read(Class::Other, bytes, (job.run)(context)),
            Alone::Watch(keys) => {
                let (watched, is_pipelined) = (Arc::clone(&self.watched), !self.input.is_empty());
                self.start(Order::Alone, Class::Read, bytes, context.watch(keys, watched, is_pipelined));
            }
            Alone::Exec(queue) => self.begin_exec(context, queue, bytes, sequence),
            Alone::ExecWithArguments => {
                *self.watched.lock() = Watched::default();
                let why = "EXECABORT Transaction discarded because of: wrong number of arguments for 'exec' command";
                self.refuse(&Refusal::new(why));
            }
        }
    }

    /// Starts a command on several keys, or one that may block.
    fn begin_on_keys(&mut self, context: Context, several: Several, bytes: usize, sequence: Option<Arc<SequenceTag>>) {
        match several {
            Several::Blocking(pop) => {
                self.count_as_worker(&pop);
                self.reads_ahead = self.caller.presence().is_over_tcp();
                let class = if pop.wait.awaited.is_read() { Class::Read } else { Class::Write };
                self.start(Order::Alone, class, bytes, context.pop(pop, self.session.id));
            }
            Several::PutEach(pairs) if sequence.is_none() => {
                self.start(Order::Alone, Class::Write, bytes, context.put_each(pairs));
            }
            Several::Atomic(..) | Several::PutEach(_) => {
                let (order, batch) = (order_of(sequence.as_deref()), CommandBatch::of(several));
                let job = run_sized(bytes, || context.atomically(batch, Watched::default(), sequence));
                self.start(order, Class::Write, bytes, job);
            }
            Several::Query(keys, program) => self.start_read(Class::Read, bytes, context.query(keys, program)),
            Several::ReadEach(keys, tally) => self.start_read(Class::Read, bytes, context.read_each(keys, tally)),
            Several::DeleteEach(keys) => self.start(Order::Alone, Class::Write, bytes, context.delete_each(keys)),
            Several::Faulty(key, faulty) => self.start_read(Class::Read, bytes, context.faulty(key, faulty)),
        }
    }

    /// Counts the connection as a job queue consumer of the pop's shard. That shard's commands then wait out outages (`workers.rs`).
    fn count_as_worker(&mut self, pop: &BlockingPop) {
        let Some(Ok(shard)) = pop.wait.keys.first().map(|key| self.session.keyspace.shard_of(key.as_str())) else {
            return;
        };
        if self.worker.as_ref().is_none_or(|worker| worker.shard != *shard) && self.caller.may(Want::Write(&shard)) {
            self.worker = Some(self.shared.workers.add(shard.into_owned()));
        }
    }

    fn begin_script(&mut self, context: Context, call: ScriptCall, bytes: usize, sequence: Option<Arc<SequenceTag>>) {
        let order = order_of(sequence.as_deref());
        let (may_write, batch) = (call.may_write(), CommandBatch::of(BatchItem::Script(call)));
        let job = run_sized(bytes, || context.atomically(batch, Watched::default(), sequence));
        if may_write {
            return self.start(order, Class::Write, bytes, job);
        }
        // A read-only script is cancelled if its client leaves.
        let presence = self.caller.presence().clone();
        self.start(order, Class::Write, bytes, async move { presence.unless_left(job).await? });
    }

    fn begin_exec(&mut self, context: Context, queue: Queue, bytes: usize, sequence: Option<Arc<SequenceTag>>) {
        let watched = std::mem::take(&mut *self.watched.lock());
        // A command was refused while it was being queued.
        if queue.is_spoilt {
            return self.refuse(&Refusal::new("EXECABORT Transaction discarded because of previous errors."));
        }
        let (order, bytes, session) = (order_of(sequence.as_deref()), bytes + queue.bytes, self.session.clone());
        self.slice.spend(queue.bytes);
        let job = run_sized(bytes, || context.exec(queue, watched, session, &self.client, sequence));
        self.start(order, Class::Write, bytes, job);
    }

    /// Starts a job that is cancelled if its client leaves. A job that may write is not cancelled, because a client need not wait for
    /// its reply.
    fn start_read(
        &mut self,
        class: Class,
        bytes: usize,
        job: impl Future<Output = Result<Answered, ApiError>> + Send + 'static,
    ) {
        let (presence, job) = (self.caller.presence().clone(), Box::pin(job));
        self.start(Order::Alone, class, bytes, async move { presence.unless_left(job).await? });
    }
}

fn order_of(sequence: Option<&SequenceTag>) -> Order {
    if sequence.is_some() { Order::Sequence } else { Order::Alone }
}

/// Runs work whose duration is proportional to the length of a command. During a long one, another thread serves other connections.
fn run_sized<T>(bytes: usize, work: impl FnOnce() -> T) -> T {
    if bytes >= LONG_COMMAND_BYTES { crate::blocking::in_place(work) } else { work() }
}

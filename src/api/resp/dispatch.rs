//! When a connection's next request may begin, and which way it takes.

use std::sync::Arc;

use super::admission::Admission;
use super::args::Refusal;
use super::atomic::{BatchItem, CommandBatch};
use super::connection::{Begun, Connection};
use super::context::{Answered, Context};
use super::flight::Weight;
use super::keyspace::Keyspace;
use super::operation::{Needs, Several, Single};
use super::reply::Reply;
use super::request::{Alone, AtOnce, Caller, Login, Queue, Request};
use super::watched::Watched;
use crate::api::budget::LARGE_ITEM_STEPS;
use crate::api::command::{Address, Consistency};
use crate::api::error::ApiError;
use crate::api::metrics::Class;

/// The most edits that a connection works out on its own task before other tasks have their turn.
const LONE_EDITS_MAX: usize = 16;

impl Connection {
    /// Begins a request whose command took so many `bytes`, unless its order has it wait.
    pub(super) fn begin(&mut self, request: Request, bytes: usize) -> Begun {
        if self.alone {
            return Begun::NotYet(request);
        }
        if self.session.is_tracking && (self.running.is_empty() || matches!(request, Request::OnKey(..))) {
            let Self { session, guest, shared, client, .. } = self;
            let command = session.commands;
            Caller { session, guest, shared, client }.track(&request, command);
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
            Request::Alone(_) | Request::Pubsub(_) | Request::Publish(_) if !self.running.is_empty() => {
                return Begun::NotYet(request);
            }
            Request::Pubsub(change) => return self.pubsub(change),
            Request::Publish(publish) => self.publish(publish),
            Request::Alone(alone) => self.begin_alone(alone, bytes),
        }
        Begun::Yes
    }

    fn is_busy(&self, at: &Address) -> bool {
        !self.busy_keys.is_empty() && self.busy_keys.contains(at)
    }

    /// Edits need not wait for each other here: their key's queue keeps them in order.
    fn may_follow(&self, at: &Address, single: &Single) -> bool {
        matches!(single, Single::Edit { .. }) && self.queued_edits.contains_key(at)
    }

    fn begin_on_key(&mut self, at: Address, single: Single, bytes: usize) {
        match single {
            Single::Read(view) => self.begin_read(at, view, bytes),
            Single::Write(update, answer) if answer.needs == Needs::ValueBefore => {
                let weight = self.weigh_with_reply(&at, bytes);
                let job = self.context().exchange(at.clone(), update, answer);
                self.start(Some(at), Class::Write, weight, job);
            }
            Single::Write(update, answer) => {
                let found = self.guest.value_bytes(&at);
                let job = self.context().write(at.clone(), found, update, answer);
                self.start(Some(at), Class::Write, Weight::of_row(bytes, found, None), job);
            }
            Single::Edit { growth, .. } => {
                let queued = self.queued_edits.entry(at.clone()).or_default();
                *queued += 1;
                // Edits of one key share its row. A few bytes may ask for a large value.
                let found = if *queued == 1 { self.guest.value_bytes(&at) } else { Some(0) };
                let weight = Weight::of_row(bytes, found, None).at_least(growth.min(self.value_bytes_max));
                // No job is polled while the connection waits for its peers.
                let may_go_alone = *queued == 1 && !self.waits_for_peers && self.running.len() < LONE_EDITS_MAX;
                let job = self.context().edit(&at, found.filter(|_| may_go_alone), growth, single);
                self.start(Some(at), Class::Write, weight, job);
            }
        }
    }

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
                self.guest = self.guest.showing(None);
                self.client.stop_tracking(&mut self.session);
                self.session.reset();
                self.handle(|_, reply| reply.simple("RESET"));
            }
        }
    }

    /// Runs a handler. `CLIENT LIST` is up to date for it, and with what it changed.
    fn handle(&mut self, handler: impl FnOnce(&mut Caller<'_>, &mut Reply<'_>)) {
        self.show(true);
        let Self { session, guest, shared, client, replies, .. } = self;
        replies.write(session.version, |reply| handler(&mut Caller { session, guest, shared, client }, reply));
        client.choose(session);
    }

    /// Asks for no rights: each command does. After a refusal, a pipeline would go on in the database before.
    pub(super) fn select(&mut self, database: u8) -> Result<(), ApiError> {
        self.session.keyspace = self.session.keyspace.select(database)?;
        self.client.choose(&self.session);
        self.renew_tracking();
        Ok(())
    }

    /// A connection whose prefixes cannot be tracked in its new shard ends: clients empty their cache then.
    fn renew_tracking(&mut self) {
        if let Some(tracking) = &mut *self.client.tracking.lock() {
            self.session.ended |= tracking.renew(&self.shared.trackers, &self.guest, &self.session.keyspace).is_err();
        }
    }

    /// The number of the database stays, as in Redis.
    fn log_in(&mut self, login: &Login) -> Result<(), ApiError> {
        let (named, current) = (login.keyspace.as_ref(), &self.session.keyspace);
        let guest = self.guest.log_in(named.and_then(Keyspace::only), login.token);
        let logged_in = guest.and_then(|guest| Ok((guest, named.unwrap_or(current).select(current.database())?)));
        self.admission.on_login(logged_in.is_ok());
        (self.guest, self.session.keyspace) = logged_in?;
        self.renew_tracking();
        if login.wants_quorum_reads {
            self.session.consistency = Consistency::Quorum;
        }
        Ok(())
    }

    fn begin_alone(&mut self, alone: Alone, bytes: usize) {
        self.slice.spend(LARGE_ITEM_STEPS);
        let context = self.context();
        match alone {
            Alone::Keys(several) => self.begin_on_keys(context, several, bytes),
            Alone::Script(call) => match context.find_script(call) {
                Ok(call) => {
                    let may_write = call.may_write();
                    let job = context.atomically(CommandBatch::of(BatchItem::Script(call)));
                    if may_write {
                        self.start(None, Class::Write, bytes, job);
                    } else {
                        self.start_read(Class::Write, bytes, job);
                    }
                }
                Err(refusal) => self.refuse(&refusal),
            },
            Alone::Job(job) if job.may_write => self.start(None, Class::Other, bytes, (job.run)(context)),
            Alone::Job(job) => self.start_read(Class::Other, bytes, (job.run)(context)),
            Alone::Watch(keys) => {
                let (watched, is_pipelined) = (Arc::clone(&self.watched), !self.input.is_empty());
                self.start(None, Class::Read, bytes, context.watch(keys, watched, is_pipelined));
            }
            Alone::Exec(queue) => self.begin_exec(context, queue, bytes),
            Alone::ExecWithArguments => {
                *self.watched.lock() = Watched::default();
                let why = "EXECABORT Transaction discarded because of: wrong number of arguments for 'exec' command";
                self.refuse(&Refusal::new(why));
            }
        }
    }

    fn begin_on_keys(&mut self, context: Context, several: Several, bytes: usize) {
        match several {
            Several::Blocking(pop) => self.start(None, Class::Write, bytes, context.pop(pop, self.session.id)),
            Several::Atomic(..) => self.start(None, Class::Write, bytes, context.atomically(CommandBatch::of(several))),
            Several::Query(keys, program) => self.start_read(Class::Read, bytes, context.query(keys, program)),
            Several::ReadEach(keys, tally) => self.start_read(Class::Read, bytes, context.read_each(keys, tally)),
            Several::DeleteEach(keys) => self.start(None, Class::Write, bytes, context.delete_each(keys)),
            Several::PutEach(pairs) => self.start(None, Class::Write, bytes, context.put_each(pairs)),
            Several::Faulty(key, faulty) => self.start_read(Class::Read, bytes, context.faulty(key, faulty)),
        }
    }

    fn begin_exec(&mut self, context: Context, queue: Queue, bytes: usize) {
        let watched = std::mem::take(&mut *self.watched.lock());
        if queue.is_spoilt {
            return self.refuse(&Refusal::new("EXECABORT Transaction discarded because of previous errors."));
        }
        let job = context.exec(queue.commands, watched, self.session.clone(), Arc::clone(&self.client));
        self.start(None, Class::Write, bytes + queue.bytes, job);
    }

    /// Begins a job that ends when its client leaves. One that may write does not: a client need not wait for its answer.
    fn start_read(
        &mut self,
        class: Class,
        bytes: usize,
        job: impl Future<Output = Result<Answered, ApiError>> + Send + 'static,
    ) {
        let (presence, job) = (self.guest.presence().clone(), Box::pin(job));
        self.start(None, class, bytes, async move { presence.unless_left(job).await? });
    }
}

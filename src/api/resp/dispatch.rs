//! Starts a connection's next request, by the way that `way.rs` has chosen.
//!
//! A `Job` is a command without keys that has to wait for the node, such as `SCAN`.

use std::sync::Arc;

use super::admission::MultiAndLogin;
use super::args::Refusal;
use super::atomic::{AtomicGroup, AtomicItem};
use super::connection::{Connection, StartResult};
use super::context::{CommandResponse, Context};
use super::keyspace::Keyspace;
use super::operation::{MultiKeyOp, SingleKeyOp};
use super::order::{Order, ReplySize};
use super::pubsub::Publish;
use super::read_run::UNKNOWN_VALUE_BYTES;
use super::replies::ReplyMode;
use super::reply::Reply;
use super::request::{Exclusive, HandlerContext, Immediate, Job, Login, Queue, Request};
use super::script::ScriptCall;
use super::tracking::Tracking;
use super::transaction::tracked_keys;
use super::views::ReplyNeeds;
use super::wait::BlockingPop;
use super::watched::Watched;
use super::way::Way;
use crate::api::access::Permission;
use crate::api::admission::budget::{LARGE_ITEM_STEPS, READ_STEPS};
use crate::api::admission::connection_in_flight::CommandCost;
use crate::api::error::ApiError;
use crate::api::execution::command::Address;
use crate::api::execution::executor::{CommandKind, after_unknown_error};
use crate::api::metrics::Class;
use crate::blocking::in_place_if_long;
use crate::types::Key;

/// How a request begins whose keys `CLIENT TRACKING` may record.
pub(super) enum TrackedStart {
    /// Not before a replica follows its keys.
    Later,
    /// At once. These keys of a script or transaction are not followed yet, and are checked after it has run.
    Now(Option<Arc<[Key]>>),
}

impl Connection {
    /// Starts a request whose command had this many `bytes`, unless it has to wait for earlier commands.
    pub(super) fn begin(&mut self, request: Request, bytes: usize) -> StartResult {
        if self.is_client_gone && request.is_read() {
            return StartResult::Started;
        }
        let remote_read =
            (self.order.is_idle() && !self.is_on_log()).then(|| self.remote_read_shard(&request)).flatten();
        if remote_read.is_some() && self.gather_input() {
            return StartResult::Deferred(request);
        }
        let is_read_here = self.is_read_here(&request);
        let way = match remote_read {
            Some(_) => Some(Way::Alone),
            None if is_read_here => self.way_to_copy(&request),
            None => self.way_of(&request, bytes),
        };
        let Some(way) = way else { return StartResult::Deferred(request) };
        let needs_data = matches!(request, Request::OnKey(..) | Request::Exclusive(_));
        let lacks_voters = matches!(request, Request::Publish(_)) && self.caller.messages().is_cut_off();
        if (needs_data || lacks_voters)
            && let Some(why) = self.refuses_as_loading()
        {
            self.refuse_request(request, &Refusal { line: format!("LOADING {why}"), label: "busy", cause: None });
            return StartResult::Started;
        }
        if self.is_after_unknown && request.may_have_effect() {
            self.refuse_request(request, &after_unknown_error().into());
            return StartResult::Started;
        }
        if let Some(remote_read) = remote_read {
            self.begin_remote_reads(remote_read, request, bytes);
            return StartResult::Started;
        }
        if matches!(request, Request::Exclusive(_)) && self.waits_for_scripts(&request) {
            return StartResult::Deferred(request);
        }
        let TrackedStart::Now(unfollowed_keys) = self.follow_tracked_keys(&request) else {
            return StartResult::Deferred(request);
        };
        self.track_keys(&request);
        let unleased = if is_read_here { Some(request) } else { self.begin_if_leased(request, bytes) };
        let Some(request) = unleased else { return StartResult::Started };
        match request {
            Request::OnKey(key, single_key_op) => match self.session.keyspace.address(key) {
                Ok(address) => self.begin_on_key(address, single_key_op, bytes, way),
                Err(error) => self.fail(&error),
            },
            Request::Immediate(immediate) => self.answer_immediately(immediate),
            Request::SubscriptionChange(change) => return self.change_subscriptions(change),
            Request::Publish(publish) if way == Way::Alone => return self.publish(publish),
            Request::Publish(publish) => self.queue_publish(publish, bytes),
            Request::Exclusive(exclusive) => {
                self.begin_exclusive(Context { unfollowed_keys, ..self.context() }, exclusive, bytes, way);
            }
        }
        StartResult::Started
    }

    /// Whether other nodes are being asked for scripts that the request needs. Begins that if need be.
    fn waits_for_scripts(&mut self, request: &Request) -> bool {
        if self.script_search.running.is_none() {
            let is_known = |digest: &[u8]| self.shared.scripts.find(&self.session.keyspace.shard.org, digest).is_some();
            let missing = self.script_search.take_missing(request, is_known);
            if !missing.is_empty() {
                self.script_search.start(self.context(), missing);
            }
        }
        self.script_search.running.is_some()
    }

    /// Has a replica follow the keys that the request tracks in a remote shard.
    ///
    /// A script or transaction does not wait for that, because it takes two round trips at the home. With `NOLOOP` it does, since
    /// the check afterwards would invalidate what it has written.
    pub(super) fn follow_tracked_keys(&mut self, request: &Request) -> TrackedStart {
        let command = self.session.command_count;
        if self.change_waits.is_empty()
            && self.session.is_tracking
            && (self.is_on_log() || !self.caller.service().replicator.holds_every_shard())
            && std::mem::replace(&mut self.followed_command, command) != command
            && let Some(tracking) = &mut *self.client.tracking.lock()
        {
            let (command, keys) = tracked_keys(request, command, &self.caller);
            let (service, keyspace) = (self.caller.service(), &self.session.keyspace);
            let waits = tracking.follow_reads(&self.shared.trackers, keyspace, command, &keys);
            let is_group = matches!(
                request,
                Request::Exclusive(Exclusive::Script(_) | Exclusive::Exec(_) | Exclusive::Keys(MultiKeyOp::Atomic(..)))
            );
            if is_group
                && self.session.own_writes.is_none()
                && !waits.is_empty()
                && tracking.records(command)
                && let Ok(shard) = keyspace.common_shard(&keys.iter().collect::<Vec<_>>())
                && service.reads_on_replicas(&shard)
            {
                return TrackedStart::Now(Some(service.unfollowed_among(&shard, keys).into()));
            }
            self.change_waits.extend(waits);
        }
        if self.change_waits.is_empty() { TrackedStart::Now(None) } else { TrackedStart::Later }
    }

    /// `CLIENT TRACKING`: records the request's keys before they are read, so that no change after the read is missed.
    fn track_keys(&mut self, request: &Request) {
        if self.session.is_tracking {
            let Self { session, caller, shared, client, .. } = self;
            let command_number = session.command_count;
            HandlerContext { session, caller, shared, client }.track(request, command_number);
        }
    }

    /// Why to reply with `LOADING`, if the cluster is still restoring or converting its data. Clients know that error, and wait. An
    /// unauthenticated client gets the authentication error instead.
    ///
    /// Clients resend a whole pipeline, so once one command is refused, the rest is too. The reason is cleared when the input is used up.
    pub(super) fn refuses_as_loading(&mut self) -> Option<&'static str> {
        self.loading = self.loading.or(self.caller.service().loading().filter(|_| !self.caller.is_unauthenticated()));
        self.loading
    }

    /// Refuses a request, unless it is a job that can answer without the data.
    fn refuse_request(&mut self, request: Request, refusal: &Refusal) {
        if let Request::Exclusive(Exclusive::Job(Job { fallback: Some(handler), .. })) = request {
            return self.run_handler(handler);
        }
        // Even a refused `EXEC` clears the keys of `WATCH`.
        if matches!(request, Request::Exclusive(Exclusive::Exec(_) | Exclusive::ExecWithArguments)) {
            *self.watched.lock() = Watched::default();
        }
        self.refuse(refusal);
    }

    /// Starts a command on one key. `start` takes which later commands wait for it, its class for metrics, its cost and its future.
    fn begin_on_key(&mut self, address: Address, single_key_op: SingleKeyOp, bytes: usize, way: Way) {
        match (way, single_key_op) {
            (Way::Alone, SingleKeyOp::Read(read_command)) => self.begin_read(address, read_command, bytes),
            (Way::Alone, SingleKeyOp::Write(update, outcome_reply)) => {
                let stored_bytes = self.caller.value_bytes(&address);
                let job = self.context().propose_write(address.clone(), stored_bytes, update, outcome_reply);
                self.start(Order::Key(address), Class::Write, CommandCost::of_row(bytes, stored_bytes, None), job);
            }
            (_, single_key_op) => self.queue_on_key(address, single_key_op, bytes),
        }
    }

    fn queue_publish(&mut self, publish: Publish, bytes: usize) {
        let (mut context, shard) = (self.context(), self.session.keyspace.shard.clone());
        // It is charged once, however often its batch runs.
        if let Err(why) = context.caller.prepay(&shard, 1) {
            return self.fail(&why);
        }
        let group = AtomicGroup::of(AtomicItem::Publish(publish));
        let job = context.queue_group(CommandKind::Publish, group, Watched::default(), Some(&mut self.sequence));
        self.start(Order::Sequence(shard, ReplySize::Known), Class::Write, bytes, job);
    }

    fn queue_on_key(&mut self, address: Address, single_key_op: SingleKeyOp, bytes: usize) {
        let (class, sends_value) = match &single_key_op {
            SingleKeyOp::Read(_) => (Class::Read, true),
            SingleKeyOp::Write(_, outcome_reply) => (Class::Write, outcome_reply.needs == ReplyNeeds::ValueBefore),
            SingleKeyOp::Edit { .. } => (Class::Write, false),
        };
        // Each batch bounds its rows, and reserves their memory. So a row counts only if a reply may hold it.
        let stored_bytes = if sends_value || self.order.is_idle() { self.caller.value_bytes(&address) } else { None };
        let cost = if sends_value {
            // Without a copy no size is certain, and the replies to one request are bounded anyway.
            let is_remote = || self.is_on_log() || self.caller.service().replicator.is_remote(&address.shard);
            let expected_bytes = stored_bytes.or_else(|| is_remote().then_some(UNKNOWN_VALUE_BYTES));
            CommandCost::of_row(bytes, expected_bytes, Some(self.value_bytes_max)).at_least(self.order.largest_bytes)
        } else {
            // A short command may still create a large value.
            CommandCost::from(bytes).at_least(single_key_op.growth().min(self.value_bytes_max))
        };
        let order = Order::Sequence(address.shard.clone(), ReplySize::Known);
        let job = self.context().queue_on_key(address, stored_bytes, single_key_op, Some(&mut self.sequence));
        self.start_queued(order, class, cost, job);
    }

    /// Starts a command that may be a non-blocking pop. On the log, the leader undoes that.
    fn start_queued(
        &mut self,
        order: Order,
        class: Class,
        cost: CommandCost,
        job: impl Future<Output = Result<CommandResponse, ApiError>> + Send + 'static,
    ) {
        if self.is_awaited_pop() && !self.is_on_log() {
            self.start(order, class, cost, self.context().give_back_if_late(job));
        } else {
            self.start(order, class, cost, job);
        }
    }

    /// Answers a command about the connection or the server, which needs no key.
    fn answer_immediately(&mut self, immediate: Immediate) {
        match immediate {
            Immediate::Constant(answer) => self.answer(answer),
            Immediate::ServerQuery(handler) | Immediate::Action(None, handler) => self.run_handler(handler),
            // The connection stays usable, as in Redis. Some clients know this very text, and go on after a warning.
            Immediate::Action(Some(login), _) if login.is_password_only && !self.caller.takes_tokens() => {
                let line = "ERR AUTH <password> called without any password configured for the default user. \
                            Are you sure your configuration is correct?";
                self.answer(|reply| reply.refusal(&Refusal::new(line)));
            }
            Immediate::Action(Some(login), handler) => match self.log_in(&login) {
                Ok(()) => self.run_handler(handler),
                Err(error) => self.fail(&error),
            },
            Immediate::Ping(text) if self.is_subscribed() => self.answer(|reply| {
                reply.push_header(2);
                reply.bulk(b"pong");
                reply.bulk(&text.unwrap_or_default());
            }),
            Immediate::Ping(text) => self.answer(|reply| reply.pong(text.as_deref())),
            Immediate::Select(database) => match self.select(database) {
                Ok(()) => self.answer(|reply| reply.ok()),
                Err(error) => self.fail(&error),
            },
            Immediate::Unwatch => {
                *self.watched.lock() = Watched::default();
                self.answer(|reply| reply.ok());
            }
            Immediate::SetReplyMode(mode) => {
                self.replies.set_mode(mode);
                self.answer(|reply| reply.ok());
            }
            Immediate::Monitor => self.start_monitoring(),
            Immediate::Reset => {
                self.monitoring = None;
                if !self.replies.is_skipping() {
                    self.replies.set_mode(ReplyMode::On);
                }
                *self.watched.lock() = Watched::default();
                self.subscriptions = None;
                self.multi_and_login = MultiAndLogin::default();
                // Log out: the caller presents no token from now on.
                self.caller = self.caller.with_token(None);
                self.client.stop_tracking(&mut self.session);
                self.session.reset();
                self.run_handler(|_, reply| reply.simple("RESET"));
            }
        }
    }

    /// Runs a handler. The connection's entry in `CLIENT LIST` is updated before the handler runs, and again with what it changed.
    fn run_handler(&mut self, handler: impl FnOnce(&mut HandlerContext<'_>, &mut Reply<'_>)) {
        let has_begun = true;
        self.update_client_entry(has_begun);
        let Self { session, caller, shared, client, replies, .. } = self;
        let (command, mut has_failed) = (session.last_command, false);
        replies.write(session.version, |reply| {
            has_failed = reply
                .write_and_is_error(|reply| handler(&mut HandlerContext { session, caller, shared, client }, reply));
        });
        if has_failed {
            shared.statistics.counters_of(command).failed.add(1);
        }
        client.update_session(session);
        self.change_waits.extend(client.ended_pops.lock().drain(..).map(|gone| Box::pin(gone.cancelled_owned()) as _));
        if session.is_tracking {
            self.change_waits.extend(client.tracking.lock().iter().flat_map(Tracking::prefix_waits));
        }
    }

    /// Switches to another database. Checks no rights, because each command does. If `SELECT` were refused, the rest of a pipeline would
    /// run in the previous database.
    pub(super) fn select(&mut self, database: u8) -> Result<(), ApiError> {
        self.session.keyspace = self.session.keyspace.select(database)?;
        self.client.update_session(&self.session);
        self.reapply_tracking();
        Ok(())
    }

    /// Moves `CLIENT TRACKING` to the connection's new shard. If its prefixes cannot be tracked there, closes the connection, which makes
    /// the client empty its cache.
    fn reapply_tracking(&mut self) {
        if let Some(tracking) = &mut *self.client.tracking.lock() {
            let result = tracking.reapply_options(&self.shared.trackers, &self.caller, &self.session.keyspace);
            self.session.is_closing |= result.is_err();
        }
    }

    /// Switches to the login's token and shard. The selected database number does not change, as in Redis.
    fn log_in(&mut self, login: &Login) -> Result<(), ApiError> {
        // `requested` is `None` if the user name leaves the keyspace as it is.
        let (requested, current) = (login.keyspace.as_ref(), &self.session.keyspace);
        let caller = self.caller.log_in(requested.and_then(Keyspace::single_shard), login.token);
        let logged_in = caller.and_then(|caller| {
            let keyspace = requested.unwrap_or(current).select(current.database())?;
            Ok((caller, keyspace))
        });
        self.multi_and_login.on_login(logged_in.is_ok());
        (self.caller, self.session.keyspace) = logged_in?;
        // A monitor has the rights of its earlier login.
        self.monitoring = None;
        self.reapply_tracking();
        if let Some(consistency) = login.consistency {
            self.session.set_consistency(consistency);
        }
        Ok(())
    }

    fn begin_exclusive(&mut self, context: Context, exclusive: Exclusive, bytes: usize, way: Way) {
        // A queued command is charged to the task of its batch.
        self.time_slice.spend(if way == Way::Alone { LARGE_ITEM_STEPS } else { READ_STEPS });
        let order = match self.sequence_shard(&exclusive).filter(|_| way == Way::InSequence) {
            Some(shard) => Order::Sequence(shard.into_owned(), ReplySize::Unknown),
            None => Order::Exclusive,
        };
        match exclusive {
            Exclusive::Keys(multi_key_op) => self.begin_on_keys(context, multi_key_op, bytes, way, order),
            Exclusive::Script(call) => match context.find_script(call) {
                Ok(call) => self.begin_script(context, call, bytes, way, order),
                Err(refusal) => self.refuse(&refusal),
            },
            Exclusive::Job(Job { in_transaction: Some(search), may_write: false, .. }) if self.searches_at_leader() => {
                self.begin_search(context, search, bytes);
            }
            Exclusive::Job(job) if job.may_write => {
                self.start(Order::Exclusive, Class::Other, bytes, (job.run)(context));
            }
            Exclusive::Job(job) => self.start_cancellable(Class::Other, bytes, (job.run)(context)),
            Exclusive::Watch(keys) => {
                let (watched, is_pipelined) = (Arc::clone(&self.watched), !self.input.is_empty());
                self.start(Order::Exclusive, Class::Read, bytes, context.watch(keys, watched, is_pipelined));
            }
            Exclusive::Exec(queue) => self.begin_exec(context, queue, bytes, way, order),
            Exclusive::ExecWithArguments => {
                *self.watched.lock() = Watched::default();
                let why = "EXECABORT Transaction discarded because of: wrong number of arguments for 'exec' command";
                self.refuse(&Refusal::new(why));
            }
        }
    }

    /// Starts a command on several keys, or one that may block.
    fn begin_on_keys(&mut self, context: Context, multi_key_op: MultiKeyOp, bytes: usize, way: Way, order: Order) {
        match multi_key_op {
            MultiKeyOp::Blocking(pop) => {
                self.count_as_worker(&pop);
                // Over TCP, only reading on to the end of the input shows that a blocked client has left.
                self.reads_ahead = self.caller.client_probe().is_over_tcp();
                let class = if pop.wait.awaited.is_read() { Class::Read } else { Class::Write };
                self.start(Order::Exclusive, class, bytes, context.pop(pop, self.session.id));
            }
            MultiKeyOp::PutEach(pairs) if way == Way::Alone => {
                self.start(Order::Exclusive, Class::Write, bytes, context.put_each(pairs));
            }
            MultiKeyOp::DeleteEach(keys) if !matches!(&order, Order::Sequence(shard, _) if context.check_edit(shard).is_ok()) =>
            {
                self.start(order, Class::Write, bytes, context.delete_each(keys));
            }
            MultiKeyOp::Atomic(..) | MultiKeyOp::PutEach(_) | MultiKeyOp::DeleteEach(_) => {
                let (group, sequence) =
                    (AtomicGroup::of(multi_key_op), (way == Way::InSequence).then_some(&mut self.sequence));
                let job = in_place_if_long(bytes, || context.atomically(group, Watched::default(), sequence));
                self.start_queued(order, Class::Write, bytes.into(), job);
            }
            MultiKeyOp::ReadEach(..) | MultiKeyOp::Query(..) if way == Way::InSequence => {
                let (kind, group) = (context.read_kind(&context.keyspace.shard), AtomicGroup::of(multi_key_op));
                let job = context.queue_group(kind, group, Watched::default(), Some(&mut self.sequence));
                self.start(order, Class::Read, bytes, job);
            }
            MultiKeyOp::Query(keys, program) => {
                self.start_cancellable(Class::Read, bytes, context.query(keys, program));
            }
            MultiKeyOp::ReadEach(keys, reply_kind) => {
                self.start_cancellable(Class::Read, bytes, context.read_each(keys, reply_kind));
            }
            MultiKeyOp::InvalidArguments(key, invalid) => {
                self.start_cancellable(Class::Read, bytes, context.reply_to_invalid(key, invalid));
            }
        }
    }

    /// Counts the connection as a job queue consumer of the pop's shard. That shard's commands then wait out outages (`workers.rs`).
    fn count_as_worker(&mut self, pop: &BlockingPop) {
        let Some(Ok(shard)) = pop.wait.keys.first().map(|key| self.session.keyspace.shard_of(key.as_str())) else {
            return;
        };
        if self.worker.as_ref().is_none_or(|worker| worker.shard != *shard)
            && self.caller.may(Permission::Write(&shard))
        {
            self.worker = Some(self.shared.executor.workers.add(shard.into_owned()));
        }
    }

    fn begin_script(&mut self, context: Context, call: ScriptCall, bytes: usize, way: Way, order: Order) {
        let sequence = (way == Way::InSequence).then_some(&mut self.sequence);
        let (may_write, group) = (call.may_write(), AtomicGroup::of(AtomicItem::Script(call)));
        let job = in_place_if_long(bytes, || context.atomically(group, Watched::default(), sequence));
        if may_write {
            return self.start(order, Class::Write, bytes, job);
        }
        // A read-only script is cancelled if its client leaves. It goes through the executor like any script, and is counted like one.
        let presence = self.caller.client_probe().clone();
        self.start(order, Class::Write, bytes, async move { presence.unless_disconnected(job).await? });
    }

    fn begin_exec(&mut self, context: Context, queue: Queue, bytes: usize, way: Way, order: Order) {
        let watched = std::mem::take(&mut *self.watched.lock());
        // A command was refused while it was being queued.
        if queue.is_aborted {
            return self.refuse(&Refusal::new("EXECABORT Transaction discarded because of previous errors."));
        }
        let (bytes, session) = (bytes + queue.bytes, self.session.clone());
        self.time_slice.spend(queue.bytes);
        let sequence = (way == Way::InSequence).then_some(&mut self.sequence);
        let context = Context { takes: queue.effects.take(), ..context };
        let job = in_place_if_long(bytes, || context.exec(queue, watched, session, &self.client, sequence));
        self.start(order, Class::Write, bytes, job);
    }

    /// Starts a job that is cancelled if its client leaves. A job that may write is not cancelled, because a client need not wait for
    /// its reply.
    fn start_cancellable(
        &mut self,
        class: Class,
        bytes: usize,
        job: impl Future<Output = Result<CommandResponse, ApiError>> + Send + 'static,
    ) {
        let (presence, job) = (self.caller.client_probe().clone(), Box::pin(job));
        self.start(Order::Exclusive, class, bytes, async move { presence.unless_disconnected(job).await? });
    }
}

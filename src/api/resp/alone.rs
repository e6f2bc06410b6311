//! Commands that run alone: those of several keys, and of the whole keyspace.

use std::sync::Arc;

use bytes::BytesMut;

use super::args::{Limits, Refusal};
use super::atomic::{Batch, Step, Watched};
use super::commands::parse;
use super::connection::{COMMAND_BYTES_MAX, Connection};
use super::exec::{Answered, Context};
use super::inline::Words;
use super::parse::ARGS_MANY;
use super::reply::{Reply, check_reply_bytes};
use super::request::{Meta, Queue, Request};
use super::script::Call;
use super::{cost, server};
use crate::api::access::Want;
use crate::api::budget::Slice;
use crate::api::error::ApiError;
use crate::api::metrics::Class;
use crate::blocking;

impl Connection {
    pub(super) fn begin_alone(&mut self, request: Request, bytes: usize) {
        let mut context = self.context();
        let paid = match &request {
            Request::MGet(keys) | Request::ExistsMany(keys) | Request::DelMany(keys) => {
                context.guest.prepay(&context.keyspace.shard, keys.len())
            }
            Request::MSet(pairs) => context.guest.prepay(&context.keyspace.shard, pairs.len()),
            _ => Ok(()),
        };
        if let Err(refused) = paid {
            self.fail(&refused);
            return;
        }
        self.slice.spend(cost::LARGE_ITEM_STEPS);
        match request {
            Request::MGet(keys) => self.start_read(Class::Read, bytes, context.mget(keys)),
            Request::ExistsMany(keys) => self.start_read(Class::Read, bytes, context.exists(keys)),
            Request::MSet(pairs) => self.start(None, Class::Write, bytes, context.mset(pairs)),
            Request::MSetNx(_) | Request::Rename(_) | Request::Copy(_) | Request::Combine(_) => {
                self.start(None, Class::Write, bytes, context.at_once(request));
            }
            Request::DelMany(keys) => self.start(None, Class::Write, bytes, context.del(keys)),
            Request::InfoOfKeyspace(sections) => {
                let others = server::info(&sections, &self.guest, &self.shared);
                self.start_read(Class::Other, bytes, context.info(others));
            }
            Request::Lcs(one, other, form) => self.start_read(Class::Read, bytes, context.lcs(one, other, form)),
            Request::GetFields(key, fields) => self.start_read(Class::Read, bytes, context.get_fields(key, fields)),
            Request::Faulty(key, faulty) => self.start_read(Class::Read, bytes, context.faulty(key, faulty)),
            Request::RandomKey => self.start_read(Class::Other, bytes, context.random_key()),
            Request::DbSize => self.start_read(Class::Other, bytes, context.dbsize()),
            Request::Flush => self.start(None, Class::Other, bytes, context.flush()),
            Request::Keys(pattern) => self.start_read(Class::Other, bytes, context.keys(pattern)),
            Request::Scan(scan) => self.start_read(Class::Other, bytes, context.scan(scan)),
            Request::Watch(keys) => {
                let (watched, is_pipelined) = (Arc::clone(&self.watched), !self.input.is_empty());
                self.start(None, Class::Read, bytes, context.watch(keys, watched, is_pipelined));
            }
            Request::Exec(queue) => self.exec(queue, bytes),
            Request::ExecWithArguments => {
                *self.watched.lock() = Watched::default();
                let why = "EXECABORT Transaction discarded because of: wrong number of arguments for 'exec' command";
                self.refuse(&Refusal::new(why));
            }
            Request::Eval(call) => match context.find_script(call) {
                Ok(call) if !call.may_write() => {
                    self.start_read(Class::Write, bytes, context.at_once(Request::Eval(call)));
                }
                Ok(call) => self.start(None, Class::Write, bytes, context.at_once(Request::Eval(call))),
                Err(refusal) => self.refuse(&refusal),
            },
            Request::LoadScript(text) => self.start(None, Class::Other, bytes, context.load_script(text)),
            // Begun where it is read; they never come here.
            Request::Meta(_) | Request::Read(..) | Request::Write(..) | Request::Edit(..) | Request::Pubsub(_) => {}
        }
    }

    /// Begins a job that ends when its client leaves. One that may write does not: a client need not wait for its answer.
    fn start_read(&mut self, class: Class, bytes: usize, job: impl Future<Output = Answered> + Send + 'static) {
        self.start(None, class, bytes, self.context().unless_left(Box::pin(job)));
    }

    fn exec(&mut self, queue: Queue, bytes: usize) {
        let watched = std::mem::take(&mut *self.watched.lock());
        if queue.is_spoilt {
            return self.refuse(&Refusal::new("EXECABORT Transaction discarded because of previous errors."));
        }
        let (context, mut session) = (self.context(), self.session.clone());
        let (shared, client) = (Arc::clone(&self.shared), Arc::clone(&self.client));
        let job = async move {
            let answer =
                |meta: &Meta, reply: &mut Reply<'_>| session.answer(meta, &context.guest, &shared, &client, reply);
            match context.steps(queue.commands, answer).await {
                Ok(steps) => context.atomically(Batch { steps, watched, is_listed: true }).await,
                Err(why) => context.written(Err(why)),
            }
        };
        self.start(None, Class::Write, bytes + queue.bytes, job);
    }
}

impl Context {
    /// The call with the text of its script. One that is sent along is kept, so strangers may not send any.
    fn find_script(&self, call: Call) -> Result<Call, Refusal> {
        self.guest.check(Want::Anything)?;
        self.scripts.resolve(&self.keyspace.shard.org, call)
    }

    /// What the commands of a transaction mean now. `answer` answers those that concern no key.
    async fn steps(
        &self,
        commands: Vec<Words>,
        mut answer: impl FnMut(&Meta, &mut Reply<'_>),
    ) -> Result<Vec<Step>, ApiError> {
        let (time, mut slice) = (self.guest.time(), Slice::default());
        let (mut steps, mut reply_bytes, mut value_bytes) = (Vec::with_capacity(commands.len()), 0, 0);
        let mut share = self.guest.answer_share(&self.keyspace.shard.org);
        for words in commands {
            let mut understand = || self.step(&words, time, &mut answer);
            let (step, cost) =
                if words.args().len() >= ARGS_MANY { blocking::in_place(understand) } else { understand() };
            match &step {
                Step::Answered(out) => reply_bytes += out.len(),
                Step::Do(request) => value_bytes += request.value_bytes(),
            }
            check_reply_bytes(reply_bytes)?;
            share.resize(reply_bytes)?;
            if value_bytes > COMMAND_BYTES_MAX {
                let why = format!(
                    "the values of a transaction unpack to at most {COMMAND_BYTES_MAX} bytes; nothing was written"
                );
                return Err(ApiError::TooLarge(why));
            }
            steps.push(step);
            slice.pause(cost).await;
        }
        Ok(steps)
    }

    /// One of them, and what it took to understand it.
    fn step(&self, words: &Words, time: i64, answer: &mut impl FnMut(&Meta, &mut Reply<'_>)) -> (Step, usize) {
        let config = self.guest.config();
        let limits = Limits {
            key_bytes_max: config.key_bytes_max,
            value_bytes_max: config.value_bytes_max,
            clock: &|| (time, self.guest.lead()),
        };
        let parsed = parse(words.args(), limits);
        let cost = cost::of_command(parsed.as_ref().ok().map(|(name, _)| *name), words.weight());
        let request = parsed.and_then(|(_, request)| match request {
            Request::Eval(call) => self.find_script(call).map(Request::Eval),
            request => Ok(request),
        });
        let mut out = BytesMut::new();
        let mut reply = Reply::new(&mut out, self.version);
        match request {
            Ok(Request::Meta(meta)) => answer(&meta, &mut reply),
            Ok(request) => return (Step::Do(request), cost),
            Err(refusal) => reply.error(&refusal.line),
        }
        (Step::Answered(out), cost)
    }
}

//! Commands that run alone: those of several keys, and of the whole keyspace.

use std::sync::Arc;

use bytes::BytesMut;

use super::args::{Limits, Refusal};
use super::atomic::{Batch, Step};
use super::commands::parse;
use super::connection::Connection;
use super::reply::Reply;
use super::request::Queue;
use super::request::Request;
use super::script::Call;
use super::server;
use crate::api::access::Want;
use crate::api::metrics::Class;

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
        match request {
            Request::MGet(keys) => self.start(None, Class::Read, bytes, context.mget(keys)),
            Request::ExistsMany(keys) => self.start(None, Class::Read, bytes, context.exists(keys)),
            Request::MSet(pairs) => self.start(None, Class::Write, bytes, context.mset(pairs)),
            Request::MSetNx(_) | Request::Rename(_) | Request::Copy(_) | Request::Combine(_) => {
                self.start(None, Class::Write, bytes, context.at_once(request));
            }
            Request::DelMany(keys) => self.start(None, Class::Write, bytes, context.del(keys)),
            Request::InfoOfKeyspace(sections) => {
                let others = server::info(&sections, &self.guest, &self.shared);
                self.start(None, Class::Other, bytes, context.info(others));
            }
            Request::Lcs(one, other, form) => self.start(None, Class::Read, bytes, context.lcs(one, other, form)),
            Request::GetFields(key, fields) => self.start(None, Class::Read, bytes, context.get_fields(key, fields)),
            Request::RandomKey => self.start(None, Class::Other, bytes, context.random_key()),
            Request::DbSize => self.start(None, Class::Other, bytes, context.dbsize()),
            Request::Flush => self.start(None, Class::Other, bytes, context.flush()),
            Request::Keys(pattern) => self.start(None, Class::Other, bytes, context.keys(pattern)),
            Request::Scan(scan) => self.start(None, Class::Other, bytes, context.scan(scan)),
            Request::Watch(keys) => {
                let watched = Arc::clone(&self.watched);
                self.start(None, Class::Read, bytes, context.watch(keys, watched));
            }
            Request::Exec(queue) => self.exec(&queue, bytes),
            Request::Eval(call) => match self.find_script(call) {
                Ok(call) => self.start(None, Class::Write, bytes, context.at_once(Request::Eval(call))),
                Err(refusal) => self.refuse(&refusal),
            },
            Request::LoadScript(text) => self.start(None, Class::Other, bytes, context.load_script(text)),
            // Begun where it is read; they never come here.
            Request::Meta(_) | Request::Read(..) | Request::Write(..) | Request::Edit(..) | Request::Pubsub(_) => {}
        }
    }

    /// The call with the text of its script. One that is sent along is kept, so strangers may not send any.
    fn find_script(&self, call: Call) -> Result<Call, Refusal> {
        self.guest.check(Want::Anything)?;
        self.shared.scripts.resolve(&self.session.keyspace.shard.org, call)
    }

    fn exec(&mut self, queue: &Queue, bytes: usize) {
        let watched = std::mem::take(&mut *self.watched.lock());
        if queue.is_spoilt {
            return self.refuse(&Refusal::new("EXECABORT Transaction discarded because of previous errors."));
        }
        let batch = Batch { steps: self.steps(queue), watched, is_listed: true };
        let job = self.context().atomically(batch);
        self.start(None, Class::Write, bytes + queue.bytes, job);
    }

    /// What the commands mean now.
    fn steps(&self, queue: &Queue) -> Vec<Step> {
        let time = self.guest.time();
        let (key_bytes_max, value_bytes_max) = (self.key_bytes_max, self.value_bytes_max);
        let limits = Limits { key_bytes_max, value_bytes_max, clock: &|| time };
        let step = |args| {
            let mut out = BytesMut::new();
            let mut reply = Reply::new(&mut out, self.session.version);
            let refusal = match parse(args, limits) {
                Ok((_, Request::Meta(meta))) => {
                    self.session.clone().answer(&meta, &self.guest, &self.shared, &self.client, &mut reply);
                    return Step::Answered(out);
                }
                Ok((_, Request::Eval(call))) => match self.find_script(call) {
                    Ok(call) => return Step::Do(Request::Eval(call)),
                    Err(refusal) => refusal,
                },
                Ok((_, request)) => return Step::Do(request),
                Err(refusal) => refusal,
            };
            reply.error(&refusal.line);
            Step::Answered(out)
        };
        queue.commands.iter().map(|words| step(words.args())).collect()
    }
}

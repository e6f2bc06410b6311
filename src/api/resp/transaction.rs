//! `EXEC`: parses the commands queued since `MULTI`, and runs them as one atomic batch.

use std::sync::Arc;

use super::args::Refusal;
use super::atomic::{BatchItem, CommandBatch};
use super::clients::Client;
use super::connection::COMMAND_BYTES_MAX;
use super::context::{Answered, Context};
use super::executor::FORWARDED_BYTES_MAX;
use super::inline::LineWords;
use super::keyspace::{Keyspace, one_database};
use super::operation::Operation;
use super::reply::check_reply_bytes;
use super::request::{Alone, AtOnce, HandlerContext, Job, Queue, Request};
use super::sequence::SequenceTag;
use super::session::Session;
use super::timed::parse_item;
use super::watched::Watched;
use crate::api::error::ApiError;

impl Context {
    /// Runs the transaction after the earlier commands of its `sequence` (`sequence.rs`). `watched` has the keys of `WATCH`. `session`
    /// and `client` are needed by queued commands that ask about the connection.
    pub(super) fn exec(
        self,
        queue: Queue,
        watched: Watched,
        mut session: Session,
        client: &Client,
        sequence: Option<Arc<SequenceTag>>,
    ) -> impl Future<Output = Result<Answered, ApiError>> + use<> {
        let mut handler_context =
            HandlerContext { session: &mut session, caller: &self.caller, shared: &self.shared, client };
        // The commands' raw arguments are kept only if the transaction is small enough to be forwarded to another node.
        let mut words = (queue.bytes <= FORWARDED_BYTES_MAX).then(Vec::new);
        let queued = self.items(queue.commands, &mut words, &mut handler_context).map(|(items, used)| {
            // `session` is a copy, on which queued `SELECT`s have acted. The connection switches database only if the transaction runs.
            let selects = Some(session.keyspace.database()).filter(|last| *last != self.keyspace.database());
            let context = Self { keyspace: used.unwrap_or(self.keyspace), ..self };
            context.atomically(CommandBatch { items, words, is_multi: true, selects }, watched, sequence)
        });
        async move { queued?.await }
    }

    /// The parsed commands, and the database of those that use keys. If `kept` is a list, the commands' arguments are added to it.
    fn items(
        &self,
        commands: Vec<LineWords>,
        kept: &mut Option<Vec<Arc<LineWords>>>,
        handler_context: &mut HandlerContext<'_>,
    ) -> Result<(Vec<BatchItem>, Option<Keyspace>), ApiError> {
        let (mut items, mut reply_bytes, mut value_bytes) = (Vec::with_capacity(commands.len()), 0, 0);
        // Reserves memory for the replies that are produced here.
        let mut share = self.caller.answer_share(&self.keyspace.shard.org);
        let mut used = None;
        // The number of this transaction's `MULTI` among the connection's commands. The keys that its commands use are tracked for
        // client-side caching under that number.
        let multi = handler_context.session.commands.saturating_sub(commands.len() as u64 + 1);
        for words in commands.into_iter().map(Arc::new) {
            let into_item = |request: Request| {
                value_bytes += request.value_bytes();
                handler_context.track(&request, multi);
                self.item(request, handler_context)
            };
            let item = parse_item(&words, &self.caller, into_item)
                .unwrap_or_else(|refusal| BatchItem::Answered(self.answer(|reply| reply.refusal(&refusal)).out));
            // A command that uses no keys has its reply already. All the others must use one database, which the first of them sets.
            if let BatchItem::Answered(out) = &item {
                reply_bytes += out.len();
            } else if *used.get_or_insert_with(|| handler_context.session.keyspace.clone())
                != handler_context.session.keyspace
            {
                return Err(one_database("a transaction"));
            }
            check_reply_bytes(reply_bytes)?;
            share.resize(reply_bytes)?;
            if value_bytes > COMMAND_BYTES_MAX {
                let why = format!(
                    "the values of a transaction unpack to at most {COMMAND_BYTES_MAX} bytes; nothing was written"
                );
                return Err(ApiError::TooLarge(why));
            }
            items.push(item);
            if let Some(kept) = kept {
                kept.push(words);
            }
        }
        Ok((items, used))
    }

    /// Converts one queued command. A command that uses no keys is answered right here, and its reply is carried along in the batch.
    fn item(&self, request: Request, handler_context: &mut HandlerContext<'_>) -> Result<BatchItem, Refusal> {
        let answered = match request {
            Request::OnKey(key, single) => return Ok(BatchItem::Operation(Operation::Single(key, single))),
            Request::Alone(Alone::Keys(several)) => return Ok(several.into()),
            Request::Alone(Alone::Script(call)) => return self.find_script(call).map(BatchItem::Script),
            Request::Publish(publish) => return Ok(BatchItem::Publish(publish)),
            Request::AtOnce(AtOnce::Constant(answer)) => self.answer(answer),
            Request::AtOnce(AtOnce::Question(answer))
            | Request::Alone(Alone::Job(Job { at_once: Some(answer), .. })) => {
                self.answer(|reply| answer(handler_context, reply))
            }
            Request::AtOnce(AtOnce::Ping(text)) => self.answer(|reply| reply.pong(text.as_deref())),
            Request::AtOnce(AtOnce::Select(database)) => {
                handler_context.session.keyspace = self.keyspace.select(database)?;
                self.answer(|reply| reply.ok())
            }
            Request::AtOnce(AtOnce::Unwatch) => self.answer(|reply| reply.ok()),
            // `admission.rs` has kept these out of the queue.
            Request::AtOnce(_) | Request::Alone(_) | Request::Pubsub(_) => {
                return Err(Refusal::new("ERR Command not allowed inside a transaction"));
            }
        };
        Ok(BatchItem::Answered(answered.out))
    }
}

//! `EXEC`: parses the commands queued since `MULTI`, and has the executor run them as one atomic group.
//!
//! Commands on keys become operations of the group. Commands that use no key, such as `PING`, are answered while the queue is parsed, and
//! the group only carries their replies along.

use std::sync::Arc;

use bytes::BytesMut;

use super::args::{Limits, Refusal};
use super::atomic::{AtomicGroup, AtomicItem};
use super::clients::Client;
use super::commands::parse;
use super::connection::COMMAND_BYTES_MAX;
use super::context::{CommandResponse, Context};
use super::forwarded::may_forward_bytes;
use super::inline::OwnedArgs;
use super::keyspace::{Keyspace, several_databases_error};
use super::operation::Operation;
use super::reply::{Reply, check_reply_bytes};
use super::request::{Exclusive, HandlerContext, Immediate, Job, Queue, Request};
use super::session::Session;
use super::timed::parse_item;
use super::watched::Watched;
use crate::api::access::caller::Caller;
use crate::api::error::ApiError;
use crate::api::execution::executor::Sequence;
use crate::types::Key;

/// The parsed commands of a transaction.
struct ParsedQueue {
    items: Vec<AtomicItem>,
    /// Each command's arguments as the client sent them. Kept only if the transaction may be forwarded to another node.
    raw_args: Option<Vec<Arc<OwnedArgs>>>,
    /// The database of the commands that use keys. `None` if there are no such commands.
    keyspace: Option<Keyspace>,
}

impl ParsedQueue {
    /// Fails unless a command on keys is in the same database as the first such command, which sets `keyspace`.
    fn check_same_database(&mut self, selected: &Keyspace) -> Result<(), ApiError> {
        let first = self.keyspace.get_or_insert_with(|| selected.clone());
        if *first == *selected { Ok(()) } else { Err(several_databases_error("a transaction")) }
    }
}

/// The keys that `CLIENT TRACKING` will record of the request with this number, and the number under which. For `EXEC` those are the keys
/// of its commands, and the number of its `MULTI`.
pub(super) fn tracked_keys(request: &Request, number: u64, caller: &Caller) -> (u64, Vec<Key>) {
    let keys_of = |request: &Request| request.tracked_keys().into_iter().cloned().collect::<Vec<_>>();
    let Request::Exclusive(Exclusive::Exec(queue)) = request else { return (number, keys_of(request)) };
    let clock = || (caller.time(), caller.clock_offset());
    let limits = Limits::of(caller, &clock);
    let parsed = queue.commands.iter().filter_map(|command| parse(command.args(), limits).ok());
    (
        number.saturating_sub(queue.commands.len() as u64 + 1),
        parsed.flat_map(|(_, request)| keys_of(&request)).collect(),
    )
}

impl Context {
    /// Runs the transaction, unless one of the `watched` keys has changed. `sequence` orders it after the connection's earlier scripts and
    /// transactions that are still in flight. `session` and `client` are needed by queued commands that ask about the connection.
    pub(super) fn exec(
        self,
        queue: Queue,
        watched: Watched,
        mut session: Session,
        client: &Client,
        sequence: Option<&mut Sequence>,
    ) -> impl Future<Output = Result<CommandResponse, ApiError>> + use<> {
        let mut handler_context =
            HandlerContext { session: &mut session, caller: &self.caller, shared: &self.shared, client };
        let parsed = self.parse_queue(queue, &mut handler_context);
        // `session` is a copy, on which queued `SELECT`s have acted.
        let selected = Some(session.keyspace.database()).filter(|database| *database != self.keyspace.database());
        let submitted = parsed.map(|ParsedQueue { items, raw_args, keyspace }| {
            let context = Self { keyspace: keyspace.unwrap_or(self.keyspace), ..self };
            context.atomically(AtomicGroup { items, raw_args, is_multi: true }, watched, sequence)
        });
        async move {
            let response = submitted?.await?;
            // The connection switches database only if the transaction has run. A home tells that by nothing but the reply, which then is
            // an array that is not nil.
            let has_run = matches!(&*response.encoded_reply, [b'*', b'0'..=b'9', ..]);
            Ok(CommandResponse { selected_database: selected.filter(|_| has_run), ..response })
        }
    }

    fn parse_queue(&self, queue: Queue, handler_context: &mut HandlerContext<'_>) -> Result<ParsedQueue, ApiError> {
        let mut parsed = ParsedQueue {
            items: Vec::with_capacity(queue.commands.len()),
            raw_args: may_forward_bytes(self.caller.service(), &self.keyspace, queue.bytes).then(Vec::new),
            keyspace: None,
        };
        let (mut reply_bytes, mut value_bytes) = (0, 0);
        // For the replies that are produced here.
        let mut reply_memory = self.caller.reply_reservation(&self.keyspace.shard.org);
        // The position of the `MULTI` among the connection's commands. Client-side caching tracks the transaction's keys under that number.
        let multi_number = handler_context.session.command_count.saturating_sub(queue.commands.len() as u64 + 1);
        for args in queue.commands.into_iter().map(Arc::new) {
            let into_item = |request: Request| {
                value_bytes += request.value_bytes();
                handler_context.track(&request, multi_number);
                self.item_of(request, handler_context)
            };
            let item = parse_item(&args, &self.caller, into_item)
                .or_else(|refusal| self.ready_reply(|reply| reply.refusal(&refusal)))?;
            match &item {
                AtomicItem::ReadyReply(out) => reply_bytes += out.len(),
                _ => parsed.check_same_database(&handler_context.session.keyspace)?,
            }
            check_reply_bytes(reply_bytes)?;
            reply_memory.resize(reply_bytes)?;
            if value_bytes > COMMAND_BYTES_MAX {
                let why = format!(
                    "the values of a transaction have at most {COMMAND_BYTES_MAX} bytes together; nothing was written: \
                     split it, or send the commands without MULTI (in redis-py: pipeline(transaction=False))"
                );
                return Err(ApiError::TooLarge(why));
            }
            parsed.items.push(item);
            if let Some(raw_args) = &mut parsed.raw_args {
                raw_args.push(args);
            }
        }
        Ok(parsed)
    }

    /// Converts one queued command. A command that uses no keys is answered right here.
    fn item_of(&self, request: Request, handler_context: &mut HandlerContext<'_>) -> Result<AtomicItem, Refusal> {
        let item = match request {
            Request::OnKey(key, single_key_op) => {
                return Ok(AtomicItem::Operation(Operation::SingleKey(key, single_key_op)));
            }
            Request::Exclusive(Exclusive::Keys(multi_key_op)) => return Ok(multi_key_op.into()),
            Request::Exclusive(Exclusive::Script(call)) => return self.find_script(call).map(AtomicItem::Script),
            Request::Exclusive(Exclusive::Job(Job { in_transaction: Some(search), .. })) => {
                return Ok(AtomicItem::Search(search));
            }
            Request::Publish(publish) => return Ok(AtomicItem::Publish(publish)),
            Request::Immediate(Immediate::Constant(answer)) => self.ready_reply(answer),
            Request::Immediate(Immediate::ServerQuery(answer))
            | Request::Exclusive(Exclusive::Job(Job { fallback: Some(answer), .. })) => {
                self.ready_reply(|reply| answer(handler_context, reply))
            }
            Request::Immediate(Immediate::Ping(text)) => self.ready_reply(|reply| reply.pong(text.as_deref())),
            Request::Immediate(Immediate::Select(database)) => {
                handler_context.session.keyspace = self.keyspace.select(database)?;
                self.ready_reply(|reply| reply.ok())
            }
            Request::Immediate(Immediate::Unwatch | Immediate::SetReplyMode(_)) => self.ready_reply(|reply| reply.ok()),
            // These never get into the queue: see `Request::fits_transaction`.
            Request::Immediate(_) | Request::Exclusive(_) | Request::SubscriptionChange(_) => {
                return Err(Refusal::new("ERR Command not allowed inside a transaction"));
            }
        };
        Ok(item?)
    }

    fn ready_reply(&self, write: impl FnOnce(&mut Reply<'_>)) -> Result<AtomicItem, ApiError> {
        let mut out = BytesMut::new();
        let mut reply = Reply::new(&mut out, self.version);
        write(&mut reply);
        reply.check_no_own_error()?;
        Ok(AtomicItem::ReadyReply(out))
    }
}

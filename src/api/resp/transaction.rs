//! `EXEC`: the commands that waited since `MULTI` are parsed for the time of now, and become one batch.

use std::sync::Arc;

use super::args::{Limits, Refusal};
use super::atomic::{BatchItem, CommandBatch};
use super::clients::Client;
use super::commands::{parse, parse_steps};
use super::connection::COMMAND_BYTES_MAX;
use super::context::{Answered, Context};
use super::inline::LineWords;
use super::keyspace::{Keyspace, one_database};
use super::operation::Operation;
use super::parse::ARGS_MANY;
use super::reply::check_reply_bytes;
use super::request::{Alone, AtOnce, Caller, Request};
use super::session::Session;
use super::watched::Watched;
use crate::api::budget::Slice;
use crate::api::error::ApiError;
use crate::blocking;

impl Context {
    /// `session` and `client` are for the questions among the commands.
    pub(super) async fn exec(
        self,
        commands: Vec<LineWords>,
        watched: Watched,
        mut session: Session,
        client: Arc<Client>,
    ) -> Result<Answered, ApiError> {
        let mut caller = Caller { session: &mut session, guest: &self.guest, shared: &self.shared, client: &client };
        let (items, used) = self.items(commands, &mut caller).await?;
        let selects = Some(session.keyspace.database()).filter(|last| *last != self.keyspace.database());
        let context = Self { keyspace: used.unwrap_or(self.keyspace), ..self };
        context.atomically(CommandBatch { items, watched, is_multi: true, selects }).await
    }

    /// The commands, and the database of those that are on keys.
    async fn items(
        &self,
        commands: Vec<LineWords>,
        caller: &mut Caller<'_>,
    ) -> Result<(Vec<BatchItem>, Option<Keyspace>), ApiError> {
        let (time, config, mut slice) = (self.guest.time(), self.guest.config(), Slice::default());
        let (key_bytes_max, value_bytes_max) = (config.key_bytes_max, config.value_bytes_max);
        let (mut items, mut reply_bytes, mut value_bytes) = (Vec::with_capacity(commands.len()), 0, 0);
        let mut share = self.guest.answer_share(&self.keyspace.shard.org);
        let mut used = None;
        let multi = caller.session.commands.saturating_sub(commands.len() as u64 + 1);
        for words in commands {
            let mut understand = || {
                let limits = Limits { key_bytes_max, value_bytes_max, clock: &|| (time, self.guest.lead()) };
                let parsed = parse(words.args(), limits);
                slice.spend(parse_steps(&parsed, words.weight()));
                let (_, request) = parsed?;
                value_bytes += request.value_bytes();
                caller.track(&request, multi);
                self.item(request, caller)
            };
            let item = if words.args().len() >= ARGS_MANY { blocking::in_place(understand) } else { understand() };
            let item =
                item.unwrap_or_else(|refusal| BatchItem::Answered(self.answer(|reply| reply.refusal(&refusal)).out));
            if let BatchItem::Answered(out) = &item {
                reply_bytes += out.len();
            } else if *used.get_or_insert_with(|| caller.session.keyspace.clone()) != caller.session.keyspace {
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
            slice.pause(0).await;
        }
        Ok((items, used))
    }

    fn item(&self, request: Request, caller: &mut Caller<'_>) -> Result<BatchItem, Refusal> {
        let answered = match request {
            Request::OnKey(key, single) => return Ok(BatchItem::Operation(Operation::Single(key, single))),
            Request::Alone(Alone::Keys(several)) => return Ok(several.into()),
            Request::Alone(Alone::Script(call)) => return self.find_script(call).map(BatchItem::Script),
            Request::Publish(publish) => return Ok(BatchItem::Publish(publish)),
            Request::AtOnce(AtOnce::Constant(answer)) => self.answer(answer),
            Request::AtOnce(AtOnce::Question(answer)) => self.answer(|reply| answer(caller, reply)),
            Request::AtOnce(AtOnce::Ping(text)) => self.answer(|reply| reply.pong(text.as_deref())),
            Request::AtOnce(AtOnce::Select(database)) => {
                caller.session.keyspace = self.keyspace.select(database)?;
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

//! Commands that take effect at one moment: a transaction, a script, `RENAME` and the like.
//!
//! They run on a copy of the rows until what they leave is agreed on: see [`attempts`](crate::api::attempts).

use std::collections::BTreeSet;
use std::sync::Arc;

use bytes::BytesMut;

use super::args::Refusal;
use super::context::{Answered, Context};
use super::keyspace::several_shards;
use super::operation::{Fetch, Operation, Several, Workspace};
use super::pubsub::Publish;
use super::reply::{Reply, check_reply_bytes};
use super::script::{self, ScriptCall};
use super::watched::Watched;
use crate::api::access::Want;
use crate::api::attempts::{Attempts, Settled};
use crate::api::budget::{Budget, ITEM_STEPS, SLICE_STEPS, Slice, Stop, copy_steps};
use crate::api::command::Consistency;
use crate::api::error::ApiError;
use crate::api::guest::Guest;
use crate::api::local_copy::LocalCopy;
use crate::api::service::not_blind;
use crate::store::transaction::{InvalidTransaction, TRANSACTION_KEYS_MAX};
use crate::types::{Key, ShardId};

/// The most work of a transaction that is done on its connection's own task.
const ON_TASK_STEPS_MAX: usize = 2 * SLICE_STEPS;

pub(super) enum BatchItem {
    Operation(Operation),
    Script(ScriptCall),
    Publish(Publish),
    /// It asks for nothing that has to do with keys, or its arguments are wrong.
    Answered(BytesMut),
}

impl From<Several> for BatchItem {
    fn from(several: Several) -> Self {
        Self::Operation(Operation::Several(several))
    }
}

impl BatchItem {
    fn keys(&self) -> Vec<&Key> {
        match self {
            Self::Operation(operation) => operation.keys(),
            Self::Script(call) => call.keys.iter().collect(),
            Self::Publish(_) | Self::Answered(_) => Vec::new(),
        }
    }
}

/// Commands that happen at one moment.
#[derive(Default)]
pub(super) struct CommandBatch {
    pub(super) items: Vec<BatchItem>,
    pub(super) watched: Watched,
    /// Whether the answers come as one array.
    pub(super) is_multi: bool,
    /// The last database that it selects.
    pub(super) selects: Option<u8>,
}

impl CommandBatch {
    pub(super) fn of(item: impl Into<BatchItem>) -> Self {
        Self { items: vec![item.into()], ..Self::default() }
    }

    fn run(
        &self,
        work: &mut Workspace<'_>,
        copy: &LocalCopy,
        guest: &Guest,
        reply: &mut Reply<'_>,
    ) -> Result<(), Stop> {
        if self.is_multi {
            reply.array(self.items.len());
        }
        for item in &self.items {
            match item {
                BatchItem::Operation(operation) => operation.apply(work, reply)?,
                BatchItem::Script(call) => script::run(call, work, copy, guest, reply)?,
                BatchItem::Publish(publish) => {
                    work.budget.pay(publish.clone().defer(work.scratch, work.keyspace, guest, reply)?)?;
                }
                BatchItem::Answered(answer) => {
                    work.budget.pay(copy_steps(answer.len()))?;
                    reply.encoded(answer);
                }
            }
            check_reply_bytes(reply.bytes())?;
        }
        Ok(())
    }

    /// What errors call it.
    fn name(&self) -> &'static str {
        match self.items.first() {
            _ if self.is_multi => "the transaction",
            Some(BatchItem::Script(_)) => "the script",
            _ => "the command",
        }
    }
}

impl Context {
    /// Carries out commands that take effect at one moment, or not at all.
    pub(super) async fn atomically(self, mut batch: CommandBatch) -> Result<Answered, ApiError> {
        self.check_quorum_writes()?;
        let watched = std::mem::take(&mut batch.watched);
        if let Some(why) = watched.failed {
            return Err(why);
        }
        let named = batch.items.iter().flat_map(BatchItem::keys).chain(watched.keys.keys().map(|at| &at.key)).collect();
        let (shard, keys) = self.gather(named, batch.is_multi).await?;
        // The login may have changed since.
        if watched.keys.keys().any(|at| at.shard != shard) {
            return Err(several_shards());
        }
        let pinned = watched.keys.into_iter().map(|(at, version)| (at.key, version)).collect();
        let attempts = self.guest.attempts(shard, keys, pinned).await?;
        self.settle(batch, attempts).await
    }

    pub(super) fn check_quorum_writes(&self) -> Result<(), ApiError> {
        if self.writes == Consistency::Local { Err(not_blind()) } else { Ok(()) }
    }

    /// Runs the batch until it has taken effect, or a watched key has changed.
    async fn settle(&self, batch: CommandBatch, mut attempts: Attempts<'_>) -> Result<Answered, ApiError> {
        let batch = Arc::new(batch);
        loop {
            let (commands, context, rows) = (Arc::clone(&batch), self.clone(), attempts.scratch());
            let (copy, pages) = (attempts.local_copy(), attempts.pages());
            let run = move |budget: &Budget| {
                let mut scratch = rows.clone();
                let fetch: Fetch<'_> = &|key, scratch| copy.load(key, &context.guest, scratch, budget);
                let unnamed = Some((&copy.shard, fetch));
                let mut work = Workspace::new(&mut scratch, budget, &context.keyspace, &pages, unnamed);
                let answered = Answered::unless_stopped(context.version, |reply| {
                    commands.run(&mut work, &copy, &context.guest, reply)
                })?;
                Ok((scratch, answered))
            };
            let (scratch, Answered { out, error, .. }) =
                match self.compute(ON_TASK_STEPS_MAX, &attempts.deadline, run).await {
                    Ok(ran) => ran,
                    Err(stop) => {
                        Box::pin(attempts.provide(batch.name(), stop)).await?;
                        continue;
                    }
                };
            // Before anything is written.
            let mut share = self.guest.answer_share(&self.keyspace.shard.org);
            share.resize(out.len())?;
            match attempts.settle(&scratch).await? {
                // An error among its answers is none of `EXEC`.
                Settled::Done => {
                    let messages = scratch.into_messages();
                    if !messages.is_empty() {
                        Box::pin(self.guest.messages().publish_all(messages)).await;
                    }
                    return Ok(Answered {
                        out,
                        error: error.filter(|_| !batch.is_multi),
                        share: Some(share),
                        selects: batch.selects,
                        ..Answered::default()
                    });
                }
                Settled::Overtaken => return Ok(self.answer(|reply| reply.nil_array())),
                Settled::Again => {}
            }
        }
    }

    /// The one shard in which all of these keys are, and each of them once.
    pub(super) async fn gather(&self, named: Vec<&Key>, is_multi: bool) -> Result<(ShardId, Vec<Key>), ApiError> {
        let (mut keys, mut slice) = (BTreeSet::new(), Slice::default());
        for key in named {
            keys.insert(key);
            slice.pause(ITEM_STEPS).await;
        }
        if keys.len() > TRANSACTION_KEYS_MAX {
            return Err(too_many_keys(keys.len(), is_multi));
        }
        let mut shard = None;
        for key in &keys {
            let of_key = self.keyspace.shard_of(key.as_str())?;
            if *shard.get_or_insert_with(|| of_key.clone()) != of_key {
                return Err(several_shards());
            }
        }
        let shard = shard.map_or_else(|| self.keyspace.shard.clone(), std::borrow::Cow::into_owned);
        Ok((shard, keys.into_iter().cloned().collect()))
    }

    /// The call with the text of its script. One that is sent along is kept, so strangers may not send any.
    pub(super) fn find_script(&self, call: ScriptCall) -> Result<ScriptCall, Refusal> {
        self.guest.check(Want::Anything)?;
        self.shared.scripts.resolve(&self.keyspace.shard.org, call)
    }
}

fn too_many_keys(count: usize, is_multi: bool) -> ApiError {
    let way_out = if is_multi {
        "split it, or send the commands without MULTI, where there is no such limit (in redis-py: pipeline(transaction=False))"
    } else {
        "name fewer keys in each call"
    };
    ApiError::Invalid(format!("{}. Nothing was written: {way_out}", InvalidTransaction::TooManyKeys(count)))
}

//! Redis commands as the executor runs them, and the methods that queue them. Those queue before they return, not when their future is
//! first polled.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Weak};

use bytes::Bytes;

use super::Shared;
use super::atomic::{AtomicGroup, AtomicItem};
use super::blocking::is_ready;
use super::context::{CommandResponse, Context};
use super::inline::OwnedArgs;
use super::keyspace::{Keyspace, several_shards_error};
use super::operation::SingleKeyOp;
use super::reply::Version;
use super::tracking::OwnWrite;
use super::views::ReplyNeeds;
use super::wait::{Awaited, BlockingPop};
use super::watched::{Watched, WatchedRow};
use super::workspace::{Fetch, Workspace};
use crate::api::access::{Permission, limits};
use crate::api::admission::budget::{Budget, Stop};
use crate::api::error::ApiError;
use crate::api::execution::command::{Address, ReadConsistency};
use crate::api::execution::executor::{
    CommandKind, CommandWork, DialectCommand, ForwardedCommand, ForwardedItem, ForwardedWork, QueuedCommand, Sequence,
    ValueLookup,
};
use crate::api::execution::local_copy::LocalCopy;
use crate::api::execution::pages::RequestResources;
use crate::api::execution::transaction_buffer::TransactionBuffer;
use crate::store::update::{Outcome, Update};
use crate::types::{Key, ShardId};

struct RedisCommand {
    /// Weak, because it owns the executor in which this command waits.
    shared: Weak<Shared>,
    keyspace: Keyspace,
    version: Version,
    raw_args: Option<Arc<OwnedArgs>>,
    work: RedisWork,
}

pub(super) enum RedisWork {
    OnKey(SingleKeyOp),
    /// One try of a blocking pop, on one of its keys or on all of its streams.
    Pop(Arc<BlockingPop>),
    /// The same on the first of its keys that has a value.
    PopFromAny(Arc<BlockingPop>),
    /// The same for a client that has waited, to whom a value of another type is no error.
    PopFromReady(Arc<BlockingPop>),
    /// The reply is nil unless the watched keys still have these versions.
    Group(AtomicGroup, BTreeMap<Key, WatchedRow>),
}

impl Context {
    pub(super) fn command(self, shard: ShardId, keys: Vec<Key>, kind: CommandKind, work: RedisWork) -> QueuedCommand {
        let Self { caller, keyspace, version, span, raw_args, shared, takes, is_unwanted, .. } = self;
        let shared = Arc::downgrade(&shared);
        let work = CommandWork::Dialect(kind, Box::new(RedisCommand { shared, keyspace, version, raw_args, work }));
        let mut command = QueuedCommand::new(caller, shard, keys, work);
        (command.span, command.takes, command.is_unwanted) = (span, takes, is_unwanted);
        command
    }

    pub(super) fn command_on_key(self, Address { shard, key }: Address, single_key_op: SingleKeyOp) -> QueuedCommand {
        let kind = match &single_key_op {
            SingleKeyOp::Read(_) => self.read_kind(&shard),
            SingleKeyOp::Write(update, _) => CommandKind::Edit { growth: limits::growth(&key, &update.change) },
            SingleKeyOp::Edit { growth, .. } => {
                CommandKind::Edit { growth: (*growth > 0).then(|| key.as_str().len().saturating_add(*growth) as u64) }
            }
        };
        self.command(shard, vec![key], kind, RedisWork::OnKey(single_key_op))
    }

    /// One try of a blocking pop on the key `from`. A move also names its target, and a read of streams names all its streams.
    pub(super) fn pop_command(self, from: Address, pop: Arc<BlockingPop>, has_blocked: bool) -> QueuedCommand {
        let keys = if pop.wait.awaited.is_stream_wait() {
            pop.wait.keys.iter().cloned().collect::<BTreeSet<_>>().into_iter().collect()
        } else {
            let target = pop.wait.destination.clone().filter(|target| *target != from.key);
            [from.key].into_iter().chain(target).collect()
        };
        self.command(from.shard, keys, CommandKind::Pop { has_blocked }, RedisWork::Pop(pop))
    }

    /// One try of a blocking pop on all its keys, which are in this shard.
    pub(super) fn pop_from_any_command(self, shard: ShardId, pop: Arc<BlockingPop>) -> QueuedCommand {
        self.pop_on_all_keys(shard, pop, RedisWork::PopFromAny)
    }

    pub(super) fn pop_on_all_keys(
        self,
        shard: ShardId,
        pop: Arc<BlockingPop>,
        work: fn(Arc<BlockingPop>) -> RedisWork,
    ) -> QueuedCommand {
        let keys = pop.wait.keys.iter().chain(&pop.wait.destination).cloned().collect::<BTreeSet<_>>();
        let kind = if pop.wait.awaited.is_read() { CommandKind::Read } else { CommandKind::Pop { has_blocked: false } };
        self.command(shard, keys.into_iter().collect(), kind, work(pop))
    }

    pub(super) fn read_kind(&self, shard: &ShardId) -> CommandKind {
        match self.read_consistency_of(shard) {
            ReadConsistency::Local => CommandKind::LocalRead,
            ReadConsistency::Fresh => CommandKind::FreshRead,
            ReadConsistency::Quorum => CommandKind::Read,
        }
    }

    /// Queues a command on one key. `stored_bytes` is the size of the key's value, if it is known.
    pub(super) fn queue_on_key(
        self,
        address: Address,
        stored_bytes: Option<usize>,
        single_key_op: SingleKeyOp,
        sequence: Option<&mut Sequence>,
    ) -> impl Future<Output = Result<CommandResponse, ApiError>> + use<> {
        let allowed = match single_key_op {
            SingleKeyOp::Read(_) => self.caller.check(Permission::Read(&address.shard)),
            _ => self.check_edit(&address.shard),
        };
        let queued = allowed.map(|()| {
            let executor = Arc::clone(&self.shared.executor);
            let own_writes = self.own_writes.clone();
            let mut command = self.command_on_key(address, single_key_op);
            command.stored_bytes = stored_bytes;
            let own_write = OwnWrite::begin(own_writes, &mut command);
            (executor.submit(command, sequence), own_write)
        });
        async move {
            let (result, own_write) = queued?;
            // Only a pop can end without a reply.
            let response = result.await?.unwrap_or_default();
            own_write.inspect(|own_write| own_write.record(&response));
            Ok(response)
        }
    }

    /// Runs commands atomically, unless a `watched` key has changed.
    pub(super) fn atomically(
        self,
        group: AtomicGroup,
        watched: Watched,
        sequence: Option<&mut Sequence>,
    ) -> impl Future<Output = Result<CommandResponse, ApiError>> + use<> {
        self.queue_group(CommandKind::Atomic, group, watched, sequence)
    }

    pub(super) fn queue_group(
        self,
        kind: CommandKind,
        group: AtomicGroup,
        watched: Watched,
        sequence: Option<&mut Sequence>,
    ) -> impl Future<Output = Result<CommandResponse, ApiError>> + use<> {
        let queued = self.check_quorum_writes().and_then(|()| {
            watched.error.map_or(Ok(()), Err)?;
            let named = group.keys().chain(watched.keys.keys().map(|address| &address.key)).collect();
            // All keys must be in one shard. They come back sorted, without duplicates.
            let (shard, keys) = self.shard_and_keys(named, group.is_multi)?;
            // The connection may have logged in to another shard since `WATCH`.
            if watched.keys.keys().any(|address| address.shard != shard) {
                return Err(several_shards_error());
            }
            self.caller.check(Permission::Read(&shard))?;
            let watched = watched.keys.into_iter().map(|(address, row)| (address.key, row)).collect();
            let executor = Arc::clone(&self.shared.executor);
            let unfollowed =
                self.unfollowed_keys.clone().map(|keys| (Arc::clone(self.caller.service()), shard.clone(), keys));
            let own_writes = self.own_writes.clone();
            let mut command = self.command(shard, keys, kind, RedisWork::Group(group, watched));
            command.wants_versions = unfollowed.is_some();
            let own_write = OwnWrite::begin(own_writes, &mut command);
            Ok((executor.submit(command, sequence), unfollowed, own_write))
        });
        async move {
            let (result, unfollowed, own_write) = queued?;
            let mut response = result.await?.unwrap_or_default();
            own_write.inspect(|own_write| own_write.record(&response));
            if let Some((service, shard, keys)) = unfollowed {
                tokio::spawn(service.report_missed_changes(shard, keys, std::mem::take(&mut response.read_versions)));
            }
            Ok(response)
        }
    }

    /// Fails if the connection has chosen local writes, or may not write to the shard.
    pub(super) fn check_edit(&self, shard: &ShardId) -> Result<(), ApiError> {
        self.check_quorum_writes()?;
        self.caller.check(Permission::Write(shard))
    }
}

impl DialectCommand for RedisCommand {
    fn run(
        &self,
        QueuedCommand { caller, keys, .. }: &QueuedCommand,
        buffer: &mut TransactionBuffer,
        copy: &LocalCopy,
        resources: &Arc<RequestResources>,
        budget: &Budget,
    ) -> Result<Option<CommandResponse>, Stop> {
        let fetch: Fetch<'_> = &|key, buffer| copy.load(key, caller, buffer, budget);
        let mut workspace = Workspace::new(buffer, budget, &self.keyspace, resources, None);
        match &self.work {
            RedisWork::OnKey(single_key_op) => {
                let Some(key) = keys.first() else { return Ok(None) };
                CommandResponse::try_new(self.version, |reply| {
                    workspace.run_command(|workspace| single_key_op.apply(key, workspace, reply))
                })
                .map(Some)
            }
            RedisWork::Pop(pop) | RedisWork::PopFromAny(pop) | RedisWork::PopFromReady(pop) => {
                workspace.blocking_pop_key = match (&self.work, &pop.wait.awaited) {
                    (RedisWork::Pop(_), _) => keys.first(),
                    (RedisWork::PopFromReady(_), Awaited::Element(kind)) => {
                        let is_ready =
                            |key: &&Key| workspace.buffer.get(key).is_some_and(|value| value.value_type() == *kind);
                        let Some(key) = pop.wait.keys.iter().find(is_ready) else { return Ok(None) };
                        Some(key)
                    }
                    _ => None,
                };
                // A pop only removes or moves data, which is allowed even at the quota.
                workspace.buffer.set_removing_or_moving(true);
                let mut has_found = false;
                let response = CommandResponse::try_new(self.version, |reply| {
                    workspace.run_command(|workspace| (pop.program)(workspace, reply)).map(|found| has_found = found)
                })?;
                Ok(has_found.then_some(response))
            }
            RedisWork::Group(group, watched) => {
                // Each version that is checked becomes a condition of the write, so a lagging copy cannot cause a wrong nil reply.
                let aborted = || Ok(Some(CommandResponse::new(self.version, |reply| reply.nil_array())));
                for (key, row) in watched {
                    if !workspace.buffer.has_version(key, row.version) || copy.has_lost_fields(key, workspace.buffer)? {
                        return aborted();
                    }
                }
                let absent = || watched.iter().filter_map(|(key, row)| Some((key, row.absent_since?)));
                for (key, since) in absent() {
                    if copy.last_write(key, caller, budget)? > since {
                        return aborted();
                    }
                }
                absent().for_each(|(key, since)| workspace.buffer.require_absent_since(key, since));
                workspace.undeclared_keys = Some((&copy.shard, fetch));
                let response = CommandResponse::try_new(self.version, |reply| {
                    group.run(&mut workspace, copy, caller, &self.shared, reply)
                })?;
                // An error among the replies of a `MULTI` is not an error of `EXEC` itself.
                let error = response.error.filter(|_| !group.is_multi);
                Ok(Some(CommandResponse { error, ..response }))
            }
        }
    }

    fn name(&self) -> &'static str {
        if let RedisWork::Group(group, _) = &self.work { group.name() } else { "the command" }
    }

    fn scripts(&self) -> Vec<&Bytes> {
        let items = if let RedisWork::Group(group, _) = &self.work { &*group.items } else { &[] };
        items
            .iter()
            .filter_map(|item| if let AtomicItem::Script(call) = item { Some(&call.script) } else { None })
            .collect()
    }

    fn packed_bytes(&self) -> Option<usize> {
        match &self.work {
            RedisWork::Group(group, _) if group.is_multi => {
                let ready_replies = group
                    .items
                    .iter()
                    .map(|item| if let AtomicItem::ReadyReply(reply) = item { reply.len() } else { 0 });
                Some(group.raw_args.as_ref()?.iter().map(|raw_args| raw_args.memory_bytes()).chain(ready_replies).sum())
            }
            _ => Some(self.raw_args.as_ref()?.memory_bytes()),
        }
    }

    fn pack(
        &self,
        QueuedCommand { caller, shard, keys, wants_sole_writes, is_beside_worker, .. }: &QueuedCommand,
    ) -> Option<ForwardedCommand> {
        let mut may_write = true;
        let work = match &self.work {
            RedisWork::OnKey(_) if caller.is_undoing() => ForwardedWork::Undo(self.raw_args.clone()?),
            RedisWork::OnKey(_) => ForwardedWork::Edit(self.raw_args.clone()?),
            RedisWork::Pop(_) => ForwardedWork::Pop(self.raw_args.clone()?),
            RedisWork::PopFromAny(_) => ForwardedWork::PopFromAny(self.raw_args.clone()?),
            RedisWork::PopFromReady(_) => return None,
            RedisWork::Group(group, watched) => {
                // Only its run shows which rights it needs. Publishing needs the right to write to database 0.
                may_write =
                    caller.may(Permission::Write(shard)) && caller.may(Permission::Write(&self.keyspace.base_shard()));
                let raw_args = if group.is_multi { group.raw_args.as_deref()? } else { self.raw_args.as_slice() };
                let items =
                    group.items.iter().zip(raw_args).map(|(item, args)| ForwardedItem::of(item, args)).collect();
                let since: Vec<_> =
                    watched.iter().filter_map(|(key, row)| Some((key.clone(), row.absent_since?))).collect();
                let watched = watched.iter().map(|(key, row)| (key.clone(), row.version)).collect();
                if since.is_empty() {
                    ForwardedWork::Atomic { items, is_multi: group.is_multi, watched }
                } else {
                    ForwardedWork::MultiAfterAbsence { items, watched, since }
                }
            }
        };
        let is_resp3 = self.version == Version::Resp3;
        Some(ForwardedCommand {
            keyspace: self.keyspace.pack(),
            is_resp3,
            may_write,
            keys: keys.clone(),
            work,
            wants_sole_writes: *wants_sole_writes,
            is_beside_worker: *is_beside_worker,
        })
    }

    fn try_if_ready(&self, command: &QueuedCommand, values: ValueLookup<'_>) -> Option<QueuedCommand> {
        let RedisWork::PopFromAny(pop) = &self.work else { return None };
        let is_ready = |key: &Key| {
            let address = Address { shard: command.shard.clone(), key: key.clone() };
            values(key).is_some_and(|value| is_ready(command.caller.service(), &address, value.as_ref(), &pop.wait))
        };
        pop.wait.keys.iter().any(is_ready).then(|| {
            let (shared, keyspace) = (Weak::clone(&self.shared), self.keyspace.clone());
            let work = RedisWork::PopFromReady(Arc::clone(pop));
            let retry = Self { shared, keyspace, version: self.version, raw_args: None, work };
            let work = CommandWork::Dialect(CommandKind::Pop { has_blocked: false }, Box::new(retry));
            QueuedCommand::new(command.caller.clone(), command.shard.clone(), command.keys.clone(), work)
        })
    }

    fn awaited(&self) -> Vec<(Key, Bytes)> {
        let (RedisWork::PopFromAny(pop) | RedisWork::PopFromReady(pop)) = &self.work else { return Vec::new() };
        pop.wait.queues()
    }

    fn undo(&self, command: &QueuedCommand, reply: &[u8]) -> Option<QueuedCommand> {
        let (RedisWork::PopFromAny(pop) | RedisWork::PopFromReady(pop)) = &self.work else { return None };
        let context = Context::without_connection(command.caller.clone(), self.shared.upgrade()?);
        Context { keyspace: self.keyspace.clone(), ..context }.undo_of(pop, reply)
    }

    fn as_update(&self) -> Option<&Update> {
        match &self.work {
            RedisWork::OnKey(SingleKeyOp::Write(update, reply)) if reply.needs != ReplyNeeds::ValueBefore => {
                Some(update)
            }
            _ => None,
        }
    }

    fn reply_to_update(&self, outcome: &Outcome) -> CommandResponse {
        CommandResponse::new(self.version, |reply| {
            if let RedisWork::OnKey(SingleKeyOp::Write(_, outcome_reply)) = &self.work {
                outcome_reply.write(outcome, reply);
            }
        })
    }
}

//! Sends a Redis client's command to the leader, and turns the leader's reply into its response.

use std::pin::pin;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::BytesMut;
use futures_util::FutureExt;
use futures_util::future::{Either, OptionFuture, select};
use outrigger_log::{Command, Failure, GroupId, Submitted};
use tokio::sync::oneshot;
use tokio::task::JoinHandle;

use super::messages::{LeaderCommand, RedisReply, RedisRequest, decode_reply, encode};
use super::{Engine, not_on_log};
use crate::api::access::Permission;
use crate::api::access::caller::ByteLimits;
use crate::api::error::{ApiError, Written, known_label};
use crate::api::execution::executor::{
    CommandKind, CommandResponse, CommandResult, QueuedCommand, missing_outcome_error,
};
use crate::api::execution::transaction_buffer::SoleWrite;
use crate::timers::OUTCOME_WAIT;

/// A connection's last command, which its next one follows.
#[derive(Default)]
pub(in crate::api) struct LastCommand {
    /// That of the numbers. A connection turns to another shard only once its commands are answered.
    group: Option<GroupId>,
    number: Option<u64>,
    /// Gives that number, if the command was held back.
    held: Option<oneshot::Receiver<Option<u64>>>,
    /// No later command may write.
    last_write: Option<u64>,
    /// Set while reads that may fall back have no write after them.
    next_write: Option<NextWrite>,
}

/// Gets the number of a connection's next command that may write. An earlier read must not show its effects.
type NextWrite = Arc<OnceLock<u64>>;

impl Engine {
    /// The command has its place after its connection's `last` on return, before the future is polled.
    pub(in crate::api) fn submit(
        self: &Arc<Self>,
        command: Arc<QueuedCommand>,
        last: &mut LastCommand,
    ) -> impl Future<Output = CommandResult> + use<> {
        let group = self.group(&command.shard);
        if last.group != Some(group.id) {
            *last = LastCommand { group: Some(group.id), ..LastCommand::default() };
        }
        let sending = admit(&command)
            .and_then(|()| self.check_reach(&command))
            .map(|()| (group.copies.note_use(&command.shard), self.send_in_order(&command, last)));
        let fallback = (self.may_fall_back(&command) && last.held.is_none())
            .then(|| (last.last_write, Arc::clone(last.next_write.get_or_insert_default())));
        let (in_flight, engine) = (command.caller.service().track_request(), Arc::clone(self));
        async move {
            let _in_flight = in_flight;
            let (has_begun_copy, sending) = sending?;
            let submitted = match sending {
                Either::Left(sent) => sent?,
                Either::Right(held) => held.await.map_err(|_| missing_outcome_error())??,
            };
            let replying = pin!(submitted.reply_unless(end_of_outage_wait(&command), overtime_of(&command)));
            let count = engine.decisions.begin(is_read(&command));
            let falling_back = fallback.map(|writes| engine.fall_back_between(writes, &command).boxed());
            let reply = tokio::select! {
                biased;
                reply = replying => reply,
                Some(Some(result)) = OptionFuture::from(falling_back) => return result,
            };
            count(&reply);
            let reply = reply.map_err(|failure| error_of(failure, &command))?;
            if has_begun_copy && is_read(&command) {
                command.caller.service().wait_for_first_copy(&command.shard).await;
            }
            respond(&command, decode_reply(&reply)?).await
        }
    }

    /// A command that needs the leader is refused at once, unless the voters are there and may elect a leader. A single node always may.
    fn check_reach(&self, command: &QueuedCommand) -> Result<(), ApiError> {
        let (service, shard, group) = (command.caller.service(), &command.shard, self.group(&command.shard));
        let may_go_on = || {
            command.is_beside_worker
                || (self.may_fall_back(command) && group.copies.has_copy(shard))
                || service.nodes.get().is_none_or(|peers| peers.reaches_majority(shard))
        };
        // The system group speaks for one that this node has not looked for yet.
        let is_cut_off =
            group.origin.is_cut_off() || (self.groups[GroupId::SYSTEM].origin.is_cut_off() && !group.has_leader());
        let is_refused = is_cut_off && !may_go_on();
        if is_refused { Err(error_of(Failure::NoLeader, command)) } else { Ok(()) }
    }

    /// Once this node is cut off, unless the read could then pass one of its connection's writes on either side.
    async fn fall_back_between(
        &self,
        (last_write, next_write): (Option<u64>, NextWrite),
        read: &Arc<QueuedCommand>,
    ) -> Option<CommandResult> {
        let group = self.group(&read.shard);
        group.origin.cut_off().await;
        if last_write.is_some_and(|write| group.origin.is_pending(write)) {
            return None;
        }
        group.fall_back(read).await.filter(|_| next_write.get().is_none_or(|write| !group.origin.was_sent(*write)))
    }

    /// A write to a cache is held back while eviction makes room. It waits here, since at the leader it would hold up everybody.
    /// So does a write of a key that has a local write.
    fn send_in_order(
        self: &Arc<Self>,
        command: &Arc<QueuedCommand>,
        last: &mut LastCommand,
    ) -> Either<Result<Submitted, ApiError>, JoinHandle<Result<Submitted, ApiError>>> {
        if let Some(Ok(number)) = last.held.as_mut().map(oneshot::Receiver::try_recv) {
            (last.number, last.last_write, last.held) = (number, number, None);
        }
        let next_write = last.next_write.take_if(|_| !is_read(command));
        let written_keys = command.keys.iter().filter(|_| !is_read(command));
        let earlier = self.outbox.earlier_writes(&command.shard, Some(written_keys), self.timeout_default);
        if last.held.is_none()
            && earlier.is_none()
            && let Some(limits) = command.wait_for_room().now_or_never()
        {
            let sent = self.send(command, limits, &mut last.number, next_write);
            last.last_write = if is_read(command) { last.last_write } else { last.number };
            return Either::Left(sent);
        }
        let (engine, command, (on_sent, held)) = (Arc::clone(self), Arc::clone(command), oneshot::channel());
        let (mut number, held) = (last.number.take(), last.held.replace(held));
        Either::Right(tokio::spawn(async move {
            if let Some(held) = held {
                number = held.await.ok().flatten();
            }
            let sent = match engine.wait_for_local_writes(&command.shard, earlier).await {
                Ok(()) => engine.send(&command, command.wait_for_room().await, &mut number, next_write),
                Err(why) => Err(ApiError::from_store(why.into(), Written::No)),
            };
            let _ = on_sent.send(number);
            sent
        }))
    }

    fn send(
        &self,
        command: &QueuedCommand,
        limits: Option<ByteLimits>,
        last: &mut Option<u64>,
        next_write: Option<NextWrite>,
    ) -> Result<Submitted, ApiError> {
        let (packed, timeout) = pack(command, limits)?;
        let submitted = self.group(&command.shard).origin.submit(packed, *last, timeout);
        *last = Some(submitted.number());
        next_write.into_iter().for_each(|next_write| _ = next_write.set(submitted.number()));
        Ok(submitted)
    }

    /// Has a blocking pop wait at the leader until it is served, or its wait is `over`. The caller has admitted it.
    pub(in crate::api) async fn wait(&self, pop: &QueuedCommand, over: impl Future<Output = ()>) -> CommandResult {
        let group = self.group(&pop.shard);
        group.copies.note_use(&pop.shard);
        let (packed, timeout) = pack(pop, pop.wait_for_room().await)?;
        let reply = match group.origin.wait(packed, over, timeout, overtime_of(pop)).await {
            // A read has taken nothing, whatever its outcome.
            Err(Failure::Unknown) if is_read(pop) => None,
            reply => reply.map_err(|failure| error_of(failure, pop))?,
        };
        let Some(reply) = reply else { return Ok(None) };
        respond(pop, decode_reply(&reply)?).await
    }
}

fn admit(command: &QueuedCommand) -> Result<(), ApiError> {
    if !is_read(command) {
        command.caller.service().check_not_draining()?;
    }
    // Only a quota could make this wait, and those are left to the leader.
    command.admit_to_forward().now_or_never().unwrap_or_else(|| Err(missing_outcome_error()))
}

/// Also returns its timeout.
fn pack(command: &QueuedCommand, limits: Option<ByteLimits>) -> Result<(Command, Duration), ApiError> {
    let packed = command.pack().ok_or_else(|| ApiError::NotSupported(not_on_log("this command")))?;
    let is_unwanted = command.is_unwanted.clone();
    let redis = RedisRequest { packed, limits, can_be_undone: is_unwanted.is_some() };
    let body = encode(&LeaderCommand::Redis(command.shard.clone(), redis));
    let service = command.caller.service();
    let mut timeout = service.default_transaction_timeout(command.keys.len(), body.len());
    if command.is_beside_worker {
        timeout = timeout.max(service.outage_wait().unwrap_or_default());
    }
    let attachments = command.scripts().into_iter().cloned().collect();
    let is_quorum_read = command.kind() == Some(CommandKind::Read);
    let is_fresh_read = is_quorum_read || command.kind() == Some(CommandKind::FreshRead);
    Ok((Command { body, attachments, is_quorum_read, is_fresh_read, is_unwanted, ..Command::default() }, timeout))
}

/// Workers exit on an error, so a command in their shard waits out an outage. But not if its client has left, or its node stops.
async fn end_of_outage_wait(QueuedCommand { caller, is_beside_worker, .. }: &QueuedCommand) {
    if !is_beside_worker {
        return std::future::pending().await;
    }
    tokio::time::sleep(caller.timeout(None)).await;
    select(Box::pin(caller.client_probe().disconnected()), Box::pin(caller.service().drain_begun())).await;
}

/// How long after its timeout a command still waits for its outcome.
fn overtime_of(command: &QueuedCommand) -> Duration {
    if command.takes { OUTCOME_WAIT } else { Duration::ZERO }
}

fn is_read(command: &QueuedCommand) -> bool {
    matches!(command.kind(), Some(CommandKind::LocalRead | CommandKind::FreshRead | CommandKind::Read))
}

fn error_of(failure: Failure, command: &QueuedCommand) -> ApiError {
    let of_read = command.caller.service().engine.get().filter(|_| is_read(command));
    match of_read.map_or(failure, |engine| engine.group(&command.shard).failure_of_read(failure)) {
        Failure::NoLeader if is_read(command) => {
            command.caller.service().refuse_without_majority(&command.shard, command.keys.len())
        }
        Failure::NoLeader => ApiError::NoQuorum(failure.to_string()),
        Failure::Late | Failure::NoRoom => ApiError::Busy(failure.to_string()),
        Failure::Unknown => ApiError::Timeout(if is_read(command) { Written::No } else { Written::Unknown }),
    }
}

async fn respond(command: &QueuedCommand, reply: RedisReply) -> CommandResult {
    let QueuedCommand { caller, shard, keys, .. } = command;
    let RedisReply {
        encoded,
        error,
        is_forbidden,
        is_empty,
        has_blocked,
        lookups,
        messages,
        operations,
        growth,
        version,
    } = reply;
    if is_empty {
        return Ok(None);
    }
    if is_forbidden {
        caller.check(Permission::Write(shard))?;
        return Err(ApiError::Forbidden("this client may not publish; nothing was written".to_owned()));
    }
    if command.kind() == Some(CommandKind::FreshRead) {
        caller.metrics().fresh_reads.by_majority.increment(keys.len() as u64);
    }
    caller.charge_forwarded_usage(shard, operations, growth);
    let mut published_after = None;
    if !messages.is_empty() {
        published_after = Some(Box::pin(caller.messages().publish_all(messages, caller.timeout(None))).await);
    }
    let mut reservation = caller.reply_reservation(&shard.org);
    if is_read(command) {
        reservation.resize(encoded.len())?;
    } else {
        // It has taken effect. Once the pool is full, the leader refuses further long replies.
        reservation.force_resize(encoded.len());
    }
    // No other command has its version.
    let sole_write = |position| version.map(|_| SoleWrite { position, base: None });
    Ok(Some(CommandResponse {
        version: version.unwrap_or_default(),
        sole_writes: (0..keys.len()).map_while(sole_write).collect(),
        encoded_reply: BytesMut::from(encoded),
        error: error.as_ref().and_then(|(label, _)| known_label(label)),
        is_own_error: error.is_some_and(|(_, is_own)| is_own),
        reservation: Some(reservation),
        lookups,
        has_blocked,
        published_after,
        ..CommandResponse::default()
    }))
}

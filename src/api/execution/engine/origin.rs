//! Sends a Redis client's command to the leader, and turns the leader's reply into its response.

use std::sync::Arc;
use std::time::Duration;

use bytes::BytesMut;
use futures_util::FutureExt;
use outrigger_log::{Command, Failure, Submitted};

use super::messages::{LeaderCommand, RedisReply, decode_reply, encode};
use super::{Engine, not_on_log};
use crate::api::access::Permission;
use crate::api::error::{ApiError, Written, known_label};
use crate::api::execution::executor::{CommandKind, CommandResponse, CommandResult, QueuedCommand};
use crate::timers::OUTCOME_WAIT;

impl Engine {
    /// The command is queued on return, before the future is polled. `last` is the number of its connection's last command, which it follows.
    pub(in crate::api) fn submit(
        &self,
        command: Arc<QueuedCommand>,
        last: Option<&mut Option<u64>>,
    ) -> impl Future<Output = CommandResult> + use<> {
        let submitted = self.send(&command, last.as_deref().copied().flatten());
        if let (Ok(submitted), Some(last)) = (&submitted, last) {
            *last = Some(submitted.number());
        }
        let in_flight = command.caller.service().track_request();
        async move {
            let _in_flight = in_flight;
            let reply = submitted?.reply(overtime_of(&command)).await.map_err(|failure| error_of(failure, &command))?;
            respond(&command, decode_reply(&reply)?).await.map(Some)
        }
    }

    fn send(&self, command: &QueuedCommand, follows: Option<u64>) -> Result<Submitted, ApiError> {
        if !is_read(command) {
            command.caller.service().check_not_draining()?;
        }
        // Only a quota makes this wait, and the command has to take its place in the order now.
        command.admit_to_forward().now_or_never().ok_or_else(|| unsupported("waiting for a quota"))??;
        let (packed, timeout) = pack(command)?;
        Ok(self.origin.submit(packed, follows, timeout))
    }

    /// Has a blocking pop wait at the leader until it is served, or its wait is `over`. The caller has admitted it.
    pub(in crate::api) async fn wait(&self, pop: &QueuedCommand, over: impl Future<Output = ()>) -> CommandResult {
        let (packed, timeout) = pack(pop)?;
        let reply = match self.origin.wait(packed, over, timeout, overtime_of(pop)).await {
            // A read has taken nothing, whatever its outcome.
            Err(Failure::Unknown) if is_read(pop) => None,
            reply => reply.map_err(|failure| error_of(failure, pop))?,
        };
        let Some(reply) = reply else { return Ok(None) };
        respond(pop, decode_reply(&reply)?).await.map(Some)
    }
}

/// Also returns its timeout.
fn pack(command: &QueuedCommand) -> Result<(Command, Duration), ApiError> {
    let packed = command.pack().ok_or_else(|| unsupported("this command"))?;
    let body = encode(&LeaderCommand::Redis(command.shard.clone(), packed));
    let timeout = command.caller.service().default_transaction_timeout(command.keys.len(), body.len());
    let attachments = command.scripts().into_iter().cloned().collect();
    let is_quorum_read = command.kind() == Some(CommandKind::Read);
    Ok((Command { body, attachments, is_quorum_read, blocking: None }, timeout))
}

fn unsupported(what: &str) -> ApiError {
    ApiError::NotSupported(not_on_log(what))
}

/// How long after its timeout a command still waits for its outcome.
fn overtime_of(command: &QueuedCommand) -> Duration {
    if command.takes { OUTCOME_WAIT } else { Duration::ZERO }
}

fn is_read(command: &QueuedCommand) -> bool {
    matches!(command.kind(), Some(CommandKind::LocalRead | CommandKind::FreshRead | CommandKind::Read))
}

fn error_of(failure: Failure, command: &QueuedCommand) -> ApiError {
    match failure {
        Failure::NoLeader => ApiError::NoQuorum(failure.to_string()),
        Failure::Late => ApiError::Busy(failure.to_string()),
        Failure::Unknown => ApiError::Timeout(if is_read(command) { Written::No } else { Written::Unknown }),
    }
}

async fn respond(
    QueuedCommand { caller, shard, .. }: &QueuedCommand,
    reply: RedisReply,
) -> Result<CommandResponse, ApiError> {
    let RedisReply { encoded, error, is_forbidden, has_blocked, lookups, messages, operations } = reply;
    if is_forbidden {
        caller.check(Permission::Write(shard))?;
        return Err(ApiError::Forbidden("this client may not publish; nothing was written".to_owned()));
    }
    caller.charge_forwarded_usage(shard, operations, None);
    let mut published_after = None;
    if !messages.is_empty() {
        published_after = Some(Box::pin(caller.messages().publish_all(messages, caller.timeout(None))).await);
    }
    // The command has taken effect, so its reply is not refused for lack of memory.
    let mut reservation = caller.reply_reservation(&shard.org);
    let _ = reservation.resize(encoded.len());
    Ok(CommandResponse {
        encoded_reply: BytesMut::from(encoded),
        error: error.as_ref().and_then(|(label, _)| known_label(label)),
        is_own_error: error.is_some_and(|(_, is_own)| is_own),
        reservation: Some(reservation),
        lookups,
        has_blocked,
        published_after,
        ..CommandResponse::default()
    })
}

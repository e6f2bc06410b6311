//! Runs a command of the Redis dialect at the leader, or undoes a pop.

use std::ops::ControlFlow;
use std::sync::Arc;

use bytes::Bytes;
use outrigger_log::{Awaited, Cause, Command, Popped, Ran, Turn};

use super::{CommandRunner, WithChanges};
use crate::api::access::caller::ByteLimits;
use crate::api::admission::budget::Stop;
use crate::api::error::{ApiError, Written};
use crate::api::execution::engine::causes::Causes;
use crate::api::execution::engine::compute::{Computation, NotComputed, long_timeout};
use crate::api::execution::engine::messages::{RedisReply, RedisRequest, decode_reply, encode};
use crate::api::execution::engine::rows::{LeaderRows, store_error};
use crate::api::execution::engine::undo;
use crate::api::execution::executor::{
    CommandResponse, DialectHooks, ForwardedCommand, ForwardedWork, QueuedCommand, UnpackError,
};
use crate::store;
use crate::store::transaction::Transaction;
use crate::store::update::{Change, Op};
use crate::types::{Key, ShardId};

/// What the leader says about one run of a command.
struct RunTerms {
    turn: Turn,
    deadline: i64,
    has_waited: bool,
    has_long_timeout: bool,
}

impl CommandRunner {
    /// Breaks off if the command has no reply yet.
    pub(super) async fn run_redis(
        &mut self,
        dialect: &Arc<dyn DialectHooks>,
        (shard, RedisRequest { mut packed, limits, .. }, command): (&ShardId, RedisRequest, &Command),
        rows: Result<LeaderRows, store::Error>,
        causes: &Causes,
        (turn, deadline): (Turn, i64),
    ) -> ControlFlow<Ran, WithChanges<Bytes>> {
        let has_waited = command.blocking.is_some_and(|blocking| blocking.has_waited);
        if let (true, ForwardedWork::PopFromAny(args)) = (has_waited, &packed.work) {
            packed.work = ForwardedWork::PopFromReady(Arc::clone(args));
        }
        let running = async {
            let unpacked = Arc::new(self.unpack(dialect, shard, packed, &command.attachments)?);
            let terms = RunTerms { turn, deadline, has_waited, has_long_timeout: command.is_extended };
            Ok((self.compute(&unpacked, rows.map_err(store_error)?, causes, limits, terms).await?, unpacked))
        };
        let failed = |why: ApiError| (reply_of(dialect.error_reply(&why)), Vec::new());
        let (reply, writes) = match running.await {
            Ok(((Some(reply), writes), _)) => (reply, writes),
            Ok(((None, writes), pop)) if command.blocking.is_some() => {
                let awaited = Awaited { shard: shard.clone(), keys: pop.awaited() };
                return ControlFlow::Break(Ran::Blocked(awaited, causes.changes(writes, Cause::Client)));
            }
            Ok(((None, writes), _)) => (RedisReply { is_empty: true, ..RedisReply::default() }, writes),
            Err(NotComputed::InBackground(work)) => return ControlFlow::Break(Ran::InBackground(work)),
            Err(NotComputed::Stopped(Stop::NeedsCatchUp)) => return ControlFlow::Break(Ran::NeedsAppliedLog),
            Err(NotComputed::Stopped(Stop::NeedsLongTimeout)) => {
                let more = long_timeout(&self.service).saturating_sub(self.service.timeout(None));
                return ControlFlow::Break(Ran::NeedsTime(more));
            }
            Err(NotComputed::Stopped(Stop::NeedsPages(_))) => failed(lost_page_error()),
            Err(NotComputed::Stopped(stop)) => failed(stop.error("the command", self.service.timeout(None))),
        };
        ControlFlow::Continue((encode(&reply), writes))
    }

    /// The `scripts` are compiled only if the cache lacks one.
    fn unpack(
        &self,
        dialect: &Arc<dyn DialectHooks>,
        shard: &ShardId,
        packed: ForwardedCommand,
        scripts: &[Bytes],
    ) -> Result<QueuedCommand, ApiError> {
        let unpack = |packed| Arc::clone(dialect).unpack(packed, shard, &self.caller);
        let again = (!scripts.is_empty()).then(|| packed.clone());
        let unpacked = match (unpack(packed), again) {
            (Err(UnpackError::UnknownScript), Some(packed))
                if scripts.iter().all(|text| dialect.load_script(&shard.org, text.clone())) =>
            {
                unpack(packed)
            }
            (unpacked, _) => unpacked,
        };
        unpacked.map_err(|_| {
            ApiError::Rejected("the leader refuses this command, as its limits differ from this node's".to_owned())
        })
    }

    /// There is no reply if it is a pop that has found nothing.
    async fn compute(
        &mut self,
        command: &Arc<QueuedCommand>,
        rows: LeaderRows,
        causes: &Causes,
        limits: Option<ByteLimits>,
        RunTerms { turn, deadline, has_waited, has_long_timeout }: RunTerms,
    ) -> Result<WithChanges<Option<RedisReply>>, NotComputed> {
        let computation =
            Computation { command, rows: &rows, causes, time_slice: &mut self.time_slice, has_long_timeout };
        let (response, mut buffer) = computation.run(turn, deadline).await?;
        self.service.touch(&command.shard, buffer.used_keys());
        let (effect, messages) = (buffer.effect(), buffer.take_messages());
        if !command.may_write && (effect.writes || !messages.is_empty()) {
            return Ok((Some(RedisReply { is_forbidden: true, ..RedisReply::default() }), Vec::new()));
        }
        // A pop that finds nothing may create its consumer. It need not do that each time that it is woken.
        let then = if response.is_none() && has_waited { Vec::new() } else { buffer.changes() };
        let written = Transaction { then, ..Transaction::default() };
        // No limit keeps out what a pop has taken.
        if !written.then.is_empty() && !command.caller.is_undoing() {
            let shard = self.service.store().shard(&command.shard);
            shard.admit_transaction(&written, command.priority(effect)).map_err(store_error)?;
            if let Some(limits) = limits {
                match Box::pin(command.hold_quotas(&limits, effect)).await {
                    Ok(charge) => rows.keep(charge),
                    // The writes in flight may free some room, or need less than they hold.
                    Err(ApiError::QuotaExceeded(_)) if !rows.is_applied() => return Err(Stop::NeedsCatchUp.into()),
                    Err(why) => return Err(why.into()),
                }
            }
        }
        buffer.deletions().for_each(|key| rows.note_deletion(key));
        let reply = response.map(|response| RedisReply {
            operations: effect.keys.saturating_sub(command.keys.len()) + messages.len(),
            messages,
            growth: command.actual_growth(effect),
            version: command.wants_sole_writes.then_some(causes.version),
            has_blocked: has_waited,
            ..reply_of(response)
        });
        let op = |(key, change)| (key, if let Change::Put(value) = change { Op::Put(value) } else { Op::Del });
        Ok((reply, written.then.into_iter().map(op).collect()))
    }

    /// The writes that put back what a pop has taken. `None` if that is refused, as for a key that has another type by now.
    pub(super) async fn undo(
        &mut self,
        dialect: &Arc<dyn DialectHooks>,
        pop: ForwardedCommand,
        Popped { reply, source, .. }: &Popped,
        rows: Result<LeaderRows, store::Error>,
        causes: &Causes,
        deadline: i64,
    ) -> Option<Vec<(Key, Op)>> {
        let work = dialect.undoing(&pop.work, &decode_reply::<RedisReply>(reply).ok()?.encoded)?;
        let undoing = Arc::new(self.unpack(dialect, &source.shard, ForwardedCommand { work, ..pop }, &[]).ok()?);
        let (rows, terms) =
            (rows.ok()?, RunTerms { turn: Turn::Alone, deadline, has_waited: false, has_long_timeout: true });
        let stored = rows.last_write_async(&source.key).await.ok()?;
        let (reply, writes) = self.compute(&undoing, rows, causes, None, terms).await.ok()?;
        let stored = stored.as_ref().and_then(|row| row.op.value());
        reply?.error.is_none().then(|| undo::with_expiry(source, stored, causes.time, writes))
    }
}

fn reply_of(response: CommandResponse) -> RedisReply {
    let error = response.error.map(|label| (label.to_owned(), response.is_own_error));
    RedisReply { encoded: response.encoded_reply.freeze(), error, lookups: response.lookups, ..RedisReply::default() }
}

fn lost_page_error() -> ApiError {
    let detail = "the leader cannot read a page of this collection; nothing was written".to_owned();
    ApiError::Internal { detail, written: Written::No }
}

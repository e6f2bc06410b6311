//! Reads that a replica runs for a node without a copy, on both sides. The replica parses them again, and answers them as a run of its own
//! (`read_run.rs`), but never from its copy alone.

use std::sync::Arc;

use super::Shared;
use super::args::Args;
use super::commands::spec_named;
use super::context::{CommandResponse, Context};
use super::operation::{MultiKeyOp, Operation, SingleKeyOp};
use super::read_run::{ReadRun, RowSource, RunExtent, RunRead, RunReplies, no_reply_error};
use super::reparse::parse_request;
use super::reply::{Version, check_reply_bytes};
use super::request::{Exclusive, Request};
use super::workspace::CommandFn;
use crate::api::access::Permission;
use crate::api::access::caller::Caller;
use crate::api::admission::work_memory::MemoryUse;
use crate::api::error::{ApiError, known_label};
use crate::api::execution::command::ReadConsistency;
use crate::api::execution::fallback::Fallback;
use crate::api::execution::remote::messages::{ReadAnswer, ReadRequest, SentRead, SentReply};
use crate::blocking::in_place_if_long;
use crate::types::{Key, ShardId};

/// The keys of a request with these `args`, if it does nothing but read them.
pub(super) fn named_read_keys<'a>(request: &'a Request, args: Args<'_>) -> Option<&'a [Key]> {
    match request {
        Request::OnKey(key, SingleKeyOp::Read(_)) => Some(std::slice::from_ref(key)),
        Request::Exclusive(Exclusive::Keys(MultiKeyOp::ReadEach(keys, _) | MultiKeyOp::Query(keys, _))) => Some(keys),
        // The patterns of `SORT_RO` name further keys.
        Request::Exclusive(Exclusive::Keys(MultiKeyOp::Atomic(keys, _))) => {
            spec_named(args).is_ok_and(|spec| spec.flag == "readonly" && spec.name != "sort_ro").then_some(keys)
        }
        _ => None,
    }
}

/// The keys of a read, and how to answer it. `parsed` is its request, if that is at hand.
pub(super) fn named_read(sent: &SentRead, parsed: Option<Request>, caller: &Caller) -> Option<(Vec<Key>, RunRead)> {
    let args = match sent {
        SentRead::Command(args) => args,
        SentRead::Transaction(commands) => {
            let operation = |args| named_operation(parse_request(args, caller).ok()?, args.args());
            let operations: Vec<_> = commands.iter().map(operation).collect::<Option<_>>()?;
            let keys = operations.iter().flat_map(Operation::keys).cloned().collect();
            return Some((keys, RunRead::Atomic(transaction_of(operations))));
        }
    };
    Some(match parsed.or_else(|| parse_request(args, caller).ok())? {
        Request::Exclusive(Exclusive::Keys(MultiKeyOp::Blocking(pop))) if pop.wait.awaited.is_read() => {
            let keys = pop.wait.keys.clone();
            (keys, RunRead::Query(Box::new(move |workspace, reply| (pop.program)(workspace, reply).map(drop))))
        }
        request => match named_operation(request, args.args())? {
            Operation::SingleKey(key, SingleKeyOp::Read(read)) => (vec![key], RunRead::OneKey(read)),
            Operation::MultiKey(MultiKeyOp::ReadEach(keys, kind)) => (keys, RunRead::Each(kind)),
            Operation::MultiKey(MultiKeyOp::Query(keys, program)) => (keys, RunRead::Query(program)),
            Operation::MultiKey(MultiKeyOp::Atomic(keys, program)) => (keys, RunRead::Atomic(program)),
            _ => return None,
        },
    })
}

fn named_operation(request: Request, args: Args<'_>) -> Option<Operation> {
    named_read_keys(&request, args)?;
    match request {
        Request::OnKey(key, single_key_op) => Some(Operation::SingleKey(key, single_key_op)),
        Request::Exclusive(Exclusive::Keys(multi_key_op)) => Some(Operation::MultiKey(multi_key_op)),
        _ => None,
    }
}

fn transaction_of(operations: Vec<Operation>) -> CommandFn {
    Box::new(move |workspace, reply| {
        reply.array(operations.len());
        operations.iter().try_for_each(|operation| {
            operation.apply(workspace, reply)?;
            check_reply_bytes(reply.bytes())?;
            workspace.reserve_memory(MemoryUse::Reply, reply.bytes())
        })
    })
}

/// On the node without a copy.
impl Context {
    /// `source` has the rows of the reads, if this node has confirmed them.
    pub(super) fn read_request(&self, shard: &ShardId, reads: &[SentRead], source: &RowSource) -> ReadRequest {
        let confirmed = match source {
            RowSource::Snapshot(rows) => rows.as_slice().iter().map(|row| row.as_ref().map(|row| row.upd)).collect(),
            RowSource::Versions(versions) => versions.clone(),
            _ => Vec::new(),
        };
        ReadRequest {
            keyspace: self.keyspace.pack(),
            is_resp3: self.version == Version::Resp3,
            may_use_leases: self.read_consistency_of(shard) != ReadConsistency::Quorum,
            reads: reads.to_vec(),
            confirmed,
        }
    }

    /// Has a replica run the rest of a run, whose rows came from `source` so far.
    pub(super) async fn ask_replica(
        &self,
        shard: &ShardId,
        keys: &[Key],
        reads: &[SentRead],
        source: &RowSource,
    ) -> RowSource {
        let (service, Some(first_key)) = (self.caller.service(), keys.first()) else {
            return RowSource::Failed(no_reply_error());
        };
        let ask = || service.read_on_replica(shard, first_key, self.read_request(shard, reads, source));
        let is_quorum = self.read_consistency_of(shard) == ReadConsistency::Quorum;
        let attempt = |(), _| async move {
            if is_quorum {
                return ask().await;
            }
            // There is no copy to fall back to, unless this node has got one meanwhile.
            let replies = service.unless_majority_lost(shard, keys.len(), None, &Fallback::IfNamed, ask).await?;
            replies.ok_or_else(no_reply_error)
        };
        match self.with_retry(self.outage_wait(shard), (), attempt).await {
            Ok(replies) => RowSource::Replica(replies.into_iter()),
            Err(why) => RowSource::Failed(why),
        }
    }

    /// The reply to one read, which is already charged. An error that another attempt may not meet is returned as such.
    pub(super) async fn read_remotely(mut self, shard: ShardId, sent: SentRead) -> Result<CommandResponse, ApiError> {
        let (mut run, (keys, read)) =
            (ReadRun::new(shard, 1), named_read(&sent, None, &self.caller).ok_or_else(no_reply_error)?);
        run.push(keys.into_iter(), read);
        run.sent.push(sent);
        let RunReplies { encoded, ends, reservation, stopped_by } =
            self.answer_reads(run, RowSource::NextSnapshot, RunExtent::Early).await;
        let error = ends.first().and_then(|(_, label)| *label);
        let response = CommandResponse {
            encoded_reply: encoded,
            error,
            reservation: Some(reservation),
            ..CommandResponse::default()
        };
        stopped_by.map_or(Ok(response), Err)
    }

    /// Has a replica run this `KEYS`, or this `SCAN` with its `cursor`. `None` if this node has to run it.
    pub(super) async fn search_remotely(
        &self,
        shard: &ShardId,
        cursor: Option<u64>,
    ) -> Option<Result<CommandResponse, ApiError>> {
        let (service, args) = (self.caller.service(), self.raw_args.clone()?);
        if !self.caller.may(Permission::Read(shard)) {
            return None;
        }
        service.replicator.decide_on_copy(shard).await.ok().filter(|()| service.reads_on_replicas(shard))?;
        let reads = [SentRead::Command(args)];
        let search = |(), _| {
            service.search_on_replica(shard, cursor, self.read_request(shard, &reads, &RowSource::NextSnapshot))
        };
        let searched = async {
            self.caller.charge_request(&shard.org)?;
            let replies = self.with_retry(self.outage_wait(shard), (), search).await?;
            let SentReply { encoded, error } = replies.into_iter().next().ok_or_else(no_reply_error)?;
            let error = error.as_deref().and_then(known_label);
            self.reserve_reply_memory(CommandResponse {
                encoded_reply: encoded.into(),
                error,
                ..CommandResponse::default()
            })
        };
        Some(searched.await)
    }
}

/// On the replica. The `caller` has all rights.
pub(super) async fn read_for_peer(
    shared: Arc<Shared>,
    caller: Caller,
    shard: ShardId,
    request: ReadRequest,
) -> ReadAnswer {
    let ReadRequest { keyspace, is_resp3, may_use_leases, reads, confirmed } = request;
    let version = if is_resp3 { Version::Resp3 } else { Version::Resp2 };
    let mut context = Context { keyspace: keyspace.into(), version, ..Context::without_connection(caller, shared) };
    let mut run = ReadRun::new(shard, reads.len());
    in_place_if_long(reads.iter().map(SentRead::bytes).sum(), || {
        for (keys, read) in reads.iter().map_while(|sent| named_read(sent, None, &context.caller)) {
            run.push(keys.into_iter(), read);
        }
    });
    if run.commands.is_empty() {
        return answer_other(context, reads.first()).await.map(|reply| vec![reply]);
    }
    let service = context.caller.service();
    run.rows = service.read_copy(&run.shard, &run.keys, &service.deadline(service.timeout(None))).await;
    if let Some(rows) = &mut run.rows {
        rows.confirm_by(&run.keys, &confirmed);
        if may_use_leases && rows.unconfirmed() > 0 {
            rows.use_leases(service, &run.shard);
        }
    }
    let RunReplies { mut encoded, ends, stopped_by, .. } =
        context.answer_reads(run, RowSource::NextSnapshot, RunExtent::Early).await;
    if let Some(why) = stopped_by.filter(|_| ends.is_empty()) {
        return Err(why);
    }
    let mut start = 0;
    let reply = |(end, label): (usize, Option<&str>)| SentReply {
        encoded: encoded.split_to(end - std::mem::replace(&mut start, end)).freeze(),
        error: label.map(str::to_owned),
    };
    Ok(ends.into_iter().map(reply).collect())
}

/// Answers a search. A command that this node's limits refuse gets that refusal.
async fn answer_other(context: Context, sent: Option<&SentRead>) -> Result<SentReply, ApiError> {
    let parsed = match sent {
        Some(SentRead::Command(args)) => parse_request(args, &context.caller).map(Some),
        Some(SentRead::Transaction(commands)) => {
            commands.iter().try_for_each(|args| parse_request(args, &context.caller).map(drop)).map(|()| None)
        }
        None => Ok(None),
    };
    let response = match parsed {
        Ok(Some(Request::Exclusive(Exclusive::Job(job)))) if job.in_transaction.is_some() && !job.may_write => {
            match (job.run)(context.clone()).await {
                Err(why @ (ApiError::TooLarge(_) | ApiError::Invalid(_))) => {
                    context.answer(|reply| reply.failure(&why))
                }
                result => result?,
            }
        }
        Ok(_) => return Err(no_reply_error()),
        Err(refusal) => context.answer(|reply| reply.refusal(&refusal)),
    };
    Ok(SentReply { encoded: response.encoded_reply.freeze(), error: response.error.map(str::to_owned) })
}

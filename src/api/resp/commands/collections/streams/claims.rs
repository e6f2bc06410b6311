//! The *pending* entries of a stream's consumer group, which were delivered but not yet acknowledged: acknowledging them (`XACK`), listing
//! them (`XPENDING`), and giving them to another consumer (`XCLAIM`, `XAUTOCLAIM`).
//!
//! - A `CommandContext` has a running command's arguments, its key and its `workspace`, which gives access to rows, memory and CPU time.
//!   The `charge_` methods account for work before it is done.
//! - A `StreamEdit` collects changes to a stream, which are then applied and saved together.

use super::super::arguments::refuse;
use super::super::typed::{CommandContext, QuotaGrowth, RunResult, check_reply_size, command_fn, edit_request, query};
use super::common::{
    ELEMENTS_PER_PENDING_ENTRY, ReadingConsumer, clamp_to_usize, group_of_command, id_range, parse_id, parse_ids,
    range_start, write_entry, write_id,
};
use crate::api::resp::args::{Args, Limits, OptionReader, Refusal, excerpt, integer, syntax};
use crate::api::resp::commands::spec::{O_LOG, O_REPLY_LENGTH, ONE_KEY, Spec};
use crate::api::resp::parse::parse_i64;
use crate::api::resp::reply::Reply;
use crate::api::resp::request::Request;
use crate::api::resp::workspace::Workspace;
use crate::collections::stream::{ConsumerGroup, PendingEntry, Stream, StreamEdit, StreamId};
use crate::types::KeyspaceEvents;

/// Each row is `Spec::new(name, arity, flag, key positions, parser)`; see `spec.rs`. A negative arity is a minimum. In a parser, `a` is the
/// arguments and `l` the size limits.
#[rustfmt::skip]
pub(in crate::api::resp::commands) static COMMANDS: &[Spec] = &[
    Spec::new("xack", -4, "write", ONE_KEY, |a, l| edit_request(a, l, QuotaGrowth::Nothing, xack))
        .about("stream", "5.0.0", O_LOG, "Acknowledges entries, so that they are pending no more"),
    Spec::new("xpending", -3, "readonly", ONE_KEY, xpending)
        .about("stream", "5.0.0", O_REPLY_LENGTH, "The pending entries of a group"),
    Spec::new("xclaim", -6, "write", ONE_KEY, |a, l| claim_request(a, l, xclaim))
        .about("stream", "5.0.0", O_LOG, "Gives pending entries to another consumer"),
    Spec::new("xautoclaim", -6, "write", ONE_KEY, xautoclaim)
        .about("stream", "6.2.0", O_REPLY_LENGTH, "Gives a consumer the entries that have been pending for long"),
];

const AUTOCLAIM_COUNT_DEFAULT: usize = 100;
const AUTOCLAIM_COUNT_MAX: i64 = i64::MAX / 16;
/// `XAUTOCLAIM` examines this many pending entries for each one that it may claim.
const AUTOCLAIM_SCAN_FACTOR: usize = 10;

/// `XACK key group id...`
fn xack(stream: &Stream, context: &mut CommandContext<'_, '_>, reply: &mut Reply<'_>) -> RunResult {
    let (group, mut acknowledged) = (context.args.at(2), 0);
    if stream.group(group).is_some() {
        let (ids, mut changes) = (parse_ids(context.args, 3)?, stream.edit());
        context.workspace.charge_pending_entries(ids.len(), group.len())?;
        acknowledged = ids.into_iter().filter(|id| changes.remove_pending(group, *id)).count();
        // Redis has no keyspace notification for `XACK`.
        context.workspace.save_edit(context.key, changes, KeyspaceEvents::NO_EVENT)?;
    }
    reply.count(acknowledged);
    Ok(())
}

/// `XPENDING key group [[IDLE min-idle] start end count [consumer]]`. The short form replies with a summary.
fn xpending(args: Args<'_>, limits: Limits<'_>) -> Result<Request, Refusal> {
    match args.len() {
        3 => return query(args, limits, write_pending_summary),
        6..=9 => {}
        _ => return Err(syntax()),
    }
    // `first` is the index of the argument `start`.
    let (idle_min, first) = if args.is(3, "IDLE") { (integer(args.at(4))?, 5) } else { (0, 3) };
    if args.len() < first + 3 {
        return Err(syntax());
    }
    let (count, ids) = (clamp_to_usize(integer(args.at(first + 2))?), id_range(args.at(first), args.at(first + 1))?);
    query(args, limits, move |stream: &Stream, args, workspace, reply| {
        let (group, consumer, now) =
            (group_of_command(stream, args)?.name, args.from(first + 3).next(), workspace.now_unix_millis());
        let mut listed = Vec::new();
        for index in stream.pending_in(&group, consumer, &ids) {
            if listed.len() == count {
                break;
            }
            workspace.charge_elements(1)?;
            let pending = stream.pending_at(index);
            if is_idle(&pending, idle_min, now) {
                listed.push(pending);
            }
        }
        reply.array(listed.len());
        for PendingEntry { id, consumer, delivered_at, deliveries } in listed {
            reply.array(4);
            write_id(id, reply);
            reply.bulk(&consumer);
            reply.integer(now.saturating_sub(delivered_at).max(0));
            reply.integer(deliveries);
            check_reply_size(reply)?;
        }
        Ok(())
    })
}

/// How many entries are pending, the first and the last, and how many each consumer has.
fn write_pending_summary(
    stream: &Stream,
    args: Args<'_>,
    workspace: &mut Workspace<'_>,
    reply: &mut Reply<'_>,
) -> RunResult {
    let group = group_of_command(stream, args)?.name;
    let (indexes, consumers) = (stream.pending(&group, None), stream.consumers(&group));
    workspace.charge_pending_entries(consumers.len(), 0)?;
    reply.array(4);
    reply.count(indexes.len());
    if indexes.is_empty() {
        reply.nil();
        reply.nil();
        reply.nil_array();
        return Ok(());
    }
    [indexes.start, indexes.end - 1].into_iter().for_each(|index| write_id(stream.pending_at(index).id, reply));
    let counted = |name: Vec<u8>| (stream.pending(&group, Some(&name)).len(), name);
    let owners: Vec<_> =
        consumers.map(|index| counted(stream.consumer_at(index).name)).filter(|(count, _)| *count > 0).collect();
    reply.array(owners.len());
    for (count, name) in owners {
        reply.array(2);
        reply.bulk(&name);
        reply.bulk(count.to_string().as_bytes());
    }
    Ok(check_reply_size(reply)?)
}

/// Whether the entry was last delivered at least `idle_min` milliseconds ago.
fn is_idle(pending: &PendingEntry, idle_min: i64, now: i64) -> bool {
    idle_min == 0 || now.saturating_sub(pending.delivered_at) >= idle_min
}

/// Parses an integer, or refuses the command with the message `otherwise`.
fn integer_or_error(word: &[u8], otherwise: &str) -> Result<i64, Refusal> {
    parse_i64(word).map_or_else(|| refuse(otherwise), Ok)
}

/// Builds the request of a claim. A claim adds an amount of data that is not known in advance. So it runs as an atomic command, for which
/// the quota counts the bytes that are actually added.
fn claim_request(
    args: Args<'_>,
    limits: Limits<'_>,
    take_over: impl Fn(&Stream, &mut CommandContext<'_, '_>, &mut Reply<'_>) -> RunResult + Send + Sync + 'static,
) -> Result<Request, Refusal> {
    let key = limits.key(args.at(1))?;
    let keys = vec![key.clone()];
    let run = command_fn(args, move |args, workspace, reply| {
        let stream = workspace.open_and_charge(&key)?;
        take_over(&stream, &mut CommandContext { args, workspace, key: &key }, reply)
    });
    Ok(Request::atomic(keys, run))
}

/// The options of a claim, which determine the new state of the claimed entries.
#[derive(Clone, Copy, Default)]
struct ClaimOptions {
    idle_min: i64,
    /// The delivery time to record, instead of the current time.
    delivered_at: Option<i64>,
    /// The delivery count to record, instead of incrementing it.
    deliveries: Option<i64>,
    /// Entries that are not pending become pending.
    is_forced: bool,
    /// The reply has only ids, which does not count as a delivery.
    is_just_id: bool,
}

/// A claim in progress: a consumer takes over pending entries.
struct EntryClaim<'a> {
    stream: &'a Stream,
    edit: StreamEdit<'a>,
    group: Vec<u8>,
    /// The consumer that takes the entries over.
    reader: ReadingConsumer,
    options: ClaimOptions,
    /// In Unix milliseconds.
    now: i64,
    /// The claimed ids, with the indexes of their entries.
    claimed: Vec<(StreamId, usize)>,
    /// The ids that were pending, but whose entries are deleted.
    dropped: Vec<StreamId>,
}

impl<'a> EntryClaim<'a> {
    fn new(
        stream: &'a Stream,
        group: &ConsumerGroup,
        options: ClaimOptions,
        context: &CommandContext<'_, '_>,
    ) -> RunResult<Self> {
        let now = context.workspace.now_unix_millis();
        let reader = ReadingConsumer::new(stream, &group.name, context.args.at(3), now)?;
        let (claimed, dropped) = Default::default();
        Ok(Self { stream, edit: stream.edit(), group: group.name.clone(), reader, options, now, claimed, dropped })
    }

    /// Takes over one entry, if it has been idle for long enough. If the entry was deleted from the stream, it stops being pending.
    fn claim_entry(&mut self, id: StreamId) {
        let ClaimOptions { idle_min, delivered_at, deliveries, is_forced, is_just_id } = self.options;
        let Some(index) = self.stream.find_entry(id) else {
            let was_pending = self.edit.remove_pending(&self.group, id);
            if was_pending {
                self.dropped.push(id);
            }
            return;
        };
        let now = self.now;
        let deliveries_before = match self.edit.pending_entry(&self.group, id) {
            Some(pending) if is_idle(&pending, idle_min, now) => pending.deliveries,
            None if is_forced => 1,
            _ => return,
        };
        let pending = PendingEntry {
            id,
            consumer: self.reader.state.name.clone(),
            delivered_at: delivered_at.unwrap_or(now),
            deliveries: deliveries.unwrap_or(deliveries_before.saturating_add(i64::from(!is_just_id))),
        };
        self.edit.set_pending(&self.group, pending);
        self.claimed.push((id, index));
    }

    /// Saves the stream, calls `write_prefix`, and writes the claimed entries. Returns the ids that were dropped.
    fn finish(
        mut self,
        context: &mut CommandContext<'_, '_>,
        reply: &mut Reply<'_>,
        write_prefix: impl FnOnce(&mut Reply<'_>),
    ) -> RunResult<Vec<StreamId>> {
        let event = self.reader.keyspace_event();
        self.reader.record(&self.group, !self.claimed.is_empty(), &mut self.edit);
        if let Some(changed_stream) = context.workspace.apply_delivery_if_changed(self.stream, self.edit) {
            context.save(&changed_stream, event)?;
        }
        write_prefix(reply);
        reply.array(self.claimed.len());
        for (id, index) in self.claimed {
            if self.options.is_just_id {
                write_id(id, reply);
            } else {
                write_entry(self.stream.entry(index), reply);
            }
            check_reply_size(reply)?;
        }
        Ok(self.dropped)
    }
}

/// `XCLAIM key group consumer min-idle id... [options]`
fn xclaim(stream: &Stream, context: &mut CommandContext<'_, '_>, reply: &mut Reply<'_>) -> RunResult {
    let (args, now) = (context.args, context.workspace.now_unix_millis());
    let group = group_of_command(stream, args)?;
    let idle_min = integer_or_error(args.at(4), "Invalid min-idle-time argument for XCLAIM")?.max(0);
    let ids: Vec<_> = args.from(5).map_while(|word| parse_id(word).ok()).collect();
    let (mut option_reader, mut last_id) = (OptionReader::new(args, 5 + ids.len()), StreamId::ZERO);
    let mut options = ClaimOptions { idle_min, ..ClaimOptions::default() };
    let operand = |word, option: &str| integer_or_error(word, &format!("Invalid {option} option argument for XCLAIM"));
    while option_reader.remaining() > 0 {
        if option_reader.take_flag("FORCE") {
            options.is_forced = true;
        } else if option_reader.take_flag("JUSTID") {
            options.is_just_id = true;
        } else if option_reader.take_with_operands("IDLE", 1) {
            options.delivered_at = now.checked_sub(operand(option_reader.next_arg(), "IDLE")?);
        } else if option_reader.take_with_operands("TIME", 1) {
            options.delivered_at = Some(operand(option_reader.next_arg(), "TIME")?);
        } else if option_reader.take_with_operands("RETRYCOUNT", 1) {
            options.deliveries = Some(operand(option_reader.next_arg(), "RETRYCOUNT")?).filter(|count| *count >= 0);
        } else if option_reader.take_with_operands("LASTID", 1) {
            last_id = parse_id(option_reader.next_arg())?;
        } else {
            return refuse(&format!("Unrecognized XCLAIM option '{}'", excerpt(option_reader.next_arg())));
        }
    }
    // As in Redis, a delivery time that is negative or in the future is replaced by the current time.
    options.delivered_at.take_if(|at| !(0..=now).contains(at));
    context.workspace.charge_pending_entries(ids.len(), group.name.len() + args.at(3).len())?;
    let mut claim = EntryClaim::new(stream, &group, options, context)?;
    if last_id > group.last_delivered_id {
        claim.edit.set_group(ConsumerGroup { last_delivered_id: last_id, ..group });
    }
    ids.into_iter().for_each(|id| claim.claim_entry(id));
    claim.finish(context, reply, |_| {}).map(drop)
}

/// `XAUTOCLAIM key group consumer min-idle start [COUNT count] [JUSTID]`. Scans the pending entries from `start`, and replies with the id
/// at which to continue, the claimed entries, and the ids whose entries were deleted.
fn xautoclaim(args: Args<'_>, limits: Limits<'_>) -> Result<Request, Refusal> {
    let idle_min = integer_or_error(args.at(4), "Invalid min-idle-time argument for XAUTOCLAIM")?.max(0);
    let (start, mut option_reader) = (range_start(args.at(5))?, OptionReader::new(args, 6));
    let (mut options, mut count) = (ClaimOptions { idle_min, ..ClaimOptions::default() }, AUTOCLAIM_COUNT_DEFAULT);
    while option_reader.remaining() > 0 {
        if option_reader.take_with_operands("COUNT", 1) {
            let given = parse_i64(option_reader.next_arg()).filter(|count| (1..=AUTOCLAIM_COUNT_MAX).contains(count));
            count =
                given.map_or_else(|| refuse::<_, Refusal>("COUNT must be > 0"), |count| Ok(clamp_to_usize(count)))?;
        } else if option_reader.take_flag("JUSTID") {
            options.is_just_id = true;
        } else {
            return Err(syntax());
        }
    }
    claim_request(args, limits, move |stream, context, reply| {
        let group = group_of_command(stream, context.args)?;
        let mut indexes = stream.pending_in(&group.name, None, &(start..=StreamId::MAX));
        let scan_max = count.saturating_mul(AUTOCLAIM_SCAN_FACTOR).min(indexes.len());
        context.workspace.charge_pending_entries(count.min(scan_max), group.name.len() + context.args.at(3).len())?;
        let mut claim = EntryClaim::new(stream, &group, options, context)?;
        for index in indexes.by_ref().take(scan_max) {
            context.workspace.charge_elements(ELEMENTS_PER_PENDING_ENTRY)?;
            claim.claim_entry(stream.pending_at(index).id);
            if claim.claimed.len() + claim.dropped.len() == count {
                break;
            }
        }
        let cursor = indexes.next().map_or(StreamId::ZERO, |index| stream.pending_at(index).id);
        let dropped = claim.finish(context, reply, |reply| {
            reply.array(3);
            write_id(cursor, reply);
        })?;
        reply.array(dropped.len());
        dropped.into_iter().for_each(|id| write_id(id, reply));
        Ok(())
    })
}

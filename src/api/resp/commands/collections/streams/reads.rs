//! `XREAD` and `XREADGROUP`: read the entries after an id, or those not yet delivered to a group, from several streams at once.
//!
//! In place of an id, `$` means the stream's last id when the command begins, and `>` the entries that the group has not got yet. An
//! entry that was delivered to a group's consumer is *pending* until the consumer acknowledges it.
//!
//! `workspace` is a running command's access to rows, memory and CPU time. A `StreamEdit` collects changes to a stream, which are then
//! applied together.

use std::collections::BTreeMap;
use std::ops::{ControlFlow, Range};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use super::super::arguments::{or_unlimited, refuse, timeout_of_millis};
use super::super::typed::{ELEMENT_STEPS, RunResult, argument_steps, check_reply_size};
use super::common::{
    ReadingConsumer, clamp_to_usize, no_group, parse_id, take_first, write_entries, write_entry, write_id,
};
use crate::api::admission::budget::Stop;
use crate::api::error::ApiError;
use crate::api::resp::args::{Args, Limits, OptionReader, Refusal, integer, syntax};
use crate::api::resp::commands::spec::{NO_KEY, O_REPLY_LENGTH, Spec};
use crate::api::resp::inline::OwnedArgs;
use crate::api::resp::key_encoding::decode_key;
use crate::api::resp::keyspace::several_shards_error;
use crate::api::resp::operation::{MultiKeyOp, WAITED_KEYS_MAX};
use crate::api::resp::parse::parse_i64;
use crate::api::resp::reply::Reply;
use crate::api::resp::request::Request;
use crate::api::resp::wait::{Awaited, ReadStart, Wait};
use crate::api::resp::workspace::Workspace;
use crate::collections::Collection as _;
use crate::collections::stream::{ConsumerGroup, PendingEntry, Stream, StreamEdit, StreamId};
use crate::types::Key;

/// Each row is `Spec::new(name, arity, flag, key positions, parser)`; see `spec.rs`. A negative arity is a minimum.
/// `names_streams(n)` says that the keys follow the word `STREAMS`, which is argument `n` or a later one.
#[rustfmt::skip]
pub(in crate::api::resp::commands) static COMMANDS: &[Spec] = &[
    Spec::new("xread", -4, "readonly", NO_KEY, xread)
        .about("stream", "5.0.0", O_REPLY_LENGTH, "The entries of streams after given ids; it may wait for some")
        .names_streams(1).blocking(),
    Spec::new("xreadgroup", -7, "write", NO_KEY, xreadgroup)
        .about("stream", "5.0.0", O_REPLY_LENGTH, "Gives a consumer new entries, or its pending ones; it may wait for some")
        .names_streams(4).blocking(),
];

/// The arguments of either command.
struct StreamRead {
    args_copy: OwnedArgs,
    keys: Vec<Key>,
    count: usize,
    /// `None` if the command does not block, and `Some(None)` if it blocks for ever.
    block: Option<Option<Duration>>,
    /// The names of the group and the consumer.
    names: Option<[Vec<u8>; 2]>,
    /// False with `NOACK`: delivered entries do not become pending.
    needs_ack: bool,
}

impl StreamRead {
    fn parse(args: Args<'_>, limits: Limits<'_>, is_xreadgroup: bool) -> Result<Self, Refusal> {
        let (mut count, mut block, mut names, mut needs_ack) = (0, None, None, true);
        let only_in_group = |option: &str| match is_xreadgroup {
            true => Ok(()),
            false => refuse::<_, Refusal>(&format!(
                "The {option} option is only supported by XREADGROUP. You called XREAD instead."
            )),
        };
        let mut options = OptionReader::new(args, 1);
        while !options.take_with_operands("STREAMS", 1) {
            if options.take_with_operands("BLOCK", 1) {
                let Some(millis) = parse_i64(options.next_arg()) else {
                    return refuse("timeout is not an integer or out of range");
                };
                block = Some(timeout_of_millis(millis, limits)?);
            } else if options.take_with_operands("COUNT", 1) {
                count = clamp_to_usize(integer(options.next_arg())?);
            } else if options.take_with_operands("GROUP", 2) {
                only_in_group("GROUP")?;
                names = Some([options.next_arg().to_vec(), options.next_arg().to_vec()]);
            } else if options.take_flag("NOACK") {
                only_in_group("NOACK")?;
                needs_ack = false;
            } else {
                return Err(syntax());
            }
        }
        let streams = options.remaining() / 2;
        if !options.remaining().is_multiple_of(2) {
            let (name, symbol) = if is_xreadgroup { ("xreadgroup", '>') } else { ("xread", '$') };
            return refuse(&format!(
                "Unbalanced '{name}' list of streams: for each stream key an ID or '{symbol}' must be specified."
            ));
        }
        if is_xreadgroup && names.is_none() {
            return refuse("Missing GROUP option for XREADGROUP");
        }
        if streams > WAITED_KEYS_MAX {
            return Err(ApiError::TooLarge(format!(
                "a command reads at most {WAITED_KEYS_MAX} streams; this one names {streams}"
            ))
            .into());
        }
        let keys = limits.keys(args.from(args.len() - 2 * streams).take(streams))?;
        Ok(Self { args_copy: OwnedArgs::copy(args), keys, count: or_unlimited(count), block, names, needs_ack })
    }

    /// Each key with its id argument.
    fn streams(&self) -> impl Iterator<Item = (&Key, &[u8])> {
        let args = self.args_copy.args();
        self.keys.iter().zip(args.from(args.len() - self.keys.len()))
    }

    /// Drops the `BLOCK` option unless `can_wait` holds for every id. Any other id needs no new entry for its reply: it is invalid, or asks
    /// for pending entries.
    fn block_only_if_all_ids(&mut self, can_wait: impl Fn(&[u8]) -> bool) {
        if self.block.is_some() && !self.streams().all(|(_, id_arg)| can_wait(id_arg)) {
            self.block = None;
        }
    }

    /// Builds the request: a blocking one that waits for `awaited`, or else a read (`XREAD`) or an atomic write (`XREADGROUP`). `run`
    /// executes the command, and returns false if it has found nothing.
    fn into_request(
        self,
        awaited: Awaited,
        run: impl Fn(&Self, &mut Workspace<'_>, &mut Reply<'_>) -> RunResult<bool> + Send + Sync + 'static,
    ) -> Request {
        let (keys, block) = (self.keys.clone(), self.block);
        let program = move |workspace: &mut Workspace<'_>, reply: &mut Reply<'_>| -> Result<bool, Stop> {
            workspace.budget.charge(argument_steps(&self.args_copy))?;
            // An error reply counts as a result, so that a blocking command ends with it instead of waiting.
            run(&self, workspace, reply).or_else(|error| error.write_reply(reply).map(|()| true))
        };
        match block {
            // Reading a stream moves nothing to another key, and removes nothing that would have to be put back.
            Some(timeout) => {
                Request::blocking(Wait { keys, awaited, destination: None, give_back_command: None, timeout }, program)
            }
            None if awaited.is_read() => {
                MultiKeyOp::Query(keys, Box::new(move |workspace, reply| program(workspace, reply).map(drop))).into()
            }
            None => Request::atomic(keys, move |workspace, reply| program(workspace, reply).map(drop)),
        }
    }
}

/// The entries that one stream adds to the reply, by index.
enum FoundEntries {
    New(Range<usize>),
    /// A pending entry has no index once it is deleted.
    Pending(Vec<(StreamId, Option<usize>)>),
}

/// Writes the reply of either command. Returns false if no stream has anything to report.
fn write_reply(found: &[(&Key, Stream, FoundEntries)], reply: &mut Reply<'_>) -> RunResult<bool> {
    if found.is_empty() {
        reply.nil_array();
        return Ok(false);
    }
    reply.map_of_pairs(found.len());
    for (key, stream, found) in found {
        reply.begin_map_pair();
        reply.bulk(&decode_key(key));
        match found {
            FoundEntries::New(indexes) => {
                let is_reverse = false;
                write_entries(stream, indexes.clone(), is_reverse, reply);
            }
            FoundEntries::Pending(entries) => {
                reply.array(entries.len());
                for (id, index) in entries {
                    write_pending(stream, *id, *index, reply);
                    check_reply_size(reply)?;
                }
            }
        }
        check_reply_size(reply)?;
    }
    Ok(true)
}

fn write_pending(stream: &Stream, id: StreamId, index: Option<usize>, reply: &mut Reply<'_>) {
    if let Some(index) = index {
        return write_entry(stream.entry(index), reply);
    }
    reply.array(2);
    write_id(id, reply);
    reply.nil_array();
}

/// `XREAD`.
fn xread(args: Args<'_>, limits: Limits<'_>) -> Result<Request, Refusal> {
    let is_xreadgroup = false;
    let mut read = StreamRead::parse(args, limits, is_xreadgroup)?;
    read.block_only_if_all_ids(|id_arg| matches!(id_arg, b"$" | b"+") || parse_id(id_arg).is_ok());
    let start = |(_, id_arg): (&Key, &[u8])| ReadStart {
        after: parse_id(id_arg).map_or_else(|_| OnceLock::new(), OnceLock::from),
        includes_last: id_arg == b"+",
    };
    let ids: Arc<[ReadStart]> = read.streams().map(start).collect();
    Ok(read.into_request(Awaited::EntryAfter(Arc::clone(&ids)), move |read, workspace, reply| {
        let (mut found, mut shard) = (Vec::new(), None);
        for ((key, id_arg), start) in read.streams().zip(&*ids) {
            let key_shard = workspace.keyspace.shard_of(key.as_str())?;
            if *shard.get_or_insert_with(|| key_shard.clone()) != key_shard {
                return Err(Refusal::from(several_shards_error()).into());
            }
            let stream: Stream = workspace.open(key)?;
            match id_arg {
                b"$" | b"+" => {}
                b">" => {
                    return refuse(
                        "The > ID can be specified only when calling XREADGROUP using the GROUP <group> <consumer> option.",
                    );
                }
                // An invalid id is reported only now, because Redis first checks the key's type.
                _ => _ = parse_id(id_arg)?,
            }
            let indexes = match start.after.get() {
                Some(after) => take_first(stream.entries_after(*after), read.count),
                None if start.includes_last => {
                    let all = stream.entries_after(StreamId::ZERO);
                    all.end.saturating_sub(1).max(all.start)..all.end
                }
                // A `$` that does not block can never find an entry.
                None => continue,
            };
            if !indexes.is_empty() {
                // Charge for the entries that are returned.
                let stream_bytes = stream.form().approximate_bytes();
                let mean_entry_bytes = stream_bytes / stream.len();
                let bytes = mean_entry_bytes.saturating_mul(indexes.len());
                workspace.budget.charge(indexes.len().saturating_mul(ELEMENT_STEPS).saturating_add(bytes))?;
                found.push((key, stream, FoundEntries::New(indexes)));
            }
        }
        write_reply(&found, reply)
    }))
}

/// `XREADGROUP`. It writes, because the group records what was delivered to which consumer.
fn xreadgroup(args: Args<'_>, limits: Limits<'_>) -> Result<Request, Refusal> {
    let is_xreadgroup = true;
    let mut read = StreamRead::parse(args, limits, is_xreadgroup)?;
    read.block_only_if_all_ids(|id_arg| parse_history_id(id_arg) == Ok(None));
    let [group_name, consumer] = read.names.clone().unwrap_or_default();
    let awaited = Awaited::Undelivered { group: group_name.clone(), count: read.count };
    Ok(read.into_request(awaited, move |read, workspace, reply| {
        // First open all streams and check the arguments, so that an error changes nothing. A key may come twice, and is saved once:
        // `streams` has each key's current stream, and the keyspace event to save it with if it has changed.
        let (mut streams, mut requested) = (BTreeMap::new(), Vec::new());
        for (key, id_arg) in read.streams() {
            let stream: Stream = workspace.open_and_charge(key)?;
            stream
                .group(&group_name)
                .ok_or_else(|| no_group(&decode_key(key), &group_name, " in XREADGROUP with GROUP option"))?;
            requested.push((key, parse_history_id(id_arg)?));
            streams.insert(key, (stream, None));
        }
        // Then deliver from each stream in turn, and finally save those that have changed.
        let (now, mut found) = (workspace.now_unix_millis(), Vec::new());
        for (key, after) in requested {
            let Some((stream, event)) = streams.get_mut(key) else { continue };
            let reader = ReadingConsumer::new(stream, &group_name, &consumer, now)?;
            let group = stream.group(&group_name).unwrap_or_default();
            let mut delivery = GroupDelivery { stream, edit: stream.edit(), group, consumer: &consumer, now };
            let delivered = match after {
                Some(after) => Some(delivery.redeliver_pending(after, read.count, workspace)?),
                None => delivery.deliver_new(read, workspace)?,
            };
            let mut edit = delivery.edit;
            let is_active = read.needs_ack && matches!(delivered, Some(FoundEntries::New(_)));
            let new_event = reader.keyspace_event();
            reader.record(&group_name, is_active, &mut edit);
            if let Some(delivered) = delivered {
                found.push((key, stream.clone(), delivered));
            }
            if let Some(changed_stream) = workspace.apply_delivery_if_changed(stream, edit) {
                *stream = changed_stream;
                event.get_or_insert(new_event);
            }
        }
        for (key, (stream, event)) in &streams {
            if let Some(event) = event {
                workspace.save(key, stream, event)?;
            }
        }
        write_reply(&found, reply)
    }))
}

/// The id after which a consumer asks for its pending entries. `None` if it asks for new entries, with `>` or the highest possible id.
fn parse_history_id(id_arg: &[u8]) -> Result<Option<StreamId>, Refusal> {
    match id_arg {
        b">" => Ok(None),
        b"$" => refuse(
            "The $ ID is meaningless in the context of XREADGROUP: you want to read the history of this consumer by specifying a \
             proper ID, or use the > ID to get new messages. The $ ID would just return an empty result set.",
        ),
        _ => parse_id(id_arg).map(|id| Some(id).filter(|id| *id != StreamId::MAX)),
    }
}

/// The delivery of one stream's entries to a consumer.
struct GroupDelivery<'a> {
    stream: &'a Stream,
    edit: StreamEdit<'a>,
    group: ConsumerGroup,
    consumer: &'a [u8],
    now: i64,
}

impl GroupDelivery<'_> {
    /// Delivers the entries that the group has not got yet. `None` if there are none.
    fn deliver_new(&mut self, read: &StreamRead, workspace: &Workspace<'_>) -> RunResult<Option<FoundEntries>> {
        let Self { stream, edit, group, consumer, now } = self;
        let indexes = take_first(stream.entries_after(group.last_delivered_id), read.count);
        if indexes.is_empty() {
            return Ok(None);
        }
        workspace.charge_pending_entries(indexes.len(), group.name.len() + consumer.len())?;
        let is_reverse = false;
        stream.walk_entries(indexes.clone(), is_reverse, |entry| {
            // Makes this entry the last one that was delivered to `group`. The stream itself does not change.
            stream.advance(group, entry.id);
            if read.needs_ack {
                let pending =
                    PendingEntry { id: entry.id, consumer: consumer.to_vec(), delivered_at: *now, deliveries: 1 };
                edit.set_pending(&group.name, pending);
            }
            ControlFlow::Continue(())
        });
        edit.set_group(group.clone());
        Ok(Some(FoundEntries::New(indexes)))
    }

    /// Delivers the consumer's own pending entries after this id once more.
    fn redeliver_pending(
        &mut self,
        after: StreamId,
        count: usize,
        workspace: &Workspace<'_>,
    ) -> RunResult<FoundEntries> {
        let Self { stream, edit, group, consumer, now } = self;
        let ids = after.next().unwrap_or(StreamId::MAX)..=StreamId::MAX;
        let indexes = take_first(stream.pending_in(&group.name, Some(consumer), &ids), count);
        workspace.charge_pending_entries(indexes.len(), group.name.len() + consumer.len())?;
        let deliver = |pending: PendingEntry| {
            let (id, index) = (pending.id, stream.find_entry(pending.id));
            if index.is_some() {
                let deliveries = pending.deliveries.saturating_add(1);
                edit.set_pending(&group.name, PendingEntry { delivered_at: *now, deliveries, ..pending });
            }
            (id, index)
        };
        Ok(FoundEntries::Pending(indexes.map(|index| stream.pending_at(index)).map(deliver).collect()))
    }
}

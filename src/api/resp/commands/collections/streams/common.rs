//! What the commands on streams share: ids in arguments, entries in replies, and finding a group or a consumer.
//!
//! It also extends `Workspace`, a running command's access to keys, with methods that save changes of streams and charge for them.
//!
//! - An *id* is `<milliseconds>-<sequence number>`.
//! - A *pending* entry was delivered to a consumer and is not acknowledged yet.
//! - A stream is stored as *cells*: its header, its entries, and the records of its groups, consumers and pending entries.
//! - A `StreamEdit` collects changes to a stream, which are then applied together.

use std::ops::{ControlFlow, Range, RangeInclusive};

use super::super::arguments::refuse;
use super::super::typed::{ELEMENT_MEMORY_BYTES, RunResult};
use crate::api::error::ApiError;
use crate::api::resp::args::{Args, Refusal, excerpt};
use crate::api::resp::reply::{REPLY_BYTES_MAX, Reply};
use crate::api::resp::workspace::Workspace;
use crate::collections::Collection as _;
use crate::collections::stream::{
    ConsumerGroup, STREAM_NAME_BYTES_MAX, Stream, StreamConsumer, StreamEdit, StreamEntry, StreamId,
};
use crate::types::{Key, KeyspaceEvents};

/// The longest id that Redis parses.
const ID_BYTES_MAX: usize = 127;
/// A pending entry is charged like this many elements of a collection: two for each of the two cells in which it is stored.
pub(super) const ELEMENTS_PER_PENDING_ENTRY: usize = 4;

/// Parses an id, and refuses `-` and `+`. If its sequence number is left out, it is 0.
pub(super) fn parse_id(word: &[u8]) -> Result<StreamId, Refusal> {
    parse_id_with_default(word, 0)
}

/// Like `parse_id`, but a sequence number that is left out defaults to `sequence`.
pub(super) fn parse_id_with_default(word: &[u8], sequence: u64) -> Result<StreamId, Refusal> {
    let id = StreamId::parse(word, sequence).filter(|_| word.len() <= ID_BYTES_MAX);
    id.map_or_else(|| refuse("Invalid stream ID specified as stream command argument"), Ok)
}

/// Parses an id, `-` (the lowest id) or `+` (the highest). A sequence number that is left out defaults to `sequence`.
pub(super) fn parse_range_bound(word: &[u8], sequence: u64) -> Result<StreamId, Refusal> {
    match word {
        b"-" => Ok(StreamId::ZERO),
        b"+" => Ok(StreamId::MAX),
        _ => parse_id_with_default(word, sequence),
    }
}

pub(super) fn parse_ids(args: Args<'_>, from: usize) -> Result<Vec<StreamId>, Refusal> {
    args.from(from).map(parse_id).collect()
}

/// The first id of a range. An id after `(` is exclusive.
pub(super) fn range_start(word: &[u8]) -> Result<StreamId, Refusal> {
    let Some(excluded) = word.strip_prefix(b"(") else { return parse_range_bound(word, 0) };
    parse_id(excluded)?.next().map_or_else(|| refuse("invalid start ID for the interval"), Ok)
}

/// Parses both ends of a range. An id after `(` is exclusive. An end without a sequence number includes its whole millisecond.
pub(super) fn id_range(start: &[u8], end: &[u8]) -> Result<RangeInclusive<StreamId>, Refusal> {
    let start = range_start(start)?;
    let Some(excluded) = end.strip_prefix(b"(") else { return Ok(start..=parse_range_bound(end, u64::MAX)?) };
    parse_id_with_default(excluded, u64::MAX)?
        .previous()
        .map_or_else(|| refuse("invalid end ID for the interval"), |end| Ok(start..=end))
}

/// A count, with negative numbers taken as 0.
pub(super) fn clamp_to_usize(count: i64) -> usize {
    usize::try_from(count).unwrap_or(0)
}

/// The first `count` indexes of a range.
pub(super) fn take_first(indexes: Range<usize>, count: usize) -> Range<usize> {
    indexes.start..indexes.end.min(indexes.start.saturating_add(count))
}

/// The error for an unknown subcommand, or one with the wrong number of arguments.
pub(super) fn subcommand_syntax(args: Args<'_>) -> Refusal {
    let (command, word) = (excerpt(args.at(0)).to_uppercase(), excerpt(args.at(1)));
    Refusal::new(format!("ERR unknown subcommand or wrong number of arguments for '{word}'. Try {command} HELP."))
}

/// The group of a command of the form `COMMAND key group ...`.
pub(super) fn group_of_command(stream: &Stream, args: Args<'_>) -> Result<ConsumerGroup, Refusal> {
    stream.group(args.at(2)).ok_or_else(|| no_group(args.at(1), args.at(2), ""))
}

/// The error for a missing key or group. `context` is appended to its text.
pub(super) fn no_group(key: &[u8], group: &[u8], context: &str) -> Refusal {
    Refusal::new(format!("NOGROUP No such key '{}' or consumer group '{}'{context}", excerpt(key), excerpt(group)))
}

/// The group of a command of the form `COMMAND SUBCOMMAND key group ...`.
pub(super) fn group_of_subcommand(stream: &Stream, args: Args<'_>) -> Result<ConsumerGroup, Refusal> {
    let (key, group) = (excerpt(args.at(2)), excerpt(args.at(3)));
    let missing = || Refusal::new(format!("NOGROUP No such consumer group '{group}' for key name '{key}'"));
    stream.group(args.at(3)).ok_or_else(missing)
}

/// Validates the name of a new group or consumer.
pub(super) fn checked_name(name: &[u8]) -> Result<Vec<u8>, Refusal> {
    if name.len() > STREAM_NAME_BYTES_MAX {
        let why = format!("a name has at most {STREAM_NAME_BYTES_MAX} bytes in a stream; this one has {}", name.len());
        return Err(ApiError::TooLarge(why).into());
    }
    Ok(name.to_vec())
}

/// A consumer that asks for entries. Asking makes it a member of its group.
pub(super) struct ReadingConsumer {
    /// The consumer's record in the stream.
    pub(super) state: StreamConsumer,
    pub(super) is_new: bool,
}

impl ReadingConsumer {
    pub(super) fn new(stream: &Stream, group: &[u8], name: &[u8], now: i64) -> Result<Self, Refusal> {
        let known = stream.consumer(group, name);
        let state = StreamConsumer {
            name: checked_name(name)?,
            seen_at: now,
            active_at: known.as_ref().and_then(|known| known.active_at),
        };
        Ok(Self { state, is_new: known.is_none() })
    }

    /// The keyspace event of the consumer's command. Redis has one only if the command creates the consumer.
    pub(super) fn keyspace_event(&self) -> &'static str {
        if self.is_new { "xgroup-createconsumer" } else { KeyspaceEvents::NO_EVENT }
    }

    /// Records in `edit` that the consumer was seen now, and if it `has_received_entries`, that it was active now.
    pub(super) fn record(mut self, group: &[u8], has_received_entries: bool, edit: &mut StreamEdit<'_>) {
        if has_received_entries {
            self.state.active_at = Some(self.state.seen_at);
        }
        edit.set_consumer(group, self.state);
    }
}

impl Workspace<'_> {
    pub(super) fn now_unix_millis(&self) -> i64 {
        self.buffer.clock_offset().date_at(self.buffer.time()).div_euclid(1_000_000)
    }

    /// Saves an edit, unless it changes nothing.
    pub(super) fn save_edit(&mut self, key: &Key, edit: StreamEdit<'_>, event: &str) -> RunResult {
        let Some(changed_stream) = edit.finish_if_changed() else { return Ok(()) };
        self.save(key, &changed_stream, event)
    }

    /// Applies an edit in which a consumer takes entries, and returns the new stream for the caller to save. `None` if it is unchanged.
    ///
    /// An org at its quota must still be able to drain its streams. So the command is marked as one that frees data, which may exceed the
    /// quota by a margin, although it may add a consumer and pending entries.
    pub(super) fn apply_delivery_if_changed(&mut self, before: &Stream, edit: StreamEdit<'_>) -> Option<Stream> {
        let edit_bytes = edit.bytes();
        let after = edit.finish_if_changed()?;
        self.buffer.set_removing_or_moving(true);
        let (cells_before, cells_after) = (before.len(), after.len());
        // New cells are bookkeeping for a new consumer or new pending entries. Their bytes count against that margin.
        if cells_after > cells_before {
            self.buffer.add_overhead(edit_bytes);
        }
        Some(after)
    }

    /// Charges memory and work for `count` pending entries that a command reads or changes. `name_bytes` is the size of the group's and the
    /// consumer's names, which every pending entry stores.
    pub(super) fn charge_pending_entries(&self, count: usize, name_bytes: usize) -> RunResult {
        self.reserve_element_memory(
            count.saturating_mul(ELEMENTS_PER_PENDING_ENTRY * (ELEMENT_MEMORY_BYTES + name_bytes)),
        )?;
        self.charge_elements(count.saturating_mul(ELEMENTS_PER_PENDING_ENTRY))
    }
}

pub(super) fn write_id(id: StreamId, reply: &mut Reply<'_>) {
    reply.bulk(id.to_string().as_bytes());
}

pub(super) fn write_entry(entry: StreamEntry<'_>, reply: &mut Reply<'_>) {
    reply.array(2);
    write_id(entry.id, reply);
    reply.array(entry.fields_and_values().count());
    entry.fields_and_values().for_each(|word| reply.bulk(word));
}

/// Writes entries to the reply. Stops once the reply is too long, which the caller has to [check](super::super::typed::check_reply_size).
pub(super) fn write_entries(stream: &Stream, indexes: Range<usize>, is_reverse: bool, reply: &mut Reply<'_>) {
    reply.array(indexes.len());
    stream.walk_entries(indexes, is_reverse, |entry| {
        write_entry(entry, reply);
        if reply.bytes() > REPLY_BYTES_MAX { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
    });
}

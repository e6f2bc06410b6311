//! What the commands on streams share: ids in arguments, entries in replies, and finding a group or a consumer.
//!
//! It also extends `Workspace`, a running command's access to keys, with methods that save changes of streams and charge for them. A
//! *pending* entry was delivered to a consumer and is not acknowledged yet.

use std::ops::{ControlFlow, Range, RangeInclusive};

use super::super::arguments::refuse;
use super::super::typed::{HELD_ELEMENT_BYTES, Ran};
use crate::api::error::ApiError;
use crate::api::resp::args::{Args, Refusal, shown};
use crate::api::resp::operation::Workspace;
use crate::api::resp::reply::{REPLY_BYTES_MAX, Reply};
use crate::collections::Collection as _;
use crate::collections::stream::{
    ConsumerGroup, STREAM_NAME_BYTES_MAX, Stream, StreamConsumer, StreamEdit, StreamEntry, StreamId,
};
use crate::types::{Causes, Key};

/// The longest id that Redis parses.
const ID_BYTES_MAX: usize = 127;

/// Parses an id, and refuses `-` and `+`. If its sequence number is left out, it defaults to `sequence`.
pub(super) fn strict_id(word: &[u8], sequence: u64) -> Result<StreamId, Refusal> {
    let id = StreamId::parse(word, sequence).filter(|_| word.len() <= ID_BYTES_MAX);
    id.map_or_else(|| refuse("Invalid stream ID specified as stream command argument"), Ok)
}

/// Parses an id, or `-` or `+`.
pub(super) fn id_or_end(word: &[u8], sequence: u64) -> Result<StreamId, Refusal> {
    match word {
        b"-" => Ok(StreamId::ZERO),
        b"+" => Ok(StreamId::MAX),
        _ => strict_id(word, sequence),
    }
}

pub(super) fn strict_ids(args: Args<'_>, from: usize) -> Result<Vec<StreamId>, Refusal> {
    args.from(from).map(|word| strict_id(word, 0)).collect()
}

/// The first id of a range. An id after `(` is exclusive.
pub(super) fn range_start(word: &[u8]) -> Result<StreamId, Refusal> {
    let Some(excluded) = word.strip_prefix(b"(") else { return id_or_end(word, 0) };
    strict_id(excluded, 0)?.next().map_or_else(|| refuse("invalid start ID for the interval"), Ok)
}

/// Parses both ends of a range. An id after `(` is exclusive. An end without a sequence number includes its whole millisecond.
pub(super) fn id_range(start: &[u8], end: &[u8]) -> Result<RangeInclusive<StreamId>, Refusal> {
    let start = range_start(start)?;
    let Some(excluded) = end.strip_prefix(b"(") else { return Ok(start..=id_or_end(end, u64::MAX)?) };
    strict_id(excluded, u64::MAX)?
        .previous()
        .map_or_else(|| refuse("invalid end ID for the interval"), |end| Ok(start..=end))
}

/// A count, with negative numbers taken as 0.
pub(super) fn not_negative(count: i64) -> usize {
    usize::try_from(count).unwrap_or(0)
}

/// The first `count` indexes of a range.
pub(super) fn first_of(indexes: Range<usize>, count: usize) -> Range<usize> {
    indexes.start..indexes.end.min(indexes.start.saturating_add(count))
}

pub(super) fn subcommand_syntax(args: Args<'_>) -> Refusal {
    let (command, word) = (shown(args.at(0)).to_uppercase(), shown(args.at(1)));
    Refusal::new(format!("ERR unknown subcommand or wrong number of arguments for '{word}'. Try {command} HELP."))
}

/// The group that the second argument names, in the stream of the first.
pub(super) fn named_group(stream: &Stream, args: Args<'_>) -> Result<ConsumerGroup, Refusal> {
    stream.group(args.at(2)).ok_or_else(|| no_group(args.at(1), args.at(2), ""))
}

pub(super) fn no_group(key: &[u8], group: &[u8], context: &str) -> Refusal {
    Refusal::new(format!("NOGROUP No such key '{}' or consumer group '{}'{context}", shown(key), shown(group)))
}

/// The group that a subcommand names after its key.
pub(super) fn group_of_subcommand(stream: &Stream, args: Args<'_>) -> Result<ConsumerGroup, Refusal> {
    let (key, group) = (shown(args.at(2)), shown(args.at(3)));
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
pub(super) struct AskingConsumer {
    pub(super) state: StreamConsumer,
    pub(super) is_new: bool,
}

impl AskingConsumer {
    pub(super) fn new(stream: &Stream, group: &[u8], name: &[u8], now: i64) -> Result<Self, Refusal> {
        let known = stream.consumer(group, name);
        let state = StreamConsumer {
            name: checked_name(name)?,
            seen_at: now,
            active_at: known.as_ref().and_then(|known| known.active_at),
        };
        Ok(Self { state, is_new: known.is_none() })
    }

    /// Records the consumer in `edit`, and returns the keyspace event for the whole change. `UNANNOUNCED` means that Redis has no event for
    /// it.
    pub(super) fn finish(mut self, group: &[u8], has_got_entries: bool, edit: &mut StreamEdit<'_>) -> &'static str {
        self.state.active_at = has_got_entries.then_some(self.state.seen_at).or(self.state.active_at);
        edit.set_consumer(group, self.state);
        if self.is_new { "xgroup-createconsumer" } else { Causes::UNANNOUNCED }
    }
}

impl Workspace<'_> {
    /// The date in Unix milliseconds.
    pub(super) fn millis(&self) -> i64 {
        self.buffer.clock_offset().date_at(self.buffer.time()).div_euclid(1_000_000)
    }

    /// Saves an edit, unless it changes nothing.
    pub(super) fn save_edit(&mut self, key: &Key, edit: StreamEdit<'_>, event: &str) -> Ran {
        edit.changed().map_or(Ok(()), |after| self.save(key, &after, event))
    }

    /// The stream after a consumer has taken entries, or `None` if it is unchanged. The write is marked as one that frees data, although it
    /// may add a consumer and pending entries. So it may use the quota's margin, and an org at its quota can still drain its streams.
    pub(super) fn taken(&mut self, before: &Stream, edit: StreamEdit<'_>) -> Option<Stream> {
        let (bytes, after) = (edit.bytes(), edit.changed()?);
        self.buffer.set_freeing(true);
        self.buffer.add_overhead(if after.len() > before.len() { bytes } else { 0 });
        Some(after)
    }

    /// Charges memory and work for `count` pending entries that a command reads or changes. `name_bytes` is the size of the names that each
    /// repeats. An entry is stored as two cells (`collections/stream/records.rs`), and is charged as four elements.
    pub(super) fn pay_pending(&self, count: usize, name_bytes: usize) -> Ran {
        self.check_collection(count.saturating_mul(4 * (HELD_ELEMENT_BYTES + name_bytes)))?;
        self.pay_each(count.saturating_mul(4))
    }
}

pub(super) fn answer_id(id: StreamId, reply: &mut Reply<'_>) {
    reply.bulk(id.to_string().as_bytes());
}

pub(super) fn answer_entry(entry: StreamEntry<'_>, reply: &mut Reply<'_>) {
    reply.array(2);
    answer_id(entry.id, reply);
    reply.array(entry.words().count());
    entry.words().for_each(|word| reply.bulk(word));
}

/// Writes entries to the reply. Stops once the reply is too long, which the caller has to [check](super::super::typed::check_listed).
pub(super) fn answer_entries(stream: &Stream, indexes: Range<usize>, is_reverse: bool, reply: &mut Reply<'_>) {
    reply.array(indexes.len());
    stream.walk_entries(indexes, is_reverse, |entry| {
        answer_entry(entry, reply);
        if reply.bytes() > REPLY_BYTES_MAX { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
    });
}

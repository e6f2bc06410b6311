//! Adding, listing, deleting and trimming the entries of a stream.
//!
//! Each function parses a command, and passes a closure to `read` or `edit` (`typed.rs`), which run it on the key's stream. The string
//! given to `save` names the keyspace event.

use super::super::arguments::{or_unlimited, refuse};
use super::super::typed::{QuotaGrowth, ReadCost, RunResult, edit_request, length, read};
use super::common::{clamp_to_usize, id_range, parse_id, parse_ids, take_first, write_entries, write_id};
use super::references::ReferencePolicy;
use crate::api::error::ApiError;
use crate::api::resp::args::{Args, Limits, OptionReader, Refusal, integer, syntax, wrong_arity};
use crate::api::resp::commands::spec::{O_1, O_LOG, O_REPLY_LENGTH, ONE_KEY, Spec};
use crate::api::resp::request::Request;
use crate::api::resp::workspace::Workspace;
use crate::collections::Collection as _;
use crate::collections::stream::{STREAM_FIELDS_MAX, Stream, StreamId};

/// Each row reads `Spec::new(name, arity, flag, key positions, parser).about(group, first Redis version, complexity, summary)`. The arity
/// counts the command's name, and a negative one is a minimum. A parser takes the arguments `a` and the size limits `l`.
#[rustfmt::skip]
pub(in crate::api::resp::commands) static COMMANDS: &[Spec] = &[
    Spec::new("xadd", -5, "write", ONE_KEY, add)
        .about("stream", "5.0.0", O_LOG, "Adds an entry to a stream"),
    Spec::new("xlen", 2, "readonly", ONE_KEY, length::<Stream>)
        .about("stream", "5.0.0", O_1, "How many entries a stream has"),
    Spec::new("xrange", -4, "readonly", ONE_KEY, |a, l| range(a, l, false))
        .about("stream", "5.0.0", O_REPLY_LENGTH, "The entries between two ids"),
    Spec::new("xrevrange", -4, "readonly", ONE_KEY, |a, l| range(a, l, true))
        .about("stream", "5.0.0", O_REPLY_LENGTH, "The entries between two ids, the newest first"),
    Spec::new("xdel", -3, "write", ONE_KEY, delete)
        .about("stream", "5.0.0", O_LOG, "Deletes entries"),
    Spec::new("xtrim", -4, "write", ONE_KEY, trim)
        .about("stream", "5.0.0", O_LOG, "Removes the oldest entries"),
    Spec::new("xsetid", -3, "write", ONE_KEY, set_id)
        .about("stream", "5.0.0", O_LOG, "Sets the last id of a stream, and its counts"),
];

/// Redis stores entries in the *nodes* of a radix tree, and approximate trimming (`~`) removes only whole nodes. That is imitated here.
/// A node has this many entries, or fewer if they would take more than about `NODE_BYTES_MAX`.
const NODE_ENTRIES_MAX: usize = 100;
const NODE_BYTES_MAX: usize = 4 * 1024;
/// An id takes this many more bytes here than in Redis. They are left out when the size of a node is estimated.
const ID_EXTRA_BYTES: usize = 16;
/// The most entries that trimming with `~` removes without a `LIMIT`.
const TRIM_LIMIT_DEFAULT: usize = 100 * NODE_ENTRIES_MAX;

/// Whether the key has a stream. A stream without entries is not `is_empty`, because it still has its header.
fn exists(stream: &Stream) -> bool {
    !stream.is_empty()
}

/// The id that `XADD` asks for.
#[derive(Clone, Copy)]
enum RequestedId {
    /// `*`
    Auto,
    /// `<millis>-*`
    AtMillis(u64),
    Exact(StreamId),
}

impl RequestedId {
    fn parse(word: &[u8]) -> Result<Self, Refusal> {
        if word == b"*" {
            return Ok(Self::Auto);
        }
        match word.strip_suffix(b"-*").filter(|millis| !millis.contains(&b'-')) {
            Some(millis) => parse_id(millis).map(|id| Self::AtMillis(id.millis)),
            None => parse_id(word).map(Self::Exact),
        }
    }

    /// The id of the entry after `last`. The clock only suggests an id: ids increase even if the clock goes back.
    fn after(self, last: StreamId, now: i64) -> Result<StreamId, Refusal> {
        let Some(next) = last.next() else {
            return refuse("The stream has exhausted the last possible ID, unable to add more items");
        };
        let id = match self {
            Self::Auto => next.max(StreamId { millis: now.try_into().unwrap_or(0), sequence: 0 }),
            Self::AtMillis(millis) if millis == next.millis => next,
            Self::AtMillis(millis) => StreamId { millis, sequence: 0 },
            Self::Exact(id) => id,
        };
        if id > last {
            Ok(id)
        } else {
            refuse("The ID specified in XADD is equal or smaller than the target stream top item")
        }
    }
}

/// What trimming leaves.
#[derive(Clone, Copy)]
enum TrimTo {
    Length(usize),
    Id(StreamId),
}

#[derive(Clone, Copy, Default)]
struct TrimOptions {
    to: Option<TrimTo>,
    is_approximate: bool,
    /// 0 means no limit.
    limit: Option<usize>,
    policy: Option<ReferencePolicy>,
}

impl TrimOptions {
    /// Parses the next option. Returns false if it is not about trimming.
    fn parse_option(&mut self, options: &mut OptionReader<'_>) -> Result<bool, Refusal> {
        if ReferencePolicy::parse_option(&mut self.policy, options) {
            return Ok(true);
        }
        if options.take_with_operands("LIMIT", 1) {
            let limit = usize::try_from(integer(options.next_arg())?);
            self.limit = Some(limit.or_else(|_| refuse::<_, Refusal>("The LIMIT argument must be >= 0."))?);
            return Ok(true);
        }
        let is_length = options.take_with_operands("MAXLEN", 1);
        if !is_length && !options.take_with_operands("MINID", 1) {
            return Ok(false);
        }
        if self.to.is_some() {
            return refuse("syntax error, MAXLEN and MINID options at the same time are not compatible");
        }
        self.is_approximate = options.take_with_operands("~", 1);
        if !self.is_approximate {
            // Skip the optional `=`, which asks for the default: exact trimming.
            options.take_with_operands("=", 1);
        }
        self.to = Some(if is_length {
            let length = usize::try_from(integer(options.next_arg())?);
            TrimTo::Length(length.or_else(|_| refuse::<_, Refusal>("The MAXLEN argument must be >= 0."))?)
        } else {
            TrimTo::Id(parse_id(options.next_arg())?)
        });
        Ok(true)
    }

    /// Refuses invalid combinations of options. `is_required` is for `XTRIM`, which needs `MAXLEN` or `MINID`.
    fn check(&self, is_required: bool) -> Result<(), Refusal> {
        match (self.to, self.limit) {
            (None, Some(1..)) => refuse("syntax error, LIMIT cannot be used without specifying a trimming strategy"),
            (None, _) if is_required => refuse("syntax error, XTRIM must be called with a trimming strategy"),
            (_, Some(_)) if !self.is_approximate => {
                refuse("syntax error, LIMIT cannot be used without the special ~ option")
            }
            _ => Ok(()),
        }
    }

    /// How many entries to remove.
    fn count(&self, stream: &Stream) -> usize {
        let length = stream.header().length;
        let excess = match self.to {
            None => return 0,
            Some(TrimTo::Length(kept)) => length.saturating_sub(kept),
            Some(TrimTo::Id(first)) => length.saturating_sub(stream.entries_from(first).len()),
        };
        if !self.is_approximate {
            return excess;
        }
        let limit = self.limit.map_or(TRIM_LIMIT_DEFAULT, or_unlimited);
        // If all entries go, so does the last node, even though it is not full.
        let removes_all = excess == length && excess <= limit;
        if removes_all { excess } else { round_down_to_whole_nodes(stream, excess.min(limit)) }
    }

    /// The trimmed stream and the number of removed entries. `None` if none were removed.
    fn apply(&self, stream: &Stream, workspace: &Workspace<'_>) -> RunResult<Option<(Stream, usize)>> {
        let count = self.count(stream);
        if count == 0 {
            return Ok(None);
        }
        // To reach a length, later entries may go in the place of those that have to stay.
        let all = stream.entries();
        let candidates = if matches!(self.to, Some(TrimTo::Length(_))) { all } else { take_first(all, count) };
        let mut edit = stream.edit();
        let removed = self.policy.unwrap_or_default().trim(stream, (candidates, count), &mut edit, workspace)?;
        Ok((removed > 0).then(|| (edit.finish(), removed)))
    }
}

/// The most of the `count` oldest entries that can be removed without splitting a node.
fn round_down_to_whole_nodes(stream: &Stream, count: usize) -> usize {
    // The mean is taken over all that the stream stores, which includes its header and the records of its groups.
    let (stored_bytes, stored_records) = (stream.form().approximate_bytes(), stream.len());
    let entry_bytes = (stored_bytes / stored_records.max(1)).saturating_sub(ID_EXTRA_BYTES);
    let node_entries = (NODE_BYTES_MAX / entry_bytes.max(1)).clamp(1, NODE_ENTRIES_MAX);
    // Nodes are counted from the first entry ever added, so the oldest node may have lost some entries already.
    let header = stream.header();
    let ever_removed = clamp_to_usize(header.entries_added).saturating_sub(header.length);
    let gone_from_oldest_node = ever_removed % node_entries;
    let whole_nodes = (gone_from_oldest_node + count) / node_entries;
    (whole_nodes * node_entries).saturating_sub(gone_from_oldest_node)
}

fn add(args: Args<'_>, limits: Limits<'_>) -> Result<Request, Refusal> {
    let (mut options, mut trimming, mut may_create) = (OptionReader::new(args, 2), TrimOptions::default(), true);
    loop {
        if options.take_flag("NOMKSTREAM") {
            may_create = false;
        } else if !trimming.parse_option(&mut options)? {
            break;
        }
    }
    let requested = if options.remaining() > 0 { RequestedId::parse(options.next_arg())? } else { RequestedId::Auto };
    trimming.check(false)?;
    let first_field = args.len() - options.remaining();
    if options.remaining() == 0 || !options.remaining().is_multiple_of(2) {
        return Err(wrong_arity("xadd"));
    }
    if options.remaining() > 2 * STREAM_FIELDS_MAX {
        return Err(ApiError::TooLarge(format!("an entry has at most {STREAM_FIELDS_MAX} fields")).into());
    }
    if matches!(requested, RequestedId::Exact(StreamId::ZERO)) {
        return refuse("The ID specified in XADD must be greater than 0-0");
    }
    edit_request(args, limits, QuotaGrowth::Arguments, move |stream: &Stream, context, reply| {
        if !exists(stream) && !may_create {
            reply.nil();
            return Ok(());
        }
        let fields_and_values = context.args.from(first_field);
        let id = requested.after(stream.header().last_id, context.workspace.now_unix_millis())?;
        context.workspace.resources.check_added_size(Stream::KIND, fields_and_values.clone().map(<[u8]>::len).sum())?;
        let mut edit = stream.edit();
        edit.set_entry(id, fields_and_values);
        edit.header.entries_added = edit.header.entries_added.saturating_add(1);
        let added = edit.finish();
        let trimmed = trimming.apply(&added, context.workspace)?.map(|(trimmed, _)| trimmed);
        context.save(trimmed.as_ref().unwrap_or(&added), "xadd")?;
        if trimmed.is_some() {
            context.workspace.buffer.add_keyspace_event(context.key, "xtrim");
        }
        write_id(id, reply);
        Ok(())
    })
}

fn trim(args: Args<'_>, limits: Limits<'_>) -> Result<Request, Refusal> {
    let (mut options, mut trimming) = (OptionReader::new(args, 2), TrimOptions::default());
    while options.remaining() > 0 {
        if !trimming.parse_option(&mut options)? {
            return Err(syntax());
        }
    }
    trimming.check(true)?;
    edit_request(args, limits, QuotaGrowth::Nothing, move |stream: &Stream, context, reply| {
        let trimmed = trimming.apply(stream, context.workspace)?;
        if let Some((after, _)) = &trimmed {
            context.save(after, "xtrim")?;
        }
        reply.count(trimmed.map_or(0, |(_, count)| count));
        Ok(())
    })
}

fn range(args: Args<'_>, limits: Limits<'_>, is_reverse: bool) -> Result<Request, Refusal> {
    let ids = if is_reverse { id_range(args.at(3), args.at(2)) } else { id_range(args.at(2), args.at(3)) }?;
    let (mut options, mut count) = (OptionReader::new(args, 4), usize::MAX);
    while options.remaining() > 0 {
        count = if options.take_with_operands("COUNT", 1) {
            clamp_to_usize(integer(options.next_arg())?)
        } else {
            return Err(syntax());
        };
    }
    read(args, limits, ReadCost::Elements(count), move |stream: &Stream, _, reply| {
        if count == 0 && exists(stream) {
            return reply.nil_array();
        }
        let all = stream.entries_in(&ids);
        let indexes = if is_reverse { all.end - count.min(all.len())..all.end } else { take_first(all, count) };
        write_entries(stream, indexes, is_reverse, reply);
    })
}

fn delete(args: Args<'_>, limits: Limits<'_>) -> Result<Request, Refusal> {
    edit_request(args, limits, QuotaGrowth::Nothing, |stream: &Stream, context, reply| {
        let mut deleted = 0;
        if exists(stream) {
            let mut edit = stream.edit();
            deleted = parse_ids(context.args, 2)?.into_iter().filter(|id| edit.delete_entry(*id)).count();
            context.workspace.save_edit(context.key, edit, "xdel")?;
        }
        reply.count(deleted);
        Ok(())
    })
}

fn set_id(args: Args<'_>, limits: Limits<'_>) -> Result<Request, Refusal> {
    let (id, mut options) = (parse_id(args.at(2))?, OptionReader::new(args, 3));
    let (mut added, mut max_deleted) = (None, StreamId::ZERO);
    while options.remaining() > 0 {
        if options.take_with_operands("ENTRIESADDED", 1) {
            added = Some(integer(options.next_arg())?);
            if added < Some(0) {
                return refuse("entries_added must be positive");
            }
        } else if options.take_with_operands("MAXDELETEDID", 1) {
            max_deleted = parse_id(options.next_arg())?;
            if id < max_deleted {
                return refuse("The ID specified in XSETID is smaller than the provided max_deleted_entry_id");
            }
        } else {
            return Err(syntax());
        }
    }
    edit_request(args, limits, QuotaGrowth::Nothing, move |stream: &Stream, context, reply| {
        let mut edit = stream.edit();
        if !exists(stream) {
            return refuse("no such key");
        } else if id < edit.header.max_deleted_id {
            return refuse("The ID specified in XSETID is smaller than current max_deleted_entry_id");
        } else if id < stream.last_entry_id() {
            return refuse("The ID specified in XSETID is smaller than the target stream top item");
        } else if added.is_some_and(|added| clamp_to_usize(added) < edit.header.length) {
            return refuse("The entries_added specified in XSETID is smaller than the target stream length");
        }
        (edit.header.last_id, edit.header.entries_added) = (id, added.unwrap_or(edit.header.entries_added));
        if max_deleted != StreamId::ZERO {
            edit.header.max_deleted_id = max_deleted;
        }
        context.save(&edit.finish(), "xsetid")?;
        reply.ok();
        Ok(())
    })
}

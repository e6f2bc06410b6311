//! Adding, listing, deleting and trimming the entries of a stream.
//!
//! Each function parses a command, and passes a closure to `read` or `edit` (`typed.rs`), which run it on the key's stream.
//! `stream.is_empty()` means that the key does not exist: a stream without entries still has its header.
//!
//! `options.takes(name, n)` consumes the next argument if it is `name` and at least `n` more follow. In `strict_id(word, 0)`, 0 is the
//! sequence number of an id that has none. The string passed to `save` names the keyspace notification.

use super::super::arguments::{or_unlimited, refuse};
use super::super::typed::{Adds, Effort, edit, length, read};
use super::common::{answer_entries, answer_id, first_of, id_range, not_negative, strict_id, strict_ids};
use crate::api::error::ApiError;
use crate::api::resp::args::{Args, Limits, OptionReader, Refusal, integer, syntax, wrong_arity};
use crate::api::resp::commands::spec::{O_1, O_ANSWERED, O_LOG, ONE_KEY, Spec};
use crate::api::resp::request::Request;
use crate::collections::Collection as _;
use crate::collections::stream::{STREAM_FIELDS_MAX, Stream, StreamId};

/// A row reads `Spec::new(name, arity, flag, key positions, parser)`. A negative arity means at least that many arguments, including the
/// name.
#[rustfmt::skip]
pub(in crate::api::resp::commands) static COMMANDS: &[Spec] = &[
    Spec::new("xadd", -5, "write", ONE_KEY, add)
        .about("stream", "5.0.0", O_LOG, "Adds an entry to a stream"),
    Spec::new("xlen", 2, "readonly", ONE_KEY, length::<Stream>)
        .about("stream", "5.0.0", O_1, "How many entries a stream has"),
    Spec::new("xrange", -4, "readonly", ONE_KEY, |a, l| range(a, l, false))
        .about("stream", "5.0.0", O_ANSWERED, "The entries between two ids"),
    Spec::new("xrevrange", -4, "readonly", ONE_KEY, |a, l| range(a, l, true))
        .about("stream", "5.0.0", O_ANSWERED, "The entries between two ids, the newest first"),
    Spec::new("xdel", -3, "write", ONE_KEY, delete)
        .about("stream", "5.0.0", O_LOG, "Deletes entries"),
    Spec::new("xtrim", -4, "write", ONE_KEY, trim)
        .about("stream", "5.0.0", O_LOG, "Removes the oldest entries"),
    Spec::new("xsetid", -3, "write", ONE_KEY, set_id)
        .about("stream", "5.0.0", O_LOG, "Sets the last id of a stream, and its counts"),
];

/// Approximate trimming (`~`) removes entries in whole *steps*. A step is this many entries, or fewer if they would take more than about
/// `TRIM_STEP_BYTES`.
const TRIM_STEP_ENTRIES: usize = 100;
const TRIM_STEP_BYTES: usize = 4 * 1024;
/// An id takes this many more bytes here than in Redis. They are left out when the size of a step is estimated.
const ID_BYTES: usize = 16;
/// The most entries that trimming with `~` removes without a `LIMIT`.
const TRIM_LIMIT_DEFAULT: usize = 100 * TRIM_STEP_ENTRIES;

/// The id that `XADD` asks for.
#[derive(Clone, Copy)]
enum WantedId {
    Any,
    /// `<millis>-*`
    AtMillis(u64),
    Exact(StreamId),
}

impl WantedId {
    fn parse(word: &[u8]) -> Result<Self, Refusal> {
        match word.strip_suffix(b"-*").filter(|millis| !millis.contains(&b'-')) {
            _ if word == b"*" => Ok(Self::Any),
            Some(millis) => strict_id(millis, 0).map(|id| Self::AtMillis(id.millis)),
            None => strict_id(word, 0).map(Self::Exact),
        }
    }

    /// The id of the entry after `last`. The clock only suggests an id: ids increase even if the clock goes back.
    fn after(self, last: StreamId, now: i64) -> Result<StreamId, Refusal> {
        let Some(next) = last.next() else {
            return refuse("The stream has exhausted the last possible ID, unable to add more items");
        };
        let id = match self {
            Self::Any => next.max(StreamId { millis: now.try_into().unwrap_or(0), sequence: 0 }),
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
}

impl TrimOptions {
    /// Takes the next option, if it is about trimming.
    fn take(&mut self, options: &mut OptionReader<'_>) -> Result<bool, Refusal> {
        if options.takes("LIMIT", 1) {
            let limit = usize::try_from(integer(options.word())?);
            self.limit = Some(limit.or_else(|_| refuse::<_, Refusal>("The LIMIT argument must be >= 0."))?);
            return Ok(true);
        }
        let is_length = options.takes("MAXLEN", 1);
        if !is_length && !options.takes("MINID", 1) {
            return Ok(false);
        }
        if self.to.is_some() {
            return refuse("syntax error, MAXLEN and MINID options at the same time are not compatible");
        }
        self.is_approximate = options.takes("~", 1);
        if !self.is_approximate {
            options.takes("=", 1);
        }
        self.to = Some(if is_length {
            let length = usize::try_from(integer(options.word())?);
            TrimTo::Length(length.or_else(|_| refuse::<_, Refusal>("The MAXLEN argument must be >= 0."))?)
        } else {
            TrimTo::Id(strict_id(options.word(), 0)?)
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
        let limit = self.limit.map_or(TRIM_LIMIT_DEFAULT, or_unlimited);
        if !self.is_approximate || (excess == length && excess <= limit) {
            return excess;
        }
        let entry_bytes = (stream.form().weight() / stream.len().max(1)).saturating_sub(ID_BYTES);
        let step = (TRIM_STEP_BYTES / entry_bytes.max(1)).clamp(1, TRIM_STEP_ENTRIES);
        // Steps are counted from the first entry ever added, like the nodes of Redis' radix tree.
        // `begun` is how many entries of the first step are already gone. Only whole steps are removed.
        let begun = not_negative(stream.header().entries_added).saturating_sub(length) % step;
        ((begun + excess.min(limit)) / step * step).saturating_sub(begun)
    }

    /// The trimmed stream and the number of removed entries. `None` if none were removed.
    fn apply(&self, stream: &Stream) -> Option<(Stream, usize)> {
        let (count, mut edit) = (Some(self.count(stream)).filter(|count| *count > 0)?, stream.edit());
        edit.trim(count);
        Some((edit.finish(), count))
    }
}

fn add(args: Args<'_>, limits: Limits<'_>) -> Result<Request, Refusal> {
    let (mut options, mut trimming, mut may_create) = (OptionReader::new(args, 2), TrimOptions::default(), true);
    loop {
        if options.takes("NOMKSTREAM", 0) {
            may_create = false;
        } else if !trimming.take(&mut options)? {
            break;
        }
    }
    let wanted = if options.left() > 0 { WantedId::parse(options.word())? } else { WantedId::Any };
    trimming.check(false)?;
    let first_field = args.len() - options.left();
    if options.left() == 0 || !options.left().is_multiple_of(2) {
        return Err(wrong_arity("xadd"));
    }
    if options.left() > 2 * STREAM_FIELDS_MAX {
        return Err(ApiError::TooLarge(format!("an entry has at most {STREAM_FIELDS_MAX} fields")).into());
    }
    if matches!(wanted, WantedId::Exact(StreamId::ZERO)) {
        return refuse("The ID specified in XADD must be greater than 0-0");
    }
    edit(args, limits, Adds::Arguments, move |stream: &Stream, editor, reply| {
        if stream.is_empty() && !may_create {
            reply.nil();
            return Ok(());
        }
        let (words, id) = (editor.args.from(first_field), wanted.after(stream.header().last_id, editor.work.millis())?);
        editor.work.check_element(words.clone().map(<[u8]>::len).sum())?;
        let mut edit = stream.edit();
        edit.set_entry(id, words);
        edit.header.entries_added = edit.header.entries_added.saturating_add(1);
        let added = edit.finish();
        let trimmed = trimming.apply(&added).map(|(trimmed, _)| trimmed);
        editor.save(trimmed.as_ref().unwrap_or(&added), "xadd")?;
        if trimmed.is_some() {
            editor.work.buffer.note(editor.key, "xtrim");
        }
        answer_id(id, reply);
        Ok(())
    })
}

fn trim(args: Args<'_>, limits: Limits<'_>) -> Result<Request, Refusal> {
    let (mut options, mut trimming) = (OptionReader::new(args, 2), TrimOptions::default());
    while options.left() > 0 {
        if !trimming.take(&mut options)? {
            return Err(syntax());
        }
    }
    trimming.check(true)?;
    edit(args, limits, Adds::Nothing, move |stream: &Stream, editor, reply| {
        let trimmed = trimming.apply(stream);
        if let Some((after, _)) = &trimmed {
            editor.save(after, "xtrim")?;
        }
        reply.count(trimmed.map_or(0, |(_, count)| count));
        Ok(())
    })
}

fn range(args: Args<'_>, limits: Limits<'_>, is_reverse: bool) -> Result<Request, Refusal> {
    let ids = if is_reverse { id_range(args.at(3), args.at(2)) } else { id_range(args.at(2), args.at(3)) }?;
    let (mut options, mut count) = (OptionReader::new(args, 4), usize::MAX);
    while options.left() > 0 {
        count = if options.takes("COUNT", 1) { not_negative(integer(options.word())?) } else { return Err(syntax()) };
    }
    read(args, limits, Effort::Elements(count), move |stream: &Stream, _, reply| {
        if count == 0 && !stream.is_empty() {
            return reply.nil_array();
        }
        let all = stream.entries_in(&ids);
        let places = if is_reverse { all.end - count.min(all.len())..all.end } else { first_of(all, count) };
        answer_entries(stream, places, is_reverse, reply);
    })
}

fn delete(args: Args<'_>, limits: Limits<'_>) -> Result<Request, Refusal> {
    edit(args, limits, Adds::Nothing, |stream: &Stream, editor, reply| {
        let mut deleted = 0;
        if !stream.is_empty() {
            let mut edit = stream.edit();
            deleted = strict_ids(editor.args, 2)?.into_iter().filter(|id| edit.delete_entry(*id)).count();
            editor.work.save_edit(editor.key, edit, "xdel")?;
        }
        reply.count(deleted);
        Ok(())
    })
}

fn set_id(args: Args<'_>, limits: Limits<'_>) -> Result<Request, Refusal> {
    let (id, mut options) = (strict_id(args.at(2), 0)?, OptionReader::new(args, 3));
    let (mut added, mut max_deleted) = (None, StreamId::ZERO);
    while options.left() > 0 {
        if options.takes("ENTRIESADDED", 1) {
            added = Some(integer(options.word())?);
            if added < Some(0) {
                return refuse("entries_added must be positive");
            }
        } else if options.takes("MAXDELETEDID", 1) {
            max_deleted = strict_id(options.word(), 0)?;
            if id < max_deleted {
                return refuse("The ID specified in XSETID is smaller than the provided max_deleted_entry_id");
            }
        } else {
            return Err(syntax());
        }
    }
    edit(args, limits, Adds::Nothing, move |stream: &Stream, editor, reply| {
        let mut edit = stream.edit();
        if stream.is_empty() {
            return refuse("no such key");
        } else if id < edit.header.max_deleted_id {
            return refuse("The ID specified in XSETID is smaller than current max_deleted_entry_id");
        } else if id < stream.last_entry_id() {
            return refuse("The ID specified in XSETID is smaller than the target stream top item");
        } else if added.is_some_and(|added| not_negative(added) < edit.header.length) {
            return refuse("The entries_added specified in XSETID is smaller than the target stream length");
        }
        (edit.header.last_id, edit.header.entries_added) = (id, added.unwrap_or(edit.header.entries_added));
        if max_deleted != StreamId::ZERO {
            edit.header.max_deleted_id = max_deleted;
        }
        editor.save(&edit.finish(), "xsetid")?;
        reply.ok();
        Ok(())
    })
}

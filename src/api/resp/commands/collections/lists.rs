//! Commands on lists. Those that take from an end are in `pops.rs`.
//!
//! Each command's function parses its arguments, and returns a request with a closure that later runs on the list. `read` takes the
//! read's cost class (`Effort`), and `edit` what the write counts against the quota (`Adds`). Argument 0 is the command, and 1 the key.
//! A missing key is an empty list. As in all collections, an element's bytes are its *name*, and its index is its *place*.

use std::ops::{ControlFlow, Range};

use super::arguments::{Indexes, at_least, magnitude, or_unlimited, refuse, signed_count};
use super::listing::{Listed, all_of, directed, names};
use super::typed::{Adds, Effort, edit, length, read};
use crate::api::error::ApiError;
use crate::api::resp::args::{Args, Limits, OptionReader, Refusal, integer, syntax};
use crate::api::resp::commands::spec::{O_1, O_ANSWERED, O_LENGTH, O_LOG, ONE_KEY, Spec};
use crate::api::resp::reply::REPLY_BYTES_MAX;
use crate::api::resp::request::Request;
use crate::collections::{Collection as _, List};

/// Each entry has the name, the arity (negative for "at least"), the flag, the positions of the keys, and the parser. `about` adds the
/// group, the Redis version that introduced the command, its complexity and a summary.
#[rustfmt::skip]
pub(in crate::api::resp::commands) static COMMANDS: &[Spec] = &[
    Spec::new("lpush", -3, "write", ONE_KEY, |a, l| push(a, l, CollectionEnd::First, true))
        .about("list", "1.0.0", O_LOG, "Adds elements at the head"),
    Spec::new("rpush", -3, "write", ONE_KEY, |a, l| push(a, l, CollectionEnd::Last, true))
        .about("list", "1.0.0", O_LOG, "Adds elements at the tail"),
    Spec::new("lpushx", -3, "write", ONE_KEY, |a, l| push(a, l, CollectionEnd::First, false))
        .about("list", "2.2.0", O_LOG, "Adds elements at the head, if there is a list"),
    Spec::new("rpushx", -3, "write", ONE_KEY, |a, l| push(a, l, CollectionEnd::Last, false))
        .about("list", "2.2.0", O_LOG, "Adds elements at the tail, if there is a list"),
    Spec::new("llen", 2, "readonly", ONE_KEY, length::<List>)
        .about("list", "1.0.0", O_1, "How many elements there are"),
    Spec::new("lrange", 4, "readonly", ONE_KEY, range)
        .about("list", "1.0.0", O_ANSWERED, "The elements from one index to another"),
    Spec::new("lindex", 3, "readonly", ONE_KEY, get)
        .about("list", "1.0.0", O_LOG, "The element at an index"),
    Spec::new("lset", 4, "write", ONE_KEY, set)
        .about("list", "1.0.0", O_LOG, "Replaces the element at an index"),
    Spec::new("linsert", 5, "write", ONE_KEY, insert)
        .about("list", "2.2.0", O_LENGTH, "Adds an element before or after another"),
    Spec::new("ltrim", 4, "write", ONE_KEY, trim)
        .about("list", "1.0.0", O_LOG, "Keeps only the elements from one index to another"),
    Spec::new("lrem", 4, "write", ONE_KEY, remove)
        .about("list", "1.0.0", O_LENGTH, "Removes elements that equal a given one"),
    Spec::new("lpos", -3, "readonly", ONE_KEY, position)
        .about("list", "6.0.6", O_LENGTH, "The indexes of elements that equal a given one"),
];

/// The most equal elements that one command may find. The indexes of more would not fit into a reply either.
const FOUND_MAX: usize = REPLY_BYTES_MAX / 8;

/// An end of a list or of a sorted set.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum CollectionEnd {
    First,
    Last,
}

/// The indexes of up to `count` elements at one end.
pub(super) fn outermost(length: usize, end: CollectionEnd, count: usize) -> Range<usize> {
    if end == CollectionEnd::First { 0..count.min(length) } else { length.saturating_sub(count)..length }
}

/// The list once each of `elements` was pushed, and the name of the keyspace event.
pub(super) fn pushed<'a>(
    list: &List,
    end: CollectionEnd,
    elements: impl DoubleEndedIterator<Item = &'a [u8]> + Clone,
) -> (List, &'static str) {
    match end {
        CollectionEnd::First => (list.spliced(0..0, elements.rev()), "lpush"),
        CollectionEnd::Last => (list.spliced(list.len()..list.len(), elements), "rpush"),
    }
}

/// `LPUSH` and `RPUSH`, or, if `creates` is false, `LPUSHX` and `RPUSHX`, which leave a missing key alone.
fn push(args: Args<'_>, limits: Limits<'_>, end: CollectionEnd, creates: bool) -> Result<Request, Refusal> {
    edit(args, limits, Adds::Arguments, move |list: &List, editor, reply| {
        if list.is_empty() && !creates {
            reply.count(0);
            return Ok(());
        }
        let (after, event) = pushed(list, end, editor.args.from(2));
        editor.save(&after, event).map(|()| reply.count(after.len()))
    })
}

fn range(args: Args<'_>, limits: Limits<'_>) -> Result<Request, Refusal> {
    let indexes = Indexes::parse(args.at(2), args.at(3))?;
    read(args, limits, Effort::Elements(indexes.count_max()), move |list: &List, _, reply| {
        // Reply with these elements. `false`: not in reverse.
        names(list, (indexes.of(list.len()), false), reply);
    })
}

/// Parses an index, which counts from the end if it is negative. `None` if it is out of range.
fn place_of(index: &[u8], list: &List) -> Result<Option<usize>, Refusal> {
    Ok(Indexes::parse(index, index)?.of(list.len()).next())
}

fn get(args: Args<'_>, limits: Limits<'_>) -> Result<Request, Refusal> {
    read(args, limits, Effort::Elements(1), |list: &List, args, reply| match place_of(args.at(2), list) {
        Ok(Some(place)) => reply.bulk(list.name(place)),
        // An invalid index is an error only if the key exists.
        Err(refusal) if !list.is_empty() => reply.refusal(&refusal),
        _ => reply.nil(),
    })
}

fn set(args: Args<'_>, limits: Limits<'_>) -> Result<Request, Refusal> {
    edit(args, limits, Adds::Arguments, |list: &List, editor, reply| {
        if list.is_empty() {
            return refuse("no such key");
        }
        let Some(place) = place_of(editor.args.at(2), list)? else { return refuse("index out of range") };
        editor.save(&list.spliced(place..place + 1, [editor.args.at(3)]), "lset").map(|()| reply.ok())
    })
}

/// The indexes of the elements that equal `wanted`: up to `count` of them, after the first `skipped` matches. It searches the range
/// `places`, backwards if `is_reverse`, and stops at `FOUND_MAX + 1`, so that the caller can tell that there are too many.
fn places_of(list: &List, wanted: &[u8], (places, is_reverse): Listed, skipped: usize, count: usize) -> Vec<usize> {
    let (mut found, mut equal, mut each_place) = (Vec::new(), 0, directed(places.clone(), is_reverse));
    list.walk(places, is_reverse, |element| {
        let place = each_place.next().filter(|_| element.name == wanted);
        equal += usize::from(place.is_some());
        found.extend(place.filter(|_| equal > skipped));
        if found.len() < count.min(FOUND_MAX + 1) { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
    });
    found
}

fn insert(args: Args<'_>, limits: Limits<'_>) -> Result<Request, Refusal> {
    // The new element goes to the pivot's index plus `shift`: 0 for `BEFORE`, 1 for `AFTER`.
    let shift = ["BEFORE", "AFTER"].iter().position(|side| args.is(2, side)).ok_or_else(syntax)?;
    edit(args, limits, Adds::Arguments, move |list: &List, editor, reply| {
        let Some(pivot) = places_of(list, editor.args.at(3), all_of(list), 0, 1).pop() else {
            reply.integer(if list.is_empty() { 0 } else { -1 });
            return Ok(());
        };
        let after = list.spliced(pivot + shift..pivot + shift, [editor.args.at(4)]);
        editor.save(&after, "linsert").map(|()| reply.count(after.len()))
    })
}

fn trim(args: Args<'_>, limits: Limits<'_>) -> Result<Request, Refusal> {
    let indexes = Indexes::parse(args.at(2), args.at(3))?;
    edit(args, limits, Adds::Nothing, move |list: &List, editor, reply| {
        let kept = indexes.of(list.len());
        if kept.len() < list.len() {
            editor.save(&list.trimmed(kept), "ltrim")?;
        }
        reply.ok();
        Ok(())
    })
}

fn remove(args: Args<'_>, limits: Limits<'_>) -> Result<Request, Refusal> {
    let count = integer(args.at(2))?;
    edit(args, limits, Adds::Nothing, move |list: &List, editor, reply| {
        // A negative count removes from the tail, and 0 removes all matches.
        let places = places_of(list, editor.args.at(3), (0..list.len(), count < 0), 0, or_unlimited(magnitude(count)));
        if places.len() > FOUND_MAX {
            let why =
                format!("LREM removes at most {FOUND_MAX} elements at once; nothing was written: give it a count");
            return Err(ApiError::TooLarge(why).into());
        }
        editor.work.pay_each(places.len())?;
        editor.save_counted(list, &list.without(places), "lrem", reply)
    })
}

/// `LPOS`. `RANK` is the first match to report, counted from the tail if negative. `MAXLEN` limits how many elements are compared.
fn position(args: Args<'_>, limits: Limits<'_>) -> Result<Request, Refusal> {
    let (mut options, mut rank, mut count, mut compared) = (OptionReader::new(args, 3), 1, None, 0);
    while options.left() > 0 {
        if options.takes("RANK", 1) {
            rank = signed_count(options.word())?;
        } else if options.takes("COUNT", 1) {
            count = Some(at_least(0, options.word(), "COUNT can't be negative")?);
        } else if options.takes("MAXLEN", 1) {
            compared = at_least(0, options.word(), "MAXLEN can't be negative")?;
        } else {
            return Err(syntax());
        }
        if rank == 0 {
            return refuse(
                "RANK can't be zero: use 1 to start from the first match, 2 from the second ... or use negative to start \
                 from the end of the list",
            );
        }
    }
    read(args, limits, count.map_or(Effort::Pass, |_| Effort::ALL), move |list: &List, args, reply| {
        let places = outermost(
            list.len(),
            if rank < 0 { CollectionEnd::Last } else { CollectionEnd::First },
            or_unlimited(compared),
        );
        let found = places_of(list, args.at(2), (places, rank < 0), magnitude(rank) - 1, count.map_or(1, or_unlimited));
        if count.is_some() {
            reply.array(found.len());
        } else if found.is_empty() {
            reply.nil();
        }
        found.into_iter().for_each(|place| reply.count(place));
    })
}

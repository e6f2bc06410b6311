//! Commands on lists. Those that take from an end are in `pops.rs`.
//!
//! Each command's function parses its arguments (0 is the command's name, 1 the key), and hands a closure to `read` or `edit_request` (`typed.rs`),
//! which later run it on the list. A missing key is an empty list. The string given to `save` names the keyspace event.

use std::ops::{ControlFlow, Range};

use super::arguments::{Indexes, abs_as_usize, or_unlimited, parse_at_least, refuse, signed_count};
use super::listing::{IndexSpan, in_direction, write_elements};
use super::typed::{QuotaGrowth, ReadCost, edit_request, length, read};
use crate::api::error::ApiError;
use crate::api::resp::args::{Args, Limits, OptionReader, Refusal, integer, syntax};
use crate::api::resp::commands::spec::{O_1, O_LENGTH, O_LOG, O_REPLY_LENGTH, ONE_KEY, Spec};
use crate::api::resp::reply::REPLY_BYTES_MAX;
use crate::api::resp::request::Request;
use crate::collections::{Collection as _, Element, List};

/// Each row reads `Spec::new(name, arity, flag, key positions, parser).about(group, first Redis version, complexity, summary)`. The arity
/// counts the command's name, and a negative one is a minimum. A parser takes the arguments `a` and the size limits `l`.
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
        .about("list", "1.0.0", O_REPLY_LENGTH, "The elements from one index to another"),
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
pub(super) fn indexes_at_end(length: usize, end: CollectionEnd, count: usize) -> Range<usize> {
    if end == CollectionEnd::First { 0..count.min(length) } else { length.saturating_sub(count)..length }
}

/// The bytes of a list's element. The interface that all collections share calls them its name.
pub(super) fn element_at(list: &List, index: usize) -> &[u8] {
    list.name(index)
}

/// The list once each of `elements` was pushed, and the name of the keyspace event.
pub(super) fn with_pushed<'a>(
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
    edit_request(args, limits, QuotaGrowth::Arguments, move |list: &List, context, reply| {
        if list.is_empty() && !creates {
            reply.count(0);
            return Ok(());
        }
        let (after, event) = with_pushed(list, end, context.args.from(2));
        context.save(&after, event).map(|()| reply.count(after.len()))
    })
}

fn range(args: Args<'_>, limits: Limits<'_>) -> Result<Request, Refusal> {
    let indexes = Indexes::parse(args.at(2), args.at(3))?;
    read(args, limits, ReadCost::Elements(indexes.count_max()), move |list: &List, _, reply| {
        write_elements(list, IndexSpan::forward(indexes.resolve(list.len())), reply);
    })
}

/// Parses an index, which counts from the end if it is negative. `None` if it is out of range.
fn parse_index(arg: &[u8], list: &List) -> Result<Option<usize>, Refusal> {
    Ok(Indexes::parse(arg, arg)?.resolve(list.len()).next())
}

fn get(args: Args<'_>, limits: Limits<'_>) -> Result<Request, Refusal> {
    read(args, limits, ReadCost::Elements(1), |list: &List, args, reply| match parse_index(args.at(2), list) {
        Ok(Some(index)) => reply.bulk(element_at(list, index)),
        // An invalid index is an error only if the key exists.
        Err(refusal) if !list.is_empty() => reply.refusal(&refusal),
        _ => reply.nil(),
    })
}

fn set(args: Args<'_>, limits: Limits<'_>) -> Result<Request, Refusal> {
    edit_request(args, limits, QuotaGrowth::Arguments, |list: &List, context, reply| {
        if list.is_empty() {
            return refuse("no such key");
        }
        let Some(index) = parse_index(context.args.at(2), list)? else { return refuse("index out of range") };
        context.save(&list.spliced(index..index + 1, [context.args.at(3)]), "lset").map(|()| reply.ok())
    })
}

/// The indexes of the elements in `span` that equal `wanted`: up to `count` of them, after the first `skipped` matches. Stops at
/// `FOUND_MAX + 1`, so that the caller can tell that there are too many.
fn find_indexes(list: &List, wanted: &[u8], span: IndexSpan, skipped: usize, count: usize) -> Vec<usize> {
    let (mut found, mut matches) = (Vec::new(), 0);
    let mut indexes = in_direction(span.indexes.clone(), span.is_reverse);
    list.walk(span.indexes, span.is_reverse, |Element { name: bytes, .. }| {
        if let Some(index) = indexes.next()
            && bytes == wanted
        {
            matches += 1;
            if matches > skipped {
                found.push(index);
            }
        }
        if found.len() < count.min(FOUND_MAX + 1) { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
    });
    found
}

fn insert(args: Args<'_>, limits: Limits<'_>) -> Result<Request, Refusal> {
    // The new element goes to the pivot's index plus `shift`: 0 for `BEFORE`, 1 for `AFTER`.
    let shift = ["BEFORE", "AFTER"].iter().position(|side| args.is(2, side)).ok_or_else(syntax)?;
    edit_request(args, limits, QuotaGrowth::Arguments, move |list: &List, context, reply| {
        let Some(pivot) = find_indexes(list, context.args.at(3), IndexSpan::all(list), 0, 1).pop() else {
            reply.integer(if list.is_empty() { 0 } else { -1 });
            return Ok(());
        };
        let after = list.spliced(pivot + shift..pivot + shift, [context.args.at(4)]);
        context.save(&after, "linsert").map(|()| reply.count(after.len()))
    })
}

fn trim(args: Args<'_>, limits: Limits<'_>) -> Result<Request, Refusal> {
    let indexes = Indexes::parse(args.at(2), args.at(3))?;
    edit_request(args, limits, QuotaGrowth::Nothing, move |list: &List, context, reply| {
        let kept = indexes.resolve(list.len());
        if kept.len() < list.len() {
            context.save(&list.trimmed(kept), "ltrim")?;
        }
        reply.ok();
        Ok(())
    })
}

fn remove(args: Args<'_>, limits: Limits<'_>) -> Result<Request, Refusal> {
    let count = integer(args.at(2))?;
    edit_request(args, limits, QuotaGrowth::Nothing, move |list: &List, context, reply| {
        // A negative count removes from the tail, and 0 removes all matches.
        let span = IndexSpan { indexes: 0..list.len(), is_reverse: count < 0 };
        let found = find_indexes(list, context.args.at(3), span, 0, or_unlimited(abs_as_usize(count)));
        if found.len() > FOUND_MAX {
            let why =
                format!("LREM removes at most {FOUND_MAX} elements at once; nothing was written: give it a count");
            return Err(ApiError::TooLarge(why).into());
        }
        context.workspace.charge_elements(found.len())?;
        context.save_if_resized_and_reply(list, &list.without(found), "lrem", reply)
    })
}

/// `LPOS`. `RANK` is the first match to report, counted from the tail if negative. `MAXLEN` limits how many elements are compared.
fn position(args: Args<'_>, limits: Limits<'_>) -> Result<Request, Refusal> {
    let (mut options, mut rank, mut count, mut compared_max) = (OptionReader::new(args, 3), 1, None, 0);
    while options.remaining() > 0 {
        if options.take_with_operands("RANK", 1) {
            rank = signed_count(options.next_arg())?;
        } else if options.take_with_operands("COUNT", 1) {
            count = Some(parse_at_least(0, options.next_arg(), "COUNT can't be negative")?);
        } else if options.take_with_operands("MAXLEN", 1) {
            compared_max = parse_at_least(0, options.next_arg(), "MAXLEN can't be negative")?;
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
    let cost = if count.is_some() { ReadCost::ALL } else { ReadCost::Scan };
    read(args, limits, cost, move |list: &List, args, reply| {
        let is_reverse = rank < 0;
        let start = if is_reverse { CollectionEnd::Last } else { CollectionEnd::First };
        let span = IndexSpan { indexes: indexes_at_end(list.len(), start, or_unlimited(compared_max)), is_reverse };
        let found = find_indexes(list, args.at(2), span, abs_as_usize(rank) - 1, count.map_or(1, or_unlimited));
        if count.is_some() {
            reply.array(found.len());
        } else if found.is_empty() {
            reply.nil();
        }
        found.into_iter().for_each(|index| reply.count(index));
    })
}

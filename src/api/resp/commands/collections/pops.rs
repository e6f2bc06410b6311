//! Commands that take from an end of a list or of a sorted set, and their forms that wait for an element.
//!
//! In the table, `a` is a command's arguments and `l` the limits. A `Some(a.at(n))` is the timeout argument of a blocking form.
//! `Ran` is the result of a command's body, whose error is either a refusal to reply with or a reason to stop the run.

use std::ops::Range;
use std::time::Duration;

use super::arguments::{at_least, double_or, pop_count, timeout_of_millis};
use super::listing::{Listed, list_each, names, scored};
use super::lists::CollectionEnd::{First, Last};
use super::lists::{CollectionEnd, outermost, pushed};
use super::typed::{Adds, Ran, check_listed, edit};
use crate::api::resp::args::{Args, Limits, OptionReader, Refusal, syntax, wrong_arity};
use crate::api::resp::commands::spec::{KeyPositions, NO_KEY, O_LOG, ONE_KEY, Spec, TWO_KEYS};
use crate::api::resp::key_encoding::bytes_of;
use crate::api::resp::operation::{Awaited, Wait, Workspace};
use crate::api::resp::reply::Reply;
use crate::api::resp::request::Request;
use crate::collections::{Collection, Element, List, SortedSet};
use crate::types::Key;

#[rustfmt::skip]
pub(in crate::api::resp::commands) static COMMANDS: &[Spec] = &[
    Spec::new("lpop", -2, "write", ONE_KEY, |a, l| pop_list(a, l, First))
        .about("list", "1.0.0", O_LOG, "Takes elements from the head"),
    Spec::new("rpop", -2, "write", ONE_KEY, |a, l| pop_list(a, l, Last))
        .about("list", "1.0.0", O_LOG, "Takes elements from the tail"),
    Spec::new("blpop", -3, "write", ALL_BUT_LAST, |a, l| wait_for_one::<List>(a, l, First))
        .about("list", "2.0.0", O_LOG, "Takes the head of the first list that has one, or waits")
        .blocking(),
    Spec::new("brpop", -3, "write", ALL_BUT_LAST, |a, l| wait_for_one::<List>(a, l, Last))
        .about("list", "2.0.0", O_LOG, "Takes the tail of the first list that has one, or waits")
        .blocking(),
    Spec::new("lmpop", -4, "write", NO_KEY, |a, l| pop_first::<List>(a, l, None))
        .about("list", "7.0.0", O_LOG, "Takes elements from the first list that has any")
        .counts_keys(1),
    Spec::new("blmpop", -5, "write", NO_KEY, |a, l| pop_first::<List>(a, l, Some(a.at(1))))
        .about("list", "7.0.0", O_LOG, "Takes elements from the first list that has any, or waits")
        .counts_keys(2).blocking(),
    Spec::new("lmove", 5, "write", TWO_KEYS, |a, l| move_one(a, l, ends(a)?, None))
        .about("list", "6.2.0", O_LOG, "Moves an element from one list to another"),
    Spec::new("blmove", 6, "write", TWO_KEYS, |a, l| move_one(a, l, ends(a)?, Some(a.at(5))))
        .about("list", "6.2.0", O_LOG, "Moves an element from one list to another, or waits")
        .blocking(),
    Spec::new("rpoplpush", 3, "write", TWO_KEYS, |a, l| move_one(a, l, (Last, First), None))
        .about("list", "1.2.0", O_LOG, "Moves the tail of one list to the head of another"),
    Spec::new("brpoplpush", 4, "write", TWO_KEYS, |a, l| move_one(a, l, (Last, First), Some(a.at(3))))
        .about("list", "2.2.0", O_LOG, "Moves the tail of one list to the head of another, or waits")
        .blocking(),
    Spec::new("zpopmin", -2, "write", ONE_KEY, |a, l| pop_sorted(a, l, First))
        .about("sorted-set", "5.0.0", O_LOG, "Takes the members with the lowest scores"),
    Spec::new("zpopmax", -2, "write", ONE_KEY, |a, l| pop_sorted(a, l, Last))
        .about("sorted-set", "5.0.0", O_LOG, "Takes the members with the highest scores"),
    Spec::new("bzpopmin", -3, "write", ALL_BUT_LAST, |a, l| wait_for_one::<SortedSet>(a, l, First))
        .about("sorted-set", "5.0.0", O_LOG, "Takes the lowest member of the first set that has one, or waits")
        .blocking(),
    Spec::new("bzpopmax", -3, "write", ALL_BUT_LAST, |a, l| wait_for_one::<SortedSet>(a, l, Last))
        .about("sorted-set", "5.0.0", O_LOG, "Takes the highest member of the first set that has one, or waits")
        .blocking(),
    Spec::new("zmpop", -4, "write", NO_KEY, |a, l| pop_first::<SortedSet>(a, l, None))
        .about("sorted-set", "7.0.0", O_LOG, "Takes members from the first set that has any")
        .counts_keys(1),
    Spec::new("bzmpop", -5, "write", NO_KEY, |a, l| pop_first::<SortedSet>(a, l, Some(a.at(1))))
        .about("sorted-set", "7.0.0", O_LOG, "Takes members from the first set that has any, or waits")
        .counts_keys(2).blocking(),
];

/// The keys are all arguments from the first to the last but one, in steps of 1. The last is the timeout.
const ALL_BUT_LAST: KeyPositions = (1, -2, 1);

/// A collection with two ends.
trait Poppable: Collection {
    /// What commands call the first end and the last.
    const ENDS: [&str; 2];
    /// How many reply items one element takes.
    const WIDTH: usize;

    /// The name of the keyspace event for a pop at that end, which is also the command's name.
    fn event(end: CollectionEnd) -> &'static str;
    /// The command that adds at that end.
    fn adder(end: CollectionEnd) -> &'static str;
    /// The collection without the elements at these indexes.
    fn cut(&self, indexes: Range<usize>) -> Self;
    /// Writes one element to the reply, as `WIDTH` items.
    fn answer(element: Element<'_>, reply: &mut Reply<'_>);
}

impl Poppable for List {
    const ENDS: [&str; 2] = ["LEFT", "RIGHT"];
    const WIDTH: usize = 1;

    fn event(end: CollectionEnd) -> &'static str {
        if end == First { "lpop" } else { "rpop" }
    }

    fn adder(end: CollectionEnd) -> &'static str {
        if end == First { "LPUSH" } else { "RPUSH" }
    }

    fn cut(&self, indexes: Range<usize>) -> Self {
        self.spliced(indexes, [])
    }

    fn answer(element: Element<'_>, reply: &mut Reply<'_>) {
        reply.bulk(element.name);
    }
}

impl Poppable for SortedSet {
    const ENDS: [&str; 2] = ["MIN", "MAX"];
    const WIDTH: usize = 2;

    fn event(end: CollectionEnd) -> &'static str {
        if end == First { "zpopmin" } else { "zpopmax" }
    }

    fn adder(_: CollectionEnd) -> &'static str {
        "ZADD NX"
    }

    fn cut(&self, indexes: Range<usize>) -> Self {
        self.without_ranks(indexes)
    }

    fn answer(member: Element<'_>, reply: &mut Reply<'_>) {
        reply.bulk(member.name);
        reply.double(member.score);
    }
}

fn end_at<C: Poppable>(args: Args<'_>, index: usize) -> Result<CollectionEnd, Refusal> {
    C::ENDS.iter().zip([First, Last]).find_map(|(name, end)| args.is(index, name).then_some(end)).ok_or_else(syntax)
}

/// The ends that `LMOVE` takes from and adds to.
fn ends(args: Args<'_>) -> Result<(CollectionEnd, CollectionEnd), Refusal> {
    Ok((end_at::<List>(args, 3)?, end_at::<List>(args, 4)?))
}

/// Removes up to `count` elements from `from` and saves the result. Returns their indexes, and whether to list them in reverse, so that
/// the outermost comes first.
fn take<C: Poppable>(from: &C, key: &Key, end: CollectionEnd, count: usize, work: &mut Workspace<'_>) -> Ran<Listed> {
    let indexes = outermost(from.len(), end, count);
    if !indexes.is_empty() {
        work.pay_each(indexes.len())?;
        work.save(key, &from.cut(indexes.clone()), C::event(end))?;
    }
    Ok((indexes, end == Last))
}

/// `LPOP` and `RPOP`.
fn pop_list(args: Args<'_>, limits: Limits<'_>, end: CollectionEnd) -> Result<Request, Refusal> {
    let count = if args.len() > 3 { Err(wrong_arity(List::event(end))) } else { pop_count(args) }?;
    edit(args, limits, Adds::Nothing, move |list: &List, editor, reply| {
        let taken = take(list, editor.key, end, count.unwrap_or(1), editor.work)?;
        match count {
            None if list.is_empty() => reply.nil(),
            None => reply.bulk(list.name(taken.0.start)),
            Some(_) if list.is_empty() => reply.nil_array(),
            Some(_) => names(list, taken, reply),
        }
        Ok(check_listed(reply)?)
    })
}

/// `ZPOPMIN` and `ZPOPMAX`.
fn pop_sorted(args: Args<'_>, limits: Limits<'_>, end: CollectionEnd) -> Result<Request, Refusal> {
    let count = pop_count(args)?;
    edit(args, limits, Adds::Nothing, move |set: &SortedSet, editor, reply| {
        let taken = take(set, editor.key, end, count.unwrap_or(1), editor.work)?;
        if count.is_some() {
            // `true`: with scores.
            scored(set, taken, true, reply);
        } else {
            reply.array(2 * taken.0.len());
            list_each(set, taken, reply, SortedSet::answer);
        }
        Ok(check_listed(reply)?)
    })
}

/// Parses a timeout in seconds. 0 means for ever.
fn timeout(word: &[u8], limits: Limits<'_>) -> Result<Option<Duration>, Refusal> {
    let millis = (double_or(word, "timeout is not a float or out of range")? * 1_000.0).ceil();
    timeout_of_millis(millis as i64, limits)
}

/// A command that pops from one of `keys`, and blocks if it has `seconds`. A move adds the element to `target`. `pop` returns false if it
/// has found nothing.
fn pop_request<C: Poppable>(
    keys: Vec<Key>,
    end: CollectionEnd,
    target: Option<Key>,
    seconds: Option<&[u8]>,
    limits: Limits<'_>,
    pop: impl Fn(&mut Workspace<'_>, &mut Reply<'_>) -> Ran<bool> + Send + Sync + 'static,
) -> Result<Request, Refusal> {
    let run = move |work: &mut Workspace<'_>, reply: &mut Reply<'_>| {
        // An error reply counts as a result, so that a blocking command ends with it instead of waiting.
        pop(work, reply).or_else(|halt| halt.write_reply(reply).map(|()| true))
    };
    Ok(match seconds {
        Some(seconds) => {
            // The command that returns the element to its key if the client has left by the time it is taken.
            let put_back = target.is_none().then(|| C::adder(end));
            Request::blocking(
                Wait { keys, awaited: Awaited::Element(C::KIND), target, put_back, timeout: timeout(seconds, limits)? },
                run,
            )
        }
        None => Request::atomic(keys.into_iter().chain(target).collect(), move |work, reply| {
            // The command only removes or moves data, so a full quota does not refuse it.
            work.buffer.set_freeing(true);
            run(work, reply).map(drop)
        }),
    })
}

/// Takes from the first of `keys` that has elements. With a `count`, they are an array of their own in the reply.
fn take_first<C: Poppable>(
    keys: &[Key],
    end: CollectionEnd,
    count: Option<usize>,
    work: &mut Workspace<'_>,
    reply: &mut Reply<'_>,
) -> Ran<bool> {
    // The executor tries a blocking pop on one key at a time, which is then the `source`.
    let source = work.source;
    let mut tried = keys.iter().filter(|key| source.is_none_or(|source| source == *key));
    let Some(key) = tried.find(|key| work.buffer.get(key).is_some()) else {
        reply.nil_array();
        return Ok(false);
    };
    let from: C = work.open_to_change(key)?;
    let taken = take(&from, key, end, count.unwrap_or(1), work)?;
    // The reply is the key, followed by the element's items, or with a `count` by one array of all elements.
    reply.array(1 + count.map_or(C::WIDTH * taken.0.len(), |_| 1));
    reply.bulk(&bytes_of(key));
    if count.is_some() {
        reply.array(taken.0.len());
    }
    list_each(&from, taken, reply, |element, reply| {
        if count.is_some() && C::WIDTH > 1 {
            reply.array(C::WIDTH);
        }
        C::answer(element, reply);
    });
    check_listed(reply)?;
    Ok(true)
}

/// `BLPOP`, `BRPOP`, `BZPOPMIN` and `BZPOPMAX`.
fn wait_for_one<C: Poppable>(args: Args<'_>, limits: Limits<'_>, end: CollectionEnd) -> Result<Request, Refusal> {
    let (keys, seconds) = (limits.keys(args.from(1).take(args.len() - 2))?, args.from(1).next_back());
    pop_request::<C>(keys.clone(), end, None, seconds, limits, move |work, reply| {
        take_first::<C>(&keys, end, None, work, reply)
    })
}

/// `LMPOP` and `ZMPOP`, and with `seconds` their blocking forms.
fn pop_first<C: Poppable>(args: Args<'_>, limits: Limits<'_>, seconds: Option<&[u8]>) -> Result<Request, Refusal> {
    // The keys are the arguments `first..past`. Their number comes just before them, and the end to take from just after.
    let first = 2 + usize::from(seconds.is_some());
    let past = first.saturating_add(at_least(1, args.at(first - 1), "numkeys should be greater than 0")?);
    let (end, mut options) = (end_at::<C>(args, past)?, OptionReader::new(args, past + 1));
    let count =
        if options.takes("COUNT", 1) { at_least(1, options.word(), "count should be greater than 0")? } else { 1 };
    if options.left() > 0 {
        return Err(syntax());
    }
    let keys = limits.keys(args.from(first).take(past - first))?;
    pop_request::<C>(keys.clone(), end, None, seconds, limits, move |work, reply| {
        take_first::<C>(&keys, end, Some(count), work, reply)
    })
}

/// `LMOVE` and `RPOPLPUSH`, and with `seconds` their blocking forms.
fn move_one(
    args: Args<'_>,
    limits: Limits<'_>,
    (from_end, to_end): (CollectionEnd, CollectionEnd),
    seconds: Option<&[u8]>,
) -> Result<Request, Refusal> {
    let (from, to) = (limits.key(args.at(1))?, limits.key(args.at(2))?);
    pop_request::<List>(vec![from.clone()], from_end, Some(to.clone()), seconds, limits, move |work, reply| {
        let source: List = work.open_to_change(&from)?;
        if source.is_empty() {
            reply.nil();
            return Ok(false);
        }
        let (target, indexes) = (work.open_to_change(&to)?, outermost(source.len(), from_end, 1));
        let (element, rest) = (source.name(indexes.start), source.cut(indexes));
        let (after, event) = pushed(if from == to { &rest } else { &target }, to_end, [element].into_iter());
        work.save(&to, &after, event)?;
        // A list that is rotated is never empty in between, and so keeps its expiry.
        work.save(&from, if from == to { &after } else { &rest }, List::event(from_end))?;
        reply.bulk(element);
        Ok(true)
    })
}

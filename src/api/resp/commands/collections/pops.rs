//! Commands that take from an end of a list or of a sorted set, and their forms that wait for an element.
//!
//! A command's body runs in a `Workspace`, its access to rows and to its CPU budget. It returns a `RunResult`, whose error is either a
//! reply for the client or a reason to stop the run.

use std::ops::Range;
use std::time::Duration;

use super::arguments::{double_or_error, parse_at_least, pop_count, timeout_of_millis};
use super::listing::{IndexSpan, write_each, write_elements, write_scored_members};
use super::lists::CollectionEnd::{First, Last};
use super::lists::{CollectionEnd, element_at, indexes_at_end, with_pushed};
use super::typed::{QuotaGrowth, RunResult, check_reply_size, edit_request};
use crate::api::resp::args::{Args, Limits, OptionReader, Refusal, syntax, wrong_arity};
use crate::api::resp::commands::spec::{KeyPositions, NO_KEY, O_LOG, ONE_KEY, Spec, TWO_KEYS};
use crate::api::resp::key_encoding::decode_key;
use crate::api::resp::reply::Reply;
use crate::api::resp::request::Request;
use crate::api::resp::wait::{Awaited, Wait};
use crate::api::resp::workspace::Workspace;
use crate::collections::{Collection, Element, List, SortedSet};
use crate::types::Key;

/// Each row reads `Spec::new(name, arity, flag, key positions, parser).about(group, first Redis version, complexity, summary)`. The arity
/// counts the command's name, and a negative one is a minimum. A parser takes the arguments `a` and the size limits `l`.
/// `Some(a.at(n))` is the timeout of a blocking form. `counts_keys(n)` says that argument `n` is the number of keys.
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
    Spec::new("lmpop", -4, "write", NO_KEY, |a, l| parse_multi_pop::<List>(a, l, None))
        .about("list", "7.0.0", O_LOG, "Takes elements from the first list that has any")
        .counts_keys(1),
    Spec::new("blmpop", -5, "write", NO_KEY, |a, l| parse_multi_pop::<List>(a, l, Some(a.at(1))))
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
    Spec::new("zmpop", -4, "write", NO_KEY, |a, l| parse_multi_pop::<SortedSet>(a, l, None))
        .about("sorted-set", "7.0.0", O_LOG, "Takes members from the first set that has any")
        .counts_keys(1),
    Spec::new("bzmpop", -5, "write", NO_KEY, |a, l| parse_multi_pop::<SortedSet>(a, l, Some(a.at(1))))
        .about("sorted-set", "7.0.0", O_LOG, "Takes members from the first set that has any, or waits")
        .counts_keys(2).blocking(),
];

/// The keys are all arguments from the first to the last but one, in steps of 1. The last is the timeout.
const ALL_BUT_LAST: KeyPositions = (1, -2, 1);

/// A collection with two ends.
trait Poppable: Collection {
    /// What commands call the first end and the last.
    const END_NAMES: [&str; 2];
    /// How many reply items one element takes.
    const REPLY_ITEMS: usize;

    /// The name of the keyspace event for a pop at that end, which is also the command's name.
    fn event(end: CollectionEnd) -> &'static str;
    /// The command that returns a popped element to that end, if its client has left by the time it is taken.
    fn put_back_command(end: CollectionEnd) -> &'static str;
    /// The collection without the elements at these indexes.
    fn without_indexes(&self, indexes: Range<usize>) -> Self;
    /// Writes one element to the reply, as `REPLY_ITEMS` items.
    fn write_element(element: Element<'_>, reply: &mut Reply<'_>);
}

impl Poppable for List {
    const END_NAMES: [&str; 2] = ["LEFT", "RIGHT"];
    const REPLY_ITEMS: usize = 1;

    fn event(end: CollectionEnd) -> &'static str {
        if end == First { "lpop" } else { "rpop" }
    }

    fn put_back_command(end: CollectionEnd) -> &'static str {
        if end == First { "LPUSH" } else { "RPUSH" }
    }

    fn without_indexes(&self, indexes: Range<usize>) -> Self {
        self.spliced(indexes, [])
    }

    fn write_element(Element { name: bytes, .. }: Element<'_>, reply: &mut Reply<'_>) {
        reply.bulk(bytes);
    }
}

impl Poppable for SortedSet {
    const END_NAMES: [&str; 2] = ["MIN", "MAX"];
    const REPLY_ITEMS: usize = 2;

    fn event(end: CollectionEnd) -> &'static str {
        if end == First { "zpopmin" } else { "zpopmax" }
    }

    fn put_back_command(_: CollectionEnd) -> &'static str {
        "ZADD NX"
    }

    fn without_indexes(&self, indexes: Range<usize>) -> Self {
        self.without_ranks(indexes)
    }

    fn write_element(member: Element<'_>, reply: &mut Reply<'_>) {
        reply.bulk(member.name);
        reply.double(member.score);
    }
}

fn end_at<C: Poppable>(args: Args<'_>, index: usize) -> Result<CollectionEnd, Refusal> {
    C::END_NAMES
        .iter()
        .zip([First, Last])
        .find_map(|(name, end)| args.is(index, name).then_some(end))
        .ok_or_else(syntax)
}

/// The ends that `LMOVE` takes from and adds to.
fn ends(args: Args<'_>) -> Result<(CollectionEnd, CollectionEnd), Refusal> {
    Ok((end_at::<List>(args, 3)?, end_at::<List>(args, 4)?))
}

/// Removes up to `count` elements from `from` and saves the result. Returns their indexes in `from`, in the order in which they
/// are popped.
fn pop_from<C: Poppable>(
    from: &C,
    key: &Key,
    end: CollectionEnd,
    count: usize,
    workspace: &mut Workspace<'_>,
) -> RunResult<IndexSpan> {
    let indexes = indexes_at_end(from.len(), end, count);
    if !indexes.is_empty() {
        workspace.charge_elements(indexes.len())?;
        workspace.save(key, &from.without_indexes(indexes.clone()), C::event(end))?;
    }
    Ok(IndexSpan { indexes, is_reverse: end == Last })
}

/// `LPOP` and `RPOP`.
fn pop_list(args: Args<'_>, limits: Limits<'_>, end: CollectionEnd) -> Result<Request, Refusal> {
    let count = if args.len() > 3 { Err(wrong_arity(List::event(end))) } else { pop_count(args) }?;
    edit_request(args, limits, QuotaGrowth::Nothing, move |list: &List, context, reply| {
        let popped = pop_from(list, context.key, end, count.unwrap_or(1), context.workspace)?;
        match count {
            None if list.is_empty() => reply.nil(),
            None => reply.bulk(element_at(list, popped.indexes.start)),
            Some(_) if list.is_empty() => reply.nil_array(),
            Some(_) => write_elements(list, popped, reply),
        }
        Ok(check_reply_size(reply)?)
    })
}

/// `ZPOPMIN` and `ZPOPMAX`.
fn pop_sorted(args: Args<'_>, limits: Limits<'_>, end: CollectionEnd) -> Result<Request, Refusal> {
    let count = pop_count(args)?;
    edit_request(args, limits, QuotaGrowth::Nothing, move |set: &SortedSet, context, reply| {
        let popped = pop_from(set, context.key, end, count.unwrap_or(1), context.workspace)?;
        if count.is_some() {
            let with_scores = true;
            write_scored_members(set, popped, with_scores, reply);
        } else {
            reply.array(2 * popped.len());
            write_each(set, popped, reply, SortedSet::write_element);
        }
        Ok(check_reply_size(reply)?)
    })
}

/// Parses a timeout in seconds. 0 means for ever.
fn parse_timeout(word: &[u8], limits: Limits<'_>) -> Result<Option<Duration>, Refusal> {
    let millis = (double_or_error(word, "timeout is not a float or out of range")? * 1_000.0).ceil();
    timeout_of_millis(millis as i64, limits)
}

/// A command that pops from one of `keys`, and blocks if it has `timeout_arg`. A move adds the element to `target`. `pop` returns false if
/// it has found nothing.
fn pop_request<C: Poppable>(
    keys: Vec<Key>,
    end: CollectionEnd,
    target: Option<Key>,
    timeout_arg: Option<&[u8]>,
    limits: Limits<'_>,
    pop: impl Fn(&mut Workspace<'_>, &mut Reply<'_>) -> RunResult<bool> + Send + Sync + 'static,
) -> Result<Request, Refusal> {
    let run = move |workspace: &mut Workspace<'_>, reply: &mut Reply<'_>| {
        // An error reply counts as a result, so that a blocking command ends with it instead of waiting.
        pop(workspace, reply).or_else(|error| error.write_reply(reply).map(|()| true))
    };
    Ok(match timeout_arg {
        Some(timeout_arg) => {
            let put_back = target.is_none().then(|| C::put_back_command(end));
            Request::blocking(
                Wait {
                    keys,
                    awaited: Awaited::Element(C::KIND),
                    destination: target,
                    give_back_command: put_back,
                    timeout: parse_timeout(timeout_arg, limits)?,
                },
                run,
            )
        }
        None => Request::atomic(keys.into_iter().chain(target).collect(), move |workspace, reply| {
            // The command only removes or moves data, so a full quota does not refuse it.
            workspace.buffer.set_removing_or_moving(true);
            run(workspace, reply).map(drop)
        }),
    })
}

/// Takes from the first of `keys` that has elements. With a `count`, they are an array of their own in the reply.
fn pop_from_first_nonempty<C: Poppable>(
    keys: &[Key],
    end: CollectionEnd,
    count: Option<usize>,
    workspace: &mut Workspace<'_>,
    reply: &mut Reply<'_>,
) -> RunResult<bool> {
    // The executor tries a blocking pop on one key at a time, which is then the `source`.
    let source = workspace.blocking_pop_key;
    let mut tried = keys.iter().filter(|key| source.is_none_or(|source| source == *key));
    let Some(key) = tried.find(|key| workspace.buffer.get(key).is_some()) else {
        reply.nil_array();
        return Ok(false);
    };
    let from: C = workspace.open_and_charge(key)?;
    let popped = pop_from(&from, key, end, count.unwrap_or(1), workspace)?;
    // The reply is the key, followed by the element's items, or with a `count` by one array of all elements.
    reply.array(1 + if count.is_some() { 1 } else { C::REPLY_ITEMS * popped.len() });
    reply.bulk(&decode_key(key));
    if count.is_some() {
        reply.array(popped.len());
    }
    write_each(&from, popped, reply, |element, reply| {
        if count.is_some() && C::REPLY_ITEMS > 1 {
            reply.array(C::REPLY_ITEMS);
        }
        C::write_element(element, reply);
    });
    check_reply_size(reply)?;
    Ok(true)
}

/// `BLPOP`, `BRPOP`, `BZPOPMIN` and `BZPOPMAX`.
fn wait_for_one<C: Poppable>(args: Args<'_>, limits: Limits<'_>, end: CollectionEnd) -> Result<Request, Refusal> {
    let (keys, timeout_arg) = (limits.keys(args.from(1).take(args.len() - 2))?, args.from(1).next_back());
    pop_request::<C>(keys.clone(), end, None, timeout_arg, limits, move |workspace, reply| {
        pop_from_first_nonempty::<C>(&keys, end, None, workspace, reply)
    })
}

/// `LMPOP` and `ZMPOP`, and with `timeout_arg` their blocking forms.
fn parse_multi_pop<C: Poppable>(
    args: Args<'_>,
    limits: Limits<'_>,
    timeout_arg: Option<&[u8]>,
) -> Result<Request, Refusal> {
    // The keys are the arguments `keys_start..keys_end`. Their number comes just before them, and the end to take from just after.
    let keys_start = 2 + usize::from(timeout_arg.is_some());
    let keys_end =
        keys_start.saturating_add(parse_at_least(1, args.at(keys_start - 1), "numkeys should be greater than 0")?);
    let (end, mut options) = (end_at::<C>(args, keys_end)?, OptionReader::new(args, keys_end + 1));
    let count = if options.take_with_operands("COUNT", 1) {
        parse_at_least(1, options.next_arg(), "count should be greater than 0")?
    } else {
        1
    };
    if options.remaining() > 0 {
        return Err(syntax());
    }
    let keys = limits.keys(args.from(keys_start).take(keys_end - keys_start))?;
    pop_request::<C>(keys.clone(), end, None, timeout_arg, limits, move |workspace, reply| {
        pop_from_first_nonempty::<C>(&keys, end, Some(count), workspace, reply)
    })
}

/// `LMOVE` and `RPOPLPUSH`, and with `timeout_arg` their blocking forms.
fn move_one(
    args: Args<'_>,
    limits: Limits<'_>,
    (from_end, to_end): (CollectionEnd, CollectionEnd),
    timeout_arg: Option<&[u8]>,
) -> Result<Request, Refusal> {
    let (from, to) = (limits.key(args.at(1))?, limits.key(args.at(2))?);
    pop_request::<List>(vec![from.clone()], from_end, Some(to.clone()), timeout_arg, limits, move |workspace, reply| {
        let source: List = workspace.open_and_charge(&from)?;
        if source.is_empty() {
            reply.nil();
            return Ok(false);
        }
        let (target, indexes) = (workspace.open_and_charge(&to)?, indexes_at_end(source.len(), from_end, 1));
        let (element, rest) = (element_at(&source, indexes.start), source.without_indexes(indexes));
        let (after, event) = with_pushed(if from == to { &rest } else { &target }, to_end, [element].into_iter());
        workspace.save(&to, &after, event)?;
        // A list that is rotated is never empty in between, and so keeps its expiry.
        workspace.save(&from, if from == to { &after } else { &rest }, List::event(from_end))?;
        reply.bulk(element);
        Ok(true)
    })
}

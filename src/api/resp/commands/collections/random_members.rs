//! Commands that pick fields or members at random. `query` and `edit` (`typed.rs`) run a closure on the key's collection, to read or to
//! change it. In the closure, `work` is the command's workspace: its transaction buffer and its CPU budget.

use std::collections::HashMap;

use super::arguments::{magnitude, pop_count, refuse, signed_count};
use super::listing::bounded_bulk;
use super::typed::{Adds, HELD_ELEMENT_BYTES, Ran, check_listed, edit, query};
use crate::api::resp::args::{Args, Limits, Refusal, syntax};
use crate::api::resp::commands::spec::{O_ANSWERED, O_LOG, ONE_KEY, Spec};
use crate::api::resp::operation::Workspace;
use crate::api::resp::reply::{Reply, check_reply_bytes};
use crate::api::resp::request::Request;
use crate::collections::{Collection, Hash, Set, SortedSet};

#[rustfmt::skip]
pub(in crate::api::resp::commands) static COMMANDS: &[Spec] = &[
    Spec::new("spop", -2, "write", ONE_KEY, pop)
        .about("set", "1.0.0", O_LOG, "Takes random members"),
    Spec::new("srandmember", -2, "readonly", ONE_KEY, random_members)
        .about("set", "1.0.0", O_ANSWERED, "Random members"),
    Spec::new("hrandfield", -2, "readonly", ONE_KEY, random_fields)
        .about("hash", "6.2.0", O_ANSWERED, "Random fields"),
    Spec::new("zrandmember", -2, "readonly", ONE_KEY, random_scored)
        .about("sorted-set", "6.2.0", O_ANSWERED, "Random members"),
];

/// The size of the smallest element in a reply, the empty string `$0\r\n\r\n`.
const BULK_BYTES_MIN: usize = 6;

/// Writes the value or score that belongs to the name at an index.
type Companion<C> = fn(&C, usize, &Workspace<'_>, &mut Reply<'_>) -> Ran;

/// A random index below `bound`.
fn below(bound: usize, work: &mut Workspace<'_>) -> usize {
    (work.buffer.random() as usize).checked_rem(bound).unwrap_or(0)
}

/// Up to `count` distinct random indexes below `length`: the first steps of a Fisher-Yates shuffle that stores only the swapped indexes.
fn distinct(length: usize, count: usize, work: &mut Workspace<'_>) -> Ran<Vec<usize>> {
    // Check the memory, and charge the CPU budget, before anything is drawn.
    work.check_collection(count.min(length) * HELD_ELEMENT_BYTES)?;
    work.pay_each(2 * count.min(length))?;
    if count >= length {
        return Ok((0..length).collect());
    }
    let mut swapped = HashMap::new();
    let draw = |next| {
        let (drawn, displaced) = (next + below(length - next, work), swapped.get(&next).copied().unwrap_or(next));
        swapped.insert(drawn, displaced).unwrap_or(drawn)
    };
    Ok((0..count).map(draw).collect())
}

fn pop(args: Args<'_>, limits: Limits<'_>) -> Result<Request, Refusal> {
    let count = pop_count(args)?;
    edit(args, limits, Adds::Nothing, move |set: &Set, editor, reply| {
        let places = distinct(set.len(), count.unwrap_or(1), editor.work)?;
        let mut taken = places.iter().map(|place| set.name(*place));
        if !places.is_empty() {
            editor.save(&set.without(taken.clone()), "spop")?;
        }
        if count.is_some() {
            reply.set(places.len());
            taken.for_each(|member| reply.bulk(member));
        } else {
            reply.bulk_or_nil(taken.next());
        }
        Ok(check_listed(reply)?)
    })
}

fn random_members(args: Args<'_>, limits: Limits<'_>) -> Result<Request, Refusal> {
    if args.len() > 3 { Err(syntax()) } else { pick::<Set>(args, limits, None) }
}

fn random_fields(args: Args<'_>, limits: Limits<'_>) -> Result<Request, Refusal> {
    let value: Companion<Hash> = |hash, place, work, reply| bounded_bulk(Some(hash.value(place)), work, reply);
    pick(args, limits, args.is(3, "WITHVALUES").then_some(value))
}

fn random_scored(args: Args<'_>, limits: Limits<'_>) -> Result<Request, Refusal> {
    let score: Companion<SortedSet> = |set, rank, work, reply| work.pay_each(1).map(|()| reply.double(set.score(rank)));
    pick(args, limits, args.is(3, "WITHSCORES").then_some(score))
}

/// `SRANDMEMBER`, `HRANDFIELD` and `ZRANDMEMBER`. With a negative count, the same element may come many times. `companion` is given for
/// `WITHVALUES` and `WITHSCORES`.
fn pick<C: Collection>(
    args: Args<'_>,
    limits: Limits<'_>,
    companion: Option<Companion<C>>,
) -> Result<Request, Refusal> {
    if args.len() == 2 {
        return query(args, limits, |from: &C, _, work, reply| {
            bounded_bulk((!from.is_empty()).then(|| from.name(below(from.len(), work))), work, reply)
        });
    }
    let count = signed_count(args.at(2))?;
    if args.len() > 3 + usize::from(companion.is_some()) {
        return Err(syntax());
    }
    if companion.is_some() && count.abs() > i64::MAX / 2 {
        return refuse("value is out of range");
    }
    query(args, limits, move |from: &C, _, work, reply| {
        // For a negative count `places` is empty, and each index is drawn independently below.
        let places = distinct(from.len(), magnitude(count.max(0)), work)?;
        let count = if count < 0 && !from.is_empty() { magnitude(count) } else { places.len() };
        check_reply_bytes(count.saturating_mul(BULK_BYTES_MIN))?;
        if companion.is_some() {
            reply.pairs(count);
        } else {
            reply.array(count);
        }
        (0..count).try_for_each(|turn| {
            let place = places.get(turn).copied().unwrap_or_else(|| below(from.len(), work));
            if companion.is_some() {
                reply.pair();
            }
            bounded_bulk(Some(from.name(place)), work, reply)?;
            companion.map_or(Ok(()), |answer| answer(from, place, work, reply))
        })
    })
}

//! Commands that pick fields or members at random. `query` and `edit_request` (`typed.rs`) run a closure on the key's collection, to read or to
//! change it. In the closure, `workspace` is the command's workspace: its transaction buffer and its CPU budget.

use std::collections::HashMap;

use super::arguments::{abs_as_usize, pop_count, refuse, signed_count};
use super::listing::write_bounded_element;
use super::typed::{ELEMENT_MEMORY_BYTES, QuotaGrowth, RunResult, check_reply_size, edit_request, query};
use crate::api::resp::args::{Args, Limits, Refusal, syntax};
use crate::api::resp::commands::spec::{O_LOG, O_REPLY_LENGTH, ONE_KEY, Spec};
use crate::api::resp::reply::{Reply, check_reply_bytes};
use crate::api::resp::request::Request;
use crate::api::resp::workspace::Workspace;
use crate::collections::{Collection, Hash, Set, SortedSet};

#[rustfmt::skip]
pub(in crate::api::resp::commands) static COMMANDS: &[Spec] = &[
    Spec::new("spop", -2, "write", ONE_KEY, pop)
        .about("set", "1.0.0", O_LOG, "Takes random members"),
    Spec::new("srandmember", -2, "readonly", ONE_KEY, random_members)
        .about("set", "1.0.0", O_REPLY_LENGTH, "Random members"),
    Spec::new("hrandfield", -2, "readonly", ONE_KEY, random_fields)
        .about("hash", "6.2.0", O_REPLY_LENGTH, "Random fields"),
    Spec::new("zrandmember", -2, "readonly", ONE_KEY, random_scored)
        .about("sorted-set", "6.2.0", O_REPLY_LENGTH, "Random members"),
];

/// The size of the smallest element in a reply, the empty string `$0\r\n\r\n`.
const BULK_BYTES_MIN: usize = 6;

/// Writes the value or score that belongs to the name at an index.
type WriteValue<C> = fn(&C, usize, &Workspace<'_>, &mut Reply<'_>) -> RunResult;

/// A random index below `bound`.
fn random_below(bound: usize, workspace: &mut Workspace<'_>) -> usize {
    (workspace.buffer.random() as usize).checked_rem(bound).unwrap_or(0)
}

/// Up to `count` distinct random indexes below `length`: the first steps of a Fisher-Yates shuffle that stores only the swapped indexes.
fn distinct(length: usize, count: usize, workspace: &mut Workspace<'_>) -> RunResult<Vec<usize>> {
    // Check the memory, and charge the CPU budget, before anything is drawn.
    workspace.reserve_element_memory(count.min(length) * ELEMENT_MEMORY_BYTES)?;
    workspace.charge_elements(2 * count.min(length))?;
    if count >= length {
        return Ok((0..length).collect());
    }
    let mut swapped = HashMap::new();
    let draw = |next| {
        let (drawn, displaced) =
            (next + random_below(length - next, workspace), swapped.get(&next).copied().unwrap_or(next));
        swapped.insert(drawn, displaced).unwrap_or(drawn)
    };
    Ok((0..count).map(draw).collect())
}

fn pop(args: Args<'_>, limits: Limits<'_>) -> Result<Request, Refusal> {
    let count = pop_count(args)?;
    edit_request(args, limits, QuotaGrowth::Nothing, move |set: &Set, context, reply| {
        let indexes = distinct(set.len(), count.unwrap_or(1), context.workspace)?;
        let mut taken = indexes.iter().map(|index| set.name(*index));
        if !indexes.is_empty() {
            context.save(&set.without(taken.clone()), "spop")?;
        }
        if count.is_some() {
            reply.set(indexes.len());
            taken.for_each(|member| reply.bulk(member));
        } else {
            reply.bulk_or_nil(taken.next());
        }
        Ok(check_reply_size(reply)?)
    })
}

fn random_members(args: Args<'_>, limits: Limits<'_>) -> Result<Request, Refusal> {
    if args.len() > 3 { Err(syntax()) } else { pick::<Set>(args, limits, None) }
}

fn random_fields(args: Args<'_>, limits: Limits<'_>) -> Result<Request, Refusal> {
    let value: WriteValue<Hash> =
        |hash, index, workspace, reply| write_bounded_element(Some(hash.value(index)), workspace, reply);
    pick(args, limits, args.is(3, "WITHVALUES").then_some(value))
}

fn random_scored(args: Args<'_>, limits: Limits<'_>) -> Result<Request, Refusal> {
    let score: WriteValue<SortedSet> =
        |set, rank, workspace, reply| workspace.charge_elements(1).map(|()| reply.double(set.score(rank)));
    pick(args, limits, args.is(3, "WITHSCORES").then_some(score))
}

/// `SRANDMEMBER`, `HRANDFIELD` and `ZRANDMEMBER`. With a negative count, the same element may come many times. `write_value` is given for
/// `WITHVALUES` and `WITHSCORES`.
fn pick<C: Collection>(
    args: Args<'_>,
    limits: Limits<'_>,
    write_value: Option<WriteValue<C>>,
) -> Result<Request, Refusal> {
    if args.len() == 2 {
        return query(args, limits, |from: &C, _, workspace, reply| {
            write_bounded_element(
                (!from.is_empty()).then(|| from.name(random_below(from.len(), workspace))),
                workspace,
                reply,
            )
        });
    }
    let count = signed_count(args.at(2))?;
    if args.len() > 3 + usize::from(write_value.is_some()) {
        return Err(syntax());
    }
    if write_value.is_some() && count.abs() > i64::MAX / 2 {
        return refuse("value is out of range");
    }
    query(args, limits, move |from: &C, _, workspace, reply| {
        // For a negative count `indexes` is empty, and each index is drawn independently below.
        let indexes = distinct(from.len(), abs_as_usize(count.max(0)), workspace)?;
        let count = if count < 0 && !from.is_empty() { abs_as_usize(count) } else { indexes.len() };
        check_reply_bytes(count.saturating_mul(BULK_BYTES_MIN))?;
        if write_value.is_some() {
            reply.pairs(count);
        } else {
            reply.array(count);
        }
        (0..count).try_for_each(|position| {
            let index = indexes.get(position).copied().unwrap_or_else(|| random_below(from.len(), workspace));
            if write_value.is_some() {
                reply.pair();
            }
            write_bounded_element(Some(from.name(index)), workspace, reply)?;
            write_value.map_or(Ok(()), |answer| answer(from, index, workspace, reply))
        })
    })
}

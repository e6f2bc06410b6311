//! Commands on hashes.
//!
//! Each function parses its arguments (0 is the command's name, 1 the key), and hands a closure to a helper of `typed.rs`:
//!
//! - `read` is for a read whose cost is known beforehand.
//! - `query` is for a read that is charged as it runs.
//! - `edit_request` is for a write. The string given to `save` names the keyspace event.
//!
//! Costs are in *steps*, each about a nanosecond of CPU time.

use super::arguments::refuse;
use super::listing::{IndexSpan, write_bounded_element, write_each};
use super::typed::{ELEMENT_STEPS, QuotaGrowth, ReadCost, edit_request, length, query, read};
use crate::api::admission::budget::{LARGE_ITEM_STEPS, SLICE_STEPS};
use crate::api::resp::args::{Args, Limits, Refusal, integer, wrong_arity};
use crate::api::resp::commands::float::Float;
use crate::api::resp::commands::spec::{O_1, O_LENGTH, O_LOG, O_NAMES, ONE_KEY, Spec};
use crate::api::resp::parse::parse_i64;
use crate::api::resp::reply::Reply;
use crate::api::resp::request::Request;
use crate::collections::{Collection as _, Element, Hash};

/// Each row reads `Spec::new(name, arity, flag, key positions, parser).about(group, first Redis version, complexity, summary)`. The arity
/// counts the command's name, and a negative one is a minimum. A parser takes the arguments `a` and the size limits `l`.
#[rustfmt::skip]
pub(in crate::api::resp::commands) static COMMANDS: &[Spec] = &[
    Spec::new("hget", 3, "readonly", ONE_KEY, get)
        .about("hash", "2.0.0", O_LOG, "The value of a field"),
    Spec::new("hset", -4, "write", ONE_KEY, |a, l| set(a, l, "hset", |added, reply| reply.count(added)))
        .about("hash", "2.0.0", O_LOG, "Sets fields"),
    Spec::new("hmset", -4, "write", ONE_KEY, |a, l| set(a, l, "hmset", |_, reply| reply.ok()))
        .about("hash", "2.0.0", O_LOG, "Sets fields, as HSET does"),
    Spec::new("hsetnx", 4, "write", ONE_KEY, set_if_absent)
        .about("hash", "2.0.0", O_LOG, "Sets a field, unless there is one"),
    Spec::new("hmget", -3, "readonly", ONE_KEY, get_each)
        .about("hash", "2.0.0", O_NAMES, "The values of fields"),
    Spec::new("hgetall", 2, "readonly", ONE_KEY, get_all)
        .about("hash", "2.0.0", O_LENGTH, "All fields with their values"),
    Spec::new("hkeys", 2, "readonly", ONE_KEY, |a, l| list_part(a, l, |field| field.name))
        .about("hash", "2.0.0", O_LENGTH, "All fields"),
    Spec::new("hvals", 2, "readonly", ONE_KEY, |a, l| list_part(a, l, |field| field.value))
        .about("hash", "2.0.0", O_LENGTH, "The values of all fields"),
    Spec::new("hdel", -3, "write", ONE_KEY, delete)
        .about("hash", "2.0.0", O_LOG, "Deletes fields"),
    Spec::new("hlen", 2, "readonly", ONE_KEY, length::<Hash>)
        .about("hash", "2.0.0", O_1, "How many fields there are"),
    Spec::new("hexists", 3, "readonly", ONE_KEY, |a, l| reply_about_field(a, l, |_| 1))
        .about("hash", "2.0.0", O_LOG, "Whether there is such a field"),
    Spec::new("hstrlen", 3, "readonly", ONE_KEY, |a, l| reply_about_field(a, l, <[u8]>::len))
        .about("hash", "3.2.0", O_LOG, "The length of a field's value"),
    Spec::new("hincrby", 4, "write", ONE_KEY, add)
        .about("hash", "2.0.0", O_LOG, "Adds to the integer of a field"),
    Spec::new("hincrbyfloat", 4, "write", ONE_KEY, add_float)
        .about("hash", "2.6.0", O_LOG, "Adds to the number of a field, which may have a fraction")
        .costs(|bytes| LARGE_ITEM_STEPS + FLOAT_PARSE_STEPS_PER_BYTE * bytes),
];

/// Up to this many fields of `HMGET` are checked for duplicates when the command is parsed.
const COMPARED_FIELDS_MAX: usize = 32;

const FLOAT_PARSE_STEPS_PER_BYTE: usize = 128;
/// The cost of adding two small floats, and formatting the sum.
const SMALL_SUM_STEPS: usize = 8 * ELEMENT_STEPS;
/// The same for any other floats, whose sum may have thousands of digits.
const LARGE_SUM_STEPS: usize = 16 * SLICE_STEPS;

fn get(args: Args<'_>, limits: Limits<'_>) -> Result<Request, Refusal> {
    read(args, limits, ReadCost::Elements(1), |hash: &Hash, args, reply| reply.bulk_or_nil(hash.get(args.at(2))))
}

/// `HEXISTS` and `HSTRLEN`: replies with a number computed from the field's value, or 0 if there is no such field.
fn reply_about_field(args: Args<'_>, limits: Limits<'_>, number_of: fn(&[u8]) -> usize) -> Result<Request, Refusal> {
    read(args, limits, ReadCost::Lookup, move |hash: &Hash, args, reply| {
        reply.count(hash.get(args.at(2)).map_or(0, number_of));
    })
}

/// `HMGET`.
fn get_each(args: Args<'_>, limits: Limits<'_>) -> Result<Request, Refusal> {
    let count = args.len() - 2;
    // A field that is named many times can make the reply longer than the whole hash, so its size is checked as it is written.
    if count > COMPARED_FIELDS_MAX || has_duplicate_fields(args) {
        return query(args, limits, move |hash: &Hash, args, workspace, reply| {
            reply.array(count);
            args.from(2).try_for_each(|field| write_bounded_element(hash.get(field), workspace, reply))
        });
    }
    read(args, limits, ReadCost::Elements(count), move |hash: &Hash, args, reply| {
        reply.array(count);
        args.from(2).for_each(|field| reply.bulk_or_nil(hash.get(field)));
    })
}

fn has_duplicate_fields(args: Args<'_>) -> bool {
    (2..args.len()).any(|index| args.from(index + 1).any(|later| later == args.at(index)))
}

fn get_all(args: Args<'_>, limits: Limits<'_>) -> Result<Request, Refusal> {
    read(args, limits, ReadCost::ALL, |hash: &Hash, _, reply| {
        reply.map(hash.len());
        write_each(hash, IndexSpan::all(hash), reply, |field, reply| {
            reply.bulk(field.name);
            reply.bulk(field.value);
        });
    })
}

/// `HKEYS` and `HVALS`: lists one part of each field.
fn list_part(args: Args<'_>, limits: Limits<'_>, part_of: fn(Element<'_>) -> &[u8]) -> Result<Request, Refusal> {
    read(args, limits, ReadCost::ALL, move |hash: &Hash, _, reply| {
        reply.array(hash.len());
        write_each(hash, IndexSpan::all(hash), reply, |field, reply| reply.bulk(part_of(field)));
    })
}

/// `HSET` and `HMSET`. `answer` writes the reply, given the number of new fields.
fn set(args: Args<'_>, limits: Limits<'_>, name: &str, answer: fn(usize, &mut Reply<'_>)) -> Result<Request, Refusal> {
    if !args.len().is_multiple_of(2) {
        return Err(wrong_arity(name));
    }
    edit_request(args, limits, QuotaGrowth::Arguments, move |hash: &Hash, context, reply| {
        let after = hash.with(context.args.pairs_from(2));
        context.save(&after, "hset").map(|()| answer(after.len().abs_diff(hash.len()), reply))
    })
}

fn set_if_absent(args: Args<'_>, limits: Limits<'_>) -> Result<Request, Refusal> {
    edit_request(args, limits, QuotaGrowth::Arguments, |hash: &Hash, context, reply| {
        let after = hash.with([(context.args.at(2), context.args.at(3))]);
        // If the field exists, the length stays the same. Then nothing is saved, and the reply is 0.
        context.save_if_resized_and_reply(hash, &after, "hset", reply)
    })
}

fn delete(args: Args<'_>, limits: Limits<'_>) -> Result<Request, Refusal> {
    edit_request(args, limits, QuotaGrowth::Nothing, |hash: &Hash, context, reply| {
        context.save_if_resized_and_reply(hash, &hash.without(context.args.from(2)), "hdel", reply)
    })
}

fn add(args: Args<'_>, limits: Limits<'_>) -> Result<Request, Refusal> {
    let increment = integer(args.at(3))?;
    edit_request(args, limits, QuotaGrowth::Arguments, move |hash: &Hash, context, reply| {
        let field = context.args.at(2);
        let Some(number) = hash.get(field).map_or(Some(0), parse_i64) else {
            return refuse("hash value is not an integer");
        };
        let Some(sum) = number.checked_add(increment) else { return refuse("increment or decrement would overflow") };
        context
            .save(&hash.with_keeping_expiry([(field, sum.to_string().as_bytes())]), "hincrby")
            .map(|()| reply.integer(sum))
    })
}

fn add_float(args: Args<'_>, limits: Limits<'_>) -> Result<Request, Refusal> {
    let Some(increment) = Float::parse(args.at(3)) else { return refuse("value is not a valid float") };
    // `plus` returns `None` if the sum is not finite.
    if Float::ZERO.plus(increment).is_none() {
        return refuse("value is NaN or Infinity");
    }
    edit_request(args, limits, QuotaGrowth::Arguments, move |hash: &Hash, context, reply| {
        let field = context.args.at(2);
        let before = hash.get(field).unwrap_or(b"0");
        let is_small = increment.is_small() && Float::looks_small(before);
        context.workspace.budget.charge(if is_small { SMALL_SUM_STEPS } else { LARGE_SUM_STEPS })?;
        let Some(number) = Float::parse(before) else { return refuse("hash value is not a float") };
        let Some(sum) = number.plus(increment) else { return refuse("increment would produce NaN or Infinity") };
        let sum = sum.to_string();
        context
            .save(&hash.with_keeping_expiry([(field, sum.as_bytes())]), "hincrbyfloat")
            .map(|()| reply.bulk(sum.as_bytes()))
    })
}

//! Commands on hashes. Each function parses its arguments (0 is the command's name, 1 the key), and hands a closure to a helper of
//! `typed.rs`. `read` is for a read whose cost, its `Effort`, is known beforehand. `query` is for one that is charged as it runs. `edit` is
//! for a write, and `Adds` says what counts against the quota. The name given to `save` is the keyspace event. Costs are in *steps*, each
//! about a nanosecond of CPU time.

use super::arguments::refuse;
use super::listing::{all_of, bounded_bulk, list_each};
use super::typed::{Adds, ELEMENT_STEPS, Effort, edit, length, query, read};
use crate::api::admission::budget::{LARGE_ITEM_STEPS, SLICE_STEPS};
use crate::api::resp::args::{Args, Limits, Refusal, integer, wrong_arity};
use crate::api::resp::commands::float::Float;
use crate::api::resp::commands::spec::{O_1, O_LENGTH, O_LOG, O_NAMES, ONE_KEY, Spec};
use crate::api::resp::parse::parse_i64;
use crate::api::resp::reply::Reply;
use crate::api::resp::request::Request;
use crate::collections::{Collection as _, Element, Hash};

/// `Spec::new` takes the name, the arity (negative: at least that many), the flag, the key positions and the parser.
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
    Spec::new("hkeys", 2, "readonly", ONE_KEY, |a, l| column(a, l, |field| field.name))
        .about("hash", "2.0.0", O_LENGTH, "All fields"),
    Spec::new("hvals", 2, "readonly", ONE_KEY, |a, l| column(a, l, |field| field.value))
        .about("hash", "2.0.0", O_LENGTH, "The values of all fields"),
    Spec::new("hdel", -3, "write", ONE_KEY, delete)
        .about("hash", "2.0.0", O_LOG, "Deletes fields"),
    Spec::new("hlen", 2, "readonly", ONE_KEY, length::<Hash>)
        .about("hash", "2.0.0", O_1, "How many fields there are"),
    Spec::new("hexists", 3, "readonly", ONE_KEY, |a, l| measure(a, l, |_| 1))
        .about("hash", "2.0.0", O_LOG, "Whether there is such a field"),
    Spec::new("hstrlen", 3, "readonly", ONE_KEY, |a, l| measure(a, l, <[u8]>::len))
        .about("hash", "3.2.0", O_LOG, "The length of a field's value"),
    Spec::new("hincrby", 4, "write", ONE_KEY, add)
        .about("hash", "2.0.0", O_LOG, "Adds to the integer of a field"),
    Spec::new("hincrbyfloat", 4, "write", ONE_KEY, add_float)
        .about("hash", "2.6.0", O_LOG, "Adds to the number of a field, which may have a fraction")
        .costs(|bytes| LARGE_ITEM_STEPS + 128 * bytes),
];

/// Up to this many fields of `HMGET` are checked for duplicates when the command is parsed.
const COMPARED_FIELDS_MAX: usize = 32;

fn get(args: Args<'_>, limits: Limits<'_>) -> Result<Request, Refusal> {
    read(args, limits, Effort::Elements(1), |hash: &Hash, args, reply| reply.bulk_or_nil(hash.get(args.at(2))))
}

/// `HEXISTS` and `HSTRLEN`: replies with a number computed from the field's value, or 0 if there is no such field.
fn measure(args: Args<'_>, limits: Limits<'_>, of: fn(&[u8]) -> usize) -> Result<Request, Refusal> {
    read(args, limits, Effort::Lookup, move |hash: &Hash, args, reply| reply.count(hash.get(args.at(2)).map_or(0, of)))
}

/// `HMGET`.
fn get_each(args: Args<'_>, limits: Limits<'_>) -> Result<Request, Refusal> {
    let (count, is_repeated) = (args.len() - 2, |place| args.from(place + 1).any(|field| field == args.at(place)));
    // A field that is named many times can make the reply longer than the whole hash, so its size is checked as it is written.
    if count > COMPARED_FIELDS_MAX || (2..args.len()).any(is_repeated) {
        return query(args, limits, move |hash: &Hash, args, work, reply| {
            reply.array(count);
            args.from(2).try_for_each(|field| bounded_bulk(hash.get(field), work, reply))
        });
    }
    read(args, limits, Effort::Elements(count), move |hash: &Hash, args, reply| {
        reply.array(count);
        args.from(2).for_each(|field| reply.bulk_or_nil(hash.get(field)));
    })
}

fn get_all(args: Args<'_>, limits: Limits<'_>) -> Result<Request, Refusal> {
    read(args, limits, Effort::ALL, |hash: &Hash, _, reply| {
        reply.map(hash.len());
        list_each(hash, all_of(hash), reply, |field, reply| {
            reply.bulk(field.name);
            reply.bulk(field.value);
        });
    })
}

/// `HKEYS` and `HVALS`: lists one part of each field.
fn column(args: Args<'_>, limits: Limits<'_>, of: fn(Element<'_>) -> &[u8]) -> Result<Request, Refusal> {
    read(args, limits, Effort::ALL, move |hash: &Hash, _, reply| {
        reply.array(hash.len());
        list_each(hash, all_of(hash), reply, |field, reply| reply.bulk(of(field)));
    })
}

/// `HSET` and `HMSET`. `answer` writes the reply, given the number of new fields.
fn set(args: Args<'_>, limits: Limits<'_>, name: &str, answer: fn(usize, &mut Reply<'_>)) -> Result<Request, Refusal> {
    if !args.len().is_multiple_of(2) {
        return Err(wrong_arity(name));
    }
    edit(args, limits, Adds::Arguments, move |hash: &Hash, editor, reply| {
        let after = hash.with(editor.args.from(2).zip(editor.args.from(3)).step_by(2));
        editor.save(&after, "hset").map(|()| answer(after.len().abs_diff(hash.len()), reply))
    })
}

fn set_if_absent(args: Args<'_>, limits: Limits<'_>) -> Result<Request, Refusal> {
    edit(args, limits, Adds::Arguments, |hash: &Hash, editor, reply| {
        editor.save_counted(hash, &hash.with([(editor.args.at(2), editor.args.at(3))]), "hset", reply)
    })
}

fn delete(args: Args<'_>, limits: Limits<'_>) -> Result<Request, Refusal> {
    edit(args, limits, Adds::Nothing, |hash: &Hash, editor, reply| {
        editor.save_counted(hash, &hash.without(editor.args.from(2)), "hdel", reply)
    })
}

fn add(args: Args<'_>, limits: Limits<'_>) -> Result<Request, Refusal> {
    let more = integer(args.at(3))?;
    edit(args, limits, Adds::Arguments, move |hash: &Hash, editor, reply| {
        let field = editor.args.at(2);
        let Some(number) = hash.get(field).map_or(Some(0), parse_i64) else {
            return refuse("hash value is not an integer");
        };
        let Some(sum) = number.checked_add(more) else { return refuse("increment or decrement would overflow") };
        editor.save(&hash.with([(field, sum.to_string().as_bytes())]), "hincrby").map(|()| reply.integer(sum))
    })
}

fn add_float(args: Args<'_>, limits: Limits<'_>) -> Result<Request, Refusal> {
    let Some(more) = Float::parse(args.at(3)) else { return refuse("value is not a valid float") };
    // `plus` returns `None` if the sum is not finite.
    if Float::ZERO.plus(more).is_none() {
        return refuse("value is NaN or Infinity");
    }
    edit(args, limits, Adds::Arguments, move |hash: &Hash, editor, reply| {
        let field = editor.args.at(2);
        let before = hash.get(field).unwrap_or(b"0");
        // A sum of small numbers is cheap. Any other may have thousands of digits.
        let is_modest = more.is_modest() && Float::looks_modest(before);
        editor.work.budget.pay(if is_modest { 8 * ELEMENT_STEPS } else { 16 * SLICE_STEPS })?;
        let Some(number) = Float::parse(before) else { return refuse("hash value is not a float") };
        let Some(sum) = number.plus(more) else { return refuse("increment would produce NaN or Infinity") };
        let sum = sum.to_string();
        editor.save(&hash.with([(field, sum.as_bytes())]), "hincrbyfloat").map(|()| reply.bulk(sum.as_bytes()))
    })
}

//! Commands on values as numbers. Pure.
//!
//! An integer increment is a `Change::Add`, which is evaluated within a round. `INCRBYFLOAT` is a read-modify-write command (`edit`).
//! CPU costs are in *steps* of about a nanosecond (`admission/budget.rs`).

use bytes::Bytes;

use super::float::Float;
use super::spec::{O_1, ONE_KEY, Spec};
use crate::api::admission::budget::{ITEM_STEPS, LARGE_ITEM_STEPS, SLICE_STEPS};
use crate::api::resp::args::{Args, Limits, Refusal, integer};
use crate::api::resp::parse::parse_i64;
use crate::api::resp::request::Request;
use crate::api::resp::views::OutcomeReply;
use crate::api::resp::workspace::Workspace;
use crate::store::update::{Change, Update};
use crate::types::{Key, Value};

/// Each entry has the name, the number of arguments including the name, the flag, the positions of the keys, and the parser. `about` adds
/// the group, the Redis version that introduced the command, its complexity and a summary.
#[rustfmt::skip]
pub(super) static COMMANDS: &[Spec] = &[
    Spec::new("incr", 2, "write", ONE_KEY, |a, l| add(a, l, 1))
        .about("string", "1.0.0", O_1, "Adds one to the integer of a key"),
    Spec::new("decr", 2, "write", ONE_KEY, |a, l| add(a, l, -1))
        .about("string", "1.0.0", O_1, "Takes one from the integer of a key"),
    Spec::new("incrby", 3, "write", ONE_KEY, |a, l| add(a, l, integer(a.at(2))?))
        .about("string", "1.0.0", O_1, "Adds to the integer of a key"),
    Spec::new("decrby", 3, "write", ONE_KEY, decrby)
        .about("string", "1.0.0", O_1, "Takes from the integer of a key"),
    Spec::new("incrbyfloat", 3, "write", ONE_KEY, add_float)
        .about("string", "2.6.0", O_1, "Adds to the number of a key, which may have a fraction")
        // Parsing even a short number takes thousands of digits if its exponent is large.
        .costs(|bytes| LARGE_ITEM_STEPS + 128 * bytes),
];

/// The bytes that a floating-point increment is assumed to add to the stored value.
const FLOAT_BYTES: usize = 40;

/// Replies with the key's value after the update, as an integer.
const INTEGER_AFTER: &OutcomeReply =
    &OutcomeReply::of(|outcome, reply| match outcome.after.as_ref().and_then(|row| parse_i64(row.value.as_bytes())) {
        Some(number) => reply.integer(number),
        None => reply.error("ERR the replicas answered with something that is not an integer"),
    });

fn add(args: Args<'_>, limits: Limits<'_>, by: i64) -> Result<Request, Refusal> {
    Ok(Request::write(limits.key(args.at(1))?, Update::always(Change::Add(by)), INTEGER_AFTER))
}

fn decrby(args: Args<'_>, limits: Limits<'_>) -> Result<Request, Refusal> {
    let by = integer(args.at(2))?.checked_neg().ok_or_else(|| Refusal::new("ERR decrement would overflow"))?;
    add(args, limits, by)
}

fn add_float(args: Args<'_>, limits: Limits<'_>) -> Result<Request, Refusal> {
    let increment = Float::parse(args.at(2)).ok_or_else(not_a_float)?;
    Ok(Request::edit(limits.key(args.at(1))?, FLOAT_BYTES, move |key, workspace, reply| {
        if reply.wrong_type_if_collection(workspace.buffer.get(key).as_ref()) {
            return Ok(());
        }
        // A sum of small numbers is cheap. Any other may have thousands of digits.
        let is_small = increment.is_small() && Float::looks_small(workspace.buffer.peek(key));
        workspace.budget.charge(if is_small { 8 * ITEM_STEPS } else { 16 * SLICE_STEPS })?;
        match float_sum(key, increment, workspace) {
            Ok(sum) => {
                reply.bulk(&sum);
                workspace.buffer.put_keeping_expiry(key, Value::from(sum));
            }
            Err(refusal) => reply.refusal(&refusal),
        }
        Ok(())
    }))
}

fn float_sum(key: &Key, increment: Float, workspace: &mut Workspace<'_>) -> Result<Bytes, Refusal> {
    let number = workspace.buffer.get(key).map_or(Some(Float::ZERO), |value| Float::parse(value.as_bytes()));
    let sum = number.ok_or_else(not_a_float)?.plus(increment);
    let sum = sum.ok_or_else(|| Refusal::new("ERR increment would produce NaN or Infinity"))?.to_string();
    workspace.check_length(sum.len())?;
    Ok(sum.into())
}

fn not_a_float() -> Refusal {
    Refusal::new("ERR value is not a valid float")
}

//! Commands that write several keys at one moment.

use super::args::{Args, Limits, Refusal, check_database, syntax, wrong_arity};
use super::bits::{Combination, Operator};
use super::request::{Move, Request};
use crate::types::{Key, Value};

/// `BITOP`
pub(super) fn combine(args: Args<'_>, limits: Limits<'_>) -> Result<Request, Refusal> {
    let operator = match &*args.at(1).to_ascii_lowercase() {
        b"and" => Operator::And,
        b"or" => Operator::Or,
        b"xor" => Operator::Xor,
        b"not" if args.len() != 4 => {
            return Err(Refusal::new("ERR BITOP NOT must be called with a single source key."));
        }
        b"not" => Operator::Not,
        _ => return Err(syntax()),
    };
    let from = args.from(3).map(|key| limits.key(key)).collect::<Result<_, _>>()?;
    Ok(Request::Combine(Combination { operator, to: limits.key(args.at(2))?, from }))
}

/// The keys and values of `MSET` and `MSETNX`.
pub(super) fn pairs(command: &str, args: Args<'_>, limits: Limits<'_>) -> Result<Vec<(Key, Value)>, Refusal> {
    if args.len().is_multiple_of(2) {
        return Err(wrong_arity(command));
    }
    let pair = |place| Ok((limits.key(args.at(place))?, limits.value(args.at(place + 1))?));
    (1..args.len()).step_by(2).map(pair).collect()
}

/// `RENAME`, `RENAMENX`
pub(super) fn rename(args: Args<'_>, limits: Limits<'_>, replaces: bool) -> Result<Request, Refusal> {
    Ok(Request::Rename(Move { from: limits.key(args.at(1))?, to: limits.key(args.at(2))?, replaces }))
}

/// `COPY`
pub(super) fn copy(args: Args<'_>, limits: Limits<'_>) -> Result<Request, Refusal> {
    let (mut replaces, mut place) = (false, 3);
    while place < args.len() {
        if args.is(place, "REPLACE") {
            replaces = true;
        } else if args.is(place, "DB") && place + 1 < args.len() {
            place += 1;
            check_database(args.at(place))?;
        } else {
            return Err(syntax());
        }
        place += 1;
    }
    let (from, to) = (limits.key(args.at(1))?, limits.key(args.at(2))?);
    if from == to {
        return Err(Refusal::new("ERR source and destination objects are the same"));
    }
    Ok(Request::Copy(Move { from, to, replaces }))
}

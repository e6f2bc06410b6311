//! `SET` and `GETEX`, whose options come in any order.

use super::args::{Args, Limits, Refusal, syntax};
use super::expiry;
use super::faulty::{Faulty, Unless};
use super::request::{Answer, ReadAs, Request};
use crate::store::update::{Change, Condition, Update};

/// Where the option stands that says how long a value lives. It may be repeated, and then the last one counts.
#[derive(Default)]
struct Life(Option<usize>);

impl Life {
    /// Takes the option at `place`, which is a time or the `word` for none, and tells how many arguments that were.
    fn take(&mut self, args: Args<'_>, place: usize, word: &str) -> Result<usize, Refusal> {
        let is_time = ["EX", "PX", "EXAT", "PXAT"].iter().any(|name| args.is(place, name)) && place + 1 < args.len();
        let is_alone = self.0.replace(place).is_none_or(|before| args.at(before).eq_ignore_ascii_case(args.at(place)));
        if is_alone && (is_time || args.is(place, word)) { Ok(1 + usize::from(is_time)) } else { Err(syntax()) }
    }
}

/// `SET`
pub(super) fn set(args: Args<'_>, limits: Limits<'_>) -> Result<Request, Refusal> {
    let key = limits.key(args.at(1))?;
    let value = limits.value(args.at(2))?;
    let (mut condition, mut answer, mut life) = (Condition::Always, Answer::OkOrNil, Life::default());
    let mut place = 3;
    while place < args.len() {
        place += if let Some((asked, taken)) = condition_at(args, place, limits)? {
            // The same again is no other condition.
            if condition != Condition::Always && condition != asked {
                return Err(syntax());
            }
            condition = asked;
            taken
        } else if args.is(place, "GET") {
            answer = Answer::Before;
            1
        } else {
            life.take(args, place, "KEEPTTL")?
        };
    }
    let change = match life.0 {
        None => Change::Put(value),
        Some(place) if args.is(place, "KEEPTTL") => Change::PutKeepingExpiry(value),
        Some(place) => Change::Put(value.expiring(expiry::option("set", args, place, limits)?)),
    };
    Ok(Request::Write(key, Update { condition, change }, answer))
}

/// The condition at `place`, if there is one, and how many arguments it has.
fn condition_at(args: Args<'_>, place: usize, limits: Limits<'_>) -> Result<Option<(Condition, usize)>, Refusal> {
    let has_value = place + 1 < args.len();
    Ok(if args.is(place, "NX") {
        Some((Condition::Absent, 1))
    } else if args.is(place, "XX") {
        Some((Condition::Present, 1))
    } else if args.is(place, "IFEQ") && has_value {
        Some((Condition::ValueIs(limits.value(args.at(place + 1))?), 2))
    } else if args.is(place, "IFNE") && has_value {
        Some((Condition::ValueIsNot(limits.value(args.at(place + 1))?), 2))
    } else {
        None
    })
}

/// `GETEX`
pub(super) fn get(args: Args<'_>, limits: Limits<'_>) -> Result<Request, Refusal> {
    let key = limits.key(args.at(1))?;
    let (mut life, mut place) = (Life::default(), 2);
    while place < args.len() {
        place += life.take(args, place, "PERSIST")?;
    }
    Ok(match life.0.map(|place| expiry::option("getex", args, place, limits)) {
        None => Request::Read(key, ReadAs::Value),
        Some(Ok(to)) => Request::Write(key, Update::always(Change::Expire(to)), Answer::Before),
        Some(Err(refusal)) => Request::Faulty(key, Faulty { refusal, unless: Unless::Absent(None) }),
    })
}

//! The arguments of the commands on fields that expire: `FIELDS count field …` and the options around it, with Redis' error messages. Pure.

use std::ops::Range;

use super::arguments::refuse;
use crate::api::resp::args::{Args, Refusal, excerpt, integer, wrong_arity};
use crate::api::resp::commands::expiry::{OPTIONS, TtlOrigin, Unit, invalid};
use crate::api::resp::parse::parse_i64;
use crate::clock::ClockOffset;
use crate::collections::FIELD_EXPIRY_MILLIS_MAX;
use crate::types::Expiry;

/// The moment at which a command runs, in milliseconds of the cluster's time, which the times of fields are in too.
#[derive(Clone, Copy)]
pub(super) struct FieldClock {
    pub(super) now: i64,
    /// The Unix epoch.
    epoch: i64,
}

impl FieldClock {
    pub(super) fn new(time: i64, clock_offset: ClockOffset) -> Self {
        Self { now: Expiry(time).millis(), epoch: Expiry(clock_offset.time_at(0)).millis() }
    }

    pub(super) fn at(self, origin: TtlOrigin) -> i64 {
        if origin == TtlOrigin::Now { self.now } else { self.epoch }
    }

    /// The time that this argument of `command` names.
    pub(super) fn parse(self, command: &str, word: &[u8], unit: Unit, origin: TtlOrigin) -> Result<i64, Refusal> {
        let count = integer(word)?;
        if count < 0 {
            return refuse("invalid expire time, must be >= 0");
        }
        let millis = if unit == Unit::Seconds { count.saturating_mul(1_000) } else { count };
        let time = millis.saturating_add(self.at(origin));
        if time.saturating_sub(self.epoch) > FIELD_EXPIRY_MILLIS_MAX { Err(invalid(command)) } else { Ok(time) }
    }
}

/// The indexes of the arguments that are fields, or fields and their values.
pub(super) type FieldRange = Range<usize>;

pub(super) fn fields_in<'a>(
    args: Args<'a>,
    range: &FieldRange,
) -> impl ExactSizeIterator<Item = &'a [u8]> + Clone + use<'a> {
    range.clone().map(move |index| args.at(index))
}

/// `T` is the integer type as which Redis reads it.
fn positive_count<T: TryFrom<i64>>(word: &[u8], otherwise: &str) -> Result<usize, Refusal> {
    let count =
        parse_i64(word).filter(|count| T::try_from(*count).is_ok()).and_then(|count| usize::try_from(count).ok());
    count.filter(|count| *count > 0).map_or_else(|| refuse(otherwise), Ok)
}

/// `key FIELDS count field …`, for the commands without options.
pub(super) fn only_fields(args: Args<'_>) -> Result<FieldRange, Refusal> {
    if !args.is(2, "FIELDS") {
        return refuse("Mandatory argument FIELDS is missing or not at the right position");
    }
    if positive_count::<i64>(args.at(3), "Number of fields must be a positive integer")? != args.len() - 4 {
        return refuse("The `numfields` parameter must match the number of arguments");
    }
    Ok(4..args.len())
}

/// How a command words its errors about `FIELDS`, and how many arguments it has for each field.
struct FieldsSyntax<'a> {
    width: usize,
    /// With fewer arguments after `FIELDS` than this, the error is `too_few`.
    arguments_min: usize,
    too_few: Refusal,
    bad_count: &'a str,
}

/// Goes through the arguments from `index` on, and returns the fields among them. `option` gets the index of any other argument, and
/// returns how many it has taken: none if it is no option.
fn fields_among_options(
    args: Args<'_>,
    mut index: usize,
    syntax: FieldsSyntax<'_>,
    mut option: impl FnMut(usize) -> Result<usize, Refusal>,
) -> Result<FieldRange, Refusal> {
    let mut fields = None;
    while index < args.len() {
        if !args.is(index, "FIELDS") {
            index += match option(index)? {
                0 => return refuse(&format!("unknown argument: {}", excerpt(args.at(index)))),
                taken => taken,
            };
            continue;
        }
        if fields.is_some() {
            return refuse("FIELDS keyword specified multiple times");
        }
        if index + syntax.arguments_min >= args.len() {
            return Err(syntax.too_few);
        }
        let (start, count) = (index + 2, positive_count::<i32>(args.at(index + 1), syntax.bad_count)?);
        index = start.saturating_add(count.saturating_mul(syntax.width));
        if index > args.len() {
            return refuse("wrong number of arguments");
        }
        fields = Some(start..index);
    }
    fields.map_or_else(|| refuse("missing FIELDS argument"), Ok)
}

/// Whether a field's present time allows the new one. `None` counts as infinitely late.
pub(super) type TimeCondition = fn(Option<i64>, i64) -> bool;

/// What follows the time of `HEXPIRE` and its relatives.
pub(super) fn condition_and_fields(args: Args<'_>) -> Result<(TimeCondition, FieldRange), Refusal> {
    const CONDITIONS: [(&str, TimeCondition); 4] = [
        ("NX", |old, _| old.is_none()),
        ("XX", |old, _| old.is_some()),
        ("GT", |old, new| old.is_some_and(|old| new > old)),
        ("LT", |old, new| old.is_none_or(|old| new < old)),
    ];
    let too_few = Refusal::new("ERR FIELDS requires at least numfields and one field argument");
    let syntax = FieldsSyntax {
        width: 1,
        arguments_min: 2,
        too_few,
        bad_count: "Parameter `numFields` should be greater than 0",
    };
    let mut given = CONDITIONS.map(|_| None);
    let fields = fields_among_options(args, 3, syntax, |index| {
        let found = CONDITIONS.iter().zip(&mut given).find(|((name, _), _)| args.is(index, name));
        Ok(found.map(|((_, condition), given)| *given = Some(*condition)).into_iter().count())
    })?;
    let mut given = given.into_iter().flatten();
    match (given.next(), given.next()) {
        (_, Some(_)) => refuse("Multiple condition flags specified"),
        (condition, None) => Ok((condition.unwrap_or(|_, _| true), fields)),
    }
}

/// What `HGETEX` and `HSETEX` do to the times of their fields.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum NewTime {
    Keep,
    Persist,
    At(i64),
}

pub(super) struct AccessOptions {
    pub(super) time: NewTime,
    /// `FXX` or `FNX`: whether all fields have to exist, or none may.
    pub(super) must_exist: Option<bool>,
    /// `XX` or `NX`, as Valkey has them: whether the key has to exist, or must not.
    pub(super) key_must_exist: Option<bool>,
    pub(super) fields: FieldRange,
}

impl AccessOptions {
    pub(super) fn of_hgetex(args: Args<'_>, clock: FieldClock) -> Result<Self, Refusal> {
        Self::parse("hgetex", args, clock, NewTime::Keep)
    }

    pub(super) fn of_hsetex(args: Args<'_>, clock: FieldClock) -> Result<Self, Refusal> {
        Self::parse("hsetex", args, clock, NewTime::Persist)
    }

    /// Each of the two commands has a word for what the other does by `default`.
    fn parse(command: &str, args: Args<'_>, clock: FieldClock, default: NewTime) -> Result<Self, Refusal> {
        let sets_values = default == NewTime::Persist;
        let (word, other) = if sets_values { ("KEEPTTL", NewTime::Keep) } else { ("PERSIST", NewTime::Persist) };
        let syntax = FieldsSyntax {
            width: 1 + usize::from(sets_values),
            arguments_min: 1,
            too_few: wrong_arity(command),
            bad_count: "invalid number of fields",
        };
        let (mut time, mut must_exist, mut key_must_exist) = (None, None, None);
        let fields = fields_among_options(args, 2, syntax, |index| {
            if sets_values && (args.is(index, "FXX") || args.is(index, "FNX")) {
                let is_second = must_exist.replace(args.is(index, "FXX")).is_some();
                return if is_second { refuse("Only one of FXX or FNX arguments can be specified") } else { Ok(1) };
            }
            if sets_values && (args.is(index, "XX") || args.is(index, "NX")) {
                let given = args.is(index, "XX");
                return if key_must_exist.replace(given) == Some(!given) { refuse("syntax error") } else { Ok(1) };
            }
            let timed = OPTIONS.iter().find(|(name, ..)| args.is(index, name));
            match timed {
                None if !args.is(index, word) => return Ok(0),
                _ if time.is_some() => {
                    return refuse(&format!("Only one of EX, PX, EXAT, PXAT or {word} arguments can be specified"));
                }
                None => time = Some(other),
                Some(_) if index + 1 == args.len() => return refuse("missing expire time"),
                Some((_, unit, origin)) => {
                    time = Some(NewTime::At(clock.parse(command, args.at(index + 1), *unit, *origin)?));
                }
            }
            Ok(1 + usize::from(timed.is_some()))
        })?;
        Ok(Self { time: time.unwrap_or(default), must_exist, key_must_exist, fields })
    }
}

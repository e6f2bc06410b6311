//! `INCREX`: an increment that keeps within bounds and sets when the key expires, as rate limiters want it. Pure.

use std::fmt::Display;

use super::expiry::{self, OPTIONS};
use super::float::Float;
use super::spec::{O_1, ONE_KEY, Spec};
use crate::api::admission::budget::{ITEM_STEPS, LARGE_ITEM_STEPS, SLICE_STEPS};
use crate::api::resp::args::{Args, Limits, Refusal, syntax};
use crate::api::resp::parse::parse_i64;
use crate::api::resp::reply::{LineReply, Reply};
use crate::api::resp::request::Request;
use crate::store::update::{Change, Condition, ExpiryIs, Update};
use crate::types::Value;

#[rustfmt::skip]
pub(super) static COMMANDS: &[Spec] = &[
    Spec::new("increx", -2, "write", ONE_KEY, increx)
        .about("string", "8.8.0", O_1, "Adds to the number of a key within bounds, and sets when it expires")
        .costs(|bytes| LARGE_ITEM_STEPS + 128 * bytes),
];

/// The bytes that the command is assumed to add to the stored value.
const NUMBER_BYTES: usize = 40;

/// What `BYINT` or `BYFLOAT` counts in.
trait Number: Copy + PartialOrd + Display + Send + Sync + 'static {
    const ZERO: Self;
    /// Redis' words for a text that is no such number, and for a change that is none.
    const INVALID: &str;
    const OVERFLOW: &str;

    /// The lowest and the highest finite one.
    fn extremes() -> (Self, Self);
    fn parse(text: &[u8]) -> Option<Self>;
    fn checked_add(self, other: Self) -> Option<Self>;
    fn checked_sub(self, other: Self) -> Option<Self>;
    /// Whether it is quick to format.
    fn is_small(self) -> bool;
    fn write(self, reply: &mut Reply<'_>);

    /// The number in `word`, which an error calls `what`.
    fn read(what: &str, word: &[u8]) -> Result<Self, Refusal> {
        Self::parse(word).ok_or_else(|| Refusal::new(format!("ERR {what} is not {}", Self::INVALID)))
    }

    fn finite(self, what: &str) -> Result<Self, Refusal> {
        self.checked_add(Self::ZERO).ok_or_else(|| Refusal::new(format!("ERR {what} cannot be Infinity")))
    }
}

impl Number for i64 {
    const ZERO: Self = 0;
    const INVALID: &str = "an integer or out of range";
    const OVERFLOW: &str = "ERR applied increment would overflow";

    fn extremes() -> (Self, Self) {
        (Self::MIN, Self::MAX)
    }

    fn parse(text: &[u8]) -> Option<Self> {
        parse_i64(text)
    }

    fn checked_add(self, other: Self) -> Option<Self> {
        Self::checked_add(self, other)
    }

    fn checked_sub(self, other: Self) -> Option<Self> {
        Self::checked_sub(self, other)
    }

    fn is_small(self) -> bool {
        true
    }

    fn write(self, reply: &mut Reply<'_>) {
        reply.integer(self);
    }
}

impl Number for Float {
    const ZERO: Self = Self::ZERO;
    const INVALID: &str = "a valid float";
    const OVERFLOW: &str = "ERR applied increment would be Infinity";

    fn extremes() -> (Self, Self) {
        (-Self::largest(), Self::largest())
    }

    fn parse(text: &[u8]) -> Option<Self> {
        Self::parse(text)
    }

    fn checked_add(self, other: Self) -> Option<Self> {
        self.plus(other)
    }

    fn checked_sub(self, other: Self) -> Option<Self> {
        self.plus(-other)
    }

    fn is_small(self) -> bool {
        Self::is_small(self)
    }

    fn write(self, reply: &mut Reply<'_>) {
        reply.line_of(LineReply::Double, self.to_string().as_bytes());
    }
}

/// The options, of which each may be given once. Those with an operand are kept as their indexes, until it is known what the command counts in.
#[derive(Default)]
struct CounterOptions {
    by_float: Option<Float>,
    by_integer: Option<i64>,
    lower_bound: Option<usize>,
    upper_bound: Option<usize>,
    time: Option<usize>,
    saturates: bool,
    persists: bool,
    /// `ENX`
    keeps_existing_time: bool,
}

impl CounterOptions {
    fn parse(args: Args<'_>) -> Result<Self, Refusal> {
        let (mut options, mut index) = (Self::default(), 2);
        while index < args.len() {
            index += options.take(args, index)?;
        }
        Ok(options)
    }

    /// Takes the option at `index`, and returns how many arguments it has.
    fn take(&mut self, args: Args<'_>, index: usize) -> Result<usize, Refusal> {
        let (is, operand) = (|name| args.is(index, name), args.from(index + 1).next());
        let lacks_increment = self.by_float.is_none() && self.by_integer.is_none();
        let lacks_expiry = self.time.is_none() && !self.persists;
        let flag = match operand {
            _ if is("SATURATE") => &mut self.saturates,
            _ if is("ENX") && !self.persists => &mut self.keeps_existing_time,
            _ if is("PERSIST") && lacks_expiry && !self.keeps_existing_time => &mut self.persists,
            None => return Err(syntax()),
            Some(operand) => {
                if is("BYINT") && lacks_increment {
                    self.by_integer = Some(i64::read("Increment", operand)?);
                } else if is("BYFLOAT") && lacks_increment {
                    self.by_float = Some(Float::read("Increment", operand)?.finite("BYFLOAT increment")?);
                } else if is("LBOUND") && self.lower_bound.is_none() {
                    self.lower_bound = Some(index);
                } else if is("UBOUND") && self.upper_bound.is_none() {
                    self.upper_bound = Some(index);
                } else if OPTIONS.iter().any(|(name, ..)| is(name)) && lacks_expiry {
                    self.time = Some(index);
                } else {
                    return Err(syntax());
                }
                return Ok(2);
            }
        };
        if std::mem::replace(flag, true) { Err(syntax()) } else { Ok(1) }
    }

    /// What follows a successful increment, if anything.
    fn expiry_update(&self, args: Args<'_>, limits: Limits<'_>) -> Result<Option<Update>, Refusal> {
        let update = |is, to| Some(Update { condition: is, change: Change::Expire(to) });
        match self.time.map_or(Ok(None), |index| expiry::option("increx", args, index, limits))? {
            None if self.keeps_existing_time => Err(Refusal::new("ERR ENX flag requires an expiration")),
            None if self.persists => Ok(update(Condition::Expires(ExpiryIs::Ever), None)),
            None => Ok(None),
            time if self.keeps_existing_time => Ok(update(Condition::Expires(ExpiryIs::Never), time)),
            time => Ok(update(Condition::Present, time)),
        }
    }
}

struct Increment<N> {
    by: N,
    lower_bound: N,
    upper_bound: N,
    saturates: bool,
}

impl<N: Number> Increment<N> {
    fn new(by: N, options: &CounterOptions, args: Args<'_>) -> Result<Self, Refusal> {
        let bound = |what, at: Option<usize>, default| at.map_or(Ok(default), |at| N::read(what, args.at(at + 1)));
        let (lowest, highest) = N::extremes();
        let lower_bound = bound("LBOUND", options.lower_bound, lowest)?;
        let upper_bound = bound("UBOUND", options.upper_bound, highest)?;
        if lower_bound > upper_bound {
            return Err(Refusal::new("ERR LBOUND can't be greater than UBOUND"));
        }
        Ok(Self { by, lower_bound, upper_bound, saturates: options.saturates })
    }

    /// The number before, and the number after with the difference. That is `None` if the sum is out of bounds and is not to be saturated.
    fn apply(&self, value: Option<&Value>) -> Result<(N, Option<(N, N)>), Refusal> {
        let before = value.map_or(Ok(N::ZERO), |value| N::read("value", value.as_bytes()))?.finite("value")?;
        let after = match before.checked_add(self.by) {
            Some(sum) if (self.lower_bound..=self.upper_bound).contains(&sum) => sum,
            _ if !self.saturates => return Ok((before, None)),
            sum if sum.map_or(self.by < N::ZERO, |sum| sum < self.lower_bound) => self.lower_bound,
            _ => self.upper_bound,
        };
        let difference = after.checked_sub(before).ok_or_else(|| Refusal::new(N::OVERFLOW))?;
        Ok((before, Some((after, difference))))
    }
}

fn increx(args: Args<'_>, limits: Limits<'_>) -> Result<Request, Refusal> {
    let options = CounterOptions::parse(args)?;
    match options.by_float {
        Some(by) => request(by, &options, args, limits),
        None => request(options.by_integer.unwrap_or(1), &options, args, limits),
    }
}

fn request<N: Number>(by: N, options: &CounterOptions, args: Args<'_>, limits: Limits<'_>) -> Result<Request, Refusal> {
    let (increment, expiry_update) = (Increment::new(by, options, args)?, options.expiry_update(args, limits)?);
    Ok(Request::edit(limits.key(args.at(1))?, NUMBER_BYTES, move |key, workspace, reply| {
        let value = workspace.buffer.get(key);
        if reply.wrong_type_if_collection(value.as_ref()) {
            return Ok(());
        }
        // Any other than a small number may have thousands of digits, to parse or to format.
        let steps = |is_small| if is_small { 8 * ITEM_STEPS } else { 16 * SLICE_STEPS };
        workspace.budget.charge(steps(Float::looks_small(workspace.buffer.peek(key))))?;
        let (before, change) = match increment.apply(value.as_ref()) {
            Ok(applied) => applied,
            Err(refusal) => {
                reply.refusal(&refusal);
                return Ok(());
            }
        };
        let (after, difference) = change.unwrap_or((before, N::ZERO));
        workspace.budget.charge(3 * steps(after.is_small() && difference.is_small()))?;
        if change.is_some() {
            let text = after.to_string();
            workspace.check_length(text.len())?;
            workspace.buffer.put_keeping_expiry(key, Value::from(text.into_bytes()));
            if let Some(update) = &expiry_update {
                workspace.buffer.update(key, update, false);
            }
        }
        reply.array(2);
        after.write(reply);
        difference.write(reply);
        Ok(())
    }))
}

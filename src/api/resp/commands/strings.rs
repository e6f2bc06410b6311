//! Commands on values as strings of bytes. Pure.
//!
//! Each function parses a command into a `Request`:
//!
//! - `costly_read` and `read` answer from one value.
//! - `write` is one `Update`, with an `OutcomeReply` that turns its outcome into the reply.
//! - `edit` and `atomic` run a closure on the transaction buffer, for one key and for several.

use super::conditional::StringComparison;
use super::expiry::{self, TtlOrigin, Unit};
use super::span::Span;
use super::spec::{ALL_KEYS, NO_KEY, O_1, O_KEYS, O_LENGTH, ONE_KEY, Spec};
use crate::api::admission::budget::{ITEM_STEPS, copy_steps};
use crate::api::resp::args::{Args, Limits, Refusal, copy, integer, syntax, wrong_arity};
use crate::api::resp::operation::{MultiKeyOp, MultiReadReply};
use crate::api::resp::reply::Reply;
use crate::api::resp::request::Request;
use crate::api::resp::views::{OutcomeReply, ReplyNeeds, WholeValue};
use crate::store::update::{Change, Condition, Update};
use crate::types::{Key, Value};

/// Each row reads `Spec::new(name, arity, flag, key positions, parser).about(group, first Redis version, complexity, summary)`. The arity
/// counts the command's name, and a negative one is a minimum. A parser takes the arguments `a` and the size limits `l`.
/// `costs` replaces the default estimate of the CPU work of parsing.
#[rustfmt::skip]
pub(super) static COMMANDS: &[Spec] = &[
    Spec::new("get", 2, "readonly", ONE_KEY, |a, l| Ok(Request::costly_read(l.key(a.at(1))?, WholeValue)))
        .about("string", "1.0.0", O_1, "The value of a key")
        .costs(|bytes| ITEM_STEPS + copy_steps(bytes)),
    Spec::new("set", -3, "write", ONE_KEY, set)
        .about("string", "1.0.0", O_1, "Sets the value of a key")
        .costs(|bytes| ITEM_STEPS + copy_steps(bytes)),
    Spec::new("setnx", 3, "write", ONE_KEY, |a, l| put(a, l, Condition::Absent, OutcomeReply::ONE_IF_WRITTEN))
        .about("string", "1.0.0", O_1, "Sets the value of a key, unless it has one"),
    Spec::new("getset", 3, "write", ONE_KEY, |a, l| put(a, l, Condition::Always, OutcomeReply::BEFORE))
        .about("string", "1.0.0", O_1, "Sets the value of a key, and returns the one before"),
    Spec::new("setex", 4, "write", ONE_KEY, |a, l| set_expiring("setex", a, l, Unit::Seconds))
        .about("string", "2.0.0", O_1, "Sets a value that expires, in seconds"),
    Spec::new("psetex", 4, "write", ONE_KEY, |a, l| set_expiring("psetex", a, l, Unit::Millis))
        .about("string", "2.6.0", O_1, "Sets a value that expires, in milliseconds"),
    Spec::new("getex", -2, "write", ONE_KEY, get_expiring)
        .creates_no_key()
        .about("string", "6.2.0", O_1, "The value of a key, and sets when it expires"),
    Spec::new("getdel", 2, "write", ONE_KEY, get_and_delete)
        .creates_no_key()
        .about("string", "6.2.0", O_1, "Deletes a key, and returns its value"),
    Spec::new("strlen", 2, "readonly", ONE_KEY, length)
        .about("string", "2.2.0", O_1, "The length of a value"),
    Spec::new("append", 3, "write", ONE_KEY, append)
        .about("string", "2.0.0", O_1, "Appends to the value of a key"),
    Spec::new("getrange", 4, "readonly", ONE_KEY, get_range)
        .about("string", "2.4.0", O_LENGTH, "Part of the value of a key"),
    Spec::new("substr", 4, "readonly", ONE_KEY, get_range)
        .about("string", "1.0.0", O_LENGTH, "Part of the value of a key, the same as GETRANGE"),
    Spec::new("setrange", 4, "write", ONE_KEY, set_range)
        .about("string", "2.2.0", O_LENGTH, "Replaces part of the value of a key"),
    Spec::new("mget", -2, "readonly", ALL_KEYS, |a, l| Ok(MultiKeyOp::ReadEach(l.keys(a.from(1))?, MultiReadReply::Values).into()))
        .about("string", "1.0.0", O_KEYS, "The values of keys"),
    Spec::new("mset", -3, "write", (1, -1, 2), |a, l| Ok(MultiKeyOp::PutEach(pairs("mset", a, l)?).into()))
        .about("string", "1.0.1", O_KEYS, "Sets the values of keys, atomically if they fit into one transaction"),
    Spec::new("msetnx", -3, "write", (1, -1, 2), set_all_if_absent)
        .about("string", "1.0.1", O_KEYS, "Sets the values of keys atomically, if none of them has one"),
    Spec::new("msetex", -4, "write", NO_KEY, set_all_expiring)
        .counts_pairs(1)
        .about("string", "8.4.0", O_KEYS, "Sets the values of keys atomically, with one expiry"),
];

/// Redis' limit on the length of a string. A string within this limit but too long for this node is refused when it is created.
pub(super) const STRING_BYTES_MAX: usize = 512 * 1024 * 1024;

/// The option of `SET`, `MSETEX` or `GETEX` that decides the value's expiry.
#[derive(Default)]
struct ExpiryOption {
    /// Its index among the arguments. The same option may be repeated, and then the last one counts.
    index: Option<usize>,
}

impl ExpiryOption {
    /// Parses the option at `index`. It has to be a time with its operand, or `keyword`: the command's one expiry option that has no
    /// operand. Returns the number of arguments consumed.
    fn parse(&mut self, args: Args<'_>, index: usize, keyword: &str) -> Result<usize, Refusal> {
        let is_time = ["EX", "PX", "EXAT", "PXAT"].iter().any(|name| args.is(index, name)) && index + 1 < args.len();
        let conflicts = self.index.is_some_and(|earlier| !args.at(earlier).eq_ignore_ascii_case(args.at(index)));
        if conflicts || !(is_time || args.is(index, keyword)) {
            return Err(syntax());
        }
        self.index = Some(index);
        Ok(if is_time { 2 } else { 1 })
    }

    /// What puts a value with this option of `SET` or `MSETEX`.
    fn putter(
        &self,
        command: &str,
        args: Args<'_>,
        limits: Limits<'_>,
    ) -> Result<impl Fn(Value) -> Change + use<>, Refusal> {
        let keeps_expiry = self.index.is_some_and(|index| args.is(index, "KEEPTTL"));
        let expires = self.index.map_or(Ok(None), |index| expiry::option(command, args, index, limits))?;
        Ok(
            move |value: Value| {
                if keeps_expiry { Change::PutKeepingExpiry(value) } else { Change::Put(value.expiring(expires)) }
            },
        )
    }
}

/// `SET`. The options come in any order.
fn set(args: Args<'_>, limits: Limits<'_>) -> Result<Request, Refusal> {
    let key = limits.key(args.at(1))?;
    let value = limits.value(args.at(2))?;
    let (mut condition, mut answer, mut expiry_option) =
        (Condition::Always, OutcomeReply::OK_OR_NIL, ExpiryOption::default());
    let (mut digest_comparison, mut index) = (None, 3);
    while index < args.len() {
        index += if let Some((given, arg_count)) = condition_at(args, index, limits)? {
            // Repeating the same condition is allowed.
            if condition != Condition::Always && condition != given {
                return Err(syntax());
            }
            condition = given;
            arg_count
        } else if let Some(given) = StringComparison::of_digest_at(args, index) {
            if digest_comparison.as_ref().is_some_and(|earlier| *earlier != given) {
                return Err(syntax());
            }
            digest_comparison = Some(given);
            2
        } else if args.is(index, "GET") {
            answer = OutcomeReply::BEFORE;
            1
        } else {
            expiry_option.parse(args, index, "KEEPTTL")?
        };
    }
    // `IFEQ` and `IFNE` compare strings, so their reply is an error for a collection. With `GET` that is so already.
    if matches!(condition, Condition::ValueIs(_) | Condition::ValueIsNot(_)) && answer.needs != ReplyNeeds::ValueBefore
    {
        answer = OutcomeReply::OK_IF_COMPARED;
    }
    if digest_comparison.is_some() && condition != Condition::Always {
        return Err(syntax());
    }
    let change = expiry_option.putter("set", args, limits)?(value);
    Ok(match digest_comparison {
        Some(comparison) => comparison.set(key, change, answer.needs == ReplyNeeds::ValueBefore),
        None => Request::write(key, Update { condition, change }, answer),
    })
}

/// The condition at `index`, if there is one, and how many arguments it has.
fn condition_at(args: Args<'_>, index: usize, limits: Limits<'_>) -> Result<Option<(Condition, usize)>, Refusal> {
    let has_value = index + 1 < args.len();
    Ok(if args.is(index, "NX") {
        Some((Condition::Absent, 1))
    } else if args.is(index, "XX") {
        Some((Condition::Present, 1))
    } else if args.is(index, "IFEQ") && has_value {
        Some((Condition::ValueIs(limits.value(args.at(index + 1))?), 2))
    } else if args.is(index, "IFNE") && has_value {
        Some((Condition::ValueIsNot(limits.value(args.at(index + 1))?), 2))
    } else {
        None
    })
}

/// `GETEX`. An invalid time is an error only if the key has a value, and otherwise the reply is nil.
fn get_expiring(args: Args<'_>, limits: Limits<'_>) -> Result<Request, Refusal> {
    let key = limits.key(args.at(1))?;
    let (mut expiry_option, mut index) = (ExpiryOption::default(), 2);
    while index < args.len() {
        index += expiry_option.parse(args, index, "PERSIST")?;
    }
    Ok(match expiry_option.index.map(|index| expiry::option("getex", args, index, limits)) {
        None => Request::costly_read(key, WholeValue),
        Some(Ok(expires)) => Request::write(key, Update::always(Change::Expire(expires)), OutcomeReply::BEFORE),
        Some(Err(refusal)) => Request::error_if_key_exists(key, refusal, None),
    })
}

/// `SETEX` and `PSETEX`.
fn set_expiring(command: &str, args: Args<'_>, limits: Limits<'_>, unit: Unit) -> Result<Request, Refusal> {
    let expires = expiry::positive_expiry(command, integer(args.at(2))?, unit, TtlOrigin::Now, limits)?;
    let value = limits.value(args.at(3))?.expiring(Some(expires));
    Ok(Request::write(limits.key(args.at(1))?, Update::put(value), OutcomeReply::OK_OR_NIL))
}

/// `SETNX` and `GETSET`.
fn put(
    args: Args<'_>,
    limits: Limits<'_>,
    condition: Condition,
    answer: &'static OutcomeReply,
) -> Result<Request, Refusal> {
    let key = limits.key(args.at(1))?;
    Ok(Request::write(key, Update { condition, change: Change::Put(limits.value(args.at(2))?) }, answer))
}

fn get_and_delete(args: Args<'_>, limits: Limits<'_>) -> Result<Request, Refusal> {
    Ok(Request::write(limits.key(args.at(1))?, Update::del(), OutcomeReply::BEFORE))
}

fn length(args: Args<'_>, limits: Limits<'_>) -> Result<Request, Refusal> {
    Ok(Request::read(limits.key(args.at(1))?, answer_length))
}

fn answer_length(value: Option<&Value>, reply: &mut Reply<'_>) {
    if !reply.wrong_type_if_collection(value) {
        reply.count(value.map_or(0, |value| value.as_bytes().len()));
    }
}

fn append(args: Args<'_>, limits: Limits<'_>) -> Result<Request, Refusal> {
    const LENGTH_AFTER: &OutcomeReply = &OutcomeReply::of(|outcome, reply| {
        reply.count(outcome.after.as_ref().map_or(0, |row| row.value.as_bytes().len()));
    });
    let key = limits.key(args.at(1))?;
    Ok(Request::write(key, Update::always(Change::Append(limits.value(args.at(2))?)), LENGTH_AFTER))
}

/// `GETRANGE`, and `SUBSTR`, its older name
fn get_range(args: Args<'_>, limits: Limits<'_>) -> Result<Request, Refusal> {
    let span = Span { first: integer(args.at(2))?, last: integer(args.at(3))? };
    Ok(Request::read(limits.key(args.at(1))?, move |value, reply| {
        if reply.wrong_type_if_collection(value) {
            return;
        }
        let bytes = value.map(Value::as_bytes).unwrap_or_default();
        reply.bulk(span.resolve(bytes.len()).and_then(|span| bytes.get(span)).unwrap_or_default());
    }))
}

fn set_range(args: Args<'_>, limits: Limits<'_>) -> Result<Request, Refusal> {
    let offset = usize::try_from(integer(args.at(2))?).map_err(|_| Refusal::new("ERR offset is out of range"))?;
    let bytes = copy(args.at(3));
    if !bytes.is_empty() && offset.saturating_add(bytes.len()) > STRING_BYTES_MAX {
        return Err(Refusal::new("ERR string exceeds maximum allowed size (proto-max-bulk-len)"));
    }
    // `end` is also the growth that counts against the quota.
    let end = if bytes.is_empty() { 0 } else { offset + bytes.len() };
    Ok(Request::edit(limits.key(args.at(1))?, end, move |key, workspace, reply| {
        if bytes.is_empty() {
            answer_length(workspace.buffer.get(key).as_ref(), reply);
            return Ok(());
        }
        workspace.pad_and_modify(key, end, reply, |value, reply| {
            if let Some(part) = value.get_mut(offset..end) {
                part.copy_from_slice(&bytes);
            }
            reply.count(value.len());
        })
    }))
}

/// The keys and values of `MSET` and `MSETNX`.
fn pairs(command: &str, args: Args<'_>, limits: Limits<'_>) -> Result<Vec<(Key, Value)>, Refusal> {
    if args.len().is_multiple_of(2) {
        return Err(wrong_arity(command));
    }
    let pair = |index| Ok((limits.key(args.at(index))?, limits.value(args.at(index + 1))?));
    (1..args.len()).step_by(2).map(pair).collect()
}

fn set_all_if_absent(args: Args<'_>, limits: Limits<'_>) -> Result<Request, Refusal> {
    let pairs = pairs("msetnx", args, limits)?;
    Ok(Request::atomic(pairs.iter().map(|(key, _)| key.clone()).collect(), move |workspace, reply| {
        // Every key is read, because the reply depends on each.
        let are_all_absent = pairs.iter().filter(|(key, _)| workspace.buffer.get(key).is_some()).count() == 0;
        if are_all_absent {
            pairs.iter().for_each(|(key, value)| workspace.buffer.put(key, Some(value.clone())));
        }
        reply.count(usize::from(are_all_absent));
        Ok(())
    }))
}

/// `MSETEX count key value... [NX | XX] [expiry]`
fn set_all_expiring(args: Args<'_>, limits: Limits<'_>) -> Result<Request, Refusal> {
    let count = integer(args.at(1)).ok().and_then(|count| usize::try_from(i32::try_from(count).ok()?).ok());
    let count = count.filter(|count| *count > 0).ok_or_else(|| Refusal::new("ERR invalid numkeys value"))?;
    if count > (args.len() - 2) / 2 {
        return Err(Refusal::new("ERR wrong number of key-value pairs"));
    }
    let (mut must_exist, mut expiry_option, mut index) = (None, ExpiryOption::default(), 2 + 2 * count);
    while index < args.len() {
        let is_xx = args.is(index, "XX");
        index += if (is_xx || args.is(index, "NX")) && must_exist != Some(!is_xx) {
            must_exist = Some(is_xx);
            1
        } else {
            expiry_option.parse(args, index, "KEEPTTL")?
        };
    }
    let put = expiry_option.putter("msetex", args, limits)?;
    let update = |(key, value)| Ok((limits.key(key)?, Update::always(put(limits.value(value)?))));
    let updates: Vec<_> = args.pairs_from(2).take(count).map(update).collect::<Result<_, Refusal>>()?;
    Ok(Request::atomic(updates.iter().map(|(key, _)| key.clone()).collect(), move |workspace, reply| {
        let buffer = &mut *workspace.buffer;
        let holds =
            must_exist.is_none_or(|must_exist| updates.iter().all(|(key, _)| buffer.get(key).is_some() == must_exist));
        if holds {
            for (key, update) in &updates {
                buffer.update(key, update, false);
            }
        }
        reply.count(usize::from(holds));
        Ok(())
    }))
}

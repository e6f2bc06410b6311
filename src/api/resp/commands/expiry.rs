//! Commands that set or report when values expire, with Redis' own limits and error messages. Pure.

use super::spec::{O_1, ONE_KEY, Spec};
use crate::api::execution::locks::plain_expiry;
use crate::api::resp::args::{Args, Limits, OptionReader, Refusal, excerpt, integer, syntax};
use crate::api::resp::request::Request;
use crate::api::resp::views::OutcomeReply;
use crate::store::field_expiry::key_expiry;
use crate::store::update::{Change, Condition, ExpiryIs, Update, Verdict};
use crate::types::Expiry;

/// Each entry has the name, the arity (negative for "at least"), a flag, the key positions and the parser. The parser gets the arguments,
/// and the `Limits`, which also supply the current time.
#[rustfmt::skip]
pub(super) static COMMANDS: &[Spec] = &[
    Spec::new("expire", -3, "write", ONE_KEY, |a, l| expire("expire", a, l, Unit::Seconds, TtlOrigin::Now))
        .creates_no_key()
        .about("generic", "1.0.0", O_1, "Has a value expire, in seconds"),
    Spec::new("pexpire", -3, "write", ONE_KEY, |a, l| expire("pexpire", a, l, Unit::Millis, TtlOrigin::Now))
        .creates_no_key()
        .about("generic", "2.6.0", O_1, "Has a value expire, in milliseconds"),
    Spec::new("expireat", -3, "write", ONE_KEY, |a, l| expire("expireat", a, l, Unit::Seconds, TtlOrigin::Epoch))
        .creates_no_key()
        .about("generic", "1.2.0", O_1, "Has a value expire at a Unix time in seconds"),
    Spec::new("pexpireat", -3, "write", ONE_KEY, |a, l| expire("pexpireat", a, l, Unit::Millis, TtlOrigin::Epoch))
        .creates_no_key()
        .about("generic", "2.6.0", O_1, "Has a value expire at a Unix time in milliseconds"),
    Spec::new("persist", 2, "write", ONE_KEY, persist)
        .creates_no_key()
        .about("generic", "2.2.0", O_1, "Has a value never expire"),
    Spec::new("ttl", 2, "readonly", ONE_KEY, |a, l| ttl(a, l, Unit::Seconds, TtlOrigin::Now))
        .about("generic", "1.0.0", O_1, "How long a value has left, in seconds"),
    Spec::new("pttl", 2, "readonly", ONE_KEY, |a, l| ttl(a, l, Unit::Millis, TtlOrigin::Now))
        .about("generic", "2.6.0", O_1, "How long a value has left, in milliseconds"),
    Spec::new("expiretime", 2, "readonly", ONE_KEY, |a, l| ttl(a, l, Unit::Seconds, TtlOrigin::Epoch))
        .about("generic", "7.0.0", O_1, "When a value expires, as a Unix time in seconds"),
    Spec::new("pexpiretime", 2, "readonly", ONE_KEY, |a, l| ttl(a, l, Unit::Millis, TtlOrigin::Epoch))
        .about("generic", "7.0.0", O_1, "When a value expires, as a Unix time in milliseconds"),
];

/// The time unit of a command.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Unit {
    Seconds,
    Millis,
}

/// What a time counts from: the present, or the Unix epoch.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum TtlOrigin {
    Now,
    Epoch,
}

/// Replies 1 if there was a value and the condition held, whether or not anything had to be written.
const ONE_IF_MET: &OutcomeReply = &OutcomeReply::of(|outcome, reply| {
    reply.count(usize::from(outcome.verdict != Verdict::ConditionFailed && outcome.before.is_some()));
});

/// The options of `SET` and `GETEX` that give an expiry.
pub(super) const OPTIONS: [(&str, Unit, TtlOrigin); 4] = [
    ("EX", Unit::Seconds, TtlOrigin::Now),
    ("PX", Unit::Millis, TtlOrigin::Now),
    ("EXAT", Unit::Seconds, TtlOrigin::Epoch),
    ("PXAT", Unit::Millis, TtlOrigin::Epoch),
];

/// Parses the expiry option of `command` at index `index`. `None` if there is no such option with an argument.
pub(super) fn option(
    command: &str,
    args: Args<'_>,
    index: usize,
    limits: Limits<'_>,
) -> Result<Option<Expiry>, Refusal> {
    let Some((_, unit, since)) = OPTIONS.iter().find(|(name, ..)| args.is(index, name)) else { return Ok(None) };
    if index + 1 >= args.len() {
        return Err(syntax());
    }
    positive_expiry(command, integer(args.at(index + 1))?, *unit, *since, limits).map(Some)
}

/// Like `expiry`, for the commands that refuse a time of zero or less.
pub(super) fn positive_expiry(
    command: &str,
    count: i64,
    unit: Unit,
    since: TtlOrigin,
    limits: Limits<'_>,
) -> Result<Expiry, Refusal> {
    if count <= 0 { Err(invalid(command)) } else { expiry(command, count, unit, since, limits) }
}

/// Converts `count` units into an expiry, in nanoseconds of the cluster's time. Redis counts in milliseconds, so a time that overflows in
/// that unit is refused. A Unix time is shifted by the clock offset: the difference between the cluster's time and the date.
pub(super) fn expiry(
    command: &str,
    count: i64,
    unit: Unit,
    since: TtlOrigin,
    limits: Limits<'_>,
) -> Result<Expiry, Refusal> {
    let millis = if unit == Unit::Seconds { count.checked_mul(1_000) } else { Some(count) };
    let millis = millis.ok_or_else(|| invalid(command))?;
    if since == TtlOrigin::Epoch {
        return Ok(plain_expiry(limits.clock_offset().time_at(Expiry::at_millis(millis).0)));
    }
    limits.check_ttl_allowed()?;
    let now = limits.time();
    Expiry(now).millis().checked_add(millis).ok_or_else(|| invalid(command))?;
    Ok(plain_expiry(millis.saturating_mul(1_000_000).saturating_add(now)))
}

pub(super) fn invalid(command: &str) -> Refusal {
    Refusal::new(format!("ERR invalid expire time in '{command}' command"))
}

fn persist(args: Args<'_>, limits: Limits<'_>) -> Result<Request, Refusal> {
    let update = Update { condition: Condition::Expires(ExpiryIs::Ever), change: Change::Expire(None) };
    Ok(Request::write(limits.key(args.at(1))?, update, ONE_IF_MET))
}

fn expire(command: &str, args: Args<'_>, limits: Limits<'_>, unit: Unit, since: TtlOrigin) -> Result<Request, Refusal> {
    let key = limits.key(args.at(1))?;
    let mut options = OptionReader::new(args, 3);
    let [nx, xx, gt, lt] = options.flags(["NX", "XX", "GT", "LT"]);
    if options.remaining() > 0 {
        return Err(Refusal::new(format!("ERR Unsupported option {}", excerpt(options.next_arg()))));
    }
    if nx && (xx || gt || lt) {
        return Err(Refusal::new("ERR NX and XX, GT or LT options at the same time are not compatible"));
    }
    if gt && lt {
        return Err(Refusal::new("ERR GT and LT options at the same time are not compatible"));
    }
    let expires = expiry(command, integer(args.at(2))?, unit, since, limits)?;
    // The condition is on the value's current expiry, so `GT` (the new one is later) becomes `Before`. No expiry counts as infinitely late.
    let condition = match (nx, xx, gt, lt) {
        (true, ..) => Condition::Expires(ExpiryIs::Never),
        (_, _, true, _) => Condition::Expires(ExpiryIs::Before(expires)),
        (_, true, _, true) => Condition::Expires(ExpiryIs::After(expires)),
        (_, _, _, true) => Condition::Expires(ExpiryIs::AfterOrNever(expires)),
        (_, true, ..) => Condition::Expires(ExpiryIs::Ever),
        _ => Condition::Present,
    };
    Ok(Request::write(key, Update { condition, change: Change::Expire(Some(expires)) }, ONE_IF_MET))
}

/// `TTL` and its relatives. The reply is -2 if the key has no value, and -1 if the value never expires.
fn ttl(args: Args<'_>, limits: Limits<'_>, unit: Unit, since: TtlOrigin) -> Result<Request, Refusal> {
    // The moment that the reply counts from, in the cluster's time: now, or the Unix epoch.
    let since = if since == TtlOrigin::Now { limits.time() } else { limits.clock_offset().time_at(0) };
    Ok(Request::read(limits.key(args.at(1))?, move |value, reply| {
        let Some(value) = value else { return reply.integer(-2) };
        let Some(expires) = key_expiry(value) else { return reply.integer(-1) };
        let millis = Expiry(expires.0.saturating_sub(since)).millis().max(0);
        reply.integer(match unit {
            Unit::Millis => millis,
            Unit::Seconds => millis.saturating_add(500) / 1_000,
        });
    }))
}

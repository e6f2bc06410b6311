//! Commands about when values expire, with Redis' own bounds and words.

use super::args::{Args, Limits, Refusal, integer, syntax};
use super::request::{Answer, Asked, ReadAs, Request, Since, Unit};
use crate::store::update::{Change, Condition, ExpiryIs, Update};
use crate::types::Expiry;

/// The options of `SET` and `GETEX` that tell when to expire.
const OPTIONS: [(&str, Unit, Since); 4] = [
    ("EX", Unit::Seconds, Since::Now),
    ("PX", Unit::Millis, Since::Now),
    ("EXAT", Unit::Seconds, Since::Epoch),
    ("PXAT", Unit::Millis, Since::Epoch),
];

/// When the option at `place` has the value of `command` expire; none where there is no such option with an argument.
pub(super) fn option(
    command: &str,
    args: Args<'_>,
    place: usize,
    limits: Limits<'_>,
) -> Result<Option<Expiry>, Refusal> {
    let Some((_, unit, since)) = OPTIONS.iter().find(|(name, ..)| args.is(place, name)) else { return Ok(None) };
    if place + 1 >= args.len() {
        return Err(syntax());
    }
    positive(command, integer(args.at(place + 1))?, *unit, *since, limits).map(Some)
}

fn positive(command: &str, count: i64, unit: Unit, since: Since, limits: Limits<'_>) -> Result<Expiry, Refusal> {
    if count <= 0 { Err(invalid(command)) } else { expiry(command, count, unit, since, limits) }
}

/// Redis counts in milliseconds, and refuses what those cannot hold.
pub(super) fn expiry(
    command: &str,
    count: i64,
    unit: Unit,
    since: Since,
    limits: Limits<'_>,
) -> Result<Expiry, Refusal> {
    let millis = if unit == Unit::Seconds { count.checked_mul(1_000) } else { Some(count) };
    let millis = millis.ok_or_else(|| invalid(command))?;
    if since == Since::Epoch {
        return Ok(Expiry(limits.lead().time_at(Expiry::at_millis(millis).0)));
    }
    let now = limits.time();
    Expiry(now).millis().checked_add(millis).ok_or_else(|| invalid(command))?;
    Ok(Expiry(millis.saturating_mul(1_000_000).saturating_add(now)))
}

fn invalid(command: &str) -> Refusal {
    Refusal::new(format!("ERR invalid expire time in '{command}' command"))
}

/// `SETEX`, `PSETEX`
pub(super) fn set(command: &str, args: Args<'_>, limits: Limits<'_>, unit: Unit) -> Result<Request, Refusal> {
    let expires = positive(command, integer(args.at(2))?, unit, Since::Now, limits)?;
    let value = limits.value(args.at(3))?.expiring(Some(expires));
    Ok(Request::Write(limits.key(args.at(1))?, Update::put(value), Answer::OkOrNil))
}

/// `PERSIST`
pub(super) fn persist(args: Args<'_>, limits: Limits<'_>) -> Result<Request, Refusal> {
    let update = Update { condition: Condition::Expires(ExpiryIs::Ever), change: Change::Expire(None) };
    Ok(Request::Write(limits.key(args.at(1))?, update, Answer::OneIfMet))
}

/// `EXPIRE`, `PEXPIRE`, `EXPIREAT`, `PEXPIREAT`
pub(super) fn expire(
    command: &str,
    args: Args<'_>,
    limits: Limits<'_>,
    unit: Unit,
    since: Since,
) -> Result<Request, Refusal> {
    let key = limits.key(args.at(1))?;
    let (mut nx, mut xx, mut gt, mut lt) = (false, false, false, false);
    for place in 3..args.len() {
        let options = [("NX", &mut nx), ("XX", &mut xx), ("GT", &mut gt), ("LT", &mut lt)];
        let Some((_, given)) = options.into_iter().find(|(name, _)| args.is(place, name)) else {
            return Err(Refusal::new(format!("ERR Unsupported option {}", super::args::shown(args.at(place)))));
        };
        *given = true;
    }
    if nx && (xx || gt || lt) {
        return Err(Refusal::new("ERR NX and XX, GT or LT options at the same time are not compatible"));
    }
    if gt && lt {
        return Err(Refusal::new("ERR GT and LT options at the same time are not compatible"));
    }
    let expires = expiry(command, integer(args.at(2))?, unit, since, limits)?;
    let condition = match (nx, xx, gt, lt) {
        (true, ..) => Condition::Expires(ExpiryIs::Never),
        (_, _, true, _) => Condition::Expires(ExpiryIs::Before(expires)),
        (_, true, _, true) => Condition::Expires(ExpiryIs::After(expires)),
        (_, _, _, true) => Condition::Expires(ExpiryIs::AfterOrNever(expires)),
        (_, true, ..) => Condition::Expires(ExpiryIs::Ever),
        _ => Condition::Present,
    };
    Ok(Request::Write(key, Update { condition, change: Change::Expire(Some(expires)) }, Answer::OneIfMet))
}

/// `TTL`, `PTTL`, `EXPIRETIME`, `PEXPIRETIME`
pub(super) fn ask(args: Args<'_>, limits: Limits<'_>, unit: Unit, since: Since) -> Result<Request, Refusal> {
    let since = if since == Since::Now { limits.time() } else { limits.lead().time_at(0) };
    Ok(Request::Read(limits.key(args.at(1))?, ReadAs::Expiry(Asked { unit, since })))
}

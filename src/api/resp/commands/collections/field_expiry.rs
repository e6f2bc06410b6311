//! Commands on the times at which the fields of a hash expire, and those that get or set fields on the way.
//!
//! A time to live counts from when its command runs. Most of these commands check the key's type before their arguments, as in Redis.

use std::collections::BTreeMap;

use super::field_options::{
    AccessOptions, FieldClock, FieldRange, NewTime, condition_and_fields, fields_in, only_fields,
};
use super::listing::write_bounded_element;
use super::typed::{CommandContext, QuotaGrowth, ReadCost, RunResult, edit_request, read};
use crate::api::resp::args::{Args, Limits, Refusal};
use crate::api::resp::commands::expiry::{TtlOrigin, Unit};
use crate::api::resp::commands::spec::{O_NAMES, ONE_KEY, Spec};
use crate::api::resp::reply::Reply;
use crate::api::resp::request::Request;
use crate::collections::{Collection as _, Hash};

#[rustfmt::skip]
pub(in crate::api::resp::commands) static COMMANDS: &[Spec] = &[
    Spec::new("hexpire", -6, "write", ONE_KEY, |a, l| expire("hexpire", a, l, Unit::Seconds, TtlOrigin::Now))
        .creates_no_key()
        .about("hash", "7.4.0", O_NAMES, "Has fields expire, in seconds"),
    Spec::new("hpexpire", -6, "write", ONE_KEY, |a, l| expire("hpexpire", a, l, Unit::Millis, TtlOrigin::Now))
        .creates_no_key()
        .about("hash", "7.4.0", O_NAMES, "Has fields expire, in milliseconds"),
    Spec::new("hexpireat", -6, "write", ONE_KEY, |a, l| expire("hexpireat", a, l, Unit::Seconds, TtlOrigin::Epoch))
        .creates_no_key()
        .about("hash", "7.4.0", O_NAMES, "Has fields expire at a Unix time in seconds"),
    Spec::new("hpexpireat", -6, "write", ONE_KEY, |a, l| expire("hpexpireat", a, l, Unit::Millis, TtlOrigin::Epoch))
        .creates_no_key()
        .about("hash", "7.4.0", O_NAMES, "Has fields expire at a Unix time in milliseconds"),
    Spec::new("hpersist", -5, "write", ONE_KEY, persist)
        .creates_no_key()
        .about("hash", "7.4.0", O_NAMES, "Has fields never expire"),
    Spec::new("httl", -5, "readonly", ONE_KEY, |a, l| ttl(a, l, Unit::Seconds, TtlOrigin::Now))
        .about("hash", "7.4.0", O_NAMES, "How long fields have left, in seconds"),
    Spec::new("hpttl", -5, "readonly", ONE_KEY, |a, l| ttl(a, l, Unit::Millis, TtlOrigin::Now))
        .about("hash", "7.4.0", O_NAMES, "How long fields have left, in milliseconds"),
    Spec::new("hexpiretime", -5, "readonly", ONE_KEY, |a, l| ttl(a, l, Unit::Seconds, TtlOrigin::Epoch))
        .about("hash", "7.4.0", O_NAMES, "When fields expire, as a Unix time in seconds"),
    Spec::new("hpexpiretime", -5, "readonly", ONE_KEY, |a, l| ttl(a, l, Unit::Millis, TtlOrigin::Epoch))
        .about("hash", "7.4.0", O_NAMES, "When fields expire, as a Unix time in milliseconds"),
    Spec::new("hgetex", -5, "write", ONE_KEY, get_and_expire)
        .creates_no_key()
        .about("hash", "8.0.0", O_NAMES, "The values of fields, and sets when they expire"),
    Spec::new("hgetdel", -5, "write", ONE_KEY, get_and_delete)
        .creates_no_key()
        .about("hash", "8.0.0", O_NAMES, "The values of fields, and deletes them"),
    Spec::new("hsetex", -6, "write", ONE_KEY, set_and_expire)
        .about("hash", "8.0.0", O_NAMES, "Sets fields, and when they expire"),
];

// What these commands reply for one field.
const NO_FIELD: i64 = -2;
const NO_TIME: i64 = -1;
const NOT_MET: i64 = 0;
const CHANGED: i64 = 1;
const DELETED: i64 = 2;

/// A time at which a field is deleted by any clock.
const LONG_AGO: i64 = i64::MIN;

/// The new times that one command gives the fields of a hash. A field may be named twice, and then finds its own change.
struct TimeChanges<'a> {
    hash: &'a Hash,
    now: i64,
    times: BTreeMap<&'a [u8], Option<i64>>,
}

impl<'a> TimeChanges<'a> {
    fn new(hash: &'a Hash, clock: FieldClock) -> Self {
        Self { hash, now: clock.now, times: BTreeMap::new() }
    }

    /// Whether a field with this new time is deleted.
    fn is_past(&self, time: Option<i64>) -> bool {
        time.is_some_and(|time| time <= self.now)
    }

    /// The field's value and time. `None` if there is no such field.
    fn get(&self, field: &[u8]) -> Option<(&'a [u8], Option<i64>)> {
        let value = self.hash.get(field)?;
        match self.times.get(field) {
            Some(time) => (!self.is_past(*time)).then_some((value, *time)),
            None => Some((value, self.hash.expiry(field))),
        }
    }

    /// Returns the field's value, and changes its time.
    fn get_and_change(&mut self, field: &'a [u8], new: NewTime) -> Option<&'a [u8]> {
        let (value, old) = self.get(field)?;
        match new {
            NewTime::At(time) => _ = self.times.insert(field, Some(time)),
            NewTime::Persist if old.is_some() => _ = self.times.insert(field, None),
            NewTime::Persist | NewTime::Keep => {}
        }
        Some(value)
    }

    /// The changed hash, and the keyspace event of the change. `None` if nothing has changed. One command does the same to all its fields.
    fn applied(&self) -> Option<(Hash, &'static str)> {
        let time = *self.times.values().next()?;
        if self.is_past(time) {
            return Some((self.hash.without(self.times.keys().copied()), "hdel"));
        }
        let after = self.hash.with_expiries(self.times.iter().map(|(field, time)| (*field, *time)));
        Some((after, if time.is_some() { "hexpire" } else { "hpersist" }))
    }

    fn save(&self, context: &mut CommandContext<'_, '_>) -> RunResult {
        self.applied().map_or(Ok(()), |(after, event)| context.save(&after, event))
    }
}

fn clock_of(context: &CommandContext<'_, '_>) -> FieldClock {
    FieldClock::new(context.workspace.buffer.time(), context.workspace.buffer.clock_offset())
}

fn write_integers(integers: impl ExactSizeIterator<Item = i64>, reply: &mut Reply<'_>) {
    reply.array(integers.len());
    integers.for_each(|integer| reply.integer(integer));
}

fn expire(
    command: &'static str,
    args: Args<'_>,
    limits: Limits<'_>,
    unit: Unit,
    origin: TtlOrigin,
) -> Result<Request, Refusal> {
    if origin != TtlOrigin::Epoch {
        limits.check_ttl_allowed()?;
    }
    edit_request(args, limits, QuotaGrowth::Nothing, move |hash: &Hash, context, reply| {
        let (args, clock) = (context.args, clock_of(context));
        let time = clock.parse(command, args.at(2), unit, origin)?;
        let (condition, fields) = condition_and_fields(args)?;
        let mut changes = TimeChanges::new(hash, clock);
        let expire_one = |field| match changes.get(field) {
            None => NO_FIELD,
            Some((_, old)) if !condition(old, time) => NOT_MET,
            Some(_) => {
                changes.times.insert(field, Some(time));
                if changes.is_past(Some(time)) { DELETED } else { CHANGED }
            }
        };
        let results: Vec<_> = fields_in(args, &fields).map(expire_one).collect();
        changes.save(context).map(|()| write_integers(results.into_iter(), reply))
    })
}

fn persist(args: Args<'_>, limits: Limits<'_>) -> Result<Request, Refusal> {
    edit_request(args, limits, QuotaGrowth::Nothing, |hash: &Hash, context, reply| {
        let (args, mut changes) = (context.args, TimeChanges::new(hash, clock_of(context)));
        let persist_one = |field| match changes.get(field) {
            None => NO_FIELD,
            Some((_, None)) => NO_TIME,
            Some(_) => {
                changes.times.insert(field, None);
                CHANGED
            }
        };
        let results: Vec<_> = fields_in(args, &only_fields(args)?).map(persist_one).collect();
        changes.save(context).map(|()| write_integers(results.into_iter(), reply))
    })
}

/// `HTTL` and its relatives. Seconds are rounded up, unlike those of `TTL`.
fn ttl(args: Args<'_>, limits: Limits<'_>, unit: Unit, origin: TtlOrigin) -> Result<Request, Refusal> {
    let since = FieldClock::new(limits.time(), limits.clock_offset()).at(origin);
    read(args, limits, ReadCost::Scan, move |hash: &Hash, args, reply| {
        let left = |field| match hash.expiry(field).map(|time| time.saturating_sub(since).max(0)) {
            Some(millis) if unit == Unit::Seconds => millis.saturating_add(999) / 1_000,
            Some(millis) => millis,
            None if hash.get(field).is_some() => NO_TIME,
            None => NO_FIELD,
        };
        match only_fields(args) {
            Ok(fields) => write_integers(fields_in(args, &fields).map(left), reply),
            Err(refusal) => reply.refusal(&refusal),
        }
    })
}

fn get_and_expire(args: Args<'_>, limits: Limits<'_>) -> Result<Request, Refusal> {
    let options = AccessOptions::of_hgetex(args, FieldClock::new(limits.time(), limits.clock_offset()));
    if let Ok(AccessOptions { time: NewTime::At(_), .. }) = options {
        limits.check_ttl_allowed()?;
    }
    edit_request(args, limits, QuotaGrowth::Nothing, |hash: &Hash, context, reply| {
        let AccessOptions { time, fields, .. } = AccessOptions::of_hgetex(context.args, clock_of(context))?;
        get_and_change(hash, &fields, time, context, reply)
    })
}

fn get_and_delete(args: Args<'_>, limits: Limits<'_>) -> Result<Request, Refusal> {
    edit_request(args, limits, QuotaGrowth::Nothing, |hash: &Hash, context, reply| {
        get_and_change(hash, &only_fields(context.args)?, NewTime::At(LONG_AGO), context, reply)
    })
}

fn get_and_change(
    hash: &Hash,
    fields: &FieldRange,
    time: NewTime,
    context: &mut CommandContext<'_, '_>,
    reply: &mut Reply<'_>,
) -> RunResult {
    let mut changes = TimeChanges::new(hash, clock_of(context));
    let values: Vec<_> = fields_in(context.args, fields).map(|field| changes.get_and_change(field, time)).collect();
    changes.save(context)?;
    reply.array(values.len());
    values.into_iter().try_for_each(|value| write_bounded_element(value, context.workspace, reply))
}

fn set_and_expire(args: Args<'_>, limits: Limits<'_>) -> Result<Request, Refusal> {
    // This one checks its arguments first.
    if let NewTime::At(_) = AccessOptions::of_hsetex(args, FieldClock::new(limits.time(), limits.clock_offset()))?.time
    {
        limits.check_ttl_allowed()?;
    }
    edit_request(args, limits, QuotaGrowth::Arguments, |hash: &Hash, context, reply| {
        let (args, clock) = (context.args, clock_of(context));
        let AccessOptions { time, must_exist, key_must_exist, fields } = AccessOptions::of_hsetex(args, clock)?;
        let pairs = fields.step_by(2).map(|index| (args.at(index), args.at(index + 1)));
        if key_must_exist == Some(hash.is_empty())
            || must_exist
                .is_some_and(|must_exist| pairs.clone().any(|(field, _)| hash.get(field).is_some() != must_exist))
        {
            reply.count(0);
            return Ok(());
        }
        let with_values =
            if time == NewTime::Keep { hash.with_keeping_expiry(pairs.clone()) } else { hash.with(pairs.clone()) };
        let mut changes = TimeChanges::new(&with_values, clock);
        if let NewTime::At(time) = time {
            changes.times.extend(pairs.map(|(field, _)| (field, Some(time))));
        }
        let (after, event) = changes.applied().unwrap_or_else(|| (with_values.clone(), "hset"));
        // Fields that are set to a past time in a new key leave nothing to write.
        if !(hash.is_empty() && after.is_empty()) {
            context.save(&after, event)?;
            context.workspace.buffer.add_keyspace_event(context.key, "hset");
        }
        reply.count(1);
        Ok(())
    })
}

//! What commands on keys do to a [`Scratch`]: within a transaction, and from a script.

use super::args::Refusal;
use super::bitfield;
use super::bits::Combination;
use super::exec::{write_outcome, write_value};
use super::lcs::{self, Common};
use super::reply::{Reply, check_reply_bytes};
use super::request::{Answer, Meta, Move, ReadAs, Request};
use crate::api::budget::{Budget, Stop, copy_steps};
use crate::api::scratch::Scratch;
use crate::store::update::Verdict;
use crate::types::{Key, Value};

impl Request {
    /// The keys that it names.
    pub(super) fn keys(&self) -> Vec<&Key> {
        match self {
            Self::Read(key, _)
            | Self::Write(key, ..)
            | Self::Edit(key, _)
            | Self::GetFields(key, _)
            | Self::Faulty(key, _) => vec![key],
            Self::MGet(keys) | Self::DelMany(keys) | Self::ExistsMany(keys) | Self::Watch(keys) => {
                keys.iter().collect()
            }
            Self::MSet(pairs) | Self::MSetNx(pairs) => pairs.iter().map(|(key, _)| key).collect(),
            Self::Rename(Move { from, to, .. }) | Self::Copy(Move { from, to, .. }) | Self::Lcs(from, to, _) => {
                vec![from, to]
            }
            Self::Combine(Combination { to, from, .. }) => from.iter().chain([to]).collect(),
            Self::Eval(call) => call.keys.iter().collect(),
            _ => Vec::new(),
        }
    }

    /// Whether it can be carried out with others at one moment: what it does depends on the keys that it names alone.
    pub(super) fn check_in_transaction(&self, name: &str) -> Result<(), Refusal> {
        let does = match self {
            Self::Meta(meta) => meta.is_a_question(),
            Self::Eval(_) => true,
            _ => !self.keys().is_empty(),
        };
        if does {
            return Ok(());
        }
        let name = name.replace('|', " ").to_uppercase();
        Err(Refusal::new(format!(
            "ERR {name} cannot be part of a transaction: only commands on keys that they name can, scripts, and questions \
             about the connection or the server"
        )))
    }
}

/// Carries out a command and answers it; false where it is none that a [`Scratch`] has an answer to.
pub(super) fn carry_out(
    request: &Request,
    scratch: &mut Scratch,
    budget: &Budget,
    reply: &mut Reply<'_>,
) -> Result<bool, Stop> {
    budget.pay(request.steps(scratch))?;
    match request {
        Request::Meta(Meta::Ping(None)) => reply.simple("PONG"),
        Request::Meta(Meta::Ping(Some(text)) | Meta::Echo(text)) => reply.bulk(text),
        Request::Meta(Meta::Time(_)) => time(scratch.lead().date_at(scratch.time()), reply),
        Request::Meta(Meta::Select) => reply.ok(),
        Request::Faulty(key, faulty) => {
            faulty.answer(scratch.get(key).is_some(), reply);
        }
        Request::Read(key, read_as) => write_value(reply, scratch.get(key).as_ref(), *read_as),
        Request::Write(key, update, answer) => {
            let outcome = scratch.update(key, update, *answer != Answer::OkOrNil);
            match outcome.verdict {
                Verdict::Invalid(why) => reply.error(&format!("ERR {why}")),
                _ => write_outcome(reply, &outcome, *answer),
            }
        }
        Request::Edit(key, edit) => {
            let max = scratch.value_bytes_max();
            match scratch.edit(key, |value| edit.apply(value, max)) {
                Ok(answer) => answer.write(reply),
                Err(why) => reply.failure(&why),
            }
        }
        Request::MGet(keys) => {
            let bytes = keys.iter().map(|key| scratch.peek(key).len()).sum();
            check_reply_bytes(bytes)?;
            budget.pay(copy_steps(bytes))?;
            reply.array(keys.len());
            keys.iter().for_each(|key| write_value(reply, scratch.get(key).as_ref(), ReadAs::Value));
        }
        Request::ExistsMany(keys) => reply.count(keys.iter().filter(|key| scratch.get(key).is_some()).count()),
        Request::DelMany(keys) => {
            let mut delete = |key: &&Key| {
                scratch.get(key).is_some_and(|_| {
                    scratch.put(key, None);
                    true
                })
            };
            reply.count(keys.iter().filter(|key| delete(key)).count());
        }
        Request::MSet(pairs) => {
            pairs.iter().for_each(|(key, value)| scratch.put(key, Some(value.clone())));
            reply.ok();
        }
        Request::MSetNx(pairs) => {
            // All are looked at, as the answer depends on each.
            let is_free = pairs.iter().filter(|(key, _)| scratch.get(key).is_some()).count() == 0;
            if is_free {
                pairs.iter().for_each(|(key, value)| scratch.put(key, Some(value.clone())));
            }
            reply.count(usize::from(is_free));
        }
        Request::Rename(way) => rename(way, scratch, reply),
        Request::Copy(Move { from, to, replaces }) => {
            let value = scratch.get(from).filter(|_| *replaces || scratch.get(to).is_none());
            reply.count(usize::from(value.is_some()));
            if value.is_some() {
                scratch.put(to, value);
            }
        }
        Request::Combine(combination) => {
            let combined = combination.of(|key| scratch.get(key).unwrap_or_default(), budget)?;
            let length = combined.as_bytes().len();
            scratch.put(&combination.to, Some(combined).filter(|_| length > 0));
            reply.count(length);
        }
        Request::GetFields(key, fields) => {
            bitfield::write_fields(fields, scratch.get(key).as_ref().map(Value::as_bytes), reply);
        }
        Request::Lcs(one, other, form) => {
            let (one, other) = (scratch.get(one).unwrap_or_default(), scratch.get(other).unwrap_or_default());
            match lcs::check(one.as_bytes(), other.as_bytes()) {
                Ok(()) => Common::of(one.as_bytes(), other.as_bytes(), *form, budget)?.answer(*form, reply),
                Err(why) => reply.failure(&why),
            }
        }
        _ => return Ok(false),
    }
    Ok(true)
}

fn rename(Move { from, to, replaces }: &Move, scratch: &mut Scratch, reply: &mut Reply<'_>) {
    let Some(value) = scratch.get(from) else { return reply.error("ERR no such key") };
    let is_free = from != to && scratch.get(to).is_none();
    if from != to && (*replaces || is_free) {
        scratch.put(from, None);
        scratch.put(to, Some(value));
    }
    if *replaces { reply.ok() } else { reply.count(usize::from(is_free)) }
}

/// `TIME`: seconds, and microseconds beyond them.
pub(super) fn time(nanos: i64, reply: &mut Reply<'_>) {
    let micros = nanos.div_euclid(1_000);
    reply.array(2);
    reply.bulk(micros.div_euclid(1_000_000).to_string().as_bytes());
    reply.bulk(micros.rem_euclid(1_000_000).to_string().as_bytes());
}

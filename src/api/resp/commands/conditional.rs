//! Commands that compare a string, or its *digest*, before they change its key. Pure.
//!
//! A digest is the string's XXH3 hash of 64 bits, as 16 hexadecimal digits. It spares a client sending a long value again.

use bytes::Bytes;
use twox_hash::XxHash3_64;

use super::spec::{O_LENGTH, ONE_KEY, Spec};
use crate::api::admission::budget::copy_steps;
use crate::api::resp::args::{Args, Limits, Refusal, copy, wrong_arity, wrong_type};
use crate::api::resp::reply::Reply;
use crate::api::resp::request::Request;
use crate::api::resp::views::{OutcomeReply, ReadCommand, string_or_nil};
use crate::store::update::{Change, Update};
use crate::types::{Key, Value};

#[rustfmt::skip]
pub(super) static COMMANDS: &[Spec] = &[
    Spec::new("delex", -2, "write", ONE_KEY, delete_if)
        .creates_no_key()
        .about("string", "8.4.0", O_LENGTH, "Deletes a key, if its value or that value's digest is as expected"),
    Spec::new("delifeq", 3, "write", ONE_KEY, delete_if_equal)
        .creates_no_key()
        .about("string", "9.0.0", O_LENGTH, "Deletes a key, if its value is as expected"),
    Spec::new("digest", 2, "readonly", ONE_KEY, |a, l| Ok(Request::costly_read(l.key(a.at(1))?, DigestRead)))
        .about("string", "8.4.0", O_LENGTH, "The hash of a value"),
];

const DIGEST_DIGITS: usize = 16;

fn digest(value: &Value) -> String {
    format!("{:0DIGEST_DIGITS$x}", XxHash3_64::oneshot(value.as_bytes()))
}

struct DigestRead;

impl ReadCommand for DigestRead {
    fn answer(&self, value: Option<&Value>, reply: &mut Reply<'_>) {
        if !reply.wrong_type_if_collection(value) {
            reply.bulk_or_nil(value.map(digest).as_ref().map(String::as_bytes));
        }
    }

    fn steps(&self, length: usize) -> usize {
        copy_steps(length)
    }
}

/// `IFEQ`, `IFNE`, `IFDEQ` or `IFDNE`, with its operand.
#[derive(PartialEq, Eq)]
pub(super) struct StringComparison {
    operand: Bytes,
    is_of_digest: bool,
    wants_equal: bool,
}

impl StringComparison {
    /// The comparison at `index`, if there is one with an operand.
    fn at(args: Args<'_>, index: usize) -> Option<Self> {
        let kinds = [("IFEQ", false, true), ("IFNE", false, false), ("IFDEQ", true, true), ("IFDNE", true, false)];
        let (_, is_of_digest, wants_equal) = kinds.into_iter().find(|(name, ..)| args.is(index, name))?;
        Some(Self { operand: copy(args.from(index + 1).next()?), is_of_digest, wants_equal })
    }

    /// Like `at`, for the two comparisons of digests.
    pub(super) fn of_digest_at(args: Args<'_>, index: usize) -> Option<Self> {
        if args.is(index, "IFDEQ") || args.is(index, "IFDNE") { Self::at(args, index) } else { None }
    }

    fn holds(&self, value: &Value) -> Result<bool, Refusal> {
        let is_equal = if !self.is_of_digest {
            self.operand == value.as_bytes()
        } else if self.operand.len() == DIGEST_DIGITS {
            self.operand.eq_ignore_ascii_case(digest(value).as_bytes())
        } else {
            return Err(Refusal::new(format!("ERR must be exactly {DIGEST_DIGITS} hexadecimal characters")));
        };
        Ok(is_equal == self.wants_equal)
    }

    /// The request of a `SET` with this condition. No `Condition` knows digests, so a round cannot evaluate it.
    pub(super) fn set(self, key: Key, change: Change, replies_with_old_value: bool) -> Request {
        let update = Update::always(change);
        // Even an empty value may add a key, which counts against the quota.
        Request::edit(key, update.change.value_bytes().max(1), move |key, workspace, reply| {
            let before = workspace.buffer.get(key);
            if reply.wrong_type_if_collection(before.as_ref()) {
                return Ok(());
            }
            workspace.budget.charge(copy_steps(workspace.buffer.peek(key).len() + update.change.value_bytes()))?;
            let holds = before.as_ref().map_or(Ok(!self.wants_equal), |before| self.holds(before));
            if holds == Ok(true) {
                workspace.buffer.update(key, &update, false);
            }
            match holds {
                Err(refusal) => reply.refusal(&refusal),
                Ok(_) if replies_with_old_value => string_or_nil(before.as_ref(), reply),
                Ok(true) => reply.ok(),
                Ok(false) => reply.nil(),
            }
            Ok(())
        })
    }
}

/// `DELEX`. Redis reports a wrong condition only if the key has a string.
fn delete_if(args: Args<'_>, limits: Limits<'_>) -> Result<Request, Refusal> {
    let key = limits.key(args.at(1))?;
    let comparison = match args.len() {
        2 => return Ok(Request::write(key, Update::del(), OutcomeReply::ONE_IF_WRITTEN)),
        4 => StringComparison::at(args, 2),
        _ => return Err(wrong_arity("delex")),
    };
    let not_a_string = Refusal::new("ERR Key should be of string type if conditions are specified");
    Ok(conditional_deletion(key, comparison, not_a_string))
}

/// `DELIFEQ`, which is Valkey's `DELEX … IFEQ`.
fn delete_if_equal(args: Args<'_>, limits: Limits<'_>) -> Result<Request, Refusal> {
    let comparison = StringComparison { operand: copy(args.at(2)), is_of_digest: false, wants_equal: true };
    Ok(conditional_deletion(limits.key(args.at(1))?, Some(comparison), wrong_type()))
}

/// `comparison` is `None` if the condition is not one that exists.
fn conditional_deletion(key: Key, comparison: Option<StringComparison>, not_a_string: Refusal) -> Request {
    Request::edit(key, 0, move |key, workspace, reply| {
        workspace.budget.charge(copy_steps(workspace.buffer.peek(key).len()))?;
        let holds = match (workspace.buffer.get(key), &comparison) {
            (None, _) => Ok(false),
            (Some(value), _) if value.is_collection() => Err(not_a_string.clone()),
            (Some(value), Some(comparison)) => comparison.holds(&value),
            (Some(_), None) => Err(Refusal::new("ERR Invalid condition. Use IFEQ, IFNE, IFDEQ, or IFDNE")),
        };
        if holds == Ok(true) {
            workspace.buffer.put(key, None);
        }
        match holds {
            Ok(is_deleted) => reply.count(usize::from(is_deleted)),
            Err(refusal) => reply.refusal(&refusal),
        }
        Ok(())
    })
}

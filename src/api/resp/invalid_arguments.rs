//! Errors in arguments that Redis 7.2 reports only after it has looked up the key. Such a command writes nothing. Pure.

use super::args::Refusal;
use super::reply::Reply;
use crate::types::Value;

/// The reply of `RESTORE` if it may not replace an existing value.
pub(super) const BUSY_KEY: &str = "BUSYKEY Target key name already exists.";

/// A command with wrong arguments. The reply is `refusal`, unless the state of its key decides otherwise.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct InvalidArguments {
    pub(super) refusal: Refusal,
    pub(super) exception: KeyStateOverride,
}

/// The case in which the key, not the error in the arguments, decides the reply.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum KeyStateOverride {
    /// If the key has no value, the reply is this number, or nil.
    IfAbsent(Option<i64>),
    /// If the key has a value, the reply is [`BUSY_KEY`].
    IfPresent,
}

impl InvalidArguments {
    /// Writes the reply, given the key's value. If `exception` does not apply, a collection gets `WRONGTYPE`, which takes precedence over
    /// `refusal`.
    pub(super) fn write_reply(&self, value: Option<&Value>, reply: &mut Reply<'_>) {
        match (self.exception, value.is_some()) {
            (KeyStateOverride::IfAbsent(Some(number)), false) => reply.integer(number),
            (KeyStateOverride::IfAbsent(None), false) => reply.nil(),
            (KeyStateOverride::IfPresent, true) => reply.error(BUSY_KEY),
            _ if value.is_some_and(Value::is_collection) => reply.wrong_type(),
            _ => reply.refusal(&self.refusal),
        }
    }
}

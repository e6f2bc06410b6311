//! Faults in arguments that Redis 7.2 finds only after it has looked for the key. Such a command writes nothing. Pure.

use super::args::Refusal;
use super::reply::Reply;
use crate::types::Value;

/// What `RESTORE` answers where it may not replace a value.
pub(super) const BUSY_KEY: &str = "BUSYKEY Target key name already exists.";

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Faulty {
    pub(super) refusal: Refusal,
    pub(super) unless: Unless,
}

/// Where the key decides the answer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Unless {
    /// Without a value it is this number, or nil.
    Absent(Option<i64>),
    /// With a value it is [`BUSY_KEY`].
    Present,
}

impl Faulty {
    pub(super) fn answer(&self, value: Option<&Value>, reply: &mut Reply<'_>) {
        match (self.unless, value.is_some()) {
            (Unless::Absent(Some(number)), false) => reply.integer(number),
            (Unless::Absent(None), false) => reply.nil(),
            (Unless::Present, true) => reply.error(BUSY_KEY),
            _ if value.is_some_and(Value::is_collection) => reply.wrong_type(),
            _ => reply.refusal(&self.refusal),
        }
    }
}

//! How a command on one key computes its reply. Pure.
//!
//! - A [`ReadCommand`] computes the reply to a read from the key's value.
//! - A [`PagedReadCommand`] does so for a large collection, whose key holds only a *head*. Its elements are in further rows, the *pages*.
//! - An [`OutcomeReply`] computes the reply to a write from the outcome of its update.

use super::args::Refusal;
use super::reply::Reply;
use super::workspace::Workspace;
use crate::api::admission::budget::Stop;
use crate::api::error::ApiError;
use crate::store::update::{InvalidChange, Outcome, Verdict};
use crate::types::Value;

/// Computes a reply from one value. An implementation without fields needs no allocation.
pub(super) trait ReadCommand: Send + Sync {
    fn answer(&self, value: Option<&Value>, reply: &mut Reply<'_>);

    /// The CPU cost of the reply, in steps of about a nanosecond, for a value of this length. Copying the value is not included.
    fn steps(&self, _length: usize) -> usize {
        0
    }

    /// How to reply for a paged collection, if its head alone is not enough for the reply.
    fn as_paged(&self) -> Option<&dyn PagedReadCommand> {
        None
    }

    /// Whether only a collection is of the right type for it.
    fn expects_collection(&self) -> bool {
        false
    }

    /// Whether the reply has to reserve memory for the whole value.
    fn sends_value(&self) -> bool {
        false
    }
}

pub(super) trait PagedReadCommand {
    /// An estimate of the reply's maximum length.
    fn reply_bytes(&self, head: &Value) -> usize;

    /// False if this head alone is enough for the reply after all.
    fn needs_pages(&self, _head: &Value) -> bool {
        true
    }

    fn answer_paged(&self, head: &Value, workspace: &Workspace<'_>, reply: &mut Reply<'_>) -> Result<(), Stop>;
}

/// Whether the reply needs the collection's pages, and not only its head.
pub(super) fn needs_pages(read_command: &dyn ReadCommand, value: Option<&Value>) -> bool {
    value.is_some_and(|head| head.is_paged() && read_command.as_paged().is_some_and(|paged| paged.needs_pages(head)))
}

impl<F: Fn(Option<&Value>, &mut Reply<'_>) + Send + Sync> ReadCommand for F {
    fn answer(&self, value: Option<&Value>, reply: &mut Reply<'_>) {
        self(value, reply);
    }
}

/// The reply of `GET`: the string, or nil.
pub(super) struct WholeValue;

impl ReadCommand for WholeValue {
    fn answer(&self, value: Option<&Value>, reply: &mut Reply<'_>) {
        if !reply.wrong_type_if_collection(value) {
            reply.bulk_or_nil(value.map(Value::as_bytes));
        }
    }

    fn sends_value(&self) -> bool {
        true
    }
}

/// Writes one value of an `MGET` reply. A collection counts as nil there.
pub(super) fn string_or_nil(value: Option<&Value>, reply: &mut Reply<'_>) {
    reply.bulk_or_nil(value.filter(|value| !value.is_collection()).map(Value::as_bytes));
}

/// Computes the reply from the outcome of an update.
pub(super) struct OutcomeReply {
    pub(super) needs: ReplyNeeds,
    write: fn(&Outcome, &mut Reply<'_>),
}

/// How much an [`OutcomeReply`] needs to know about the row before the update.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum ReplyNeeds {
    /// Only whether the update's condition held.
    VerdictOnly,
    /// The whole outcome, with the rows before and after.
    Outcome,
    /// The previous string. The update must not change a collection.
    ValueBefore,
}

impl OutcomeReply {
    /// `OK`, or nil if the condition did not hold.
    pub(super) const OK_OR_NIL: &Self = &Self {
        needs: ReplyNeeds::VerdictOnly,
        write: |outcome, reply| if outcome.verdict == Verdict::ConditionFailed { reply.nil() } else { reply.ok() },
    };
    pub(super) const BEFORE: &Self = &Self {
        needs: ReplyNeeds::ValueBefore,
        write: |outcome, reply| WholeValue.answer(value_before(outcome), reply),
    };
    /// Like `OK_OR_NIL`, but `WRONGTYPE` for a collection. For an update whose condition compares strings.
    pub(super) const OK_IF_COMPARED: &Self = &Self::of(|outcome, reply| {
        if !reply.wrong_type_if_collection(value_before(outcome)) {
            Self::OK_OR_NIL.write(outcome, reply);
        }
    });
    pub(super) const ONE_IF_WRITTEN: &Self =
        &Self::of(|outcome, reply| reply.count(usize::from(outcome.verdict == Verdict::Written)));

    /// A reply that `write` computes from the whole outcome.
    pub(super) const fn of(write: fn(&Outcome, &mut Reply<'_>)) -> Self {
        Self { needs: ReplyNeeds::Outcome, write }
    }

    pub(super) fn write(&self, outcome: &Outcome, reply: &mut Reply<'_>) {
        match outcome.verdict {
            Verdict::Invalid(_) if value_before(outcome).is_some_and(Value::is_collection) => reply.wrong_type(),
            Verdict::Invalid(why @ InvalidChange::TooLarge { .. }) => {
                reply.failure(&ApiError::TooLarge(why.to_string()));
            }
            Verdict::Invalid(why) => reply.refusal(&Refusal::new(format!("ERR {why}"))),
            _ => (self.write)(outcome, reply),
        }
    }
}

pub(super) fn value_before(outcome: &Outcome) -> Option<&Value> {
    outcome.before.as_ref().map(|row| &row.value)
}

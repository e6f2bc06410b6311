//! Decides who has the elements that a standing request has popped, if its call ended without an answer (rule 25 of `docs/protocol.md`).
//!
//! The request is batch *n* of its receipt. A home that has popped, and has not answered, puts the elements back as batch *n* + 1. So the
//! origin cancels both numbers in turn, and each of them is written once.

use super::Receipt;
use crate::types::Ballot;

/// A batch's receipt, and the version of its write.
pub type Finished<R> = (Receipt<R>, Ballot);

/// The origin's state between the two cancellations: what batch *n* has popped, if that is known.
#[derive(Debug)]
#[cfg_attr(test, derive(Clone, PartialEq, Eq, Hash))]
pub struct PopClaim<R>(Option<Finished<R>>);

impl<R> PopClaim<R> {
    /// `popped` is the end of batch *n*, unless the row had gone on or expired. Returns `None` if that batch has popped nothing, so that
    /// no second cancellation is needed.
    #[must_use]
    pub fn after_first_cancel(popped: Option<Finished<R>>) -> Option<Self> {
        popped.as_ref().is_none_or(|(receipt, _)| !receipt.replies.is_empty()).then_some(Self(popped))
    }

    /// The batch whose replies the origin has to deliver, given the end of batch *n* + 1. `None` if the outcome is unknown.
    ///
    /// A home that puts elements back records the reply to that, after the replies that it could not undo. So its batch is never empty.
    #[must_use]
    pub fn after_second_cancel(self, put_back: Option<Finished<R>>) -> Option<Finished<R>> {
        put_back.and_then(|put_back| if put_back.0.replies.is_empty() { self.0 } else { Some(put_back) })
    }
}

#[cfg(test)]
mod tests;

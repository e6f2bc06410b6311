//! The replies that the log keeps, so that a request which is sent again does not run again (Ongaro's thesis, 6.3). Pure.
//!
//! A reply is kept until its origin has confirmed it, or until long after its request's deadline. No leader begins a request after its
//! deadline, and the leaders' time never goes back. So a wrong clock cannot make a request run twice.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::request::{Answer, OriginId};

/// How long after its request's deadline an unconfirmed reply is kept, in nanoseconds. That is longer than any origin waits.
const KEPT_NANOS: i64 = 15 * 60 * 1_000_000_000;

/// Whether the reply to a request with this deadline may be gone at this time.
pub(crate) fn may_be_forgotten(deadline: i64, time: i64) -> bool {
    deadline.saturating_add(KEPT_NANOS) < time
}

/// Those of one entry, or of the whole log.
#[derive(Clone, Default, Serialize, Deserialize)]
pub(crate) struct KeptReplies(pub(crate) BTreeMap<OriginId, KeptOfOrigin>);

#[derive(Clone, Default, Serialize, Deserialize)]
pub(crate) struct KeptOfOrigin {
    /// The origin sends no request below this number again.
    pub(crate) confirmed: u64,
    /// The latest of its requests' deadlines.
    pub(crate) deadline: i64,
    pub(crate) answers: BTreeMap<u64, Answer>,
    /// Those to blocking requests, which are confirmed one by one. An entry names all that stay, and has `None` for those of earlier entries.
    pub(crate) served: BTreeMap<u64, Option<Answer>>,
}

impl KeptReplies {
    /// Takes in those of the next entry.
    pub(crate) fn add(&mut self, Self(next): Self) {
        for (origin, KeptOfOrigin { confirmed, deadline, answers, mut served }) in next {
            let kept = self.0.entry(origin).or_default();
            (kept.confirmed, kept.deadline) = (kept.confirmed.max(confirmed), kept.deadline.max(deadline));
            kept.answers = kept.answers.split_off(&kept.confirmed);
            kept.answers.extend(answers);
            for (number, answer) in served.iter_mut().filter(|(_, answer)| answer.is_none()) {
                *answer = kept.served.remove(number).flatten();
            }
            kept.served = served;
        }
    }

    /// Drops the origins that have long been silent.
    pub(crate) fn forget_old(&mut self, time: i64) {
        self.0.retain(|_, kept| !may_be_forgotten(kept.deadline, time));
    }
}

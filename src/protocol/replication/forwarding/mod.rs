//! Decides that a forwarded command runs once at most, and what its client may be told (rule 18 of `docs/protocol.md`).
//!
//! One node, the *origin*, sends a numbered batch of commands to another, the *home*. A *receipt* is the internal row that records the
//! outcome. Each number is written to it once: by the home, in the same bundle as the effects of the commands, or by the origin, which
//! thereby cancels them. Both write on the condition that the row is unchanged since they read it.
//!
//! A receipt needs no write before its first batch. Such a batch names a ballot from just before it began, and may create the row only if
//! that has had no version above it.
//!
//! [`RunPermit`] is the home's side, and [`ReceiptHandle`] the origin's:
//!
//! ```text
//!   idle ─ begin ─► in flight ─┬─ its number shows in the local copy ─────────► finish ─► idle
//!                              ├─ the home answers that nothing has run ────────────────► idle
//!                              └─ any other end of the call ─► cancel ─┬──────► finish ─► idle
//!                                                                      └─ unknown: never idle again
//! ```
//!
//! `R` is the reply to one command.

pub mod claim;

use std::time::Duration;

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::messagepack;
use crate::store::Stored;
use crate::store::update::{Change, Condition, Outcome, Row, Update, Verdict};
use crate::types::{Ballot, Expiry, Key, Value};

/// How long a receipt is kept after its last write, in nanoseconds. Far longer than a forwarded batch is in flight.
const LIFETIME_NANOS: i64 = 600 * 1_000_000_000;
/// A receipt that has not been written for this long is no longer used, and left to expire.
const IDLE_MAX: Duration = Duration::from_secs(60);
/// A first batch's ballot is this far in the past, so that its origin's next ballots are higher. Those are coarser than the clock.
const UNWRITTEN_MARGIN_NANOS: i64 = 1_000_000;

/// The content of a receipt's row.
#[derive(Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(Clone, PartialEq, Eq, Hash))]
pub struct Receipt<R> {
    /// The number of the last batch that has ended.
    number: u64,
    /// The replies to a prefix of that batch's commands. The other commands have not run, and never will.
    pub replies: Vec<R>,
    /// The keys that those commands have read or written.
    pub keys: Vec<Key>,
    /// The hot keys of the batch that another node has used recently.
    #[serde(rename = "shared")]
    pub still_hot: Vec<Key>,
}

fn decode<R: DeserializeOwned>(row: &Value) -> Option<Receipt<R>> {
    messagepack::decode(row.as_bytes()).ok()
}

fn encode<R: Serialize>(receipt: &Receipt<R>, time: i64) -> Value {
    let bytes = rmp_serde::to_vec(receipt).unwrap_or_default();
    Value::from(bytes).expiring(Some(Expiry(time.saturating_add(LIFETIME_NANOS))))
}

fn without_replies(number: u64, time: i64) -> Value {
    encode(&Receipt::<()> { number, replies: Vec::new(), keys: Vec::new(), still_hot: Vec::new() }, time)
}

/// A home's right to run a batch, which holds for as long as the receipt's row is unchanged.
#[derive(Debug)]
pub struct RunPermit {
    number: u64,
    /// If the batch creates the row: the origin's [`ReceiptHandle::unwritten_since`].
    unwritten_since: Option<Ballot>,
}

impl RunPermit {
    /// `None` if the batch with this `number` must not run. The `row` may be stale, but its version has to be a condition of the batch's
    /// write. Without a row there is no permit, so a late request cannot run once that has expired.
    #[must_use]
    pub fn check<R: DeserializeOwned>(row: Option<&Value>, number: u64) -> Option<Self> {
        let last_ended = decode::<R>(row?)?.number;
        (last_ended < number).then_some(Self { number, unwritten_since: None })
    }

    /// The permit for a batch whose receipt has no row, and was [unwritten](ReceiptHandle::unwritten_since) when the batch began.
    /// The key has `stored` a tombstone, an expired row or nothing. That may be stale, so the batch's write must have the condition that
    /// the key is absent, and has not changed since `unwritten_since`.
    #[must_use]
    pub fn to_create(number: u64, unwritten_since: Ballot, stored: &Stored) -> Option<Self> {
        // A try that has failed may have voted on the key's absence, under a high ballot but an old version.
        let last_change = stored.row.as_ref().map_or(stored.floor, |row| row.upd);
        (last_change <= unwritten_since).then_some(Self { number, unwritten_since: Some(unwritten_since) })
    }

    /// The row to write at `time`, in one bundle with the effects of the commands that have `replies`.
    #[must_use]
    pub fn into_row<R: Serialize>(self, replies: Vec<R>, keys: Vec<Key>, still_hot: Vec<Key>, time: i64) -> Value {
        // The origin counts on the row's lifetime, whatever this node's clock says.
        let time = self.unwritten_since.map_or(time, |since| time.max(since.nanos()));
        encode(&Receipt { number: self.number, replies, keys, still_hot }, time)
    }
}

/// The answers of a call to a home. The replies themselves come with the receipt.
///
/// Every answer but `Working` is the last of its call. Every last answer but `Granted` and `SeeReceipt` means that the request has written
/// nothing, and never will. That holds because a call delivers its request once at most.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum CallAnswer<R> {
    /// A heartbeat: the home is alive, and still working on the request.
    Working,
    /// A lease has begun. The call stays open for as long as the lease lasts.
    Granted,
    /// The outcome of the forwarded batch is in the receipt.
    SeeReceipt,
    /// The home does not know one of the scripts.
    NeedsScripts,
    /// The reply to the first command, which has failed.
    Failed(R),
    /// The origin has to run the first command itself.
    #[serde(rename = "Returned")]
    RunAtOrigin,
    /// The receipt has expired, or already has this batch's number or a later one.
    #[serde(rename = "Closed")]
    ReceiptUnusable,
    /// The node cannot serve as a home at the moment, for example because it is stopping or is no replica of the shard.
    #[serde(rename = "Unfit")]
    CannotBeHome,
}

impl<R> CallAnswer<R> {
    /// The answer of a home whose write has failed. There is none if the write may yet take effect, so the origin has to cancel.
    #[must_use]
    pub fn after_failed_write(may_take_effect: bool) -> Option<Self> {
        (!may_take_effect).then_some(Self::CannotBeHome)
    }

    /// What the origin does if this is the last answer of its call.
    #[must_use]
    pub fn after_call(self) -> AfterCall<R> {
        match self {
            Self::Working | Self::Granted | Self::SeeReceipt => AfterCall::Cancel,
            Self::ReceiptUnusable | Self::CannotBeHome => AfterCall::TryAgain,
            Self::RunAtOrigin | Self::NeedsScripts => AfterCall::RunLocally,
            Self::Failed(reply) => AfterCall::FailFirst(reply),
        }
    }

    /// Whether the batch may be sent again under the same number, with the texts of its scripts.
    #[must_use]
    pub fn allows_resend(&self) -> bool {
        matches!(self, Self::NeedsScripts)
    }
}

/// What an origin does after a call that has brought no receipt.
#[derive(Debug)]
pub enum AfterCall<R> {
    /// The batch may have run, or may still. [`ReceiptHandle::cancel`] decides.
    Cancel,
    /// Nothing has run, and this error is the first command's reply.
    FailFirst(R),
    /// Nothing has run, and the first command has to run at the origin.
    RunLocally,
    /// Nothing has run, and the commands may be forwarded again.
    TryAgain,
}

/// The next step in cancelling a batch.
#[derive(Debug)]
pub enum CancelStep<R> {
    /// Propose this for the receipt's key, and give the outcome to [`ReceiptHandle::on_cancel_outcome`]. If there is none, cancel
    /// again, or report an unknown outcome.
    Propose(Update),
    /// The batch is cancelled, or the home was first.
    Ended(EndedBatch<R>),
    /// The row has expired, so the outcome cannot be known any more.
    Unknown,
}

/// Proof that a batch's number is in its receipt. [`ReceiptHandle::finish`] opens it.
#[derive(Debug)]
pub struct EndedBatch<R>(Receipt<R>, Ballot);

/// The origin's state of one receipt. `now` is by the monotonic clock, and `time` is the cluster's.
#[derive(Debug)]
#[cfg_attr(test, derive(Clone, PartialEq, Eq, Hash))]
pub struct ReceiptHandle {
    key: Key,
    /// The number of the last batch that has begun.
    number: u64,
    /// That batch is over, and nothing suggests that the row is gone.
    is_idle: bool,
    /// When the row was last known to be written, or else when the receipt was named.
    written_at: Duration,
    /// `None` once the row is known to have been written.
    unwritten_since: Option<Ballot>,
}

impl ReceiptHandle {
    /// A new receipt without a row, named by a random `token`.
    #[must_use]
    pub fn new(token: u128, now: Duration) -> Self {
        let key = Key::internal(format_args!("r{token:032x}"));
        Self { key, number: 0, is_idle: true, written_at: now, unwritten_since: Some(Ballot::ZERO) }
    }

    /// If the row did not exist when the last batch began: a ballot from before that time.
    #[must_use]
    pub fn unwritten_since(&self) -> Option<Ballot> {
        self.unwritten_since
    }

    /// The key of the row.
    #[must_use]
    pub fn key(&self) -> &Key {
        &self.key
    }

    /// Whether another batch may begin.
    #[must_use]
    pub fn is_usable(&self, now: Duration) -> bool {
        self.is_idle && now < self.written_at + IDLE_MAX
    }

    /// Begins a batch, and returns its number.
    pub fn begin(&mut self, time: i64) -> u64 {
        if let Some(since) = self.unwritten_since.as_mut().filter(|_| self.is_idle) {
            *since = Ballot(time - UNWRITTEN_MARGIN_NANOS);
        }
        self.is_idle = false;
        self.number += 1;
        self.number
    }

    /// The end of the batch, if this row shows it. Any copy's row will do, since a number is written once.
    #[must_use]
    pub fn end_in<R: DeserializeOwned>(&self, row: &Row) -> Option<EndedBatch<R>> {
        decode(&row.value).filter(|receipt| receipt.number == self.number).map(|receipt| EndedBatch(receipt, row.upd))
    }

    /// The call is over, with this last answer or without any.
    pub fn on_call_end<R>(&mut self, answer: Option<CallAnswer<R>>) -> AfterCall<R> {
        // The next batch then needs a new receipt.
        let is_unusable = matches!(answer, Some(CallAnswer::ReceiptUnusable));
        let next = answer.map_or(AfterCall::Cancel, CallAnswer::after_call);
        if !is_unusable && !matches!(next, AfterCall::Cancel) {
            self.on_nothing_written();
        }
        next
    }

    /// The home has answered that the batch has written nothing, and never will.
    pub fn on_nothing_written(&mut self) {
        self.is_idle = true;
    }

    /// Starts to cancel the batch, from the row in the local copy. If that tells nothing, a majority is asked.
    #[must_use]
    pub fn cancel<R: DeserializeOwned>(&self, local_row: Option<&Row>, time: i64) -> CancelStep<R> {
        local_row.and_then(|row| self.cancel_on(row, time)).unwrap_or_else(|| {
            let create =
                || Update { condition: Condition::Absent, change: Change::Put(without_replies(self.number, time)) };
            CancelStep::Propose(if self.unwritten_since.is_some() { create() } else { Update::read() })
        })
    }

    /// Goes on with the row that was just written, or else with the one that a majority has.
    #[must_use]
    pub fn on_cancel_outcome<R: DeserializeOwned>(&self, outcome: &Outcome, time: i64) -> CancelStep<R> {
        let row = if outcome.verdict == Verdict::Written { &outcome.after } else { &outcome.before };
        row.as_ref().and_then(|row| self.cancel_on(row, time)).unwrap_or(CancelStep::Unknown)
    }

    fn cancel_on<R: DeserializeOwned>(&self, row: &Row, time: i64) -> Option<CancelStep<R>> {
        if decode::<R>(&row.value)?.number >= self.number {
            return self.end_in(row).filter(|ended| self.is_conclusive(ended)).map(CancelStep::Ended);
        }
        let condition = Condition::UpdIs(row.upd);
        Some(CancelStep::Propose(Update { condition, change: Change::Put(without_replies(self.number, time)) }))
    }

    /// A cancellation that creates the row proves nothing if the home's row may have expired before it. Nor does it stop the batch for
    /// good unless its version is above the batch's ballot.
    fn is_conclusive<R>(&self, EndedBatch(receipt, version): &EndedBatch<R>) -> bool {
        let is_in_time = |since: Ballot| since < *version && version.nanos() < since.nanos() + LIFETIME_NANOS;
        !receipt.replies.is_empty() || self.unwritten_since.is_none_or(is_in_time)
    }

    /// Returns what took effect, and the version of that write.
    pub fn finish<R>(&mut self, EndedBatch(receipt, version): EndedBatch<R>, now: Duration) -> (Receipt<R>, Ballot) {
        (self.is_idle, self.written_at, self.unwritten_since) = (true, now, None);
        (receipt, version)
    }
}

#[cfg(test)]
mod tests;

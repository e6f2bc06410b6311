//! Accounting of CPU work, so that long work can yield to other tasks or be stopped.
//!
//! Work is counted in *steps*, before it is done. A step is about a nanosecond, the cost of examining one byte. An async task counts its
//! steps in a [`TimeSlice`], and yields after each full slice. Work that cannot yield draws on a [`Budget`], and stops when that is spent.
//!
//! This file also has a request's `Deadline`, and `Stop`, the reasons why work ends without a result.

use std::cell::Cell;
use std::sync::{Arc, Weak};
use std::time::Duration;

use crate::api::error::ApiError;
use crate::clock::Clock;
use crate::collections::paged::PageRef;
use crate::types::Key;

/// The steps that a task runs before it yields.
pub(in crate::api) const SLICE_STEPS: usize = 1 << 20;
/// Less work than this is not worth another thread.
pub(in crate::api) const SMALL_STEPS_MAX: usize = SLICE_STEPS / 8;
/// The cost of handling one command, or one key of many.
pub(in crate::api) const ITEM_STEPS: usize = 256;
/// The cost of looking up a key in a file.
pub(in crate::api) const READ_STEPS: usize = 32 * ITEM_STEPS;
/// The cost of scanning one of the node's tables, or of starting a job on several keys.
pub(in crate::api) const LARGE_ITEM_STEPS: usize = SLICE_STEPS / 32;
/// The most steps between two reads of the clock.
const UNCHECKED_STEPS_MAX: usize = 1 << 16;

/// The cost of copying this many bytes.
pub(in crate::api) fn copy_steps(bytes: usize) -> usize {
    bytes / 8
}

/// The steps that a task has run since it last yielded.
#[derive(Debug, Default)]
pub(in crate::api) struct TimeSlice(usize);

impl TimeSlice {
    pub(in crate::api) fn spend(&mut self, steps: usize) {
        self.0 = self.0.saturating_add(steps);
    }

    pub(in crate::api) fn spent(&self) -> usize {
        self.0
    }

    /// True if the task has run two slices without yielding, and should start no more work. `spend_and_yield` leaves less than one
    /// slice counted, so at least one full slice may follow it.
    pub(in crate::api) fn is_overdrawn(&self) -> bool {
        self.0 >= 2 * SLICE_STEPS
    }

    /// Yields if the steps so far complete the slice.
    pub(in crate::api) async fn yield_if_due(&mut self) {
        self.spend_and_yield(0).await;
    }

    /// Counts `steps`, and yields if that completes the slice.
    pub(in crate::api) async fn spend_and_yield(&mut self, steps: usize) {
        self.spend(steps);
        if self.0 >= SLICE_STEPS {
            self.0 = 0;
            tokio::task::yield_now().await;
        }
    }
}

/// Tells a job whether anything is still waiting for its result.
#[derive(Debug, Clone)]
pub(in crate::api) struct CancelToken(Weak<()>);

impl CancelToken {
    /// The result is wanted until `waiting` is dropped.
    pub(in crate::api) fn as_long_as(waiting: &Arc<()>) -> Self {
        Self(Arc::downgrade(waiting))
    }

    /// Whether the result is still wanted.
    pub(in crate::api) fn is_still_wanted(&self) -> bool {
        self.0.strong_count() > 0
    }
}

/// The time by which a request must finish.
#[derive(Debug, Clone)]
pub(in crate::api) struct Deadline {
    clock: Arc<dyn Clock>,
    started: Duration,
    /// The request's total timeout.
    pub(in crate::api) timeout: Duration,
}

impl Deadline {
    pub(in crate::api) fn after(clock: &Arc<dyn Clock>, within: Duration) -> Self {
        Self { clock: Arc::clone(clock), started: clock.monotonic(), timeout: within }
    }

    pub(in crate::api) fn left(&self) -> Duration {
        self.timeout.saturating_sub(self.clock.monotonic().saturating_sub(self.started))
    }

    /// Extends the deadline by time that does not count against the request.
    pub(in crate::api) fn postpone(&mut self, by: Duration) {
        self.started += by;
    }

    /// How long to wait for the replicas. It has a minimum: with too little time, even a healthy cluster would leave the outcome unknown.
    pub(in crate::api) fn replication_timeout(&self) -> Duration {
        self.left().max(self.timeout / 2)
    }
}

/// Why work stopped without a result.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(in crate::api) enum Stop {
    /// Its budget is spent.
    BudgetExhausted,
    /// The deadline has passed, and most of the time was spent waiting.
    WaitTimedOut,
    /// The command lists keys, and must run again once this node's copy has caught up.
    NeedsCatchUp,
    /// Only the proposer can evaluate the command, within its round.
    NeedsProposer,
    /// The command uses many undeclared keys, and must run again with the timeout of a large transaction.
    NeedsLongTimeout,
    /// The command did not find these pages, and must run again after an attempt to fetch them.
    NeedsPages(Box<MissingPages>),
    /// Other commands hold the memory that this one needs. It must wait for that memory and run again.
    NeedsMemory,
    Failed(ApiError),
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(in crate::api) struct MissingPages {
    pub(in crate::api) pages: Vec<PageRef>,
    /// The keys of the collections that the pages belong to.
    pub(in crate::api) heads: Vec<Key>,
}

impl From<ApiError> for Stop {
    fn from(why: ApiError) -> Self {
        Self::Failed(why)
    }
}

impl Stop {
    /// The error for the client. `what` names the work, such as "the script", and `within` is the time that it had.
    pub(in crate::api) fn error(self, what: &str, within: Duration) -> ApiError {
        let within = humantime::format_duration(within);
        match self {
            Self::BudgetExhausted => ApiError::TooLarge(format!(
                "{what} took too much time (it may take {within}; do less at once): it was stopped, and nothing was written"
            )),
            Self::WaitTimedOut
            | Self::NeedsCatchUp
            | Self::NeedsProposer
            | Self::NeedsLongTimeout
            | Self::NeedsPages(_) => ApiError::Busy(format!(
                "{what} may take {within}, and spent that waiting for its keys or for other long commands; nothing was written, \
                 try again"
            )),
            Self::NeedsMemory => ApiError::Busy(format!(
                "{what} needs memory that other large commands hold ([node] memory_max); nothing was written, try again"
            )),
            Self::Failed(why) => why,
        }
    }
}

/// A limit, in steps or in time, on one unit of work.
#[derive(Debug, Clone)]
pub(in crate::api) struct Budget {
    /// The steps left until the budget is spent, or until `time` is checked.
    steps: Cell<usize>,
    /// `None` for a budget of steps alone.
    time: Option<(Deadline, CancelToken)>,
}

impl Budget {
    pub(in crate::api) fn of_steps(steps: usize) -> Self {
        Self { steps: Cell::new(steps), time: None }
    }

    /// A budget that lasts until the deadline, as long as the result is wanted.
    pub(in crate::api) fn until(deadline: Deadline, wanted: &CancelToken) -> Self {
        Self { steps: Cell::new(0), time: Some((deadline, wanted.clone())) }
    }

    /// Deducts the cost of work that is about to be done.
    pub(in crate::api) fn charge(&self, steps: usize) -> Result<(), Stop> {
        match self.steps.get().checked_sub(steps) {
            Some(left) => self.steps.set(left),
            None if self.allows_long_work() => self.steps.set(UNCHECKED_STEPS_MAX),
            None => return Err(Stop::BudgetExhausted),
        }
        Ok(())
    }

    /// Whether work of unknown cost may proceed. Never true for a budget of steps.
    pub(in crate::api) fn allows_long_work(&self) -> bool {
        self.time.as_ref().is_some_and(|(deadline, wanted)| wanted.is_still_wanted() && !deadline.left().is_zero())
    }

    /// The steps left. Only meaningful for a budget of steps.
    pub(in crate::api) fn steps_left(&self) -> usize {
        self.steps.get()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::clock::ManualClock;

    #[test]
    fn a_budget_ends_with_its_steps_its_time_or_its_client() {
        let budget = Budget::of_steps(10);
        assert_eq!([budget.charge(10), budget.charge(1)], [Ok(()), Err(Stop::BudgetExhausted)]);
        let (manual, waiting) = (ManualClock::new(0), Arc::new(()));
        let clock: Arc<dyn Clock> = manual.clone();
        let deadlines = [2, 60].map(|seconds| Deadline::after(&clock, Duration::from_secs(seconds)));
        let [short, long] =
            deadlines.clone().map(|deadline| Budget::until(deadline, &CancelToken::as_long_as(&waiting)));
        manual.advance(Duration::from_secs(2));
        assert_eq!([short.charge(SLICE_STEPS), long.charge(SLICE_STEPS)], [Err(Stop::BudgetExhausted), Ok(())]);
        // The expired deadline still gives the replicas half of its 2 s. The other gives what is left of its 60 s.
        assert_eq!(deadlines.map(|deadline| deadline.replication_timeout().as_secs()), [1, 58]);
        drop(waiting);
        assert_eq!(long.charge(SLICE_STEPS), Err(Stop::BudgetExhausted));
    }
}

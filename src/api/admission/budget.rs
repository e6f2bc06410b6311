//! Counts work, so that it can make way for others or be stopped.
//!
//! Work is counted in *steps*, before it is done. A step is about a nanosecond: a look at one byte. A task that serves counts in a
//! [`Slice`], and lets other tasks run after each. Work that cannot pause pays from a [`Budget`], and ends when that is spent.

use std::cell::Cell;
use std::sync::{Arc, Weak};
use std::time::Duration;

use crate::api::error::ApiError;
use crate::clock::Clock;
use crate::collections::paged::WantedPage;
use crate::types::Key;

/// What a task does before it lets others run.
pub(in crate::api) const SLICE_STEPS: usize = 1 << 20;
/// Less work than this is not worth another thread.
pub(in crate::api) const SMALL_STEPS_MAX: usize = SLICE_STEPS / 8;
/// What it takes to deal with one command, or one key of many.
pub(in crate::api) const ITEM_STEPS: usize = 256;
/// What it takes to look a key up in a file.
pub(in crate::api) const READ_STEPS: usize = 32 * ITEM_STEPS;
/// What it takes to go through a table of the node, or to begin a job of several keys.
pub(in crate::api) const LARGE_ITEM_STEPS: usize = SLICE_STEPS / 32;
/// How much is done between two looks at the clock.
const UNCHECKED_STEPS_MAX: usize = 1 << 16;

/// What it takes to copy so many bytes.
pub(in crate::api) fn copy_steps(bytes: usize) -> usize {
    bytes / 8
}

/// What a task has done since it last let others run.
#[derive(Debug, Default)]
pub(in crate::api) struct Slice(usize);

impl Slice {
    pub(in crate::api) fn spend(&mut self, steps: usize) {
        self.0 = self.0.saturating_add(steps);
    }

    pub(in crate::api) fn spent(&self) -> usize {
        self.0
    }

    /// True where nothing more is to be begun. At least a whole slice lies between a [pause](Self::pause) and this.
    pub(in crate::api) fn is_overdrawn(&self) -> bool {
        self.0 >= 2 * SLICE_STEPS
    }

    /// Counts `steps`, and lets other tasks run if that ends the slice.
    pub(in crate::api) async fn pause(&mut self, steps: usize) {
        self.spend(steps);
        if self.0 >= SLICE_STEPS {
            self.0 = 0;
            tokio::task::yield_now().await;
        }
    }
}

/// Tells a job whether its result is still waited for.
#[derive(Debug, Clone)]
pub(in crate::api) struct Wanted(Weak<()>);

impl Wanted {
    pub(in crate::api) fn as_long_as(waiting: &Arc<()>) -> Self {
        Self(Arc::downgrade(waiting))
    }

    pub(in crate::api) fn still(&self) -> bool {
        self.0.strong_count() > 0
    }
}

/// When a request has to be over.
#[derive(Debug, Clone)]
pub(in crate::api) struct Deadline {
    clock: Arc<dyn Clock>,
    started: Duration,
    /// All the time that it has.
    pub(in crate::api) within: Duration,
}

impl Deadline {
    pub(in crate::api) fn after(clock: &Arc<dyn Clock>, within: Duration) -> Self {
        Self { clock: Arc::clone(clock), started: clock.monotonic(), within }
    }

    pub(in crate::api) fn left(&self) -> Duration {
        self.within.saturating_sub(self.clock.monotonic().saturating_sub(self.started))
    }

    /// Moves its end back by a time that does not count.
    pub(in crate::api) fn postpone(&mut self, by: Duration) {
        self.started += by;
    }

    /// How long to wait for the replicas. With the last moments alone, a healthy cluster would leave the outcome unknown.
    pub(in crate::api) fn for_replicas(&self) -> Duration {
        self.left().max(self.within / 2)
    }
}

/// Why work came to nothing.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(in crate::api) enum Stop {
    /// Its budget is spent.
    Spent,
    /// Its time is over, and it has waited for the larger part of that.
    Waited,
    /// It lists keys, and is to run again once this node's copy has caught up.
    NeedsList,
    /// It uses many keys that it was not given, and is to run again with the time of a large transaction.
    NeedsTime,
    /// It has not found these pages, and is to run again once they were looked for.
    NeedsPages(Box<MissingPages>),
    /// It makes a collection too large for one value, and is to run again once the cluster has said whether that may get pages.
    NeedsLevel,
    /// Other commands hold the memory that it needs, and it is to run again once it has waited for that.
    NeedsMemory,
    Failed(ApiError),
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(in crate::api) struct MissingPages {
    pub(in crate::api) pages: Vec<WantedPage>,
    /// The keys of their heads.
    pub(in crate::api) heads: Vec<Key>,
}

impl From<ApiError> for Stop {
    fn from(why: ApiError) -> Self {
        Self::Failed(why)
    }
}

impl Stop {
    /// What to tell the client of `what`, such as "the script", that had so much time.
    pub(in crate::api) fn error(self, what: &str, within: Duration) -> ApiError {
        let within = humantime::format_duration(within);
        match self {
            Self::Spent => ApiError::TooLarge(format!(
                "{what} took too much time (it may take {within}; do less at once): it was stopped, and nothing was written"
            )),
            Self::Waited | Self::NeedsList | Self::NeedsTime | Self::NeedsPages(_) | Self::NeedsLevel => {
                ApiError::Busy(format!(
                    "{what} may take {within}, and spent that waiting for its keys or for other long commands; nothing was written, \
                 try again"
                ))
            }
            Self::NeedsMemory => ApiError::Busy(format!(
                "{what} needs memory that other large commands hold ([node] memory_max); nothing was written, try again"
            )),
            Self::Failed(why) => why,
        }
    }
}

/// What one piece of work may take.
#[derive(Debug, Clone)]
pub(in crate::api) struct Budget {
    /// Steps until it ends, or until `time` is looked at.
    steps: Cell<usize>,
    time: Option<(Deadline, Wanted)>,
}

impl Budget {
    pub(in crate::api) fn of_steps(steps: usize) -> Self {
        Self { steps: Cell::new(steps), time: None }
    }

    /// Lasts until the deadline, while the result is wanted.
    pub(in crate::api) fn until(deadline: Deadline, wanted: &Wanted) -> Self {
        Self { steps: Cell::new(0), time: Some((deadline, wanted.clone())) }
    }

    /// Pays for what is about to be done.
    pub(in crate::api) fn pay(&self, steps: usize) -> Result<(), Stop> {
        match self.steps.get().checked_sub(steps) {
            Some(left) => self.steps.set(left),
            None if self.has_time() => self.steps.set(UNCHECKED_STEPS_MAX),
            None => return Err(Stop::Spent),
        }
        Ok(())
    }

    /// Whether work of unknown cost may go on. It may not on a budget of steps.
    pub(in crate::api) fn has_time(&self) -> bool {
        self.time.as_ref().is_some_and(|(deadline, wanted)| wanted.still() && !deadline.left().is_zero())
    }

    /// Of a budget of steps.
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
        assert_eq!([budget.pay(10), budget.pay(1)], [Ok(()), Err(Stop::Spent)]);
        let (manual, waiting) = (ManualClock::new(0), Arc::new(()));
        let clock: Arc<dyn Clock> = manual.clone();
        let deadlines = [2, 60].map(|seconds| Deadline::after(&clock, Duration::from_secs(seconds)));
        let [short, long] = deadlines.clone().map(|deadline| Budget::until(deadline, &Wanted::as_long_as(&waiting)));
        manual.advance(Duration::from_secs(2));
        assert_eq!([short.pay(SLICE_STEPS), long.pay(SLICE_STEPS)], [Err(Stop::Spent), Ok(())]);
        assert_eq!(deadlines.map(|deadline| deadline.for_replicas().as_secs()), [1, 58]);
        drop(waiting);
        assert_eq!(long.pay(SLICE_STEPS), Err(Stop::Spent));
    }
}

//! Time: the `Clock` trait, two clocks that adjust the system's, and the hybrid logical clock that issues ballots. Each builds on the one
//! before it:
//!
//! | clock | what it shows | file |
//! | --- | --- | --- |
//! | the system's | whatever the operating system says | outside this crate |
//! | `CorrectedClock` | the *date*: the system's time, corrected if a majority of the voters contradicts it | `corrected.rs` |
//! | `SteadyClock` | the *cluster's time*: the date plus a `ClockOffset`, so that it runs on when clocks are set | `steady.rs` |
//! | `HybridClock` | ballots: the cluster's time and the proposer's slot, always rising | `hybrid.rs` |
//!
//! Protocol code never asks for the time; it is handed [`Now`]. Correctness never depends on any of this, only progress does.

mod corrected;
mod hybrid;
mod steady;

use std::time::Duration;

pub use corrected::{CorrectedClock, correction, is_correction_obsolete, is_system_clock_right};
pub use hybrid::{HybridClock, TooFarAhead};
#[doc(hidden)]
pub use steady::{ClockOffset, SteadyClock};

/// One reading of the wall clock and the monotonic clock.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Now {
    /// Unix nanoseconds by the clock that was read; may jump either way.
    pub wall: i64,
    /// Time since some fixed moment of this process; never goes back. For timeouts.
    pub monotonic: Duration,
}

/// Where time comes from. One is made in `main` and handed down.
pub trait Clock: Send + Sync + std::fmt::Debug + 'static {
    /// Reads both clocks.
    fn now(&self) -> Now;

    /// Reads the monotonic clock alone.
    fn monotonic(&self) -> Duration {
        self.now().monotonic
    }
}

/// A duration in nanoseconds, saturating at the largest value.
#[doc(hidden)]
pub fn nanos(duration: Duration) -> i64 {
    i64::try_from(duration.as_nanos()).unwrap_or(i64::MAX)
}

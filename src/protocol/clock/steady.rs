//! The *cluster's time*, by which ballots are numbered and values expire. It starts out as the *date*, which is what the nodes' wall clocks
//! show, but runs on steadily when those are set. `cluster/timekeeping/` decides what it is, and `SteadyClock` lets any thread read it.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicI64, Ordering};
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::{Clock, Now, nanos};
use crate::types::Expiry;

/// The clock offset: how far the cluster's time is ahead of the date. It is zero unless clocks were set. It
/// is in whole seconds, so that all nodes arrive at exactly the same value. Values expire by the cluster's time, while clients use dates.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[doc(hidden)]
pub struct ClockOffset(i64);

impl ClockOffset {
    pub const NONE: Self = Self(0);
    const SECOND: i64 = 1_000_000_000;

    /// The offset in whole seconds that is nearest to this many nanoseconds.
    pub(crate) fn nearest(nanos: i64) -> Self {
        Self(nanos.saturating_add(Self::SECOND / 2).div_euclid(Self::SECOND))
    }

    pub fn of_seconds(seconds: i64) -> Self {
        Self(seconds)
    }

    pub fn seconds(self) -> i64 {
        self.0
    }

    pub fn nanos(self) -> i64 {
        self.0.saturating_mul(Self::SECOND)
    }

    /// The cluster's time at a date, both in nanoseconds.
    pub fn time_at(self, date: i64) -> i64 {
        date.saturating_add(self.nanos())
    }

    /// The date at a moment of the cluster's time.
    pub fn date_at(self, time: i64) -> i64 {
        time.saturating_sub(self.nanos())
    }

    /// An expiry converted to a date, as clients see it.
    pub fn to_date(self, expires: Expiry) -> Expiry {
        Expiry(self.date_at(expires.0))
    }
}

/// The cluster's time as a node's driver last determined it, advanced by the monotonic clock. Setting the system's clock does not move it.
#[derive(Debug)]
#[doc(hidden)]
pub struct SteadyClock {
    inner: Arc<dyn Clock>,
    /// The cluster's time at which the monotonic clock showed zero.
    origin: AtomicI64,
    clock_offset: AtomicI64,
    is_in_doubt: AtomicBool,
    logged: AtomicI64,
}

impl SteadyClock {
    /// Begins `clock_offset` ahead of what `inner` shows.
    pub fn new(inner: Arc<dyn Clock>, clock_offset: ClockOffset) -> Arc<Self> {
        let date = inner.now();
        let clock = Self {
            inner,
            origin: AtomicI64::default(),
            clock_offset: AtomicI64::default(),
            is_in_doubt: AtomicBool::default(),
            logged: AtomicI64::default(),
        };
        let is_in_doubt = true;
        clock.set(Now { wall: clock_offset.time_at(date.wall), ..date }, clock_offset, is_in_doubt);
        Arc::new(clock)
    }

    /// Makes the clock show `time.wall` at the moment `time.monotonic`, and run on from there.
    pub fn set(&self, time: Now, clock_offset: ClockOffset, is_in_doubt: bool) {
        self.origin.store(time.wall.saturating_sub(nanos(time.monotonic)), Ordering::Relaxed);
        self.clock_offset.store(clock_offset.0, Ordering::Relaxed);
        self.is_in_doubt.store(is_in_doubt, Ordering::Release);
    }

    /// Tells the driver that the Raft log has a write of this time.
    pub fn note_logged(&self, time: i64) {
        self.logged.fetch_max(time, Ordering::Relaxed);
    }

    /// The latest such time. It is ahead of the clocks if they once were ahead.
    pub fn logged(&self) -> i64 {
        self.logged.load(Ordering::Relaxed)
    }

    /// Whether this node's time may still turn out to be far from the cluster's.
    pub fn is_in_doubt(&self) -> bool {
        self.is_in_doubt.load(Ordering::Acquire)
    }

    pub fn clock_offset(&self) -> ClockOffset {
        ClockOffset(self.clock_offset.load(Ordering::Relaxed))
    }

    /// The cluster's time, in `wall`, at this reading of the monotonic clock.
    pub fn at(&self, monotonic: Duration) -> Now {
        Now { wall: self.origin.load(Ordering::Relaxed).saturating_add(nanos(monotonic)), monotonic }
    }
}

impl Clock for SteadyClock {
    fn now(&self) -> Now {
        self.at(self.inner.monotonic())
    }
}

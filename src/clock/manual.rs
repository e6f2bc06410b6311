//! The clock of tests.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;

use super::{Clock, Now, nanos};

/// A clock that moves only when told to: for tests and simulation.
#[derive(Debug)]
pub struct ManualClock(Mutex<Now>);

impl ManualClock {
    /// Starts at `wall` Unix nanoseconds.
    #[must_use]
    pub fn new(wall: i64) -> Arc<Self> {
        Arc::new(Self(Mutex::new(Now { wall, monotonic: Duration::ZERO })))
    }

    /// Lets `by` pass on both clocks.
    pub fn advance(&self, by: Duration) {
        let mut now = self.0.lock();
        now.monotonic += by;
        now.wall += nanos(by);
    }

    /// Moves the wall clock alone by `nanos`, as a careless administrator would.
    pub fn jump(&self, nanos: i64) {
        self.0.lock().wall += nanos;
    }
}

impl Clock for ManualClock {
    fn now(&self) -> Now {
        *self.0.lock()
    }
}

//! The only reader of the operating system's clocks.

use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use super::{Clock, Now};

/// The latest wall clock reading that is believed, in Unix nanoseconds: in the year 2116. Ballots only rise, so a clock that
/// shows the largest possible time would use them all up.
const WALL_NANOS_MAX: i64 = 1 << 62;

/// The operating system's clocks. The monotonic part follows tokio's time, so a paused runtime pauses it too.
#[derive(Debug)]
pub struct OsClock {
    started: tokio::time::Instant,
}

impl OsClock {
    /// A new clock behind an `Arc`. Its monotonic time starts at zero, so readings of different clocks cannot be compared.
    #[must_use]
    #[expect(clippy::disallowed_methods, reason = "the one place that reads OS time")]
    pub fn shared() -> Arc<dyn Clock> {
        Arc::new(Self { started: tokio::time::Instant::now() })
    }
}

impl Clock for OsClock {
    #[expect(clippy::disallowed_methods, reason = "the one place that reads OS time")]
    fn now(&self) -> Now {
        let wall = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        let wall = i64::try_from(wall.as_nanos()).unwrap_or(WALL_NANOS_MAX).min(WALL_NANOS_MAX);
        Now { wall, monotonic: self.monotonic() }
    }

    fn monotonic(&self) -> Duration {
        self.started.elapsed()
    }
}

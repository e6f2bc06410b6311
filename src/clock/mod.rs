//! Time: the only reader of the operating system's clocks, and the hybrid logical clock that numbers rounds.
//!
//! Protocol code never asks for the time; it is handed [`Now`]. Correctness never depends on any of this, only
//! progress does.

mod manual;
mod os;

pub use manual::ManualClock;
pub use os::OsClock;
pub use outrigger_protocol::clock::{
    Clock, CorrectedClock, HybridClock, Now, TooFarAhead, correction, is_correction_obsolete, is_system_clock_right,
};
pub(crate) use outrigger_protocol::clock::{ClockOffset, SteadyClock, nanos};

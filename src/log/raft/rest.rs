//! When a voter sends heartbeats, and when it campaigns. Pure. Times are monotonic.
//!
//! A group that nobody needs *rests*: it has no heartbeats, and no elections. An origin that needs a leader tells all voters, and each
//! decides by itself. A leader stays awake longer than a follower, so no follower takes its rest for its death.

use std::time::Duration;

/// How often an origin repeats that it needs a leader.
pub(crate) const NEED_EVERY: Duration = Duration::from_secs(1);
const FOLLOWER_AWAKE: Duration = Duration::from_secs(3);
const LEADER_AWAKE: Duration = Duration::from_secs(5);

#[derive(Debug, Clone, Copy)]
pub(crate) struct Rest {
    last_need: Duration,
    /// The need that has ended a follower's last rest.
    woken: Duration,
}

impl Rest {
    /// A voter starts awake.
    pub(crate) fn new(now: Duration) -> Self {
        Self { last_need: now, woken: now }
    }

    /// Returns whether that may have ended a rest.
    pub(crate) fn on_need(&mut self, now: Duration) -> bool {
        let has_rested = now >= std::mem::replace(&mut self.last_need, now) + FOLLOWER_AWAKE;
        if has_rested {
            self.woken = now;
        }
        has_rested
    }

    /// For how much longer a leader sends heartbeats. `None` while it rests.
    pub(crate) fn heartbeats_left(&self, now: Duration) -> Option<Duration> {
        (self.last_need + LEADER_AWAKE).checked_sub(now).filter(|left| !left.is_zero())
    }

    /// For how long a follower has missed its leader, if it has last heard of one `silent_for` ago. `None` while it rests.
    pub(crate) fn missed_for(&self, now: Duration, silent_for: Duration) -> Option<Duration> {
        (now < self.last_need + FOLLOWER_AWAKE).then(|| silent_for.min(now.saturating_sub(self.woken)))
    }
}

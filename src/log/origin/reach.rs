//! Whether a node is *cut off*: no leader has been in its reach for longer than an election takes.
//!
//! A broken stream shows that at once. A silent one takes seconds to break, so a leader that owes an answer is asked for a sign of life.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use outrigger_protocol::clock::Clock;
use tokio::sync::watch;

/// How long a node may have no leader, or get no sign of life beyond the round trips.
pub(super) const ELECTION_TIME_MAX: Duration = Duration::from_millis(500);
/// The same after its start, when it has to find the voters first.
const START_TIME_MAX: Duration = Duration::from_secs(2);
/// How long a leader may be silent before it is asked.
pub(super) const SILENCE_MAX: Duration = Duration::from_millis(200);

pub(super) struct Reach {
    clock: Arc<dyn Clock>,
    /// When this node is cut off, on the monotonic clock. `None` before its first use, and while it has a leader that it need not ask for a sign of life.
    cut_off_at: watch::Sender<Option<Duration>>,
    started_at: Duration,
    /// Counts the signs of life.
    signs: AtomicU64,
}

impl Reach {
    pub(super) fn new(clock: Arc<dyn Clock>) -> Self {
        Self { cut_off_at: watch::Sender::default(), started_at: clock.monotonic(), clock, signs: AtomicU64::new(0) }
    }

    pub(super) fn on_first_use(&self) {
        let left_of_start = (self.started_at + START_TIME_MAX).saturating_sub(self.clock.monotonic());
        self.cut_off_in(left_of_start.max(ELECTION_TIME_MAX));
    }

    pub(super) fn signs(&self) -> u64 {
        self.signs.load(Ordering::Relaxed)
    }

    pub(super) fn on_sign_of_leader(&self) {
        self.signs.fetch_add(1, Ordering::Relaxed);
        self.cut_off_at.send_if_modified(|at| at.take().is_some());
    }

    /// Unless a leader gives a sign within this time.
    pub(super) fn cut_off_in(&self, time: Duration) {
        self.cut_off_at.send_if_modified(|at| at.is_none() && at.replace(self.clock.monotonic() + time).is_none());
    }

    pub(super) fn is_cut_off(&self) -> bool {
        self.cut_off_at.borrow().is_some_and(|at| at <= self.clock.monotonic())
    }

    pub(super) async fn cut_off(&self) {
        let mut changes = self.cut_off_at.subscribe();
        while !self.is_cut_off() {
            let at = changes.wait_for(Option::is_some).await.ok().and_then(|at| *at).unwrap_or_default();
            tokio::time::sleep(at.saturating_sub(self.clock.monotonic())).await;
        }
    }

    pub(super) async fn leader_found(&self) {
        let _ = self.cut_off_at.subscribe().wait_for(Option::is_none).await;
    }
}

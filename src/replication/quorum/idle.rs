//! A shared timer with which an idle observer does its periodic work rarely, and all in one wake-up. Waking costs more than the work
//! itself, and a fleet pays that cost in every pod.

use std::time::Duration;

use tokio::sync::watch;

/// The driver's slow tick while the node is idle.
pub(super) const IDLE_TICK: Duration = Duration::from_secs(2);

/// The channel's value says whether the node is idle. Every `tick` wakes the idle sleepers, even if the value stays the same.
#[derive(Debug, Clone, Default)]
pub(crate) struct IdleTimer(watch::Sender<bool>);

impl IdleTimer {
    /// Called at each slow tick, and when the node gets work.
    pub(super) fn tick(&self, is_idle: bool) {
        self.0.send_replace(is_idle);
    }

    /// Sleeps for `period`. On an idle observer it sleeps until the next tick instead, or until there is something to do.
    pub(crate) async fn sleep(&self, period: Duration) {
        let mut ticks = self.0.subscribe();
        let is_idle = *ticks.borrow_and_update();
        if is_idle {
            // Cannot fail: this timer holds the sender.
            let _ = ticks.changed().await;
        } else {
            tokio::time::sleep(period).await;
        }
    }
}

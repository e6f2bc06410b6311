//! A shared timer with which an idle node does its periodic work rarely, and all in one wake-up. Waking costs more than the work
//! itself, and a fleet pays that cost in every pod.

use std::time::Duration;

use tokio::sync::watch;

/// The channel holds the interval between ticks while the node is idle, and `None` while it is not. Every `tick` wakes the idle sleepers,
/// even if the value stays the same.
#[derive(Debug, Clone, Default)]
pub(crate) struct IdleTimer(watch::Sender<Option<Duration>>);

impl IdleTimer {
    /// Called at each slow tick, and when the node gets work.
    pub(super) fn tick(&self, idle_interval: Option<Duration>) {
        self.0.send_replace(idle_interval);
    }

    /// Sleeps for `period`. An idle node counts its ticks instead, rounded up, and wakes early if it gets work.
    pub(crate) async fn sleep(&self, period: Duration) {
        let mut ticks = self.0.subscribe();
        if ticks.borrow().is_none() {
            return tokio::time::sleep(period).await;
        }
        let mut left = period;
        while !left.is_zero() {
            let Some(interval) = *ticks.borrow_and_update() else { return };
            left = left.saturating_sub(interval);
            // Cannot fail: this timer holds the sender.
            let _ = ticks.changed().await;
        }
    }

    /// On an idle node, waits for the next tick or for work. Otherwise returns at once.
    pub(super) async fn delay_while_idle(&self) {
        let mut ticks = self.0.subscribe();
        if ticks.borrow_and_update().is_some() {
            let _ = ticks.changed().await;
        }
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;
    use crate::timers::VOTER_IDLE_TICK;

    #[tokio::test(start_paused = true)]
    async fn an_idle_node_sleeps_for_whole_ticks_until_it_gets_work() {
        let timer = IdleTimer::default();
        timer.tick(Some(VOTER_IDLE_TICK));
        let mut sleepers =
            [200, 1_000, 2_000].map(|millis| Box::pin(timer.sleep(Duration::from_millis(millis)).fuse()));
        // Whether each sleeper has ended since the last call.
        let mut ended = || sleepers.each_mut().map(|sleeper| sleeper.now_or_never().is_some());
        assert_eq!(ended(), [false, false, false]);
        tokio::time::advance(Duration::from_secs(5)).await;
        assert_eq!(ended(), [false, false, false], "no sleeper has a timer of its own");
        timer.tick(Some(VOTER_IDLE_TICK));
        assert_eq!(ended(), [true, false, false]);
        timer.tick(Some(VOTER_IDLE_TICK));
        assert_eq!(ended(), [false, true, false]);
        timer.tick(None);
        assert_eq!(ended(), [false, false, true], "work ends the sleep early");
    }
}

//! A shared timer with which a node does all its periodic work in the wake-ups of the driver's slow tick, and so rarely while it is idle.
//! Waking costs more than the work itself, and a fleet pays that cost in every pod.

use std::time::Duration;

use tokio::sync::watch;

use crate::timers::SLOW_TICK;

/// The channel holds the interval until the next tick, or `None` while no driver runs. Every `tick` wakes the sleepers, even if the value
/// stays the same.
#[derive(Debug, Clone, Default)]
pub(crate) struct IdleTimer(watch::Sender<Option<Duration>>);

impl IdleTimer {
    /// Called at each slow tick. An idle node that gets work has one at once.
    pub(super) fn tick(&self, interval: Duration) {
        self.0.send_replace(Some(interval));
    }

    /// No further tick comes.
    pub(super) fn stop(&self) {
        self.0.send_replace(None);
    }

    /// Sleeps for as many ticks as make up `period`, of which the first may have begun already. An idle node wakes early if it gets work.
    pub(crate) async fn sleep(&self, period: Duration) {
        let (mut ticks, mut left, mut last_interval) = (self.0.subscribe(), period, Duration::ZERO);
        while !left.is_zero() {
            let Some(interval) = *ticks.borrow_and_update() else { return tokio::time::sleep(left).await };
            if interval < std::mem::replace(&mut last_interval, interval) {
                return;
            }
            left = left.saturating_sub(interval);
            // Cannot fail: this timer holds the sender.
            let _ = ticks.changed().await;
        }
    }

    /// On an idle node, waits for the next tick or for work. Otherwise returns at once.
    pub(super) async fn delay_while_idle(&self) {
        let mut ticks = self.0.subscribe();
        if *ticks.borrow_and_update() > Some(SLOW_TICK) {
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
        timer.tick(VOTER_IDLE_TICK);
        let mut sleepers =
            [200, 1_000, 2_000].map(|millis| Box::pin(timer.sleep(Duration::from_millis(millis)).fuse()));
        // Whether each sleeper has ended since the last call.
        let mut ended = || sleepers.each_mut().map(|sleeper| sleeper.now_or_never().is_some());
        assert_eq!(ended(), [false, false, false]);
        tokio::time::advance(Duration::from_secs(5)).await;
        assert_eq!(ended(), [false, false, false], "no sleeper has a timer of its own");
        timer.tick(VOTER_IDLE_TICK);
        assert_eq!(ended(), [true, false, false]);
        timer.tick(VOTER_IDLE_TICK);
        assert_eq!(ended(), [false, true, false]);
        timer.tick(SLOW_TICK);
        assert_eq!(ended(), [false, false, true], "work ends the sleep early");
    }

    #[tokio::test(start_paused = true)]
    async fn a_busy_node_sleeps_for_ticks_too_until_its_driver_ends() {
        let timer = IdleTimer::default();
        timer.tick(SLOW_TICK);
        let [mut short, mut long] = [1, 5].map(|ticks| Box::pin(timer.sleep(ticks * SLOW_TICK)));
        assert!(
            tokio::time::timeout(10 * SLOW_TICK, futures_util::future::select(&mut short, &mut long)).await.is_err()
        );
        timer.tick(SLOW_TICK);
        assert!(short.now_or_never().is_some());
        timer.stop();
        assert!(tokio::time::timeout(10 * SLOW_TICK, long).await.is_ok());
    }
}

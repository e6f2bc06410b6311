//! Whether this node is *behind*: it has to suspect that it has missed writes, and could ask a majority about them.
//!
//! A node is behind from its start, and from the end of an outage, until it has compared its rows with a majority of each shard's
//! replicas. It is also behind after its process was paused, because its peers may have closed their connections meanwhile.

use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};
use std::time::Duration;

use tokio::sync::watch;

use super::status::QuorumStatus;
use crate::clock::{Clock, nanos};
use crate::timers::CONNECT_WITHIN;
use crate::timers::OWN_HEARTBEAT_EVERY;
use crate::timers::OWN_PAUSE_MAX;
use crate::timers::SUSPECT_AFTER_PAUSE;

/// Detects that the process was paused. Readers check it themselves, since they may run before the driver does after a pause.
#[derive(Debug)]
struct Heartbeat {
    clock: Arc<dyn Clock>,
    /// When the next heartbeat is overdue, in nanoseconds of the monotonic clock.
    deadline: AtomicI64,
}

impl Heartbeat {
    fn is_overdue(&self) -> bool {
        nanos(self.clock.monotonic()) > self.deadline.load(Ordering::Acquire)
    }

    /// A late heartbeat changes nothing: it stays overdue until the driver has noticed.
    fn beat(&self) {
        let now = self.clock.monotonic();
        let next = |deadline| (nanos(now) <= deadline).then(|| nanos(now + OWN_PAUSE_MAX));
        let _ = self.deadline.fetch_update(Ordering::Release, Ordering::Relaxed, next);
    }

    fn reset(&self) {
        self.deadline.store(nanos(self.clock.monotonic() + OWN_PAUSE_MAX), Ordering::Release);
    }
}

/// The driver's end: it decides whether the node is behind.
pub(super) struct Lag {
    heartbeat: Arc<Heartbeat>,
    /// Until then a node that starts expects its majority. None once it has met one.
    connecting_until: Option<Duration>,
    /// Until then a node that was paused does not trust its connections.
    distrust_connections_until: Duration,
    /// Whether the node was a member of the cluster at the last update.
    was_joined: bool,
    is_behind: watch::Sender<bool>,
}

/// The readers' end of a [`Lag`].
#[derive(Clone)]
pub(super) struct LagWatch {
    heartbeat: Arc<Heartbeat>,
    is_behind: watch::Receiver<bool>,
}

impl Lag {
    /// For a node that starts.
    pub(super) fn new(clock: Arc<dyn Clock>) -> (Self, LagWatch) {
        let (is_behind, published) = watch::channel(true);
        let connecting_until = Some(clock.monotonic() + CONNECT_WITHIN);
        // The node is behind anyway until its driver runs, however long it replays its journal.
        let heartbeat = Arc::new(Heartbeat { clock, deadline: AtomicI64::new(i64::MAX) });
        let watch = LagWatch { heartbeat: heartbeat.clone(), is_behind: published };
        (
            Self {
                heartbeat,
                connecting_until,
                distrust_connections_until: Duration::ZERO,
                was_joined: false,
                is_behind,
            },
            watch,
        )
    }

    /// Whether the node has only just started, and has met no majority yet.
    pub(super) fn is_connecting(&self) -> bool {
        self.connecting_until.is_some()
    }

    /// Decides whether the node is behind, and publishes that. `has_to_compare` says that a reachable voter may have rows that this node
    /// lacks, and that the two have not compared their rows yet.
    pub(super) fn update(&mut self, status: &QuorumStatus, has_to_compare: bool) {
        let was_paused = self.heartbeat.is_overdue();
        let now = self.heartbeat.clock.monotonic();
        if was_paused {
            self.distrust_connections_until = now + SUSPECT_AFTER_PAUSE;
        }
        // Each of the status fields below is the reason for a problem, or `None`. A node that is fenced (`barred`) never counts as behind.
        // Nor does one with a full disk, which can neither catch up nor store what a quorum reports.
        let can_catch_up = status.barred.is_none() && status.full.is_none();
        let has_majority = status.not_joined.is_none() && status.no_quorum.is_none();
        // An observer that was removed while it was away learns so from its majority, and has to join again.
        if std::mem::replace(&mut self.was_joined, status.not_joined.is_none()) && status.not_joined.is_some() {
            self.connecting_until = Some(now + CONNECT_WITHIN);
        }
        self.connecting_until.take_if(|until| has_majority || now >= *until);
        let is_unsure = self.connecting_until.is_some() || now < self.distrust_connections_until;
        let is_behind = can_catch_up && (is_unsure || (has_majority && has_to_compare));
        self.is_behind.send_if_modified(|published| {
            // Under the channel's lock, so that no reader sees the new deadline with the old verdict.
            if was_paused {
                self.heartbeat.reset();
            }
            std::mem::replace(published, is_behind) != is_behind || was_paused
        });
    }
}

impl LagWatch {
    pub(super) fn is_behind(&self) -> bool {
        self.heartbeat.is_overdue() || *self.is_behind.borrow()
    }

    /// Waits until the node is not behind, or its driver has ended.
    pub(super) async fn caught_up(&self) {
        let _ = self.is_behind.clone().wait_for(|is_behind| !is_behind && !self.heartbeat.is_overdue()).await;
    }

    /// Beats for ever. It runs as a task of its own, so that a long step of the driver is not taken for a pause.
    pub(super) async fn send_heartbeats(self) {
        loop {
            self.heartbeat.beat();
            tokio::time::sleep(OWN_HEARTBEAT_EVERY).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;
    use crate::clock::ManualClock;

    #[test]
    fn a_pause_shows_before_the_driver_runs_and_until_dead_connections_have_ended() {
        let (clock, ready) = (ManualClock::new(0), QuorumStatus::default());
        let (mut lag, watch) = Lag::new(clock.clone());
        // Runs heartbeats and the driver's updates for this many seconds, and returns whether the node is then behind.
        let run_for = |seconds: u32, lag: &mut Lag| {
            for _ in 0..seconds {
                clock.advance(OWN_HEARTBEAT_EVERY);
                watch.heartbeat.beat();
                lag.update(&ready, false);
            }
            assert_eq!(watch.is_behind(), watch.caught_up().now_or_never().is_none());
            watch.is_behind()
        };
        assert!(!run_for(10, &mut lag));
        // The process is paused for 8 s. Readers see that before the driver has run, and a late heartbeat does not hide it.
        clock.advance(Duration::from_secs(8));
        watch.heartbeat.beat();
        assert!(run_for(0, &mut lag));
        // Once the driver has noticed the pause, the node stays behind for `SUSPECT_AFTER_PAUSE`, which is 3 s.
        lag.update(&ready, false);
        assert!(run_for(2, &mut lag));
        assert!(!run_for(1, &mut lag));
    }
}

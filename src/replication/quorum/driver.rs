//! The driver's event loop. It waits for inputs, peer events, the journal and timers, passes them to [`Core`], and
//! decides how much goes into one batch.
//!
//! The core only queues what inputs cause. `Core::pump` ends each iteration, and turns that into *batches* for the journal and the peers.

use std::time::Duration;

use futures_util::future::OptionFuture;
use tokio::sync::{mpsc, watch};

use super::core::Core;
use super::idle::IdleTimer;
use super::input::Input;
use super::lag::Lag;
use super::status::QuorumStatus;
use crate::replication::journal::WriterEvent;
use crate::timers::SLOW_TICK;
use crate::transport::Event;

/// Maximum number of inputs and events that are handled before the resulting batches are sent.
const TAKEN_AT_ONCE: usize = 512;
/// With at least this many updates in flight, it pays to wait briefly for more.
const BUSY_UPDATES_MIN: usize = 8;
/// Fewer inputs are not worth a batch of their own while more wait.
const BATCH_INPUTS_MIN: usize = 16;
/// How many times in a row the driver yields to tasks that may have more inputs.
const YIELDS_MAX: usize = 4;
/// The shortest time between two looks at the deadlines of the rounds in flight.
const TICK: Duration = Duration::from_millis(2);
/// After this many slow ticks with nothing to do, a node is idle.
const QUIET_TICKS_MIN: usize = 20;

pub(super) struct Driver {
    core: Core,
    inbox: mpsc::Receiver<Input>,
    events: mpsc::Receiver<Event>,
    /// Reports of the journal's thread.
    journal_events: mpsc::UnboundedReceiver<WriterEvent>,
    /// Publishes the status.
    status_tx: watch::Sender<QuorumStatus>,
    /// Tells local reads whether this node is behind.
    lag: Lag,
    /// Passes the slow tick on to other tasks, for their periodic work.
    idle: IdleTimer,
    /// Slow ticks since the last request, write to the journal, or change of the status.
    quiet_ticks: usize,
    /// Inputs since the last batches went out.
    inputs_in_batch: usize,
}

impl Driver {
    /// Creates the driver and publishes its first status.
    pub(super) fn new(
        core: Core,
        inbox: mpsc::Receiver<Input>,
        events: mpsc::Receiver<Event>,
        journal_events: mpsc::UnboundedReceiver<WriterEvent>,
        status_tx: watch::Sender<QuorumStatus>,
        lag: Lag,
        idle: IdleTimer,
    ) -> Self {
        let mut driver =
            Self { core, inbox, events, journal_events, status_tx, lag, idle, quiet_ticks: 0, inputs_in_batch: 0 };
        driver.publish_status();
        driver
    }

    pub(super) async fn run(mut self) {
        // A timer that is merely not waited for would still wake the thread, so it exists only while something is due.
        let mut tick = std::pin::pin!(OptionFuture::<tokio::time::Sleep>::from(None));
        let (mut tick_due_at, mut last_tick) = (None, Duration::ZERO);
        let mut slow_tick = tokio::time::interval(SLOW_TICK);
        slow_tick.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        // The timer that spaces out the announcements of commits to observers. `flush_paced` returns the pause until its next call.
        let mut pace = std::pin::pin!(tokio::time::sleep(Duration::ZERO));
        let mut is_idle = false;
        while !self.core.is_finished() {
            tokio::select! {
                Some(event) = self.journal_events.recv() => self.handle_journal_event(event),
                Some(event) = self.events.recv() => {
                    let now = self.core.now();
                    self.core.on_event(now, event);
                }
                Some(input) = self.inbox.recv() => self.handle_input(input),
                Some(()) = &mut tick => {
                    let now = self.core.now();
                    (tick_due_at, last_tick) = (None, now.monotonic);
                    tick.set(None.into());
                    self.core.on_tick(now);
                }
                () = &mut pace, if self.core.has_paced_announcements() => {
                    let now = self.core.now();
                    pace.set(tokio::time::sleep(self.core.flush_paced(now)));
                }
                _ = slow_tick.tick() => {
                    let idle_tick = self.on_slow_tick();
                    is_idle = idle_tick.is_some();
                    if let Some(idle_tick) = idle_tick {
                        slow_tick.reset_after(idle_tick);
                    }
                }
            }
            self.drain_ready();
            for _ in 0..YIELDS_MAX {
                if self.core.in_flight() < BUSY_UPDATES_MIN || self.batch_is_full_enough() {
                    break;
                }
                // Let other tasks submit their inputs first, so that they share the batches: a batch costs more than
                // its contents.
                tokio::task::yield_now().await;
                if !self.drain_ready() {
                    break;
                }
            }
            let now = self.core.now();
            self.core.pump(now);
            let due_at = self.core.next_tick().map(|at| at.max(last_tick + TICK));
            if std::mem::replace(&mut tick_due_at, due_at) != due_at {
                tick.set(due_at.map(|at| tokio::time::sleep(at.saturating_sub(now.monotonic))).into());
            }
            // True if the node's readiness may have changed.
            let readiness_changed = self.core.take_readiness_changed();
            if readiness_changed {
                self.publish_status();
            }
            if readiness_changed || self.core.in_flight() > 0 {
                self.quiet_ticks = 0;
            }
            // An idle node has got work, so end the long pause of its slow tick.
            if self.quiet_ticks == 0 && std::mem::take(&mut is_idle) {
                slow_tick.reset_immediately();
            }
            if self.batch_is_full_enough() && !self.inbox.is_empty() {
                // Let the transport send these batches before the waiting inputs are taken (see `batch_is_full_enough`).
                tokio::task::yield_now().await;
            }
            self.inputs_in_batch = 0;
        }
        self.finish().await;
    }

    async fn finish(mut self) {
        self.idle.stop();
        // The next start may be of an older build, which votes at once.
        let terms_ended = tokio::time::sleep(self.core.give_up_leases());
        // Refuse the remaining inputs explicitly. No answer would mean "outcome unknown".
        self.inbox.close();
        while let Ok(input) = self.inbox.try_recv() {
            self.handle_input(input);
        }
        terms_ended.await;
        // Stopping the journal's thread waits for the disk. With the receiver dropped, it does not wait for free space
        // on a full disk.
        let Self { core, journal_events, .. } = self;
        drop(journal_events);
        let _ = crate::blocking::run(move || core.finish()).await;
    }

    /// Runs the periodic work. If the node is idle, returns the longer interval until the next slow tick.
    fn on_slow_tick(&mut self) -> Option<Duration> {
        let now = self.core.now();
        self.core.on_slow_tick(now, self.inbox.len() + self.events.len());
        self.publish_status();
        self.quiet_ticks = if self.core.may_be_idle(&self.status_tx.borrow()) { self.quiet_ticks + 1 } else { 0 };
        let idle_tick = (self.quiet_ticks >= QUIET_TICKS_MIN).then(|| self.core.idle_tick());
        self.idle.tick(idle_tick.unwrap_or(SLOW_TICK));
        idle_tick
    }

    fn handle_journal_event(&mut self, event: WriterEvent) {
        let now = self.core.now();
        self.core.on_journal_event(now, event);
        self.quiet_ticks = 0;
    }

    /// Publishes the core's status.
    fn publish_status(&mut self) {
        let status = self.core.status();
        // Update the lag first: clients are admitted once the status says so, and their reads must know by then if the node is behind.
        self.lag.update(&status, self.core.has_to_compare());
        self.core.publish_readiness(self.lag.is_connecting());
        self.status_tx.send_replace(status);
    }

    fn handle_input(&mut self, input: Input) {
        let now = self.core.now();
        self.core.on_input(now, input);
        self.inputs_in_batch += 1;
    }

    /// Whether the next batches hold half of all pending client updates. If one batch held them all, this node and its peers
    /// would be idle in alternation instead of working in parallel.
    fn batch_is_full_enough(&self) -> bool {
        self.inputs_in_batch >= BATCH_INPUTS_MIN && 2 * self.inputs_in_batch >= self.core.in_flight() + self.inbox.len()
    }

    /// Handles what has arrived in the meantime, so that it shares the next batches. Returns false if there was
    /// nothing.
    fn drain_ready(&mut self) -> bool {
        let mut any = false;
        while let Ok(event) = self.journal_events.try_recv() {
            any = true;
            self.handle_journal_event(event);
        }
        for _ in 0..TAKEN_AT_ONCE {
            // Read the time for each event: the previous one may have corrected the clock.
            let event = self.events.try_recv().map(|event| {
                let now = self.core.now();
                self.core.on_event(now, event);
            });
            let input = if self.batch_is_full_enough() { None } else { self.inbox.try_recv().ok() };
            if input.map(|input| self.handle_input(input)).is_none() && event.is_err() {
                break;
            }
            any = true;
        }
        any
    }
}

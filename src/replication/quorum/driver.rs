//! The task that does all the waiting for [`Core`], and decides how much goes into one batch.

use std::time::Duration;

use tokio::sync::{mpsc, watch};

use super::core::Core;
use super::input::Input;
use super::lag::Lag;
use super::status::QuorumStatus;
use crate::replication::journal::WriterEvent;
use crate::transport::Event;

/// Inputs and events taken in before what follows from them goes out.
const TAKEN_AT_ONCE: usize = 512;
/// Updates under way at once from which on it pays to wait a moment for more.
const CROWD: usize = 8;
/// Fewer inputs are not worth a batch of their own while more wait.
const BATCH_INPUTS_MIN: usize = 16;
/// How often in a row tasks that have more to bring may run first.
const YIELDS_MAX: usize = 4;
/// How often time passes for rounds in flight.
const TICK: Duration = Duration::from_millis(2);
/// How often the rest is looked after.
const SLOW_TICK: Duration = Duration::from_millis(100);

pub(super) struct Driver {
    core: Core,
    inbox: mpsc::Receiver<Input>,
    events: mpsc::Receiver<Event>,
    written: mpsc::UnboundedReceiver<WriterEvent>,
    shown: watch::Sender<QuorumStatus>,
    lag: Lag,
    /// Inputs since the last batches went out.
    taken: usize,
}

impl Driver {
    /// Shows its status at once.
    pub(super) fn new(
        core: Core,
        inbox: mpsc::Receiver<Input>,
        events: mpsc::Receiver<Event>,
        written: mpsc::UnboundedReceiver<WriterEvent>,
        shown: watch::Sender<QuorumStatus>,
        lag: Lag,
    ) -> Self {
        let mut driver = Self { core, inbox, events, written, shown, lag, taken: 0 };
        driver.show();
        driver
    }

    pub(super) async fn run(mut self) {
        let mut tick = tokio::time::interval(TICK);
        tick.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        let mut slow_tick = tokio::time::interval(SLOW_TICK);
        slow_tick.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        let mut pace = std::pin::pin!(tokio::time::sleep(Duration::ZERO));
        while !self.core.is_finished() {
            tokio::select! {
                Some(event) = self.written.recv() => {
                    let now = self.core.now();
                    self.core.on_writer(now, event);
                }
                Some(event) = self.events.recv() => {
                    let now = self.core.now();
                    self.core.on_event(now, event);
                }
                Some(input) = self.inbox.recv() => self.take(input),
                _ = tick.tick(), if self.core.is_busy() => {
                    let now = self.core.now();
                    self.core.on_tick(now);
                }
                () = &mut pace, if self.core.has_paced() => {
                    let now = self.core.now();
                    pace.set(tokio::time::sleep(self.core.flush_paced(now)));
                }
                _ = slow_tick.tick() => {
                    let now = self.core.now();
                    self.core.on_slow_tick(now, self.inbox.len() + self.events.len());
                    self.show();
                }
            }
            self.take_what_waits();
            for _ in 0..YIELDS_MAX {
                if self.core.under_way() < CROWD || self.has_half() {
                    break;
                }
                // Tasks that have more to bring run first, and share the batches: these cost more than what is in them.
                tokio::task::yield_now().await;
                if !self.take_what_waits() {
                    break;
                }
            }
            let now = self.core.now();
            self.core.pump(now);
            if self.core.take_news() {
                self.show();
            }
            if self.has_half() && !self.inbox.is_empty() {
                // The transport sends this half before the other is begun.
                tokio::task::yield_now().await;
            }
            self.taken = 0;
        }
        // What still comes is refused, not left without an answer, which would mean "unknown".
        self.inbox.close();
        while let Ok(input) = self.inbox.try_recv() {
            self.take(input);
        }
        // Ending the journal's thread waits for the disk; but not for room on a full one, once nobody listens.
        let Self { core, written, .. } = self;
        drop(written);
        let _ = crate::blocking::spawn(move || core.finish()).await;
    }

    fn show(&mut self) {
        let status = self.core.status();
        // First, as clients are let in by the status.
        self.lag.update(&status, self.core.has_to_compare());
        self.shown.send_replace(status);
    }

    fn take(&mut self, input: Input) {
        let now = self.core.now();
        self.core.on_input(now, input);
        self.taken += 1;
    }

    /// Whether the next batches have half of all that clients wait for. With all of it in one, this node and its peers would take
    /// turns to be idle.
    fn has_half(&self) -> bool {
        self.taken >= BATCH_INPUTS_MIN && 2 * self.taken >= self.core.under_way() + self.inbox.len()
    }

    /// What arrived meanwhile shares the batches that go out next. False where there was nothing.
    fn take_what_waits(&mut self) -> bool {
        let mut any = false;
        while let Ok(event) = self.written.try_recv() {
            any = true;
            let now = self.core.now();
            self.core.on_writer(now, event);
        }
        for _ in 0..TAKEN_AT_ONCE {
            // Each has a time of its own: what came before it may have set the clock right.
            let event = self.events.try_recv().map(|event| {
                let now = self.core.now();
                self.core.on_event(now, event);
            });
            let input = if self.has_half() { None } else { self.inbox.try_recv().ok() };
            if input.map(|input| self.take(input)).is_none() && event.is_err() {
                break;
            }
            any = true;
        }
        any
    }
}

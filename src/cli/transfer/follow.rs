//! `--follow` of `import` and `export`: keeps the target up to date while the source is in use.
//!
//! A first pass copies all keys. Meanwhile and afterwards, workers copy the keys that keyspace notifications have put in the *backlog*. A
//! signal ends that, and all keys are compared a last time.
//!
//! Notifications name keys, and a copy takes what the key holds by then, so neither their order nor their number matters. If some
//! may be missing, all keys are compared. Some commands send none at all, such as `XACK`: the last comparison finds their effects.

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::convert::Infallible;
use std::time::Duration;

use futures_util::future::try_join_all;
use rustix::process::Signal;
use tokio::time::sleep;

use super::backlog::Backlog;
use super::checkpoint::Checkpoints;
use super::events::{NotifySetting, Subscription};
use super::link::Link;
use super::pass::{self, Task};
use super::server::Info;
use super::worker::{Ends, Worker};
use super::writer::BATCH_KEYS_MAX;
use crate::cli::failure::{Failure, complain};
use crate::cli::output::count;
use crate::cli::signals::Signals;

/// The number of workers that drain the backlog.
const FOLLOWERS: usize = 4;
/// A worker that finds no full batch sleeps this long, so that a key that is written all the time is not copied all the time.
const REST: Duration = Duration::from_millis(20);
/// How often the source is asked whether it has done something that sends no notification.
const CHECK_EVERY: Duration = Duration::from_millis(250);
/// How many times the last comparison is tried, if notifications are missed while it runs.
const LAST_COMPARISONS_MAX: usize = 3;

#[derive(Clone, Copy, Default)]
enum Phase {
    #[default]
    FirstPass,
    Following,
    /// Comparing all keys after a *gap*, a period in which notifications may have been missed. The gap began at this time.
    Reconciling(Duration),
    LastComparison,
}

/// Values from `INFO` that change when keys change without notifications.
#[derive(PartialEq, Eq)]
struct Marks {
    run_id: Option<String>,
    /// It changes when a replica loads another history.
    replication_id: Option<String>,
    /// The calls of `FLUSHDB`, `FLUSHALL` and `SWAPDB`.
    calls: [Option<u64>; 3],
}

impl Marks {
    async fn read(link: &mut Link<'_>) -> Result<Self, Failure> {
        let run_id = Info::ask(link, "server").await?.get("run_id").map(str::to_owned);
        let replication_id = Info::ask(link, "replication").await?.get("master_replid").map(str::to_owned);
        let commands = Info::ask(link, "commandstats").await?;
        let calls = ["cmdstat_flushdb", "cmdstat_flushall", "cmdstat_swapdb"].map(|name| commands.first_number(name));
        Ok(Self { run_id, replication_id, calls })
    }
}

/// The state of a transfer with `--follow`. Its times are those of the monotonic clock.
pub(super) struct Follow<'a> {
    ends: &'a Ends,
    backlog: &'a RefCell<Backlog>,
    checkpoints: &'a Checkpoints<'a>,
    /// Keys that only the target has are deleted, whoever wrote them.
    deletes: bool,
    /// Turns on the source's keyspace notifications, and restores the former setting at the end.
    setting: NotifySetting,
    phase: Cell<Phase>,
    /// The first signal has arrived.
    is_ending: Cell<bool>,
    /// The workers copy the changes up to this time, and leave later ones to the last comparison.
    ends_at: Cell<Option<Duration>>,
}

impl<'a> Follow<'a> {
    pub(super) fn new(
        ends: &'a Ends,
        backlog: &'a RefCell<Backlog>,
        checkpoints: &'a Checkpoints<'a>,
        deletes: bool,
    ) -> Self {
        let (setting, phase, is_ending, ends_at) = Default::default();
        Self { ends, backlog, checkpoints, deletes, setting, phase, is_ending, ends_at }
    }

    /// The progress line. `first_pass` describes the progress of the first pass.
    pub(super) fn status(&self, first_pass: impl Fn() -> String) -> String {
        let (backlog, compared) = (self.backlog.borrow(), count(self.ends.to.tally.compared.get(), "key"));
        // The target is current up to the earliest of: the oldest uncopied change, a gap, and the last confirmed notification.
        let known = [backlog.oldest(), backlog.gap.map(|(since, _)| since)].into_iter().flatten();
        let since = known.fold(backlog.heard_until, Duration::min);
        let behind = |since| format!("{:.1} s behind", self.now().saturating_sub(since).as_secs_f64());
        let waiting = count(backlog.len() as u64, "changed key");
        match self.phase.get() {
            Phase::FirstPass => format!("{}; {waiting} to copy", first_pass()),
            Phase::Following => format!("following: {}, {waiting} to copy", behind(since)),
            Phase::Reconciling(gap) => format!("following: {}, {compared} compared", behind(since.min(gap))),
            Phase::LastComparison => format!("comparing both sides: {compared}"),
        }
    }

    fn now(&self) -> Duration {
        self.ends.clock.monotonic()
    }

    /// Runs the transfer, while it listens for notifications and signals.
    pub(super) async fn run(&self) -> Result<(), Failure> {
        let signals = Signals::of(&[Signal::INT, Signal::TERM])?;
        let subscription = Box::pin(Subscription::open(self.ends, &self.setting)).await?;
        let ended = tokio::select! {
            ended = Box::pin(self.transfer()) => ended,
            Err(failure) = Box::pin(subscription.listen(self.backlog)) => Err(failure),
            Err(failure) = self.handle_signals(signals) => Err(failure),
        };
        self.setting.restore(&self.ends.source).await;
        ended
    }

    /// Handles signals: the first starts the last comparison, and the second aborts.
    async fn handle_signals(&self, mut signals: Signals) -> Result<Infallible, Failure> {
        signals.next().await;
        self.is_ending.set(true);
        complain("ending: what is left is copied, then both sides are compared. Another signal stops at once");
        signals.next().await;
        Err(Failure::Other("stopped before both sides were compared".to_owned()))
    }

    /// Copies and follows until the first signal, and then compares both sides a last time.
    async fn transfer(&self) -> Result<(), Failure> {
        let mut link = self.ends.source.link();
        let mut marks = Marks::read(&mut link).await?;
        let followers = try_join_all((0..FOLLOWERS).map(|_| Box::pin(self.keep_up())));
        tokio::try_join!(followers, Box::pin(self.supervise(&mut link, &mut marks)))?;
        self.phase.set(Phase::LastComparison);
        // A comparison counts only if it leaves no gap: a time in which notifications may have been missed.
        for _ in 0..LAST_COMPARISONS_MAX {
            self.backlog.borrow_mut().gap = None;
            self.ends.to.tally.begin_comparison();
            // Copy the keys that differ, and report those that still differ. Then look for keys that only the target has.
            pass::run(self.ends, Task::Verify, None).await?;
            self.sweep(true).await?;
            self.await_notifications().await;
            self.detect_gap(&mut link, &mut marks).await?;
            if self.backlog.borrow().gap.is_none() {
                return Box::pin(self.list_late_changes()).await;
            }
        }
        Err(Failure::Other("changes were missed during each comparison; stop the source's writers first".to_owned()))
    }

    /// One worker's loop: copies keys from the backlog, until none that changed before `ends_at` is left.
    async fn keep_up(&self) -> Result<(), Failure> {
        let mut worker = Worker::new(self.ends);
        loop {
            let ends_at = self.ends_at.get();
            let taken = self.backlog.borrow_mut().take(BATCH_KEYS_MAX, ends_at.unwrap_or(Duration::MAX));
            let keys: usize = taken.values().map(Vec::len).sum();
            for (database, keys) in taken {
                worker.select(database);
                worker.copy_claimed(keys).await?;
            }
            // Stop if the end is set and nothing is left. Before that, pause after a batch that was not full.
            match (keys, ends_at) {
                (0, Some(_)) => return Ok(()),
                (..BATCH_KEYS_MAX, None) => sleep(REST).await,
                _ => {}
            }
        }
    }

    /// Runs the first pass. Then, until a signal comes, compares all keys whenever notifications may have been missed.
    async fn supervise(&self, link: &mut Link<'_>, marks: &mut Marks) -> Result<(), Failure> {
        // An empty target gets every key. Otherwise copy only the keys that differ, and look for keys that only the target has.
        if self.checkpoints.is_target_empty {
            pass::run(self.ends, Task::Copy, Some(self.checkpoints)).await?;
        } else {
            pass::run(self.ends, Task::Reconcile, Some(self.checkpoints)).await?;
            self.sweep(false).await?;
        }
        self.checkpoints.remove().await?;
        self.phase.set(Phase::Following);
        complain(&format!("all keys are copied; {}", self.status(String::new)));
        complain("to end this, stop the source's writers, then press Ctrl-C or send SIGTERM");
        while !self.is_ending.get() {
            self.detect_gap(link, marks).await?;
            let gap = self.backlog.borrow_mut().gap.take();
            if let Some((since, why)) = gap {
                complain(&format!("{why}; comparing all keys"));
                self.phase.set(Phase::Reconciling(since));
                self.ends.to.tally.begin_comparison();
                pass::run(self.ends, Task::Reconcile, None).await?;
                self.sweep(false).await?;
            }
            self.phase.set(Phase::Following);
            sleep(CHECK_EVERY).await;
        }
        self.await_notifications().await;
        self.ends_at.set(Some(self.now()));
        Ok(())
    }

    /// Notes a gap if the source has done something that sends no notification: see `Marks`. An Outrigger node as the source needs no such
    /// check, because it sends notifications for those things too.
    async fn detect_gap(&self, link: &mut Link<'_>, marks: &mut Marks) -> Result<(), Failure> {
        if self.ends.source.is_node {
            return Ok(());
        }
        let before = std::mem::replace(marks, Marks::read(link).await?);
        let why = if before.run_id != marks.run_id {
            "the source has restarted, or another server has taken its place"
        } else if before.calls != marks.calls {
            "a database of the source was flushed or swapped"
        } else {
            "the source has another history of replication"
        };
        if before != *marks {
            self.backlog.borrow_mut().note_gap(self.now(), why);
        }
        // `turn_on` returns true if it found notifications turned off.
        if Box::pin(self.setting.turn_on(&self.ends.source, link)).await? {
            self.backlog.borrow_mut().note_gap(self.now(), "notifications were turned off");
        }
        Ok(())
    }

    /// Deletes the keys that only the target has. Without `--delete`, only in databases whose keys all came from the source. With `lists`,
    /// the keys that stay are reported as problems.
    async fn sweep(&self, lists: bool) -> Result<(), Failure> {
        let kept = if self.deletes { BTreeSet::new() } else { self.checkpoints.occupied.clone() };
        pass::run(self.ends, Task::Sweep { kept: &kept, lists, is_forced: self.deletes }, None).await
    }

    /// Waits until every change up to now is in the backlog.
    async fn await_notifications(&self) {
        let now = self.now();
        while self.backlog.borrow().heard_until < now {
            sleep(REST).await;
        }
    }

    /// Reports as problems the keys that changed during the last comparison and now differ. They show that the source is still in use.
    async fn list_late_changes(&self) -> Result<(), Failure> {
        let (mut worker, until) = (Worker::new(self.ends), self.now());
        loop {
            let taken = self.backlog.borrow_mut().take(BATCH_KEYS_MAX, until);
            if taken.is_empty() {
                return Ok(());
            }
            for (database, keys) in taken {
                worker.select(database);
                for key in worker.differing(keys).await? {
                    if !self.ends.to.tally.has_problem(database, &key) {
                        worker
                            .writer
                            .problem(&key, "it was written during the comparison; stop the source's writers first");
                    }
                }
            }
        }
    }
}

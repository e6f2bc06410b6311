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
use super::health::ServerHealth;
use super::link::Link;
use super::pass::{self, Task};
use super::worker::{Endpoints, Worker};
use super::writer::BATCH_KEYS_MAX;
use crate::cli::failure::{Failure, print_error};
use crate::cli::output::count;
use crate::cli::signals::Signals;

/// The number of workers that drain the backlog.
const FOLLOWERS: usize = 4;
/// A worker that finds no full batch sleeps this long, so that a key that is written all the time is not copied all the time.
const PAUSE: Duration = Duration::from_millis(20);
/// How often the source is asked whether it has done something that sends no notification.
const CHECK_EVERY: Duration = Duration::from_millis(250);
/// How many times the last comparison is tried, if notifications are missed while it runs.
const LAST_COMPARISONS_MAX: usize = 3;
const ABORTED: &str = "stopped before both sides were compared";

#[derive(Clone, Copy, Default)]
enum Phase {
    #[default]
    FirstPass,
    Following,
    /// Comparing all keys after a *gap*, a period in which notifications may have been missed. The gap began at this time.
    Reconciling(Duration),
    LastComparison,
}

/// What a sweep does with the surplus keys that it may not delete.
#[derive(Clone, Copy, PartialEq, Eq)]
enum UndeletedKeys {
    Ignore,
    ReportAsProblems,
}

/// The state of a transfer with `--follow`. Its times are those of the monotonic clock.
pub(super) struct Follow<'a> {
    endpoints: &'a Endpoints,
    backlog: &'a RefCell<Backlog>,
    checkpoints: &'a Checkpoints<'a>,
    /// `--delete`: keys that only the target has are deleted, even if they never came from the source.
    deletes_foreign_keys: bool,
    /// Turns on the source's keyspace notifications, and restores the former setting at the end.
    notify_setting: NotifySetting,
    phase: Cell<Phase>,
    /// Since when the source itself is out of date, and why.
    stale: Cell<Option<(Duration, &'static str)>>,
    /// The first signal has arrived.
    is_stop_requested: Cell<bool>,
    /// The workers copy the changes up to this time, and leave later ones to the last comparison.
    copy_until: Cell<Option<Duration>>,
}

impl<'a> Follow<'a> {
    pub(super) fn new(
        endpoints: &'a Endpoints,
        backlog: &'a RefCell<Backlog>,
        checkpoints: &'a Checkpoints<'a>,
        deletes_foreign_keys: bool,
    ) -> Self {
        let (notify_setting, phase, stale, is_stop_requested, copy_until) = Default::default();
        Self {
            endpoints,
            backlog,
            checkpoints,
            deletes_foreign_keys,
            notify_setting,
            phase,
            stale,
            is_stop_requested,
            copy_until,
        }
    }

    /// The progress line. `first_pass` describes the progress of the first pass.
    pub(super) fn status(&self, first_pass: impl Fn() -> String) -> String {
        let (backlog, compared) = (self.backlog.borrow(), count(self.endpoints.target.report.compared.get(), "key"));
        // The target is current up to the last confirmed notification, unless an uncopied change or a gap is older.
        let mut current_until = backlog.notified_until;
        if let Some(oldest_change) = backlog.oldest() {
            current_until = current_until.min(oldest_change);
        }
        if let Some((gap_start, _)) = backlog.gap {
            current_until = current_until.min(gap_start);
        }
        let behind = |since| format!("{:.1} s behind", self.now().saturating_sub(since).as_secs_f64());
        let waiting = count(backlog.len() as u64, "changed key");
        if let Some((since, why)) = self.stale.get() {
            return format!("following: at least {}, as the source {why}", behind(current_until.min(since)));
        }
        match self.phase.get() {
            Phase::FirstPass => format!("{}; {waiting} to copy", first_pass()),
            Phase::Following => format!("following: {}, {waiting} to copy", behind(current_until)),
            Phase::Reconciling(gap) => format!("following: {}, {compared} compared", behind(current_until.min(gap))),
            Phase::LastComparison => format!("comparing both sides: {compared}"),
        }
    }

    fn now(&self) -> Duration {
        self.endpoints.clock.monotonic()
    }

    /// Runs the transfer, while it listens for notifications and signals.
    pub(super) async fn run(&self) -> Result<(), Failure> {
        let signals = Signals::of(&[Signal::INT, Signal::TERM])?;
        let mut aborts = Signals::unless_ignored(&[Signal::HUP, Signal::QUIT])?;
        let subscription = Box::pin(Subscription::open(self.endpoints, &self.notify_setting)).await?;
        let result = tokio::select! {
            result = Box::pin(self.transfer()) => result,
            Err(failure) = Box::pin(subscription.listen(self.backlog)) => Err(failure),
            Err(failure) = self.handle_signals(signals) => Err(failure),
            _ = aborts.next() => Err(Failure::Other(ABORTED.to_owned())),
        };
        self.notify_setting.restore(&self.endpoints.source).await;
        result
    }

    /// Handles signals: the first starts the last comparison, and the second aborts.
    async fn handle_signals(&self, mut signals: Signals) -> Result<Infallible, Failure> {
        signals.next().await;
        self.is_stop_requested.set(true);
        print_error("ending: what is left is copied, then both sides are compared. Another signal stops at once");
        signals.next().await;
        Err(Failure::Other(ABORTED.to_owned()))
    }

    /// Copies and follows until the first signal, and then compares both sides a last time.
    async fn transfer(&self) -> Result<(), Failure> {
        let (source, target) = (&self.endpoints.source, &self.endpoints.target.server);
        let mut link = source.link();
        let mut health = ServerHealth::read(&mut link).await?;
        let followers = try_join_all((0..FOLLOWERS).map(|_| Box::pin(self.drain_backlog())));
        tokio::try_join!(followers, Box::pin(self.supervise(&mut link, &mut health)))?;
        self.phase.set(Phase::LastComparison);
        // A comparison counts only if it leaves no gap: a time in which notifications may have been missed.
        for _ in 0..LAST_COMPARISONS_MAX {
            let target_before = target.health().await?;
            target.fail_if(target_before.is_replica().then_some("has become a replica"))?;
            self.backlog.borrow_mut().gap = None;
            self.endpoints.target.report.begin_comparison();
            // Copy the keys that differ, and report those that still differ. Then look for keys that only the target has.
            pass::run(self.endpoints, Task::Verify, None).await?;
            self.sweep(UndeletedKeys::ReportAsProblems).await?;
            self.await_notifications().await;
            self.detect_gap(&mut link, &mut health).await?;
            source.fail_if(source.staleness(&health))?;
            if self.backlog.borrow().gap.is_none() {
                target.confirm_kept(&target_before).await?;
                return Box::pin(self.report_late_changes()).await;
            }
        }
        Err(Failure::Other("changes were missed during each comparison; stop the source's writers first".to_owned()))
    }

    /// One worker's loop: copies keys from the backlog, until none that changed before `copy_until` is left.
    async fn drain_backlog(&self) -> Result<(), Failure> {
        let mut worker = Worker::new(self.endpoints);
        loop {
            let copy_until = self.copy_until.get();
            // Taking keys *claims* them: no other worker copies them until this one has.
            let taken = self.backlog.borrow_mut().take(BATCH_KEYS_MAX, copy_until.unwrap_or(Duration::MAX));
            let key_count: usize = taken.values().map(Vec::len).sum();
            for (database, keys) in taken {
                worker.select(database);
                worker.copy_claimed(keys).await?;
            }
            // Stop if the end is set and nothing is left. Before that, pause after a batch that was not full.
            match (key_count, copy_until) {
                (0, Some(_)) => return Ok(()),
                (..BATCH_KEYS_MAX, None) => sleep(PAUSE).await,
                _ => {}
            }
        }
    }

    /// Runs the first pass. Then, until a signal comes, compares all keys whenever notifications may have been missed.
    async fn supervise(&self, link: &mut Link<'_>, health: &mut ServerHealth) -> Result<(), Failure> {
        // An empty target gets every key. Otherwise copy only the keys that differ, and look for keys that only the target has.
        if self.checkpoints.is_target_empty {
            pass::run(self.endpoints, Task::Copy, Some(self.checkpoints)).await?;
        } else {
            pass::run(self.endpoints, Task::Reconcile, Some(self.checkpoints)).await?;
            self.sweep(UndeletedKeys::Ignore).await?;
        }
        self.checkpoints.remove().await?;
        self.phase.set(Phase::Following);
        print_error(&format!("all keys are copied; {}", self.status(String::new)));
        print_error("to end this, stop the source's writers, then press Ctrl-C or send SIGTERM");
        while !self.is_stop_requested.get() {
            self.detect_gap(link, health).await?;
            let gap = self.backlog.borrow_mut().gap.take();
            if let Some((since, why)) = gap {
                print_error(&format!("{why}; comparing all keys"));
                self.phase.set(Phase::Reconciling(since));
                self.endpoints.target.report.begin_comparison();
                pass::run(self.endpoints, Task::Reconcile, None).await?;
                self.sweep(UndeletedKeys::Ignore).await?;
            }
            self.phase.set(Phase::Following);
            sleep(CHECK_EVERY).await;
        }
        self.endpoints.source.confirm_current().await?;
        self.await_notifications().await;
        self.copy_until.set(Some(self.now()));
        Ok(())
    }

    /// Notes a gap if the source has done something that sends no notification, or is up to date again. An Outrigger node as the source
    /// needs no such check, because it sends notifications for those things too.
    async fn detect_gap(&self, link: &mut Link<'_>, health: &mut ServerHealth) -> Result<(), Failure> {
        if self.endpoints.source.is_outrigger {
            return Ok(());
        }
        let before = std::mem::replace(health, ServerHealth::read(link).await?);
        let (staleness, was_stale) = (self.endpoints.source.staleness(health), self.stale.get());
        if let (Some(why), None) = (staleness, was_stale) {
            print_error(&format!("the source {why}; nothing is deleted until it is up to date"));
        }
        let silence = Duration::from_secs(staleness.and(health.info.number("master_last_io_seconds_ago")).unwrap_or(0));
        let since = was_stale.map_or(self.now().saturating_sub(silence), |(since, _)| since);
        self.stale.set(staleness.map(|why| (since, why)));
        if staleness.is_some() {
            return Ok(());
        }
        let gaps = [
            (health.replacement_since(&before).is_some(), "the source has restarted, failed over or loaded a new copy"),
            (health.was_flushed_since(&before), "a database of the source was flushed or swapped"),
            (was_stale.is_some(), "the source is up to date again"),
        ];
        if let Some((_, why)) = gaps.into_iter().find(|(is_found, _)| *is_found) {
            self.backlog.borrow_mut().note_gap(since, why);
        }
        let were_notifications_off = Box::pin(self.notify_setting.turn_on(&self.endpoints.source, link)).await?;
        if were_notifications_off {
            self.backlog.borrow_mut().note_gap(self.now(), "notifications were turned off");
        }
        Ok(())
    }

    /// Deletes the keys that only the target has.
    async fn sweep(&self, undeleted: UndeletedKeys) -> Result<(), Failure> {
        // Without `--delete`, spare the databases that may have keys from somewhere else than the source.
        let spared_databases = if self.deletes_foreign_keys {
            BTreeSet::new()
        } else {
            self.checkpoints.databases_with_other_data.clone()
        };
        let task = Task::Sweep {
            spared_databases: &spared_databases,
            reports_undeleted: undeleted == UndeletedKeys::ReportAsProblems,
            deletes_after_restart: self.deletes_foreign_keys,
        };
        pass::run(self.endpoints, task, None).await
    }

    /// Waits until every change up to now is in the backlog.
    async fn await_notifications(&self) {
        let now = self.now();
        while self.backlog.borrow().notified_until < now {
            sleep(PAUSE).await;
        }
    }

    /// Reports as problems the keys that changed during the last comparison and now differ. They show that the source is still in use.
    async fn report_late_changes(&self) -> Result<(), Failure> {
        let (mut worker, until) = (Worker::new(self.endpoints), self.now());
        loop {
            let taken = self.backlog.borrow_mut().take(BATCH_KEYS_MAX, until);
            if taken.is_empty() {
                return Ok(());
            }
            for (database, keys) in taken {
                worker.select(database);
                for key in worker.differing(keys).await? {
                    if !self.endpoints.target.report.has_problem(database, &key) {
                        worker.writer.report_problem(
                            &key,
                            "it was written during the comparison; stop the source's writers first",
                        );
                    }
                }
            }
        }
    }
}

//! One *term* of the node that holds the backup lease: a backup at once, further backups on schedule, and an uninterrupted log of all
//! changes between them. Several loops run side by side (see `Term::run`), and report through the lease record.
//!
//! Each shard is read from one snapshot, whose position in the change feed is recorded. A restore replays the changes after that position.
//!
//! - The *shipper* uploads the log, in *segments*.
//! - A stopping node makes a *flush request*, to have all acknowledged changes shipped at once.
//! - A *history* is the backups of one cluster, and its *running time* is the clock that their age is measured by (`backup/format.rs`).
//! - *The clocks were set* means that the system's date has jumped. A term's dates must not jump, so a new term begins (`dates.rs`).
//! - To *verify* is to read the latest backup and its log back from the repository.

use std::collections::HashSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use parking_lot::Mutex;
use tokio_util::sync::CancellationToken;

use super::change_feed::BackupFeed;
use super::context::{RETRY_TIME_MAX, SchedulerContext, millis, with_progress};
use super::lease::{BackupLease, InitialRestore};
use super::shipper::Shipper;
use super::snapshot::{SHARDS_AT_ONCE, ShardSaver};
use crate::api::command::Consistency;
use crate::backup::ancestry::{BACKUP_ID_GAP_MS, BackupTemplate, union_of_disks};
use crate::backup::choice::RestoreTarget;
use crate::backup::error::BackupError;
use crate::backup::format::{BackupId, BackupName, SegmentId};
use crate::backup::objects::StoreRetries;
use crate::backup::repository::Repository;
use crate::backup::run::{BackupRun, BackupStats};
use crate::telemetry;
use crate::types::ShardId;

const CHECK_EVERY: Duration = Duration::from_millis(100);
const RETRY_AFTER: Duration = Duration::from_secs(3);
/// How far in the future the last verification may be dated and still count. Another node's clock may have dated it.
const FUTURE_DATE_TOLERANCE: Duration = Duration::from_secs(3);
const PROGRESS_EVERY: Duration = Duration::from_secs(10);
/// How often the voters are asked for new shards, if this node does not replicate every shard.
const SHARD_POLL_INTERVAL: Duration = Duration::from_secs(2);
/// How long a holder that replicates every shard tries to catch up with the other nodes before it answers a flush request.
const CATCH_UP_MAX: Duration = Duration::from_secs(3);

pub(super) struct Term<'a> {
    context: &'a SchedulerContext,
    /// This handle retries while the object store is unavailable, unlike the shipper's.
    repository: Arc<Repository>,
    lease: &'a BackupLease,
    change_feed: &'a Arc<BackupFeed>,
    /// Describes this cluster for the manifests of new backups.
    template: &'a Mutex<BackupTemplate>,
    shipper: Shipper<'a>,
    /// The shards whose changes this node must keep receiving.
    followed: Mutex<HashSet<ShardId>>,
    coverage: Mutex<LogCoverage>,
}

/// Which changes of the term a restore would find, once they are shipped.
#[derive(Clone, Copy, PartialEq, Eq)]
enum LogCoverage {
    /// None, because the term has no backup yet.
    NoBackup,
    /// The term's backup has no keys, and began at this position of the change feed. No restore chooses an empty backup, so the first
    /// change after that position needs a new one.
    EmptyUpTo(u64),
    /// All, because the term has a backup with keys.
    Everything,
}

/// How much a backup reads back of the chunks that it reuses from the previous one.
#[derive(Clone, Copy, PartialEq, Eq)]
enum ChunkCheck {
    Sample,
    /// After a verification has found damage.
    All,
}

/// The result of verifying a backup.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Verification {
    /// Nothing wrong was found. This includes a verification that was abandoned, or has not run yet.
    Passed,
    /// An object cannot be read.
    FoundDamage,
    /// Any other error.
    Failed,
}

enum NextStep {
    Backup(ChunkCheck),
    NewTerm,
}

impl<'a> Term<'a> {
    pub(super) fn begin(
        context: &'a SchedulerContext,
        repository: &'a Repository,
        lease: &'a BackupLease,
        change_feed: &'a Arc<BackupFeed>,
        template: &'a Mutex<BackupTemplate>,
        history: BackupId,
    ) -> Self {
        let shipper = Shipper::new(context, repository, lease, change_feed, history);
        let repository = repository.with_retries(StoreRetries::of(RETRY_TIME_MAX / 2));
        Self {
            context,
            repository,
            lease,
            change_feed,
            template,
            shipper,
            followed: Mutex::default(),
            coverage: Mutex::new(LogCoverage::NoBackup),
        }
    }

    /// Runs the term. Returns `Ok` if the change log is interrupted, the clocks were set, or the node stops. The result is true if the
    /// repository then has all that was committed here.
    pub(super) async fn run(&self, stop: &CancellationToken) -> Result<bool, BackupError> {
        tokio::select! {
            error = self.shipper.run() => return Err(error),
            ended = Box::pin(self.keep_schedule()) => ended?,
            () = self.keep_receiving_changes() => {}
            () = Box::pin(self.answer_flush_requests()) => {}
            () = Box::pin(self.free_up_space()) => {}
            () = stop.cancelled() => {}
        }
        self.with_retry(|| self.flush()).await
    }

    /// Whether the term's backups and its log together cover every change so far.
    fn is_restorable(&self) -> bool {
        if !self.change_feed.is_open() {
            return false;
        }
        match *self.coverage.lock() {
            LogCoverage::NoBackup => false,
            LogCoverage::EmptyUpTo(position) => self.change_feed.position() <= position,
            LogCoverage::Everything => true,
        }
    }

    /// Ships at once. Returns whether the repository then has all that was committed here.
    async fn flush(&self) -> Result<bool, BackupError> {
        Ok(self.is_restorable() && self.shipper.flush().await?)
    }

    fn is_flush_requested(&self) -> bool {
        self.change_feed.flush_requests().latest > self.lease.record.lock().last_answered_flush
    }

    /// Answers the flush requests of stopping nodes by shipping at once. Never returns.
    async fn answer_flush_requests(&self) {
        loop {
            tokio::time::sleep(CHECK_EVERY).await;
            if !self.is_flush_requested() || !self.is_restorable() {
                continue;
            }
            let request = self.change_feed.flush_requests().latest;
            if self.catch_up_for_flush().await && self.flush().await.unwrap_or(false) {
                self.lease.record.lock().last_answered_flush = request;
            } else {
                tokio::time::sleep(5 * CHECK_EVERY).await;
            }
            // If this fails, the next renewal saves the lease record.
            let _ = self.lease.save().await;
        }
    }

    /// Fetches what other nodes have acknowledged. Returns whether a flush request may be answered now.
    async fn catch_up_for_flush(&self) -> bool {
        let holds_every_shard = self.context.replicator.holds_every_shard();
        let timeout = if holds_every_shard { CATCH_UP_MAX } else { RETRY_TIME_MAX };
        match tokio::time::timeout(timeout, self.catch_up_all()).await {
            Ok(result) => result.is_ok(),
            // A replica of every shard is sent every commit. Catching up only makes up for lost ones, so it may time out.
            Err(_) => holds_every_shard,
        }
    }

    /// Catches up on every shard, and so fetches all that any node has acknowledged.
    async fn catch_up_all(&self) -> Result<(), BackupError> {
        let SchedulerContext { service, replicator, .. } = self.context;
        let shards = service.shards_to_copy(None, Consistency::Quorum).await.map_err(BackupError::failed)?;
        let caught_up = stream::iter(shards).map(|shard| async move {
            if !replicator.has_copy(&shard) {
                replicator.fetch_copy(&shard).await?;
            }
            replicator.catch_up(&shard).await
        });
        caught_up.buffer_unordered(SHARDS_AT_ONCE).try_collect().await.map_err(BackupError::failed)
    }

    /// Tries a step until it succeeds, or has been failing for too long.
    async fn with_retry<T, F: Future<Output = Result<T, BackupError>>>(
        &self,
        step: impl Fn() -> F,
    ) -> Result<T, BackupError> {
        let mut failing_since = None;
        loop {
            let report_progress = || {
                if let Some(why) = self.repository.retry_reason() {
                    self.lease.record.lock().failure = Some(why);
                }
            };
            let error = match with_progress(RETRY_AFTER, report_progress, Box::pin(step())).await {
                Ok(done) => return Ok(done),
                Err(error) => error,
            };
            if self.context.since(*failing_since.get_or_insert(self.context.monotonic())) >= RETRY_TIME_MAX {
                return Err(error);
            }
            let why = error.to_string();
            if self.lease.record.lock().failure.replace(why.clone()) != Some(why) {
                tracing::warn!(%error, "a step of a backup failed; it is tried again");
            }
            tokio::time::sleep(RETRY_AFTER).await;
        }
    }

    /// Makes and verifies backups when they are due. Returns `Ok` when a new term has to begin.
    async fn keep_schedule(&self) -> Result<(), BackupError> {
        let mut check = ChunkCheck::Sample;
        loop {
            let began = self.context.monotonic();
            let name = self.back_up(check).await?;
            match self.verify_until_next_step(name, began, check).await {
                NextStep::Backup(next_check) => check = next_check,
                NextStep::NewTerm => return Ok(()),
            }
        }
    }

    /// Waits until a backup or a new term is needed, and meanwhile verifies the last backup whenever that is due. That backup is `name`,
    /// began at the monotonic time `began`, and was made with `last_check`.
    async fn verify_until_next_step(&self, name: BackupName, began: Duration, last_check: ChunkCheck) -> NextStep {
        let context = self.context;
        // If the change feed overflows, pause for as long as the last backup took. Otherwise backups would run back to back while writes
        // come faster than the object store accepts them.
        let earliest_new_term = context.monotonic() + context.since(began).min(context.config.every);
        let mut is_just_repaired = last_check == ChunkCheck::All;
        let mut verification = Verification::Passed;
        loop {
            // After a failure, the next verification is that of the next backup.
            if verification == Verification::Passed && self.is_verification_due() {
                verification = self.verify_unless_backup_is_needed(name).await;
                // Repair damage with a new backup at once. If that has just failed to help, wait for the schedule.
                if verification == Verification::FoundDamage && !is_just_repaired {
                    return NextStep::Backup(ChunkCheck::All);
                }
                is_just_repaired = false;
            }
            tokio::time::sleep(CHECK_EVERY).await;
            if self.shipper.were_clocks_set() {
                tracing::warn!("the clocks were set; a backup with the new date follows");
                return NextStep::NewTerm;
            }
            if !self.change_feed.is_open() {
                tracing::warn!(
                    "the record of changes broke off, as they came too fast or this node missed some; a backup follows"
                );
                self.pause_until(earliest_new_term).await;
                return NextStep::NewTerm;
            }
            if context.since(began) >= context.config.every || !self.is_restorable() {
                let is_damaged = verification == Verification::FoundDamage;
                return NextStep::Backup(if is_damaged { ChunkCheck::All } else { ChunkCheck::Sample });
            }
        }
    }

    /// Waits until this monotonic time, or until a stopping node requests a flush.
    async fn pause_until(&self, time: Duration) {
        while self.context.monotonic() < time && !self.is_flush_requested() {
            tokio::time::sleep(CHECK_EVERY).await;
        }
    }

    async fn verify_unless_backup_is_needed(&self, name: BackupName) -> Verification {
        let result = tokio::select! {
            result = Box::pin(self.verify(name)) => result,
            () = self.until_backup_is_needed() => Ok(()),
        };
        match result {
            Ok(()) => Verification::Passed,
            Err(error) if error.is_unreadable() => Verification::FoundDamage,
            Err(_) => Verification::Failed,
        }
    }

    async fn until_backup_is_needed(&self) {
        while self.is_restorable() && !self.shipper.were_clocks_set() {
            tokio::time::sleep(CHECK_EVERY).await;
        }
    }

    /// Whether a verification is due. It also is if the last one is dated in the future.
    fn is_verification_due(&self) -> bool {
        let age = self.shipper.date() - self.lease.record.lock().last_verification_date;
        !(-millis(FUTURE_DATE_TOLERANCE)..millis(self.context.config.verify_every)).contains(&age)
    }

    /// Reads back the latest state, which begins with the backup `name`.
    async fn verify(&self, name: BackupName) -> Result<(), BackupError> {
        let objects = AtomicU64::new(0);
        let report_progress =
            || tracing::info!(objects = objects.load(Ordering::Relaxed), "the backups are being verified");
        let verified = with_progress(PROGRESS_EVERY, report_progress, async {
            // With `restore_if_new`, a new cluster restores itself without `--history`. Check that the choice would be unambiguous.
            if self.context.config.restore_if_new && *self.coverage.lock() == LogCoverage::Everything {
                self.repository.choose(RestoreTarget::default()).await?;
            }
            self.repository.verify(name, self.shipper.next_segment(), &objects).await
        });
        let (verified, now) = (verified.await, self.shipper.date());
        let mut record = self.lease.record.lock();
        record.verifying_failure = verified.as_ref().err().map(ToString::to_string);
        verified.inspect_err(|error| tracing::warn!(%error, "the latest state cannot be restored"))?;
        tracing::info!(%name, objects = objects.into_inner(), "the latest state was read back, and is sound");
        record.last_verification_date = now;
        Ok(())
    }

    /// Ensures that this node receives the changes of all shards. Never returns.
    async fn keep_receiving_changes(&self) {
        let (replicator, mut held_all_before) = (&self.context.replicator, false);
        loop {
            let (holds_all, began) = (replicator.holds_every_shard(), self.context.monotonic());
            // If this node has lost the copy of a shard, it may have missed changes, so the log ends. Asking for a copy counts as using
            // it, which keeps it on this node.
            if !holds_all && (held_all_before || !self.followed.lock().iter().all(|shard| replicator.has_copy(shard))) {
                self.change_feed.close();
            }
            held_all_before = holds_all;
            // The rows of a new shard reach the change feed as they are fetched. Without a majority, the lease expires.
            if !holds_all && let Ok(Ok(shards)) = tokio::time::timeout(RETRY_TIME_MAX, replicator.shards()).await {
                for shard in shards.into_iter().filter(|shard| !shard.is_system()) {
                    if replicator.has_copy(&shard) || replicator.fetch_copy(&shard).await.is_ok() {
                        self.followed.lock().insert(shard);
                    }
                }
            }
            // Pause for four times as long as this pass took, within bounds: with thousands of shards, the query is costly for every voter.
            tokio::time::sleep((4 * self.context.since(began)).clamp(SHARD_POLL_INTERVAL, 5 * SHARD_POLL_INTERVAL))
                .await;
        }
    }

    /// Makes one backup, then deletes expired ones.
    async fn back_up(&self, check: ChunkCheck) -> Result<BackupName, BackupError> {
        // Note where the log stands before any shard is read: a restore replays it from there.
        let (context, first_segment, began) = (self.context, self.shipper.next_segment(), self.context.monotonic());
        let position = self.change_feed.position();
        let saver = &self.with_retry(|| self.prepare(check)).await?;
        let (backup, shard_count) = (&saver.backup, saver.shards.len());
        // Upload the shards, several at a time, and then the manifest.
        let saved = stream::iter(saver.shards.clone()).map(|shard| async move {
            self.with_retry(|| saver.save(shard.clone())).await?;
            self.followed.lock().insert(shard);
            Ok::<_, BackupError>(())
        });
        let report_progress = || {
            let BackupStats { shards, keys, uploaded_bytes, .. } = backup.stats();
            tracing::info!(shards, of = shard_count, keys, uploaded_bytes, "a backup is under way");
        };
        with_progress(PROGRESS_EVERY, report_progress, saved.buffer_unordered(SHARDS_AT_ONCE).try_collect::<()>())
            .await?;
        let name = self.with_retry(|| self.finish(backup, first_segment)).await?;
        let (BackupStats { shards, keys, bytes, uploaded_bytes }, seconds) =
            (backup.stats(), context.since(began).as_secs_f64());
        tracing::info!(to = %context.config.to, %name, shards, keys, bytes, uploaded_bytes, seconds, "backup made");
        metrics::counter!(telemetry::BACKUP_UPLOADED).increment(uploaded_bytes);
        self.record_backup(backup, name, position);
        // The next backup's id must be higher than this one's, with a gap for the final backup of a stopping node (`stop.rs`).
        let now = self.lease.raise_running_time_to(name.run.running_time_ms() + BACKUP_ID_GAP_MS);
        if let Err(error) = self.delete_expired(name.history, now).await {
            self.lease.record.lock().failure = Some(format!("clearing away: {error}"));
        }
        Ok(name)
    }

    /// Records a finished backup, which began at `position` of the change feed, in this term and in the lease record.
    fn record_backup(&self, backup: &BackupRun, name: BackupName, position: u64) {
        let has_keys = !backup.was_always_empty();
        *self.coverage.lock() = if has_keys { LogCoverage::Everything } else { LogCoverage::EmptyUpTo(position) };
        if has_keys {
            self.shipper.on_backup();
        }
        let mut record = self.lease.record.lock();
        record.last_backup_date = name.ended;
        record.last_backup_id = Some(name.run);
        record.failure = None;
        if has_keys {
            // The cluster has held keys, so it must never restore itself. Record that: if `restore_if_new` is turned on later, a node
            // without shard files could take the cluster for a new one.
            record.initial_restore = InitialRestore::Over;
            if backup.parent_shard_count() == 0 {
                // This backup builds on no earlier rows, so the last verification was of another location, or of a backup without rows.
                // 0 means never, which makes a verification due.
                record.last_verification_date = 0;
            }
        }
    }

    /// If backups fail, deletes expired ones once, because lowering `keep` is the remedy for a full store. Age is counted up to the last
    /// backup, so that a long failure deletes nothing. Never returns.
    async fn free_up_space(&self) {
        let last_if_failing = || {
            let record = self.lease.record.lock();
            record.failure.as_ref().and(record.history.zip(record.last_backup_id))
        };
        loop {
            tokio::time::sleep(CHECK_EVERY).await;
            if let Some((history, backup_id)) = last_if_failing() {
                // `status` goes on showing why the backup failed.
                let _ = self.delete_expired(history, backup_id.running_time_ms()).await;
                return std::future::pending().await;
            }
        }
    }

    /// Deletes expired backups. `now` is in the cluster's running time.
    async fn delete_expired(&self, history: BackupId, now: i64) -> Result<(), BackupError> {
        let ancestors = self.template.lock().manifest.ancestors.clone();
        let deleted = self.repository.delete_expired(history, &ancestors, now, millis(self.context.config.keep)).await;
        match &deleted {
            Ok(0) => {}
            Ok(objects) => tracing::info!(objects, "old backups were cleared away"),
            Err(error) => {
                tracing::warn!(%error, "old backups could not be cleared away; it is tried again after the next");
            }
        }
        deleted.map(drop)
    }

    /// Begins a backup, and adds the current members' disks to those by which its manifest identifies the cluster.
    async fn prepare(&self, check: ChunkCheck) -> Result<ShardSaver<'a>, BackupError> {
        let template = {
            let mut template = self.template.lock();
            let current_disks = self.context.describe_cluster().manifest.disks;
            template.manifest.disks = union_of_disks(&current_disks, &template.manifest.disks);
            BackupTemplate {
                running_time: Some(self.lease.update_running_time()),
                verifies_all_chunks: check == ChunkCheck::All,
                ..template.clone()
            }
        };
        ShardSaver::begin(
            self.context,
            self.change_feed,
            &self.repository,
            template,
            Consistency::Quorum,
            self.shipper.date(),
        )
        .await
    }

    /// Ships the changes up to now, with which all shards restore to the same moment. Then writes the manifest.
    async fn finish(&self, backup: &BackupRun, first_segment: SegmentId) -> Result<BackupName, BackupError> {
        self.lease.save().await.map_err(BackupError::failed)?;
        self.shipper.flush().await?;
        backup.finish_with_log(Some(first_segment), self.shipper.date()).await
    }
}

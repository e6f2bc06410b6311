//! One *term* of the node that holds the backup lease: a backup at once, further backups on schedule, and an uninterrupted log of all
//! changes between them. Several loops run side by side (see `Term::run`), and report through the *ledger*, the lease's value.
//!
//! Each shard is read from one snapshot, whose position in the change feed is recorded. A restore replays the changes after that position.
//!
//! The *shipper* uploads the log, in *segments*. A stopping node makes a *flush request*, to have all acknowledged changes shipped at once.
//! A *history* is the backups of one cluster, and a *run* is the making of one backup (`backup/format.rs`).

use std::collections::HashSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use parking_lot::Mutex;
use tokio_util::sync::CancellationToken;

use super::change_feed::BackupFeed;
use super::lease::{BackupLease, Filling};
use super::parts::{FAILING_MAX, SchedulerParts, millis, with_progress};
use super::shipper::Shipper;
use super::snapshot::{SHARDS_AT_ONCE, ShardSaver};
use crate::api::command::Consistency;
use crate::backup::choice::RestoreTarget;
use crate::backup::error::BackupError;
use crate::backup::format::{BackupId, BackupName, SegmentNumber};
use crate::backup::lineage::{Maker, joined};
use crate::backup::objects::StoreRetries;
use crate::backup::repository::Repository;
use crate::backup::run::{BackupRun, RunFigures};
use crate::replication::Replicator as _;
use crate::telemetry;
use crate::types::ShardId;

const CHECK_EVERY: Duration = Duration::from_millis(100);
const RETRY_AFTER: Duration = Duration::from_secs(3);
const PROGRESS_EVERY: Duration = Duration::from_secs(10);
/// How often the voters are asked for new shards, if this node does not replicate every shard.
const ASK_EVERY: Duration = Duration::from_secs(2);
/// How long a holder that replicates every shard tries to catch up with the other nodes before it answers a flush request.
const CATCH_UP_MAX: Duration = Duration::from_secs(3);

pub(super) struct Term<'a> {
    parts: &'a SchedulerParts,
    /// This handle retries while the object store is unavailable, unlike the shipper's.
    repository: Arc<Repository>,
    lease: &'a BackupLease,
    change_feed: &'a Arc<BackupFeed>,
    /// Describes this cluster for the manifests of new backups.
    maker: &'a Mutex<Maker>,
    shipper: Shipper<'a>,
    /// The shards whose changes this node must keep receiving.
    followed: Mutex<HashSet<ShardId>>,
    /// A restore would find the changes up to this position of the change feed, once they are shipped. `None` before the term's first
    /// backup, and `u64::MAX` once a backup has keys. After a backup without keys it is the position at which that backup began.
    restorable_until: Mutex<Option<u64>>,
}

impl<'a> Term<'a> {
    pub(super) fn begin(
        parts: &'a SchedulerParts,
        repository: &'a Repository,
        lease: &'a BackupLease,
        change_feed: &'a Arc<BackupFeed>,
        maker: &'a Mutex<Maker>,
        history: BackupId,
    ) -> Self {
        let shipper = Shipper::new(parts, repository, lease, change_feed, history);
        let repository = repository.with_retries(StoreRetries::of(FAILING_MAX / 2));
        Self {
            parts,
            repository,
            lease,
            change_feed,
            maker,
            shipper,
            followed: Mutex::default(),
            restorable_until: None.into(),
        }
    }

    /// Runs the term. Returns `Ok` if the change log is interrupted, the clocks were set, or the node stops. The result is true if the
    /// repository then has all that was committed here.
    pub(super) async fn run(&self, stop: &CancellationToken) -> Result<bool, BackupError> {
        tokio::select! {
            error = self.shipper.run() => return Err(error),
            ended = Box::pin(self.keep_schedule()) => ended?,
            () = self.follow() => {}
            () = Box::pin(self.answer_requests()) => {}
            () = Box::pin(self.free_up_space()) => {}
            () = stop.cancelled() => {}
        }
        self.with_retry(|| self.flush()).await
    }

    /// Whether the term's backups and its log together cover every change so far.
    fn is_restorable(&self) -> bool {
        self.change_feed.is_open() && *self.restorable_until.lock() >= Some(self.change_feed.position())
    }

    /// Ships at once. Returns whether the repository then has all that was committed here.
    async fn flush(&self) -> Result<bool, BackupError> {
        Ok(self.is_restorable() && self.shipper.flush().await?)
    }

    fn is_flush_requested(&self) -> bool {
        self.change_feed.requests().latest > self.lease.ledger.lock().answered
    }

    /// Answers the flush requests of stopping nodes by shipping at once. Never returns.
    async fn answer_requests(&self) {
        loop {
            tokio::time::sleep(CHECK_EVERY).await;
            if !self.is_flush_requested() || !self.is_restorable() {
                continue;
            }
            let request = self.change_feed.requests().latest;
            // A replica of every shard is sent every commit, so catching up only makes up for lost ones, and may time out.
            let holds_all = self.parts.replicator.holds_every_shard();
            // Catch up, then ship. The request is answered only if both worked; otherwise it is tried again after a pause.
            let caught_up =
                tokio::time::timeout(if holds_all { CATCH_UP_MAX } else { FAILING_MAX }, self.catch_up_all()).await;
            match caught_up.map_or(holds_all, |caught_up| caught_up.is_ok()) && self.flush().await.unwrap_or(false) {
                true => self.lease.ledger.lock().answered = request,
                false => tokio::time::sleep(5 * CHECK_EVERY).await,
            }
            // If this fails, the next renewal saves the ledger.
            let _ = self.lease.save().await;
        }
    }

    /// Catches up on every shard, and so fetches all that any node has acknowledged.
    async fn catch_up_all(&self) -> Result<(), BackupError> {
        let SchedulerParts { service, replicator, .. } = self.parts;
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
                if let Some(why) = self.repository.waits_for() {
                    self.lease.ledger.lock().failure = Some(why);
                }
            };
            let error = match with_progress(RETRY_AFTER, report_progress, Box::pin(step())).await {
                Ok(done) => return Ok(done),
                Err(error) => error,
            };
            if self.parts.since(*failing_since.get_or_insert(self.parts.monotonic())) >= FAILING_MAX {
                return Err(error);
            }
            let why = error.to_string();
            if self.lease.ledger.lock().failure.replace(why.clone()) != Some(why) {
                tracing::warn!(%error, "a step of a backup failed; it is tried again");
            }
            tokio::time::sleep(RETRY_AFTER).await;
        }
    }

    /// Makes and verifies backups when they are due. Returns `Ok` when a new term has to begin.
    async fn keep_schedule(&self) -> Result<(), BackupError> {
        // A repair is a backup that reads back every chunk that it reuses. It follows a verification that found damage.
        let (parts, mut is_repair) = (self.parts, false);
        loop {
            let began = parts.monotonic();
            let name = self.back_up(is_repair).await?;
            // The earliest time for a backup after the log broke off. If writes come faster than the object store accepts them, backups
            // would otherwise run back to back.
            let rested = parts.monotonic() + parts.since(began).min(parts.config.every);
            // Until the next backup is due, verify when needed, and watch for reasons to end the term.
            let (mut was_repair, mut may_verify) = (std::mem::take(&mut is_repair), true);
            loop {
                // Verification is abandoned if a flush request or a restore needs a new backup.
                if may_verify && self.is_verification_due() {
                    let verified = tokio::select! {
                        verified = Box::pin(self.verify(name)) => verified,
                        () = self.until_backup_is_needed() => Ok(()),
                    };
                    may_verify = verified.is_ok();
                    is_repair = verified.is_err_and(|error| error.is_unreadable());
                    // If a repair has not helped, the next one waits for the schedule.
                    if is_repair && !was_repair {
                        break;
                    }
                    was_repair = false;
                }
                tokio::time::sleep(CHECK_EVERY).await;
                if self.shipper.were_clocks_set() {
                    tracing::warn!("the clocks were set; a backup with the new date follows");
                    return Ok(());
                }
                if !self.change_feed.is_open() {
                    tracing::warn!(
                        "the record of changes broke off, as they came too fast or this node missed some; a backup follows"
                    );
                    while parts.monotonic() < rested && !self.is_flush_requested() {
                        tokio::time::sleep(CHECK_EVERY).await;
                    }
                    return Ok(());
                }
                if parts.since(began) >= parts.config.every || !self.is_restorable() {
                    break;
                }
            }
        }
    }

    async fn until_backup_is_needed(&self) {
        while self.is_restorable() && !self.shipper.were_clocks_set() {
            tokio::time::sleep(CHECK_EVERY).await;
        }
    }

    /// Whether a verification is due. It also is if the last one is dated in the future.
    fn is_verification_due(&self) -> bool {
        let age = self.shipper.date() - self.lease.ledger.lock().verified;
        !(-millis(RETRY_AFTER)..millis(self.parts.config.verify_every)).contains(&age)
    }

    /// Reads back the latest state, which begins with the backup `name`.
    async fn verify(&self, name: BackupName) -> Result<(), BackupError> {
        let objects = AtomicU64::new(0);
        let report_progress =
            || tracing::info!(objects = objects.load(Ordering::Relaxed), "the backups are being verified");
        let verified = with_progress(PROGRESS_EVERY, report_progress, async {
            // A new cluster cannot name a history, so check that a restore can choose one by itself.
            if self.parts.config.restore_if_new && *self.restorable_until.lock() == Some(u64::MAX) {
                self.repository.choose(RestoreTarget::default()).await?;
            }
            self.repository.verify(name, self.shipper.next_segment(), &objects).await
        });
        let (verified, now) = (verified.await, self.shipper.date());
        let mut ledger = self.lease.ledger.lock();
        ledger.verifying_failure = verified.as_ref().err().map(ToString::to_string);
        verified.inspect_err(|error| tracing::warn!(%error, "the latest state cannot be restored"))?;
        tracing::info!(%name, objects = objects.into_inner(), "the latest state was read back, and is sound");
        ledger.verified = now;
        Ok(())
    }

    /// Ensures that this node receives the changes of all shards. Never returns.
    async fn follow(&self) {
        let (replicator, mut held_all) = (&self.parts.replicator, false);
        loop {
            let (holds_all, began) = (replicator.holds_every_shard(), self.parts.monotonic());
            // If this node has lost the copy of a shard, it may have missed changes, so the log ends. Asking for a copy counts as using
            // it, which keeps it on this node.
            if !holds_all && (held_all || !self.followed.lock().iter().all(|shard| replicator.has_copy(shard))) {
                self.change_feed.close();
            }
            held_all = holds_all;
            // The rows of a new shard reach the change feed as they are fetched. Without a majority, the lease expires.
            if !holds_all && let Ok(Ok(shards)) = tokio::time::timeout(FAILING_MAX, replicator.shards()).await {
                for shard in shards.into_iter().filter(|shard| !shard.is_system()) {
                    if replicator.has_copy(&shard) || replicator.fetch_copy(&shard).await.is_ok() {
                        self.followed.lock().insert(shard);
                    }
                }
            }
            // Pause for four times as long as this pass took, within bounds: with thousands of shards, the query is costly for every voter.
            tokio::time::sleep((4 * self.parts.since(began)).clamp(ASK_EVERY, 5 * ASK_EVERY)).await;
        }
    }

    /// Makes one backup, then deletes expired ones. `is_thorough` reads back every chunk that the backup reuses.
    async fn back_up(&self, is_thorough: bool) -> Result<BackupName, BackupError> {
        // Note where the log stands before any shard is read: a restore replays it from there.
        let (parts, first_segment, began) = (self.parts, self.shipper.next_segment(), self.parts.monotonic());
        let position = self.change_feed.position();
        let saver = &self.with_retry(|| self.prepare(is_thorough)).await?;
        let (run, of) = (&saver.run, saver.shards.len());
        // Upload the shards, several at a time, and then the manifest.
        let saved = stream::iter(saver.shards.clone()).map(|shard| async move {
            self.with_retry(|| saver.save(shard.clone())).await?;
            self.followed.lock().insert(shard);
            Ok::<_, BackupError>(())
        });
        let report_progress = || {
            let RunFigures { shards, keys, uploaded_bytes, .. } = run.figures();
            tracing::info!(shards, of, keys, uploaded_bytes, "a backup is under way");
        };
        with_progress(PROGRESS_EVERY, report_progress, saved.buffer_unordered(SHARDS_AT_ONCE).try_collect::<()>())
            .await?;
        let name = self.with_retry(|| self.finish(run, first_segment)).await?;
        let (RunFigures { shards, keys, bytes, uploaded_bytes }, seconds) =
            (run.figures(), parts.since(began).as_secs_f64());
        tracing::info!(to = %parts.config.to, %name, shards, keys, bytes, uploaded_bytes, seconds, "backup made");
        metrics::counter!(telemetry::BACKUP_UPLOADED).increment(uploaded_bytes);
        // No restore chooses a blank backup (one without keys), so the first key needs a new backup.
        *self.restorable_until.lock() = Some(if run.is_blank() { position } else { u64::MAX });
        if !run.is_blank() {
            self.shipper.on_backup();
        }
        {
            let mut ledger = self.lease.ledger.lock();
            (ledger.backed_up, ledger.run, ledger.failure) = (name.ended, Some(name.run), None);
            if run.parent_shards() == 0 && !run.is_blank() {
                // This backup builds on no earlier rows, so the last verification was of another location, or of a backup without rows.
                // 0 means never, which makes a verification due.
                ledger.verified = 0;
            }
            if !run.is_blank() {
                // Record that the cluster is not new, so that it never restores (*fills*) itself from the repository. A node that is given
                // `restore_if_new` later may have no shard from which it could tell.
                ledger.filling = Filling::Over;
            }
        }
        // `running_time` returns the cluster's running time, raised to at least its argument: here, just past this backup's id.
        if let Err(error) = self.delete_expired(name.history, self.lease.running_time(name.run.millis() + 2)).await {
            self.lease.ledger.lock().failure = Some(format!("clearing away: {error}"));
        }
        Ok(name)
    }

    /// If backups fail, deletes expired ones once, because lowering `keep` is the remedy for a full store. Age is counted up to the last
    /// backup, so that a long failure deletes nothing. Never returns.
    async fn free_up_space(&self) {
        let last_if_failing = || {
            let ledger = self.lease.ledger.lock();
            ledger.failure.as_ref().and(ledger.history.zip(ledger.run))
        };
        loop {
            tokio::time::sleep(CHECK_EVERY).await;
            if let Some((history, run)) = last_if_failing() {
                // `status` goes on showing why the backup failed.
                let _ = self.delete_expired(history, run.millis()).await;
                return std::future::pending().await;
            }
        }
    }

    /// Deletes expired backups. `now` is in the cluster's running time, a clock that is never set.
    async fn delete_expired(&self, history: BackupId, now: i64) -> Result<(), BackupError> {
        let ancestors = self.maker.lock().manifest.ancestors.clone();
        let cleared = self.repository.delete_expired(history, &ancestors, now, millis(self.parts.config.keep)).await;
        match &cleared {
            Ok(0) => {}
            Ok(objects) => tracing::info!(objects, "old backups were cleared away"),
            Err(error) => {
                tracing::warn!(%error, "old backups could not be cleared away; it is tried again after the next");
            }
        }
        cleared.map(drop)
    }

    /// Begins a backup, with the storage ids of the current members. `is_thorough` reads back every chunk that it reuses.
    async fn prepare(&self, is_thorough: bool) -> Result<ShardSaver<'a>, BackupError> {
        let maker = {
            let mut maker = self.maker.lock();
            // Add the current members' storage ids, from a fresh description of the cluster, to those that are already listed.
            maker.manifest.disks = joined(&self.parts.maker(None, &[]).manifest.disks, &maker.manifest.disks);
            Maker { running_time: Some(self.lease.running_time(0)), is_thorough, ..maker.clone() }
        };
        ShardSaver::begin(
            self.parts,
            self.change_feed,
            &self.repository,
            maker,
            Consistency::Quorum,
            self.shipper.date(),
        )
        .await
    }

    /// Ships the changes up to now, with which all shards restore to the same moment. Then writes the manifest.
    async fn finish(&self, run: &BackupRun, first_segment: SegmentNumber) -> Result<BackupName, BackupError> {
        self.lease.save().await.map_err(BackupError::failed)?;
        self.shipper.flush().await?;
        run.finish_before(Some(first_segment), self.shipper.date()).await
    }
}

//! One term: a backup at once and then by the schedule, and between them every change.
//!
//! Each shard is read as of one moment, whose position in the tap is noted. A restore replays the changes after that position.

use std::collections::{BTreeMap, HashSet};
use std::ops::ControlFlow;
use std::sync::Arc;
use std::time::Duration;

use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use parking_lot::Mutex;
use tokio::sync::Semaphore;
use tokio_util::sync::CancellationToken;

use super::lease::{BackupLease, Filling};
use super::parts::{FAILING_MAX, KeeperParts, with_progress};
use super::shipper::Shipper;
use super::tap::ChangeTap;
use crate::api::command::Consistency;
use crate::backup::error::{BackupError, elsewhere};
use crate::backup::format::{BackupId, BackupName, SavedRow, SegmentNumber};
use crate::backup::packer::ChunkPacker;
use crate::backup::repository::Repository;
use crate::backup::run::{BackupRun, Maker, RunFigures};
use crate::clock::Lead;
use crate::replication::Replicator as _;
use crate::store::Shard;
use crate::store::digest::{Sum, Summary};
use crate::telemetry;
use crate::types::ShardId;

/// Shards that are fetched, read or written at once. One of them is read at a time.
const SHARDS_AT_ONCE: usize = 4;
const LOOK_EVERY: Duration = Duration::from_millis(250);
const RETRY_AFTER: Duration = Duration::from_secs(3);
const PROGRESS_EVERY: Duration = Duration::from_secs(10);
/// How often the voters are asked for new shards, where this node does not replicate all.
const ASK_EVERY: Duration = Duration::from_secs(2);
const MENDED_TIMEOUT: Duration = Duration::from_secs(20);

pub(super) struct Term<'a> {
    parts: &'a KeeperParts,
    repository: &'a Arc<Repository>,
    lease: &'a BackupLease,
    tap: &'a Arc<ChangeTap>,
    history: BackupId,
    shipper: Shipper<'a>,
    /// The shards whose changes have to go on reaching this node.
    followed: Mutex<HashSet<ShardId>>,
    reading: Semaphore,
}

impl<'a> Term<'a> {
    pub(super) fn begin(
        parts: &'a KeeperParts,
        repository: &'a Arc<Repository>,
        lease: &'a BackupLease,
        tap: &'a Arc<ChangeTap>,
        history: BackupId,
    ) -> Self {
        let shipper = Shipper::new(parts, repository, lease, tap, history);
        Self { parts, repository, lease, tap, history, shipper, followed: Mutex::default(), reading: Semaphore::new(1) }
    }

    /// Ends well where the record of changes has broken off, or the node stops.
    pub(super) async fn run(&self, stop: &CancellationToken) -> Result<(), BackupError> {
        tokio::select! {
            error = self.shipper.run() => return Err(error),
            ended = Box::pin(self.keep_schedule()) => return ended,
            () = self.follow() => {}
            () = stop.cancelled() => {}
        }
        self.shipper.flush().await
    }

    /// Tries a step until it succeeds, or has been failing for too long.
    async fn persist<T, F: Future<Output = Result<T, BackupError>>>(
        &self,
        step: impl Fn() -> F,
    ) -> Result<T, BackupError> {
        let mut failing_since = None;
        loop {
            let error = match step().await {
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

    async fn keep_schedule(&self) -> Result<(), BackupError> {
        loop {
            let (began, position) = (self.parts.monotonic(), self.tap.position());
            let is_blank = self.back_up().await?;
            // Under more writes than the store takes, backups would otherwise follow each other without a rest.
            let rested = self.parts.monotonic() + self.parts.since(began).min(self.parts.config.every);
            loop {
                tokio::time::sleep(LOOK_EVERY).await;
                if !self.tap.is_open() {
                    tracing::warn!(
                        "the record of changes broke off, as they came too fast or this node missed some; a backup follows"
                    );
                    tokio::time::sleep(rested.saturating_sub(self.parts.monotonic())).await;
                    return Ok(());
                }
                // No restore chooses a blank backup, so the first key needs another.
                if self.parts.since(began) >= self.parts.config.every || (is_blank && self.tap.position() > position) {
                    break;
                }
            }
        }
    }

    /// Sees to it that this node hears of the changes of all shards. Never ends.
    async fn follow(&self) {
        let (replicator, mut held_all) = (&self.parts.replicator, false);
        loop {
            let (holds_all, began) = (replicator.holds_every_shard(), self.parts.monotonic());
            // To ask for a copy is to use it, which keeps it here.
            if !holds_all && (held_all || !self.followed.lock().iter().all(|shard| replicator.has_copy(shard))) {
                self.tap.close();
            }
            held_all = holds_all;
            // The rows of a new one reach the tap as they are fetched. Without a majority the lease runs out.
            if !holds_all && let Ok(Ok(shards)) = tokio::time::timeout(FAILING_MAX, replicator.shards()).await {
                for shard in shards.into_iter().filter(|shard| !shard.is_system()) {
                    if replicator.has_copy(&shard) || replicator.fetch_copy(&shard).await.is_ok() {
                        self.followed.lock().insert(shard);
                    }
                }
            }
            // With thousands of shards the question is work for every voter.
            tokio::time::sleep((4 * self.parts.since(began)).clamp(ASK_EVERY, 5 * ASK_EVERY)).await;
        }
    }

    /// Makes one backup, and clears away. True where the cluster has never held a key.
    async fn back_up(&self) -> Result<bool, BackupError> {
        let (parts, first_segment, began) = (self.parts, self.shipper.next_segment(), self.parts.monotonic());
        let (run, shards, position, summaries) = self.persist(|| self.prepare()).await?;
        let (run, summaries, of) = (&run, &summaries, shards.len());
        let saved =
            stream::iter(shards).map(|shard| self.persist(move || self.save(run, shard.clone(), summaries, position)));
        let tell = || {
            let RunFigures { shards, keys, uploaded_bytes, .. } = run.figures();
            tracing::info!(shards, of, keys, uploaded_bytes, "a backup is under way");
        };
        with_progress(PROGRESS_EVERY, tell, saved.buffer_unordered(SHARDS_AT_ONCE).try_collect::<()>()).await?;
        let name = self.persist(|| self.finish(run, first_segment)).await?;
        let (RunFigures { shards, keys, bytes, uploaded_bytes }, seconds) =
            (run.figures(), parts.since(began).as_secs_f64());
        tracing::info!(to = %parts.config.to, %name, shards, keys, bytes, uploaded_bytes, seconds, "backup made");
        metrics::counter!(telemetry::BACKUP_UPLOADED).increment(uploaded_bytes);
        if !run.is_blank() {
            self.shipper.on_backup();
        }
        {
            let mut ledger = self.lease.ledger.lock();
            (ledger.backed_up, ledger.failure) = (name.ended, None);
            if !run.is_blank() {
                // For nodes that get `restore_if_new` later, and have no shard to tell by.
                ledger.filling = Filling::Over;
            }
        }
        let keep = i64::try_from(parts.config.keep.as_millis()).unwrap_or(i64::MAX);
        match self.repository.clear_away(self.history, name.ended.min(parts.date()).saturating_sub(keep)).await {
            Ok(0) => {}
            Ok(objects) => tracing::info!(objects, "old backups were cleared away"),
            Err(error) => {
                tracing::warn!(%error, "old backups could not be cleared away; it is tried again after the next");
                self.lease.ledger.lock().failure = Some(format!("clearing away: {error}"));
            }
        }
        Ok(run.is_blank())
    }

    /// Begins a backup. Returns it with the shards to save, a position of the tap, and what the shards held after that.
    async fn prepare(&self) -> Result<(BackupRun, Vec<ShardId>, u64, BTreeMap<ShardId, Summary>), BackupError> {
        let parts = self.parts;
        let mut maker = Maker { history: Some(self.history), ..Maker::of(parts.observe.cluster(), None) };
        maker.manifest.follows.clone_from(&self.lease.ledger.lock().follows);
        let run = BackupRun::begin(Arc::clone(self.repository), maker, parts.scratch(), parts.date()).await?;
        let shards = parts.service.shards_to_copy(None, Consistency::Quorum).await.map_err(BackupError::failed)?;
        let (store, position) = (Arc::clone(&parts.store), self.tap.position());
        Ok((run, shards, position, elsewhere(move || store.summaries().map_err(BackupError::failed)).await?))
    }

    /// With the changes up to now, all its shards are of one moment.
    async fn finish(&self, run: &BackupRun, first_segment: SegmentNumber) -> Result<BackupName, BackupError> {
        self.shipper.flush().await?;
        run.finish_before(Some(first_segment), self.parts.date()).await
    }

    /// `summaries` were taken after `position`.
    async fn save(
        &self,
        run: &BackupRun,
        id: ShardId,
        summaries: &BTreeMap<ShardId, Summary>,
        position: u64,
    ) -> Result<(), BackupError> {
        let KeeperParts { store, replicator, .. } = self.parts;
        let of_shard = |why: &dyn std::fmt::Display| BackupError::Failed(format!("shard {id}: {why}"));
        if !replicator.has_copy(&id) {
            replicator.fetch_copy(&id).await.map_err(|why| of_shard(&why))?;
        }
        self.followed.lock().insert(id.clone());
        if store.is_lacking(&id) {
            return Err(of_shard(&"its file failed on this node, which has not got all rows back yet"));
        }
        // Rows with the same versions are saved differently under another key, or once clocks were set.
        let lead = store.lead();
        let marked = |sum: Sum| sum.live ^ self.repository.keys.id() ^ lead.seconds().cast_unsigned();
        if let Some(summary) = summaries.get(&id)
            && run.carry_over(&id, marked(summary.sum), position)?
        {
            return Ok(());
        }
        replicator.catch_up(&id).await.map_err(|why| of_shard(&why))?;
        let turn = self.reading.acquire().await.map_err(BackupError::failed)?;
        store.mended(&id, MENDED_TIMEOUT).await.map_err(|why| of_shard(&why))?;
        let Some(shard) = store.find(&id).await.map_err(|why| of_shard(&why))? else { return Ok(()) };
        let (packer, tap, wanted) = (run.packer(&id), Arc::clone(self.tap), CancellationToken::new());
        let _ends_with_this = wanted.clone().drop_guard();
        let read = elsewhere(move || pack(&shard, packer, &tap, lead, &wanted)).await;
        let (packer, sum, position) = read.map_err(|why| of_shard(&why))?;
        drop(turn);
        run.save_as_of(id, packer, Some(marked(sum)), position).await
    }
}

/// Hands all rows of one moment to `packer`. Returns their sum, and the tap's position at that moment. Blocking.
fn pack(
    shard: &Shard,
    mut packer: ChunkPacker,
    tap: &ChangeTap,
    lead: Lead,
    wanted: &CancellationToken,
) -> Result<(ChunkPacker, Sum, u64), BackupError> {
    let (mut position, mut sum, mut packed) = (0, Sum::default(), Ok(()));
    let walked = shard.walk_all_as_of(&mut || position = tap.position(), |item| {
        sum = sum.plus(Sum::of(item.key.as_str(), item.upd, true));
        packed = match wanted.is_cancelled() {
            true => Err(BackupError::failed("the backup was broken off")),
            false => packer.add(SavedRow::new(item.key, Some(item.value.unwrap_or_default()), lead)),
        };
        if packed.is_ok() { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
    });
    walked.map_err(BackupError::failed).and(packed).map(|()| (packer, sum, position))
}

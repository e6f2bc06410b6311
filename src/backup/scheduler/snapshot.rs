//! Saves this node's copy of each shard into a backup. A shard whose checksum is the same as in the previous backup is not read. Any other
//! is first caught up with a majority, and then read from one snapshot.

use std::collections::BTreeMap;
use std::ops::ControlFlow;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::Semaphore;
use tokio_util::sync::CancellationToken;

use super::change_feed::BackupFeed;
use super::parts::SchedulerParts;
use crate::api::command::Consistency;
use crate::backup::error::{BackupError, run_blocking};
use crate::backup::format::SavedRow;
use crate::backup::lineage::Maker;
use crate::backup::packer::ChunkPacker;
use crate::backup::repository::Repository;
use crate::backup::run::BackupRun;
use crate::clock::ClockOffset;
use crate::replication::Replicator as _;
use crate::store::Shard;
use crate::store::digest::{Sum, Summary};
use crate::types::ShardId;

/// How many shards are being fetched, read or uploaded at once. Only one is read at a time.
pub(super) const SHARDS_AT_ONCE: usize = 4;
const REPAIR_TIMEOUT: Duration = Duration::from_secs(20);

/// Saves the shards of one backup. `run` is that backup in progress, which builds on the previous one, its *parent*.
pub(super) struct ShardSaver<'a> {
    pub(super) run: BackupRun,
    pub(super) shards: Vec<ShardId>,
    parts: &'a SchedulerParts,
    change_feed: &'a Arc<BackupFeed>,
    consistency: Consistency,
    /// The id of the repository's encryption key.
    key_id: u64,
    /// A position in the change feed. `summaries` was taken afterwards, so it includes all changes up to this position.
    position: u64,
    /// Each shard's summary, whose `sum` is a checksum of its keys and versions.
    summaries: BTreeMap<ShardId, Summary>,
    reading: Semaphore,
}

impl<'a> ShardSaver<'a> {
    /// Starts a backup, and lists the shards to save. `maker` describes this cluster. With [`Consistency::Local`] no other node is asked.
    pub(super) async fn begin(
        parts: &'a SchedulerParts,
        change_feed: &'a Arc<BackupFeed>,
        repository: &Arc<Repository>,
        maker: Maker,
        consistency: Consistency,
        now: i64,
    ) -> Result<Self, BackupError> {
        let run = BackupRun::begin(Arc::clone(repository), maker, parts.scratch(), now).await?;
        let shards = parts.service.shards_to_copy(None, consistency).await.map_err(BackupError::failed)?;
        let (store, position, key_id) = (Arc::clone(&parts.store), change_feed.position(), repository.keys.id());
        let summaries = run_blocking(move || store.summaries().map_err(BackupError::failed)).await?;
        Ok(Self {
            run,
            shards,
            parts,
            change_feed,
            consistency,
            key_id,
            position,
            summaries,
            reading: Semaphore::new(1),
        })
    }

    /// Mixes the encryption key and the clock offset into a shard's sum, because either changes how the same rows are saved.
    fn marked(&self, sum: Sum, clock_offset: ClockOffset) -> u64 {
        sum.live ^ self.key_id ^ clock_offset.seconds().cast_unsigned()
    }

    /// Whether the previous backup has exactly what this node has.
    pub(super) fn is_unchanged(&self) -> bool {
        let sum = |id| Some(self.marked(self.summaries.get(id)?.sum, self.parts.store.clock_offset()));
        self.run.parent_shards() == self.shards.len()
            && self.shards.iter().all(|id| sum(id).is_some_and(|sum| self.run.unchanged(id, sum).is_some()))
    }

    /// Adds one shard to the backup: reuses its chunks if it is unchanged, and otherwise reads and uploads it.
    pub(super) async fn save(&self, id: ShardId) -> Result<(), BackupError> {
        let (SchedulerParts { store, replicator, .. }, run) = (self.parts, &self.run);
        let of_shard = |why: &dyn std::fmt::Display| BackupError::Failed(format!("shard {id}: {why}"));
        let asks_others = self.consistency == Consistency::Quorum;
        if asks_others && !replicator.has_copy(&id) {
            replicator.fetch_copy(&id).await.map_err(|why| of_shard(&why))?;
        }
        if store.is_lacking(&id) {
            return Err(of_shard(&"its file failed on this node, which has not got all rows back yet"));
        }
        let clock_offset = store.clock_offset();
        if let Some(summary) = self.summaries.get(&id)
            && run.carry_over(&id, self.marked(summary.sum, clock_offset), self.position)?
        {
            return Ok(());
        }
        if asks_others {
            replicator.catch_up(&id).await.map_err(|why| of_shard(&why))?;
        }
        // Read one shard at a time, and not while its copy may hold only part of a transaction.
        let permit = self.reading.acquire().await.map_err(BackupError::failed)?;
        store.wait_for_repair(&id, REPAIR_TIMEOUT).await.map_err(|why| of_shard(&why))?;
        let Some(shard) = store.find(&id).await.map_err(|why| of_shard(&why))? else { return Ok(()) };
        let (packer, change_feed, cancel) = (run.packer(&id), Arc::clone(self.change_feed), CancellationToken::new());
        // If this future is dropped, the guard cancels the token, which stops the blocking read.
        let _cancel_on_drop = cancel.clone().drop_guard();
        let read = run_blocking(move || pack(&shard, packer, &change_feed, clock_offset, &cancel)).await;
        let (packer, sum, position) = read.map_err(|why| of_shard(&why))?;
        drop(permit);
        run.save_as_of(id, packer, Some(self.marked(sum, clock_offset)), position).await
    }
}

/// Feeds one snapshot of all rows to `packer`. Returns their sum, and the change feed's position at the snapshot. Blocking.
fn pack(
    shard: &Shard,
    mut packer: ChunkPacker,
    change_feed: &BackupFeed,
    clock_offset: ClockOffset,
    cancel: &CancellationToken,
) -> Result<(ChunkPacker, Sum, u64), BackupError> {
    let (mut position, mut sum, mut packed) = (0, Sum::default(), Ok(()));
    // The first closure is called at the moment of the snapshot, and the second for each row.
    let walked = shard.walk_all_as_of(&mut || position = change_feed.position(), |item| {
        sum = sum.plus(Sum::of(item.key.as_str(), item.upd, true));
        packed = match cancel.is_cancelled() {
            true => Err(BackupError::failed("the backup was broken off")),
            false => packer.add(SavedRow::new(item.key, Some(item.value.unwrap_or_default()), clock_offset)),
        };
        if packed.is_ok() { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
    });
    walked.map_err(BackupError::failed).and(packed).map(|()| (packer, sum, position))
}

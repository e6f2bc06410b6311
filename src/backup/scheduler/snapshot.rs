//! Saves this node's copy of each shard into a backup.
//!
//! A shard whose checksum is the same as in the previous backup is not read: its chunks are reused. Any other is first caught up with a
//! majority, and then read from one snapshot.
//!
//! Each saved shard records the position in the change feed that it includes, and a restore replays the changes after that position. So it
//! does no harm if a reused shard was stale: the rows that this node receives later pass through the feed.

use std::collections::BTreeMap;
use std::ops::ControlFlow;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::Semaphore;
use tokio_util::sync::CancellationToken;

use super::change_feed::BackupFeed;
use super::context::SchedulerContext;
use crate::api::command::Consistency;
use crate::backup::ancestry::BackupTemplate;
use crate::backup::error::{BackupError, run_blocking};
use crate::backup::format::SavedRow;
use crate::backup::packer::ChunkPacker;
use crate::backup::repository::Repository;
use crate::backup::run::BackupRun;
use crate::clock::ClockOffset;
use crate::store::Shard;
use crate::store::digest::{Sum, Summary};
use crate::types::{Ballot, ShardId};

/// How many shards are being fetched, read or uploaded at once. Only one is read at a time.
pub(super) const SHARDS_AT_ONCE: usize = 4;
const REPAIR_TIMEOUT: Duration = Duration::from_secs(20);

/// Saves the shards of one backup. `run` is that backup in progress, which builds on the previous one, its *parent*.
pub(super) struct ShardSaver<'a> {
    pub(super) backup: BackupRun,
    pub(super) shards: Vec<ShardId>,
    context: &'a SchedulerContext,
    change_feed: &'a Arc<BackupFeed>,
    consistency: Consistency,
    /// The id of the repository's encryption key.
    key_id: u64,
    /// A position in the change feed. `summaries` was taken afterwards, so it includes all changes up to this position.
    position: u64,
    /// Each shard's summary, whose `sum` is a checksum of its keys and versions.
    summaries: BTreeMap<ShardId, Summary>,
    read_permit: Semaphore,
}

impl<'a> ShardSaver<'a> {
    /// Starts a backup, and lists the shards to save. `template` describes this cluster. With [`Consistency::Local`] no other node is
    /// asked.
    pub(super) async fn begin(
        context: &'a SchedulerContext,
        change_feed: &'a Arc<BackupFeed>,
        repository: &Arc<Repository>,
        template: BackupTemplate,
        consistency: Consistency,
        now: i64,
    ) -> Result<Self, BackupError> {
        let run = BackupRun::begin(Arc::clone(repository), template, context.scratch_dir(), now).await?;
        let shards = context.service.shards_to_copy(None, consistency).await.map_err(BackupError::failed)?;
        let (store, position, key_id) = (Arc::clone(&context.store), change_feed.position(), repository.keyring.id());
        let summaries = run_blocking(move || store.summaries().map_err(BackupError::failed)).await?;
        Ok(Self {
            backup: run,
            shards,
            context,
            change_feed,
            consistency,
            key_id,
            position,
            summaries,
            read_permit: Semaphore::new(1),
        })
    }

    /// Mixes the encryption key, the clock offset and the shard's last flush into the sum of its live rows, because each changes how the
    /// same rows are saved.
    fn backup_checksum(&self, sum: Sum, clock_offset: ClockOffset, flush_version: Ballot) -> u64 {
        sum.live ^ self.key_id ^ clock_offset.seconds().cast_unsigned() ^ flush_version.0.cast_unsigned()
    }

    /// Whether the previous backup has exactly what this node has.
    pub(super) fn is_unchanged(&self) -> bool {
        let store = &self.context.store;
        let sum =
            |id| Some(self.backup_checksum(self.summaries.get(id)?.sum, store.clock_offset(), store.flush_version(id)));
        self.backup.parent_shard_count() == self.shards.len()
            && self.shards.iter().all(|id| sum(id).is_some_and(|sum| self.backup.unchanged(id, sum).is_some()))
    }

    /// Adds one shard to the backup: reuses its chunks if it is unchanged, and otherwise reads and uploads it.
    pub(super) async fn save(&self, id: ShardId) -> Result<(), BackupError> {
        let (SchedulerContext { store, replicator, .. }, run) = (self.context, &self.backup);
        let shard_error = |why: &dyn std::fmt::Display| BackupError::Failed(format!("shard {id}: {why}"));
        let asks_others = self.consistency == Consistency::Quorum;
        if asks_others && !replicator.has_copy(&id) {
            replicator.fetch_copy(&id).await.map_err(|why| shard_error(&why))?;
        }
        if store.is_missing_rows(&id) {
            return Err(shard_error(&"its file failed on this node, which has not got all rows back yet"));
        }
        let (clock_offset, flush_version) = (store.clock_offset(), store.flush_version(&id));
        if let Some(summary) = self.summaries.get(&id)
            && run.reuse_if_unchanged(
                &id,
                self.backup_checksum(summary.sum, clock_offset, flush_version),
                self.position,
            )?
        {
            return Ok(());
        }
        if asks_others {
            replicator.catch_up(&id).await.map_err(|why| shard_error(&why))?;
        }
        // Read one shard at a time, and not while its copy may hold only part of a transaction.
        let permit = self.read_permit.acquire().await.map_err(BackupError::failed)?;
        store.wait_for_repair(&id, REPAIR_TIMEOUT).await.map_err(|why| shard_error(&why))?;
        let Some(shard) = store.find(&id).await.map_err(|why| shard_error(&why))? else { return Ok(()) };
        let (packer, change_feed, cancel) = (run.packer(&id), Arc::clone(self.change_feed), CancellationToken::new());
        // If this future is dropped, the guard cancels the token, which stops the blocking read.
        let _cancel_on_drop = cancel.clone().drop_guard();
        let read = run_blocking(move || pack(&shard, packer, &change_feed, clock_offset, &cancel)).await;
        let PackedShard { packer, sum, position } = read.map_err(|why| shard_error(&why))?;
        drop(permit);
        run.save_as_of(id, packer, Some(self.backup_checksum(sum, clock_offset, flush_version)), position).await
    }
}

struct PackedShard {
    packer: ChunkPacker,
    /// The checksum of the packed rows.
    sum: Sum,
    /// The change feed's position at the snapshot.
    position: u64,
}

/// Feeds one snapshot of all live rows to `packer`. Blocking.
fn pack(
    shard: &Shard,
    mut packer: ChunkPacker,
    change_feed: &BackupFeed,
    clock_offset: ClockOffset,
    cancel: &CancellationToken,
) -> Result<PackedShard, BackupError> {
    let mut position = 0;
    let mut on_snapshot = || position = change_feed.position();
    let mut sum = Sum::default();
    let mut pack_error = None;
    let walk = shard.walk_all_with_hook(&mut on_snapshot, |item| {
        let is_live = true;
        sum = sum.plus(Sum::of(item.key.as_str(), item.upd, is_live));
        pack_error = if cancel.is_cancelled() {
            Some(BackupError::failed("the backup was broken off"))
        } else {
            packer.add(SavedRow::new(item.key, Some(item.value.unwrap_or_default()), clock_offset)).err()
        };
        if pack_error.is_some() { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
    });
    walk.map_err(BackupError::failed)?;
    match pack_error {
        Some(error) => Err(error),
        None => Ok(PackedShard { packer, sum, position }),
    }
}

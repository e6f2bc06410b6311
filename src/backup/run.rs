//! Making one backup: each shard's rows are packed into chunks and uploaded, and then the manifest that lists them is written.
//!
//! - A *history* is the series of one cluster's backups.
//! - The *parent* is the previous backup in the history. Its unchanged chunks are reused.
//! - A backup's id (`BackupName::run`) orders it within the history.
//! - A manifest records whether its history *was always empty*. A restore ignores such a history, so that a cluster which was started
//!   empty does not hide the backups of the one before it.

use std::collections::HashMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;

use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use parking_lot::Mutex;

use super::ancestry::{BackupKind, BackupTemplate};
use super::error::{BackupError, run_blocking};
use super::format::{
    BackupId, BackupManifest, BackupName, ChunkName, SAVED_SHARDS_MAX, SavedShard, SegmentId, histories,
};
use super::packer::{ChunkPacker, PackerContext, Spooled};
use super::repository::{REQUESTS_MAX, Repository};
use super::verify::none_if_damaged;
use crate::types::ShardId;

/// The progress of a backup.
#[derive(Debug, Clone, Copy, Default)]
pub struct BackupStats {
    /// The shards that are done.
    pub shards: u64,
    /// How many keys they have.
    pub keys: u64,
    /// The size of their chunks.
    pub bytes: u64,
    /// The size of the chunks that were new, and have been uploaded.
    pub uploaded_bytes: u64,
}

/// A backup in progress. Dropping it leaves chunks that no manifest refers to.
pub struct BackupRun {
    repository: Arc<Repository>,
    packer_context: Arc<PackerContext>,
    /// The history's last backup when this one began. It is the parent, if it could be read.
    pub(super) latest: Option<BackupName>,
    parent: Option<BackupName>,
    /// The parent's shards, without the chunks that were found damaged.
    parent_shards: HashMap<ShardId, SavedShard>,
    manifest: Mutex<BackupManifest>,
    stats: Mutex<BackupStats>,
}

/// What a new backup takes over from the previous one.
struct ParentBackup {
    name: BackupName,
    was_always_empty: bool,
    /// Its shards, with only those chunks that are intact.
    shards: HashMap<ShardId, SavedShard>,
}

impl ParentBackup {
    /// `None` if the manifest is damaged or archived.
    async fn read(
        repository: &Repository,
        name: BackupName,
        verifies_all_chunks: bool,
    ) -> Result<Option<Self>, BackupError> {
        let Some(manifest) = none_if_damaged(repository.manifest(name).await)? else { return Ok(None) };
        let was_always_empty = manifest.was_always_empty;
        let shards = repository.reusable_shards(name.history, manifest, verifies_all_chunks).await?;
        let shards = shards.into_iter().map(|saved| (saved.shard.clone(), saved)).collect();
        Ok(Some(Self { name, was_always_empty, shards }))
    }
}

/// The ids of those backups that are dated in the future. The new manifest lists them, so that a restore knows that they are older.
fn ids_dated_after(now: i64, backups: &[BackupName]) -> Vec<BackupId> {
    backups.iter().filter(|name| name.ended.max(name.history.date_ms()) > now).map(|name| name.run).collect()
}

impl BackupRun {
    /// Starts a backup. `template` describes the cluster and what the backup covers. `now` is the date in Unix milliseconds. Chunks that
    /// await upload are buffered in the directory `scratch`.
    pub async fn begin(
        repository: Arc<Repository>,
        mut template: BackupTemplate,
        scratch: PathBuf,
        now: i64,
    ) -> Result<Self, BackupError> {
        // The scheduler has found its history already. A manual backup looks for it here.
        let history = match template.history {
            Some(history) => history,
            None => template.find_history(&repository, BackupKind::Manual, now).await?,
        };
        let last_backups: Vec<_> = histories(&repository.backups().await?).filter_map(<[_]>::last).copied().collect();
        let last_backup_of = |history| last_backups.iter().find(|last| last.history == history).copied();
        let latest = last_backup_of(history);
        let parent = match latest {
            Some(name) => ParentBackup::read(&repository, name, template.verifies_all_chunks).await?,
            None => None,
        };

        let mut manifest = BackupManifest { began_ms: Some(now), ..template.manifest };
        // Forget the earlier clusters whose histories have been deleted.
        manifest.ancestors.retain(|ancestor| last_backup_of(ancestor.history).is_some());
        manifest.future_dated_backups = ids_dated_after(now, &last_backups);
        // If the latest backup is unreadable, assume that it had rows.
        manifest.was_always_empty = latest.is_none() || parent.as_ref().is_some_and(|parent| parent.was_always_empty);

        // The id must sort after the latest backup, whatever the clocks say.
        let earliest = latest.map_or(0, |name| name.run.running_time_ms() + 1);
        let backup_id = BackupId::new(template.running_time.unwrap_or(now).max(earliest), rand::random());
        let keyring = Arc::clone(&repository.keyring);
        Ok(Self {
            repository,
            packer_context: Arc::new(PackerContext {
                keyring,
                history,
                backup_id,
                scratch,
                next_number: AtomicU64::new(0),
            }),
            latest,
            parent: parent.as_ref().map(|parent| parent.name),
            parent_shards: parent.map(|parent| parent.shards).unwrap_or_default(),
            manifest: Mutex::new(manifest),
            stats: Mutex::default(),
        })
    }

    /// The progress so far.
    pub fn stats(&self) -> BackupStats {
        *self.stats.lock()
    }

    /// A packer for the shard. Feed it the shard's rows, then pass it to [`BackupRun::save`].
    pub fn packer(&self, shard: &ShardId) -> ChunkPacker {
        let chunks = self.parent_shards.get(shard).into_iter().flat_map(|saved| &saved.chunks);
        ChunkPacker::new(
            Arc::clone(&self.packer_context),
            chunks.map(|chunk| (chunk.hash.clone(), chunk.clone())).collect(),
        )
    }

    /// Writes the shard's new chunks.
    pub async fn save(&self, shard: ShardId, packer: ChunkPacker) -> Result<(), BackupError> {
        // Only scheduled backups record these.
        let (checksum, feed_position) = (None, 0);
        self.save_as_of(shard, packer, checksum, feed_position).await
    }

    /// Like `save`, and records the shard's checksum and the position in the change feed at which it was read.
    pub(super) async fn save_as_of(
        &self,
        shard: ShardId,
        mut packer: ChunkPacker,
        checksum: Option<u64>,
        position: u64,
    ) -> Result<(), BackupError> {
        let ChunkPacker { chunks, new: to_upload, .. } =
            run_blocking(move || packer.finish_chunk().map(|()| packer)).await?;
        let uploads = stream::iter(to_upload).map(|(name, spooled)| self.upload(name, spooled));
        uploads.buffer_unordered(REQUESTS_MAX).try_collect::<()>().await?;
        self.add_shard(SavedShard { shard, checksum, position, chunks })
    }

    async fn upload(&self, name: ChunkName, spooled: Spooled) -> Result<(), BackupError> {
        let object = run_blocking(move || spooled.read()).await?;
        let bytes = object.len() as u64;
        self.repository.put(name.object_name(self.packer_context.history), object).await?;
        self.stats.lock().uploaded_bytes += bytes;
        Ok(())
    }

    /// The shard in the parent backup, if it had this checksum there.
    pub(super) fn unchanged(&self, shard: &ShardId, checksum: u64) -> Option<&SavedShard> {
        self.parent_shards.get(shard).filter(|saved| saved.checksum == Some(checksum))
    }

    /// How many shards the parent backup has. 0 if there is no parent.
    pub(super) fn parent_shard_count(&self) -> usize {
        self.parent_shards.len()
    }

    /// Reuses the shard's chunks from the parent backup, if the shard had this checksum there. Returns whether it did.
    pub(super) fn reuse_if_unchanged(
        &self,
        shard: &ShardId,
        checksum: u64,
        position: u64,
    ) -> Result<bool, BackupError> {
        let Some(saved) = self.unchanged(shard, checksum) else { return Ok(false) };
        self.add_shard(SavedShard { position, ..saved.clone() }).map(|()| true)
    }

    /// Adds a finished shard to the manifest and to the statistics.
    fn add_shard(&self, saved: SavedShard) -> Result<(), BackupError> {
        let (mut manifest, mut stats) = (self.manifest.lock(), self.stats.lock());
        if manifest.shards.len() == SAVED_SHARDS_MAX {
            return Err(BackupError::Failed(format!("a backup holds at most {SAVED_SHARDS_MAX} shards")));
        }
        stats.shards += 1;
        stats.keys += saved.chunks.iter().map(|chunk| chunk.keys).sum::<u64>();
        stats.bytes += saved.chunks.iter().map(|chunk| chunk.bytes).sum::<u64>();
        manifest.was_always_empty &= saved.chunks.is_empty();
        manifest.shards.push(saved);
        Ok(())
    }

    /// Whether neither this backup, so far, nor an earlier one has a row.
    pub(super) fn was_always_empty(&self) -> bool {
        self.manifest.lock().was_always_empty
    }

    /// Writes the manifest, which makes the backup valid.
    pub async fn finish(&self, now: i64) -> Result<BackupName, BackupError> {
        self.finish_with_log(None, now).await
    }

    /// Like `finish`. `first_segment` is the first of the segments of logged changes that a restore replays on top of this backup, or
    /// `None` for a manual backup.
    pub(super) async fn finish_with_log(
        &self,
        first_segment: Option<SegmentId>,
        now: i64,
    ) -> Result<BackupName, BackupError> {
        let PackerContext { history, backup_id, .. } = *self.packer_context;
        let mut manifest = BackupManifest { first_segment, ..self.manifest.lock().clone() };
        manifest.shards.sort_by(|a, b| a.shard.cmp(&b.shard));
        let parent = self.parent.map(|parent| parent.run).unwrap_or_default();
        // If the clock was set back meanwhile, the backup must not end before it began.
        manifest.began_ms = manifest.began_ms.min(Some(now));
        let name = BackupName { history, ended: now, run: backup_id, parent };
        let format = manifest.format();
        self.repository.write(name.to_string(), manifest, format).await?;
        // Read it back: the credentials may lack the right to read, or the store may archive objects at once.
        self.repository.manifest(name).await?;
        // If this node was paused for long, another node may have deleted the parent backup meanwhile.
        if let Some(parent) = self.parent
            && !self.repository.backups().await?.contains(&parent)
        {
            self.repository.objects.delete(name.to_string()).await?;
            return Err(BackupError::Failed(format!(
                "{parent} was cleared away while a backup built on it; try again"
            )));
        }
        Ok(name)
    }
}

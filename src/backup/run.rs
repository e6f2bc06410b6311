//! Making one backup (a *run*): each shard's rows are packed into chunks and uploaded, and then the manifest that lists them is written.
//! Unchanged chunks are reused from the *parent*, the previous backup in the cluster's *history* (its series of backups).

use std::collections::HashMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;

use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use parking_lot::Mutex;

use super::error::{BackupError, run_blocking};
use super::format::{
    BackupId, BackupManifest, BackupName, ChunkName, SAVED_SHARDS_MAX, SavedShard, SegmentNumber, histories,
};
use super::lineage::Maker;
use super::packer::{ChunkPacker, Packing, Spooled};
use super::repository::{REQUESTS_MAX, Repository};
use super::verify::unless_unsound;
use crate::types::ShardId;

/// The progress of a backup.
#[derive(Debug, Clone, Copy, Default)]
pub struct RunFigures {
    /// The shards that are done.
    pub shards: u64,
    pub keys: u64,
    /// The size of their chunks.
    pub bytes: u64,
    /// The size of the chunks that were new, and have been uploaded.
    pub uploaded_bytes: u64,
}

/// A backup in progress. Dropping it leaves chunks that no manifest refers to.
pub struct BackupRun {
    repository: Arc<Repository>,
    packing: Arc<Packing>,
    /// The history's last backup when this one began. It is the parent, if it could be read.
    pub(super) latest: Option<BackupName>,
    parent: Option<BackupName>,
    /// The parent's shards, without the chunks that were found damaged.
    before: HashMap<ShardId, SavedShard>,
    manifest: Mutex<BackupManifest>,
    figures: Mutex<RunFigures>,
}

impl BackupRun {
    /// Starts a backup. `maker` describes the cluster and what the backup covers. `now` is the date in Unix milliseconds. Chunks that await
    /// upload are buffered in the directory `scratch`.
    pub async fn begin(
        repository: Arc<Repository>,
        mut maker: Maker,
        scratch: PathBuf,
        now: i64,
    ) -> Result<Self, BackupError> {
        // Unless the history is known, look for the one that this cluster's manual backups continue, or begin a new one.
        let history = match maker.history {
            Some(history) => history,
            None => maker.locate(&repository, false, now).await?,
        };
        let mut manifest = BackupManifest { is_blank: true, began: Some(now), ..maker.manifest };
        // The last backup of each history in the repository. Earlier clusters whose histories are gone are dropped from `ancestors`.
        let heads: Vec<_> = histories(&repository.backups().await?).filter_map(<[_]>::last).copied().collect();
        let head_of = |history| heads.iter().find(|head| head.history == history).copied();
        manifest.ancestors.retain(|ancestor| head_of(ancestor.history).is_some());
        // Note the backups that are dated in the future, so that a restore knows that they are older than this one.
        manifest.misdated =
            heads.iter().filter(|head| head.ended.max(head.history.millis()) > now).map(|head| head.run).collect();
        // Find the parent, and which of its chunks are intact and can be reused. A history is blank while it has never had a key. If
        // the last manifest is unreadable, assume that it had some.
        let latest = head_of(history);
        let (mut parent, mut before) = (None, Vec::new());
        if let Some(name) = latest {
            manifest.is_blank = false;
            if let Some(found) = unless_unsound(repository.manifest(name).await)? {
                manifest.is_blank = found.is_blank;
                (parent, before) = (Some(name), repository.sound_part(history, found, maker.is_thorough).await?);
            }
        }
        // The id must sort after the latest backup, whatever the clocks say.
        let earliest = latest.map_or(0, |name| name.run.millis() + 1);
        let run = BackupId::new(maker.running_time.unwrap_or(now).max(earliest), rand::random());
        let keys = Arc::clone(&repository.keys);
        Ok(Self {
            repository,
            packing: Arc::new(Packing { keys, history, run, scratch, next_number: AtomicU64::new(0) }),
            latest,
            parent,
            before: before.into_iter().map(|saved| (saved.shard.clone(), saved)).collect(),
            manifest: Mutex::new(manifest),
            figures: Mutex::default(),
        })
    }

    /// The progress so far.
    pub fn figures(&self) -> RunFigures {
        *self.figures.lock()
    }

    /// A packer for the shard. Feed it the shard's rows, then pass it to [`BackupRun::save`].
    pub fn packer(&self, shard: &ShardId) -> ChunkPacker {
        let chunks = self.before.get(shard).into_iter().flat_map(|saved| &saved.chunks);
        ChunkPacker::new(Arc::clone(&self.packing), chunks.map(|chunk| (chunk.hash.clone(), chunk.clone())).collect())
    }

    /// Writes the shard's new chunks.
    pub async fn save(&self, shard: ShardId, packer: ChunkPacker) -> Result<(), BackupError> {
        self.save_as_of(shard, packer, None, 0).await
    }

    /// Like `save`, and records the shard's checksum and the position in the change feed at which it was read.
    pub(super) async fn save_as_of(
        &self,
        shard: ShardId,
        mut packer: ChunkPacker,
        sum: Option<u64>,
        position: u64,
    ) -> Result<(), BackupError> {
        // `cut` ends the last chunk. `chunks` are all of the shard's chunks, and `new` those that have to be uploaded.
        let ChunkPacker { chunks, new, .. } = run_blocking(move || packer.cut().map(|()| packer)).await?;
        let uploads = stream::iter(new).map(|(name, spooled)| self.upload(name, spooled));
        uploads.buffer_unordered(REQUESTS_MAX).try_collect::<()>().await?;
        self.note(SavedShard { shard, sum, position, chunks })
    }

    async fn upload(&self, name: ChunkName, spooled: Spooled) -> Result<(), BackupError> {
        let object = run_blocking(move || spooled.read()).await?;
        let bytes = object.len() as u64;
        self.repository.objects.put(&name.within(self.packing.history), object).await?;
        self.figures.lock().uploaded_bytes += bytes;
        Ok(())
    }

    /// The shard in the parent backup, if it had this checksum there.
    pub(super) fn unchanged(&self, shard: &ShardId, sum: u64) -> Option<&SavedShard> {
        self.before.get(shard).filter(|saved| saved.sum == Some(sum))
    }

    /// How many shards the parent backup has. 0 if there is no parent.
    pub(super) fn parent_shards(&self) -> usize {
        self.before.len()
    }

    /// Reuses the shard's chunks from the parent backup, if the shard had the checksum `sum` there. Returns whether it did.
    pub(super) fn carry_over(&self, shard: &ShardId, sum: u64, position: u64) -> Result<bool, BackupError> {
        let Some(saved) = self.unchanged(shard, sum) else { return Ok(false) };
        self.note(SavedShard { position, ..saved.clone() }).map(|()| true)
    }

    /// Adds a finished shard to the manifest and to the progress figures.
    fn note(&self, saved: SavedShard) -> Result<(), BackupError> {
        let (mut manifest, mut figures) = (self.manifest.lock(), self.figures.lock());
        if manifest.shards.len() == SAVED_SHARDS_MAX {
            return Err(BackupError::Failed(format!("a backup holds at most {SAVED_SHARDS_MAX} shards")));
        }
        figures.shards += 1;
        figures.keys += saved.chunks.iter().map(|chunk| chunk.keys).sum::<u64>();
        figures.bytes += saved.chunks.iter().map(|chunk| chunk.bytes).sum::<u64>();
        manifest.is_blank &= saved.chunks.is_empty();
        manifest.shards.push(saved);
        Ok(())
    }

    /// Whether neither this backup, so far, nor an earlier one has a key.
    pub(super) fn is_blank(&self) -> bool {
        self.manifest.lock().is_blank
    }

    /// Writes the manifest, which makes the backup valid.
    pub async fn finish(&self, now: i64) -> Result<BackupName, BackupError> {
        self.finish_before(None, now).await
    }

    /// Like `finish`. `changes` is the first segment of shipped changes that a restore replays on top of this backup, or `None` for a
    /// manual backup.
    pub(super) async fn finish_before(
        &self,
        changes: Option<SegmentNumber>,
        now: i64,
    ) -> Result<BackupName, BackupError> {
        let Packing { history, run, .. } = *self.packing;
        let mut manifest = BackupManifest { changes, ..self.manifest.lock().clone() };
        manifest.shards.sort_by(|a, b| a.shard.cmp(&b.shard));
        let parent = self.parent.map(|parent| parent.run).unwrap_or_default();
        manifest.began = manifest.began.min(Some(now));
        let name = BackupName { history, ended: now, run, parent };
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

//! Making one backup: shard by shard, then the manifest.

use std::collections::{HashMap, HashSet};
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::Duration;

use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use parking_lot::Mutex;
use rand::seq::IteratorRandom as _;

use super::error::{BackupError, elsewhere};
use super::format::{
    BackupId, BackupManifest, BackupName, ChunkName, DISKS_MAX, SAVED_SHARDS_MAX, SavedChunk, SavedShard, SegmentNumber,
};
use super::packer::{ChunkPacker, Packing, Spooled};
use super::repository::{REQUESTS_MAX, Repository};
use crate::cluster::status::ClusterStatus;
use crate::types::ShardId;

/// How many chunks of the backup before are read back, chosen by chance. Of all others the size is compared.
const READ_BACK_CHUNKS_MAX: usize = 8;
/// Between further attempts at a chunk: hours of uploads must not be lost to seconds without the store.
const UPLOAD_PAUSES: [Duration; 4] =
    [Duration::from_secs(1), Duration::from_secs(3), Duration::from_secs(8), Duration::from_secs(15)];

/// Who makes a backup, and of what.
#[derive(Debug)]
pub struct Maker {
    /// Without shards yet.
    pub(super) manifest: BackupManifest,
    /// Where it is known. Otherwise the cluster's disks tell.
    pub(super) history: Option<BackupId>,
}

impl Maker {
    /// `only` is the org or shard that the backup is limited to.
    #[must_use]
    pub fn of(status: ClusterStatus, only: Option<String>) -> Self {
        let disks = status.nodes.iter().filter_map(|node| Some(node.storage_id?.0)).collect();
        let (cluster, node, version) = (status.cluster, status.node.to_string(), status.version);
        Self { manifest: BackupManifest { cluster, node, version, only, disks, ..Default::default() }, history: None }
    }

    /// The history that its backups go on with: one of this cluster, of the same shards, made in the same way; or a new one.
    pub(super) async fn find_history(
        &self,
        repository: &Repository,
        is_scheduled: bool,
        now: i64,
    ) -> Result<BackupId, BackupError> {
        for name in repository.backups().await?.chunk_by(|a, b| a.history == b.history).filter_map(<[_]>::last).rev() {
            let found = match repository.manifest(*name).await {
                Err(BackupError::Damaged { .. }) => continue,
                found => found?,
            };
            let is_alike = found.is_scheduled() == is_scheduled && found.only == self.manifest.only;
            if is_alike && found.disks.iter().any(|disk| self.manifest.disks.contains(disk)) {
                return Ok(name.history);
            }
        }
        Ok(BackupId::new(now, rand::random()))
    }
}

/// How far a backup is.
#[derive(Debug, Clone, Copy, Default)]
pub struct RunFigures {
    /// Those that are done.
    pub shards: u64,
    pub keys: u64,
    /// What their chunks take up.
    pub bytes: u64,
    /// What was new, and is written.
    pub uploaded_bytes: u64,
}

/// A backup under way. One that is dropped leaves chunks that no manifest names.
pub struct BackupRun {
    repository: Arc<Repository>,
    packing: Arc<Packing>,
    parent: Option<BackupName>,
    /// The parent's shards, without the chunks that were found damaged.
    before: HashMap<ShardId, SavedShard>,
    manifest: Mutex<BackupManifest>,
    figures: Mutex<RunFigures>,
}

impl BackupRun {
    /// `now` is the date in Unix milliseconds. Chunks that wait for the store lie in `scratch`.
    pub async fn begin(
        repository: Arc<Repository>,
        maker: Maker,
        scratch: PathBuf,
        now: i64,
    ) -> Result<Self, BackupError> {
        let history = match maker.history {
            Some(history) => history,
            None => maker.find_history(&repository, false, now).await?,
        };
        let mut manifest = BackupManifest { is_blank: true, ..maker.manifest };
        let latest = repository.backups().await?.into_iter().rfind(|name| name.history == history);
        let (mut parent, mut before) = (None, Vec::new());
        if let Some(name) = latest {
            manifest.is_blank = false;
            if let Some(found) = unless_damaged(repository.manifest(name).await)? {
                manifest.is_blank = found.is_blank;
                manifest.disks = joined(&manifest.disks, &found.disks);
                (parent, before) = (Some(name), sound_part(&repository, history, found).await?);
            }
        }
        // After the latest, whatever the clocks say.
        let run = BackupId::new(latest.map_or(now, |name| now.max(name.ended + 1)), rand::random());
        let keys = Arc::clone(&repository.keys);
        Ok(Self {
            repository,
            packing: Arc::new(Packing { keys, history, run, scratch, next_number: AtomicU64::new(0) }),
            parent,
            before: before.into_iter().map(|saved| (saved.shard.clone(), saved)).collect(),
            manifest: Mutex::new(manifest),
            figures: Mutex::default(),
        })
    }

    /// How far it is.
    pub fn figures(&self) -> RunFigures {
        *self.figures.lock()
    }

    /// To be given the shard's rows, and then to [`BackupRun::save`].
    pub fn packer(&self, shard: &ShardId) -> ChunkPacker {
        let chunks = self.before.get(shard).into_iter().flat_map(|saved| &saved.chunks);
        ChunkPacker::new(Arc::clone(&self.packing), chunks.map(|chunk| (chunk.hash.clone(), chunk.clone())).collect())
    }

    /// Writes the shard's new chunks.
    pub async fn save(&self, shard: ShardId, packer: ChunkPacker) -> Result<(), BackupError> {
        self.save_as_of(shard, packer, None, 0).await
    }

    pub(super) async fn save_as_of(
        &self,
        shard: ShardId,
        mut packer: ChunkPacker,
        sum: Option<u64>,
        position: u64,
    ) -> Result<(), BackupError> {
        let ChunkPacker { chunks, new, .. } = elsewhere(move || packer.cut().map(|()| packer)).await?;
        let uploads = stream::iter(new).map(|(name, spooled)| self.upload(name, spooled));
        uploads.buffer_unordered(REQUESTS_MAX).try_collect::<()>().await?;
        self.note(SavedShard { shard, sum, position, chunks })
    }

    async fn upload(&self, name: ChunkName, spooled: Spooled) -> Result<(), BackupError> {
        let object = elsewhere(move || spooled.read()).await?;
        let bytes = object.len() as u64;
        let (name, mut pauses) = (name.within(self.packing.history), UPLOAD_PAUSES.into_iter());
        while let Err(error) = self.repository.objects.put(&name, object.clone()).await {
            let pause = pauses.next().filter(|_| matches!(error, BackupError::Unreachable(_)));
            tokio::time::sleep(pause.ok_or(error)?).await;
        }
        self.figures.lock().uploaded_bytes += bytes;
        Ok(())
    }

    /// Takes the shard over from the backup before, if it had this sum there.
    pub(super) fn carry_over(&self, shard: &ShardId, sum: u64, position: u64) -> Result<bool, BackupError> {
        let Some(saved) = self.before.get(shard).filter(|saved| saved.sum == Some(sum)) else { return Ok(false) };
        self.note(SavedShard { position, ..saved.clone() }).map(|()| true)
    }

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

    pub(super) fn is_blank(&self) -> bool {
        self.manifest.lock().is_blank
    }

    /// Writes the manifest, from which on the backup counts.
    pub async fn finish(&self, now: i64) -> Result<BackupName, BackupError> {
        self.finish_before(None, now).await
    }

    pub(super) async fn finish_before(
        &self,
        changes: Option<SegmentNumber>,
        now: i64,
    ) -> Result<BackupName, BackupError> {
        let Packing { history, run, .. } = *self.packing;
        let mut manifest = BackupManifest { changes, ..self.manifest.lock().clone() };
        manifest.shards.sort_by(|a, b| a.shard.cmp(&b.shard));
        let parent = self.parent.map(|parent| parent.run).unwrap_or_default();
        let name = BackupName { history, ended: now.max(run.millis()), run, parent };
        let has_pages = manifest.has_pages();
        self.repository.write(name.to_string(), manifest, has_pages).await?;
        // A node that stood still for long may find that another has cleared away what it built on.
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

/// The disks of both, those of `first` before all.
pub(super) fn joined(first: &[u64], second: &[u64]) -> Vec<u64> {
    let mut seen = HashSet::new();
    first.iter().chain(second).copied().filter(|disk| seen.insert(*disk)).take(DISKS_MAX).collect()
}

fn unless_damaged<T>(read: Result<T, BackupError>) -> Result<Option<T>, BackupError> {
    match read {
        Err(error @ BackupError::Damaged { .. }) => {
            tracing::warn!(%error, "this backup does not build on a damaged object");
            Ok(None)
        }
        read => read.map(Some),
    }
}

/// The shards of a backup with those of their chunks that can be built on. Otherwise damage would pass on to all later backups.
async fn sound_part(
    repository: &Repository,
    history: BackupId,
    of: BackupManifest,
) -> Result<Vec<SavedShard>, BackupError> {
    let mut unsound: HashMap<ChunkName, u64> = of.chunks().map(|chunk| (chunk.name, chunk.bytes)).collect();
    let mut list = repository.objects.list(ChunkName::folder(history));
    while let Some(page) = list.page().await? {
        for (name, bytes) in page.iter().filter_map(|(name, bytes)| Some((ChunkName::parse(name)?, bytes))) {
            if unsound.get(&name) == Some(bytes) {
                unsound.remove(&name);
            }
        }
    }
    if !unsound.is_empty() {
        tracing::warn!(chunks = unsound.len(), "chunks of the backup before are missing or of another size");
    }
    let sample: Vec<&SavedChunk> = of.chunks().sample(&mut rand::rng(), READ_BACK_CHUNKS_MAX);
    for chunk in sample {
        if unless_damaged(repository.chunk(history, chunk).await)?.is_none() {
            unsound.insert(chunk.name, chunk.bytes);
        }
    }
    let mut shards = of.shards;
    for saved in &mut shards {
        let count = saved.chunks.len();
        saved.chunks.retain(|chunk| !unsound.contains_key(&chunk.name));
        saved.sum = saved.sum.filter(|_| saved.chunks.len() == count);
    }
    Ok(shards)
}

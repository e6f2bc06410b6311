//! The store: all shards under one directory.
//!
//! A shard is *loaded* while memory holds its state, and *open* while its file is open too. A [`Shard`] value is a handle to one. A handle
//! that has used the file keeps it open until the handle is dropped.
//!
//! - [`Store::get`], [`Store::find`] and [`Store::open`] return a shared handle whose file is already open, so that an async task can
//!   read through it without waiting.
//! - Inside the crate, `Store::shard` returns a new handle without opening anything. That handle opens the file when a method first
//!   needs it, on the caller's thread.

mod catalog;
mod copies;
mod copy_sizes;
mod digests;
mod durability;
mod eviction;
mod flushes;
mod free_space;
mod health;
pub(super) mod inconsistency;
pub(super) mod key_counts;
mod lost_files;
mod replica;
pub(super) mod time;
pub(super) mod usage;

use std::fmt;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};

use parking_lot::{Mutex, RwLock};

use super::Error;
use super::attachment::Attachment;
use super::config::StoreConfig;
use super::feed::Feed;
use super::shard::context::StoreContext;
use super::shard::open_files::OpenedBy;
use super::shard::{Shard, applier, backup};
use super::throttle::Throttles;
use crate::blocking::Worker;
use crate::clock::{Clock, OsClock};
use crate::disk;
use crate::memory::MemoryBounds;
use crate::types::{KeyMap, ShardId};

/// One handle for each loaded shard. These handles never use their files, or those could never be closed. Callers get clones.
type LoadedShards = RwLock<KeyMap<ShardId, Shard>>;

fn clone_handles(loaded_shards: &LoadedShards) -> Vec<Shard> {
    loaded_shards.read().values().map(Shard::clone_without_file).collect()
}

/// Owns the shard files under one directory: opens them on demand, closes them when idle, and takes in every
/// committed frame. `Manager` is another name for it.
pub struct Store {
    context: Arc<StoreContext>,
    shards: Arc<LoadedShards>,
    weak_self: Weak<Self>,
    /// The applier threads, and the evictor thread, which closes idle shards.
    workers: Mutex<Vec<Worker>>,
    /// Held while closed files are being synced.
    syncing: Mutex<()>,
    /// Held while the store is being closed.
    closing: tokio::sync::Mutex<()>,
    removed: RemovedKeyCounts,
    /// Slow down the writers of shards whose eviction or background deletions have a backlog.
    throttles: Arc<Throttles>,
}

/// How many keys this node has deleted through expiry or eviction.
#[derive(Debug, Default)]
pub(crate) struct RemovedKeyCounts {
    pub(crate) expired: AtomicU64,
    pub(crate) evicted: AtomicU64,
}

impl fmt::Debug for Store {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Store").field("root_dir", &self.root_dir()).finish_non_exhaustive()
    }
}

impl Store {
    /// Opens the store at `root_dir` with defaults, creating the directory if need be.
    pub fn new(root_dir: impl AsRef<Path>) -> Result<Arc<Self>, Error> {
        Self::with_config(StoreConfig::at(root_dir), OsClock::shared())
    }

    /// Opens a store. Idle times are measured with `clock`.
    pub fn with_config(config: StoreConfig, clock: Arc<dyn Clock>) -> Result<Arc<Self>, Error> {
        let store = Self::without_evictor(config, clock, MemoryBounds::UNLIMITED)?;
        store.start_evictor()?;
        Ok(store)
    }

    /// Opens a store without an evictor thread, for a node, which calls [`Store::evict_idle`] itself (in a simulation
    /// too). `memory` holds the bounds for everything that is built on the store.
    #[doc(hidden)]
    pub fn without_evictor(
        config: StoreConfig,
        clock: Arc<dyn Clock>,
        memory: MemoryBounds,
    ) -> Result<Arc<Self>, Error> {
        let root = &config.root_dir;
        disk::create_directory(&*config.disk, root).map_err(|source| Error::io("creating", root, source))?;
        // Remove the unfinished backup copies of an earlier process.
        backup::remove_unfinished_copies(&*config.disk, root);
        let context = Arc::new(StoreContext::new(config, clock, memory));
        let workers = Mutex::new(applier::start(&context)?);
        Ok(Arc::new_cyclic(|weak_self| Self {
            context,
            shards: Arc::default(),
            weak_self: weak_self.clone(),
            workers,
            syncing: Mutex::default(),
            closing: tokio::sync::Mutex::default(),
            removed: RemovedKeyCounts::default(),
            throttles: Arc::default(),
        }))
    }

    /// A handle to the shard, which is loaded if need be. Opens no file, and the shard need not have one.
    pub(crate) fn shard(&self, id: &ShardId) -> Shard {
        self.loaded_shard(id).unwrap_or_else(|| {
            let new_shard = || Shard::new(id.clone(), Arc::clone(&self.context), self.has_file(id));
            self.shards.write().entry(id.clone()).or_insert_with(new_shard).clone_without_file()
        })
    }

    /// The shard, if it is loaded. Opens no file.
    pub(crate) fn loaded_shard(&self, id: &ShardId) -> Option<Shard> {
        self.shards.read().get(id).map(Shard::clone_without_file)
    }

    pub(crate) fn loaded_shards(&self) -> Vec<Shard> {
        clone_handles(&self.shards)
    }

    /// Opens the shard, and creates its file if there is none. All callers get the same handle.
    pub async fn get(&self, id: &ShardId) -> Result<Arc<Shard>, Error> {
        self.context.check_open()?;
        match self.get_if_open(id) {
            Some(open) => Ok(open),
            None => self.shard(id).opened().await,
        }
    }

    /// Opens the shard if it exists. Unlike [`Store::get`] it creates nothing, which suits reads.
    pub async fn find(&self, id: &ShardId) -> Result<Option<Arc<Shard>>, Error> {
        self.context.check_open()?;
        // An undecided vote may be the shard's first write, and acknowledged.
        let has_undecided_vote = || self.loaded_shard(id).is_some_and(|shard| shard.may_lack_own_write());
        if self.exists(id) || has_undecided_vote() { self.get(id).await.map(Some) } else { Ok(None) }
    }

    /// Like [`Store::get`], but blocks the calling thread while the file is opened.
    pub fn open(&self, id: &ShardId) -> Result<Arc<Shard>, Error> {
        self.shard(id).open(OpenedBy::Client)
    }

    /// The shard if it is open now. Cheap. It counts as a use, which delays the shard's eviction.
    #[must_use]
    pub fn get_if_open(&self, id: &ShardId) -> Option<Arc<Shard>> {
        self.context.open_files.get(id).filter(|_| !self.context.is_closed()).inspect(|open| open.touch())
    }

    /// Whether anything was ever stored for this shard: a file, frames on their way into one, or a local write.
    #[must_use]
    pub fn exists(&self, id: &ShardId) -> bool {
        self.loaded_shard(id).is_some_and(|shard| shard.has_local_writes()) || self.has_file_or_frames(id)
    }

    /// [`Store::exists`] without local writes.
    pub(crate) fn has_file_or_frames(&self, id: &ShardId) -> bool {
        // If in doubt, the shard exists: opening it then reports the problem, whereas "absent" could be wrong.
        self.context.open_files.has(id)
            || self.loaded_shard(id).is_some_and(|shard| !shard.state.overlay.is_empty())
            || self.has_file(id)
    }

    /// Whether the shard has a file, or ought to have one because it had one before. Also true if the disk reports an error.
    pub(crate) fn has_file(&self, id: &ShardId) -> bool {
        let is_surely_absent = || matches!(self.context.config.disk.kind(&self.context.shard_path(id)), Ok(None));
        self.context.expected_files.has(id) || !is_surely_absent()
    }

    /// How many shards may be open.
    pub(crate) fn open_shards_max(&self) -> usize {
        self.context.config.open_shards_max
    }

    /// How many shards are open.
    #[must_use]
    pub fn open_shard_count(&self) -> usize {
        self.context.open_files.count()
    }

    /// The change feed, for watchers.
    #[must_use]
    pub fn feed(&self) -> &Arc<Feed> {
        &self.context.feed
    }

    /// The directory of the store.
    #[must_use]
    pub fn root_dir(&self) -> &Path {
        &self.context.config.root_dir
    }

    pub(crate) fn disk(&self) -> &dyn crate::disk::Disk {
        &*self.context.config.disk
    }

    /// Where a shard's file is, or would be.
    #[must_use]
    pub fn shard_path(&self, id: &ShardId) -> PathBuf {
        self.context.shard_path(id)
    }

    pub(crate) fn memory(&self) -> &MemoryBounds {
        &self.context.memory
    }

    pub(crate) fn clock(&self) -> Arc<dyn Clock> {
        Arc::clone(&self.context.clock)
    }

    pub(crate) fn throttles(&self) -> &Arc<Throttles> {
        &self.throttles
    }

    pub(crate) fn removed(&self) -> &RemovedKeyCounts {
        &self.removed
    }

    /// Where `replication/attached.rs` keeps this store's replicator. The store cannot name that type, because it lies in a higher layer.
    pub(crate) fn attachment(&self) -> &Attachment {
        &self.context.attachment
    }

    /// Sets whether a journal makes frames durable before they are committed. If not, files are written and synced at
    /// once.
    pub(crate) fn set_journalled(&self, is_journalled: bool) {
        self.context.is_journalled.store(is_journalled, Ordering::Release);
    }

    /// Applies to the files that are created from now on.
    pub(crate) fn create_files_with_checksums(&self) {
        self.context.creates_checksums.store(true, Ordering::Release);
    }

    /// Adds checksums to the shard's file, if it lacks them. Returns false, and does nothing, while the store uses the file.
    /// Blocking: it copies all of the file.
    pub(crate) fn add_checksums(&self, id: &ShardId) -> Result<bool, Error> {
        self.context.check_open()?;
        if self.has_file(id) { self.shard(id).add_checksums() } else { Ok(true) }
    }

    /// In a simulation, which has no applier threads, writes the waiting frames on this thread. Otherwise does nothing.
    fn apply_inline(&self) {
        applier::run_inline(&self.context, || self.loaded_shards());
    }
}

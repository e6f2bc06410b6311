//! The store's settings and their defaults.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use super::memory::cache::CACHE_BYTES_MAX;
use crate::disk::{Disk, OsDisk};

/// How long a shard may sit unused before it is closed, by default.
pub const IDLE_EVICT_AFTER: Duration = Duration::from_secs(10 * 60);
/// The longest key, in bytes, by default.
pub const KEY_BYTES_MAX: usize = 16 * 1024;
/// The largest value, in bytes, by default.
pub const VALUE_BYTES_MAX: usize = 8 * 1024 * 1024;
/// The most shard files open at once, by default. The applier may exceed it by one per thread, so that it never stalls.
pub const OPEN_SHARDS_MAX: usize = 128;

/// How a store behaves.
#[derive(Debug, Clone)]
pub struct StoreConfig {
    /// Where the shard files are.
    pub root_dir: PathBuf,
    /// How long a shard may sit unused before the store closes it. One to which a handle is still held stays open.
    pub idle_evict_after: Duration,
    /// The longest key, in bytes.
    pub key_bytes_max: usize,
    /// The largest value, in bytes.
    pub value_bytes_max: usize,
    /// The most shard files open at once.
    pub open_shards_max: usize,
    /// The size of the cache of recently used rows, in bytes.
    pub cache_bytes_max: usize,
    /// The file system that holds the files.
    pub disk: Arc<dyn Disk>,
}

impl StoreConfig {
    /// The defaults, at `root_dir`.
    #[must_use]
    pub fn at(root_dir: impl AsRef<Path>) -> Self {
        Self {
            root_dir: root_dir.as_ref().to_owned(),
            idle_evict_after: IDLE_EVICT_AFTER,
            key_bytes_max: KEY_BYTES_MAX,
            value_bytes_max: VALUE_BYTES_MAX,
            open_shards_max: OPEN_SHARDS_MAX,
            cache_bytes_max: CACHE_BYTES_MAX,
            disk: OsDisk::shared(),
        }
    }
}

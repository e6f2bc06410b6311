//! `node.disk_max`: a disk that reports no more space than the data directory may take. Kubernetes does not show an `emptyDir`'s limit
//! to the file system's users, but evicts the pod that exceeds it.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use crate::disk::{Disk, File, Kind, Lock};

/// No write fails at the limit, so this part of it is kept for what is written between two measurements.
const HEADROOM_DIVISOR: u64 = 8;
/// Files and directories take whole blocks.
const BLOCK_BYTES: u64 = 4096;
/// The deepest files of a data directory are those of an earlier founding. The bound ends a cycle of links.
const DEPTH_MAX: usize = 6;

#[derive(Debug)]
pub(super) struct LimitedDisk {
    inner: Arc<dyn Disk>,
    data_dir: PathBuf,
    usable_bytes: u64,
}

impl LimitedDisk {
    pub(super) fn wrap(inner: Arc<dyn Disk>, data_dir: &Path, bytes_max: Option<u64>) -> Arc<dyn Disk> {
        let Some(bytes_max) = bytes_max else { return inner };
        Arc::new(Self { inner, data_dir: data_dir.to_owned(), usable_bytes: bytes_max - bytes_max / HEADROOM_DIVISOR })
    }

    /// What vanishes meanwhile, or cannot be read, counts for nothing.
    fn bytes_under(&self, path: &Path, depth: usize) -> u64 {
        match self.inner.kind(path) {
            Ok(Some(Kind::File(bytes))) => bytes.next_multiple_of(BLOCK_BYTES),
            Ok(Some(Kind::Directory)) if depth < DEPTH_MAX => {
                let names = self.inner.names(path).unwrap_or_default();
                BLOCK_BYTES + names.iter().map(|name| self.bytes_under(&path.join(name), depth + 1)).sum::<u64>()
            }
            _ => 0,
        }
    }
}

impl Disk for LimitedDisk {
    fn free_bytes(&self, path: &Path) -> io::Result<u64> {
        Ok(self.inner.free_bytes(path)?.min(self.usable_bytes.saturating_sub(self.bytes_under(&self.data_dir, 0))))
    }

    fn total_bytes(&self, path: &Path) -> io::Result<u64> {
        Ok(self.inner.total_bytes(path)?.min(self.usable_bytes))
    }

    fn create(&self, path: &Path) -> io::Result<Box<dyn File>> {
        self.inner.create(path)
    }

    fn open(&self, path: &Path) -> io::Result<Box<dyn File>> {
        self.inner.open(path)
    }

    fn kind(&self, path: &Path) -> io::Result<Option<Kind>> {
        self.inner.kind(path)
    }

    fn is_link(&self, path: &Path) -> io::Result<bool> {
        self.inner.is_link(path)
    }

    fn names(&self, directory: &Path) -> io::Result<Vec<String>> {
        self.inner.names(directory)
    }

    fn create_directories(&self, path: &Path) -> io::Result<()> {
        self.inner.create_directories(path)
    }

    fn sync_directory(&self, path: &Path) -> io::Result<()> {
        self.inner.sync_directory(path)
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        self.inner.remove(path)
    }

    fn remove_directory(&self, path: &Path) -> io::Result<()> {
        self.inner.remove_directory(path)
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        self.inner.rename(from, to)
    }

    fn lock(&self, path: &Path) -> io::Result<Option<Lock>> {
        self.inner.lock(path)
    }

    fn sqlite_vfs(&self) -> Option<&str> {
        self.inner.sqlite_vfs()
    }
}

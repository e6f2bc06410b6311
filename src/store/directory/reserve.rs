//! Reserve files, also known as ballast. They only occupy disk space, which can be released if another program fills the disk.

use std::io;
use std::path::{Path, PathBuf};

use super::files;
use crate::disk::{self, Disk};

/// The name of the file that is released so that deletions can still be written on a full disk.
const FOR_DELETIONS: &str = "spare";
/// The name of the file that is released so that a node can start, which writes the node header and opens files with their logs.
const STARTUP_FILE: &str = "spare-start";
const START_BYTES: u64 = 512 * 1024;
/// A temporary file that tests whether a size fits.
const PROBE: &str = "spare-probe";
/// The size of the random block that a reserve file repeats. By default, no file system compresses in larger units, so the repetition saves
/// no space.
const BLOCK_BYTES: u64 = 256 * 1024;

fn path(root: &Path, name: &str) -> PathBuf {
    root.join(files::OWN_DIRECTORY).join(name)
}

/// Whether an earlier process left `bytes` reserved.
pub(crate) fn exists(disk: &dyn Disk, root: &Path, bytes: u64) -> bool {
    files::bytes(disk, &path(root, FOR_DELETIONS)) == bytes && files::bytes(disk, &path(root, STARTUP_FILE)) > 0
}

/// Reserves `bytes` for deletions, and some more for a start.
pub(crate) fn create(disk: &dyn Disk, root: &Path, bytes: u64) -> io::Result<()> {
    fill(disk, &path(root, STARTUP_FILE), START_BYTES.min(bytes))?;
    fill(disk, &path(root, FOR_DELETIONS), bytes).inspect_err(|_| release(disk, root))
}

/// Fills a file with random bytes, because ZFS reserves nothing for `fallocate` and stores no zeros. It is not synced,
/// as its contents do not matter.
fn fill(disk: &dyn Disk, path: &Path, bytes: u64) -> io::Result<()> {
    let mut block = vec![0_u8; usize::try_from(BLOCK_BYTES.min(bytes)).unwrap_or_default()];
    rand::fill(block.as_mut_slice());
    disk::repeat(&*disk.create(path)?, &block, 0..bytes)
}

/// Releases the space that was reserved for deletions.
pub(crate) fn release(disk: &dyn Disk, root: &Path) {
    remove(disk, &path(root, FOR_DELETIONS));
}

/// Releases all reserved space in the data directory `root`, if a node could not start there otherwise.
pub(crate) fn free_space_to_start(disk: &dyn Disk, root: &Path) {
    let is_ours = matches!(disk.is_link(&root.join(files::OWN_DIRECTORY)), Ok(false));
    if is_ours && !fits(disk, root, START_BYTES) {
        [PROBE, FOR_DELETIONS, STARTUP_FILE].iter().for_each(|name| remove(disk, &path(root, name)));
    }
}

/// Whether `bytes` more fit on the disk. This reserves a real file, since `statvfs` knows nothing of a user's quota.
pub(crate) fn fits(disk: &dyn Disk, root: &Path, bytes: u64) -> bool {
    if disk.free_bytes(root).is_ok_and(|free| free < bytes) {
        return false;
    }
    let path = path(root, PROBE);
    let reserved = disk.create(&path).and_then(|file| file.reserve(bytes));
    remove(disk, &path);
    !reserved.is_err_and(|error| disk::is_full(&error))
}

fn remove(disk: &dyn Disk, path: &Path) {
    if let Err(error) = disk.remove(path)
        && error.kind() != io::ErrorKind::NotFound
    {
        tracing::warn!(path = %path.display(), %error, "reserved space cannot be released");
    }
}

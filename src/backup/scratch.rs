//! Unlinked temporary files, for data that is too large for memory. Their disk space is freed however the process ends.

use std::fs::{self, File};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::Path;

use super::error::BackupError;
use crate::blocking::BlockingDrop;
use crate::disk::OsDisk;
use crate::store::COPY_FREE_BYTES_MIN;

/// Creates a file in `directory`, and calls `open` on it before it is unlinked.
pub(super) fn unlinked_file<T: Send + 'static>(
    directory: &Path,
    open: impl FnOnce(File, &Path) -> Result<T, BackupError>,
) -> Result<BlockingDrop<T>, BackupError> {
    // At startup, a node removes leftover files with such a name from its own directory.
    let path = directory.join(format!("copy-{:016x}.backup", rand::random::<u64>()));
    let file = File::options().read(true).write(true).create_new(true).mode(0o600).open(&path);
    let opened = open(file.map_err(|error| BackupError::file("make a scratch file in", directory, &error))?, &path);
    fs::remove_file(&path).map_err(|error| BackupError::file("remove", &path, &error))?;
    opened.map(BlockingDrop::new)
}

/// Refuses `bytes` more if they would take the free space that shards need to grow.
pub(super) fn check_free_space(directory: &Path, bytes: usize) -> Result<(), BackupError> {
    let free = OsDisk::shared().free_bytes(directory);
    let free = free.map_err(|error| BackupError::file("look for room in", directory, &error))?;
    if free >= COPY_FREE_BYTES_MIN.saturating_add(bytes as u64) {
        return Ok(());
    }
    let directory = directory.display();
    Err(BackupError::Failed(format!(
        "{directory} has {free} bytes free, too few for a backup's scratch file: make room"
    )))
}

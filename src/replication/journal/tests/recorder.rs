//! A wrapper of the real disk that records changes to files, and syncs, but not the creation of directories or locking. The crash tests
//! build from that list every disk state that a crash could leave.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};

use crate::disk::{Disk, File, Kind, Lock, OsDisk};

/// One recorded operation.
#[derive(Debug, Clone)]
pub(super) enum DiskOperation {
    Create(PathBuf),
    Resize(PathBuf, u64),
    Write(PathBuf, u64, Vec<u8>),
    Sync(PathBuf),
    SyncDirectory(PathBuf),
    Remove(PathBuf),
    Rename(PathBuf, PathBuf),
}

thread_local! {
    // The operations recorded so far. `None` until `take_operations` is first called.
    static OPERATIONS: RefCell<Option<Vec<DiskOperation>>> = const { RefCell::new(None) };
    /// The current name of each renamed file, by the name under which it was opened.
    static RENAMED: RefCell<BTreeMap<PathBuf, PathBuf>> = const { RefCell::new(BTreeMap::new()) };
}

/// Records this thread's operations from now on. Returns those since the last call.
pub(super) fn take_operations() -> Vec<DiskOperation> {
    OPERATIONS.with_borrow_mut(|operations| operations.replace(Vec::new())).unwrap_or_default()
}

/// Records this thread's operations from now on, and discards the earlier ones.
pub(super) fn start_recording() {
    take_operations();
}

fn record(operation: impl FnOnce() -> DiskOperation) {
    OPERATIONS.with_borrow_mut(|operations| {
        if let Some(operations) = operations {
            operations.push(operation());
        }
    });
}

/// The disk that records.
#[derive(Debug)]
pub(super) struct Recorder;

/// A file of that disk. `path` is the name under which it was opened.
#[derive(Debug)]
struct RecordedFile {
    file: Box<dyn File>,
    path: PathBuf,
}

impl Recorder {
    fn wrap(path: &Path, file: Box<dyn File>) -> Box<dyn File> {
        Box::new(RecordedFile { file, path: path.to_owned() })
    }
}

impl RecordedFile {
    fn name(&self) -> PathBuf {
        RENAMED.with_borrow(|renamed| renamed.get(&self.path).unwrap_or(&self.path).clone())
    }
}

impl Disk for Recorder {
    fn create(&self, path: &Path) -> io::Result<Box<dyn File>> {
        let file = OsDisk.create(path)?;
        RENAMED.with_borrow_mut(|renamed| renamed.remove(path));
        record(|| DiskOperation::Create(path.to_owned()));
        Ok(Self::wrap(path, file))
    }
    fn open(&self, path: &Path) -> io::Result<Box<dyn File>> {
        Ok(Self::wrap(path, OsDisk.open(path)?))
    }
    fn kind(&self, path: &Path) -> io::Result<Option<Kind>> {
        OsDisk.kind(path)
    }
    fn is_link(&self, path: &Path) -> io::Result<bool> {
        OsDisk.is_link(path)
    }
    fn names(&self, directory: &Path) -> io::Result<Vec<String>> {
        OsDisk.names(directory)
    }
    fn create_directories(&self, path: &Path) -> io::Result<()> {
        OsDisk.create_directories(path)
    }
    fn sync_directory(&self, path: &Path) -> io::Result<()> {
        OsDisk.sync_directory(path)?;
        record(|| DiskOperation::SyncDirectory(path.to_owned()));
        Ok(())
    }
    fn remove(&self, path: &Path) -> io::Result<()> {
        OsDisk.remove(path)?;
        record(|| DiskOperation::Remove(path.to_owned()));
        Ok(())
    }
    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        OsDisk.rename(from, to)?;
        RENAMED.with_borrow_mut(|renamed| renamed.insert(from.to_owned(), to.to_owned()));
        record(|| DiskOperation::Rename(from.to_owned(), to.to_owned()));
        Ok(())
    }
    fn lock(&self, path: &Path) -> io::Result<Option<Lock>> {
        OsDisk.lock(path)
    }
    fn free_bytes(&self, path: &Path) -> io::Result<u64> {
        OsDisk.free_bytes(path)
    }
    fn sqlite_vfs(&self) -> Option<&str> {
        None
    }
}

impl File for RecordedFile {
    fn bytes(&self) -> io::Result<u64> {
        self.file.bytes()
    }
    fn read_at(&self, buffer: &mut [u8], at: u64) -> io::Result<()> {
        self.file.read_at(buffer, at)
    }
    fn write_at(&self, bytes: &[u8], at: u64) -> io::Result<()> {
        self.file.write_at(bytes, at)?;
        record(|| DiskOperation::Write(self.name(), at, bytes.to_owned()));
        Ok(())
    }
    /// Always reports that direct writes of blocks are supported, as on ext4, whatever file system the test runs on. Disks that refuse them
    /// are covered by the simulation.
    fn write_blocks(&self, blocks: &[u8], at: u64) -> io::Result<bool> {
        self.write_at(blocks, at).map(|()| true)
    }
    fn reserve(&self, bytes: u64) -> io::Result<()> {
        self.file.reserve(bytes)?;
        record(|| DiskOperation::Resize(self.name(), bytes));
        Ok(())
    }
    fn sync(&self) -> io::Result<()> {
        self.file.sync()?;
        record(|| DiskOperation::Sync(self.name()));
        Ok(())
    }
    fn forget_cached(&self) {
        self.file.forget_cached();
    }
}

//! The file system interface for all file I/O except SQLite's own. A test can implement it to record operations, or to
//! simulate what disks do: lose unsynced data, tear a write, fill up, fail, or corrupt data.
//!
//! ```text
//!   journal, store, node ──► Disk ──► OsDisk: the operating system's
//!                                └──► a test's simulated disk, which SQLite reaches through a VFS (virtual file system)
//! ```
//!
//! A write is durable once a later [`File::sync`] has returned, and a file name after [`Disk::sync_directory`].

use std::any::Any;
use std::fmt::Debug;
use std::fs::{self, TryLockError};
use std::io;
use std::ops::Range;
use std::os::unix::fs::{DirBuilderExt as _, FileExt, OpenOptionsExt as _};
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};

use rustix::fs::{Advice, FallocateFlags, OFlags, fcntl_setfl};
use rustix::io::Errno;

/// The mode of new directories: accessible to their owner alone.
const PRIVATE_DIRECTORY: u32 = 0o700;
/// The mode of files that hold stored values outside such a directory.
pub const PRIVATE_FILE: u32 = 0o600;

/// The unit of [`File::write_blocks`]: a multiple of the sectors of usual disks.
pub const BLOCK_BYTES: usize = 4096;

/// The block of zeros that is written repeatedly to fill a range.
static ZEROS: [u8; 32 * 1024] = [0; _];

/// A guard that holds a file lock until it is dropped.
pub type Lock = Box<dyn Any + Send + Sync>;

/// What a path leads to.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    /// A file of this many bytes.
    File(u64),
    Directory,
    /// Something else: a socket, a device.
    Other,
}

/// Files and directories by their paths.
pub trait Disk: Debug + Send + Sync + 'static {
    /// Opens a file to read and write, made if need be and emptied if it was there.
    fn create(&self, path: &Path) -> io::Result<Box<dyn File>>;

    /// Opens a file that is there, to read and write.
    fn open(&self, path: &Path) -> io::Result<Box<dyn File>>;

    /// What is at `path`; none if nothing is. Follows links, see [`Disk::is_link`].
    fn kind(&self, path: &Path) -> io::Result<Option<Kind>>;

    /// Whether `path` itself is a symbolic link, even a dangling one. Files are not opened through links.
    fn is_link(&self, path: &Path) -> io::Result<bool>;

    /// The names in a directory, in no order.
    fn names(&self, directory: &Path) -> io::Result<Vec<String>>;

    /// Creates a directory that only its owner may access, and its parents with the default mode. Does not make them
    /// durable; see [`create_directory`].
    fn create_directories(&self, path: &Path) -> io::Result<()>;

    /// Makes the entries of a directory durable.
    fn sync_directory(&self, path: &Path) -> io::Result<()>;

    /// Removes a file.
    fn remove(&self, path: &Path) -> io::Result<()>;

    /// Removes an empty directory. A disk that cannot may leave it.
    fn remove_directory(&self, _path: &Path) -> io::Result<()> {
        Ok(())
    }

    /// Renames a file, replacing any file of the new name.
    fn rename(&self, from: &Path, to: &Path) -> io::Result<()>;

    /// Takes an exclusive lock on a file, creating it if need be. `None` if another process holds it. The lock ends with the process.
    fn lock(&self, path: &Path) -> io::Result<Option<Lock>>;

    /// The free space, in bytes, on the file system of `path`, which must exist.
    fn free_bytes(&self, path: &Path) -> io::Result<u64>;

    /// The size of the file system there; `u64::MAX` if it is not known.
    fn total_bytes(&self, _path: &Path) -> io::Result<u64> {
        Ok(u64::MAX)
    }

    /// The name of the SQLite VFS (virtual file system) for this disk. `None` selects SQLite's default.
    fn sqlite_vfs(&self) -> Option<&str>;
}

/// An open file.
pub trait File: Debug + Send + Sync {
    /// The file's length.
    fn bytes(&self) -> io::Result<u64>;

    /// Fills `buffer` from `at` on; [`io::ErrorKind::UnexpectedEof`] if the file ends before.
    fn read_at(&self, buffer: &mut [u8], at: u64) -> io::Result<()>;

    /// Writes all of `bytes` from `at` on.
    fn write_at(&self, bytes: &[u8], at: u64) -> io::Result<()>;

    /// Extends the file with zeros to at least this length, and reserves its blocks if possible. On a copy-on-write file system
    /// this guarantees nothing: any write may still find the disk full.
    fn reserve(&self, bytes: u64) -> io::Result<()>;

    /// Writes reserved blocks, bypassing the page cache. They still have to be synced. Their length, their address in memory and `at` are
    /// multiples of [`BLOCK_BYTES`]. Returns false if this file does not support such writes; some blocks may have been written even so.
    fn write_blocks(&self, _blocks: &[u8], _at: u64) -> io::Result<bool> {
        Ok(false)
    }

    /// Makes its bytes and its size durable.
    fn sync(&self) -> io::Result<()>;

    /// Drops the file's cached pages, so that the next read comes from the disk. After a failed sync, the cache may
    /// hold data that the disk does not. This is only advice, which a disk may ignore.
    fn forget_cached(&self);
}

/// The operating system's files.
#[derive(Debug, Clone, Copy, Default)]
pub struct OsDisk;

impl OsDisk {
    /// An `OsDisk` as a shared trait object.
    #[must_use]
    pub fn shared() -> Arc<dyn Disk> {
        Arc::new(Self)
    }
}

impl Disk for OsDisk {
    fn create(&self, path: &Path) -> io::Result<Box<dyn File>> {
        let mut options = fs::File::options();
        options.create(true).truncate(true).read(true).write(true);
        Ok(Box::new(OsFile::new(open_itself(&mut options, path)?)))
    }

    fn open(&self, path: &Path) -> io::Result<Box<dyn File>> {
        Ok(Box::new(OsFile::new(open_itself(fs::File::options().read(true).write(true), path)?)))
    }

    fn kind(&self, path: &Path) -> io::Result<Option<Kind>> {
        match fs::metadata(path) {
            Ok(found) if found.is_file() => Ok(Some(Kind::File(found.len()))),
            Ok(found) if found.is_dir() => Ok(Some(Kind::Directory)),
            Ok(_) => Ok(Some(Kind::Other)),
            Err(error) if matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::NotADirectory) => Ok(None),
            Err(error) => Err(error),
        }
    }

    fn is_link(&self, path: &Path) -> io::Result<bool> {
        match fs::symlink_metadata(path) {
            Err(error) if matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::NotADirectory) => Ok(false),
            found => Ok(found?.is_symlink()),
        }
    }

    fn names(&self, directory: &Path) -> io::Result<Vec<String>> {
        let mut names = Vec::new();
        for entry in fs::read_dir(directory)? {
            // Names that are not UTF-8 are not this program's files.
            names.extend(entry?.file_name().into_string());
        }
        Ok(names)
    }

    fn create_directories(&self, path: &Path) -> io::Result<()> {
        if let Some(parent) = path.parent().filter(|parent| !parent.as_os_str().is_empty()) {
            fs::create_dir_all(parent)?;
        }
        match fs::DirBuilder::new().mode(PRIVATE_DIRECTORY).create(path) {
            // An existing directory keeps its mode: it may be a volume's, which is not ours to change.
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists && path.is_dir() => Ok(()),
            done => done,
        }
    }

    fn sync_directory(&self, path: &Path) -> io::Result<()> {
        fs::File::open(path)?.sync_all()
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        fs::remove_file(path)
    }

    fn remove_directory(&self, path: &Path) -> io::Result<()> {
        fs::remove_dir(path)
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        fs::rename(from, to)
    }

    fn lock(&self, path: &Path) -> io::Result<Option<Lock>> {
        let file = open_itself(fs::File::options().create(true).truncate(false).write(true), path)?;
        match file.try_lock() {
            Ok(()) => Ok(Some(Box::new(LockedFile(file)))),
            Err(TryLockError::WouldBlock) => Ok(None),
            Err(TryLockError::Error(error)) => Err(error),
        }
    }

    fn free_bytes(&self, path: &Path) -> io::Result<u64> {
        let found = rustix::fs::statvfs(path)?;
        // A file system without a size, such as ramfs, reports zero for both.
        Ok(if found.f_blocks == 0 { u64::MAX } else { found.f_bavail.saturating_mul(found.f_frsize) })
    }

    fn total_bytes(&self, path: &Path) -> io::Result<u64> {
        let found = rustix::fs::statvfs(path)?;
        Ok(if found.f_blocks == 0 { u64::MAX } else { found.f_blocks.saturating_mul(found.f_frsize) })
    }

    fn sqlite_vfs(&self) -> Option<&str> {
        None
    }
}

/// Opens `path` without following a symbolic link.
pub fn open_itself(options: &mut fs::OpenOptions, path: &Path) -> io::Result<fs::File> {
    let flags = OFlags::NOFOLLOW.bits().cast_signed();
    options.custom_flags(flags).open(path).map_err(|error| match error.raw_os_error() {
        Some(code) if code == Errno::LOOP.raw_os_error() => {
            io::Error::other("it is a symbolic link, and none is followed inside the data directory")
        }
        _ => error,
    })
}

/// Unlocks when dropped. Closing the file is not enough: a child that another thread is starting shares it until its `exec`.
struct LockedFile(fs::File);

impl Drop for LockedFile {
    fn drop(&mut self) {
        // If this fails, the lock ends when the file is closed everywhere.
        let _ = self.0.unlock();
    }
}

#[derive(Debug)]
struct OsFile {
    file: fs::File,
    writes_in_place: OnceLock<bool>,
}

impl OsFile {
    fn new(file: fs::File) -> Self {
        Self { file, writes_in_place: OnceLock::new() }
    }

    /// True on ext4 and XFS. Other file systems may copy on write, or make each write that bypasses the cache wait for a server.
    fn writes_in_place(&self) -> bool {
        // statfs(2): EXT4_SUPER_MAGIC, XFS_SUPER_MAGIC.
        let ask = || rustix::fs::fstatfs(&self.file).is_ok_and(|found| matches!(found.f_type, 0xEF53 | 0x5846_5342));
        *self.writes_in_place.get_or_init(ask)
    }
}

impl File for OsFile {
    fn bytes(&self) -> io::Result<u64> {
        Ok(self.file.metadata()?.len())
    }

    fn read_at(&self, buffer: &mut [u8], at: u64) -> io::Result<()> {
        self.file.read_exact_at(buffer, at)
    }

    fn write_at(&self, bytes: &[u8], at: u64) -> io::Result<()> {
        self.file.write_all_at(bytes, at)
    }

    fn reserve(&self, bytes: u64) -> io::Result<()> {
        let reserved =
            rustix::io::retry_on_intr(|| rustix::fs::fallocate(&self.file, FallocateFlags::empty(), 0, bytes));
        match reserved.map_err(io::Error::from) {
            // ext2, ext3 and NFS before 4.2 have no `fallocate`. Write zeros instead: a hole would reserve no space, and NFS reports
            // a full disk only at the sync.
            Err(error) if error.kind() == io::ErrorKind::Unsupported => repeat(self, &ZEROS, self.bytes()?..bytes),
            done => done,
        }
    }

    fn write_blocks(&self, blocks: &[u8], at: u64) -> io::Result<bool> {
        // Set `O_DIRECT` for this write alone, because other reads and writes of the file need not be aligned.
        if !self.writes_in_place() || fcntl_setfl(&self.file, OFlags::DIRECT).is_err() {
            return Ok(false);
        }
        let written = self.file.write_all_at(blocks, at);
        fcntl_setfl(&self.file, OFlags::empty())?;
        match written {
            // `EINVAL` means that the disk's sectors are larger than `BLOCK_BYTES`.
            Err(error) if Errno::from_io_error(&error) == Some(Errno::INVAL) => Ok(false),
            written => written.map(|()| true),
        }
    }

    fn sync(&self) -> io::Result<()> {
        self.file.sync_data()
    }

    fn forget_cached(&self) {
        // Only advice. If it is ignored, the data that was synced before is read from memory.
        let _ = rustix::fs::fadvise(&self.file, 0, None, Advice::DontNeed);
    }
}

/// Whether the error says that the disk is full, or that this user's quota is used up.
pub(crate) fn is_full(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded)
}

/// Fills a range of a file with copies of `block`.
pub(crate) fn repeat(file: &dyn File, block: &[u8], range: Range<u64>) -> io::Result<()> {
    range.clone().step_by(block.len().max(1)).try_for_each(|at| {
        let left = usize::try_from(range.end - at).unwrap_or(usize::MAX);
        file.write_at(block.get(..left).unwrap_or(block), at)
    })
}

/// All bytes of a file.
pub fn read(file: &dyn File) -> io::Result<Vec<u8>> {
    let bytes = usize::try_from(file.bytes()?).map_err(|_| io::ErrorKind::FileTooLarge)?;
    let mut content = vec![0; bytes];
    file.read_at(&mut content, 0)?;
    Ok(content)
}

/// Creates a directory and its missing parents, and makes their entries durable. Even a synced file is lost if the path
/// to it was not synced.
pub fn create_directory(disk: &dyn Disk, path: &Path) -> io::Result<()> {
    let is_new = |path: &&Path| !path.as_os_str().is_empty() && matches!(disk.kind(path), Ok(None));
    let new = path.ancestors().take_while(is_new).count();
    disk.create_directories(path)?;
    // Always sync the nearest parent: a process may have created this directory and died before the sync.
    for parent in path.ancestors().skip(1).take(new.max(1)) {
        let parent = if parent.as_os_str().is_empty() { PathBuf::from(".") } else { parent.to_owned() };
        match disk.sync_directory(&parent) {
            // A parent that this process may not read existed before, and its owner is responsible for its durability.
            Err(error) if error.kind() == io::ErrorKind::PermissionDenied && new == 0 => {}
            done => done?,
        }
    }
    Ok(())
}

/// Like [`replace_file`], on a `Disk`. The bytes are first written to the same name with the extension `new`.
pub(crate) fn replace_on(disk: &dyn Disk, path: &Path, bytes: &[u8]) -> io::Result<()> {
    let temp_path = path.with_extension("new");
    let file = disk.create(&temp_path)?;
    file.write_at(bytes, 0)?;
    file.sync()?;
    disk.rename(&temp_path, path)?;
    disk.sync_directory(path.parent().ok_or(io::ErrorKind::InvalidInput)?)
}

/// Replaces the content of `path` atomically and durably: after a power failure it has either all these bytes or its old content.
/// They are first written to `temp_path`, which is in the same directory. Only its owner may read the file.
///
/// This uses the real file system directly, not a `Disk`.
pub fn replace_file(path: &Path, temp_path: &Path, bytes: &[u8]) -> io::Result<()> {
    let file = fs::File::options().write(true).create(true).truncate(true).mode(PRIVATE_FILE).open(temp_path)?;
    file.write_all_at(bytes, 0)?;
    file.sync_all()?;
    fs::rename(temp_path, path)?;
    OsDisk.sync_directory(path.parent().filter(|parent| !parent.as_os_str().is_empty()).unwrap_or(Path::new(".")))
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::{PermissionsExt as _, symlink};

    use super::*;

    #[test]
    fn directories_are_made_for_their_owner_alone_and_left_as_they_are() {
        let dir = tempfile::tempdir().unwrap();
        let mode = |path: &Path| fs::metadata(path).unwrap().permissions().mode() & 0o777;
        let (parent, made) = (dir.path().join("lib"), dir.path().join("lib/data"));
        create_directory(&OsDisk, &made).unwrap();
        assert_eq!(mode(&made), 0o700);
        // The parent gets the default mode, because other users may need paths below it.
        assert_ne!(mode(&parent), 0o700, "others may have to pass through it");
        // A directory that exists keeps its mode.
        fs::set_permissions(&made, fs::Permissions::from_mode(0o750)).unwrap();
        create_directory(&OsDisk, &made).unwrap();
        assert_eq!(mode(&made), 0o750);
        // A link to a directory is accepted in its place, and a file is not.
        symlink(&made, dir.path().join("link")).unwrap();
        create_directory(&OsDisk, &dir.path().join("link")).unwrap();
        fs::write(dir.path().join("file"), "").unwrap();
        assert!(create_directory(&OsDisk, &dir.path().join("file")).is_err());
    }

    /// Regression: a directory could not be opened again while another thread was starting a child.
    #[test]
    fn a_lock_ends_with_its_guard_although_a_child_shares_the_file() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("lock");
        let guard = OsDisk.lock(&path).unwrap().unwrap();
        let _inherited = guard.downcast_ref::<LockedFile>().unwrap().0.try_clone().unwrap();
        assert!(OsDisk.lock(&path).unwrap().is_none());
        drop(guard);
        assert!(OsDisk.lock(&path).unwrap().is_some());
    }

    #[test]
    fn no_file_is_opened_through_a_link() {
        let dir = tempfile::tempdir().unwrap();
        let (there, link) = (dir.path().join("there"), dir.path().join("link"));
        fs::write(&there, "kept").unwrap();
        symlink(&there, &link).unwrap();
        assert!(OsDisk.is_link(&link).unwrap() && !OsDisk.is_link(&there).unwrap());
        assert!(!OsDisk.is_link(&dir.path().join("nothing")).unwrap());
        let refused = [OsDisk.open(&link).map(drop), OsDisk.create(&link).map(drop), OsDisk.lock(&link).map(drop)];
        for refused in refused {
            assert!(refused.unwrap_err().to_string().contains("symbolic link"));
        }
        assert_eq!(fs::read(&there).unwrap(), b"kept");
        assert!(OsDisk.open(&there).is_ok());
    }
}

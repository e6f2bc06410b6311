//! Classifies a shard file's errors as disk full, transient or fatal.

use std::path::Path;

use rusqlite::{ErrorCode, ffi};

use crate::disk::{self, Disk};
use crate::store::directory::files;
use crate::store::error::Error;

/// What a failed write means for its shard.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum FileFault {
    /// The disk is full: the frames wait until there is space.
    Full,
    /// A transient error, such as another program's lock: try again.
    Transient,
    /// The open file can no longer be trusted, so the shard fails.
    Fatal,
}

impl FileFault {
    pub(crate) fn of(disk: &dyn Disk, error: &Error) -> Self {
        match error {
            // A failed sync leaves pages marked clean that are not on the disk, whatever its reason.
            _ if error.affects_whole_disk() => Self::Fatal,
            _ if error.is_interrupted() => Self::Transient,
            Error::Sqlite { source, path, .. } => Self::of_sqlite(disk, source, path),
            Error::Io { source, path, .. } => match source.kind() {
                std::io::ErrorKind::InvalidData => Self::Fatal,
                _ if disk::is_full(source) => Self::Full,
                // The process has too many open files.
                _ if source.raw_os_error() == Some(rustix::io::Errno::MFILE.raw_os_error()) => Self::Transient,
                // Any other error is put down to a full disk if almost no space is free.
                _ if files::is_out_of_space(disk, path, 0) => Self::Full,
                _ => Self::Fatal,
            },
            // A file that this build may not use, such as a newer version's, waits for an operator.
            Error::Rejected(_) | Error::UnusableFile { .. } => Self::Transient,
            _ => Self::Fatal,
        }
    }

    fn of_sqlite(disk: &dyn Disk, error: &rusqlite::Error, path: &Path) -> Self {
        let Some(error) = error.sqlite_error() else { return Self::Fatal };
        match (error.code, error.extended_code) {
            // `SHMSIZE` means that SQLite could not enlarge the log's shared-memory file.
            (ErrorCode::DiskFull, _) | (_, ffi::SQLITE_IOERR_SHMSIZE) => Self::Full,
            (ErrorCode::DatabaseBusy | ErrorCode::DatabaseLocked | ErrorCode::OutOfMemory, _) => Self::Transient,
            (ErrorCode::SystemIoFailure | ErrorCode::CannotOpen, _) if files::is_out_of_space(disk, path, 0) => {
                Self::Full
            }
            // The last two codes mean that another program repeatedly won a race for the log's locks, or changed the
            // schema.
            (ErrorCode::CannotOpen | ErrorCode::FileLockingProtocolFailed | ErrorCode::SchemaChanged, _) => {
                Self::Transient
            }
            _ => Self::Fatal,
        }
    }
}

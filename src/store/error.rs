//! What can go wrong in the store.

use std::io::ErrorKind;
use std::path::PathBuf;
use std::sync::Arc;

use rusqlite::{ErrorCode, ffi};

use super::Rejection;
use crate::types::InvalidInput;

/// The operation name that marks a failed sync, after which the disk cannot be trusted.
pub(super) const SYNCING: &str = "syncing";

/// An error of the store. Cheap to clone: a shard whose file has failed (is *poisoned*) repeats its first error to every later caller.
#[derive(Debug, Clone, thiserror::Error)]
pub enum Error {
    /// A method ran after the store or the shard was closed.
    #[error("store: closed")]
    Closed,
    /// A name, key or value that cannot be stored. Nothing was written.
    #[error(transparent)]
    Invalid(#[from] InvalidInput),
    /// The replicator refused the write. Nothing was written.
    #[error(transparent)]
    Rejected(#[from] Rejection),
    /// The write's outcome is unknown: it may be visible now, later or never. A retry is safe.
    #[error("timeout: the outcome of the write is unknown")]
    Timeout,
    /// A restart left a key's last write undecided, and no quorum has settled it yet. Or the shard's lost file is being restored.
    #[error("this node needs a quorum to settle a write from before its restart, or to restore a lost file; try again")]
    Unsettled,
    /// The operating system refused something.
    #[error("{doing} {path}: {source}")]
    Io {
        /// What was tried.
        doing: &'static str,
        /// The file or directory.
        path: PathBuf,
        /// The operating system's error.
        source: Arc<std::io::Error>,
    },
    /// SQLite refused something.
    #[error("{doing} {path}: {source}")]
    Sqlite {
        /// What was tried.
        doing: &'static str,
        /// The database file.
        path: PathBuf,
        /// SQLite's error.
        source: Arc<rusqlite::Error>,
    },
    /// A row written by another program that this one cannot hold, such as a key that is not UTF-8.
    #[error("{path}: unreadable row: {why}")]
    UnreadableRow {
        /// The shard file.
        path: PathBuf,
        /// What is wrong with it.
        why: String,
    },
    /// A file that cannot serve as a shard: of a newer format, or without a write-ahead log.
    #[error("{path}: cannot be opened as a shard: {why}")]
    UnusableFile {
        /// The shard file.
        path: PathBuf,
        /// What is wrong with it.
        why: String,
    },
    /// The callback that receives a list's rows ended the list with this error.
    #[error("list callback: {0}")]
    Callback(String),
    /// The caller did not consume a list's rows in time. While a list is open, its shard's write-ahead log cannot be
    /// reset.
    #[error(
        "the list ended before its last row, as its rows were not taken within {0:?}: read faster, or page by page"
    )]
    Stalled(std::time::Duration),
}

impl Error {
    /// Whether a file was not there.
    pub(super) fn is_not_found(&self) -> bool {
        matches!(self, Self::Io { source, .. } if source.kind() == ErrorKind::NotFound)
    }

    /// Whether a long read has given way to writes.
    pub(crate) fn is_interrupted(&self) -> bool {
        matches!(self, Self::Sqlite { source, .. } if source.sqlite_error_code() == Some(rusqlite::ErrorCode::OperationInterrupted))
    }

    /// Whether the error concerns the whole disk, not one file. After a failed sync, the page cache may show data as written that
    /// is not on disk, in any file.
    #[must_use]
    pub fn affects_whole_disk(&self) -> bool {
        match self {
            Self::Io { doing, source, .. } => {
                // A missing or forbidden file says nothing about the disk.
                let is_about_one_file = matches!(source.kind(), ErrorKind::NotFound | ErrorKind::PermissionDenied);
                *doing == SYNCING && !is_about_one_file
            }
            Self::Sqlite { source, .. } => source.sqlite_error().is_some_and(|error| {
                matches!(error.extended_code, ffi::SQLITE_IOERR_FSYNC | ffi::SQLITE_IOERR_DIR_FSYNC)
            }),
            _ => false,
        }
    }

    /// Whether a shard's file is lost, damaged or locked. The node then restores the file from the other replicas, or waits until it is
    /// usable.
    pub(crate) fn is_file_unavailable(&self) -> bool {
        use ErrorCode::{DatabaseBusy, DatabaseCorrupt, DatabaseLocked, NotADatabase, ReadOnly, SystemIoFailure};
        match self {
            Self::Io { doing, source, .. } => *doing == SYNCING || source.kind() == ErrorKind::InvalidData,
            // `ReadOnly` is also what SQLite says of a file that was deleted while it was open.
            Self::Sqlite { source, .. } => matches!(
                source.sqlite_error_code(),
                Some(DatabaseBusy | DatabaseCorrupt | DatabaseLocked | NotADatabase | ReadOnly | SystemIoFailure)
            ),
            _ => false,
        }
    }

    /// The error message without the file's path, for callers that may learn a node's state but not whose data it holds.
    #[must_use]
    pub fn without_path(&self) -> String {
        let (what, path) = match self {
            Self::Io { path, .. } | Self::Sqlite { path, .. } => (self.to_string(), path),
            Self::UnreadableRow { path, .. } | Self::UnusableFile { path, .. } => (self.to_string(), path),
            other => return other.to_string(),
        };
        // The source error may repeat the path.
        what.replace(&path.display().to_string(), "a shard's file")
    }
}

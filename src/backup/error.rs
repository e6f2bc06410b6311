//! Why a backup was not made, or cannot be restored.

use std::io;
use std::path::Path;

/// What went wrong, and what to do. It never shows a secret.
#[derive(Debug, thiserror::Error)]
pub enum BackupError {
    /// A variable or a file of the settings cannot be used.
    #[error("{0}")]
    Settings(String),
    /// The object store did not answer.
    #[error("{0}")]
    Unreachable(String),
    /// The object store asked to retry later.
    #[error("{0}")]
    Busy(String),
    /// An object is in archive storage, and cannot be read now.
    #[error("{0}")]
    Archived(String),
    /// The store refuses to return one object, for example because of its owner, a bad sector or a server-side encryption key.
    #[error("{0}")]
    Withheld(String),
    /// The store, a disk or the cluster refused or failed an operation.
    #[error("{0}")]
    Failed(String),
    /// The encryption key is wrong.
    #[error("{0}")]
    Key(String),
    /// A newer version wrote the object.
    #[error("{0}")]
    Format(String),
    /// An object is not what was written, or is gone.
    #[error("{object} is damaged: {why}")]
    Damaged { object: String, why: String },
    /// There is nothing to restore.
    #[error("{0}")]
    NoBackup(String),
}

impl BackupError {
    pub(super) fn file(doing: &str, path: &Path, error: &io::Error) -> Self {
        Self::Failed(format!("cannot {doing} {}: {error}", path.display()))
    }

    pub(super) fn failed(why: impl std::fmt::Display) -> Self {
        Self::Failed(why.to_string())
    }

    /// Whether a single object is at fault, so that uploading its rows again would help.
    pub(super) fn is_damaged_or_archived(&self) -> bool {
        matches!(self, Self::Damaged { .. } | Self::Archived(_))
    }

    /// Whether one object cannot be read, while others may. Beyond damage and archiving, this includes causes that need not lie in the
    /// object, such as a wrong key.
    #[must_use]
    pub fn is_unreadable(&self) -> bool {
        self.is_damaged_or_archived() || matches!(self, Self::Key(_) | Self::Format(_) | Self::Withheld(_))
    }

    /// Appends `advice` if the error is that an object cannot be read.
    pub(super) fn advise(self, advice: &str) -> Self {
        match self {
            Self::Damaged { object, why } => Self::Damaged { object, why: format!("{why}; {advice}") },
            Self::Archived(why) => Self::Archived(format!("{why}; {advice}")),
            Self::Withheld(why) => Self::Withheld(format!("{why}; {advice}")),
            Self::Key(why) => Self::Key(format!("{why}; {advice}")),
            Self::Format(why) => Self::Format(format!("{why}; {advice}")),
            other => other,
        }
    }
}

/// Runs CPU-bound or blocking work on another thread.
pub(super) async fn run_blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, BackupError> + Send + 'static,
) -> Result<T, BackupError> {
    crate::blocking::run(work).await.map_err(BackupError::failed)?
}

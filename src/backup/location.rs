//! The settings of `[backup]`: where backups go, and how often they are made.

use std::fmt;
use std::path::PathBuf;
use std::time::Duration;

/// The longest prefix, in bytes. S3 takes names of 1024.
const PREFIX_BYTES_MAX: usize = 768;

/// The `[backup]` section of the configuration.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct BackupConfig {
    /// The repository.
    pub to: Location,
    /// From the beginning of one backup to that of the next.
    pub every: Duration,
    /// How far back a restore can go.
    pub keep: Duration,
    /// The file of encryption keys. Its first line encrypts, and all of its lines decrypt.
    pub key_file: Option<PathBuf>,
    /// Whether a cluster that has never held a key restores itself from the repository.
    pub restore_if_new: bool,
    /// How often the latest backup, and the changes after it, are read back to verify them.
    pub verify_every: Duration,
    /// Whether the machine's metadata service is asked for credentials if no environment variable gives any.
    pub instance_credentials: bool,
}

/// The location of a backup repository.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub enum Location {
    /// `s3://bucket/prefix`
    S3 {
        /// The bucket's name.
        bucket: String,
        /// Empty, or with a slash at its end.
        prefix: String,
    },
    /// `gs://bucket/prefix`
    Google {
        /// The bucket's name.
        bucket: String,
        /// Empty, or with a slash at its end.
        prefix: String,
    },
    /// `az://container/prefix`
    Azure {
        /// The container's name.
        container: String,
        /// Empty, or with a slash at its end.
        prefix: String,
    },
    /// A path, with `file://` before it or without.
    Directory(PathBuf),
}

impl Location {
    /// What [`Location::parse`] takes, for errors.
    pub const EXPECTED_FORMAT: &str =
        "s3://bucket/prefix, gs://bucket/prefix, az://container/prefix, file:///path or a directory's path";

    /// `None` if `text` is neither a bucket URL nor a path.
    #[must_use]
    pub fn parse(text: &str) -> Option<Self> {
        if text.contains(char::is_control) {
            return None;
        }
        let path = match text.split_once("://") {
            Some(("s3", rest)) => return Self::in_bucket(rest).map(|(bucket, prefix)| Self::S3 { bucket, prefix }),
            Some(("gs", rest)) => return Self::in_bucket(rest).map(|(bucket, prefix)| Self::Google { bucket, prefix }),
            Some(("az", rest)) => {
                return Self::in_bucket(rest).map(|(container, prefix)| Self::Azure { container, prefix });
            }
            Some(("file", path)) => path,
            Some(_) => return None,
            None => text,
        };
        (!path.is_empty()).then(|| Self::Directory(path.into()))
    }

    /// Splits `bucket/prefix`, and normalizes the prefix: no empty folder names, and a slash at its end. `None` if either part is invalid.
    fn in_bucket(text: &str) -> Option<(String, String)> {
        let (bucket, prefix) = text.split_once('/').unwrap_or((text, ""));
        let is_bucket = bucket.len() <= 255
            && bucket.starts_with(|c: char| c.is_ascii_alphanumeric())
            && bucket.chars().all(|c| c.is_ascii_alphanumeric() || matches!(c, '.' | '-' | '_'));
        let folders = prefix.split('/').filter(|folder| !folder.is_empty());
        let is_prefix = prefix.len() <= PREFIX_BYTES_MAX && folders.clone().all(|folder| !matches!(folder, "." | ".."));
        let prefix = folders.flat_map(|folder| [folder, "/"]).collect();
        (is_bucket && is_prefix).then(|| (bucket.to_owned(), prefix))
    }
}

impl fmt::Display for Location {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let url = match self {
            Self::S3 { bucket, prefix } => format!("s3://{bucket}/{prefix}"),
            Self::Google { bucket, prefix } => format!("gs://{bucket}/{prefix}"),
            Self::Azure { container, prefix } => format!("az://{container}/{prefix}"),
            Self::Directory(path) => return path.display().fmt(f),
        };
        f.write_str(url.trim_end_matches('/'))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn locations_are_normalized_and_invalid_ones_are_rejected() {
        let shown = |text| Location::parse(text).map(|place| place.to_string());
        assert_eq!(shown("s3://b/a//c d/").as_deref(), Some("s3://b/a/c d"));
        assert_eq!(shown("s3://b").as_deref(), Some("s3://b"));
        assert_eq!(shown("file:///mnt/b").as_deref(), Some("/mnt/b"));
        for wrong in ["", "s3://", "s3:///a", "s3://user:secret@b/a", "s3://b/../a", "gcs://b/a", "file://", "a\nb"] {
            assert_eq!(shown(wrong), None, "{wrong}");
        }
    }
}

//! The errors of loading a configuration.

/// Why a configuration is invalid. The message is always one line.
#[derive(Debug, thiserror::Error)]
pub enum ConfigError {
    /// The file could not be read.
    #[error("configuration file {path}: {reason}")]
    Unreadable {
        /// The file.
        path: String,
        /// What the system said.
        reason: String,
    },
    /// The file is not TOML.
    #[error("configuration file {path}, line {line}: not TOML: {reason}")]
    NotToml {
        /// The file.
        path: String,
        /// The line number, from 1.
        line: usize,
        /// What the parser expected.
        reason: String,
    },
    /// An unknown key.
    #[error("{origin}: unknown key {key}{hint}")]
    UnknownKey {
        /// The key as it was written.
        key: String,
        /// The file or variable that contains it.
        origin: String,
        /// The key that was probably meant, or all of the section's.
        hint: String,
    },
    /// An invalid table in a list.
    #[error("{origin}: {key}, table {place}: {why}")]
    InvalidTable {
        /// Which list.
        key: &'static str,
        /// The file or variable that contains it.
        origin: String,
        /// Which of its tables, from 1.
        place: usize,
        /// What is wrong with it.
        why: String,
    },
    /// A value that is invalid for its key.
    #[error("{origin}: {key}: got {got}, want {want}")]
    Invalid {
        /// Which key.
        key: String,
        /// The file, variable or flag that contains it.
        origin: String,
        /// The value that was given, shortened.
        got: String,
        /// A description of the valid values.
        want: String,
    },
}

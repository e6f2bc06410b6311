//! Why a configuration is none.

/// Why there is no configuration. Always one line.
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
        /// Where, from 1.
        line: usize,
        /// What the parser missed.
        reason: String,
    },
    /// A key that means nothing here.
    #[error("{origin}: unknown key {key}{hint}")]
    UnknownKey {
        /// The key as it was written.
        key: String,
        /// The file or variable that it stands in.
        origin: String,
        /// The key that was probably meant, or all of the section's.
        hint: String,
    },
    /// A table in a list that does not fit.
    #[error("{origin}: {key}, table {place}: {why}")]
    InvalidTable {
        /// Which list.
        key: &'static str,
        /// The file or variable that it stands in.
        origin: String,
        /// Which of its tables, from 1.
        place: usize,
        /// What is wrong with it.
        why: String,
    },
    /// A value that does not fit its key.
    #[error("{origin}: {key}: got {got}, want {want}")]
    Invalid {
        /// Which key.
        key: String,
        /// The file, variable or flag that it stands in.
        origin: String,
        /// What stood there, shortened.
        got: String,
        /// What may stand there.
        want: String,
    },
}

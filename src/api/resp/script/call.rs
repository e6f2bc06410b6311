//! What `EVAL`, `EVALSHA` and their read-only forms ask for.

use bytes::Bytes;

use crate::api::resp::args::Refusal;
use crate::types::Key;

/// The script to run.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(in super::super) enum Source {
    Text(Bytes),
    /// The SHA-1 of its text, as hexadecimal digits.
    Digest(Bytes),
}

/// One run of a script.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(in super::super) struct Call {
    pub(in super::super) source: Source,
    /// All that it may read and write.
    pub(in super::super) keys: Vec<Key>,
    pub(in super::super) arguments: Vec<Bytes>,
    pub(in super::super) is_read_only: bool,
}

impl Call {
    pub(in super::super) fn may_write(&self) -> bool {
        !self.is_read_only && !self.keys.is_empty()
    }
}

pub(in super::super) fn no_script() -> Refusal {
    Refusal::new("NOSCRIPT No matching script. Please use EVAL.")
}

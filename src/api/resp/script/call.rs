//! What `EVAL`, `EVALSHA` and their read-only forms ask for.

use bytes::Bytes;

use crate::api::resp::args::Refusal;
use crate::types::Key;

/// A longer script is taken to call commands.
const SEARCHED_BYTES_MAX: usize = 16 * 1024;

/// The script to run.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(in super::super) enum ScriptSource {
    Text(Bytes),
    /// The SHA-1 of its text, as hexadecimal digits.
    Digest(Bytes),
}

/// One run of a script.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(in super::super) struct ScriptCall {
    pub(in super::super) source: ScriptSource,
    pub(in super::super) keys: Vec<Key>,
    pub(in super::super) arguments: Vec<Bytes>,
    pub(in super::super) is_read_only: bool,
}

impl ScriptCall {
    /// A guess for a script without keys, by its text. It only decides whether the script goes on when its client leaves.
    pub(in super::super) fn may_write(&self) -> bool {
        let (ScriptSource::Text(text) | ScriptSource::Digest(text)) = &self.source;
        let may_call = || text.len() > SEARCHED_BYTES_MAX || text.windows(4).any(|word| word == b"call");
        !self.is_read_only && (!self.keys.is_empty() || may_call())
    }
}

pub(in super::super) fn no_script() -> Refusal {
    Refusal::new("NOSCRIPT No matching script. Please use EVAL.")
}

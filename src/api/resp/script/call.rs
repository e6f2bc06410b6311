//! What `EVAL`, `EVALSHA` and their read-only forms ask for.

use bytes::Bytes;

use crate::api::resp::args::Refusal;
use crate::types::Key;

/// A longer script is taken to call commands.
const SEARCHED_BYTES_MAX: usize = 16 * 1024;

/// One run of a script.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(in super::super) struct ScriptCall {
    /// Its text, or the SHA-1 of that as hexadecimal digits.
    pub(in super::super) script: Bytes,
    /// False once `EVALSHA` has found its script, which is before it runs.
    pub(in super::super) is_digest: bool,
    pub(in super::super) keys: Vec<Key>,
    pub(in super::super) arguments: Vec<Bytes>,
    pub(in super::super) is_read_only: bool,
}

impl ScriptCall {
    pub(in super::super) fn of_digest(
        script: Bytes,
        keys: Vec<Key>,
        arguments: Vec<Bytes>,
        is_read_only: bool,
    ) -> Self {
        Self { script, is_digest: true, keys, arguments, is_read_only }
    }

    pub(in super::super) fn digest_text(&self) -> Bytes {
        let digest = ring::digest::digest(&ring::digest::SHA1_FOR_LEGACY_USE_ONLY, &self.script);
        digest.as_ref().iter().map(|byte| format!("{byte:02x}")).collect::<String>().into()
    }

    /// A guess for a script without keys, by its text. It only decides whether the script goes on when its client leaves.
    pub(in super::super) fn may_write(&self) -> bool {
        let may_call = || self.script.len() > SEARCHED_BYTES_MAX || self.script.windows(4).any(|word| word == b"call");
        !self.is_read_only && (!self.keys.is_empty() || may_call())
    }
}

pub(in super::super) fn no_script() -> Refusal {
    Refusal::new("NOSCRIPT No matching script. Please use EVAL.")
}

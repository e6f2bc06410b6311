//! The parsed arguments of `EVAL`, `EVALSHA` and their read-only forms.

use std::sync::Arc;

use bytes::Bytes;

use super::source::Script;
use crate::api::resp::args::Refusal;
use crate::types::Key;

/// The length of a SHA-1 in hexadecimal digits.
pub(in super::super) const DIGEST_BYTES: usize = 40;

/// One run of a script.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(in super::super) struct ScriptCall {
    /// The script's text, or its SHA-1 as hexadecimal digits.
    pub(in super::super) script: Bytes,
    /// Whether `script` is a SHA-1. It becomes false when the script of an `EVALSHA` is looked up, which happens before it runs.
    pub(in super::super) is_digest: bool,
    pub(in super::super) keys: Vec<Key>,
    pub(in super::super) arguments: Vec<Bytes>,
    pub(in super::super) is_read_only: bool,
    /// The cached script. `None` until `Context::find_script` has resolved the call.
    pub(super) cached_script: Option<Arc<Script>>,
}

impl ScriptCall {
    /// What `EVAL` asks for.
    pub(in super::super) fn from_text(text: Bytes, keys: Vec<Key>, arguments: Vec<Bytes>, is_read_only: bool) -> Self {
        Self { script: text, is_digest: false, keys, arguments, is_read_only, cached_script: None }
    }

    /// What `EVALSHA` asks for.
    pub(in super::super) fn from_digest(
        digest: Bytes,
        keys: Vec<Key>,
        arguments: Vec<Bytes>,
        is_read_only: bool,
    ) -> Self {
        Self { is_digest: true, ..Self::from_text(digest, keys, arguments, is_read_only) }
    }

    /// The 40 hexadecimal digits that identify the script.
    pub(in super::super) fn digest_text(&self) -> Bytes {
        match &self.cached_script {
            Some(script) => script.digest_text.clone(),
            None if self.is_digest => self.script.clone(),
            None => Script::new(self.script.clone()).digest_text,
        }
    }

    /// Whether the script may write. For a script without keys, this is a guess from its text. It only decides whether the script keeps
    /// running if its client leaves.
    pub(in super::super) fn may_write(&self) -> bool {
        !self.is_read_only
            && (!self.keys.is_empty() || self.cached_script.as_ref().is_none_or(|script| script.may_call))
    }
}

pub(in super::super) fn no_script() -> Refusal {
    Refusal::new("NOSCRIPT No matching script. Please use EVAL.")
}

//! What `EVAL`, `EVALSHA` and their read-only forms ask for.

use bytes::Bytes;

use crate::api::resp::args::{Args, Limits, Refusal, copy, integer};
use crate::types::Key;

const DIGEST_BYTES: usize = 40;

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
    pub(super) source: Source,
    /// All that it may read and write.
    pub(in super::super) keys: Vec<Key>,
    pub(super) arguments: Vec<Bytes>,
    pub(super) is_read_only: bool,
}

impl Call {
    pub(in super::super) fn may_write(&self) -> bool {
        !self.is_read_only && !self.keys.is_empty()
    }

    /// For `EVAL`.
    pub(in super::super) fn text(text: &[u8]) -> Source {
        Source::Text(copy(text))
    }

    /// For `EVALSHA`.
    pub(in super::super) fn digest(digest: &[u8]) -> Source {
        Source::Digest(copy(digest))
    }
}

pub(in super::super) fn parse(
    args: Args<'_>,
    limits: Limits<'_>,
    source: fn(&[u8]) -> Source,
) -> Result<Call, Refusal> {
    let source = source(args.at(1));
    if matches!(&source, Source::Digest(digest) if digest.len() != DIGEST_BYTES) {
        return Err(no_script());
    }
    let count = integer(args.at(2))?;
    let Ok(count) = usize::try_from(count) else {
        return Err(Refusal::new("ERR Number of keys can't be negative"));
    };
    if count > args.len() - 3 {
        return Err(Refusal::new("ERR Number of keys can't be greater than number of args"));
    }
    let keys = args.from(3).take(count).map(|key| limits.key(key)).collect::<Result<_, _>>()?;
    let arguments = args.from(3 + count).map(copy).collect();
    let is_read_only = args.at(0).to_ascii_lowercase().ends_with(b"_ro");
    Ok(Call { source, keys, arguments, is_read_only })
}

pub(super) fn no_script() -> Refusal {
    Refusal::new("NOSCRIPT No matching script. Please use EVAL.")
}

//! What an entry of the log holds: the effects of commands, and not the commands. So only the leader ever runs one.

use std::fmt;

use bytes::Bytes;
use outrigger_types::Ballot;
use serde::{Deserialize, Serialize};

use crate::change::Changes;
use crate::kept::KeptReplies;

#[derive(Default, Serialize, Deserialize)]
pub(crate) struct Effects {
    /// That of the last write. It also tells the leader's time.
    pub(crate) version: Ballot,
    pub(crate) changes: Changes,
    pub(crate) replies: KeptReplies,
}

/// Encoded [`Effects`]. The leader encodes them once, and Raft passes the bytes on.
#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct EncodedEffects(pub(crate) Bytes);

impl EncodedEffects {
    /// Decodes only that, which follows the one byte that begins MessagePack's array.
    pub(crate) fn version(&self) -> Option<Ballot> {
        rmp_serde::from_slice(self.0.get(1..)?).ok()
    }
}

impl fmt::Display for EncodedEffects {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} bytes", self.0.len())
    }
}

/// No stored value gets into a log line.
impl fmt::Debug for EncodedEffects {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

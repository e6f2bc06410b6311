//! What a reader hands in for a check, and what it gets back.

use serde::{Deserialize, Serialize, Serializer};

use crate::store::Stored;
use crate::store::field_expiry::is_due;
use crate::store::update::Op;
use crate::types::{Ballot, Key};

/// What a reader has found of one key in its copy.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Deserialize)]
pub struct ReadVersion {
    pub(super) key: Key,
    /// The version of the row, which may be a tombstone. Zero without a row.
    pub(super) upd: Ballot,
    /// If the key had no value, the copy's GC floor: every deletion up to there was chosen before the read. Otherwise zero.
    pub(super) absent_as_of: Ballot,
}

/// As a list, without field names, because a check has many.
impl Serialize for ReadVersion {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        (&self.key, self.upd, self.absent_as_of).serialize(serializer)
    }
}

impl ReadVersion {
    /// The version of a committed row. `None` if its value or a field of that may have expired at `time`, in Unix nanoseconds: only a round may report that
    /// (rule 15).
    #[must_use]
    pub fn of(key: &Key, stored: &Stored, time: i64) -> Option<Self> {
        let absent_as_of = match stored.row.as_ref().and_then(|row| row.op.value()) {
            Some(value) if is_due(value, time) => return None,
            Some(_) => Ballot::ZERO,
            None => stored.floor,
        };
        Some(Self { key: key.clone(), upd: stored.row.as_ref().map_or(Ballot::ZERO, |row| row.upd), absent_as_of })
    }

    /// The key that was read.
    #[must_use]
    pub fn key(&self) -> &Key {
        &self.key
    }

    pub(in crate::replication::register) fn upd(&self) -> Ballot {
        self.upd
    }

    /// Whether this record is no news to the reader. A deletion is compared with the floor by its ballot, because a late local write
    /// has an old version.
    pub(super) fn covers(&self, ballot: Ballot, upd: Ballot, op: &Op) -> bool {
        upd <= self.upd || (*op == Op::Del && ballot <= self.absent_as_of)
    }
}

/// How the check of one read has ended.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum CheckOutcome {
    /// The keys held what was read, from the moment when the last was read until the check began.
    Confirmed,
    /// A replica has something newer for the keys at these positions. Nothing is known of the others.
    Outdated(Vec<usize>),
    /// No majority has answered, or none can.
    Unavailable,
    /// No majority can vouch, because replicas abstain, as those do that have lost the shard's file.
    Refused,
}

//! One row, as a scrub compares it.

use super::digest::Fingerprint;
use super::rows::StoredRow;
use crate::types::{Ballot, Key};

/// What is stored of a key, as replicas tell it each other. Deletions that need not be remembered are nothing.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Seen {
    /// Its version.
    pub upd: Ballot,
    /// Of the live row; none of a deletion.
    pub print: Option<Fingerprint>,
}

impl Seen {
    /// That of what a file with this GC floor holds.
    #[must_use]
    pub fn of(key: &Key, stored: Option<&StoredRow>, floor: Ballot) -> Option<Self> {
        let StoredRow { op, upd, .. } = stored?;
        let print = op.value().map(|value| Fingerprint::of(key.as_str(), *upd, value));
        (print.is_some() || *upd > floor).then_some(Self { upd: *upd, print })
    }
}

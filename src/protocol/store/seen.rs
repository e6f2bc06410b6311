//! One row, as a scrub compares it. A scrub is the check that finds corrupted rows by comparing them, values included, among replicas.

use super::digest::Fingerprint;
use super::rows::StoredRow;
use crate::types::{Ballot, Key};

/// The state of a key that replicas compare in a scrub. A tombstone that the GC floor covers counts as no row.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RowState {
    /// Its version.
    pub upd: Ballot,
    /// The fingerprint of a live row. `None` for a tombstone.
    pub print: Option<Fingerprint>,
}

impl RowState {
    /// The state of a stored row in a file with this GC floor.
    #[must_use]
    pub fn of(key: &Key, stored: Option<&StoredRow>, floor: Ballot) -> Option<Self> {
        let StoredRow { op, upd, .. } = stored?;
        let print = op.value().map(|value| Fingerprint::of(key.as_str(), *upd, value));
        (print.is_some() || *upd > floor).then_some(Self { upd: *upd, print })
    }
}

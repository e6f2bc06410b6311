//! The rows that this node remembers of a *remote* shard, one that it uses without a copy (rule 23 of docs/protocol.md).
//!
//! They share the row cache with the files' rows, under a generation of their own, so no read of a file finds one. Each was chosen once.
//! It may be outdated or evicted at any time, so it is only a guess, which a check, a lease or a condition has to confirm.

use std::sync::atomic::Ordering;

use super::Shard;
use crate::store::update::Row;
use crate::store::{Frame, Stored, StoredRow, is_flushed};
use crate::types::{Ballot, Key};

impl Shard {
    /// What the key was last found to hold. `None` if that is not known, which does not mean that it is absent.
    pub(crate) fn remote_row(&self, key: &Key) -> Option<Stored> {
        self.touch();
        let row = self.context().cache.get(self.state.remote_generation, key).or_read(|| Err(())).ok()?;
        Some(Stored { row, floor: Ballot(self.state.remote_gc_floor.load(Ordering::SeqCst)) })
    }

    /// The same as clients see it. The protocol needs the row as it was chosen.
    pub(crate) fn remote_row_after_flush(&self, key: &Key) -> Option<Stored> {
        Some(self.after_flush(key, self.remote_row(key)?))
    }

    /// Remembers a chosen row, and ends the local write that it supersedes. Returns whether its version was not known.
    pub(in crate::store) fn remember_remote_row(&self, Frame { key, op, upd, ballot, .. }: &Frame) -> bool {
        let known = self.remote_row(key).and_then(|known| known.row);
        if known.as_ref().is_none_or(|known| known.ballot < *ballot) {
            let row = StoredRow { op: op.clone(), upd: *upd, ballot: *ballot };
            self.context().cache.insert(self.state.remote_generation, key, Some(row));
        }
        if let Some(local) = self.local_write_version(key).filter(|local| local <= upd) {
            self.state.overlay.remove_local_write(key, local, || ());
        }
        known.is_none_or(|known| known.upd < *upd)
    }

    /// Remembers that a round has found no value. A tombstone that it has brought says more, and stays.
    pub(crate) fn remember_remote_absence(&self, key: &Key) {
        if self.remote_row(key).and_then(|known| known.row).is_none_or(|row| row.op.value().is_some()) {
            self.context().cache.insert(self.state.remote_generation, key, None);
        }
    }

    /// Forgets a row that is known to be outdated. Checking it would only cost the next read a round trip.
    pub(crate) fn forget_remote_row(&self, key: &Key) {
        self.context().cache.remove(self.state.remote_generation, key);
    }

    /// Notes a replica's GC floor. A check confirms an absence only as of such a floor.
    pub(crate) fn raise_remote_gc_floor(&self, floor: Ballot) {
        self.state.remote_gc_floor.fetch_max(floor.0, Ordering::SeqCst);
    }

    /// Notes the version of a write that another node has made for this one.
    pub(crate) fn note_remote_write(&self, version: Ballot) {
        self.state.last_remote_write.fetch_max(version.0, Ordering::SeqCst);
    }

    pub(crate) fn last_remote_write(&self) -> Ballot {
        Ballot(self.state.last_remote_write.load(Ordering::SeqCst))
    }

    /// What clients see of the key's local write, if it has one. Opens no file.
    pub(crate) fn read_local_write(&self, key: &Key) -> Option<Option<Row>> {
        let row = self.state.overlay.local_write(key)?.into_row();
        Some(row.filter(|row| !is_flushed(row.upd, self.flush_version())).and_then(|row| self.context().unexpired(row)))
    }
}

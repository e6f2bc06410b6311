//! An in-memory stand-in for a node's shard file, for the simulated clusters of the bundle tests.

use std::collections::BTreeMap;

use crate::replication::register::Record;
use crate::store::digest::{Digest, Sum, bucket_of};
use crate::store::update::Op;
use crate::store::{Stored, StoredRow};
use crate::types::{Ballot, Key};

#[derive(Clone, Default)]
pub(super) struct Table {
    pub(super) rows: BTreeMap<Key, StoredRow>,
    /// The GC floor.
    pub(super) floor: Ballot,
}

impl Table {
    pub(super) fn get(&self, key: &Key) -> Stored {
        Stored { row: self.rows.get(key).cloned(), floor: self.floor }
    }

    /// Stores a chosen record, if its ballot is above the one that the table has for the key.
    pub(super) fn apply(&mut self, key: &Key, record: &Record) {
        let stored = self.get(key);
        if stored.ballot() < record.ballot {
            let Record { ballot, upd, op, .. } = record.clone();
            assert!(stored.row.is_none_or(|row| row.upd <= upd), "a row's version only rises");
            self.rows.insert(key.clone(), StoredRow { op, upd, ballot });
        }
    }

    /// The digest of the rows with versions up to `upto`. Of the tombstones among them, only those above `above` count.
    pub(super) fn digest_up_to(&self, above: Ballot, upto: Ballot) -> Digest {
        let mut digest = Digest::new(above);
        for (key, row) in self.rows.iter().filter(|(_, row)| row.upd <= upto) {
            digest.add(bucket_of(key.as_str()), Sum::of_stored(above, key.as_str(), Some(row)));
        }
        digest
    }

    /// Raises the GC floor. Of the rows with ballots up to the new floor, drops the tombstones and those whose keys are in `deleted_keys`.
    pub(super) fn raise_gc_floor(&mut self, floor: Ballot, deleted_keys: &[Key]) {
        if floor > self.floor {
            self.floor = floor;
            self.rows.retain(|key, row| row.ballot > floor || row.op != Op::Del && !deleted_keys.contains(key));
        }
    }
}

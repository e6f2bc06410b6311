//! Writes the results of a *scrub*, which checks a file for changes by the disk or by another program (`shard/scrub.rs`).
//!
//! A row's *version* (`upd`) is the ballot of the round that first wrote its value. Its *ballot* is higher if a later round chose the same
//! value again. The *digest* holds the checksums of the rows, which peers compare.

use rusqlite::TransactionBehavior;

use super::Writer;
use super::wal::WAL_BYTES_PER_ROW;
use crate::store::counts::Counts;
use crate::store::digest::{Digest, Sum, bucket_of};
use crate::store::error::Error;
use crate::store::sqlite::upserts::{INSERT_TOMBSTONE, RAISE_BALLOT, UPSERT, set_attributes};
use crate::store::sqlite::{queries, schema};
use crate::store::update::Op;
use crate::store::{RowState, StoredRow};
use crate::types::{Ballot, Key};

/// The key in `outrigger_meta` for the time of the last scrub.
const SCRUBBED: &str = "scrubbed";

/// The repair of one row.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RowRepair {
    /// Its key.
    pub key: Key,
    /// The GC floor as of which it was compared.
    pub floor: Ballot,
    /// The row that the scrub found in this file.
    pub seen: Option<RowState>,
    /// The row that a majority of the replicas holds. `None` if they have no row, as of the floor.
    pub to: Option<StoredRow>,
}

/// Whether the stored row may be replaced with `to`. It may not if that would lower a version or undo a write above the floor,
/// or if a newer row is simply still on its way here.
fn is_repairable(stored: Option<&StoredRow>, to: Option<&StoredRow>, floor: Ballot) -> bool {
    match (stored, to) {
        // The others have no row. That means "deleted" only up to the floor.
        (Some(row), None) => row.ballot <= floor,
        (Some(row), Some(to)) => {
            let is_same_version = to.upd == row.upd;
            // A damaged row with version 5 and ballot 9, say, would refuse version 7 at ballot 7 from ordinary replication.
            let is_blocked_by_ballot = to.upd > row.upd && to.ballot <= row.ballot;
            is_same_version || is_blocked_by_ballot
        }
        // A missing row above the floor arrives by ordinary replication.
        (None, Some(to)) => to.ballot <= floor || to.upd <= floor,
        (None, None) => false,
    }
}

impl Writer {
    /// Corrects the digest after a check that `expected` this digest, but `found` that the rows add up to another.
    pub(crate) fn correct_digest(&mut self, expected: &Digest, found: &Digest) {
        self.digest.correct(expected, found);
        self.is_digest_saved = false;
        self.is_unsynced = true;
    }

    /// Repairs one row, if the file still holds what the scrub has `seen`, under the same GC floor. Returns whether it did. See `scrub.rs`.
    /// On a log, no write brings a row that was missed, so any row may be replaced.
    pub(crate) fn repair(&mut self, repair: &RowRepair, is_on_log: bool) -> Result<bool, Error> {
        if repair.floor != self.gc_floor {
            return Ok(false);
        }
        self.is_unsynced = true;
        let repaired = self.try_repair(repair, is_on_log);
        let Some(change) = self.forget_digest_if_fatal(repaired)? else { return Ok(false) };
        self.digest.change(&[(bucket_of(repair.key.as_str()), change)]);
        self.is_digest_saved = false;
        self.wal_bytes += 2 * WAL_BYTES_PER_ROW;
        Ok(true)
    }

    /// The transaction of a repair. Returns its change to the digest, or `None` if the row has changed or may not be replaced.
    fn try_repair(
        &mut self,
        RowRepair { key, floor, seen, to }: &RowRepair,
        is_on_log: bool,
    ) -> rusqlite::Result<Option<Sum>> {
        let tx = self.conn.transaction_with_behavior(TransactionBehavior::Immediate)?;
        let stored = queries::row_by_key(&tx, key)?;
        if RowState::of(key, stored.as_ref(), *floor) != *seen
            || !(is_on_log || is_repairable(stored.as_ref(), to.as_ref(), *floor))
        {
            return Ok(None);
        }
        let run = |sql: &str| tx.prepare_cached(sql)?.execute([key.as_str()]).map(drop);
        match to.as_ref().map(|row| (&row.op, row.upd)) {
            Some((Op::Put(value), upd)) => {
                tx.prepare_cached(UPSERT)?.execute((key.as_str(), value.as_bytes(), upd.0))?;
                run("DELETE FROM tombstone WHERE key = ?1")?;
            }
            Some((Op::Del, upd)) => {
                tx.prepare_cached(INSERT_TOMBSTONE)?.execute((key.as_str(), upd.0))?;
                run("DELETE FROM kv WHERE key = ?1")?;
            }
            None => {
                run("DELETE FROM kv WHERE key = ?1")?;
                run("DELETE FROM tombstone WHERE key = ?1")?;
            }
        }
        set_attributes(&tx, key, to.as_ref(), stored.as_ref())?;
        // Never lower the ballot, even that of the corrupted row.
        let ballot = to.as_ref().map(|row| row.ballot).max(stored.as_ref().map(|row| row.ballot));
        match (to, ballot) {
            (Some(row), Some(ballot)) if ballot > row.upd => {
                tx.prepare_cached(RAISE_BALLOT)?.execute((key.as_str(), ballot.0))?;
            }
            _ => run("DELETE FROM outrigger_ballot WHERE key = ?1")?,
        }
        let [old, new] = [&stored, to].map(|row| Counts::of_stored(key, row.as_ref(), *floor));
        let counts = self.counts.minus(old).plus(new);
        let unflushed = self.unflushed.map(|unflushed| unflushed.replacing(old, new));
        schema::save_totals(&tx, None, self.is_counted.then_some(counts), unflushed)?;
        let sum = |row: Option<&StoredRow>| Sum::of_stored(*floor, key.as_str(), row);
        let change = sum(to.as_ref()).minus(sum(stored.as_ref()));
        tx.commit()?;
        (self.counts, self.unflushed) = (counts, unflushed);
        Ok(Some(change))
    }

    /// When the shard was last fully scrubbed, in Unix seconds; 0 for never.
    pub(crate) fn last_scrub_time(&self) -> Result<i64, Error> {
        schema::meta(&self.conn, SCRUBBED).map_err(Error::sqlite("reading", &self.path))
    }

    /// Records the time of the last scrub in the file.
    pub(crate) fn set_last_scrub_time(&mut self, at: i64) -> Result<(), Error> {
        self.is_unsynced = true;
        schema::set_meta(&self.conn, SCRUBBED, at).map_err(Error::sqlite("writing", &self.path))
    }
}

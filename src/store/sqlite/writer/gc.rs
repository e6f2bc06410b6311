//! Garbage collection in a shard file: raises its *GC floor*, the ballot up to which tombstones may be removed, and removes them.

use rusqlite::TransactionBehavior;

use super::Writer;
use super::wal::{WAL_BYTES_PER_ROW, WAL_BYTES_SOFT_MAX};
use crate::store::counts::Counts;
use crate::store::digest::{Digest, Sum, bucket_of};
use crate::store::error::Error;
use crate::store::sqlite::deletions::{self, Dropped};
use crate::store::sqlite::upserts::set_attributes;
use crate::store::sqlite::{queries, schema};
use crate::store::update::Op;
use crate::types::{Ballot, Key};

impl Writer {
    /// Durably raises the GC floor to `floor`. The same transaction drops a first chunk of the tombstones that the floor covers, and
    /// [`Writer::drop_tombstones`] continues from there.
    ///
    /// `missed_deletions` are keys that are live here, but that the other replicas have deleted and collected. Their rows are removed too,
    /// unless they are above the floor.
    pub(crate) fn raise_floor(&mut self, floor: Ballot, missed_deletions: &[Key]) -> Result<Dropped, Error> {
        self.is_unsynced = true;
        let raised = self.try_raise_floor(floor, missed_deletions);
        let (removed, dropped) = self.forget_digest_if_fatal(raised)?;
        self.gc_floor = floor;
        self.digest.raise_gc_floor(floor, &removed);
        self.is_digest_saved = false;
        self.sync()?;
        Ok(dropped)
    }

    /// The transaction of `raise_floor`. Returns the digest of the rows that no longer count, and the tombstones dropped so far.
    fn try_raise_floor(&mut self, floor: Ballot, missed_deletions: &[Key]) -> rusqlite::Result<(Digest, Dropped)> {
        let tx = self.conn.transaction_with_behavior(TransactionBehavior::Immediate)?;
        let mut removed = Digest::new(self.gc_floor);
        let mut counts = self.counts.minus(queries::count_tombstones(&tx, self.gc_floor, floor)?);
        let mut unflushed = self.unflushed;
        for key in missed_deletions {
            let stored = queries::row_by_key(&tx, key)?.filter(|row| row.op != Op::Del && row.ballot <= floor);
            if let Some(row) = stored {
                let deleted = Counts::of_row(key, &row.op, row.upd, floor);
                counts = counts.minus(deleted);
                unflushed = unflushed.map(|unflushed| unflushed.replacing(deleted, Counts::default()));
                removed.add(bucket_of(key.as_str()), Sum::of(key.as_str(), row.upd, true));
                tx.prepare_cached("DELETE FROM kv WHERE key = ?1")?.execute([key.as_str()])?;
                tx.prepare_cached("DELETE FROM outrigger_ballot WHERE key = ?1")?.execute([key.as_str()])?;
                set_attributes(&tx, key, None, Some(&row))?;
            }
        }
        deletions::add_tombstones_to_digest(&tx, self.gc_floor, floor, &mut removed)?;
        schema::save_totals(&tx, None, self.is_counted.then_some(counts), unflushed)?;
        schema::set_meta(&tx, "gc_floor", floor.0)?;
        let dropped = deletions::drop_tombstone_chunk(&tx, floor, "")?;
        tx.commit()?;
        (self.counts, self.unflushed) = (counts, unflushed);
        Ok((removed, dropped))
    }

    /// Drops more of the tombstones that the GC floor covers, after this key.
    pub(crate) fn drop_tombstones(&mut self, after: &str) -> Result<Dropped, Error> {
        self.is_unsynced = true;
        let mut run = || {
            let tx = self.conn.transaction_with_behavior(TransactionBehavior::Immediate)?;
            let dropped = deletions::drop_tombstone_chunk(&tx, self.gc_floor, after)?;
            tx.commit().map(|()| dropped)
        };
        let dropped = run().map_err(Error::sqlite("writing", &self.path))?;
        self.wal_bytes += dropped.rows * WAL_BYTES_PER_ROW;
        if self.wal_bytes > WAL_BYTES_SOFT_MAX {
            self.checkpoint_passive()?;
        }
        Ok(dropped)
    }

    /// Releases the file's free pages if no row is left. A transient failure is ignored: the file is shrunk another time.
    pub(crate) fn shrink_if_empty(&mut self) -> Result<(), Error> {
        self.is_unsynced = true;
        let is_shrunk = self.ignore_transient_error("making smaller", deletions::shrink_if_empty(&self.conn))?;
        if is_shrunk == Some(true) { self.checkpoint_passive() } else { Ok(()) }
    }
}

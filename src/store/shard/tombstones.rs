//! Tombstones and their garbage collection.
//!
//! A deletion is stored as a row of the table `tombstone`, so that an older write that arrives late cannot bring the key back. The
//! tombstone may be dropped once the shard's GC (garbage collection) floor is at or above its ballot: from then on, a missing row means
//! "deleted, as of the floor". The replicator decides when the floor may rise. This file raises it, and drops the first tombstones in
//! the same transaction. The rest follow in transactions of bounded size, which is safe because tombstones below the floor
//! are never counted.
//!
//! A tombstone that a later round chose again stays: it has that round's ballot, which is above the floor.

use super::Shard;
use crate::store::Error;
use crate::store::Tombstones;
use crate::store::digest::Digest;
use crate::store::sqlite::deletions::{Dropped, sum};
use crate::store::sqlite::queries;
use crate::store::sqlite::writer::Writer;
use crate::types::{Ballot, Key};

impl Shard {
    /// Counts the tombstones in the file. Blocking: it reads each one.
    pub fn tombstones(&self) -> Result<Tombstones, Error> {
        self.check()?;
        self.query("counting the deletions of", |conn| {
            let mut count =
                conn.prepare_cached("SELECT count(*), CAST(min(upd) AS INTEGER) FROM tombstone WHERE upd > ?1")?;
            count.query_row([self.gc_floor().0], |row| {
                let count: i64 = row.get(0)?;
                let oldest: Option<i64> = row.get(1)?;
                Ok(Tombstones { count: u64::try_from(count).unwrap_or(0), oldest: oldest.map(Ballot) })
            })
        })
    }

    /// The digest of the live rows with versions up to `upto`, and of the tombstones in that range that are above
    /// `above`. It includes everything committed before the call, and possibly some later commits. Blocking: it reads
    /// all rows.
    pub fn digest_of_old(&self, above: Ballot, upto: Ballot) -> Result<Digest, Error> {
        self.check()?;
        self.flush()?;
        // One such scan at a time, so that connections stay free for other reads.
        let _one = self.file()?.comparing.lock();
        self.query("comparing the old rows of", |conn| {
            let snapshot = conn.unchecked_transaction()?;
            let mut digest = queries::digest_of_live(&snapshot, above, upto)?;
            sum(&snapshot, above, upto, &mut digest)?;
            Ok(digest)
        })
    }

    /// Raises the GC floor to `floor`, drops the tombstones up to it, and returns their number. The caller must know that
    /// this shard has everything chosen up to the floor, except for the deletions of the live rows that it names in
    /// `forgotten`. Those rows are removed too, unless they are newer. Does nothing if the floor is already that high.
    /// Blocking.
    pub fn raise_floor(&self, floor: Ballot, forgotten: &[Key]) -> Result<u64, Error> {
        let context = self.check()?;
        self.flush()?;
        // The first transaction stores the floor, removes the `forgotten` rows and drops the first tombstones.
        let raised = self.with_writer(|writer| self.raise(writer, floor, forgotten))?;
        let Some(mut dropped) = self.check_fatal(raised)? else { return Ok(0) };
        // Those rows vanished without an event, so the shard's watchers have to start over.
        if !forgotten.is_empty() {
            context.feed.lose_shard(self.id());
        }
        // Publish the shard's new digest.
        self.note_summary();
        // Drop the other tombstones in chunks. `file_changed` invalidates the cached rows after each.
        let mut rows = dropped.rows;
        while let Some(after) = dropped.upto.take() {
            let more = self.with_writer(|writer| writer.drop_tombstones(&after))?;
            self.state.overlay.file_changed();
            dropped = self.check_fatal(more)?;
            rows += dropped.rows;
        }
        // Give the freed pages back to the disk.
        context.may_shrink(self.id());
        let shrunk = self.with_writer(Writer::shrink_if_empty)?;
        self.check_fatal(shrunk)?;
        Ok(rows)
    }

    /// Returns `None` if the floor is already that high. The floor is published before any row is removed, so a reader that
    /// misses a row sees the new floor. That holds even if writing the file then fails.
    fn raise(&self, writer: &mut Writer, floor: Ballot, forgotten: &[Key]) -> Result<Option<Dropped>, Error> {
        if floor <= writer.gc_floor() {
            return Ok(None);
        }
        self.raise_gc_floor(floor);
        let raised = writer.raise_floor(floor, forgotten).map(Some);
        self.state.overlay.file_changed();
        raised
    }
}

//! Deletions that are remembered, and how they are forgotten.
//!
//! A deletion is remembered as a row of `tombstone`, for an older write of its key that arrives late must not bring the key
//! back. It may be forgotten once the shard's GC floor is at or above its ballot: from then on absence itself says "deleted,
//! as of the floor". When the floor may rise is for the replicator to decide; here it is raised, and in the same transaction
//! the first deletions go. The rest follows in transactions of bounded size: nobody counts what lies below the floor.
//!
//! A deletion that a later round chose again stays: it counts as that round, which is above the floor.

use super::Shard;
use crate::store::Error;
use crate::store::Tombstones;
use crate::store::digest::Digest;
use crate::store::sqlite::deletions::{Dropped, sum};
use crate::store::sqlite::queries;
use crate::store::sqlite::writer::Writer;
use crate::types::{Ballot, Key};

impl Shard {
    /// The deletions that the file remembers. Blocking: it looks at each.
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

    /// The digest of the live rows of versions up to `upto`, and of the deletions above `above` and up to there: with
    /// everything committed before the call, and in part what is committed meanwhile. Blocking: it reads all rows.
    pub fn digest_of_old(&self, above: Ballot, upto: Ballot) -> Result<Digest, Error> {
        self.check()?;
        self.flush()?;
        let _one = self.file()?.comparing.lock();
        self.query("comparing the old rows of", |conn| {
            let snapshot = conn.unchecked_transaction()?;
            let mut digest = queries::digest_of_live(&snapshot, above, upto)?;
            sum(&snapshot, above, upto, &mut digest)?;
            Ok(digest)
        })
    }

    /// Raises the GC floor to `floor`, and forgets the deletions up to there; returns how many. The caller knows that
    /// everything chosen up to there is in this shard, but for live rows that were deleted since: these it names in
    /// `forgotten`, and they go too, if they are not newer. Nothing happens where the floor is as high already. Blocking.
    pub fn raise_floor(&self, floor: Ballot, forgotten: &[Key]) -> Result<u64, Error> {
        let context = self.check()?;
        self.flush()?;
        let raised = self.with_writer(|writer| self.raise(writer, floor, forgotten))?;
        let Some(mut dropped) = self.noticed(raised)? else { return Ok(0) };
        if !forgotten.is_empty() {
            context.feed.lose_shard(self.id());
        }
        self.note_summary();
        let mut rows = dropped.rows;
        while let Some(after) = dropped.upto.take() {
            let more = self.with_writer(|writer| writer.drop_tombstones(&after))?;
            self.state.overlay.file_changed();
            dropped = self.noticed(more)?;
            rows += dropped.rows;
        }
        context.may_shrink(self.id());
        let shrunk = self.with_writer(Writer::shrink_if_empty)?;
        self.noticed(shrunk)?;
        Ok(rows)
    }

    /// None where the floor is as high already. A reader that finds nothing where there was a row knows the floor by then: so it
    /// is shown before the row is gone. That is true, too, where the file then cannot be written.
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

//! Tombstones and their garbage collection (GC).
//!
//! A deletion is stored as a row of the table `tombstone`, so that an older write that arrives late cannot bring the key back. The
//! tombstone may be dropped once the shard's *GC floor* is at or above its ballot: from then on, a missing row means "deleted, as of the
//! floor". The replicator decides when the floor may rise.
//!
//! A tombstone's version (`upd`) is the ballot of the round that first chose it. If a later round chose it again, its ballot is higher than
//! its version.
//!
//! - Digests and counts ignore a tombstone whose *version* is at or below the floor. Replicas agree on versions, but not always on ballots.
//! - A tombstone is removed only once its *ballot* is at or below the floor. Until then it refuses late writes that the floor would let in.

use outrigger_protocol::store::old_rows::OldRowsMark;

use super::Shard;
use crate::store::Error;
use crate::store::Tombstones;
use crate::store::digest::Digest;
use crate::store::sqlite::deletions::{self, Dropped};
use crate::store::sqlite::queries;
use crate::store::sqlite::writer::Writer;
use crate::telemetry;
use crate::types::{Ballot, Key};

/// So few tombstones are read for every count.
const RECOUNTED_MAX: u64 = 4_096;

impl Shard {
    /// Like `count_tombstones`, but many are read only once for each collection: until then, the `oldest` of an earlier count stands.
    pub(crate) fn recount_tombstones(&self, oldest: Option<Ballot>) -> Result<Tombstones, Error> {
        self.check_usable()?;
        match self.context().summaries.counts(self.id()).map(|counts| counts.tombstones()) {
            Some(count) if count > RECOUNTED_MAX && oldest > Some(self.gc_floor()) => Ok(Tombstones { count, oldest }),
            _ => self.count_tombstones(),
        }
    }

    /// Counts the tombstones in the file. Their age goes by their ballots, as their collection does. Blocking: it reads each one.
    pub fn count_tombstones(&self) -> Result<Tombstones, Error> {
        self.check_usable()?;
        self.query("counting the deletions of", |conn| {
            let mut count = conn.prepare_cached(
                "SELECT count(*), CAST(min(coalesce(ballot, upd)) AS INTEGER) \
                 FROM tombstone LEFT JOIN outrigger_ballot INDEXED BY sqlite_autoindex_outrigger_ballot_1 USING (key) WHERE upd > ?1",
            )?;
            count.query_row([self.gc_floor().0], |row| {
                let count: i64 = row.get(0)?;
                let oldest: Option<i64> = row.get(1)?;
                Ok(Tombstones { count: u64::try_from(count).unwrap_or(0), oldest: oldest.map(Ballot) })
            })
        })
    }

    /// The digest that replicas compare before they raise the GC floor. It covers the rows with versions up to `new_floor`, except for
    /// the tombstones up to `old_floor`, which count as already collected.
    ///
    /// It includes everything committed before the call, and possibly some later commits. Blocking: it reads all rows.
    pub fn digest_up_to_floor(&self, old_floor: Ballot, new_floor: Ballot) -> Result<Digest, Error> {
        self.check_usable()?;
        self.flush()?;
        // One such scan at a time, so that connections stay free for other reads.
        let _one_scan_at_a_time = self.file()?.full_scan_lock.lock();
        self.query("comparing the old rows of", |conn| {
            let snapshot = conn.unchecked_transaction()?;
            // Start with all live rows up to `new_floor`, in a digest that is labelled with `old_floor`.
            let mut digest = queries::digest_of_live(&snapshot, old_floor, new_floor)?;
            deletions::add_tombstones_to_digest(&snapshot, old_floor, new_floor, &mut digest)?;
            Ok(digest)
        })
    }

    /// Raises the GC floor to `floor`, drops the tombstones up to it, and returns their number. Does nothing if the floor is already that
    /// high. Blocking.
    ///
    /// `missed_deletions` are keys that are live here, but that the other replicas have deleted and collected. Their rows are removed too,
    /// unless they are above the floor. Apart from those, the caller must know that this shard has every change up to the floor.
    pub fn raise_floor(&self, floor: Ballot, missed_deletions: &[Key]) -> Result<u64, Error> {
        let dropped =
            self.write_floor(missed_deletions, |writer| self.publish_and_store_floor(writer, floor, missed_deletions))?;
        Ok(dropped.unwrap_or(0))
    }

    /// Call this before the comparison with a peer whose GC floor is to be adopted.
    pub(crate) fn mark_old_rows(&self, floor: Ballot) -> OldRowsMark {
        self.state.recent.lock().old_rows.mark(floor)
    }

    /// [`Shard::raise_floor`] to a peer's floor. Returns `None` and changes nothing if a row up to the floor has been committed since the
    /// `mark`, or the floor is that high already. Blocking.
    pub(crate) fn adopt_floor(
        &self,
        floor: Ballot,
        missed_deletions: &[Key],
        mark: OldRowsMark,
    ) -> Result<Option<u64>, Error> {
        self.write_floor(missed_deletions, |writer| {
            if !self.state.recent.lock().old_rows.begin_adoption(floor, mark) {
                return Ok(None);
            }
            let first_chunk = self.publish_and_store_floor(writer, floor, missed_deletions);
            // After a failure the deleted rows are still here, and only a higher floor on a peer has them looked for again.
            self.reset_gc_floor(writer.gc_floor());
            self.state.recent.lock().old_rows.end_adoption();
            first_chunk
        })
    }

    /// Runs `store_floor`, whose transaction stores the floor, removes the `missed_deletions` rows and drops the first tombstones. Then
    /// drops the others, and returns the number of all.
    fn write_floor(
        &self,
        missed_deletions: &[Key],
        store_floor: impl FnOnce(&mut Writer) -> Result<Option<Dropped>, Error>,
    ) -> Result<Option<u64>, Error> {
        let context = self.check_usable()?;
        self.flush()?;
        let Some(mut dropped) = self.check_fatal(self.with_writer(store_floor)?)? else { return Ok(None) };
        // Those rows vanished without an event, so the shard's watchers have to start over.
        if !missed_deletions.is_empty() {
            context.feed.reset_watchers(self.id());
        }
        self.publish_summary();
        // Drop the other tombstones in chunks. That changes rows without a frame, so the row cache has to be invalidated.
        let (mut dropped_count, counter) = (dropped.rows, metrics::counter!(telemetry::TOMBSTONES_DROPPED));
        counter.increment(dropped.rows);
        while let Some(after) = dropped.resume_after.take() {
            let next_chunk = self.with_writer(|writer| writer.drop_tombstones(&after))?;
            if !matches!(next_chunk, Ok(Dropped { rows: 0, .. })) {
                self.state.overlay.invalidate_cached_rows();
            }
            dropped = self.check_fatal(next_chunk)?;
            dropped_count += dropped.rows;
            counter.increment(dropped.rows);
        }
        context.schedule_shrink(self.id());
        let shrunk = self.with_writer(Writer::shrink_if_empty)?;
        self.check_fatal(shrunk)?;
        Ok(Some(dropped_count))
    }

    /// Returns `None` if the floor is already that high. The floor is published before any row is removed, so a reader that
    /// misses a row sees the new floor.
    fn publish_and_store_floor(
        &self,
        writer: &mut Writer,
        floor: Ballot,
        missed_deletions: &[Key],
    ) -> Result<Option<Dropped>, Error> {
        if floor <= writer.gc_floor() {
            return Ok(None);
        }
        self.publish_gc_floor(floor);
        let first_chunk = writer.raise_floor(floor, missed_deletions).map(Some);
        self.state.overlay.invalidate_cached_rows();
        first_chunk
    }
}

//! The store's part of a *scrub*, which reads a whole shard to find changes that another program or the disk has made to its file:
//!
//! 1. SQLite checks the file's pages and indexes.
//! 2. The stored *digest*, a checksum of keys and versions for each bucket of keys, is checked against the rows, and corrected.
//! 3. The digest does not cover values. So the replicas also compare their rows in chunks, by a *fingerprint* of each row.
//! 4. A row that differs is repaired to what a majority of the other replicas holds.
//!
//! **A repair is not a write.** A version stands for one value for ever, and the caller names what a majority of the replicas
//! has committed. So a repair only restores what this node must have had. It is made only if the file still holds the
//! compared row, the GC floor is the same, and no frame of the key waits in memory. It never lowers a version. Concurrent and
//! later commits supersede the row by their ballots, as usual.

use std::ops::ControlFlow;
use std::sync::atomic::Ordering;

use super::Shard;
use crate::store::Error;
use crate::store::digest::{Buckets, Fingerprint};
use crate::store::directory::files;
use crate::store::memory::overlay::Visibility;
use crate::store::sqlite::queries::{self, IntegrityCheck, KeyRange, ScanEnd, ScanFor};
use crate::store::sqlite::schema;
use crate::store::sqlite::writer::RowRepair;
use crate::store::update::Op;
use crate::types::{Ballot, Key};

/// One live row with its fingerprint, as replicas exchange it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FingerprintedRow {
    /// Its key.
    pub key: Key,
    /// Its version.
    pub upd: Ballot,
    /// The fingerprint of key, version and value.
    pub print: Fingerprint,
}

/// One chunk of committed live rows, in key order. Local writes that the replicas have not agreed on are left out.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct CommittedChunk {
    /// The rows.
    pub rows: Vec<FingerprintedRow>,
    /// Bytes of their keys and values.
    pub bytes: u64,
    /// The last key that was read, if the range continues after it.
    pub next: Option<Key>,
}

impl CommittedChunk {
    /// The sum of the rows' fingerprints.
    #[must_use]
    pub fn sum(&self) -> Fingerprint {
        self.rows.iter().fold(Fingerprint::default(), |sum, row| sum.plus(row.print))
    }
}

impl Shard {
    /// The first thing that SQLite finds wrong with the file, if anything. Blocking: it reads all of it, indexes too.
    pub fn check_integrity(&self) -> Result<Option<String>, Error> {
        let (mut check, mut damage) = (IntegrityCheck::default(), None);
        while damage.is_none() && !check.is_done() {
            damage = self.check_integrity_step(&mut check, None)?;
        }
        Ok(damage)
    }

    /// The next step of [`Shard::check_integrity`]. It is [interrupted](Error::is_interrupted) if the log grows by more than so many
    /// bytes meanwhile. The check of pages is then left out, and any other step is repeated. Blocking.
    pub(crate) fn check_integrity_step(
        &self,
        check: &mut IntegrityCheck,
        log_growth_max: Option<u64>,
    ) -> Result<Option<String>, Error> {
        self.check_usable()?;
        let reader = self.file()?.scanner()?.with_log_growth_max(log_growth_max)?;
        // Report the damage without poisoning the shard, so that readable rows stay readable.
        reader.run(|conn| match check.step(conn) {
            Err(error) if error.sqlite_error_code() == Some(rusqlite::ErrorCode::DatabaseCorrupt) => {
                Ok(Some(error.to_string()))
            }
            found => found.map_err(Error::sqlite("checking", self.path())),
        })
    }

    /// Checks the digest and the counts against the rows, and corrects them. Returns the buckets that were wrong. Blocking: it reads
    /// all versions from one snapshot.
    pub fn verify_digest(&self) -> Result<Buckets, Error> {
        self.verify_digest_within(None)
    }

    /// [`Shard::verify_digest`] that is [interrupted](Error::is_interrupted) if the log grows by more than so many bytes.
    pub(crate) fn verify_digest_within(&self, log_growth_max: Option<u64>) -> Result<Buckets, Error> {
        self.check_usable()?;
        // Builds the digest if there is none yet.
        self.take_digest()?;
        let wrong_buckets = self.correct_digest(log_growth_max)?;
        // A wrong digest shows that rows were changed, so the counts are corrected at any cost.
        self.verify_counts(log_growth_max.filter(|_| wrong_buckets.is_empty()))?;
        self.publish_summary();
        Ok(wrong_buckets)
    }

    /// The committed live rows after `after` and up to `upto`, roughly within the limits on rows and bytes. Blocking.
    pub fn committed_chunk(
        &self,
        after: Option<&Key>,
        upto: Option<&Key>,
        rows_max: usize,
        bytes_max: u64,
    ) -> Result<CommittedChunk, Error> {
        let range = KeyRange::between(after, upto);
        let (mut chunk, mut is_full) = (CommittedChunk::default(), false);
        let overlay_frames_max = rows_max.saturating_add(1);
        let end = self.scan(&range, ScanFor::Committed, overlay_frames_max, |item| {
            let value = item.value.unwrap_or_default();
            chunk.bytes += (item.key.as_str().len() + value.as_bytes().len()) as u64;
            let fingerprint = Fingerprint::of(item.key.as_str(), item.upd, &value);
            chunk.rows.push(FingerprintedRow { key: item.key, upd: item.upd, print: fingerprint });
            is_full = chunk.rows.len() >= rows_max || chunk.bytes >= bytes_max;
            if is_full { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
        })?;
        // More rows may follow if the scan covered only part of the range (`Truncated`), or if a limit stopped it.
        chunk.next = match end {
            ScanEnd::Truncated(key) => Some(key),
            ScanEnd::Complete if is_full => chunk.rows.last().map(|row| row.key.clone()),
            ScanEnd::Complete => None,
        };
        Ok(chunk)
    }

    /// The keys and versions of up to `limit` tombstones above the GC floor, with keys after `after` and up to `upto`. Blocking.
    pub fn tombstones_in_range(
        &self,
        after: Option<&Key>,
        upto: Option<&Key>,
        limit: usize,
    ) -> Result<Vec<(Key, Ballot)>, Error> {
        // Open the file, because that loads the GC floor.
        self.file()?;
        let floor = self.gc_floor();
        let mut tombstones = Vec::new();
        let mut after = after.cloned();
        while tombstones.len() < limit {
            // This scan yields pairs of key and version, which do not show whether a row is a tombstone. So each row is then looked up.
            let (range, mut key_versions) = (KeyRange::between(after.as_ref(), upto), Vec::new());
            self.scan(&range, ScanFor::Pairs(&Buckets::all()), usize::MAX, |item| {
                if item.upd > floor {
                    key_versions.push((item.key, item.upd));
                }
                if key_versions.len() < limit { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
            })?;
            // A scan that stopped short of the limit has reached the end of the range.
            let is_range_done = key_versions.len() < limit;
            after = key_versions.last().map(|(key, _)| key.clone());
            for (key, upd) in key_versions {
                if tombstones.len() < limit && self.stored(&key)?.is_some_and(|row| row.op == Op::Del) {
                    tombstones.push((key, upd));
                }
            }
            if is_range_done {
                break;
            }
        }
        Ok(tombstones)
    }

    /// Repairs one row. Returns false and changes nothing if the row has changed since it was compared. The shard's
    /// watchers start over, because they may have seen a value that no client wrote. Blocking.
    pub fn repair_row(&self, repair: &RowRepair) -> Result<bool, Error> {
        let context = self.check_usable()?;
        let overlay = &self.state.overlay;
        // While the writer is held, no frame moves from the overlay to the file.
        let repaired = self.with_writer(|writer| match overlay.get(Visibility::Committed, &repair.key) {
            Some(_) => Ok(false),
            None => {
                let repaired = writer.repair(repair, context.is_on_log.load(Ordering::Acquire));
                overlay.invalidate_cached_rows();
                self.publish_totals(writer);
                repaired
            }
        });
        let repaired = self.check_fatal(repaired?)?;
        if repaired {
            context.feed.reset_watchers(self.id());
        }
        Ok(repaired)
    }

    /// When the shard was last fully scrubbed, in Unix seconds; 0 for never. Blocking.
    pub fn last_scrub_time(&self) -> Result<i64, Error> {
        self.with_writer(|writer| writer.last_scrub_time())?
    }

    /// Records the time of the last scrub in the file. Blocking.
    pub fn set_last_scrub_time(&self, at: i64) -> Result<(), Error> {
        self.with_writer(|writer| writer.set_last_scrub_time(at))??;
        self.context().summaries.invalidate_figures(self.id());
        Ok(())
    }

    /// The size of the shard's file and its write-ahead log, in bytes.
    #[must_use]
    pub fn bytes_on_disk(&self) -> u64 {
        files::bytes_on_disk(&*self.config().disk, self.path())
    }

    /// Takes the digest and a snapshot of the rows at the same moment, and computes the digest anew from the snapshot. The difference
    /// between the two is then applied to the current digest, so writes can go on meanwhile. Returns the buckets that differed.
    fn correct_digest(&self, log_growth_max: Option<u64>) -> Result<Buckets, Error> {
        let _one_scan_at_a_time = self.file()?.full_scan_lock.lock();
        let reader = self.file()?.scanner()?.with_log_growth_max(log_growth_max)?;
        let to_error = || Error::sqlite("verifying the digest of", self.path());
        let wrong_buckets = reader.run(|conn| {
            let snapshot = conn.unchecked_transaction().map_err(to_error())?;
            let mut writer = self.file()?.writer()?;
            let Some(expected) = writer.digest().known().cloned() else { return Ok(Buckets::default()) };
            // SQLite takes the snapshot at a transaction's first read, whatever that reads. The writer is still held, so the snapshot
            // shows the same moment as `expected`.
            schema::meta(&snapshot, "batch").map_err(to_error())?;
            drop(writer);
            let found = queries::digest(&snapshot, expected.floor()).map_err(to_error())?;
            let wrong_buckets = expected.differing(&found);
            if !wrong_buckets.is_empty() {
                let mut writer = self.file()?.writer()?;
                // The cached rows may not match the file either.
                self.state.overlay.invalidate_cached_rows();
                writer.correct_digest(&expected, &found);
            }
            Ok(wrong_buckets)
        });
        self.check_fatal(wrong_buckets)
    }
}

//! The shard's part in comparing rows with a peer.
//!
//! - Keys are hashed into 1,024 *buckets*.
//! - A *digest* holds, for each bucket, a checksum of its keys and their versions.
//! - A *pair* is a key and its version. Two nodes compare digests first, and then exchange the pairs of the buckets that differ.
//!
//! The digest is kept up to date with the rows:
//!
//! ```text
//!   apply: the digest in memory changes with the rows; the same transaction saves it if it is small or the file large, else deletes it
//!   sync, close: the digest goes into the file
//!   open: the digest is read from the file; if there is none (after a crash) it is built from the rows on first use
//! ```
//!
//! The digest that a peer gets includes the frames that are still in memory. So nodes on which reads see the same rows agree, however far
//! their files are behind. A program that changes a file's rows directly makes its digest wrong, which `scrub.rs` detects and corrects.

use std::hash::{BuildHasher as _, RandomState};
use std::ops::ControlFlow;

use super::Shard;
use super::recent_changes::{CommitPosition, SummaryBase};
use crate::store::digest::{BUCKETS, Buckets, Digest, bucket_of};
use crate::store::memory::overlay::Visibility;
use crate::store::memory::summaries::DigestState;
pub use crate::store::sqlite::queries::Table;
use crate::store::sqlite::queries::{self, KeyRange, ScanEnd, ScanFor};
use crate::store::sqlite::schema;
use crate::store::{Error, Rejection};
use crate::telemetry;
use crate::types::{Ballot, Key};

/// From this many buckets on, all rows are read in file order. Reading versions in key order means a jump to another
/// page for each key, which costs as much as forty sequential rows.
const MANY_BUCKETS: usize = BUCKETS / 32;
/// The most pairs that one scan of a shard returns. Each scan has its own snapshot.
pub const PAIRS_PER_SCAN_MAX: usize = 32_768;
/// What one row takes in [`Versions`].
pub(crate) const VERSION_BYTES: usize = 16;
/// The mask for the lowest bits of a hash in `Versions`, which hold the key's bucket.
const BUCKET_BITS: u64 = BUCKETS as u64 - 1;

/// The `limit` with which [`Shard::next_pairs`] reads about [`PAIRS_PER_SCAN_MAX`] rows. With few buckets it counts only the matching ones.
pub(crate) fn pairs_per_scan(buckets: &Buckets) -> usize {
    if buckets.len() < MANY_BUCKETS { PAIRS_PER_SCAN_MAX * buckets.len().max(1) / BUCKETS } else { PAIRS_PER_SCAN_MAX }
}

/// How many times building a digest is tried if writes fail meanwhile.
const BUILDS_MAX: usize = 3;

/// A cursor for listing a shard's pairs.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub enum ScanPosition {
    /// Not begun.
    #[default]
    Start,
    /// In key order, up to this key.
    Key(Option<Key>),
    /// In the file order of this table, from this row on.
    Row(Table, i64),
    /// Finished.
    End,
}

/// A table of this node's versions of many keys, in which it looks up a peer's pairs without a query for each.
///
/// It keeps only a hash of each key, so a row takes 16 bytes. The hash is seeded anew each time, so a difference that a collision hides
/// in one comparison is found in the next.
#[derive(Debug, Default)]
pub struct Versions {
    hasher: RandomState,
    /// The buckets whose rows are all here.
    pub buckets: Buckets,
    /// Sorted by hash, whose lowest bits are the bucket, then by version.
    rows: Vec<(u64, Ballot)>,
}

impl Versions {
    /// An empty table for these buckets.
    #[must_use]
    pub fn out_of(buckets: Buckets) -> Self {
        Self { buckets, ..Self::default() }
    }

    /// Adds rows. While there are more than `rows_max`, it drops half of the buckets with their rows. Sort the table after the last call.
    pub fn add(&mut self, pairs: &[(Key, Ballot)], rows_max: usize) {
        let rows = pairs.iter().map(|(key, upd)| (self.hash(key), *upd));
        let rows: Vec<_> = rows.filter(|(hash, _)| self.buckets.contains(bucket_of_hash(*hash))).collect();
        self.rows.extend(rows);
        while self.rows.len() > rows_max {
            let half = self.buckets.len() / 2;
            self.buckets = self.buckets.iter().take(half).collect();
            let buckets = &self.buckets;
            self.rows.retain(|(hash, _)| buckets.contains(bucket_of_hash(*hash)));
        }
    }

    /// Call this once all rows are added.
    pub fn sort(&mut self) {
        self.rows.sort_unstable();
    }

    fn hash(&self, key: &Key) -> u64 {
        (self.hasher.hash_one(key.as_str()) & !BUCKET_BITS) | u64::from(bucket_of(key.as_str()))
    }

    /// The version of `key`. The inner `None` means that there is no row, the outer `None` that the key's bucket was
    /// dropped.
    #[must_use]
    pub fn of(&self, key: &Key) -> Option<Option<Ballot>> {
        let hash = self.hash(key);
        self.buckets.contains(bucket_of_hash(hash)).then(|| {
            // The last row with this hash has the highest version.
            let after = self.rows.partition_point(|(other, _)| *other <= hash);
            self.rows.get(..after)?.last().filter(|(other, _)| *other == hash).map(|(_, upd)| *upd)
        })
    }
}

fn bucket_of_hash(hash: u64) -> u16 {
    u16::try_from(hash & BUCKET_BITS).unwrap_or_default()
}

impl Shard {
    /// Returns about `limit` pairs of these buckets, tombstones included, and advances `position`. Frames in memory come
    /// first. Rows written after the first call may be missing, and a key may appear twice, once with an older version.
    /// Blocking.
    pub fn next_pairs(
        &self,
        buckets: &Buckets,
        position: &mut ScanPosition,
        limit: usize,
    ) -> Result<Vec<(Key, Ballot)>, Error> {
        match position {
            // Many buckets: return the pairs in memory now, then read the table of values and that of tombstones in file order.
            ScanPosition::Start if buckets.len() >= MANY_BUCKETS && self.has_rowids()? => {
                *position = ScanPosition::Row(Table::Live, i64::MIN);
                let in_memory = self.rows_with_frames(Visibility::Committed, |key| buckets.contains_key(key))?;
                Ok(in_memory.into_iter().map(|(key, row)| (key, row.upd)).collect())
            }
            // Few buckets: read in key order, which merges memory and file.
            ScanPosition::Start => {
                *position = ScanPosition::Key(None);
                self.next_pairs(buckets, position, limit)
            }
            ScanPosition::Key(after) => {
                let pairs = self.key_versions(buckets, after.as_ref(), limit)?;
                *position = match pairs.last() {
                    Some((key, _)) if pairs.len() == limit => ScanPosition::Key(Some(key.clone())),
                    _ => ScanPosition::End,
                };
                Ok(pairs)
            }
            ScanPosition::Row(table, from) => {
                // Only one such scan runs at a time, so that the file's other connections stay free for reads.
                let _one_scan_at_a_time = self.file()?.full_scan_lock.lock();
                let table = *table;
                let (pairs, next) =
                    self.query("listing", |conn| queries::pairs_by_rowid(conn, table, *from, buckets, limit))?;
                *position = match (next, table) {
                    (Some(row), _) => ScanPosition::Row(table, row),
                    (None, Table::Live) => ScanPosition::Row(Table::Dead, i64::MIN),
                    (None, Table::Dead) => ScanPosition::End,
                };
                Ok(pairs)
            }
            ScanPosition::End => Ok(Vec::new()),
        }
    }

    /// Loads the versions of all rows of these buckets, or of as many buckets as fit into `rows_max`. Loads none if there
    /// are so few buckets that single lookups are cheaper. Blocking.
    pub fn versions(&self, buckets: &Buckets, rows_max: usize) -> Result<Versions, Error> {
        let mut versions = Versions::default();
        if buckets.len() < MANY_BUCKETS {
            return Ok(versions);
        }
        versions.buckets = buckets.clone();
        let mut position = ScanPosition::Start;
        while position != ScanPosition::End && !versions.buckets.is_empty() {
            versions.add(&self.next_pairs(buckets, &mut position, PAIRS_PER_SCAN_MAX)?, rows_max);
        }
        versions.sort();
        Ok(versions)
    }

    /// About how many rows [`Shard::versions`] would load without a bound. A file that is not counted yet counts as empty.
    pub(crate) fn estimate_versions(&self, buckets: &Buckets) -> u64 {
        let in_file = self.context().summaries.counts(self.id()).map_or(0, |counts| counts.rows());
        let rows = in_file + self.state.overlay.entry_counts().0;
        if buckets.len() < MANY_BUCKETS { 0 } else { rows * buckets.len() as u64 / BUCKETS as u64 }
    }

    /// Up to `limit` keys of these buckets after `after` with their versions, deletions included, in key order.
    /// Blocking: it looks at every key.
    pub fn key_versions(
        &self,
        buckets: &Buckets,
        after: Option<&Key>,
        limit: usize,
    ) -> Result<Vec<(Key, Ballot)>, Error> {
        let _one_scan_at_a_time = self.file()?.full_scan_lock.lock();
        let mut pairs: Vec<(Key, Ballot)> = Vec::new();
        let mut range = KeyRange::new("", after);
        while pairs.len() < limit {
            let wanted = limit - pairs.len();
            let end = self.scan(&range, ScanFor::Pairs(buckets), wanted.saturating_add(1), |item| {
                pairs.push((item.key, item.upd));
                if pairs.len() < limit { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
            })?;
            match end {
                ScanEnd::Complete => break,
                ScanEnd::Truncated(key) => range = KeyRange::new("", Some(&key)),
            }
        }
        Ok(pairs)
    }

    /// The keys whose ballot is above their version, each with that ballot: up to `limit`, after `after`, in key order. That happens when
    /// a later round chooses the same value again. The digest covers only versions, so a peer that needs ballots asks for this list.
    ///
    /// The first call, without `after`, waits until all earlier commits are in the file. Blocking.
    pub fn keys_with_raised_ballot(&self, after: Option<&Key>, limit: usize) -> Result<Vec<(Key, Ballot)>, Error> {
        if after.is_none() {
            self.flush()?;
        }
        self.query("listing", |conn| queries::keys_with_raised_ballot(conn, after, limit))
    }

    /// The digest of all rows as reads see them at this moment. Blocking: after a crash it is built from the rows first.
    pub fn digest(&self) -> Result<Digest, Error> {
        Ok(self.digest_and_position()?.0)
    }

    /// Taking a digest reads the file's row of each key in the overlay, and keeps the applier waiting meanwhile. So callers take turns, and
    /// each goes on from the last one's digest if the change log still tells what has happened since.
    pub(super) fn digest_and_position(&self) -> Result<(Digest, CommitPosition), Error> {
        self.check_usable()?;
        let mut last = self.file()?.last_digest.lock();
        let (digest, position) = match last.take().and_then(|last| self.advance_digest(last)) {
            Some(advanced) => advanced,
            None => self.take_digest()?,
        };
        *last = Some((digest.clone(), position));
        Ok((digest, position))
    }

    /// Takes the digest from the file and the overlay.
    pub(super) fn take_digest(&self) -> Result<(Digest, CommitPosition), Error> {
        for _ in 0..BUILDS_MAX {
            if let Some(digest) = self.maintained_digest()? {
                return Ok(digest);
            }
            self.build_digest()?;
            self.publish_summary();
        }
        Err(Rejection::Busy(format!("{}: writes fail while it is being compared", self.path().display())).into())
    }

    /// Another program may have created the tables without rowids. Their rows are then stored in key order.
    pub(super) fn has_rowids(&self) -> Result<bool, Error> {
        self.query("looking at", queries::has_rowids)
    }

    /// The maintained digest, including the overlay. `None` if it has to be built first.
    fn maintained_digest(&self) -> Result<Option<(Digest, CommitPosition)>, Error> {
        let writer = self.file()?.writer()?;
        // While the writer is locked, no frame moves from the overlay to the file, so the two are consistent. The digest needs the file's
        // row for each key in the overlay, and the cache lookup saves reading it.
        let (generation, mut recent) = (self.state.overlay.cache_generation(), self.state.recent.lock());
        let (overlay_copy, position) = (self.state.overlay.copy_all_committed(), recent.begin_digest(generation));
        drop(recent);
        let digest = writer.digest_with_overlay(&overlay_copy, self.state.overlay.cache_lookup_for_other_writer());
        if let Ok(Some(digest)) = &digest {
            self.state.recent.lock().base = Some(SummaryBase { position, generation, summary: Some(digest.summary()) });
        }
        drop(writer);
        Ok(self.check_fatal(digest)?.map(|digest| (digest, position)))
    }

    /// Builds the digest from the rows, one builder at a time. The writer is locked only while a snapshot is taken. It then tracks its
    /// changes in an empty digest, to which the snapshot's digest is added at the end.
    fn build_digest(&self) -> Result<(), Error> {
        let _one_scan_at_a_time = self.file()?.full_scan_lock.lock();
        let reader = self.file()?.scanner()?;
        let failed = || Error::sqlite("comparing the rows of", self.path());
        let built = reader.run(|conn| {
            let snapshot = conn.unchecked_transaction().map_err(failed())?;
            let mut writer = self.file()?.writer()?;
            let tracked = writer.digest();
            if tracked.known().is_some() {
                return Ok(());
            }
            // SQLite takes the snapshot at the first read, so read anything. Changes are tracked from then on.
            schema::meta(&snapshot, "batch").map_err(failed())?;
            let gc_floor = self.gc_floor();
            *tracked = DigestState::Building(Digest::new(gc_floor));
            drop(writer);
            tracing::info!(shard = %self.id(), "its digest is built from its rows");
            metrics::counter!(telemetry::DIGESTS_BUILT).increment(1);
            let built = queries::digest(&snapshot, gc_floor).map_err(failed())?;
            self.file()?.writer()?.digest().complete(built);
            Ok(())
        });
        self.check_fatal(built)
    }
}

//! A shard's digest beside its file, and what two nodes tell each other of it.
//!
//! ```text
//!   apply: the digest in memory changes with the rows; one in the file is taken out in the same transaction
//!   sync, close: the digest goes into the file
//!   open: taken from there; where there is none (a crash came before the end) built from the rows when first asked for
//! ```
//!
//! It is built while the shard goes on: from a snapshot, with what is applied meanwhile added to it in the end. What is
//! shown to a peer includes the frames in memory that the file has not got yet, so that nodes on which reads see the same
//! rows agree, however far their files are behind.
//!
//! A program that changes rows of a file behind our back makes its digest wrong, as nothing tells of it: `scrub.rs` finds
//! that out, and corrects it.

use std::hash::{BuildHasher as _, RandomState};
use std::ops::ControlFlow;

use super::Shard;
use crate::store::digest::{BUCKETS, Buckets, Digest, bucket_of};
use crate::store::memory::overlay::Eyes;
use crate::store::memory::summaries::Tracked;
pub use crate::store::sqlite::queries::Table;
use crate::store::sqlite::queries::{self, End, KeyRange, ScanFor};
use crate::store::sqlite::schema;
use crate::store::{Error, Rejection};
use crate::telemetry;
use crate::types::{Ballot, Key};

/// From so many buckets on, all rows are read as they lie in the file: to read the versions of a few keys in key order
/// means to jump to another page for each, which costs as much as forty rows read on the way.
const MANY_BUCKETS: usize = BUCKETS / 32;
/// Pairs found by one scan of a shard: each has a snapshot of its own.
pub const PAIRS_PER_SCAN_MAX: usize = 32_768;
const BUCKET_BITS: u64 = BUCKETS as u64 - 1;

/// How often a digest is begun anew because a write failed meanwhile.
const BUILDS_MAX: usize = 3;

/// How far a shard's pairs have been listed.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub enum Place {
    /// Not begun.
    #[default]
    Start,
    /// In key order, up to this key.
    Key(Option<Key>),
    /// As the rows of this table lie in the file, from this one on.
    Row(Table, i64),
    /// All of them.
    End,
}

/// The versions of many keys in 16 bytes each. Of a key only a hash is kept, which is another each time, so that what two
/// keys with the same one hide in one comparison is found in the next.
#[derive(Debug, Default)]
pub struct Versions {
    hasher: RandomState,
    /// The buckets whose rows are all here.
    pub buckets: Buckets,
    /// By hash, whose last bits are the bucket, then by version.
    rows: Vec<(u64, Ballot)>,
}

impl Versions {
    /// Of no rows yet, out of these buckets.
    #[must_use]
    pub fn out_of(buckets: Buckets) -> Self {
        Self { buckets, ..Self::default() }
    }

    /// Adds some rows, and leaves out whole buckets where that makes too many. Once all are added they are to be sorted.
    pub fn add(&mut self, pairs: &[(Key, Ballot)], rows_max: usize) {
        let rows = pairs.iter().map(|(key, upd)| (self.hash(key), *upd));
        let rows: Vec<_> = rows.filter(|(hash, _)| self.buckets.contains(bucket_in(*hash))).collect();
        self.rows.extend(rows);
        while self.rows.len() > rows_max {
            let half = self.buckets.len() / 2;
            self.buckets = self.buckets.iter().take(half).collect();
            let buckets = &self.buckets;
            self.rows.retain(|(hash, _)| buckets.contains(bucket_in(*hash)));
        }
    }

    /// All rows are here.
    pub fn sort(&mut self) {
        self.rows.sort_unstable();
    }

    fn hash(&self, key: &Key) -> u64 {
        (self.hasher.hash_one(key.as_str()) & !BUCKET_BITS) | u64::from(bucket_of(key.as_str()))
    }

    /// The version of `key`, `None` within where there is none; `None` outside where its bucket was left out.
    #[must_use]
    pub fn of(&self, key: &Key) -> Option<Option<Ballot>> {
        let hash = self.hash(key);
        self.buckets.contains(bucket_in(hash)).then(|| {
            let after = self.rows.partition_point(|(other, _)| *other <= hash);
            self.rows.get(..after)?.last().filter(|(other, _)| *other == hash).map(|(_, upd)| *upd)
        })
    }
}

fn bucket_in(hash: u64) -> u16 {
    u16::try_from(hash & BUCKET_BITS).unwrap_or_default()
}

impl Shard {
    /// The pairs of these buckets, deletions included, from `place` on, which moves: about `limit` at a time, and first of
    /// all what waits in memory. What is written after the first call may be missing; a key may come twice, once in an
    /// older version. Blocking.
    pub fn next_pairs(&self, buckets: &Buckets, place: &mut Place, limit: usize) -> Result<Vec<(Key, Ballot)>, Error> {
        match place {
            Place::Start if buckets.len() >= MANY_BUCKETS && self.has_rowids()? => {
                *place = Place::Row(Table::Live, i64::MIN);
                let excerpt = KeyRange::new("", None).of(Eyes::Protocol, &self.state.overlay, usize::MAX, || ());
                let pairs = excerpt.frames.into_iter().map(|(key, pending)| (key, pending.upd));
                Ok(pairs.filter(|(key, _)| buckets.hold(key)).collect())
            }
            Place::Start => {
                *place = Place::Key(None);
                self.next_pairs(buckets, place, limit)
            }
            Place::Key(after) => {
                let pairs = self.pairs(buckets, after.as_ref(), limit)?;
                *place = match pairs.last() {
                    Some((key, _)) if pairs.len() == limit => Place::Key(Some(key.clone())),
                    _ => Place::End,
                };
                Ok(pairs)
            }
            Place::Row(table, from) => {
                let _one = self.file()?.comparing.lock();
                let table = *table;
                let (pairs, next) = self.query("listing", |conn| queries::lying(conn, table, *from, buckets, limit))?;
                *place = match (next, table) {
                    (Some(row), _) => Place::Row(table, row),
                    (None, Table::Live) => Place::Row(Table::Dead, i64::MIN),
                    (None, Table::Dead) => Place::End,
                };
                Ok(pairs)
            }
            Place::End => Ok(Vec::new()),
        }
    }

    /// The versions of all rows of these buckets, of as many buckets as have no more than `rows_max`; of none where there
    /// are so few that keys are better looked up one by one. Blocking.
    pub fn versions(&self, buckets: &Buckets, rows_max: usize) -> Result<Versions, Error> {
        let mut versions = Versions::default();
        if buckets.len() < MANY_BUCKETS {
            return Ok(versions);
        }
        versions.buckets = buckets.clone();
        let mut place = Place::Start;
        while place != Place::End && !versions.buckets.is_empty() {
            versions.add(&self.next_pairs(buckets, &mut place, PAIRS_PER_SCAN_MAX)?, rows_max);
        }
        versions.sort();
        Ok(versions)
    }

    /// Up to `limit` keys of these buckets after `after` with their versions, deletions included, in key order.
    /// Blocking: it looks at every key.
    pub fn pairs(&self, buckets: &Buckets, after: Option<&Key>, limit: usize) -> Result<Vec<(Key, Ballot)>, Error> {
        let _one = self.file()?.comparing.lock();
        let mut pairs: Vec<(Key, Ballot)> = Vec::new();
        let mut range = KeyRange::new("", after);
        while pairs.len() < limit {
            let wanted = limit - pairs.len();
            let end = self.scan(&range, ScanFor::Pairs(buckets), wanted.saturating_add(1), |item| {
                pairs.push((item.key, item.upd));
                if pairs.len() < limit { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
            })?;
            match end {
                End::Whole => break,
                End::Excerpt(key) => range = KeyRange::new("", Some(&key)),
            }
        }
        Ok(pairs)
    }

    /// Up to `limit` keys after `after`, in key order, whose record was voted for again since its version was first written,
    /// with the ballot of the latest of those votes: what the digest does not show. The first call, without `after`, waits
    /// for all that was committed before it. Blocking.
    pub fn raised(&self, after: Option<&Key>, limit: usize) -> Result<Vec<(Key, Ballot)>, Error> {
        if after.is_none() {
            self.flush()?;
        }
        self.query("listing", |conn| queries::raised(conn, after, limit))
    }

    /// The digest of all rows as reads see them at this moment. Blocking: after a crash it is built from the rows first.
    pub fn digest(&self) -> Result<Digest, Error> {
        self.check()?;
        for _ in 0..BUILDS_MAX {
            if let Some(digest) = self.kept_digest()? {
                return Ok(digest);
            }
            self.build_digest()?;
            self.note_summary();
        }
        Err(Rejection::Busy(format!("{}: writes fail while it is being compared", self.path().display())).into())
    }

    /// Another program may have made the tables without: they lie in key order.
    pub(super) fn has_rowids(&self) -> Result<bool, Error> {
        self.query("looking at", queries::has_rowids)
    }

    /// None where it has to be built.
    fn kept_digest(&self) -> Result<Option<Digest>, Error> {
        let writer = self.file()?.writer()?;
        // While this lock is held no frame gets from memory into the file, so the two belong together.
        let excerpt = KeyRange::new("", None).of(Eyes::Protocol, &self.state.overlay, usize::MAX, || ());
        let digest = writer.digest_above(&excerpt, self.state.overlay.in_file_under_writer());
        drop(writer);
        self.noticed(digest)
    }

    /// Builds it from the rows, one builder at a time.
    fn build_digest(&self) -> Result<(), Error> {
        let _one = self.file()?.comparing.lock();
        let reader = self.file()?.scanner()?;
        let failed = || Error::sqlite("comparing the rows of", self.path());
        let built = reader.run(|conn| {
            let snapshot = conn.unchecked_transaction().map_err(failed())?;
            let mut writer = self.file()?.writer()?;
            let digest = writer.digest();
            if digest.known().is_some() {
                return Ok(());
            }
            // The first read is the snapshot's moment; from then on changes are counted.
            schema::meta(&snapshot, "batch").map_err(failed())?;
            let gc_floor = self.gc_floor();
            *digest = Tracked::Building(Digest::new(gc_floor));
            drop(writer);
            tracing::info!(shard = %self.id(), "its digest is built from its rows");
            metrics::counter!(telemetry::DIGESTS_BUILT).increment(1);
            let built = queries::digest(&snapshot, gc_floor).map_err(failed())?;
            self.file()?.writer()?.digest().complete(built);
            Ok(())
        });
        self.noticed(built)
    }
}

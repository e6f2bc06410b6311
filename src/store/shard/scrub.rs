//! The store's part of a scrub: reads a whole shard to find changes that another program or the disk has made to its file.
//!
//! ```text
//!   damage ───────► what SQLite finds wrong with pages and indexes
//!   verify_digest ► checks the stored digest against the rows, and corrects it if it is wrong
//!   agreed ───────► the committed rows in chunks, each with a fingerprint of its value, for others to compare theirs with
//!   mend ─────────► repairs one row to what a majority of the other replicas holds
//! ```
//!
//! **A repair is not a write.** A version stands for one value for ever, and the caller names what a majority of the replicas
//! has committed. So a repair only restores what this node must have had. It is made only if the file still holds the
//! compared row, the GC floor is the same, and no frame of the key waits in memory. It never lowers a version. Concurrent and
//! later commits supersede the row by their ballots, as usual.
//!
//! The diagram shows the main methods. A scrub also lists tombstones with `deleted`, and records its time with `set_scrubbed`. The *digest*
//! is a checksum of keys and versions for each bucket of keys. It does not cover values, which is why replicas also compare fingerprints.

use std::ops::ControlFlow;

use super::Shard;
use crate::store::Error;
use crate::store::digest::{Buckets, Fingerprint};
use crate::store::directory::files;
use crate::store::memory::overlay::Visibility;
use crate::store::sqlite::queries::{self, KeyRange, ScanEnd, ScanFor};
use crate::store::sqlite::schema;
use crate::store::sqlite::writer::RowRepair;
use crate::store::update::Op;
use crate::types::{Ballot, Key};

/// One live row with its fingerprint, as replicas exchange it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Printed {
    /// Its key.
    pub key: Key,
    /// Its version.
    pub upd: Ballot,
    /// The fingerprint of key, version and value.
    pub print: Fingerprint,
}

/// One chunk of committed live rows, in key order. Local writes that the replicas have not agreed on are left out.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Agreed {
    /// The rows.
    pub rows: Vec<Printed>,
    /// Bytes of their keys and values.
    pub bytes: u64,
    /// The last key that was read, if the range continues after it.
    pub next: Option<Key>,
}

impl Agreed {
    /// The sum of the rows' fingerprints.
    #[must_use]
    pub fn sum(&self) -> Fingerprint {
        self.rows.iter().fold(Fingerprint::default(), |sum, row| sum.plus(row.print))
    }
}

impl Shard {
    /// The first thing that SQLite finds wrong with the file, if anything. Blocking: it reads all of it, indexes too.
    pub fn damage(&self) -> Result<Option<String>, Error> {
        self.check_usable()?;
        let reader = self.file()?.scanner()?;
        // Report the damage without poisoning the shard, so that readable rows stay readable.
        reader.run(|conn| match queries::integrity_check(conn) {
            Err(error) if error.sqlite_error_code() == Some(rusqlite::ErrorCode::DatabaseCorrupt) => {
                Ok(Some(error.to_string()))
            }
            found => found.map_err(Error::sqlite("checking", self.path())),
        })
    }

    /// Checks the digest against the file's rows and corrects it. Returns the buckets that were wrong. Blocking: it reads
    /// all versions from one snapshot.
    pub fn verify_digest(&self) -> Result<Buckets, Error> {
        self.check_usable()?;
        // Builds the digest if there is none yet.
        self.digest()?;
        let wrong = self.correct_digest()?;
        self.publish_summary();
        Ok(wrong)
    }

    /// The committed live rows after `after` and up to `upto`, roughly within the limits on rows and bytes. Blocking.
    pub fn agreed(
        &self,
        after: Option<&Key>,
        upto: Option<&Key>,
        rows_max: usize,
        bytes_max: u64,
    ) -> Result<Agreed, Error> {
        let range = KeyRange::between(after, upto);
        let (mut agreed, mut is_full) = (Agreed::default(), false);
        let end = self.scan(&range, ScanFor::Committed, rows_max.saturating_add(1), |item| {
            let value = item.value.unwrap_or_default();
            agreed.bytes += u64::try_from(item.key.as_str().len() + value.as_bytes().len()).unwrap_or(u64::MAX / 2);
            let print = Fingerprint::of(item.key.as_str(), item.upd, &value);
            agreed.rows.push(Printed { key: item.key, upd: item.upd, print });
            is_full = agreed.rows.len() >= rows_max || agreed.bytes >= bytes_max;
            if is_full { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
        })?;
        // More rows may follow if the scan covered only part of the range (`Truncated`), or if a limit stopped it.
        agreed.next = match end {
            ScanEnd::Truncated(key) => Some(key),
            ScanEnd::Complete if is_full => agreed.rows.last().map(|row| row.key.clone()),
            ScanEnd::Complete => None,
        };
        Ok(agreed)
    }

    /// The deletions above the GC floor after `after`, and up to `upto`, with their versions, `limit` at most. Blocking.
    pub fn deleted(&self, after: Option<&Key>, upto: Option<&Key>, limit: usize) -> Result<Vec<(Key, Ballot)>, Error> {
        // The floor is read as the file is opened.
        self.file()?;
        let (mut deleted, mut after, floor) = (Vec::new(), after.cloned(), self.gc_floor());
        while deleted.len() < limit {
            // This scan yields pairs of key and version, which do not show whether a row is a tombstone. So each row is then looked up.
            let (range, mut pairs) = (KeyRange::between(after.as_ref(), upto), Vec::new());
            self.scan(&range, ScanFor::Pairs(&Buckets::all()), usize::MAX, |item| {
                if item.upd > floor {
                    pairs.push((item.key, item.upd));
                }
                if pairs.len() < limit { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
            })?;
            after = pairs.get(limit - 1).map(|(key, _)| key.clone());
            for (key, upd) in pairs {
                if deleted.len() < limit && self.stored(&key)?.is_some_and(|row| row.op == Op::Del) {
                    deleted.push((key, upd));
                }
            }
            if after.is_none() {
                break;
            }
        }
        Ok(deleted)
    }

    /// Repairs one row. Returns false and changes nothing if the row has changed since it was compared. The shard's
    /// watchers start over, because they may have seen a value that no client wrote. Blocking.
    pub fn mend(&self, mend: &RowRepair) -> Result<bool, Error> {
        let context = self.check_usable()?;
        let overlay = &self.state.overlay;
        // While the writer is held, no frame moves from the overlay to the file.
        let repaired = self.with_writer(|writer| match overlay.get(Visibility::Protocol, &mend.key) {
            Some(_) => Ok(false),
            None => {
                let repaired = writer.repair(mend);
                overlay.file_changed();
                context.summaries.set(self.id(), writer.summary());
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
    pub fn scrubbed(&self) -> Result<i64, Error> {
        self.with_writer(|writer| writer.scrubbed())?
    }

    /// Records the time of the last scrub in the file. Blocking.
    pub fn set_scrubbed(&self, at: i64) -> Result<(), Error> {
        self.with_writer(|writer| writer.set_scrubbed(at))??;
        self.context().summaries.forget_figures(self.id());
        Ok(())
    }

    /// What its file and log take up on the disk, in bytes.
    #[must_use]
    pub fn bytes_on_disk(&self) -> u64 {
        files::bytes_on_disk(&*self.config().disk, self.path())
    }

    /// Takes the digest and a snapshot of the rows at the same moment, and computes the digest anew from the snapshot. The difference
    /// between the two is then applied to the current digest, so writes can go on meanwhile. Returns the buckets that differed.
    fn correct_digest(&self) -> Result<Buckets, Error> {
        let _one_scan_at_a_time = self.file()?.comparing.lock();
        let reader = self.file()?.scanner()?;
        let failed = || Error::sqlite("verifying the digest of", self.path());
        let wrong = reader.run(|conn| {
            let snapshot = conn.unchecked_transaction().map_err(failed())?;
            let mut writer = self.file()?.writer()?;
            let Some(expected) = writer.digest().known().cloned() else { return Ok(Buckets::default()) };
            // The first read fixes the snapshot. Nothing is written until the writer is released.
            schema::meta(&snapshot, "batch").map_err(failed())?;
            drop(writer);
            let found = queries::digest(&snapshot, expected.floor()).map_err(failed())?;
            let wrong = expected.differing(&found);
            if !wrong.is_empty() {
                // The cached rows may not match the file either.
                self.state.overlay.file_changed();
                self.file()?.writer()?.correct_digest(&expected, &found);
            }
            Ok(wrong)
        });
        self.check_fatal(wrong)
    }
}

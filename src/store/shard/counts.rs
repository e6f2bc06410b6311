//! A shard's numbers of keys and bytes. They come from the counts in its file, so only the frames in memory and the expired values are
//! read. A file that an older build has written has no counts, and is counted once, while writes go on.

use super::Shard;
use crate::store::counts::{Counts, KeyCounts, VisibleCounts};
use crate::store::memory::overlay::Visibility;
use crate::store::sqlite::queries::{self, KeyRange};
use crate::store::sqlite::schema;
use crate::store::{Error, ShardStats};

impl Shard {
    /// The shard's statistics. Blocking.
    pub fn stats(&self) -> Result<ShardStats, Error> {
        let VisibleCounts { current, expired, .. } = self.counts()?;
        let (last_upd, tombstones) = (current.plus(expired).highest_version(), self.counts_in_file()?.tombstones());
        Ok(ShardStats { keys: current.keys(), bytes: self.bytes_on_disk(), last_upd, tombstones })
    }

    /// Blocking.
    pub(crate) fn key_counts(&self) -> Result<KeyCounts, Error> {
        Ok(self.counts()?.key_counts())
    }

    /// The counts of what clients see now. Blocking.
    pub(crate) fn counts(&self) -> Result<VisibleCounts, Error> {
        let context = self.check_usable()?;
        let in_file = self.check_fatal(self.counts_in_file())?;
        // A partial copy is not worth a search of all rows for expired ones.
        if self.lacks_expiry_index() && self.has_unsynced_snapshot() {
            return Ok(VisibleCounts { current: in_file, expired: Counts::default(), time: context.time() });
        }
        self.count_unflushed()?;
        let (all_keys, cached_row) = (KeyRange::new("", None), self.state.overlay.cache_lookup_for_snapshot());
        self.snapshot(Visibility::Client, &all_keys, usize::MAX, &mut || (), |snapshot| snapshot.counts(cached_row))
    }

    /// The counts of the file alone, with its expired values. Blocking. A failed read does not poison the shard.
    pub(in crate::store) fn counts_in_file(&self) -> Result<Counts, Error> {
        let (file, known) = (self.file()?, || self.context().summaries.counts(self.id()));
        if let Some(counts) = known() {
            return Ok(counts);
        }
        let _one_scan_at_a_time = file.full_scan_lock.lock();
        known().map_or_else(|| self.count_rows(None), Ok)
    }

    /// Corrects the counts, in case another program has changed rows. Blocking: it reads all rows.
    pub(super) fn verify_counts(&self, log_growth_max: Option<u64>) -> Result<(), Error> {
        let _one_scan_at_a_time = self.file()?.full_scan_lock.lock();
        self.check_fatal(self.count_rows(log_growth_max)).map(drop)
    }

    /// Counts the rows of a snapshot. The writer adds what it has changed since. The caller holds `full_scan_lock`.
    fn count_rows(&self, log_growth_max: Option<u64>) -> Result<Counts, Error> {
        let (file, to_error) = (self.file()?, || Error::sqlite("counting the rows of", self.path()));
        let (expected, found) = file.scanner()?.with_log_growth_max(log_growth_max)?.run(|conn| {
            let snapshot = conn.unchecked_transaction().map_err(to_error())?;
            let writer = file.writer()?;
            // SQLite takes the snapshot at the first read.
            schema::meta(&snapshot, "batch").map_err(to_error())?;
            let (expected, is_counted) = (writer.counts(), writer.known_counts().is_some());
            drop(writer);
            let found =
                if is_counted { queries::verified_counts(&snapshot, expected) } else { queries::count_all(&snapshot) };
            Ok((expected, found.map_err(to_error())?))
        })?;
        let mut writer = file.writer()?;
        self.check_fatal(writer.correct_counts(expected, found))?;
        self.publish_totals(&writer);
        Ok(writer.counts())
    }
}

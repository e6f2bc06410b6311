//! Notices a shard file that lacks writes which it once had: its write-ahead log (*WAL*) is gone or damaged, or it is an older copy or another file.

use std::io;
use std::sync::Arc;

use rusqlite::Connection;

use super::Shard;
use crate::store::Error;
use crate::store::sqlite::schema::{self, FileMeta};
use crate::store::sqlite::writer::{LeftoverWal, SyncRecorder, Writer};

impl Shard {
    /// `meta` is what the file says as it is opened.
    pub(super) fn check_no_writes_lost(&self, conn: &Connection, meta: &FileMeta) -> Result<(), Error> {
        let lost = |why| {
            // What is left of the WAL may be older than the file's pages, which a rescue needs.
            schema::abandon(conn);
            Err(Error::io("opening", self.path(), io::Error::new(io::ErrorKind::InvalidData, why)))
        };
        let (leftover_wal, last_batch) = (*self.state.leftover_wal.lock(), meta.last_batch_number);
        if let LeftoverWal::Synced(end) | LeftoverWal::Unsynced(end) = leftover_wal
            && last_batch < end.batch
        {
            return lost(format!("batch {} was in its log and is gone; the file ends with {last_batch}", end.batch));
        }
        if self.counts_syncs()
            && let Some(recorded) = self.context().expected_files.sync_count(self.id())
            && !follows(meta.sync_count, recorded)
        {
            let causes = "it is an older copy or another node's, or its -wal file is damaged";
            return lost(format!("it lacks writes that it once had: {causes}"));
        }
        Ok(())
    }

    pub(super) fn new_writer(&self, conn: Connection, meta: FileMeta) -> Writer {
        let recorder = self.counts_syncs().then(|| Box::new(self.clone_without_file()) as Box<dyn SyncRecorder>);
        Writer::new(conn, meta, Arc::clone(&self.config().disk), self.path().to_owned(), recorder)
    }

    fn counts_syncs(&self) -> bool {
        self.context().creates_checksums()
    }

    /// Call it once the WAL of a closed file is synced, and its directories too.
    pub(in crate::store) fn record_sync_of_leftover_wal(&self) {
        let _open_close_lock = self.state.open_close_lock.lock();
        let leftover_wal = *self.state.leftover_wal.lock();
        if let LeftoverWal::Synced(end) = leftover_wal
            && self.counts_syncs()
            && !self.is_open()
        {
            self.record_sync_count(end.sync_count);
        }
    }
}

/// Whether a file that once had the sync count `recorded` can have this one now. That of another file is far off.
fn follows(count: i64, recorded: i64) -> bool {
    recorded == 0 || u32::try_from(count.wrapping_sub(recorded)).is_ok()
}

impl SyncRecorder for Shard {
    fn record_sync_count(&self, count: i64) {
        // An operator may still put a copy of the lost file in the place of this one.
        if !self.is_restoring()
            && let Err(error) = self.context().expected_files.record_sync_count(self.id(), count)
        {
            tracing::debug!(shard = %self.id(), %error, "the file's sync count is not recorded this time");
        }
    }
}

//! Operations on a closed shard file, and on the write-ahead log that it left.
//!
//! ```text
//!   open ──too many open files────► closed, its log beside it ──a while unused──► closed, and all in the one file
//!                                     └── synced with all other files, before the journal drops the frames in it
//! ```
//!
//! Any other program may open such a file at any moment. The last one that closes it checkpoints the log and removes it.
//!
//! A checkpoint on close takes several syncs and removes two files, which is most of the cost of a shard that is used once. So it is
//! put off until no request waits for it. A short log costs next to nothing when the file is opened again.
//!
//! To *checkpoint* is to copy the log's pages into the file. The shard's `state.leftover_wal` records whether a log was left, and whether
//! it is synced. Its `open_close_lock` keeps other threads from opening, closing or discarding the file meanwhile.

use super::Shard;
use crate::disk::Kind;
use crate::store::directory::files;
use crate::store::sqlite::schema;
use crate::store::sqlite::writer::{LeftoverWal, Writer};
use crate::store::{Error, Rejection};

impl Shard {
    /// Does `work` with the writer of a closed file, which is synced and has no log beside it afterwards. The caller holds the
    /// state's `open_close_lock`.
    pub(in crate::store) fn with_temporary_writer<T>(
        &self,
        work: impl FnOnce(&mut Writer) -> Result<T, Error>,
    ) -> Result<T, Error> {
        // Fail if the file was deleted, as SQLite would create an empty one.
        self.context().expected_files.check_exists(self.id(), self.path())?;
        let mut writer = self.temporary_writer()?;
        let done = work(&mut writer)?;
        if *self.state.leftover_wal.lock() != LeftoverWal::None {
            writer.sync()?;
        }
        // Closing the last connection checkpoints the log and removes it.
        drop(writer);
        *self.state.leftover_wal.lock() = LeftoverWal::None;
        Ok(done)
    }

    /// Checkpoints the log of a closed file. The caller holds `open_close_lock`.
    pub(in crate::store) fn checkpoint_leftover_wal(&self) {
        if let Err(error) = self.with_temporary_writer(|_| Ok(())) {
            tracing::debug!(shard = %self.id(), %error, "the log of a closed shard stays beside its file for now");
            // A fatal error marks the shard as failed.
            self.poison_if_fatal(&error);
        }
    }

    /// Syncs a closed file whose log another program has checkpointed. The caller holds `open_close_lock`.
    pub(in crate::store) fn sync_without_wal(&self) -> Result<(), Error> {
        let synced = self.with_temporary_writer(|writer| {
            // The other program may not have synced, so count the file as unsynced.
            writer.mark_unsynced();
            Ok(())
        });
        synced.inspect_err(|error| self.poison_if_fatal(error))
    }

    /// Checkpoints a log that a crash or another program left, so that the closed file is complete by itself.
    pub(in crate::store) fn checkpoint_and_empty_wal(&self) -> Result<(), Error> {
        let path = self.path();
        files::refuse_links(&*self.config().disk, path)?;
        if !matches!(self.config().disk.kind(path), Ok(Some(Kind::File(_)))) {
            let why = "it is not a file that can be removed".to_owned();
            return Err(Error::UnusableFile { path: path.to_owned(), why });
        }
        // Done if there is no log beside the file, or if the checkpoint empties it.
        if files::is_self_contained(&*self.config().disk, path) || self.temporary_writer()?.checkpoint_truncate()? {
            return Ok(());
        }
        let why = format!("{}: another program reads it, so its log cannot be brought in; try again", path.display());
        Err(Rejection::Busy(why).into())
    }

    /// A temporary writing connection, which does not count among the open files.
    fn temporary_writer(&self) -> Result<Writer, Error> {
        let config = self.config();
        let (conn, meta) =
            schema::open_writer(&*config.disk, &config.root_dir, self.path(), self.context().creates_checksums())?;
        self.check_no_writes_lost(&conn, &meta)?;
        Ok(self.new_writer(conn, meta))
    }
}

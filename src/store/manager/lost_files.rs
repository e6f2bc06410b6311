//! Detects shard files that have become unusable, and replaces them with new ones (rule 13 in `docs/protocol.md`).
//!
//! ```text
//!   healthy
//!      │ a fatal error, or `poison_as_damaged`
//!      ▼
//!   poisoned: every use of the shard returns that error
//!      │ `replace_failed_file`
//!      ▼
//!   being replaced: new frames are dropped, and the file is renamed to <namespace>.db.lost once its last user has finished
//!      │
//!      ▼
//!   a new, empty file
//! ```
//!
//! Replication then has to get the rows back from the other replicas. It marks the shard as *restoring* with `begin_restoring`, and ends
//! that with `end_restoring`. In between, local reads of the shard are [`Error::Unsettled`].

use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use super::Store;
use crate::store::directory::files;
use crate::store::shard::Shard;
use crate::store::{Error, Rejection};
use crate::types::ShardId;

impl Store {
    /// Starts keeping a record of which shard files should exist. From now on a deleted or emptied file counts as failed,
    /// even if that happened before this start.
    pub(crate) async fn track_expected_files(self: &Arc<Self>) -> Result<(), Error> {
        let this = Arc::clone(self);
        let read = move || {
            let expected_files = &this.context.expected_files;
            for id in expected_files.read()? {
                if let Err(error) = expected_files.check_exists(&id, &this.shard_path(&id)) {
                    this.shard(&id).poison(&error);
                }
            }
            // Add the files that an earlier version created. Those that cannot be listed now are added when they are
            // opened.
            let listed = this.all_shards().unwrap_or_default();
            listed.iter().filter(|id| this.has_file(id)).for_each(|id| expected_files.add(id));
            Ok(())
        };
        crate::blocking::run(read).await.unwrap_or(Err(Error::Closed))
    }

    /// [`Store::all_shards`], and those whose files are lost, which cannot be opened. Blocking.
    pub(crate) fn all_shards_with_lost(&self) -> Result<Vec<ShardId>, Error> {
        let shards = self.all_shards()?.into_iter().chain(self.context.expected_files.all());
        Ok(shards.collect::<std::collections::BTreeSet<_>>().into_iter().collect())
    }

    /// The shards whose files cannot be used any more, with the first error of each.
    #[must_use]
    pub fn failures(&self) -> Vec<(ShardId, Error)> {
        let failed = |shard: &Shard| Some((shard.id().clone(), shard.check_not_poisoned().err()?));
        self.loaded_shards().iter().filter_map(failed).collect()
    }

    /// Poisons a shard because its file is damaged, so that the file is no longer read or written.
    pub fn poison_as_damaged(&self, id: &ShardId, damage: String) {
        let source = io::Error::new(io::ErrorKind::InvalidData, damage);
        self.shard(id).poison(&Error::io("checking", &self.shard_path(id), source));
    }

    /// Marks the shard as restoring: its local reads are [`Error::Unsettled`], until [`Store::end_restoring`].
    pub fn begin_restoring(&self, id: &ShardId) {
        self.shard(id).set_restoring(true);
    }

    /// Ends the restoring state, because all rows of the lost file are back.
    pub fn end_restoring(&self, id: &ShardId) {
        if let Some(shard) = self.loaded_shard(id) {
            shard.set_restoring(false);
        }
    }

    /// Replaces a shard's file if it is unusable: renames it, so that a new one is started. Returns whether it did. The old file's rows
    /// count as lost from now on: [`Store::sync_all`] waits for none of them, whether or not there is space for a new file.
    /// Blocking.
    ///
    /// Fails as busy if the old file is still in use.
    pub fn replace_failed_file(&self, id: &ShardId) -> Result<bool, Error> {
        self.context.check_open()?;
        let shard = self.shard(id);
        let _open_close_lock = shard.state.open_close_lock.lock();
        if !shard.is_poisoned() && self.is_usable(&shard)? {
            return Ok(false);
        }
        // Drop new frames from now on, and close the file without writing to it. Its last users have to finish before it is renamed.
        shard.state.is_being_replaced.store(true, Ordering::Release);
        shard.abandon_file();
        if shard.has_open_file() || shard.state.overlay.is_being_written() {
            let why = "the file of a shard that failed is still in use; it is set aside soon";
            return Err(Rejection::Busy(why.to_owned()).into());
        }
        self.context.expected_files.remove(id)?;
        files::set_aside(&*self.context.config.disk, &self.context.shard_path(id))?;
        self.forget_old_file(&shard);
        // Clear the failure. The frames that are still in memory go into the new file.
        shard.clear_failure();
        if !shard.state.overlay.is_empty() {
            self.context.apply_queue.push(&shard, || self.context.next_apply_at());
        }
        Ok(true)
    }

    /// Drops all that memory knows of a file that was set aside.
    fn forget_old_file(&self, shard: &Shard) {
        let id = shard.id();
        shard.renew_file_id();
        shard.file_gone();
        self.context.summaries.forget(id);
        self.context.expiries.forget(id);
        // The shard's watchers start over once all rows are restored.
        self.context.feed.reset_watchers(id);
    }

    /// Whether the file is open, can be opened, or is not there. If it cannot be opened, the shard is poisoned. The caller holds the
    /// state's `open_close_lock`.
    fn is_usable(&self, shard: &Shard) -> Result<bool, Error> {
        if shard.is_open() || !self.has_file(shard.id()) {
            return Ok(true);
        }
        let opened = shard.with_temporary_writer(|_writer| Ok(()));
        // A transient error says nothing about the file.
        match opened {
            Err(error) if !self.is_transient(&error) => {
                shard.poison(&error);
                Ok(false)
            }
            opened => opened.map(|()| true),
        }
    }

    /// [`Store::replace_failed_file`] after a check of all the file's SQLite pages, because a file that failed before a restart may well
    /// open again.
    pub(crate) fn replace_file_if_damaged(&self, id: &ShardId) -> Result<bool, Error> {
        self.poison_if_damaged(id);
        self.replace_failed_file(id)
    }

    /// Reads all pages of all clients' shards, and poisons those whose files are damaged. Blocking.
    pub(crate) fn poison_damaged_shards(&self) -> Result<(), Error> {
        self.all_shards()?.iter().filter(|id| !id.is_system()).for_each(|id| self.poison_if_damaged(id));
        Ok(())
    }

    fn poison_if_damaged(&self, id: &ShardId) {
        // An error has either poisoned the shard already, or says nothing about the file.
        let checked = self.shard(id).damage_on_disk();
        if let Ok(Some(damage)) = checked {
            self.poison_as_damaged(id, damage);
        }
    }

    /// The shards that are poisoned or restoring.
    pub(crate) fn shards_missing_rows(&self) -> Vec<ShardId> {
        self.loaded_shards()
            .iter()
            .filter(|shard| is_poisoned_or_restoring(shard))
            .map(|shard| shard.id().clone())
            .collect()
    }

    /// Whether the shard is poisoned or restoring.
    pub(crate) fn is_missing_rows(&self, id: &ShardId) -> bool {
        self.loaded_shard(id).is_some_and(|shard| is_poisoned_or_restoring(&shard))
    }
}

fn is_poisoned_or_restoring(shard: &Shard) -> bool {
    shard.is_restoring() || shard.is_poisoned()
}

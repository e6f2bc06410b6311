//! Detects shard files that have become unusable, and replaces them with new ones.
//!
//! ```text
//!   a file fails ─► nothing is read from it or written to it ─► set aside as <namespace>.db.lost ─► a new one begins, empty
//! ```
//!
//! Replication has to get back from the other replicas what the file held (rule 13 in `docs/protocol.md`). Until then the shard is
//! *lacking*: local reads of it are [`Error::Unsettled`].
//!
//! A fatal error *poisons* the shard: it keeps the error, and returns it to every later use. `renew` then replaces the file, and
//! `has_all_again` ends the lacking state.

use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use super::Store;
use crate::store::directory::files;
use crate::store::shard::Shard;
use crate::store::{Error, Rejection};
use crate::types::ShardId;

impl Store {
    /// Starts using the roster, the record of which shard files should exist. From now on a deleted or emptied file counts as failed,
    /// even if that happened before this start.
    pub(crate) async fn keep_roster(self: &Arc<Self>) -> Result<(), Error> {
        let this = Arc::clone(self);
        let read = move || {
            let roster = &this.context.roster;
            for id in roster.read()? {
                if let Err(error) = roster.check(&id, &this.shard_path(&id)) {
                    this.shard(&id).poison(&error);
                }
            }
            // Add the files that an earlier version created. Those that cannot be listed now are added when they are
            // opened.
            this.all_shards().iter().flatten().filter(|id| this.has_file(id)).for_each(|id| roster.add(id));
            Ok(())
        };
        crate::blocking::spawn(read).await.unwrap_or(Err(Error::Closed))
    }

    /// The shards whose files cannot be used any more, with the first error of each.
    #[must_use]
    pub fn failures(&self) -> Vec<(ShardId, Error)> {
        let failed = |shard: &Shard| Some((shard.id().clone(), shard.poisoned().err()?));
        self.residents().iter().filter_map(failed).collect()
    }

    /// Marks a shard's file as damaged, so that it is no longer read or written.
    pub fn give_up(&self, id: &ShardId, damage: String) {
        let source = io::Error::new(io::ErrorKind::InvalidData, damage);
        self.shard(id).poison(&Error::io("checking", &self.shard_path(id), source));
    }

    /// From now on local reads of this shard are [`Error::Unsettled`], until [`Store::has_all_again`].
    pub fn lacks(&self, id: &ShardId) {
        self.shard(id).set_lacking(true);
    }

    /// Records that all rows of the lost file have been restored.
    pub fn has_all_again(&self, id: &ShardId) {
        if let Some(shard) = self.resident(id) {
            shard.set_lacking(false);
        }
    }

    /// Sets a shard's file aside if it is unusable, so that a new one is started. Returns whether it did. The old file's rows
    /// count as lost from now on: [`Store::sync_all`] waits for none of them, whether or not there is space for a new file.
    /// Blocking.
    ///
    /// Fails as busy if the old file is still in use.
    pub fn renew(&self, id: &ShardId) -> Result<bool, Error> {
        self.context.check_open()?;
        let shard = self.shard(id);
        let _changing = shard.state.changing.lock();
        if shard.poisoned().is_ok() && self.is_usable(&shard)? {
            return Ok(false);
        }
        // Drop new frames from now on, and close the file without writing to it. Its last users have to finish before it is renamed.
        shard.state.is_given_up.store(true, Ordering::Release);
        shard.abandon_file();
        if shard.has_open_file() || shard.state.overlay.is_being_written() {
            let why = "the file of a shard that failed is still in use; it is set aside soon";
            return Err(Rejection::Busy(why.to_owned()).into());
        }
        self.context.roster.remove(id)?;
        files::set_aside(&*self.context.config.disk, &self.context.shard_path(id))?;
        // Forget all that memory knows of the old file.
        shard.state.discards.fetch_add(1, Ordering::SeqCst);
        shard.file_gone();
        self.context.summaries.forget(id);
        self.context.expiries.forget(id);
        // The shard's watchers start over once all rows are restored.
        self.context.feed.lose_shard(id);
        // Clear the failure. The frames that are still in memory go into the new file.
        shard.clear_failure();
        if !shard.state.overlay.is_empty() {
            self.context.queue.push(&shard, || self.context.gathered_at());
        }
        Ok(true)
    }

    /// Whether the file is open, can be opened, or is not there. If it cannot be opened, the shard is poisoned. The caller holds the
    /// state's `changing` lock.
    fn is_usable(&self, shard: &Shard) -> Result<bool, Error> {
        if shard.is_open() || !self.has_file(shard.id()) {
            return Ok(true);
        }
        // Open the file and do nothing with it. A transient error (`is_passing`) does not condemn the file.
        match shard.at_closed(|_| Ok(())) {
            Err(error) if !self.is_passing(&error) => {
                shard.poison(&error);
                Ok(false)
            }
            opened => opened.map(|()| true),
        }
    }

    /// [`Store::renew`] after a check of all the file's SQLite pages, because a file that failed before a restart may well open again.
    pub(crate) fn renew_if_damaged(&self, id: &ShardId) -> Result<bool, Error> {
        self.give_up_if_damaged(id);
        self.renew(id)
    }

    /// Reads all pages of all clients' shards, and gives up the files that are damaged. Blocking.
    pub(crate) fn give_up_damaged(&self) -> Result<(), Error> {
        self.all_shards()?.iter().filter(|id| !id.is_system()).for_each(|id| self.give_up_if_damaged(id));
        Ok(())
    }

    fn give_up_if_damaged(&self, id: &ShardId) {
        // An error has either poisoned the shard already, or says nothing about the file.
        let checked = self.shard(id).damage_on_disk();
        if let Ok(Some(damage)) = checked {
            self.give_up(id, damage);
        }
    }

    /// The shards whose files have failed, and whose rows are not all here again.
    pub(crate) fn lacking(&self) -> Vec<ShardId> {
        self.residents().iter().filter(|shard| lacks_rows(shard)).map(|shard| shard.id().clone()).collect()
    }

    /// Whether it is among [`Store::lacking`].
    pub(crate) fn is_lacking(&self, id: &ShardId) -> bool {
        self.resident(id).is_some_and(|shard| lacks_rows(&shard))
    }
}

fn lacks_rows(shard: &Shard) -> bool {
    shard.is_lacking() || shard.poisoned().is_err()
}

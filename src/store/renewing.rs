//! Files that cannot be used any more, and the new ones that take their place.
//!
//! ```text
//!   a file fails ─► nothing is read from it or written to it ─► set aside as <namespace>.db.lost ─► a new one begins, empty
//! ```
//!
//! Whoever agrees on this shard with others has to get back from them what the file held (rule 13). Until then the shard is
//! *lacking*: local reads of it are [`Error::Unsettled`].

use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use rusqlite::ErrorCode;

use super::core::Core;
use super::error::Error;
use super::manager::Manager;
use super::replicator::Rejection;
use super::state::ShardState;
use super::writer::Fault;
use super::{files, queries, schema};
use crate::types::ShardId;

impl Manager {
    /// From now on a file that is deleted or emptied has failed, and so has each that was before this start.
    pub(crate) async fn keep_roster(self: &Arc<Self>) -> Result<(), Error> {
        let this = Arc::clone(self);
        let read = move || {
            let roster = &this.shared.roster;
            for shard in roster.read()? {
                if let Err(error) = roster.check(&shard, &this.shard_path(&shard)) {
                    this.core.state(&shard).poison(&error);
                }
            }
            // Those of an earlier version. What cannot be listed now is added when it is opened.
            this.all_shards()
                .iter()
                .flatten()
                .filter(|shard| this.core.has_file(shard))
                .for_each(|shard| roster.add(shard));
            Ok(())
        };
        crate::blocking::spawn(read).await.unwrap_or(Err(Error::Closed))
    }

    /// The shards whose files cannot be used any more, with the first error of each.
    #[must_use]
    pub fn failures(&self) -> Vec<(ShardId, Error)> {
        let failed = |state: &ShardState| Some((state.id.clone(), state.poisoned().err()?));
        self.core.states().iter().filter_map(|state| failed(state)).collect()
    }

    /// Nothing is read from the file of a shard any more, nor written to it: it is damaged.
    pub fn give_up(&self, shard: &ShardId, damage: String) {
        let source = io::Error::new(io::ErrorKind::InvalidData, damage);
        self.core.state(shard).poison(&Error::io("checking", &self.shard_path(shard), source));
    }

    /// From now on local reads of this shard are [`Error::Unsettled`], until [`Manager::has_all_again`].
    pub fn lacks(&self, shard: &ShardId) {
        self.core.state(shard).set_lacking(true);
    }

    /// All that the file held is here again.
    pub fn has_all_again(&self, shard: &ShardId) {
        if let Some(state) = self.core.known(shard) {
            state.set_lacking(false);
        }
    }

    /// Sets the file of a shard aside if it cannot be used, so that a new one begins: true where that was so. What it should have
    /// held counts as lost from now on: [`Manager::sync_all`] waits for none of it, be there room for a new file or not. Blocking.
    ///
    /// Busy where somebody still reads the old one.
    pub fn renew(&self, shard: &ShardId) -> Result<bool, Error> {
        self.core.renew(shard)
    }

    /// The same after a look at all its pages: a file that failed before a restart may well open again.
    pub(crate) fn renew_if_damaged(&self, shard: &ShardId) -> Result<bool, Error> {
        self.give_up_if_damaged(shard);
        self.renew(shard)
    }

    /// Reads all pages of all clients' shards, and gives up the files that are damaged. Blocking.
    pub(crate) fn give_up_damaged(&self) -> Result<(), Error> {
        self.all_shards()?.iter().filter(|shard| !shard.is_system()).for_each(|shard| self.give_up_if_damaged(shard));
        Ok(())
    }

    fn give_up_if_damaged(&self, shard: &ShardId) {
        // An error has either spoilt the shard by now, or says nothing of the file.
        if let Ok(Some(damage)) = self.damage_on_disk(shard) {
            self.give_up(shard, damage);
        }
    }

    /// The first thing that is wrong with a shard's file, by a connection that remembers no page from before. Blocking.
    pub(super) fn damage_on_disk(&self, shard: &ShardId) -> Result<Option<String>, Error> {
        let checked = self.open(shard).and_then(|open| {
            let conn = schema::open_reader(&*self.shared.config.disk, open.path())?;
            queries::damage(&conn).map_err(Error::sqlite("checking", open.path()))
        });
        let is_damage = |code| matches!(code, ErrorCode::DatabaseCorrupt | ErrorCode::NotADatabase);
        match checked {
            Err(Error::Sqlite { source, .. }) if source.sqlite_error_code().is_some_and(is_damage) => {
                Ok(Some(source.to_string()))
            }
            Err(Error::Io { source, .. }) if source.kind() == io::ErrorKind::InvalidData => {
                Ok(Some(source.to_string()))
            }
            checked => checked,
        }
    }

    /// The shards whose files have failed, and whose rows are not all here again.
    pub(crate) fn lacking(&self) -> Vec<ShardId> {
        let states = self.core.states();
        states
            .iter()
            .filter(|state| state.is_lacking() || state.poisoned().is_err())
            .map(|state| state.id.clone())
            .collect()
    }
}

impl Core {
    fn renew(&self, id: &ShardId) -> Result<bool, Error> {
        self.shared.check_open()?;
        let state = self.state(id);
        let _changing = state.changing.lock();
        if state.poisoned().is_ok() && self.is_usable(&state)? {
            return Ok(false);
        }
        state.is_given_up.store(true, Ordering::Release);
        let open = self.open.write().remove(id);
        if let Some(shard) = open {
            shard.abandon();
            self.release();
        }
        if state.has_open_file() || state.overlay.is_being_written() {
            let why = "the file of a shard that failed is still in use; it is set aside soon";
            return Err(Rejection::Busy(why.to_owned()).into());
        }
        self.shared.roster.remove(id)?;
        files::set_aside(&*self.shared.config.disk, &self.shared.shard_path(id))?;
        state.discards.fetch_add(1, Ordering::SeqCst);
        state.file_gone();
        self.shared.summaries.forget(id);
        self.shared.expiries.forget(id);
        // Whoever watches it begins again, once all of it is here.
        self.shared.feed.lose_shard(id);
        state.begin_anew();
        if !state.overlay.is_empty() {
            self.shared.queue.push(&state, self.shared.gathered_at());
        }
        Ok(true)
    }

    /// Whether the file is open, can be opened, or is not there. One that cannot is spoilt from then on. The caller holds the state's
    /// `changing` lock.
    fn is_usable(&self, state: &ShardState) -> Result<bool, Error> {
        if self.is_open(&state.id) || !self.has_file(&state.id) {
            return Ok(true);
        }
        match self.at_closed(state, |_| Ok(())) {
            Err(error) if Fault::of(&*self.shared.config.disk, &error) == Fault::Fatal => {
                state.poison(&error);
                Ok(false)
            }
            opened => opened.map(|()| true),
        }
    }
}

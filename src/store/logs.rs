//! The logs of closed shards.
//!
//! ```text
//!   open ──others need its place──► closed, its log beside it ──a while unused──► closed, and all in the one file
//!                                     └── synced with all other files, before the journal forgets what is in it
//! ```
//!
//! Any other program may open such a file at any moment. The last one that closes it brings in the log and removes it.
//!
//! To bring a log into its file takes several syncs and removes two files, which is most of what a shard costs that is used once. So
//! that is put off until nobody waits for it. A short log costs next to nothing when the file is opened again.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use super::core::Core;
use super::error::Error;
use super::files;
use super::schema;
use super::state::ShardState;
use super::writer::{Fault, Log, Writer};
use crate::types::ShardId;

impl Core {
    /// Makes all files durable as they are, open or closed; but none of `carried` that is lost. Blocking.
    pub(super) fn sync_files(&self, carried: &BTreeSet<ShardId>) -> Result<(), Error> {
        let _syncing = self.syncing.lock();
        let mut left = Vec::new();
        let is_lost = |state: &ShardState| {
            carried.contains(&state.id)
                && state.is_lacking()
                && state.poisoned().is_err_and(|error| !error.is_of_disk())
        };
        let synced =
            self.states().iter().filter(|state| !is_lost(state)).try_for_each(|state| self.sync_file(state, &mut left));
        synced.and_then(|()| self.sync_entries(&left)).and_then(|()| self.shared.roster.sync()).inspect_err(|_| {
            for state in left {
                let _changing = state.changing.lock();
                let mut log = state.log.lock();
                if let Log::Synced(batch) = *log {
                    *log = Log::Unsynced(batch);
                }
            }
        })
    }

    /// Makes one durable; but where it is closed and has `left` a log, that log's entry.
    fn sync_file(&self, state: &Arc<ShardState>, left: &mut Vec<Arc<ShardState>>) -> Result<(), Error> {
        // A shard on its way out is synced by whoever closes it, or leaves its log: wait for that.
        let changing = state.changing.lock();
        if state.is_given_up.load(Ordering::Acquire) {
            return Ok(());
        }
        let shard = self.opened(&state.id);
        let log = *state.log.lock();
        if let (None, Log::Unsynced(batch)) = (&shard, log) {
            let synced = files::sync_wal(&*self.shared.config.disk, &self.shared.shard_path(&state.id));
            match synced {
                Err(error) if error.is_not_found() => self.sync_without_log(state)?,
                synced => {
                    synced.inspect_err(|error| self.spoil(state, error))?;
                    *state.log.lock() = Log::Synced(batch);
                    left.push(Arc::clone(state));
                }
            }
        }
        drop(changing);
        // Nobody closes it while it is held here.
        shard.map_or(Ok(()), |shard| shard.sync())?;
        state.poisoned()
    }

    /// Makes a closed file durable whose log somebody else has brought in. The caller holds the state's `changing` lock.
    fn sync_without_log(&self, state: &ShardState) -> Result<(), Error> {
        let synced = self.at_closed(state, |writer| {
            writer.distrust();
            Ok(())
        });
        synced.inspect_err(|error| self.spoil(state, error))
    }

    /// Makes the entries of these shards' files durable.
    fn sync_entries(&self, states: &[Arc<ShardState>]) -> Result<(), Error> {
        let paths = states.iter().map(|state| self.shared.shard_path(&state.id));
        let directories: BTreeSet<_> =
            paths.flat_map(|path| path.ancestors().skip(1).take(2).map(PathBuf::from).collect::<Vec<_>>()).collect();
        directories.iter().try_for_each(|directory| files::sync_directory(&*self.shared.config.disk, directory))
    }

    /// Does `work` with the writer of a closed file, which is synced and has no log beside it afterwards. The caller holds the
    /// state's `changing` lock.
    pub(super) fn at_closed<T>(
        &self,
        state: &ShardState,
        work: impl FnOnce(&mut Writer) -> Result<T, Error>,
    ) -> Result<T, Error> {
        let path = self.shared.shard_path(&state.id);
        self.shared.roster.check(&state.id, &path)?;
        let mut writer = self.writer(path.clone())?;
        state.check_log(writer.batch(), &path)?;
        let done = work(&mut writer)?;
        if *state.log.lock() != Log::None {
            writer.sync()?;
        }
        drop(writer);
        *state.log.lock() = Log::None;
        Ok(done)
    }

    /// Brings the log of a closed file into it. The caller holds the state's `changing` lock.
    pub(super) fn bring_in_left_log(&self, state: &ShardState) {
        if let Err(error) = self.at_closed(state, |_| Ok(())) {
            tracing::debug!(shard = %state.id, %error, "the log of a closed shard stays beside its file for now");
            self.spoil(state, &error);
        }
    }

    pub(super) fn writer(&self, path: PathBuf) -> Result<Writer, Error> {
        let disk = Arc::clone(&self.shared.config.disk);
        let (conn, meta) = schema::open_writer(&*disk, &self.shared.config.root_dir, &path)?;
        Ok(Writer::new(conn, meta, disk, path))
    }

    /// What is on the disk is not known after this.
    pub(super) fn spoil(&self, state: &ShardState, error: &Error) {
        if Fault::of(&*self.shared.config.disk, error) == Fault::Fatal {
            state.poison(error);
        }
    }
}

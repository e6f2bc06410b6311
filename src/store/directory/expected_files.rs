//! A durable list of the shards that have a file, to detect a file that was deleted or emptied. SQLite would treat that as a new database,
//! and the node would vote as if it had never accepted anything (rule 13 in `docs/protocol.md`).
//!
//! Each entry is a file, `.outrigger/shards/<org>/<namespace>.db.kept`. It is created before the journal drops anything of the
//! shard, and before a snapshot's rows count, which were never in the journal. If the disk is full, a later sync creates it. It is removed
//! before the shard's file is discarded.
//!
//! An entry is empty, or has the shard file's sync count (`sqlite/writer/wal.rs`) and then its complement, in 8 big-endian bytes each.
//! The count is not synced. One that is lost, old or damaged only makes the check weaker.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use parking_lot::Mutex;

use super::files;
use crate::disk::{Disk, File};
use crate::store::config::StoreConfig;
use crate::store::error::Error;
use crate::types::ShardId;

const DIRECTORY: &str = "shards";
const EXTENSION: &str = ".db.kept";

#[derive(Debug)]
pub(crate) struct ExpectedFiles {
    disk: Arc<dyn Disk>,
    directory: PathBuf,
    /// Each shard, and whether its entry is on disk yet. `None` until the list is read: a store without a journal
    /// keeps none.
    shards: Mutex<Option<BTreeMap<ShardId, bool>>>,
    /// Held while its files change.
    writing: Mutex<()>,
}

impl ExpectedFiles {
    pub(crate) fn new(config: &StoreConfig) -> Self {
        let directory = config.root_dir.join(files::OWN_DIRECTORY).join(DIRECTORY);
        Self { disk: Arc::clone(&config.disk), directory, shards: Mutex::default(), writing: Mutex::default() }
    }

    /// Reads the list from disk and maintains it from now on. Returns the shards on it.
    pub(crate) fn read(&self) -> Result<Vec<ShardId>, Error> {
        let mut shards = Vec::new();
        for org in files::names_in(&*self.disk, &self.directory)? {
            let names = files::names_in(&*self.disk, &self.directory.join(&org))?;
            shards.extend(names.iter().filter_map(|name| ShardId::parse(&org, name.strip_suffix(EXTENSION)?).ok()));
        }
        *self.shards.lock() = Some(shards.iter().map(|shard| (shard.clone(), true)).collect());
        Ok(shards)
    }

    pub(crate) fn has(&self, shard: &ShardId) -> bool {
        self.shards.lock().as_ref().is_some_and(|shards| shards.contains_key(shard))
    }

    pub(crate) fn all(&self) -> Vec<ShardId> {
        self.shards.lock().iter().flat_map(BTreeMap::keys).cloned().collect()
    }

    /// Fails if the shard is on the list and its file `db` is gone.
    pub(crate) fn check_exists(&self, shard: &ShardId, db: &Path) -> Result<(), Error> {
        if self.has(shard) { files::check_exists(&*self.disk, db) } else { Ok(()) }
    }

    /// Notes that the shard has a file. The shard with the cluster's configuration is left out, because the repair of a lost file cannot
    /// restore it. The entry reaches the disk with the next `sync`.
    pub(crate) fn add(&self, shard: &ShardId) {
        if let Some(shards) = self.shards.lock().as_mut().filter(|_| !shard.is_system()) {
            shards.entry(shard.clone()).or_insert(false);
        }
    }

    /// The last one that was recorded for the shard's file.
    pub(crate) fn sync_count(&self, shard: &ShardId) -> Option<i64> {
        let mut bytes = [[0; 8]; 2];
        self.disk.open(&self.path(shard)).ok()?.read_at(bytes.as_flattened_mut(), 0).ok()?;
        let [count, complement] = bytes.map(i64::from_be_bytes);
        (count == !complement).then_some(count)
    }

    /// The shard's file must have this count durably.
    pub(crate) fn record_sync_count(&self, shard: &ShardId, count: i64) -> Result<(), Error> {
        let (_writing, path) = (self.writing.lock(), self.path(shard));
        if !self.has(shard) {
            return Ok(());
        }
        files::refuse_links(&*self.disk, &path)?;
        let bytes = [count, !count].map(i64::to_be_bytes);
        let written = self.open_entry(shard).and_then(|entry| entry.write_at(bytes.as_flattened(), 0));
        written.map_err(|source| Error::io("writing", &path, source))
    }

    /// Creates it if there is none.
    fn open_entry(&self, shard: &ShardId) -> io::Result<Box<dyn File>> {
        let path = self.path(shard);
        if self.disk.kind(&path)?.is_some() {
            return self.disk.open(&path);
        }
        self.disk.create_directories(path.parent().unwrap_or(&path))?;
        self.disk.create(&path)
    }

    /// Makes durable what was added, for the shards whose files are durable.
    pub(crate) fn sync(&self, is_file_durable: impl Fn(&ShardId) -> bool) -> Result<(), Error> {
        let _writing = self.writing.lock();
        let is_new =
            |(shard, is_written): (&ShardId, &bool)| (!is_written && is_file_durable(shard)).then(|| shard.clone());
        let new: Vec<_> = self.shards.lock().iter().flatten().filter_map(is_new).collect();
        for of_org in new.chunk_by(|one, other| one.org == other.org) {
            let Some(first) = of_org.first() else { continue };
            let directory = self.directory.join(first.org.as_str());
            files::refuse_links(&*self.disk, &directory)?;
            match of_org.iter().try_for_each(|shard| self.open_entry(shard).map(drop)) {
                // A full disk is no error here, so that the journal can still drop old segments. That frees space for the next try.
                Err(error) if crate::disk::is_full(&error) => return Ok(()),
                created => created.map_err(|source| Error::io("noting shards in", &directory, source))?,
            }
            files::sync_directory(&*self.disk, &directory)?;
        }
        // Also sync `shards/` and `.outrigger/`, because the directories in them may be new.
        if !new.is_empty() {
            self.directory.ancestors().take(2).try_for_each(|above| files::sync_directory(&*self.disk, above))?;
        }
        if let Some(shards) = self.shards.lock().as_mut() {
            shards.extend(new.into_iter().map(|shard| (shard, true)));
        }
        Ok(())
    }

    /// Durably removes the shard from the list.
    pub(crate) fn remove(&self, shard: &ShardId) -> Result<(), Error> {
        let _writing = self.writing.lock();
        if !self.has(shard) {
            return Ok(());
        }
        let path = self.path(shard);
        match self.disk.remove(&path) {
            Ok(()) => files::sync_directory(&*self.disk, path.parent().unwrap_or(&path))?,
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            Err(source) => return Err(Error::io("removing", &path, source)),
        }
        if let Some(shards) = self.shards.lock().as_mut() {
            shards.remove(shard);
        }
        Ok(())
    }

    fn path(&self, shard: &ShardId) -> PathBuf {
        self.directory.join(shard.org.as_str()).join(format!("{}{EXTENSION}", shard.namespace))
    }
}

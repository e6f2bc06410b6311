//! A node's files, as the conversion uses them.

use std::collections::BTreeMap;
use std::io;
use std::path::PathBuf;
use std::sync::Arc;

use async_trait::async_trait;
use bytes::Bytes;
use outrigger_log::Row;
use outrigger_log::conversion::OldDisk;
use parking_lot::Mutex;

use crate::replication::journal::{DIRECTORY, JournalConfig, UnconvertedJournal};
use crate::replication::log::StoredShards;
use crate::replication::quorum::NodeHandshake;
use crate::store::digest::{Digest, Summary};
use crate::store::update::Op;
use crate::store::{self, Store, flush_marker};
use crate::types::{Ballot, Key, NodeId, ShardId, StorageId, Value};
use crate::{blocking, disk};

/// How many ballots are read at a time.
const BALLOTS_MAX: usize = 16_384;

pub(super) struct UnconvertedDisk {
    /// It is locked while the state is saved, and gone once nothing may be saved any more.
    journal: Arc<Mutex<Option<UnconvertedJournal>>>,
    config: JournalConfig,
    shards: Arc<StoredShards>,
    handshake: Arc<NodeHandshake>,
}

fn saved_path(config: &JournalConfig) -> PathBuf {
    config.data_dir.join(DIRECTORY).join("conversion")
}

/// See [`OldDisk::save`]. Blocking.
pub(super) fn read_saved(config: &JournalConfig) -> io::Result<Option<Bytes>> {
    let (disk, path) = (&config.disk, saved_path(config));
    disk.kind(&path)?.map(|_| Ok(disk::read(&*disk.open(&path)?)?.into())).transpose()
}

/// Blocking.
pub(super) fn remove_saved(config: &JournalConfig) -> io::Result<()> {
    config.disk.remove(&saved_path(config))?;
    config.disk.sync_directory(&config.data_dir.join(DIRECTORY))
}

fn ended() -> io::Error {
    io::Error::other("the conversion has ended")
}

impl UnconvertedDisk {
    pub(super) fn new(
        journal: UnconvertedJournal,
        config: &JournalConfig,
        shards: Arc<StoredShards>,
        handshake: Arc<NodeHandshake>,
    ) -> Self {
        Self { journal: Arc::new(Mutex::new(Some(journal))), config: config.clone(), shards, handshake }
    }

    /// Blocking.
    pub(super) fn take_journal(&self) -> io::Result<UnconvertedJournal> {
        self.journal.lock().take().ok_or_else(ended)
    }
}

/// Blocking.
fn highest_ballot(store: &Store, id: &ShardId) -> Result<Ballot, store::Error> {
    let (shard, mut after) = (store.shard(id), None);
    let mut highest = shard.stats()?.last_upd.max(shard.gc_floor());
    loop {
        let mut raised = shard.keys_with_raised_ballot(after.as_ref(), BALLOTS_MAX)?;
        highest = raised.iter().map(|(_, ballot)| *ballot).fold(highest, Ballot::max);
        let Some((last, _)) = raised.pop() else { return Ok(highest) };
        after = Some(last);
    }
}

#[async_trait]
impl OldDisk for UnconvertedDisk {
    async fn summaries(&self) -> io::Result<BTreeMap<ShardId, Summary>> {
        self.shards.off_thread(Store::summaries).await
    }

    async fn digest(&self, id: &ShardId) -> io::Result<Digest> {
        let id = id.clone();
        let read = move |store: &Store| {
            if store.has_file_or_frames(&id) { store.shard(&id).digest() } else { Ok(Digest::new(Ballot::ZERO)) }
        };
        self.shards.off_thread(read).await
    }

    async fn raise_floor(&self, id: &ShardId, floor: Ballot) -> io::Result<()> {
        let id = id.clone();
        self.shards.off_thread(move |store| store.shard(&id).raise_floor(floor, &[]).map(drop)).await
    }

    async fn ballots(&self, id: &ShardId, keys: Vec<Key>) -> io::Result<Vec<Ballot>> {
        let id = id.clone();
        let read = move |store: &Store| {
            let shard = store.has_file_or_frames(&id).then(|| store.open(&id)).transpose()?;
            let ballot = |key| shard.as_ref().map_or(Ok(Ballot::ZERO), |shard| Ok(shard.committed_row(key)?.ballot()));
            keys.iter().map(ballot).collect()
        };
        self.shards.off_thread(read).await
    }

    async fn highest_ballot(&self) -> io::Result<Ballot> {
        let read = |store: &Store| {
            store.all_shards()?.iter().try_fold(Ballot::ZERO, |highest, id| Ok(highest.max(highest_ballot(store, id)?)))
        };
        self.shards.off_thread(read).await
    }

    fn flush_marker(&self, flush: Ballot, version: Ballot) -> Row {
        Row { key: flush_marker(), op: Op::Put(Value::default()), version, backdated: Some(flush) }
    }

    async fn save(&self, state: Bytes) -> io::Result<()> {
        let (journal, config) = (Arc::clone(&self.journal), self.config.clone());
        let saving = move || {
            let mut journal = journal.lock();
            journal.as_mut().ok_or_else(ended)?.give_to_log()?;
            disk::replace_on(&*config.disk, &saved_path(&config), &state)
        };
        blocking::run(saving).await?
    }

    fn is_trusted(&self, node: &NodeId, disk_id: u64) -> bool {
        self.handshake.is_trusted(node, StorageId(disk_id))
    }
}

//! The open-shard cache as the rest of the house sees it.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::Mutex;

use super::config::StoreConfig;
use super::core::{Core, Opener};
use super::digest::{Root, Summary};
use super::error::Error;
use super::feed::Feed;
use super::replicator::{Frame, Op, Replicator, Subscriber};
use super::rows::Stored;
use super::shard::Shard;
use super::shared::Shared;
use super::update::{Outcome, Update};
use super::writer::Fault;
use super::{applier, copying, files};
use crate::blocking::{self, Worker};
use crate::clock::{Clock, OsClock};
use crate::disk;
use crate::types::{Ballot, Key, Org, ShardId, StorageId};

/// Owns the shard files under one directory: opens them on demand, closes them when idle, and takes in every
/// committed frame.
pub struct Manager {
    pub(super) shared: Arc<Shared>,
    pub(super) core: Arc<Core>,
    appliers: Mutex<Vec<Worker>>,
    closing: tokio::sync::Mutex<()>,
}

impl std::fmt::Debug for Manager {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Manager").field("root_dir", &self.root_dir()).finish_non_exhaustive()
    }
}

impl Manager {
    /// Opens the store at `root_dir` with defaults, creating the directory if need be.
    pub fn new(root_dir: impl AsRef<Path>) -> Result<Arc<Self>, Error> {
        Self::with_config(StoreConfig::at(root_dir), OsClock::shared())
    }

    /// Opens a store.
    pub fn with_config(config: StoreConfig, clock: Arc<dyn Clock>) -> Result<Arc<Self>, Error> {
        let root = &config.root_dir;
        disk::create_directory(&*config.disk, root).map_err(|source| Error::io("creating", root, source))?;
        copying::clear(&*config.disk, root);
        let core = Core::new(config, clock);
        let appliers = Mutex::new(applier::start(&core)?);
        Ok(Arc::new(Self { shared: Arc::clone(&core.shared), core, appliers, closing: tokio::sync::Mutex::default() }))
    }

    /// The open shard, created on disk if need be. All callers get the same one.
    pub async fn get(&self, shard: &ShardId) -> Result<Arc<Shard>, Error> {
        self.shared.check_open()?;
        if let Some(open) = self.core.cached(shard) {
            return Ok(open);
        }
        let (core, shard) = (Arc::clone(&self.core), shard.clone());
        blocking::spawn(move || core.open(&shard, Opener::Client)).await.unwrap_or(Err(Error::Closed))
    }

    /// The blocking twin of [`Manager::get`].
    pub fn open(&self, shard: &ShardId) -> Result<Arc<Shard>, Error> {
        self.core.open(shard, Opener::Client)
    }

    /// The shard if it is open now. Cheap, and counts as a use.
    #[must_use]
    pub fn cached(&self, shard: &ShardId) -> Option<Arc<Shard>> {
        if self.shared.is_closed() { None } else { self.core.cached(shard) }
    }

    /// All that this node knows of a key, deletions included, where that takes no file to be opened; none where it does.
    pub fn known(&self, shard: &ShardId, key: &Key) -> Result<Option<Stored>, Error> {
        self.core.known_of(shard, key)
    }

    /// Whether files are slow just now, and only the shard's can tell what it holds of one of the keys.
    pub fn has_to_wait(&self, shard: &ShardId, keys: impl FnOnce() -> Vec<Key>) -> bool {
        self.shared.pace.is_slow()
            && self.core.known(shard).is_some_and(|state| keys().iter().any(|key| state.recall(key).is_none()))
    }

    /// Opens the shard if need be, and reads into memory what its file holds of these keys, so that [`Manager::known`] finds it there.
    pub async fn read_ahead(&self, shard: &ShardId, keys: Vec<Key>) -> Result<(), Error> {
        let (core, shard) = (Arc::clone(&self.core), shard.clone());
        let read = move || {
            let open = core.open(&shard, Opener::Client)?;
            match keys.iter().try_for_each(|key| open.stored(key).map(drop)) {
                // Closed again already: whoever asks for a row then has it opened again.
                Err(Error::Closed) => Ok(()),
                read => read,
            }
        };
        blocking::spawn(read).await.unwrap_or(Err(Error::Closed))
    }

    /// Whether anything was ever stored for this shard: a file, or frames on their way into one.
    #[must_use]
    pub fn exists(&self, shard: &ShardId) -> bool {
        self.core.exists(shard)
    }

    /// Like [`Manager::get`], but creates nothing: for reads.
    pub async fn find(&self, shard: &ShardId) -> Result<Option<Arc<Shard>>, Error> {
        self.shared.check_open()?;
        if self.exists(shard) { self.get(shard).await.map(Some) } else { Ok(None) }
    }

    /// Has one update of `key` agreed on, as [`Shard::update`] does. The shard's file is opened only where memory does not know the
    /// key.
    pub async fn update(
        &self,
        shard: &ShardId,
        key: &Key,
        update: Update,
        timeout: Option<Duration>,
    ) -> Result<Outcome, Error> {
        self.shared.check_open()?;
        let replicator = self.shared.replicator().filter(|replicator| replicator.is_durable());
        if let Some(replicator) = replicator {
            let state = self.core.state(shard);
            if state.recall(key).is_some() {
                state.poisoned()?;
                return self.shared.propose(&*replicator, &state, key, update, timeout).await;
            }
        }
        self.get(shard).await?.update(key, update, timeout).await
    }

    /// Has the rows of a shard read from its file again, as after other rows have taken their room in memory.
    #[cfg(test)]
    pub(crate) fn forget_cached(&self, shard: &ShardId) {
        self.core.state(shard).overlay.file_changed();
    }

    /// Has files count as slow, until as many quick reads say otherwise.
    #[cfg(test)]
    pub(crate) fn slow_down(&self) {
        self.shared.pace.slow_down();
    }

    /// The orgs that have a shard, sorted.
    pub fn orgs(&self) -> Result<Vec<Org>, Error> {
        self.shared.check_open()?;
        let mut orgs = files::orgs(&*self.shared.config.disk, self.root_dir())?;
        orgs.extend(self.core.in_memory().into_iter().map(|shard| shard.org));
        orgs.sort();
        orgs.dedup();
        Ok(orgs)
    }

    /// The shards of an org, sorted.
    pub fn shards_of(&self, org: &Org) -> Result<Vec<ShardId>, Error> {
        self.shared.check_open()?;
        let mut shards = files::shards_of(&*self.shared.config.disk, self.root_dir(), org)?;
        shards.extend(self.core.in_memory().into_iter().filter(|shard| shard.org == *org));
        shards.sort();
        shards.dedup();
        Ok(shards)
    }

    /// The shards of all orgs, sorted. Memory is looked through once, not for each org.
    pub(crate) fn all_shards(&self) -> Result<Vec<ShardId>, Error> {
        self.shared.check_open()?;
        let (disk, mut shards) = (&*self.shared.config.disk, self.core.in_memory());
        for org in files::orgs(disk, self.root_dir())? {
            shards.extend(files::shards_of(disk, self.root_dir(), &org)?);
        }
        shards.sort();
        shards.dedup();
        Ok(shards)
    }

    /// Whether a shard has a key with a value. Blocking.
    pub(crate) fn is_filled(&self, shard: &ShardId) -> bool {
        self.core.has_rows(shard, || self.open(shard))
    }

    /// The shards of an org that have a key with a value, sorted. Of others their files stay, as these remember as of when nothing
    /// is there. What cannot be read counts as there. Blocking: it opens those of which nothing is known since the start.
    pub fn filled_shards_of(&self, org: &Org) -> Result<Vec<ShardId>, Error> {
        let mut shards = self.shards_of(org)?;
        shards.retain(|shard| self.is_filled(shard));
        Ok(shards)
    }

    /// Whether there are any.
    pub fn has_filled_shards(&self, org: &Org) -> Result<bool, Error> {
        Ok(self.shards_of(org)?.iter().any(|shard| self.is_filled(shard)))
    }

    /// What the shards of an org take up on disk, in bytes, about. Blocking, and cheap: of an open shard the pages in use are
    /// counted, of another its file. Logs that are not yet written back are left out.
    pub fn stored_bytes(&self, org: &Org) -> Result<u64, Error> {
        let mut bytes = 0;
        for id in files::shards_of(&*self.shared.config.disk, self.root_dir(), org)? {
            bytes += match self.core.opened(&id).map(|shard| shard.used_bytes()) {
                Some(Ok(bytes)) => bytes,
                // Closed, maybe this very moment.
                None | Some(Err(Error::Closed)) => {
                    files::bytes_on_disk(&*self.shared.config.disk, &self.shard_path(&id))
                }
                Some(Err(error)) => return Err(error),
            };
        }
        Ok(bytes)
    }

    /// What every shard holds, as reads see it. Blocking: it opens those of which that is not known yet, one by one.
    pub fn summaries(&self) -> Result<BTreeMap<ShardId, Summary>, Error> {
        let mut shards = Vec::new();
        for org in self.orgs()? {
            shards.extend(self.shards_of(&org)?);
        }
        self.core.summarize_all(shards, |shard| self.open(shard))
    }

    /// What the shards hold that remember deletions, as their files are now: of those that were opened or compared since the
    /// start.
    #[must_use]
    pub fn remembering(&self) -> BTreeMap<ShardId, Summary> {
        self.shared.summaries.remembering()
    }

    /// All shards in one number, as their files are now: equal on nodes that hold the same rows, once nothing is on its
    /// way. None before [`Manager::summaries`] was called, and where a crash left a shard that was not compared since.
    #[must_use]
    pub fn root(&self) -> Option<Root> {
        self.core.root()
    }

    /// Opens every shard of an org, in the order of namespaces. All are held open together, so an org of more than
    /// [`StoreConfig::open_shards_max`] is [busy](super::replicator::Rejection::Busy): go through [`Manager::shards_of`] one by
    /// one instead.
    pub async fn list_shards(&self, org: &Org) -> Result<Vec<Arc<Shard>>, Error> {
        let mut shards = Vec::new();
        for id in self.shards_of(org)? {
            shards.push(self.get(&id).await?);
        }
        Ok(shards)
    }

    /// Whether a value that expires was committed since the start, or found in a file that was opened.
    pub(crate) fn has_met_expiring(&self) -> bool {
        self.shared.expiries.has_met_any.load(Ordering::Relaxed)
    }

    /// How many shards may be open.
    pub(crate) fn open_shards_max(&self) -> usize {
        self.shared.config.open_shards_max
    }

    /// How many shards are open.
    #[must_use]
    pub fn open_shard_count(&self) -> usize {
        self.core.open_shard_count()
    }

    /// Installs the driver that every write goes through from now on, on open shards too, and subscribes to its
    /// commits.
    pub fn with_replicator(&self, replicator: Arc<dyn Replicator>) {
        replicator.subscribe(Arc::new(Subscription(Arc::downgrade(&self.core))));
        self.shared.install(replicator);
    }

    /// The installed driver.
    #[must_use]
    pub fn replicator(&self) -> Option<Arc<dyn Replicator>> {
        self.shared.replicator()
    }

    /// What changes, for those who watch.
    #[must_use]
    pub fn feed(&self) -> &Arc<Feed> {
        &self.shared.feed
    }

    /// The directory of the store.
    #[must_use]
    pub fn root_dir(&self) -> &Path {
        &self.shared.config.root_dir
    }

    /// Where a shard's file is, or would be.
    #[must_use]
    pub fn shard_path(&self, shard: &ShardId) -> PathBuf {
        self.shared.shard_path(shard)
    }

    /// Closes the shards that nobody holds and nobody used for [`StoreConfig::idle_evict_after`]. Blocking: it syncs
    /// what it closes.
    pub fn evict_idle(&self) {
        self.core.evict_idle();
    }

    /// Gives up this node's copy of a shard: its file goes, durably on return, and with it all that was known of it. True
    /// where there is no copy any more, or was none; false, and nothing changed, where `may` says no, or it is in use: held by
    /// somebody, watched, or with something in memory that is not in the file or not settled, or committed since `may` was
    /// asked. A frame that is committed later is not lost: it begins a new file, of which it is all. Blocking.
    ///
    /// Busy where another program reads the file, so that its log cannot be brought into it.
    pub fn discard(&self, shard: &ShardId, may: impl FnOnce() -> bool) -> Result<bool, Error> {
        self.core.discard(shard, may)
    }

    /// Whether this node's copy of a shard was [marked](Manager::mark_whole) as whole on this disk; false where there is no file.
    /// Blocking, and creates nothing.
    pub fn is_whole(&self, shard: &ShardId, on: StorageId) -> Result<bool, Error> {
        self.core.is_whole(shard, on)
    }

    /// Marks this node's copy of a shard as whole, in its file: durably on return, and after everything committed before the
    /// call. Nothing happens where there is no file. Blocking.
    ///
    /// It is so on one disk: a node that has to start over as another one may keep its files, and have lost what was in them.
    ///
    /// The caller holds the shard from before it looked whether it is whole: so that what is marked is no file begun anew
    /// after a [`Manager::discard`], which has no mark.
    pub fn mark_whole(&self, shard: &ShardId, on: StorageId) -> Result<(), Error> {
        self.core.mark_whole(shard, on)
    }

    /// Keys with committed frames that wait for their shard files.
    #[must_use]
    pub fn apply_backlog(&self) -> u64 {
        self.shared.backlog.frames.load(Ordering::Relaxed)
    }

    /// Whether so much waits that nothing more should be agreed on for now.
    #[must_use]
    pub fn is_overloaded(&self) -> bool {
        self.shared.is_overloaded()
    }

    /// What is wrong, such as a disk too full to apply; none when all is well. Says nothing of whose shard it is, which is in
    /// the log: it is shown at the admin port, and to other clients.
    #[must_use]
    pub fn trouble(&self) -> Option<String> {
        let poisoned = self.failure().map(|error| error.without_path());
        poisoned.or_else(|| self.core.first(|state| state.stuck().map(|stuck| stuck.why)))
    }

    /// Why committed frames find no room in their files, if so.
    #[must_use]
    pub fn full(&self) -> Option<String> {
        self.core.first(|state| state.stuck().filter(|stuck| stuck.is_full).map(|stuck| stuck.why))
    }

    /// The first error of a shard that was given up: a write or sync failed, or its file cannot be read. Nothing but
    /// a new start cures it, as what is on the disk is not known any more.
    #[must_use]
    pub fn failure(&self) -> Option<Error> {
        self.core.first(|state| state.poisoned().err())
    }

    /// True where nothing is broken and the same may succeed later: no room, too much at once, or another program's
    /// lock.
    #[must_use]
    pub fn is_passing(&self, error: &Error) -> bool {
        Fault::of(&*self.shared.config.disk, error) != Fault::Fatal
    }

    /// Marks a key whose last write before a restart may or may not have been acknowledged: local reads of it fail
    /// with [`Error::Unsettled`] until [`Manager::settle`]. Opens no file.
    pub fn unsettle(&self, shard: &ShardId, key: &Key) {
        self.core.state(shard).unsettle([key.clone()]);
    }

    /// Lets local reads of a key through again.
    pub fn settle(&self, shard: &ShardId, key: &Key) {
        if let Some(state) = self.core.known(shard) {
            state.settle(key);
        }
    }

    /// Shows clients, and those who watch, what this node accepted on its own with this version: until that or a higher one is
    /// committed. The file must hold nothing as new. Opens no file.
    pub fn show(&self, shard: &ShardId, key: &Key, op: &Op, upd: Ballot) {
        self.core.show(shard, key, op, upd);
    }

    /// Shows it no more, as it was overtaken by something that is no row here.
    pub fn hide(&self, shard: &ShardId, key: &Key, upd: Ballot) {
        self.core.hide(shard, key, upd);
    }

    /// Blocks until every frame committed before the call is in its shard file, and synced. After that a journal may
    /// forget them. An error says that it may not: the disk is full, or a shard was spoilt by a failed write or sync.
    pub fn sync_all(&self) -> Result<(), Error> {
        self.sync_all_but(&BTreeSet::new())
    }

    /// The same, for a journal that has `carried` along what waits for the files of these shards.
    pub(crate) fn sync_all_but(&self, carried: &BTreeSet<ShardId>) -> Result<(), Error> {
        self.shared.check_open()?;
        sync_all(&self.core, carried)
    }

    /// The same as [`Shard::close`].
    pub async fn close_shard(&self, shard: &Arc<Shard>) -> Result<(), Error> {
        shard.close().await
    }

    /// Applies what waits, syncs and closes every shard. Safe to call twice; everything else returns
    /// [`Error::Closed`] from then on.
    pub async fn close(&self) -> Result<(), Error> {
        let _closing = self.closing.lock().await;
        if !self.shared.set_closed() {
            return Ok(());
        }
        let (core, appliers) = (Arc::clone(&self.core), std::mem::take(&mut *self.appliers.lock()));
        blocking::spawn(move || close_all(&core, appliers)).await.unwrap_or(Err(Error::Closed))
    }
}

impl Drop for Manager {
    fn drop(&mut self) {
        if self.shared.set_closed()
            && let Err(error) = close_all(&self.core, std::mem::take(&mut *self.appliers.lock()))
        {
            tracing::warn!(%error, "a store that was dropped without being closed did not write everything out");
        }
    }
}

impl Subscriber for Manager {
    fn on_commit(&self, frame: &Frame) {
        self.core.on_commit(std::slice::from_ref(frame));
    }

    fn on_commit_together(&self, frames: &[Frame]) {
        self.core.on_commit(frames);
    }
}

/// The subscription of a manager: does not keep it alive.
struct Subscription(Weak<Core>);

impl Subscriber for Subscription {
    fn on_commit(&self, frame: &Frame) {
        self.on_commit_together(std::slice::from_ref(frame));
    }

    fn on_commit_together(&self, frames: &[Frame]) {
        if let Some(core) = self.0.upgrade() {
            core.on_commit(frames);
        }
    }
}

fn sync_all(core: &Arc<Core>, carried: &BTreeSet<ShardId>) -> Result<(), Error> {
    applier::run_inline(core);
    let number = core.shared.backlog.arrived.load(Ordering::SeqCst);
    // What a file that failed should have held is fetched from others.
    for state in
        core.states().iter().filter(|state| !state.is_given_up.load(Ordering::Acquire) && !carried.contains(&state.id))
    {
        state.overlay.wait_past(number, || {
            state.poisoned()?;
            match state.stuck() {
                Some(stuck) => Err(stuck.into()),
                None => core.shared.check_open(),
            }
        })?;
    }
    core.sync_files(carried)
}

fn close_all(core: &Arc<Core>, appliers: Vec<Worker>) -> Result<(), Error> {
    core.shared.queue.stop();
    // Each ends once it has nothing left to apply.
    drop(appliers);
    applier::run_inline(core);
    let mut first = Ok(());
    for state in core.states() {
        let closed = core.close_shard(&state, |_| true).map(drop).and_then(|()| state.poisoned());
        let stuck = state.stuck().filter(|_| !state.overlay.is_empty());
        let unapplied = stuck.map_or(Ok(()), |stuck| Err(stuck.into()));
        first = first.and(closed).and(unapplied);
    }
    first.and(core.sync_files(&BTreeSet::new()))
}

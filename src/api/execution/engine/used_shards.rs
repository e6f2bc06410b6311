//! Decides which of the shards that its clients use a group's observer copies. Each used shard has a task, which fetches its copy and gives it up.
//!
//! A shard is copied if it fits the disk, and is within `store.copy_size_max` or named in `store.copy_shards`. Otherwise it is *remote*.

use std::collections::hash_map::Entry;
use std::sync::Arc;
use std::time::Duration;

use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt, StreamExt};
use outrigger_log::{GroupId, ObserverCopies, Origin};
use parking_lot::Mutex;
use tokio::sync::{Notify, Semaphore, mpsc};
use tokio_util::task::TaskTracker;

use super::queries::{LeaderQuery, ask};
use crate::blocking;
use crate::store::feed::Feed;
use crate::store::{self, Store};
use crate::types::{KeyMap, ShardId};

/// Further shards of the group are used without a copy.
const USED_MAX: usize = 1 << 15;
/// In all groups together.
const FETCHES_MAX: usize = 8;
/// A shard that was too large is copied once this many times its size is allowed, so that one near the bound does not flap.
const RETURN_FACTOR: u64 = 2;
/// How often a copy that is written is measured, and how soon a fetch that has failed is tried again.
const CHECK_EVERY: Duration = Duration::from_secs(1);
/// Each further failure doubles that wait, up to this. A shard that was too large waits as long.
const RETRY_AFTER_MAX: Duration = Duration::from_secs(60);

/// The settings of a node's copies.
pub(crate) struct CopySettings {
    /// `store.copy_size_max`.
    bytes_max: Option<u64>,
    /// By `store.copy_shards`.
    pub(super) is_named: NamedShards,
    unused_drop_after: Duration,
    fetches: Semaphore,
}

type NamedShards = Box<dyn Fn(&ShardId) -> bool + Send + Sync>;

impl CopySettings {
    pub(crate) fn new(bytes_max: Option<u64>, is_named: NamedShards, unused_drop_after: Duration) -> Self {
        Self { bytes_max, is_named, unused_drop_after, fetches: Semaphore::new(FETCHES_MAX) }
    }
}

pub(super) struct UsedShards {
    group: GroupId,
    pub(super) copies: Arc<ObserverCopies>,
    store: Arc<Store>,
    settings: Arc<CopySettings>,
    used: Mutex<KeyMap<ShardId, ShardUse>>,
    /// The shards that need a task. [`USED_MAX`] bounds them.
    new: (mpsc::UnboundedSender<ShardId>, Mutex<Option<mpsc::UnboundedReceiver<ShardId>>>),
    /// A shard has got its copy, or has become remote.
    decided: Notify,
    /// The work on files that is under way. It is closed once this node is to have no copies any more.
    file_work: TaskTracker,
}

struct ShardUse {
    is_remote: bool,
    /// It was used since its task has last looked.
    is_recent: bool,
    /// The disk is filling up, and this is the largest copy.
    needs_room: bool,
    /// Has its task look at the copy.
    check: Arc<Notify>,
}

/// What the tasks need beside their shards.
#[derive(Clone, Copy)]
pub(super) struct Surroundings<'a> {
    pub(super) origin: &'a Origin,
    pub(super) feed: &'a Feed,
    pub(super) timeout: Duration,
}

/// Why a shard has no copy.
enum NoCopy {
    TooLarge,
    Failed(String),
}

impl UsedShards {
    pub(super) fn new(
        group: GroupId,
        copies: Arc<ObserverCopies>,
        store: Arc<Store>,
        settings: Arc<CopySettings>,
    ) -> Self {
        let ((sender, receiver), (used, decided)) = (mpsc::unbounded_channel(), Default::default());
        let new = (sender, Mutex::new(Some(receiver)));
        Self { group, copies, store, settings, used, new, decided, file_work: TaskTracker::new() }
    }

    /// Returns whether this use has begun a copy.
    pub(super) fn note_use(&self, shard: &ShardId) -> bool {
        let mut used = self.used.lock();
        if let Some(known) = used.get_mut(shard) {
            known.is_recent = true;
            return false;
        }
        if used.len() >= USED_MAX {
            return false;
        }
        let is_remote = self.bytes_max(shard) == 0;
        used.insert(shard.clone(), ShardUse { is_remote, is_recent: true, needs_room: false, check: Arc::default() });
        self.new.0.send(shard.clone()).is_ok() && !is_remote
    }

    /// Counts as a use, if the shard is used already.
    pub(super) fn has_copy(&self, shard: &ShardId) -> bool {
        let is_lost = self.store.is_missing_rows(shard);
        self.with_use(shard, |known| {
            known.is_recent = true;
            if is_lost {
                known.check.notify_one();
            }
        });
        !is_lost && self.copies.is_complete(shard)
    }

    pub(super) fn is_held(&self, shard: &ShardId) -> bool {
        self.with_use(shard, |known| !known.is_remote).unwrap_or_else(|| self.copies.is_complete(shard))
    }

    pub(super) fn is_remote(&self, shard: &ShardId) -> bool {
        let used = self.used.lock();
        used.get(shard).map_or_else(|| used.len() >= USED_MAX || self.bytes_max(shard) == 0, |known| known.is_remote)
    }

    /// Sorted.
    pub(super) fn remote_shards(&self) -> Vec<ShardId> {
        let used = self.used.lock();
        let mut shards: Vec<_> =
            used.iter().filter(|(_, known)| known.is_remote).map(|(shard, _)| shard.clone()).collect();
        shards.sort_unstable();
        shards
    }

    /// Uses the shard, and waits until it has its copy or is remote.
    pub(super) async fn decide(&self, shard: &ShardId) {
        loop {
            let decided = self.decided.notified();
            self.note_use(shard);
            if self.is_remote(shard) || self.has_copy(shard) {
                return;
            }
            decided.await;
        }
    }

    /// Never ends. Call it once.
    pub(super) async fn run(&self, around: Surroundings<'_>) {
        let Some(mut new) = self.new.1.lock().take() else { return };
        // A voter that has lost a group must not fetch it again. So other files than these are removed, unless a client uses them.
        let files = self.files().await.unwrap_or_default();
        let named = files.iter().filter(|shard| (self.settings.is_named)(shard));
        named.chain(&self.copies.complete()).for_each(|shard| _ = self.note_use(shard));
        let tasks = async {
            let mut running = FuturesUnordered::new();
            loop {
                tokio::select! {
                    biased;
                    Some(shard) = new.recv() => running.push(self.keep_while_used(shard, around)),
                    Some(()) = running.next() => {}
                }
            }
        };
        tokio::join!(biased; tasks, self.copies.compact(), self.report_changes(), self.remove_unused(files, around));
    }

    async fn files(&self) -> Result<Vec<ShardId>, store::Error> {
        let mut shards = self.off_thread(Store::all_shards_with_lost).await?;
        shards.retain(|shard| self.group.has(shard));
        Ok(shards)
    }

    /// Begins once a majority of the group has answered, so that these are not the last files of their shards.
    async fn remove_unused(&self, mut files: Vec<ShardId>, around: Surroundings<'_>) {
        files.retain(|shard| self.with_use(shard, |_| ()).is_none());
        while !files.is_empty() && around.origin.catch_up(around.timeout).await.is_err() {
            tokio::time::sleep(CHECK_EVERY).await;
        }
        for shard in files {
            if let Entry::Vacant(unused) = self.used.lock().entry(shard.clone()) {
                unused.insert(ShardUse { is_remote: true, is_recent: false, needs_room: false, check: Arc::default() });
                let _ = self.new.0.send(shard);
            }
        }
    }

    /// Makes all shards remote for good. [`Self::run`] must have been dropped.
    pub(super) async fn give_up_all(&self, origin: &Origin) {
        self.file_work.close();
        self.file_work.wait().await;
        let used: Vec<_> = self.used.lock().keys().cloned().collect();
        for shard in used.iter().chain(&self.copies.complete()) {
            self.set_remote(shard, true);
            self.copies.give_up(origin, shard).await;
        }
    }

    /// Waits until their files are gone. No journal may say any more that they are complete.
    pub(super) async fn remove_files(&self) {
        loop {
            let shards = self.files().await;
            let mut obstacle = shards.as_ref().err().map(ToString::to_string);
            for shard in shards.unwrap_or_default() {
                // A file that has failed is set aside later.
                if !self.discard(&shard).await && !self.store.is_missing_rows(&shard) {
                    obstacle = Some(format!("the file of {shard} is in use"));
                }
            }
            let Some(why) = obstacle else { return };
            tracing::warn!(why, "this node becomes a voter once its copies are removed");
            tokio::time::sleep(CHECK_EVERY).await;
        }
    }

    async fn report_changes(&self) {
        loop {
            for shard in self.copies.changed().await {
                self.with_use(&shard, |known| known.check.notify_one());
            }
            if self.store.is_short_of_room_for_copies() {
                let shards = self.copies.complete();
                if let Ok(Some(largest)) =
                    self.off_thread(move |store| Ok(store.largest_worth_discarding(&shards))).await
                {
                    self.with_use(&largest, |known| (known.needs_room = true, known.check.notify_one()));
                }
            }
            tokio::time::sleep(CHECK_EVERY).await;
        }
    }

    async fn keep_while_used(&self, shard: ShardId, around: Surroundings<'_>) {
        let mut is_used = self.with_use(&shard, |known| known.is_recent).unwrap_or(false);
        loop {
            if std::mem::replace(&mut is_used, true) {
                tokio::select! {
                    biased;
                    () = self.keep(&shard, around).boxed() => {}
                    () = self.until_unused(&shard, around.feed) => {}
                }
            }
            let (is_gone, mut used) = (self.give_up(&shard, around.origin).await, self.used.lock());
            if is_gone && used.get(&shard).is_some_and(|known| !known.is_recent) {
                return drop(used.remove(&shard));
            }
        }
    }

    /// A copy that `store.copy_shards` names stays: it is there for an outage, in which it could not be fetched again.
    async fn until_unused(&self, shard: &ShardId, feed: &Feed) {
        loop {
            tokio::time::sleep(self.settings.unused_drop_after / 2).await;
            let was_used = self.with_use(shard, |known| std::mem::take(&mut known.is_recent)).unwrap_or(false);
            if !was_used && !(self.settings.is_named)(shard) && !feed.is_watched(shard) {
                return;
            }
        }
    }

    /// Never ends.
    async fn keep(&self, shard: &ShardId, around: Surroundings<'_>) {
        let (mut factor, mut retry_after) = (1, CHECK_EVERY);
        loop {
            let why = match self.fetch_if_it_fits(shard, factor, around).await {
                Ok(()) => {
                    (factor, retry_after) = (1, CHECK_EVERY);
                    self.set_remote(shard, false);
                    let Some(why) = self.until_lost(shard).await else { continue };
                    why
                }
                Err(why) => why,
            };
            self.set_remote(shard, true);
            match why {
                NoCopy::TooLarge => {
                    (factor, retry_after) = (RETURN_FACTOR, RETRY_AFTER_MAX);
                    if self.give_up(shard, around.origin).await && self.bytes_max(shard) == 0 {
                        return std::future::pending().await;
                    }
                }
                NoCopy::Failed(why) => {
                    self.copies.give_up(around.origin, shard).await;
                    tracing::info!(%shard, why, "this node has no copy of the shard for now");
                    if !around.origin.has_leader() || around.origin.is_cut_off() {
                        around.origin.leader_found().await;
                        continue;
                    }
                }
            }
            tokio::time::sleep(retry_after).await;
            retry_after = RETRY_AFTER_MAX.min(2 * retry_after);
        }
    }

    async fn fetch_if_it_fits(&self, shard: &ShardId, factor: u64, around: Surroundings<'_>) -> Result<(), NoCopy> {
        let (bytes_max, id) = (self.bytes_max(shard), shard.clone());
        if self.store.is_missing_rows(shard) {
            self.copies.give_up(around.origin, shard).await;
            self.off_thread(move |store| store.replace_failed_file(&id)).await.map_err(failed)?;
        }
        if bytes_max == 0 {
            return Err(NoCopy::TooLarge);
        }
        if self.copies.is_complete(shard) {
            return Ok(());
        }
        let _permit = self.settings.fetches.acquire().await;
        let (bytes, _): (u64, _) =
            ask(around.origin, &LeaderQuery::CopyBytes(shard.clone()), around.timeout).await.map_err(failed)?;
        if bytes.saturating_mul(factor) > bytes_max || !self.store.has_room_for_copy(bytes.saturating_mul(factor)) {
            return Err(NoCopy::TooLarge);
        }
        if !(self.copies.give_up(around.origin, shard).await && self.discard(shard).await) {
            return Err(failed("its earlier file is in use, or the disk is full"));
        }
        self.set_remote(shard, false);
        self.copies.fetch(around.origin, shard, around.timeout).await.map_err(failed)
    }

    /// `None` if the copy has to be fetched again.
    async fn until_lost(&self, shard: &ShardId) -> Option<NoCopy> {
        let (check, bytes_max) = (self.with_use(shard, |known| Arc::clone(&known.check))?, self.bytes_max(shard));
        while self.copies.is_complete(shard) && !self.store.is_missing_rows(shard) {
            let id = shard.clone();
            let is_too_large = async {
                bytes_max < u64::MAX
                    && self.off_thread(move |store| store.copy_bytes(&id)).await.is_ok_and(|bytes| bytes > bytes_max)
            };
            let cause = match self.with_use(shard, |known| std::mem::take(&mut known.needs_room))? {
                true => "the disk is filling up",
                false if is_too_large.await => "it is larger than store.copy_size_max",
                false => {
                    check.notified().await;
                    continue;
                }
            };
            tracing::info!(%shard, "this node goes on without a copy of the shard: {cause}");
            return Some(NoCopy::TooLarge);
        }
        None
    }

    /// Returns whether the shard's file is gone. One that is being read stays for now.
    async fn give_up(&self, shard: &ShardId, origin: &Origin) -> bool {
        self.set_remote(shard, true);
        self.copies.give_up(origin, shard).await && self.discard(shard).await
    }

    async fn discard(&self, shard: &ShardId) -> bool {
        let id = shard.clone();
        let discard = move |store: &Store| {
            if store.exists(&id) {
                // A file that waits for space is discarded with its waiting rows.
                let _ = store.shard(&id).flush();
                if !store.discard_file(&id, || true, |_| false)? {
                    return Ok(false);
                }
            }
            store.reset_flush_version(&id);
            Ok(true)
        };
        self.off_thread(discard).await.unwrap_or(false)
    }

    fn set_remote(&self, shard: &ShardId, is_remote: bool) {
        self.with_use(shard, |known| known.is_remote = is_remote);
        self.decided.notify_waiters();
    }

    fn bytes_max(&self, shard: &ShardId) -> u64 {
        if self.file_work.is_closed() {
            return 0;
        }
        self.settings.bytes_max.filter(|_| !(self.settings.is_named)(shard)).unwrap_or(u64::MAX)
    }

    fn with_use<T>(&self, shard: &ShardId, change: impl FnOnce(&mut ShardUse) -> T) -> Option<T> {
        self.used.lock().get_mut(shard).map(change)
    }

    async fn off_thread<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Store) -> Result<T, store::Error> + Send + 'static,
    ) -> Result<T, store::Error> {
        let (store, token) = (Arc::clone(&self.store), self.file_work.token());
        blocking::run(move || (work(&store), drop(token)).0).await.unwrap_or(Err(store::Error::Closed))
    }
}

fn failed(why: impl ToString) -> NoCopy {
    NoCopy::Failed({ why }.to_string())
}

//! Keeps a published message from overtaking the writes that came before it.
//!
//! A node remembers the versions that it committed most recently. Before it sends a message to a peer, it sends the versions of the
//! message's org that it has not sent yet. The peer delivers the message once its own copy has those versions, or after a bounded wait.
//!
//! On the Raft logs, one version stands for all earlier writes of its group, and the peer's next local read waits in place of the message.

use std::collections::{BTreeSet, VecDeque};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use outrigger_log::{GroupId, PerGroup};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::sync::Notify;

use crate::clock::Clock;
use crate::replication::Replicator;
use crate::replication::quorum::DriverAccess;
use crate::store::{Frame, Store, Subscriber};
use crate::types::{Ballot, Key, KeyMap, Org, ShardId};

/// How many commits are remembered. A peer does not wait for older ones. It usually has them once it has the newer ones, because a node
/// announces its commits in order.
const REMEMBERED_MAX: usize = 4_096;
/// The size limit of the list of newest commits that precedes one message.
const LISTED_BYTES_MAX: usize = 128 * 1024;
/// A peer does not wait for a write that this node committed longer ago. Its version does not tell that: see rule 5 of docs/protocol.md.
const AGE_MAX: Duration = Duration::from_secs(70);
/// The longest that a message waits, from its arrival on.
pub(super) const WAIT_MAX: Duration = Duration::from_secs(1);

/// Stands for all keys of a shard, in the commit of a flush. No row has it.
fn flush_key() -> Key {
    Key::internal(format_args!("flush"))
}

/// One commit: the shard, the key, and the version that was written.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) struct KeyVersion(pub(super) ShardId, pub(super) Key, pub(super) Ballot);

impl KeyVersion {
    pub(super) fn org(&self) -> &Org {
        let Self(shard, ..) = self;
        &shard.org
    }

    /// On the Raft logs, the key is a group's number.
    pub(super) fn of_group(&self) -> Option<(GroupId, Ballot)> {
        let Self(_, key, version) = self;
        Some((key.as_str().parse::<u8>().ok()?.try_into().ok()?, *version))
    }

    /// The approximate memory that this takes, in bytes.
    pub(super) fn weight(&self) -> usize {
        let Self(_, key, _) = self;
        size_of::<Self>() + key.as_str().len()
    }

    /// Whether local reads see this version. A file that has failed for good counts as yes, because reads will not be answered from it.
    async fn is_visible_in(&self, store: &Store) -> bool {
        let Self(shard, key, version) = self;
        // The store forgets a flush once its rows are deleted. Then the GC floor is above it, which the lookup below finds.
        if *key == flush_key() && store.flush_version(shard) >= *version {
            return true;
        }
        // `Ok(None)` means that the stored version is not known without waiting for the file. Then the row is read ahead first.
        let would_block = store.would_block(shard, || vec![key.clone()]);
        let mut stored = if would_block { Ok(None) } else { store.committed_row_without_opening(shard, key) };
        if matches!(stored, Ok(None)) {
            stored = store
                .read_ahead(shard, vec![key.clone()])
                .await
                .and_then(|()| store.committed_row_without_opening(shard, key));
        }
        match stored {
            Ok(Some(stored)) => stored.ballot() >= *version,
            Ok(None) => true,
            Err(error) => !store.is_transient(&error),
        }
    }
}

/// This node's most recent commits. They include those proposed by other nodes, which may have acted for this node's clients.
pub(super) struct RecentCommits {
    clock: Arc<dyn Clock>,
    on_log: OnceLock<Mutex<GroupVersions>>,
    ring: Mutex<CommitRing>,
    committed: Arc<CommitSignal>,
}

/// The last version that this node has seen in each group.
struct GroupVersions {
    read: Box<dyn Fn(GroupId) -> Ballot + Send>,
    /// As last read, each with the number of changes so far.
    known: PerGroup<(Ballot, u64)>,
    changes: u64,
}

impl GroupVersions {
    /// Those that have changed since the `cursor`, which moves past them.
    fn take_since(&mut self, cursor: &mut u64) -> impl Iterator<Item = (GroupId, Ballot)> {
        for (group, version) in GroupId::all().map(|group| (group, (self.read)(group))) {
            if version != self.known[group].0 {
                self.changes += 1;
                self.known[group] = (version, self.changes);
            }
        }
        let (since, known) = (std::mem::replace(cursor, self.changes), &self.known);
        GroupId::all().filter(move |group| known[*group].1 > since).map(|group| (group, known[group].0))
    }
}

impl std::fmt::Debug for RecentCommits {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("RecentCommits").finish_non_exhaustive()
    }
}

/// The last `REMEMBERED_MAX` commits of all orgs. A commit's *position* is the number of commits before it.
#[derive(Debug, Default)]
struct CommitRing {
    versions: VecDeque<RecentCommit>,
    /// The number of commits so far.
    count: u64,
    /// For each org, the latest of its commits that have left `versions`. Without this, a busy org could push out all commits of a quiet
    /// one, whose next message would then wait for nothing.
    evicted: KeyMap<Org, RecentCommit>,
    /// Those of `versions` that peers have listed. Each is recorded once, or voters would pass it back and forth with every message.
    from_peers: BTreeSet<KeyVersion>,
}

#[derive(Debug)]
struct RecentCommit {
    position: u64,
    /// By the monotonic clock.
    committed_at: Duration,
    version: KeyVersion,
}

impl CommitRing {
    fn push(&mut self, version: KeyVersion, now: Duration) {
        if self.versions.len() == REMEMBERED_MAX {
            self.evict_oldest();
        }
        self.versions.push_back(RecentCommit { position: self.count, committed_at: now, version });
        self.count += 1;
    }

    fn evict_oldest(&mut self) {
        let Some(oldest) = self.versions.pop_front() else { return };
        self.from_peers.remove(&oldest.version);
        // Only an org's latest evicted commit is kept. If the next commit is of the same org, this one would soon be replaced.
        if self.versions.front().is_some_and(|next| next.version.org() == oldest.version.org()) {
            return;
        }
        // Bound the map, if very many orgs write.
        if self.evicted.len() == REMEMBERED_MAX {
            self.evicted.clear();
        }
        self.evicted.insert(oldest.version.org().clone(), oldest);
    }
}

impl Subscriber for RecentCommits {
    fn on_commit(&self, frame: &Frame) {
        // Leave out internal keys. The pages of a large collection are committed together with its head, which is recorded.
        if frame.key.is_internal() {
            return;
        }
        self.add(KeyVersion(frame.shard.clone(), frame.key.clone(), frame.upd));
    }

    fn on_commit_without_copy(&self, frames: &[Frame]) {
        self.on_commit_together(frames);
    }

    fn on_flush(&self, shard: &ShardId, version: Ballot) {
        self.add(KeyVersion(shard.clone(), flush_key(), version));
    }
}

/// Wakes the messages that wait for commits.
#[derive(Debug, Default)]
struct CommitSignal(Notify);

impl Subscriber for CommitSignal {
    fn on_commit(&self, _: &Frame) {
        self.0.notify_waiters();
    }

    fn on_commit_together(&self, _: &[Frame]) {
        self.0.notify_waiters();
    }

    fn on_commit_without_copy(&self, _: &[Frame]) {
        self.0.notify_waiters();
    }

    fn on_flush(&self, _: &ShardId, _: Ballot) {
        self.0.notify_waiters();
    }
}

impl RecentCommits {
    pub(super) fn new(clock: Arc<dyn Clock>) -> Self {
        Self { clock, on_log: OnceLock::new(), ring: Mutex::default(), committed: Arc::default() }
    }

    /// Records each commit before the store shows it, so whoever has seen it there can rely on a later message to list it.
    /// Waiting messages are woken after the store shows it.
    pub(super) fn follow(self: &Arc<Self>, driver: &dyn DriverAccess, replicator: &dyn Replicator) {
        driver.subscribe_first(Arc::clone(self) as _);
        replicator.subscribe(Arc::clone(&self.committed) as _);
    }

    pub(super) fn follow_log(&self, last_version: impl Fn(GroupId) -> Ballot + Send + 'static) {
        self.on_log.get_or_init(|| {
            GroupVersions { read: Box::new(last_version), known: PerGroup::default(), changes: 0 }.into()
        });
    }

    pub(super) fn add(&self, version: KeyVersion) {
        self.ring.lock().push(version, self.clock.monotonic());
    }

    /// The org's recent commits from the position `cursor` on, newest first. Moves the cursor past all commits so far.
    pub(super) fn take_since(&self, org: &Org, cursor: &mut u64) -> Vec<KeyVersion> {
        if let Some(versions) = self.on_log.get() {
            let shard = || ShardId { org: org.clone(), ..ShardId::system() };
            let of_org = |(group, version): (GroupId, _)| {
                Some(KeyVersion(shard(), Key::parse(&group.to_string()).ok()?, version))
            };
            return versions.lock().take_since(cursor).filter_map(of_org).collect();
        }
        let ring = self.ring.lock();
        let since = *cursor;
        *cursor = ring.count;
        let new_count = usize::try_from(ring.count - since).unwrap_or(usize::MAX);
        let in_ring = ring.versions.iter().rev().take(new_count);
        let evicted = ring.evicted.get(org).filter(|commit| commit.position >= since);
        let now = self.clock.monotonic();
        let is_recent_in_org =
            |commit: &&RecentCommit| commit.version.org() == org && now <= commit.committed_at + AGE_MAX;
        let mut bytes = 0;
        let fits = |version: &&KeyVersion| {
            bytes += version.weight();
            bytes <= LISTED_BYTES_MAX
        };
        in_ring
            .chain(evicted)
            .filter(is_recent_in_org)
            .map(|commit| &commit.version)
            .take_while(fits)
            .cloned()
            .collect()
    }

    /// Records a peer's commits, for a voter that forwards that peer's messages to other nodes. Commits of shards that this node holds
    /// in a sound file are skipped: it has recorded them already, unless the message has used up its time to wait for them.
    pub(super) fn add_from_peer(&self, versions: &[KeyVersion], store: &Store, replicator: &dyn Replicator) {
        let is_recorded = |shard: &ShardId| replicator.has_or_is_fetching_copy(shard) && !store.is_missing_rows(shard);
        for version in versions.iter().rev().filter(|KeyVersion(shard, ..)| !is_recorded(shard)) {
            let mut ring = self.ring.lock();
            if ring.from_peers.insert(version.clone()) {
                ring.push(version.clone(), self.clock.monotonic());
            }
        }
    }

    /// Waits until a peer's commits are visible to this node's local reads.
    pub(super) async fn wait_until_visible(&self, versions: &[KeyVersion], store: &Store, replicator: &dyn Replicator) {
        // Wait only for shards that this node holds. The first read of any other shard fetches it from a majority.
        for version in versions.iter().filter(|KeyVersion(shard, ..)| replicator.has_or_is_fetching_copy(shard)) {
            loop {
                let committed = self.committed.0.notified();
                if version.is_visible_in(store).await {
                    break;
                }
                committed.await;
            }
            tokio::task::coop::consume_budget().await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::clock::ManualClock;
    use crate::store::update::Op;

    /// Commits a version that reads as a time long past.
    fn commit(recent: &RecentCommits, org: &str, key: &str) {
        let (shard, key, upd) = (ShardId::parse(org, "n").unwrap(), Key::parse(key).unwrap(), Ballot(2));
        recent.on_commit(&Frame { shard, seq: 0, key, op: Op::Del, upd, ballot: upd });
    }

    #[tokio::test]
    async fn a_flush_that_the_store_has_forgotten_is_visible() {
        let dir = tempfile::tempdir().unwrap();
        let (store, shard) = (Store::new(dir.path()).unwrap(), ShardId::parse("acme", "n").unwrap());
        let (file, flush) = (store.get(&shard).await.unwrap(), KeyVersion(shard, flush_key(), Ballot(2)));
        assert!(!flush.is_visible_in(&store).await);
        file.raise_floor(Ballot(3), &[]).unwrap();
        assert!(flush.is_visible_in(&store).await);
    }

    #[tokio::test]
    async fn a_transient_error_does_not_end_the_wait() {
        let dir = tempfile::tempdir().unwrap();
        let (store, shard) = (Store::new(dir.path()).unwrap(), ShardId::parse("acme", "n").unwrap());
        let file = store.get(&shard).await.unwrap();
        file.put("other", "v").await.unwrap();
        store.close_shard(&file).await.unwrap();
        // A file of a newer format gives such an error at once.
        let other_program = rusqlite::Connection::open(file.path()).unwrap();
        other_program.execute_batch("REPLACE INTO outrigger_meta VALUES ('format', 999)").unwrap();
        assert!(store.read_ahead(&shard, Vec::new()).await.is_err_and(|error| store.is_transient(&error)));
        assert!(!KeyVersion(shard, Key::parse("price").unwrap(), Ballot(2)).is_visible_in(&store).await);
    }

    #[test]
    fn each_recent_commit_of_the_org_is_listed_once() {
        let clock = ManualClock::new(1_700_000_000_000_000_000);
        let (recent, acme, mut cursor) = (RecentCommits::new(clock.clone()), Org::parse("acme").unwrap(), 0);
        let mut list = || -> Vec<_> {
            recent.take_since(&acme, &mut cursor).iter().map(|KeyVersion(_, key, _)| key.as_str().to_owned()).collect()
        };
        // "a" is a minute old, which is within `AGE_MAX`. "old" is beyond it, and "b" is another org's.
        for (org, key) in [("acme", "old"), ("acme", "a"), ("other", "b"), ("acme", "c")] {
            clock.advance(Duration::from_secs(30));
            commit(&recent, org, key);
        }
        assert_eq!(list(), ["c", "a"]);
        assert!(list().is_empty());
        // After many commits with 200-byte keys, the list is cut to its size limit, begins with the newest, and the ring stays bounded.
        (0..3 * REMEMBERED_MAX).for_each(|n| commit(&recent, "acme", &format!("{n:0200}")));
        let newest = list();
        assert!(newest.len() * 200 < LISTED_BYTES_MAX && newest[0].parse() == Ok(3 * REMEMBERED_MAX - 1));
        assert_eq!(recent.ring.lock().versions.len(), REMEMBERED_MAX);
        // An org's last commit is still listed, once, after another org's commits have pushed it out of the ring.
        commit(&recent, "acme", "price");
        (0..2 * REMEMBERED_MAX).for_each(|_| commit(&recent, "other", "k"));
        assert_eq!(
            (list(), list().len()),
            (vec!["price".to_owned()], 0),
            "listed once, although other orgs have filled the ring"
        );
    }
}

//! A node's copies of a group's shards, and when they may be read. A voter has one of every shard, and an observer of some that it uses.

use std::convert::Infallible;
use std::sync::atomic::{AtomicI64, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use async_trait::async_trait;
use futures_util::future::select_all;
use outrigger_log::{Failure, GroupId, Replica, VoterCopy};
use parking_lot::RwLock;
use tokio_util::sync::CancellationToken;

use super::used_shards::{CopySettings, Surroundings, UsedShards};
use super::{Engine, LogGroup, LogRole};
use crate::replication::register::{FreshReads, ReadVersion};
use crate::store::{Rejection, Store};
use crate::types::{Ballot, ShardId};

/// How soon a voter that has just started asks again whether it has caught up.
const CATCH_UP_AGAIN_AFTER: Duration = Duration::from_millis(100);

pub(super) struct NodeCopies {
    group: GroupId,
    role: RwLock<CopyRole>,
    store: Arc<Store>,
    settings: Arc<CopySettings>,
    /// Cancelled once a voter has caught up after its start. An observer need not.
    caught_up: CancellationToken,
    /// The latest version that a message has followed.
    announced: AtomicI64,
}

#[derive(Clone)]
enum CopyRole {
    /// The replica is weak, because it holds the service, which holds this.
    Voter(Arc<VoterCopy>, Weak<Replica>),
    Observer(Arc<UsedShards>),
    /// The files are still those of an earlier release.
    Converting,
}

impl CopyRole {
    fn new(group: GroupId, role: &LogRole, store: &Arc<Store>, settings: &Arc<CopySettings>) -> Self {
        match role {
            LogRole::Voter(replica) => Self::Voter(Arc::clone(replica.copy()), Arc::downgrade(replica)),
            LogRole::Observer(copies, _) => Self::Observer(Arc::new(UsedShards::new(
                group,
                Arc::clone(copies),
                Arc::clone(store),
                Arc::clone(settings),
            ))),
        }
    }
}

impl NodeCopies {
    /// A node has no role while its data is being converted.
    pub(super) fn new(group: GroupId, role: Option<&LogRole>, store: Arc<Store>, settings: Arc<CopySettings>) -> Self {
        let (caught_up, announced) = Default::default();
        let role = role.map_or(CopyRole::Converting, |role| CopyRole::new(group, role, &store, &settings));
        Self { group, role: RwLock::new(role), store, settings, caught_up, announced }
    }

    pub(super) fn set_role(&self, role: &LogRole) {
        *self.role.write() = CopyRole::new(self.group, role, &self.store, &self.settings);
        if matches!(role, LogRole::Observer(..)) {
            // None of its files is a complete copy yet, be it half restored or not.
            self.lost_shards().for_each(|shard| self.store.end_restoring(&shard));
        }
    }

    fn lost_shards(&self) -> impl Iterator<Item = ShardId> {
        self.store.shards_missing_rows().into_iter().filter(|shard| self.group.has(shard))
    }

    fn role(&self) -> CopyRole {
        self.role.read().clone()
    }

    pub(super) fn replica(&self) -> Option<Arc<Replica>> {
        if let CopyRole::Voter(_, replica) = &*self.role.read() { replica.upgrade() } else { None }
    }

    /// Returns whether this use has begun a copy.
    pub(super) fn note_use(&self, shard: &ShardId) -> bool {
        matches!(&*self.role.read(), CopyRole::Observer(used) if used.note_use(shard))
    }

    pub(super) fn has_copy(&self, shard: &ShardId) -> bool {
        match &*self.role.read() {
            CopyRole::Voter(copy, _) => copy.is_complete() && !self.store.is_missing_rows(shard),
            CopyRole::Observer(used) => used.has_copy(shard),
            CopyRole::Converting => false,
        }
    }

    /// Whether this node has a copy, or may soon have one.
    pub(super) fn is_held(&self, shard: &ShardId) -> bool {
        match &*self.role.read() {
            CopyRole::Voter(..) => true,
            CopyRole::Observer(used) => used.is_held(shard),
            CopyRole::Converting => false,
        }
    }

    /// A voter that lags uses its shards like a node without copies, so that its clients do not wait for it.
    pub(super) fn is_remote(&self, shard: &ShardId) -> bool {
        match self.role() {
            CopyRole::Voter(copy, _) => !self.has_copy(shard) && !copy.is_replaying(),
            CopyRole::Observer(used) => used.is_remote(shard),
            CopyRole::Converting => true,
        }
    }

    fn version(&self) -> Ballot {
        match &*self.role.read() {
            CopyRole::Voter(copy, _) => copy.version(),
            CopyRole::Observer(used) => used.copies.version(),
            CopyRole::Converting => Ballot::ZERO,
        }
    }

    /// The store has all of the shard's writes up to this version. Asking is no use of the shard.
    pub(super) fn complete_upto(&self, shard: &ShardId) -> Ballot {
        match &*self.role.read() {
            _ if self.store.is_missing_rows(shard) => Ballot::ZERO,
            CopyRole::Voter(copy, _) => copy.version(),
            CopyRole::Observer(used) => {
                let version = used.copies.version();
                if used.copies.is_complete(shard) { version } else { Ballot::ZERO }
            }
            CopyRole::Converting => Ballot::ZERO,
        }
    }

    pub(super) fn remote_shards(&self) -> Vec<ShardId> {
        if let CopyRole::Observer(used) = &*self.role.read() { used.remote_shards() } else { Vec::new() }
    }

    pub(super) fn has_every_shard(&self) -> bool {
        matches!(&*self.role.read(), CopyRole::Voter(copy, _) if copy.is_complete())
            && self.lost_shards().next().is_none()
    }
}

impl LogGroup {
    /// This node's store has every write of the shard up to this version. `None` unless it has a copy that may be read.
    pub(in crate::api) fn copy_version(&self, shard: &ShardId) -> Option<Ballot> {
        let version = self.copies.version();
        self.copies.has_copy(shard).then_some(version)
    }

    /// The same, without counting as a use of the shard.
    pub(crate) fn complete_version(&self, shard: &ShardId) -> Option<Ballot> {
        let version = self.copies.complete_upto(shard);
        let is_behind = matches!(self.copies.role(), CopyRole::Voter(copy, _) if !copy.is_complete());
        (version != Ballot::ZERO && !is_behind).then_some(version)
    }

    /// Whether this node has a copy of the shard, or may soon have one.
    pub(crate) fn holds(&self, shard: &ShardId) -> bool {
        self.copies.is_held(shard)
    }

    /// No client of this node has seen a later write of this group, or a message that follows one.
    pub(in crate::api) fn last_seen_version(&self) -> Ballot {
        Ballot(self.copies.announced.load(Ordering::SeqCst)).max(self.origin.last_version()).max(self.copies.version())
    }

    /// A message follows the writes up to this version. Waits until the next local read will show them: by the copy, or by the leader.
    pub(in crate::api) async fn on_announced(&self, version: Ballot) {
        self.copies.announced.fetch_max(version.0, Ordering::SeqCst);
        if self.copies.version() < version {
            self.origin.fall_behind();
            self.origin.leader_found().await;
        }
    }

    /// Whether a local read that begins now has to go to the leader. Its answer brings the copies up to date.
    pub(super) fn is_copy_behind(&self) -> bool {
        let is_durable = !matches!(&*self.copies.role.read(), CopyRole::Voter(copy, _) if !copy.begin_read());
        // A client that tracks its keys must hear of the next write. Until the subscription holds, only a read behind it ensures that.
        !(is_durable && self.origin.is_current() && !self.is_subscribing() || self.origin.is_cut_off())
    }

    /// Waits until it is decided whether the shard has a copy. An error says why it has none.
    pub(super) async fn wait_for_copy(&self, shard: &ShardId) -> Result<(), Rejection> {
        match self.copies.role() {
            CopyRole::Voter(copy, _) => copy.replayed().await,
            CopyRole::Observer(used) => tokio::select! {
                biased;
                () = used.decide(shard) => {}
                () = self.origin.cut_off() => {
                    return Err(Rejection::NoQuorum(format!("this node has no copy of {shard} yet, and {}", Failure::NoLeader)));
                }
            },
            CopyRole::Converting => {}
        }
        self.copies.has_copy(shard).then_some(()).ok_or_else(|| Rejection::needs_copy(shard))
    }

    /// Waits until the copies have every write that was acknowledged before the call, or are not read until they have.
    pub(crate) async fn catch_up_copies(&self) -> Result<(), Rejection> {
        self.origin.catch_up(self.timeout_default).await.map_err(|failure| match self.failure_of_read(failure) {
            why @ Failure::NoLeader => Rejection::NoQuorum(why.to_string()),
            why => Rejection::Busy(why.to_string()),
        })
    }

    pub(super) fn is_converting(&self) -> bool {
        matches!(*self.copies.role.read(), CopyRole::Converting)
    }

    /// Whether a voter has had all writes at some time since its start. True on an observer.
    pub(crate) fn has_caught_up_once(&self) -> bool {
        self.copies.caught_up.is_cancelled()
    }

    /// Waits for that.
    pub(super) async fn caught_up_once(&self) {
        self.copies.caught_up.cancelled().await;
    }

    /// Call it once for each role.
    pub(crate) async fn keep_copies(&self) -> Infallible {
        match self.copies.role() {
            // A new disk is not read before it has caught up once. That must not wait for the first read, which may come in an outage.
            CopyRole::Voter(copy, _) => {
                while self.catch_up_copies().await.is_err() {
                    tokio::time::sleep(CATCH_UP_AGAIN_AFTER).await;
                }
                copy.completed().await;
                self.copies.caught_up.cancel();
            }
            CopyRole::Observer(used) => {
                self.copies.caught_up.cancel();
                used.run(Surroundings { origin: &self.origin, feed: &self.feed, timeout: self.timeout_default }).await;
            }
            CopyRole::Converting => {}
        }
        std::future::pending().await
    }

    /// Comes before the journal is closed, and after [`Self::keep_copies`] is dropped. No reply may pass a copy that has no journal
    /// to note it. So an observer gives up its copies, and a voter's commands wait until the next role begins.
    pub(crate) async fn end_role(&self) {
        match self.copies.role() {
            CopyRole::Voter(..) => self.origin.set_role(None),
            CopyRole::Observer(used) => used.give_up_all(&self.origin).await,
            CopyRole::Converting => {}
        }
    }

    /// Comes after an observer's journal is discarded, since Raft takes a new disk to be empty. A voter's files stay.
    pub(crate) async fn remove_copies(&self) {
        if let CopyRole::Observer(used) = self.copies.role() {
            used.remove_files().await;
        }
    }
}

impl Engine {
    /// The shard's group. A system shard also stands for all groups of which this node has every shard.
    pub(super) fn groups_for(&self, shard: &ShardId) -> impl Iterator<Item = &LogGroup> {
        let (own, is_for_all) = (GroupId::of(shard), shard.is_system());
        self.groups.values().filter(move |group| group.id == own || (is_for_all && group.copies.has_every_shard()))
    }
}

/// The leader's leases are looked up before a read gets here, and no read is refused while there is a leader.
#[async_trait]
impl FreshReads for Engine {
    fn remove_leased(&self, _: &ShardId, _: &mut Vec<(usize, ReadVersion)>) {}

    async fn majority_lost(&self, shard: &ShardId) {
        // There is at least the shard's own group.
        select_all(self.groups_for(shard).map(|group| Box::pin(group.origin.cut_off()))).await;
    }

    fn on_refused(&self, _: &ShardId) -> bool {
        false
    }

    fn on_answered(&self, _: &ShardId) {}

    fn is_named_copy(&self, shard: &ShardId) -> bool {
        (self.group(shard).copies.settings.is_named)(shard)
    }
}

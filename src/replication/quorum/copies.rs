//! Tracks which shards this node and its peers hold.
//!
//! - A node *uses* a shard if its application has read or written it lately.
//! - A node *holds* the shards that it replicates, and those that it uses unless they are *remote*: too large to be copied
//!   (`catch_up/copy_size.rs`). Two nodes compare only the shards that both hold.
//! - A node *follows* a shard that it holds but does not replicate: it has asked its peers to send it the shard's commits.
//! - The copy of a used shard is *complete* once its initial fetch has finished. Only then may local reads use it.
//!
//! ```text
//!       ┌──────── it has a file ─────┬◄──────── no round can decide its tentative records ────────┐
//!       │                            ▼                                                            │
//!   first use ─► ask for its size ─┬─► follow it on every peer ─► fetch what a majority has ─► complete
//!                                  └─► remote ◄─────────────────── it has grown ──────────────────┘
//! ```
//!
//! A complete copy's file has a mark, which a restart trusts. A write does not reach the file while the shard is remote or its size is
//! unknown. So a shard that has a file is held from its first use on, and it becomes remote only after the mark is removed.
//!
//! A copy is dropped if it has not been used for a long time. The copy of a shard that this node no longer replicates is
//! dropped once a majority of the shard's replicas knows of that change.

use std::collections::{BTreeMap, HashSet};
use std::fmt;
use std::sync::Weak;
use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::RwLock;
use tokio::sync::Notify;

use crate::cluster::membership::Membership;
use crate::store::{ReadBarrier, Rejection, Store};
use crate::types::{KeyMap, NodeId, ShardId};

/// Shards that an application may use at a time.
pub(super) const USED_MAX: usize = 1 << 18;
/// Maximum number of shards that a peer follows individually. A peer that follows more gets the commits of all shards.
const FOLLOWED_MAX: usize = 65_536;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum CopyState {
    /// The shard's size is not known yet.
    Undecided,
    Remote,
    /// The copy is held, but is incomplete. If no fetch is running, the next read begins one.
    Fetching,
    /// The initial fetch has finished. It began after the shard was followed, so no write fell between the two.
    Complete,
}

impl CopyState {
    pub(super) fn is_held(self) -> bool {
        matches!(self, Self::Fetching | Self::Complete)
    }
}

/// One shard that the application uses.
#[derive(Debug)]
pub(super) struct UsedCopy {
    pub(super) state: CopyState,
    /// It may have records that a forced recovery has lost.
    pub(super) is_for_salvage: bool,
    /// It is about to be remote, so its file must not be marked as complete again.
    is_being_given_up: bool,
    /// Set if it may lose tentative records from before the restart, until it is complete again. This stops the reads that began earlier.
    read_barrier: Option<ReadBarrier>,
    /// The shard was used since the last check for unused copies.
    pub(super) recently_used: AtomicBool,
}

impl UsedCopy {
    /// A shard that has just been used.
    pub(super) fn new(state: CopyState) -> Self {
        Self {
            state,
            is_for_salvage: false,
            is_being_given_up: false,
            read_barrier: None,
            recently_used: AtomicBool::new(true),
        }
    }
}

/// What a list of followed shards does to the earlier lists of the same node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum FollowMode {
    Add,
    Replace,
}

/// What a peer follows.
#[derive(Debug, Default)]
struct Followed {
    shards: HashSet<ShardId>,
    is_everything: bool,
}

/// How large a copy of each shard may be, by `store.copy_size_max` and `store.copy_shards`.
pub(crate) struct CopyLimit {
    size_max: Option<u64>,
    is_named: Box<IsNamed>,
}

type IsNamed = dyn Fn(&ShardId) -> bool + Send + Sync;

impl CopyLimit {
    pub(crate) fn new(size_max: Option<u64>, is_named: impl Fn(&ShardId) -> bool + Send + Sync + 'static) -> Self {
        Self { size_max, is_named: Box::new(is_named) }
    }

    pub(super) fn names(&self, shard: &ShardId) -> bool {
        (self.is_named)(shard)
    }

    /// `None` if only the disk limits it.
    pub(super) fn bytes_max(&self, shard: &ShardId) -> Option<u64> {
        self.size_max.filter(|_| !self.names(shard))
    }
}

impl Default for CopyLimit {
    fn default() -> Self {
        Self::new(None, |_| false)
    }
}

impl fmt::Debug for CopyLimit {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("CopyLimit").finish_non_exhaustive()
    }
}

/// The shards that this node's application uses, and those that each peer follows.
#[derive(Debug, Default)]
pub(super) struct Copies {
    pub(super) limit: CopyLimit,
    /// Weak, because the store owns the replicator.
    store: Weak<Store>,
    /// Backups are scheduled, for which any voter may need all shards.
    pub(super) has_backups: AtomicBool,
    /// Notified when it is decided whether a shard is copied.
    pub(super) decided: Notify,
    pub(super) used: RwLock<KeyMap<ShardId, UsedCopy>>,
    followed: RwLock<BTreeMap<NodeId, Followed>>,
    /// The upcoming configuration, which says what this node is about to replicate.
    pub(super) expected_membership: RwLock<Option<Membership>>,
    /// This node replicates every shard.
    replicates_all: AtomicBool,
    /// This node is caught up now: it has compared rows with enough peers that none of the shards it replicates lacks anything.
    pub(super) is_caught_up: AtomicBool,
    /// This node has become a replica of more shards and has not caught up since, so most of their rows may still be missing.
    /// A node that has merely fallen behind does not set this. It survives a restart, through the epoch in the node header.
    lacks_new_shards: AtomicBool,
    /// This node must not become a voter, because its copies end with its pod.
    pub(super) refuses_votes: AtomicBool,
    /// The progress of the snapshots that are being loaded, in words for the status.
    pub(super) snapshot_notes: RwLock<BTreeMap<ShardId, String>>,
    /// Held while a copy is being dropped.
    pub(super) drop_lock: tokio::sync::Mutex<()>,
}

impl Copies {
    pub(super) fn new(limit: CopyLimit, store: Weak<Store>) -> Self {
        Self { limit, store, ..Self::default() }
    }

    /// Returns whether the copy is complete, so that local reads may use it. Marks the shard as used, unless it has yet to be fetched for
    /// the first time.
    pub(super) fn mark_used_and_is_complete(&self, shard: &ShardId) -> bool {
        if let Some(copy) = self.used.read().get(shard) {
            // Read first, so that a shard that many threads read is not written each time.
            if !copy.recently_used.load(Ordering::Relaxed) {
                copy.recently_used.store(true, Ordering::Relaxed);
            }
            return copy.state == CopyState::Complete
                || (self.has_all_shards_complete() && copy.read_barrier.is_none());
        }
        let is_complete = self.has_all_shards_complete();
        if is_complete {
            let mut used = self.used.write();
            if used.len() < USED_MAX {
                used.insert(shard.clone(), UsedCopy::new(CopyState::Complete));
            }
        }
        is_complete
    }

    /// Whether this node replicates every shard, or holds this one for its application. Does not count as a use.
    pub(super) fn replicates_all_or_holds(&self, shard: &ShardId) -> bool {
        self.replicates_all.load(Ordering::Relaxed) || self.is_held(shard)
    }

    /// Whether this node replicates every shard and has caught up on all of them.
    pub(super) fn has_all_shards_complete(&self) -> bool {
        self.replicates_all.load(Ordering::Relaxed) && !self.has_incomplete_shards()
    }

    /// Recomputes whether this node replicates every shard. Needed after a change of voters, or if its disk turns out to have no
    /// vote.
    pub(super) fn update_replicates_all(&self, holders: &ShardHolders<'_>) {
        let replicates_all = holders.own_slot.is_some_and(|me| holders.replicates_all(me));
        self.replicates_all.store(replicates_all, Ordering::Relaxed);
    }

    /// Records whether this node has compared all shards that it replicates with enough peers since it became their
    /// replica.
    pub(super) fn set_caught_up(&self, is_caught_up: bool) {
        self.is_caught_up.store(is_caught_up, Ordering::Relaxed);
        if is_caught_up {
            self.lacks_new_shards.store(false, Ordering::Relaxed);
        }
    }

    /// Records that this node has become a replica of more shards. Their rows are complete only once it has caught up.
    pub(super) fn mark_new_shards_incomplete(&self) {
        self.lacks_new_shards.store(true, Ordering::Relaxed);
    }

    /// True from the time at which this node becomes a replica of more shards until it has caught up.
    pub(super) fn has_incomplete_shards(&self) -> bool {
        self.lacks_new_shards.load(Ordering::Relaxed)
    }

    /// Waits until no copy is being dropped. If the caller has first recorded which shards this node is to hold, each of their
    /// copies is then either intact or gone, never half removed.
    pub(super) async fn wait_for_drops(&self) {
        drop(self.drop_lock.lock().await);
    }

    /// Marks the shard as used. Returns true if this is its first use, and its copy has to be fetched. At the limit on used shards it
    /// marks nothing, and returns false.
    pub(super) fn mark_used_and_needs_fetch(&self, shard: &ShardId) -> bool {
        if self.mark_used_and_is_complete(shard) || self.is_in_use(shard) {
            return false;
        }
        self.try_mark_used(shard)
    }

    /// Marks the shard as used. Returns false if the limit on used shards is reached.
    pub(super) fn try_mark_used(&self, shard: &ShardId) -> bool {
        let has_file = self.store.upgrade().is_some_and(|store| store.has_file(shard));
        let first_state = if has_file { CopyState::Fetching } else { CopyState::Undecided };
        let mut used = self.used.write();
        let has_capacity = used.len() < USED_MAX || used.contains_key(shard);
        if has_capacity {
            let copy = used.entry(shard.clone()).or_insert(UsedCopy::new(first_state));
            copy.recently_used.store(true, Ordering::Relaxed);
        }
        drop(used);
        if has_file {
            self.decided.notify_waiters();
        }
        has_capacity
    }

    /// Like `try_mark_used`, with the error for a client.
    pub(super) fn mark_used_or_refuse(&self, shard: &ShardId) -> Result<(), Rejection> {
        let refusal = || Rejection::Busy(format!("{USED_MAX} shards are used on this node already; try again later"));
        self.try_mark_used(shard).then_some(()).ok_or_else(refusal)
    }

    /// Whether the shard is among those that the application uses. Does not count as a use.
    pub(super) fn is_in_use(&self, shard: &ShardId) -> bool {
        self.used.read().contains_key(shard)
    }

    /// `None` unless the shard is used.
    pub(super) fn state_of(&self, shard: &ShardId) -> Option<CopyState> {
        self.used.read().get(shard).map(|copy| copy.state)
    }

    /// Whether the shard is used, and has or gets a copy.
    pub(super) fn is_held(&self, shard: &ShardId) -> bool {
        self.state_of(shard).is_some_and(CopyState::is_held)
    }

    pub(super) fn may_give_up(&self, shard: &ShardId) -> bool {
        self.used.read().get(shard).is_some_and(|copy| copy.state.is_held() && !copy.is_for_salvage)
    }

    /// Keeps the copy from being marked as complete, until it has been remote.
    pub(super) fn begin_giving_up(&self, shard: &ShardId) {
        if let Some(copy) = self.used.write().get_mut(shard) {
            copy.is_being_given_up = true;
        }
    }

    pub(super) fn may_mark_complete(&self, shard: &ShardId) -> bool {
        self.used.read().get(shard).is_some_and(|copy| copy.state.is_held() && !copy.is_being_given_up)
    }

    /// Whether the shard is used, and no copy is wanted so far. A new replica may not have noted its copy here yet.
    pub(super) fn keeps_no_file(&self, shard: &ShardId) -> bool {
        !self.replicates_all.load(Ordering::Relaxed)
            && !shard.is_system()
            && self.state_of(shard).is_some_and(|state| !state.is_held())
    }

    pub(super) fn is_remote(&self, shard: &ShardId) -> bool {
        !self.replicates_all.load(Ordering::Relaxed) && self.state_of(shard) == Some(CopyState::Remote)
    }

    /// Sorted.
    pub(super) fn shards_in(&self, state: CopyState) -> Vec<ShardId> {
        self.shards_where(|copy| copy.state == state)
    }

    /// The shards that cannot be read locally until they are fetched again.
    pub(super) fn barred_shards(&self) -> Vec<ShardId> {
        self.shards_where(|copy| copy.read_barrier.is_some() && copy.state != CopyState::Remote)
    }

    fn shards_where(&self, matches: impl Fn(&UsedCopy) -> bool) -> Vec<ShardId> {
        let used = self.used.read();
        let mut shards: Vec<_> =
            used.iter().filter(|(_, copy)| matches(copy)).map(|(shard, _)| shard.clone()).collect();
        shards.sort_unstable();
        shards
    }

    pub(super) fn set_remote(&self, shard: &ShardId) {
        self.change_state(shard, |_| true, CopyState::Remote, self.barrier_if_unsettled(shard));
    }

    pub(super) fn set_fetching(&self, shard: &ShardId) {
        self.change_state(shard, |state| !state.is_held(), CopyState::Fetching, None);
    }

    pub(super) fn set_complete(&self, shard: &ShardId) {
        self.change_state(shard, CopyState::is_held, CopyState::Complete, None);
    }

    pub(super) fn set_incomplete(&self, shard: &ShardId) {
        self.change_state(shard, CopyState::is_held, CopyState::Fetching, self.barrier_if_unsettled(shard));
    }

    fn barrier_if_unsettled(&self, shard: &ShardId) -> Option<ReadBarrier> {
        self.store.upgrade().filter(|store| store.has_unsettled_keys(shard)).map(|store| store.bar_reads(shard))
    }

    fn change_state(
        &self,
        shard: &ShardId,
        applies_to: impl Fn(CopyState) -> bool,
        state: CopyState,
        barrier: Option<ReadBarrier>,
    ) {
        if let Some(copy) = self.used.write().get_mut(shard) {
            if applies_to(copy.state) {
                copy.state = state;
                copy.is_being_given_up &= state.is_held();
            }
            copy.read_barrier = copy.read_barrier.take().or(barrier).filter(|_| copy.state != CopyState::Complete);
        }
        self.decided.notify_waiters();
    }

    /// Waits until the shard is used, and in a state that `is_awaited`.
    pub(super) async fn wait_for(&self, shard: &ShardId, is_awaited: impl Fn(CopyState) -> bool) {
        loop {
            let decided = self.decided.notified();
            if self.state_of(shard).is_some_and(&is_awaited) {
                return;
            }
            decided.await;
        }
    }

    pub(super) fn unfollow(&self, node: &NodeId, shard: &ShardId) {
        if let Some(peer_follows) = self.followed.write().get_mut(node) {
            peer_follows.shards.remove(shard);
        }
    }

    /// Records that a peer follows these shards.
    pub(super) fn set_followed(&self, node: &NodeId, shards: Vec<ShardId>, mode: FollowMode) {
        let mut followed = self.followed.write();
        let peer_follows = followed.entry(node.clone()).or_default();
        if mode == FollowMode::Replace {
            *peer_follows = Followed::default();
        }
        peer_follows.shards.extend(shards);
        if peer_follows.shards.len() > FOLLOWED_MAX {
            *peer_follows = Followed { shards: HashSet::new(), is_everything: true };
        }
    }

    /// Whether the peer follows at least one shard.
    pub(super) fn follows_any(&self, node: &NodeId) -> bool {
        self.followed
            .read()
            .get(node)
            .is_some_and(|peer_follows| peer_follows.is_everything || !peer_follows.shards.is_empty())
    }

    /// Whether the peer follows the shard.
    pub(super) fn is_followed_by(&self, node: &NodeId, shard: &ShardId) -> bool {
        let followed = self.followed.read();
        followed.get(node).is_some_and(|peer_follows| peer_follows.is_everything || peer_follows.shards.contains(shard))
    }

    /// Records a configuration that is about to be decided, because the shards that it assigns to this node are being
    /// fetched.
    pub(super) fn expect_membership(&self, next: Membership) {
        *self.expected_membership.write() = Some(next);
    }

    /// Drops the followed shards of nodes that are no longer members. On a new placement epoch it also drops the expected configuration:
    /// that change, or another one, has begun.
    pub(super) fn on_membership(
        &self,
        before: &Membership,
        current: &Membership,
        is_connected: impl Fn(&NodeId) -> bool,
    ) {
        // A connected non-member is about to become a member.
        self.followed.write().retain(|node, _| !current.members_named(node).is_empty() || is_connected(node));
        if current.placement_epoch() != before.placement_epoch() {
            *self.expected_membership.write() = None;
        }
    }

    /// Unmarks the shards that have not been used since the last call and are not watched. A copy that `store.copy_shards` names
    /// stays: it is there for an outage, in which it could not be fetched again.
    pub(super) fn release_unused(&self, is_watched: impl Fn(&ShardId) -> bool) {
        self.used.write().retain(|shard, copy| {
            copy.recently_used.swap(false, Ordering::Relaxed)
                || (copy.state.is_held() && self.limit.names(shard))
                || is_watched(shard)
        });
    }
}

/// Which node holds which shard, as of one configuration.
pub(super) struct ShardHolders<'a> {
    pub(super) membership: Membership,
    /// This node's slot, if it has one.
    pub(super) own_slot: Option<usize>,
    pub(super) copies: &'a Copies,
}

impl ShardHolders<'_> {
    /// Whether this node should have all rows of the shard. Every node holds the cluster's own (system) shard.
    pub(super) fn is_held_here(&self, shard: &ShardId) -> bool {
        shard.is_system() || self.replicates(self.own_slot, shard) || self.copies.is_held(shard)
    }

    /// Whether the configuration, or the one that is being prepared, gives this node all rows of the shard.
    pub(super) fn is_assigned_here(&self, shard: &ShardId) -> bool {
        let next = self.copies.expected_membership.read();
        let is_coming = next.as_ref().zip(self.own_slot).is_some_and(|(next, me)| next.is_replica(shard, me));
        shard.is_system() || is_coming || self.replicates(self.own_slot, shard)
    }

    /// Whether the peer should have all rows of the shard.
    pub(super) fn is_held_by(&self, peer: &NodeId, shard: &ShardId) -> bool {
        shard.is_system() || self.is_replicated_by(peer, shard) || self.copies.is_followed_by(peer, shard)
    }

    pub(super) fn is_replicated_by(&self, peer: &NodeId, shard: &ShardId) -> bool {
        self.membership.members_named(peer).iter().any(|member| self.membership.is_replica(shard, member.slot_index()))
    }

    /// Whether this node has yet to complete its first copy of the shard.
    pub(super) fn is_new_here(&self, shard: &ShardId) -> bool {
        let is_complete = self.copies.used.read().get(shard).is_some_and(|copy| copy.state == CopyState::Complete);
        !is_complete && (self.copies.has_incomplete_shards() || !self.replicates(self.own_slot, shard))
    }

    /// Whether this node and the peer both replicate every shard.
    pub(super) fn both_replicate_all_shards(&self, peer: &NodeId) -> bool {
        self.own_slot.is_some_and(|me| self.replicates_all(me))
            && self.membership.voters().any(|voter| voter.node == *peer && self.replicates_all(voter.slot_index()))
    }

    /// Whether the member in `slot` replicates every shard. During a change of voters, that must be true both before and after it: a
    /// node that is just getting its vote has not compared its rows yet.
    fn replicates_all(&self, slot: usize) -> bool {
        let voters_replicate_all = self.membership.is_fully_replicated();
        let votes_before_change = self.membership.old_voters().contains(&slot);
        let votes_after_change = self.membership.will_vote(slot);
        voters_replicate_all && votes_before_change && votes_after_change
    }

    /// Whether the member in `slot`, if there is one, is a replica of the shard.
    pub(super) fn replicates(&self, slot: Option<usize>, shard: &ShardId) -> bool {
        slot.is_some_and(|slot| self.membership.is_replica(shard, slot))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::change::VoterChange;
    use crate::cluster::membership::fixtures::cluster;

    fn shard(name: &str) -> ShardId {
        ShardId::parse("acme", name).unwrap()
    }

    #[test]
    fn a_copy_that_is_unused_between_two_checks_is_released() {
        let copies = Copies::default();
        assert!(!copies.mark_used_and_is_complete(&shard("a")) && !copies.is_in_use(&shard("a")));
        copies.try_mark_used(&shard("a"));
        assert!(
            copies.is_in_use(&shard("a")) && !copies.mark_used_and_is_complete(&shard("a")),
            "a new copy must be incomplete"
        );
        copies.set_fetching(&shard("a"));
        copies.set_complete(&shard("a"));
        assert!(copies.mark_used_and_is_complete(&shard("a")));
        // Each `release_unused` is one check, whose closure says whether the shard is watched.
        // Asking whether a copy is complete counts as a use.
        copies.release_unused(|_| false);
        assert!(copies.mark_used_and_is_complete(&shard("a")), "a copy that was used must outlast a check");
        copies.release_unused(|_| false);
        copies.release_unused(|_| true);
        assert!(copies.is_in_use(&shard("a")), "a watched copy must outlast any check");
        copies.release_unused(|_| false);
        assert!(!copies.is_in_use(&shard("a")));
        // A node that replicates every shard has a complete copy from the first use on.
        copies.replicates_all.store(true, Ordering::Relaxed);
        assert!(copies.mark_used_and_is_complete(&shard("b")) && copies.is_in_use(&shard("b")));
    }

    #[test]
    fn a_fetch_that_ends_while_its_copy_is_given_up_does_not_mark_it() {
        let (copies, a) = (Copies::default(), shard("a"));
        copies.try_mark_used(&a);
        copies.set_fetching(&a);
        copies.begin_giving_up(&a);
        copies.set_complete(&a);
        assert!(!copies.may_mark_complete(&a));
        copies.set_remote(&a);
        assert!(!copies.may_mark_complete(&a));
        copies.set_fetching(&a);
        assert!(copies.may_mark_complete(&a));
    }

    #[test]
    fn the_shards_of_an_upcoming_change_are_expected_until_it_begins_whatever_is_flushed() {
        let (copies, before) = (Copies::default(), cluster(3, None));
        let flushing = before.begin_flush(&shard("a")).unwrap();
        let joint = flushing.begin(&VoterChange::Factor(Some(1))).unwrap().unwrap();
        copies.expect_membership(joint.clone());
        for (before, current, is_expected) in [(&before, &flushing, true), (&flushing, &joint, false)] {
            copies.on_membership(before, current, |_| true);
            assert_eq!(copies.expected_membership.read().is_some(), is_expected);
        }
    }

    #[test]
    fn a_peer_that_follows_too_many_shards_gets_all_commits() {
        let (copies, b) = (Copies::default(), NodeId::parse("b").unwrap());
        copies.set_followed(&b, vec![shard("z")], FollowMode::Add);
        copies.set_followed(&b, vec![shard("a")], FollowMode::Replace);
        assert!(!copies.is_followed_by(&b, &shard("z")));
        assert!(copies.is_followed_by(&b, &shard("a")) && !copies.is_followed_by(&b, &shard("c")));
        copies.set_followed(&b, (0..FOLLOWED_MAX).map(|n| shard(&format!("n{n}"))).collect(), FollowMode::Add);
        assert!(copies.is_followed_by(&b, &shard("c")));
    }
}

//! Which shards this node holds, and which its peers do.
//!
//! A node *holds* the shards that it replicates and those that its application uses, its *copies*. A node that commits a record
//! tells all nodes that hold its shard; one that compares rows compares those of shards that both hold.
//!
//! ```text
//!   first use ─► Follow to every peer ─► all that a majority of its replicas has ─► local reads
//!                (they tell us from now on)
//! ```
//!
//! A copy that nobody has used for long is given up, and so is one of a shard that this node replicates no more, once a
//! majority of its replicas has heard of that.

use std::collections::{BTreeMap, HashSet};
use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::RwLock;

use crate::cluster::membership::Membership;
use crate::types::{KeyMap, NodeId, ShardId};

/// Shards that an application may use at a time.
pub(super) const USED_MAX: usize = 1 << 18;
/// Shards that a peer may follow one by one; one that follows more is told of everything.
const FOLLOWED_MAX: usize = 65_536;

/// One shard that the application uses.
#[derive(Debug, Default)]
pub(super) struct UsedCopy {
    /// All that was acknowledged before some moment since it is followed is here.
    pub(super) is_whole: bool,
    /// Since when copies were last looked over.
    pub(super) is_used: AtomicBool,
}

/// What a peer follows.
#[derive(Debug, Default)]
struct Followed {
    shards: HashSet<ShardId>,
    is_everything: bool,
}

/// The shards that this node's application uses, and those that peers have asked to be told of.
#[derive(Debug, Default)]
pub(super) struct Copies {
    pub(super) used: RwLock<KeyMap<ShardId, UsedCopy>>,
    followed: RwLock<BTreeMap<NodeId, Followed>>,
    /// What this node is to replicate by the configuration that is next.
    pub(super) expected: RwLock<Option<Membership>>,
    /// This node replicates every shard.
    replicates_all: AtomicBool,
    /// It has compared what it replicates with so many that nothing is missing in it, of whichever shard.
    pub(super) is_level: AtomicBool,
    /// It has come to replicate what it did not, and not been level since: most of it may be missing still. A restart changes
    /// nothing in that: what is written down is since when it is level.
    awaits_level: AtomicBool,
    /// Held while a copy is being given up.
    pub(super) giving_up: tokio::sync::Mutex<()>,
}

impl Copies {
    /// True where local reads of the shard may go on; counts as a use of it.
    pub(super) fn is_whole(&self, shard: &ShardId) -> bool {
        if let Some(copy) = self.used.read().get(shard) {
            if !copy.is_used.load(Ordering::Relaxed) {
                copy.is_used.store(true, Ordering::Relaxed);
            }
            return copy.is_whole || self.holds_every_shard();
        }
        let is_whole = self.holds_every_shard();
        if is_whole {
            let mut used = self.used.write();
            if used.len() < USED_MAX {
                used.insert(shard.clone(), UsedCopy { is_whole: true, is_used: AtomicBool::new(true) });
            }
        }
        is_whole
    }

    /// Whether this node has a copy of the shard, or is fetching one. That is no use of it.
    pub(super) fn holds(&self, shard: &ShardId) -> bool {
        self.replicates_all.load(Ordering::Relaxed) || self.is_used(shard)
    }

    /// True where this node replicates every shard, and has for long enough to have what is in them.
    pub(super) fn holds_every_shard(&self) -> bool {
        self.replicates_all.load(Ordering::Relaxed) && !self.awaits_level()
    }

    /// Looks whether this node replicates every shard: after a change of voters, or where it turns out that its disk has no vote.
    pub(super) fn set_replicates_all(&self, holding: &Holding<'_>) {
        let membership = &holding.membership;
        // A node that gets its vote by a change that is under way has yet to compare.
        let is_voter = holding.me.is_some_and(|me| membership.will_vote(me) && membership.old_voters().contains(&me));
        self.replicates_all.store(membership.is_everywhere() && is_voter, Ordering::Relaxed);
    }

    /// Whether all that this node replicates has been compared with enough others since it came to replicate it.
    pub(super) fn set_level(&self, is_level: bool) {
        self.is_level.store(is_level, Ordering::Relaxed);
        if is_level {
            self.awaits_level.store(false, Ordering::Relaxed);
        }
    }

    /// This node has come to replicate what it did not: it is there once this is level.
    pub(super) fn has_gained(&self) {
        self.awaits_level.store(true, Ordering::Relaxed);
    }

    /// True from [`Copies::has_gained`] until this node is level.
    pub(super) fn awaits_level(&self) -> bool {
        self.awaits_level.load(Ordering::Relaxed)
    }

    /// Waits for a copy that is being given up. A caller that has been told before what this node is to hold from now on finds all
    /// of that there, or none of it, and not half-way.
    pub(super) async fn none_given_up(&self) {
        drop(self.giving_up.lock().await);
    }

    /// Counts as a use of the shard. False where it is news that it is used, and a copy has to be fetched.
    pub(super) fn note_use(&self, shard: &ShardId) -> bool {
        self.is_whole(shard) || self.is_used(shard) || !self.use_from_now_on(shard)
    }

    /// False where there is no room for one more.
    pub(super) fn use_from_now_on(&self, shard: &ShardId) -> bool {
        let mut used = self.used.write();
        let has_room = used.len() < USED_MAX || used.contains_key(shard);
        if has_room {
            used.entry(shard.clone()).or_default().is_used.store(true, Ordering::Relaxed);
        }
        has_room
    }

    pub(super) fn is_used(&self, shard: &ShardId) -> bool {
        self.used.read().contains_key(shard)
    }

    pub(super) fn set_whole(&self, shard: &ShardId) {
        if let Some(copy) = self.used.write().get_mut(shard) {
            copy.is_whole = true;
        }
    }

    /// A peer wants to be told of these from now on, and, where it begins `anew`, of nothing else.
    pub(super) fn follow(&self, node: &NodeId, shards: Vec<ShardId>, anew: bool) {
        let mut followed = self.followed.write();
        let of_node = followed.entry(node.clone()).or_default();
        if anew {
            *of_node = Followed::default();
        }
        of_node.shards.extend(shards);
        if of_node.shards.len() > FOLLOWED_MAX {
            *of_node = Followed { shards: HashSet::new(), is_everything: true };
        }
    }

    /// True where the peer has asked to be told of the shard.
    pub(super) fn is_followed_by(&self, node: &NodeId, shard: &ShardId) -> bool {
        let followed = self.followed.read();
        followed.get(node).is_some_and(|known| known.is_everything || known.shards.contains(shard))
    }

    /// What this node is to replicate by this configuration, which is about to be decided on, is fetched now.
    pub(super) fn expect(&self, next: Membership) {
        *self.expected.write() = Some(next);
    }

    /// Forgets what nodes follow that are no members any more, and what was expected of the change that has begun, or another.
    pub(super) fn on_membership(&self, before: &Membership, now: &Membership, is_connected: impl Fn(&NodeId) -> bool) {
        // One that is connected is about to be a member.
        self.followed.write().retain(|node, _| !now.members_named(node).is_empty() || is_connected(node));
        if now.epoch() != before.epoch() {
            *self.expected.write() = None;
        }
    }

    /// Stops using what has not been used since the last call, and is not watched.
    pub(super) fn let_unused_go(&self, is_watched: impl Fn(&ShardId) -> bool) {
        self.used.write().retain(|shard, copy| copy.is_used.swap(false, Ordering::Relaxed) || is_watched(shard));
    }
}

/// Which node holds which shard, as of one configuration.
pub(super) struct Holding<'a> {
    pub(super) membership: Membership,
    pub(super) me: Option<usize>,
    pub(super) copies: &'a Copies,
}

impl Holding<'_> {
    /// True where this node is to have all rows of the shard.
    pub(super) fn is_mine(&self, shard: &ShardId) -> bool {
        shard.is_system() || self.replicates(self.me, shard) || self.copies.is_used(shard)
    }

    /// True where that peer is.
    pub(super) fn is_of(&self, peer: &NodeId, shard: &ShardId) -> bool {
        let mut slots = self.membership.members_named(peer).iter().map(|member| member.replica());
        shard.is_system()
            || slots.any(|slot| self.membership.is_replica(shard, slot))
            || self.copies.is_followed_by(peer, shard)
    }

    /// True where both hold every shard.
    pub(super) fn is_even(&self, peer: &NodeId) -> bool {
        let membership = &self.membership;
        let votes = |slot: usize| membership.old_voters().contains(&slot) && membership.will_vote(slot);
        membership.is_everywhere()
            && self.me.is_some_and(votes)
            && membership.voters().any(|member| member.node == *peer && votes(member.replica()))
    }

    pub(super) fn replicates(&self, slot: Option<usize>, shard: &ShardId) -> bool {
        slot.is_some_and(|slot| self.membership.is_replica(shard, slot))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn shard(name: &str) -> ShardId {
        ShardId::parse("acme", name).unwrap()
    }

    #[test]
    fn what_is_not_used_between_two_looks_is_let_go() {
        let copies = Copies::default();
        assert!(!copies.is_whole(&shard("a")) && !copies.is_used(&shard("a")));
        copies.use_from_now_on(&shard("a"));
        assert!(copies.is_used(&shard("a")) && !copies.is_whole(&shard("a")), "not whole yet");
        copies.set_whole(&shard("a"));
        assert!(copies.is_whole(&shard("a")));
        copies.let_unused_go(|_| false);
        assert!(copies.is_whole(&shard("a")), "a use");
        copies.let_unused_go(|_| false);
        copies.let_unused_go(|_| true);
        assert!(copies.is_used(&shard("a")), "it is watched");
        copies.let_unused_go(|_| false);
        assert!(!copies.is_used(&shard("a")));
        copies.replicates_all.store(true, Ordering::Relaxed);
        assert!(copies.is_whole(&shard("b")) && copies.is_used(&shard("b")));
    }

    #[test]
    fn who_follows_too_much_is_told_of_everything() {
        let (copies, b) = (Copies::default(), NodeId::parse("b").unwrap());
        copies.follow(&b, vec![shard("z")], false);
        copies.follow(&b, vec![shard("a")], true);
        assert!(!copies.is_followed_by(&b, &shard("z")));
        assert!(copies.is_followed_by(&b, &shard("a")) && !copies.is_followed_by(&b, &shard("c")));
        copies.follow(&b, (0..FOLLOWED_MAX).map(|n| shard(&format!("n{n}"))).collect(), false);
        assert!(copies.is_followed_by(&b, &shard("c")));
    }
}

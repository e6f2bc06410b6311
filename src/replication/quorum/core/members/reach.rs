//! Queries about the members: which can vote now, which is the home of a key or a shard, and why this node cannot serve. The file ends with
//! the peers' rows for the status report.
//!
//! - Members are named by their slots.
//! - `me` is this node's slot, or `None` until it has registered.
//! - A node is *fenced* once it has stopped voting. `active_slot()` is `me`, but `None` on a fenced node.
//! - A *home* is the one replica that all nodes pick for a key or a shard, so that they do not all do the same work.
//! - The `why_*` functions return a message for people, or `None` if all is well.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use super::peer::{CaughtUp, LinkState, PeerState};
use super::{Members, Rounds};
use crate::clock::Now;
use crate::cluster::membership::{FIRST_EPOCH, Member, NO_EPOCH};
use crate::replication::quorum::input::{AvailableVoters, Replicas};
use crate::replication::quorum::liveness;
use crate::replication::quorum::status::PeerStatus;
use crate::replication::register::Address;
use crate::store::Rejection;
use crate::timers::ANSWERED_LATELY;
use crate::types::{NodeId, ShardId, StorageId};

impl Members {
    /// Tells the proposer which replicas it can ask: none if this node is fenced, has no slot, or its time is too far ahead. Also has the
    /// node's status published again.
    pub(crate) fn update_reachable(&mut self, rounds: &mut Rounds) {
        self.readiness_changed = true;
        let may_ask = self.fenced.is_none() && self.me.is_some() && !self.time.is_too_far_ahead;
        rounds.set_reachable(if may_ask { self.reachable() } else { BTreeSet::new() });
    }

    /// The replicas that can vote now.
    pub(crate) fn reachable(&self) -> BTreeSet<usize> {
        let peers = self.peers.iter().filter(|(_, peer)| peer.can_vote()).map(|(slot, _)| *slot);
        peers.chain(self.active_slot()).collect()
    }

    /// The other voters, in reach or not.
    pub(super) fn other_voters(&self) -> impl Iterator<Item = (usize, &PeerState)> {
        self.membership().voter_slots().filter_map(|slot| Some((slot, self.peers.get(&slot)?)))
    }

    /// Whether this slot is a peer that can vote now.
    pub(crate) fn peer_can_vote(&self, slot: usize) -> bool {
        self.peers.get(&slot).is_some_and(PeerState::can_vote)
    }

    pub(crate) fn can_peer_vote(&self, slot: usize) -> bool {
        self.peers.get(&slot).is_some_and(|peer| peer.can_vote())
    }

    pub(crate) fn has_voted_lately(&self, now: Now, slot: usize) -> bool {
        self.peers.get(&slot).and_then(|peer| peer.voted_at).is_some_and(|at| now.monotonic <= at + ANSWERED_LATELY)
    }

    /// The slots of the connected peers.
    pub(crate) fn connected_slots(&self) -> impl Iterator<Item = usize> {
        self.peers.iter().filter(|(_, peer)| peer.is_connected()).map(|(slot, _)| *slot)
    }

    /// The last known epoch of each peer.
    pub(crate) fn epochs(&self) -> BTreeMap<usize, u64> {
        self.peers.iter().map(|(slot, peer)| (*slot, peer.epoch)).collect()
    }

    /// The voters that are available for a majority now.
    pub(crate) fn voters(&self) -> AvailableVoters {
        let peers = self.peers.iter().filter(|(slot, peer)| peer.can_vote() && self.membership().is_voter(**slot));
        let peers = peers.map(|(slot, peer)| (*slot, peer.node.clone())).collect();
        AvailableVoters { me: self.active_slot(), peers, membership: self.membership().clone() }
    }

    /// All other replicas of a shard, if this node is the shard's home and all of them are reachable. Garbage collection needs that to
    /// raise the shard's GC floor.
    pub(crate) fn replicas_for_gc(&self, shard: &ShardId, rounds: &Rounds) -> Option<Replicas> {
        let membership = self.membership();
        let is_home = self.is_shard_home(shard, |_| true);
        // During a change of voters, the set of replicas is not final.
        if !is_home || self.fenced.is_some() || membership.is_joint() {
            return None;
        }
        // Only the replicas are needed. Observers adopt the GC floor later, when they compare rows.
        let mut peers = Vec::new();
        for slot in rounds.replica_set(shard).replicas.iter().filter(|slot| Some(**slot) != self.me) {
            let peer = self.peers.get(slot).filter(|peer| peer.can_vote())?;
            peers.push(peer.node.clone());
        }
        Some(Replicas { peers, epoch: membership.epoch() })
    }

    /// Whether this node is the shard's home: the one replica that does work which any of them could do. It is only a hint.
    pub(super) fn is_shard_home(&self, shard: &ShardId, is_eligible: impl Fn(&PeerState) -> bool) -> bool {
        // A member without an entry in `peers`, such as this node itself, counts as eligible.
        let home = self.shard_home(shard, |member| self.peers.get(&member.slot_index()).is_none_or(&is_eligible));
        home.is_some() && home == self.me
    }

    /// The slot of the shard's home among the replicas that pass `is_eligible`.
    pub(super) fn shard_home(&self, shard: &ShardId, is_eligible: impl Fn(&Member) -> bool) -> Option<usize> {
        liveness::shard_home(self.membership(), shard, is_eligible).map(Member::slot_index)
    }

    /// The slot of the key's best replica among the peers that are reachable and not leaving.
    pub(crate) fn home_among_peers(&self, address: &Address) -> Option<usize> {
        let is_eligible = |member: &Member| {
            self.peers.get(&member.slot_index()).is_some_and(|peer| peer.can_vote() && !peer.is_leaving)
        };
        self.membership().home(&address.shard, &address.key, is_eligible).map(Member::slot_index)
    }

    /// Marks exactly these peers as leaving, so that `home_among_peers` does not choose them.
    pub(crate) fn set_leaving_peers(&mut self, nodes: &[NodeId]) {
        for peer in self.peers.values_mut() {
            peer.is_leaving = nodes.contains(&peer.node);
        }
    }

    /// A rejection if this node's file of the shard is lost, and too few other replicas are reachable to decide without it.
    pub(crate) fn reject_if_no_quorum_without_file(&self, shard: &ShardId, rounds: &Rounds) -> Option<Rejection> {
        if !rounds.acceptor().has_lost(shard) {
            return None;
        }
        let reachable = self.reachable();
        let is_reachable_peer = |slot| Some(slot) != self.me && reachable.contains(&slot);
        let why = "this node's file of the shard failed, and too few others that have it are in reach";
        (!rounds.replica_set(shard).quorums.is_met(is_reachable_peer)).then(|| Rejection::NoQuorum(why.to_owned()))
    }

    /// Why there is no quorum, if there is none.
    pub(crate) fn why_no_quorum(&self) -> Option<String> {
        let (quorums, reachable) = (self.membership().quorums(), self.reachable());
        let is_reachable = |slot| reachable.contains(&slot);
        if quorums.is_met(is_reachable) {
            return None;
        }
        let tally = quorums.describe_voters(is_reachable);
        let mut why = format!("in reach: {tally}");
        let without_disk = self.membership().voters().filter(|voter| self.has_lost_its_disk(voter));
        let names: Vec<&str> = without_disk.map(|voter| voter.node.as_str()).collect();
        if !names.is_empty() {
            // Name the voters whose disks were replaced, or have lost data.
            why.push_str("; forgotten by their disks: ");
            why.push_str(&names.join(", "));
            why.push_str(". Bring the old disks back, or see `outrigger cluster recover --help`");
        }
        Some(why)
    }

    /// Whether the voter is connected with a disk that has lost promises, or with another disk (rule 12 of docs/protocol.md).
    fn has_lost_its_disk(&self, voter: &Member) -> bool {
        let is_voters_disk = |disk: &StorageId| voter.is_node_on_disk(&voter.node, *disk);
        self.peers.get(&voter.slot_index()).is_some_and(|peer| peer.link == LinkState::LostPromises)
            || self.connected.get(&voter.node).is_some_and(|disk| !is_voters_disk(disk))
    }

    /// Explains why a request got too few answers from connected voters. If enough of them have answered other requests `since`,
    /// the cause is overload.
    pub(crate) fn why_unanswered(&self, since: Duration) -> Rejection {
        let membership = self.membership();
        let has_answered = |peer: &PeerState| peer.answered_at.is_some_and(|at| at >= since);
        let is_responsive = |slot| self.me == Some(slot) || self.peers.get(&slot).is_some_and(has_answered);
        let every_shard_has_responsive_majority =
            membership.current_placement().has_majority_of_every_shard(is_responsive);
        if every_shard_has_responsive_majority {
            let why = "the replicas have more work than they can do in time; nothing was written, try again";
            return Rejection::Busy(why.to_owned());
        }
        let silent = self.peers.iter().filter(|(slot, peer)| membership.is_voter(**slot) && !has_answered(peer));
        let silent: Vec<_> = silent.map(|(_, peer)| peer.node.as_str()).collect();
        Rejection::NoQuorum(format!(
            "too few replicas answered in time (silent: {}); nothing was stored",
            silent.join(", ")
        ))
    }

    /// Why no voter can be asked, if this node knows no configuration or is not a member of it.
    pub(crate) fn why_not_joined(&self) -> Option<String> {
        if self.membership().epoch() == NO_EPOCH {
            return Some(
                "this node has not heard of the cluster's configuration yet: are its seeds right, and up?".to_owned(),
            );
        }
        if self.me.is_some() {
            return None;
        }
        if let Some(founding_step) = self.handles.handshake.founding() {
            return Some(format!("this node's disk is new and knows of no cluster yet: {founding_step}"));
        }
        let why = self.handles.handshake.replaces_earlier_disk().map(|why| format!(" ({why})")).unwrap_or_default();
        Some(format!("this node is no member yet: it registers as soon as a majority of the voters is in reach{why}"))
    }

    /// [`Members::why_not_joined`], plus a peer's answer to this node's request for a slot. It is only for this node's users, and must not
    /// be sent to a peer: peers repeat the reasons that they are sent, so a peer's own words would come back to it.
    pub(crate) fn why_not_joined_for_users(&self) -> Option<String> {
        let why = self.why_not_joined()?;
        Some(match self.handles.handshake.why_no_slot() {
            Some(answer) => format!("{why}; {answer}"),
            None => why,
        })
    }

    /// Why this node is not ready although it is a member: it has a new disk, and the configuration still gives its vote to the old one,
    /// or it lacks its rows. Until then, the cluster is one voter short, and a rolling restart must not go on to the next node.
    pub(crate) fn why_not_replaced(&self) -> Option<String> {
        let me = self.me?;
        let Some(voter_with_old_disk) =
            self.membership().voters().find(|voter| voter.node == self.config.node && voter.slot_index() != me)
        else {
            // The other voters can finish the change without this one.
            let is_new_voter = self.caught_up_epoch == Some(NO_EPOCH)
                && self.membership().placement_epoch() > FIRST_EPOCH
                && self.membership().is_voter(me);
            return (is_new_voter && self.has_to_compare()).then(|| {
                "this node's disk is new, and still copies the shards; `outrigger status` shows how far it is"
                    .to_owned()
            });
        };
        // The message says that the vote still belongs to the old disk, and that the voters are moving it to the new one.
        let disk = voter_with_old_disk.storage_id.map_or_else(String::new, |disk| format!(" ({disk})"));
        Some(format!(
            "the vote of this node is that of the disk it had before{disk}; the voters put this one in its place"
        ))
    }

    pub(crate) fn peer_statuses(&self) -> Vec<PeerStatus> {
        let status_of = |(slot, peer): (&usize, &PeerState)| PeerStatus {
            node: peer.node.clone(),
            slot: *slot,
            is_voter: self.membership().is_voter(*slot),
            live: peer.is_connected(),
            forgot: peer.link == LinkState::LostPromises,
            caught_up: peer.caught_up != CaughtUp::No,
            in_step: peer.is_in_sync,
            storage_id: peer.storage_id,
            clock_skew_us: peer.clock.skew().map(|nanos| nanos / 1_000),
        };

        self.peers.iter().map(status_of).collect()
    }
}

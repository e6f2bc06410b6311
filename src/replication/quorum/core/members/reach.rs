//! Queries about reachability: which voters can vote now, which member is a key's home, and the messages that explain
//! why this node cannot serve. The file ends with the peers' rows for the status report.
//!
//! Members are named by *slot*, their number in the configuration; `me` is this node's, or `None` until it has registered. A node is
//! *fenced* once it has stopped voting. A peer has *forgotten* if its disk has lost votes or was replaced, so it may not vote
//! (rule 12 of docs/protocol.md).

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use super::peer::{CaughtUp, LinkState, PeerState};
use super::{Members, Rounds};
use crate::cluster::hello::VERSION_WITH_PROMISES_BELOW_FLOOR;
use crate::cluster::membership::{Member, NO_EPOCH};
use crate::replication::quorum::input::{Replicas, Voters};
use crate::replication::quorum::status::PeerStatus;
use crate::replication::register::Address;
use crate::store::Rejection;
use crate::types::{Key, NodeId, ShardId, StorageId};

/// The key that stands for a whole shard when the shard's home is computed. The text has no meaning, but all nodes must use the same.
const ALL_KEYS: &str = "tombstones";

impl Members {
    /// Tells the proposer which replicas it can ask: none if this node is fenced, has no slot, or its time is too far ahead. Also has the
    /// node's status published again.
    pub(crate) fn update_reachable(&mut self, rounds: &mut Rounds) {
        self.has_news = true;
        let may_ask = self.fenced.is_none() && self.me.is_some() && !self.time.is_too_far_ahead;
        rounds.set_reachable(if may_ask { self.reachable() } else { BTreeSet::new() });
    }

    /// The replicas that can vote now.
    pub(crate) fn reachable(&self) -> BTreeSet<usize> {
        let peers = self.peers.iter().filter(|(_, peer)| peer.votes()).map(|(slot, _)| *slot);
        peers.chain(self.active_slot()).collect()
    }

    /// The other voters, in reach or not.
    pub(super) fn voting_peers(&self) -> impl Iterator<Item = (usize, &PeerState)> {
        self.membership().voters().filter_map(|voter| Some((voter.replica(), self.peers.get(&voter.replica())?)))
    }

    /// Whether this slot is a peer that can vote now.
    pub(crate) fn peer_votes(&self, slot: usize) -> bool {
        self.peers.get(&slot).is_some_and(PeerState::votes)
    }

    /// Whether the peer in this slot is new enough to answer a Prepare below its promise floor. That floor is high if the peer's clock
    /// was once ahead. The undecided votes of an older peer can only be overwritten.
    pub(crate) fn promises_below_floor(&self, slot: usize) -> bool {
        let older = self.handles.handshake.older_than(VERSION_WITH_PROMISES_BELOW_FLOOR);
        self.peers.get(&slot).is_some_and(|peer| !older.contains(&peer.node))
    }

    /// The slots of the connected peers.
    pub(crate) fn live(&self) -> impl Iterator<Item = usize> {
        self.peers.iter().filter(|(_, peer)| peer.is_live()).map(|(slot, _)| *slot)
    }

    /// The last known epoch of each peer.
    pub(crate) fn epochs(&self) -> BTreeMap<usize, u64> {
        self.peers.iter().map(|(slot, peer)| (*slot, peer.epoch)).collect()
    }

    /// The voters that are available for a majority now.
    pub(crate) fn voters(&self) -> Voters {
        let peers = self.peers.iter().filter(|(slot, peer)| peer.votes() && self.membership().is_voter(**slot));
        let peers = peers.map(|(slot, peer)| (*slot, peer.node.clone())).collect();
        Voters { me: self.active_slot(), peers, membership: self.membership().clone() }
    }

    /// All other replicas of a shard, if this node is the shard's home and all of them are reachable. Garbage collection needs that to
    /// raise the shard's GC floor.
    pub(crate) fn all_replicas(&self, shard: &ShardId, rounds: &Rounds) -> Option<Replicas> {
        let membership = self.membership();
        let is_home = self.is_home(shard, |_| true);
        // Only the replicas are needed. Observers adopt the GC floor later, when they compare rows.
        let electors = rounds.proposer().electors(shard);
        let others = electors.replicas.iter().filter(|slot| Some(**slot) != self.me);
        let peers: Option<Vec<&PeerState>> =
            others.map(|slot| self.peers.get(slot).filter(|peer| peer.votes())).collect();
        // The membership is *joint* during a change of voters, when the set of replicas is not final.
        let is_settled = self.fenced.is_none() && !membership.is_joint();
        let peers = peers.filter(|_| is_home && is_settled)?;
        Some(Replicas { peers: peers.into_iter().map(|peer| peer.node.clone()).collect(), epoch: membership.epoch() })
    }

    /// Whether this node is the shard's home: the one replica that does work which any of them could do. It is only a hint.
    /// `is_fit` says which peers are eligible.
    pub(super) fn is_home(&self, shard: &ShardId, is_fit: impl Fn(&PeerState) -> bool) -> bool {
        // A member without an entry in `peers`, such as this node itself, counts as eligible.
        let home = self.home_of(shard, |member| self.peers.get(&member.replica()).is_none_or(&is_fit));
        home.is_some() && home == self.me
    }

    /// The slot of the shard's home among the replicas that pass `is_fit`.
    pub(super) fn home_of(&self, shard: &ShardId, is_fit: impl Fn(&Member) -> bool) -> Option<usize> {
        self.membership().home(shard, &Key::parse(ALL_KEYS).ok()?, is_fit).map(Member::replica)
    }

    /// The slot of the key's home, unless that is this node. `is_ahead` means that this node's ballots are so far ahead of the clock that
    /// peers refuse them. It then cannot be the home itself.
    pub(crate) fn other_home(&self, address: &Address, is_ahead: bool) -> Option<usize> {
        // If the home is unreachable or leaving, all nodes use the next best. Proposing locally would make them
        // collide.
        let is_fit = |member: &Member| match self.peers.get(&member.replica()) {
            Some(peer) => peer.votes() && !peer.is_leaving,
            None => self.me == Some(member.replica()) && !is_ahead,
        };
        let home = self.membership().home(&address.shard, &address.key, is_fit)?.replica();
        Some(home).filter(|home| self.me != Some(*home))
    }

    /// Marks exactly these peers as leaving, so that `other_home` does not choose them.
    pub(crate) fn avoid(&mut self, nodes: &[NodeId]) {
        for peer in self.peers.values_mut() {
            peer.is_leaving = nodes.contains(&peer.node);
        }
    }

    /// A rejection if this node's file of the shard is lost, and too few other replicas are reachable to decide without it.
    pub(crate) fn no_quorum_without_file(&self, shard: &ShardId, rounds: &Rounds) -> Option<Rejection> {
        if !rounds.acceptor().has_lost(shard) {
            return None;
        }
        let reachable = self.reachable();
        let votes = |slot| Some(slot) != self.me && reachable.contains(&slot);
        let why = "this node's file of the shard failed, and too few others that have it are in reach";
        (!rounds.proposer().electors(shard).quorums.is_met(votes)).then(|| Rejection::NoQuorum(why.to_owned()))
    }

    /// Why there is no quorum, if there is none.
    pub(crate) fn missing_voters(&self) -> Option<String> {
        let (quorums, reachable) = (self.membership().quorums(), self.reachable());
        let lacks = !quorums.is_met(|slot| reachable.contains(&slot));
        let forgot = |voter: &&Member| {
            let has_another = |disk: &StorageId| !voter.is(&voter.node, *disk);
            self.peers.get(&voter.replica()).is_some_and(|peer| peer.link == LinkState::Forgot)
                || self.connected.get(&voter.node).is_some_and(has_another)
        };
        let forgot: Vec<&str> = self.membership().voters().filter(forgot).map(|voter| voter.node.as_str()).collect();
        lacks.then(|| {
            let mut why = format!("in reach: {}", quorums.tell(|slot| reachable.contains(&slot)));
            if !forgot.is_empty() {
                why.push_str("; forgotten by their disks: ");
                why.push_str(&forgot.join(", "));
                why.push_str(". Bring the old disks back, or see `outrigger cluster recover --help`");
            }
            why
        })
    }

    /// Explains why a request got too few answers from connected voters. If enough of them have answered other requests `since`,
    /// the cause is overload.
    pub(crate) fn why_unanswered(&self, since: Duration) -> Rejection {
        let membership = self.membership();
        let has_answered = |peer: &PeerState| peer.answered.is_some_and(|at| at >= since);
        if membership
            .placement()
            .is_enough(|slot| self.me == Some(slot) || self.peers.get(&slot).is_some_and(has_answered))
        {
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
    pub(crate) fn not_joined(&self) -> Option<String> {
        if self.membership().epoch() == NO_EPOCH {
            return Some(
                "this node has not heard of the cluster's configuration yet: are its seeds right, and up?".to_owned(),
            );
        }
        if self.me.is_some() {
            return None;
        }
        if let Some(founding) = self.handles.handshake.founding() {
            return Some(format!("this node's disk is new and knows of no cluster yet: {founding}"));
        }
        let why = self.handles.handshake.displaced().map(|why| format!(" ({why})")).unwrap_or_default();
        Some(format!("this node is no member yet: it registers as soon as a majority of the voters is in reach{why}"))
    }

    /// [`Members::not_joined`], plus the answer to this node's request for a slot. Show it only to this node's users, and do not send it
    /// to peers. That answer comes from a peer, and peers pass on the reasons that they are sent.
    pub(crate) fn not_registered(&self) -> Option<String> {
        let why = self.not_joined()?;
        Some(match self.handles.handshake.unregistered() {
            Some(told) => format!("{why}; {told}"),
            None => why,
        })
    }

    /// Why this node is not ready although it is a member. While its name's vote belongs to another disk, the cluster is one
    /// voter short, and a rolling restart must not go on to the next node.
    pub(crate) fn not_replaced(&self) -> Option<String> {
        let me = self.me?;
        let lost = self.membership().voters().find(|voter| voter.node == self.config.node && voter.replica() != me)?;
        let disk = lost.storage_id.map_or_else(String::new, |disk| format!(" ({disk})"));
        Some(format!(
            "the vote of this node is that of the disk it had before{disk}; the voters put this one in its place"
        ))
    }

    pub(crate) fn peer_statuses(&self) -> Vec<PeerStatus> {
        let peer = |(slot, peer): (&usize, &PeerState)| PeerStatus {
            node: peer.node.clone(),
            slot: *slot,
            is_voter: self.membership().is_voter(*slot),
            live: peer.is_live(),
            forgot: peer.link == LinkState::Forgot,
            caught_up: peer.caught_up != CaughtUp::No,
            in_step: peer.in_step,
            storage_id: peer.storage_id,
            clock_skew_us: peer.skew.map(|nanos| nanos / 1_000),
        };

        self.peers.iter().map(peer).collect()
    }
}

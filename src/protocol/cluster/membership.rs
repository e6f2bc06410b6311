//! [`Membership`], one configuration of the cluster: its members, and which of them vote. Pure: no tokio, no I/O, no clocks, no randomness.
//!
//! All code that counts votes asks it. Its answers depend on the configuration alone, **never** on which nodes happen to be alive: a
//! majority of the live nodes is not a quorum.
//!
//! - An *epoch* is the number of a configuration. Epoch 1 comes from the configuration file, and `change.rs` derives the later ones.
//! - A *member* is one node on one disk. A node that comes back with another disk is another member. Only the configuration file names no
//!   disks: there, a voter's disk is the one that it first connects with.
//! - A *slot* is a member's number. Ballots hold it as a `Slot`. Sets and arguments hold the same number as a `usize`.
//! - A *placement* is a set of voters, with the rules for which of them replicate which shard.
//! - During a change of voters the configuration is *joint*, and has two placements: `current` with the *old voters*, and `next` with the
//!   *new voters*. Both vote. At other times there is only `current`, and the old and the new voters are the same.

use std::collections::BTreeSet;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::flushes::Flushes;
pub use super::member_list::Member;
use super::member_list::MemberList;
use super::protocol::ProtocolLevel;
use super::quorums::{PINS_MAX, Placement, score};
pub use super::quorums::{Quorums, majority};
use crate::types::{Key, NodeId, ShardId, Slot, StorageId};

/// The most voters in one configuration. More would make every write wait for dozens of disks; it also bounds the
/// hello (a node's message in the connection handshake), which carries the list.
pub const VOTERS_MAX: usize = 255;
/// The most members, voters and observers together: their list travels and is stored as one value.
pub const MEMBERS_MAX: usize = 1024;
/// The most connections that one node accepts from nodes without a vote. The remaining connections are reserved for voters.
pub const OBSERVERS_MAX: usize = 1000;

/// The number of the configuration of a node that has not heard of any.
pub const NO_EPOCH: u64 = 0;
/// The number of the configuration that the `voters` list of the configuration file makes.
pub const FIRST_EPOCH: u64 = 1;

/// Why a configuration is invalid.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum InvalidMembership {
    /// There are no voters, so nothing could ever be agreed on.
    #[error("the list of voters is empty: name at least this node")]
    NoVoters,
    /// More than [`VOTERS_MAX`].
    #[error("{0} voters, more than {VOTERS_MAX}")]
    TooManyVoters(usize),
    /// More than [`MEMBERS_MAX`].
    #[error("{0} members, more than {MEMBERS_MAX}")]
    TooManyMembers(usize),
    /// A duplicate: two voters have the same name, or two members the same slot.
    #[error("{0} stands twice")]
    Twice(String),
    /// No member has this voter's slot.
    #[error("slot {0} votes and belongs to nobody")]
    NotAMember(usize),
    /// A shard pinned to no node, or to a node without a vote.
    #[error("{0} is pinned to who does not vote")]
    Pinned(ShardId),
    /// More than [`PINS_MAX`].
    #[error("{0} shards are pinned, more than {PINS_MAX}")]
    TooManyPins(usize),
    /// The replication factor is zero.
    #[error("a replication factor of 0: each shard needs at least one replica")]
    NoReplicas,
    /// Epochs start at 1.
    #[error("epoch 0: epochs start at {FIRST_EPOCH}")]
    NoEpoch,
    /// The configuration cannot be decoded.
    #[error("it cannot be read: {0}")]
    Unreadable(String),
}

/// One configuration of the cluster. While a change of voters is under way it is *joint*: a decision needs a majority of the old
/// voters and a majority of the new ones.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "Unchecked", into = "Unchecked")]
pub struct Membership {
    pub(super) epoch: u64,
    pub(super) members: MemberList,
    /// The voters and their shards. During a change, these are the old voters.
    pub(super) current: Placement,
    /// The new voters and their shards. `None` unless a change is under way.
    pub(super) next: Option<Placement>,
    /// Where the search for a free slot begins, so that slots are reused as late as possible.
    pub(super) next_slot: u16,
    pub(super) protocol_level: ProtocolLevel,
    pub(super) flushes: Arc<Flushes>,
}

/// The serialized form of a [`Membership`], before validation.
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct Unchecked {
    epoch: u64,
    members: Vec<Member>,
    #[serde(rename = "now")]
    current: Placement,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    next: Option<Placement>,
    next_slot: u16,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    protocol_level: Option<ProtocolLevel>,
    /// Releases before 0.5.0 refuse this field, so it is left out until the first flush.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    flushes: Option<Flushes>,
}

impl TryFrom<Unchecked> for Membership {
    type Error = InvalidMembership;
    fn try_from(unchecked: Unchecked) -> Result<Self, Self::Error> {
        let Unchecked { epoch, members, current, next, next_slot, protocol_level, flushes } = unchecked;
        Self {
            epoch,
            members: members.into(),
            current,
            next,
            next_slot,
            protocol_level: protocol_level.unwrap_or_default(),
            flushes: Arc::new(flushes.unwrap_or_default()),
        }
        .checked()
    }
}

impl From<Membership> for Unchecked {
    fn from(membership: Membership) -> Self {
        let Membership { epoch, members, current, next, next_slot, protocol_level, flushes } = membership;
        let flushes = (flushes.epochs > 0).then(|| Arc::unwrap_or_clone(flushes));
        Self {
            epoch,
            members: members.to_vec(),
            current,
            next,
            next_slot,
            protocol_level: protocol_level.if_raised(),
            flushes,
        }
    }
}

impl Membership {
    /// The configuration of a node that has not heard of any. It has no voters.
    #[must_use]
    pub fn unknown() -> Self {
        Self {
            epoch: NO_EPOCH,
            members: MemberList::default(),
            current: Placement::default(),
            next: None,
            next_slot: 0,
            protocol_level: ProtocolLevel::BASE,
            flushes: Arc::default(),
        }
    }

    /// The configuration that the `voters` list defines, in whatever order it names them. A voter's slot is its index in
    /// the sorted list, so nodes with the same list agree on the slots without communicating.
    pub fn epoch_one(mut voters: Vec<NodeId>) -> Result<Self, InvalidMembership> {
        voters.sort_unstable();
        let next_slot = u16::try_from(voters.len()).map_err(|_| InvalidMembership::TooManyVoters(voters.len()))?;
        let member = |(node, number)| Slot::new(number).map(|slot| Member { node, slot, storage_id: None });
        let members: Vec<_> = voters.into_iter().zip(0..).filter_map(member).collect();
        let mut neighbours = members.iter().zip(members.iter().skip(1));
        if let Some((duplicate, _)) = neighbours.find(|(a, b)| a.node == b.node) {
            return Err(InvalidMembership::Twice(duplicate.node.to_string()));
        }
        let current = Placement { voters: (0..members.len()).collect(), ..Placement::default() };
        Self { epoch: FIRST_EPOCH, members: members.into(), current, next_slot, ..Self::unknown() }.checked()
    }

    /// This configuration if it is valid, or else the first fault found.
    pub(super) fn checked(self) -> Result<Self, InvalidMembership> {
        if self.epoch < FIRST_EPOCH {
            return Err(InvalidMembership::NoEpoch);
        }
        if self.protocol_level > ProtocolLevel::NEWEST {
            let (level, newest) = (self.protocol_level, ProtocolLevel::NEWEST);
            return Err(InvalidMembership::Unreadable(format!("protocol level {level}; this build knows {newest}")));
        }
        if self.members.len() > MEMBERS_MAX {
            return Err(InvalidMembership::TooManyMembers(self.members.len()));
        }
        let mut neighbours = self.members.iter().zip(self.members.iter().skip(1));
        if let Some((duplicate, _)) = neighbours.find(|(a, b)| a.slot == b.slot) {
            return Err(InvalidMembership::Twice(format!("slot {}", duplicate.slot_index())));
        }
        if let Some(out_of_range) = self.members.iter().find(|member| Slot::new(member.slot.number()).is_none()) {
            return Err(InvalidMembership::Unreadable(format!("slot {}", out_of_range.slot_index())));
        }
        std::iter::once(&self.current).chain(&self.next).try_for_each(|placement| self.check_placement(placement))?;
        Ok(self)
    }

    fn check_placement(&self, placement: &Placement) -> Result<(), InvalidMembership> {
        let Placement { voters, replication_factor, pins } = placement;
        if voters.is_empty() {
            return Err(InvalidMembership::NoVoters);
        }
        if voters.len() > VOTERS_MAX {
            return Err(InvalidMembership::TooManyVoters(voters.len()));
        }
        let mut names = BTreeSet::new();
        for slot in voters {
            let member = self.member(*slot).ok_or(InvalidMembership::NotAMember(*slot))?;
            if !names.insert(&member.node) {
                return Err(InvalidMembership::Twice(member.node.to_string()));
            }
        }
        if *replication_factor == Some(0) {
            return Err(InvalidMembership::NoReplicas);
        }
        if pins.len() > PINS_MAX {
            return Err(InvalidMembership::TooManyPins(pins.len()));
        }
        let is_valid_pin = |pinned: &BTreeSet<usize>| !pinned.is_empty() && pinned.is_subset(voters);
        match pins.iter().find(|(_, pinned)| !is_valid_pin(pinned)) {
            Some((shard, _)) => Err(InvalidMembership::Pinned(shard.clone())),
            None => Ok(()),
        }
    }

    /// This configuration with this many replicas of each shard. `None` means all voters.
    pub fn with_replication_factor(mut self, factor: Option<usize>) -> Result<Self, InvalidMembership> {
        self.current.replication_factor = factor;
        self.checked()
    }

    pub fn protocol_level(&self) -> ProtocolLevel {
        self.protocol_level
    }

    /// This configuration at `level` or higher. No vote changes, so the epoch stays.
    pub fn with_protocol_level_at_least(&self, level: ProtocolLevel) -> Self {
        Self { protocol_level: self.protocol_level.max(level), ..self.clone() }
    }

    /// The configuration as the value of the register that holds it.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        // Encoding plain fields into memory cannot fail. If it did, `decode` would refuse the empty value.
        serde_json::to_vec(self).unwrap_or_default()
    }

    /// Decodes and validates a value that `encode` made.
    pub fn decode(value: &[u8]) -> Result<Self, InvalidMembership> {
        serde_json::from_slice(value).map_err(|error| InvalidMembership::Unreadable(error.to_string()))
    }

    /// The configuration's number.
    #[must_use]
    pub fn epoch(&self) -> u64 {
        self.epoch
    }

    /// Whether the cluster has stored this configuration, with its members' disks. False for one made from the configuration file.
    #[must_use]
    pub fn is_stored(&self) -> bool {
        self.members.iter().any(|member| member.storage_id.is_some())
    }

    /// True while a change of voters is under way.
    #[must_use]
    pub fn is_joint(&self) -> bool {
        self.next.is_some()
    }

    /// Whether no step of a change of voters lies between `before` and this configuration.
    #[must_use]
    pub fn is_same_or_next_step(&self, before: &Self) -> bool {
        let begins_or_ends_change = self.is_joint() != before.is_joint();
        let [steps, steps_before] = [self, before].map(Self::placement_epoch);
        steps == steps_before || (steps == steps_before + 1 && begins_or_ends_change)
    }

    /// All members, in the order of their slots.
    #[must_use]
    pub fn members(&self) -> &[Member] {
        &self.members
    }

    /// The member with this slot.
    #[must_use]
    pub fn member(&self, slot: usize) -> Option<&Member> {
        self.members.get_by_slot(slot)
    }

    /// The members that have a vote, in the order of their slots. In a joint configuration these are both the old and the new voters.
    pub fn voters(&self) -> impl Iterator<Item = &Member> {
        self.voter_slots().filter_map(|slot| self.member(slot))
    }

    /// The slots of [`Membership::voters`]. Cheap unless the configuration is joint, as it is used for every batch of a peer.
    pub fn voter_slots(&self) -> impl Iterator<Item = usize> {
        let joint = self.next.as_ref().map(|next| self.current.voters.union(&next.voters));
        let plain = self.next.is_none().then(|| self.current.voters.iter());
        joint.into_iter().flatten().chain(plain.unwrap_or_default()).copied()
    }

    /// The number of [`Membership::voters`].
    #[must_use]
    pub fn voter_count(&self) -> usize {
        if self.is_joint() { self.voter_slots().count() } else { self.current.voters.len() }
    }

    /// The members of this name: a node that has come with another disk may have several.
    pub fn members_named(&self, node: &NodeId) -> &[Member] {
        self.members.named(node)
    }

    /// Whether one of the node's disks is a voter.
    pub fn has_vote(&self, node: &NodeId) -> bool {
        self.voters().any(|voter| voter.node == *node)
    }

    /// The members whose node has no vote on any disk.
    pub fn observers(&self) -> impl Iterator<Item = &Member> {
        self.members.iter().filter(|member| !self.has_vote(&member.node))
    }

    /// How many members have no vote. Unlike `observers`, this includes the new disk of a voter that is yet to be replaced.
    pub fn observer_count(&self) -> usize {
        self.members.len() - self.voter_count()
    }

    /// The names of the members that have a vote, sorted, each once.
    #[must_use]
    pub fn voter_names(&self) -> Vec<NodeId> {
        self.voters().map(|member| member.node.clone()).collect::<BTreeSet<_>>().into_iter().collect()
    }

    /// The names of the old voters, sorted.
    #[must_use]
    pub fn old_voter_names(&self) -> Vec<NodeId> {
        self.names_of(&self.current.voters)
    }

    /// The names of the members with these slots, sorted, each once.
    #[must_use]
    pub fn names_of(&self, slots: &BTreeSet<usize>) -> Vec<NodeId> {
        let members = slots.iter().filter_map(|slot| self.member(*slot));
        members.map(|member| member.node.clone()).collect::<BTreeSet<_>>().into_iter().collect()
    }

    /// The slots of the old voters. If no change is under way, these are all voters.
    #[must_use]
    pub fn old_voters(&self) -> &BTreeSet<usize> {
        &self.current.voters
    }

    /// The old voters and their shards.
    #[must_use]
    pub fn current_placement(&self) -> &Placement {
        &self.current
    }

    /// The new voters and their shards. If no change is under way, this is the current placement.
    #[must_use]
    pub fn next_placement(&self) -> &Placement {
        self.next.as_ref().unwrap_or(&self.current)
    }

    /// The slots of the new voters. If no change is under way, these are all voters.
    #[must_use]
    pub fn new_voters(&self) -> &BTreeSet<usize> {
        &self.next_placement().voters
    }

    /// Whether this slot is one of the new voters.
    #[must_use]
    pub fn will_vote(&self, slot: usize) -> bool {
        self.new_voters().contains(&slot)
    }

    /// Whether this slot is one of the old or the new voters.
    #[must_use]
    pub fn is_voter(&self, slot: usize) -> bool {
        self.current.voters.contains(&slot) || self.next.as_ref().is_some_and(|next| next.voters.contains(&slot))
    }

    /// The slot under which `node` proposes from this disk. `None` if that disk is not a member, or if the node has come back
    /// with another disk since.
    #[must_use]
    pub fn slot_of(&self, node: &NodeId, disk: StorageId) -> Option<Slot> {
        let newest = self.newest_member(node)?;
        newest.is_node_on_disk(node, disk).then_some(newest.slot)
    }

    /// The latest disk of `node`, if the configuration records it.
    #[must_use]
    pub fn newest_disk(&self, node: &NodeId) -> Option<StorageId> {
        self.newest_member(node)?.storage_id
    }

    /// The node's newest member. A node has at most one disk that votes, and one that may replace it.
    fn newest_member(&self, node: &NodeId) -> Option<&Member> {
        self.members.named(node).iter().min_by_key(|member| self.seniority(member.slot_index()))
    }

    fn seniority(&self, slot: usize) -> Seniority {
        if self.old_voters().contains(&slot) {
            Seniority::OldVoter
        } else if self.will_vote(slot) {
            Seniority::GainingVote
        } else {
            Seniority::WithoutVote
        }
    }

    /// The quorums of the voters, by their slots.
    #[must_use]
    pub fn quorums(&self) -> Quorums {
        self.quorums_among(|placement| placement.voters.clone())
    }

    /// Whether the slots for which `is_present` holds include a majority of the replicas of every shard.
    pub fn has_majority_of_every_shard(&self, is_present: impl Fn(usize) -> bool) -> bool {
        self.current.has_majority_of_every_shard(&is_present)
            && self.next.as_ref().is_none_or(|next| next.has_majority_of_every_shard(&is_present))
    }

    /// The quorums of the voters that `select` picks: a majority in the current placement and, if the configuration is joint, in the next.
    pub(super) fn quorums_among(&self, select: impl Fn(&Placement) -> BTreeSet<usize>) -> Quorums {
        let quorums = Quorums::majority_of(select(&self.current));
        match &self.next {
            Some(next) => quorums.and(Quorums::majority_of(select(next))),
            None => quorums,
        }
    }

    /// The *home* of a key: the replica that proposals should go to if the key is contended, so that they queue there instead of colliding.
    /// It is the highest-scoring replica that `is_eligible`, or `None` if none is. The home is a hint, never needed for safety. Nodes that
    /// find the same replicas eligible pick the same home, in every version and on every platform (see `score`).
    #[must_use]
    pub fn home(&self, shard: &ShardId, key: &Key, is_eligible: impl Fn(&Member) -> bool) -> Option<&Member> {
        let eligible =
            self.voters().filter(|member| self.is_replica(shard, member.slot_index()) && is_eligible(member));
        eligible.max_by_key(|member| (score(&member.node, shard, key.as_str()), member.slot))
    }
}

/// The stages that a node's new disk goes through, in order. Of two disks of one node, the one at the earlier stage is the newer.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum Seniority {
    WithoutVote,
    GainingVote,
    OldVoter,
}

/// Joins the names for a message: "a, b, c".
pub fn names<'a>(nodes: impl IntoIterator<Item = &'a NodeId>) -> String {
    nodes.into_iter().map(NodeId::as_str).collect::<Vec<_>>().join(", ")
}

#[cfg(any(test, feature = "fixtures"))]
#[allow(clippy::indexing_slicing, clippy::unwrap_used, reason = "for tests alone")]
pub mod fixtures {
    use super::*;

    pub const NAMES: [&str; 6] = ["a", "b", "c", "d", "e", "f"];

    pub fn node(name: &str) -> NodeId {
        NodeId::parse(name).unwrap()
    }

    pub fn nodes(names: &[&str]) -> Vec<NodeId> {
        names.iter().copied().map(node).collect()
    }

    /// Epoch 1 with this many of the [`NAMES`]. Each node's disk id is the code of its letter.
    pub fn cluster(voters: usize, factor: Option<usize>) -> Membership {
        let first = Membership::epoch_one(nodes(&NAMES[..voters])).unwrap();
        let first = first.with_disks(|node| Some(StorageId(u64::from(node.as_str().as_bytes()[0]))));
        first.with_replication_factor(factor).unwrap()
    }
}

//! Which members may vote, in which epoch, and what a majority of them is. Pure: no tokio, no I/O, no clocks, no randomness.
//!
//! A [`Membership`] is one configuration of the cluster: its members, and which of them vote. All code that counts votes asks it. Its
//! answers depend on the configuration alone, **never** on which nodes happen to be alive: a majority of the live nodes is not a quorum.
//!
//! ```text
//!   [cluster] voters ──► epoch 1, sorted ──► slot_of(node, disk)     which node proposes under which number
//!                          │ change.rs   ├──► quorums()              which voters decide together
//!                          ▼             └──► home(shard, key)       whom to send a contended key to
//!                        epoch 2 (joint), 3, ...
//! ```
//!
//! A *slot* is a member's number, which also makes its ballots unique. An *epoch* is the number of a configuration.
//! A member is a *disk*: a node that comes back with another disk is another member, with another slot. Only the epoch 1
//! that is made from the configuration file names no disks. There, a voter's disk is the one that it first connects with, and its peers
//! remember which that was.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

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
    /// A name that would have two votes, or a slot that two would issue ballots under.
    #[error("{0} stands twice")]
    Twice(String),
    /// A voter that is no member.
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
    /// The voters and their shards.
    pub(super) current: Placement,
    /// While it is joint, the voters to come.
    pub(super) next: Option<Placement>,
    /// Where the search for a free slot begins, so that slots are reused as late as possible.
    pub(super) next_slot: u16,
    pub(super) protocol_level: ProtocolLevel,
}

/// The serialized form of a [`Membership`], before validation.
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct Unchecked {
    epoch: u64,
    members: Vec<Member>,
    now: Placement,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    next: Option<Placement>,
    next_slot: u16,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    protocol_level: Option<ProtocolLevel>,
}

impl TryFrom<Unchecked> for Membership {
    type Error = InvalidMembership;
    fn try_from(read: Unchecked) -> Result<Self, Self::Error> {
        let Unchecked { epoch, members, now, next, next_slot, protocol_level } = read;
        Self {
            epoch,
            members: members.into(),
            current: now,
            next,
            next_slot,
            protocol_level: protocol_level.unwrap_or_default(),
        }
        .checked()
    }
}

impl From<Membership> for Unchecked {
    fn from(membership: Membership) -> Self {
        let Membership { epoch, members, current: now, next, next_slot, protocol_level } = membership;
        Self { epoch, members: members.to_vec(), now, next, next_slot, protocol_level: protocol_level.if_raised() }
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
        }
    }

    /// The configuration that the `voters` list defines, in whatever order it names them. A voter's slot is its index in
    /// the sorted list, so nodes with the same list agree on the slots without communicating.
    pub fn epoch_one(mut voters: Vec<NodeId>) -> Result<Self, InvalidMembership> {
        voters.sort_unstable();
        let next_slot = u16::try_from(voters.len()).map_err(|_| InvalidMembership::TooManyVoters(voters.len()))?;
        let member = |(node, number)| Slot::new(number).map(|slot| Member { node, slot, storage_id: None });
        let members: Vec<_> = voters.into_iter().zip(0..).filter_map(member).collect();
        let mut names = members.iter().zip(members.iter().skip(1));
        if let Some((twice, _)) = names.find(|(a, b)| a.node == b.node) {
            return Err(InvalidMembership::Twice(twice.node.to_string()));
        }
        let now = Placement { voters: (0..members.len()).collect(), ..Placement::default() };
        Self { epoch: FIRST_EPOCH, members: members.into(), current: now, next_slot, ..Self::unknown() }.checked()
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
        let mut pairs = self.members.iter().zip(self.members.iter().skip(1));
        if let Some((twice, _)) = pairs.find(|(a, b)| a.slot == b.slot) {
            return Err(InvalidMembership::Twice(format!("slot {}", twice.replica())));
        }
        if let Some(unusable) = self.members.iter().find(|member| Slot::new(member.slot.number()).is_none()) {
            return Err(InvalidMembership::Unreadable(format!("slot {}", unusable.replica())));
        }
        std::iter::once(&self.current).chain(&self.next).try_for_each(|placement| self.check(placement))?;
        Ok(self)
    }

    fn check(&self, placement: &Placement) -> Result<(), InvalidMembership> {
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
        let is_sound = |pinned: &BTreeSet<usize>| !pinned.is_empty() && pinned.is_subset(voters);
        match pins.iter().find(|(_, pinned)| !is_sound(pinned)) {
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
    pub fn raised_to(&self, level: ProtocolLevel) -> Self {
        Self { protocol_level: self.protocol_level.max(level), ..self.clone() }
    }

    /// The configuration as the value of the register that holds it.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        // Encoding plain fields into memory has no way to fail; if it found one, nobody would install the empty value.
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
    pub fn is_written(&self) -> bool {
        self.members.iter().any(|member| member.storage_id.is_some())
    }

    /// True while a change of voters is under way.
    #[must_use]
    pub fn is_joint(&self) -> bool {
        self.next.is_some()
    }

    /// Whether this configuration has the same epoch as the given one, or is the next step of a change of voters, so
    /// that no step was missed.
    #[must_use]
    pub fn follows_on(&self, before: &Self) -> bool {
        self.epoch == before.epoch || (self.epoch == before.epoch + 1 && self.is_joint() != before.is_joint())
    }

    /// All members, in the order of their slots.
    #[must_use]
    pub fn members(&self) -> &[Member] {
        &self.members
    }

    /// The member that proposes under this number.
    #[must_use]
    pub fn member(&self, slot: usize) -> Option<&Member> {
        self.members.with_slot(slot)
    }

    /// The members that have a vote, in the order of their slots. In a joint configuration these are both the old and the new voters.
    pub fn voters(&self) -> impl Iterator<Item = &Member> {
        self.old_voters().union(self.new_voters()).filter_map(|slot| self.member(*slot))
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
        self.members.len() - self.voters().count()
    }

    /// The names of the members that have a vote, sorted, each once.
    #[must_use]
    pub fn voter_names(&self) -> Vec<NodeId> {
        self.voters().map(|member| member.node.clone()).collect::<BTreeSet<_>>().into_iter().collect()
    }

    /// The names of the members that voted before a change that is under way, sorted.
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

    /// The slots of the members that voted before a change that is under way.
    #[must_use]
    pub fn old_voters(&self) -> &BTreeSet<usize> {
        &self.current.voters
    }

    /// The voters and their shards, until a change that is under way is done.
    #[must_use]
    pub fn placement(&self) -> &Placement {
        &self.current
    }

    /// The voters and their shards once the change that is under way is done, or the current ones if there is no change.
    #[must_use]
    pub fn next_placement(&self) -> &Placement {
        self.next.as_ref().unwrap_or(&self.current)
    }

    /// The slots of the members that vote from now on, or will once the change that is under way is done.
    #[must_use]
    pub fn new_voters(&self) -> &BTreeSet<usize> {
        &self.next_placement().voters
    }

    /// Whether this slot has a vote once the change that is under way, if any, is done.
    #[must_use]
    pub fn will_vote(&self, slot: usize) -> bool {
        self.new_voters().contains(&slot)
    }

    /// Whether this slot has a vote now.
    #[must_use]
    pub fn is_voter(&self, slot: usize) -> bool {
        self.current.voters.contains(&slot) || self.next.as_ref().is_some_and(|next| next.voters.contains(&slot))
    }

    /// The slot under which `node` proposes from this disk. `None` if that disk is not a member, or if the node has come back
    /// with another disk since.
    #[must_use]
    pub fn slot_of(&self, node: &NodeId, disk: StorageId) -> Option<Slot> {
        self.newest(node).filter(|newest| newest.is(node, disk)).map(|newest| newest.slot)
    }

    /// The latest disk of `node`, if the configuration records it.
    #[must_use]
    pub fn newest_disk(&self, node: &NodeId) -> Option<StorageId> {
        self.newest(node)?.storage_id
    }

    /// The node's newest member. A node has at most one disk that votes, and one that may replace it.
    fn newest(&self, node: &NodeId) -> Option<&Member> {
        let votes_already = |member: &&Member| self.current.voters.contains(&member.replica());
        let has_vote = |member: &&Member| self.is_voter(member.replica());
        // `false` sorts first: a disk without a vote is newer than one that is gaining its vote, and that is newer than an old voter.
        self.members.named(node).iter().min_by_key(|member| (has_vote(member), votes_already(member)))
    }

    /// The quorums of the voters, by their slots.
    #[must_use]
    pub fn quorums(&self) -> Quorums {
        self.quorums_among(|placement| placement.voters.clone())
    }

    /// Whether the slots for which `has` holds include a majority of the replicas of every shard.
    pub fn is_enough(&self, has: impl Fn(usize) -> bool) -> bool {
        self.current.is_enough(&has) && self.next.as_ref().is_none_or(|next| next.is_enough(&has))
    }

    /// The quorums of the voters that `of` selects: a majority in the current placement and, if the configuration is joint, in the next.
    pub(super) fn quorums_among(&self, of: impl Fn(&Placement) -> BTreeSet<usize>) -> Quorums {
        let quorums = Quorums::majority_of(of(&self.current));
        match &self.next {
            Some(next) => quorums.and(Quorums::majority_of(of(next))),
            None => quorums,
        }
    }

    /// The *home* of a key: the replica that proposals should go to if the key is contended, so that they queue there instead of colliding.
    /// It is the highest-scoring replica that `is_eligible`, or `None` if none is. The home is a hint, never needed for safety. Nodes that
    /// find the same replicas eligible pick the same home, in every version and on every platform (see `score`).
    #[must_use]
    pub fn home(&self, shard: &ShardId, key: &Key, is_eligible: impl Fn(&Member) -> bool) -> Option<&Member> {
        let eligible = self.voters().filter(|member| self.is_replica(shard, member.replica()) && is_eligible(member));
        eligible.max_by_key(|member| (score(&member.node, shard, key.as_str()), member.slot))
    }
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

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use proptest::prelude::*;

    use super::fixtures::{node, nodes};
    use super::*;

    fn slot(membership: &Membership, name: &str) -> Option<Slot> {
        membership.slot_of(&node(name), StorageId(1))
    }

    fn membership(names: &[&str]) -> Membership {
        Membership::epoch_one(nodes(names)).unwrap()
    }

    fn shard() -> ShardId {
        ShardId::parse("acme", "payments").unwrap()
    }

    #[test]
    fn slots_follow_the_names_and_not_the_order_of_the_list() {
        let one = membership(&["c", "a", "b"]);
        assert_eq!(one, membership(&["a", "b", "c"]));
        assert_eq!(one.epoch(), 1);
        let slots: Vec<_> = ["a", "b", "c"].iter().map(|n| slot(&one, n).unwrap().number()).collect();
        assert_eq!(slots, [0, 1, 2]);
        assert_eq!(slot(&one, "d"), None);
        assert!(one.is_voter(2) && !one.is_voter(3));
    }

    #[test]
    fn lists_that_make_no_configuration_are_refused() {
        assert_eq!(Membership::epoch_one(vec![]), Err(InvalidMembership::NoVoters));
        let twice = Membership::epoch_one(vec![node("b"), node("a"), node("b")]);
        assert_eq!(twice, Err(InvalidMembership::Twice("b".to_owned())));
        let many = (0..=VOTERS_MAX).map(|n| node(&format!("n{n}"))).collect();
        assert_eq!(Membership::epoch_one(many), Err(InvalidMembership::TooManyVoters(VOTERS_MAX + 1)));
    }

    #[test]
    fn what_is_read_back_is_checked_again() {
        let good = r#"{"epoch":1,"members":[{"node":"a","slot":0,"storage_id":null},{"node":"b","slot":1,"storage_id":null}],"now":{"voters":[0,1]},"next_slot":2}"#;
        assert_eq!(String::from_utf8(membership(&["b", "a"]).encode()).unwrap(), good);
        assert_eq!(Membership::decode(good.as_bytes()), Ok(membership(&["a", "b"])));
        // Each replacement makes the valid JSON invalid in one way, and decoding must refuse it.
        for (from, to) in [
            ("\"voters\":[0,1]", "\"voters\":[]"),
            ("\"voters\":[0,1]", "\"voters\":[0,2]"),
            ("\"next_slot\"", "\"next\":{\"voters\":[]},\"next_slot\""),
            ("\"voters\":[0,1]", "\"voters\":[0,1],\"replication_factor\":0"),
            ("\"voters\":[0,1]", "\"voters\":[0,1],\"pins\":[[{\"o\":\"a\",\"n\":\"b\"},[2]]]"),
            ("\"voters\":[0,1]", "\"voters\":[0,1],\"of_a_later_version\":1"),
            ("\"next_slot\"", "\"protocol_level\":999,\"next_slot\""),
            ("\"epoch\":1", "\"epoch\":0"),
            ("\"slot\":1", "\"slot\":0"),
            ("\"slot\":1", "\"slot\":4095"),
            ("\"b\"", "\"a\""),
        ] {
            assert!(Membership::decode(good.replace(from, to).as_bytes()).is_err(), "{to}");
        }
    }

    #[test]
    fn the_score_never_changes() {
        // Pinned: nodes of different versions must name the same home.
        assert_eq!(score(&node("a"), &shard(), "wf/payments/a/1"), 8_521_506_985_278_308_345);
    }

    #[test]
    fn an_empty_set_has_no_quorum_and_a_joint_one_needs_both_majorities() {
        assert!(!Quorums::majority_of([]).is_met(|_| true));
        let joint = Quorums::majority_of(0..3).and(Quorums::majority_of([0, 1, 3, 4, 5]));
        assert!(joint.is_met(|replica| [0, 1, 3].contains(&replica)) && !joint.is_met(|replica| replica < 3));
        assert_eq!(joint.replicas(), (0..6).collect());
        assert_eq!(joint.tell(|replica| replica < 3), "3 of 3 voters, 2 needed, and 2 of 5 voters, 3 needed");
    }

    #[test]
    fn homes_are_spread_and_move_little() {
        let three = membership(&["a", "b", "c"]);
        let four = membership(&["a", "b", "c", "d"]);
        let mut homes = BTreeMap::<NodeId, usize>::new();
        let mut moved = 0;
        for n in 0..3_000 {
            let key = Key::parse(&format!("k{n}")).unwrap();
            let home = three.home(&shard(), &key, |_| true).unwrap();
            let later = four.home(&shard(), &key, |_| true).unwrap();
            assert!(later == home || later.node == node("d"), "a key moved between nodes that were there before");
            assert_eq!(
                four.home(&shard(), &key, |member| member.node.as_str() != "d"),
                Some(home),
                "as if d were not there"
            );
            moved += usize::from(later != home);
            *homes.entry(home.node.clone()).or_default() += 1;
        }
        // Each of three nodes is home to about a third of the 3,000 keys. A fourth node takes over about a quarter.
        assert!(homes.len() == 3 && homes.values().all(|&count| (900..1_100).contains(&count)), "{homes:?}");
        assert!((650..850).contains(&moved), "{moved}");
    }

    proptest! {
        // In this test and the next, `first` and `second` are sets of voters, with bit n for voter n.
        #[test]
        fn any_two_quorums_intersect(size in 1_usize..=9, first in any::<u16>(), second in any::<u16>()) {
            let voters: Vec<_> = (0..size).map(|n| node(&format!("n{n}"))).collect();
            let quorum = majority(size);
            let pick = |bits: u16| -> BTreeSet<_> {
                voters.iter().enumerate().filter(|(n, _)| bits >> n & 1 == 1).map(|(_, v)| v.clone()).collect()
            };
            let (first, second) = (pick(first), pick(second));
            prop_assert!(quorum <= size);
            if first.len() >= quorum && second.len() >= quorum {
                prop_assert!(!first.is_disjoint(&second));
            }
            // And it is the least such number: one fewer, and two halves could each go on alone.
            prop_assert!(2 * (quorum - 1) <= size);
        }

        #[test]
        fn a_joint_quorum_intersects_every_old_and_every_new_quorum(
            old in prop::collection::btree_set(0_usize..6, 1..6),
            new in prop::collection::btree_set(0_usize..6, 1..6),
            first in 0_u8..64, second in 0_u8..64
        ) {
            let has = |bits: u8| move |replica: usize| bits >> replica & 1 == 1;
            let (old, new) = (Quorums::majority_of(old), Quorums::majority_of(new));
            let joint = old.clone().and(new.clone());
            prop_assert_eq!(joint.is_met(has(first)), old.is_met(has(first)) && new.is_met(has(first)));
            if joint.is_met(has(first)) && (old.is_met(has(second)) || new.is_met(has(second))) {
                prop_assert!(first & second != 0, "two that share nobody");
            }
        }

        #[test]
        fn slots_are_unique(names in prop::collection::btree_set("[a-z][a-z0-9-]{0,8}", 1..40)) {
            let voters: Vec<_> = names.iter().map(|name| node(name)).collect();
            let membership = Membership::epoch_one(voters.clone()).unwrap();
            let slots: BTreeSet<_> = voters.iter().map(|v| membership.slot_of(v, StorageId(1)).unwrap()).collect();
            prop_assert_eq!(slots.len(), voters.len());
        }

        #[test]
        fn the_home_is_a_replica_whatever_the_list_s_order(
            names in prop::collection::btree_set("[a-z][a-z0-9-]{0,8}", 1..8), key in "[a-z/]{1,20}"
        ) {
            let mut voters: Vec<_> = names.iter().map(|name| node(name)).collect();
            let key = Key::parse(&key).unwrap();
            let membership = Membership::epoch_one(voters.clone()).unwrap();
            voters.reverse();
            let other = Membership::epoch_one(voters).unwrap();
            let home = membership.home(&shard(), &key, |_| true).unwrap();
            prop_assert_eq!(Some(home), other.home(&shard(), &key, |_| true));
            prop_assert!(membership.voters().any(|voter| voter == home));
        }
    }
}

//! Which group a shard belongs to, and which voters a group has. Pure. All nodes and all releases have to agree on the former.
//!
//! A *group* is one log. A shard's name picks one of six, which share the voters evenly. The cluster's own shards have a further one,
//! on all voters.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use outrigger_protocol::cluster::membership::Membership;
use outrigger_protocol::cluster::placement::Placement;
use outrigger_protocol::cluster::stable_hash;
use outrigger_types::{NodeId, ShardId};
use serde::{Deserialize, Serialize};

use crate::voters::Voters;

/// More would share the voters more evenly. But each takes heartbeats while it is in use, and makes the others' entries smaller.
const GROUPS_OF_CLIENTS: u8 = 6;

/// Names a group.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(try_from = "u8")]
pub struct GroupId(u8);

impl GroupId {
    /// That of the cluster's own shards.
    pub const SYSTEM: Self = Self(0);
    /// How many there are.
    pub const COUNT: usize = 1 + GROUPS_OF_CLIENTS as usize;

    /// That of this shard.
    #[must_use]
    pub fn of(shard: &ShardId) -> Self {
        if shard.is_system() {
            return Self::SYSTEM;
        }
        let hash = stable_hash([shard.org.as_str(), shard.namespace.as_str()]);
        Self(1 + u8::try_from(hash % u64::from(GROUPS_OF_CLIENTS)).unwrap_or(0))
    }

    /// In the order of their numbers.
    pub fn all() -> impl Iterator<Item = Self> {
        (0..=GROUPS_OF_CLIENTS).map(Self)
    }

    /// All but [`Self::SYSTEM`].
    pub fn of_clients() -> impl Iterator<Item = Self> {
        Self::all().skip(1)
    }

    /// Whether the shard belongs to it.
    #[must_use]
    pub fn has(self, shard: &ShardId) -> bool {
        Self::of(shard) == self
    }

    /// It is below [`Self::COUNT`].
    #[must_use]
    pub fn number(self) -> u8 {
        self.0
    }
}

impl TryFrom<u8> for GroupId {
    type Error = &'static str;

    fn try_from(number: u8) -> Result<Self, Self::Error> {
        (number <= GROUPS_OF_CLIENTS).then_some(Self(number)).ok_or("no group has this number")
    }
}

impl fmt::Display for GroupId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// One value for each group.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct PerGroup<T>([T; GroupId::COUNT]);

impl<T> PerGroup<T> {
    /// Makes them in the order of the groups.
    pub fn new(mut make: impl FnMut(GroupId) -> T) -> Self {
        Self(std::array::from_fn(|number| make(GroupId(u8::try_from(number).unwrap_or(0)))))
    }

    /// In the order of the groups.
    pub fn values(&self) -> std::slice::Iter<'_, T> {
        self.0.iter()
    }
}

#[expect(clippy::indexing_slicing, reason = "no group has a higher number")]
impl<T> std::ops::Index<GroupId> for PerGroup<T> {
    type Output = T;

    fn index(&self, group: GroupId) -> &T {
        &self.0[usize::from(group.0)]
    }
}

#[expect(clippy::indexing_slicing, reason = "no group has a higher number")]
impl<T> std::ops::IndexMut<GroupId> for PerGroup<T> {
    fn index_mut(&mut self, group: GroupId) -> &mut T {
        &mut self.0[usize::from(group.0)]
    }
}

type NodeSets = PerGroup<BTreeSet<NodeId>>;

/// The voters that this configuration asks for.
#[must_use]
pub fn place(membership: &Membership) -> PerGroup<Voters> {
    let replicas = |placement: &Placement| {
        let all: BTreeSet<_> = membership.names_of(&placement.voters).into_iter().collect();
        let mut replicas = spread(&PerGroup::new(|_| all.clone()), placement.replicas_per_shard());
        replicas[GroupId::SYSTEM] = all;
        replicas
    };
    let (old, new) = (replicas(membership.current_placement()), replicas(membership.next_placement()));
    let epoch = if membership.is_stored() || membership.old_voters().len() == 1 { membership.epoch() } else { 0 };
    let leaders = spread(&old, 1);
    PerGroup::new(|group| Voters {
        epoch,
        old: old[group].clone(),
        new: new[group].clone(),
        leader: leaders[group].first().cloned(),
    })
}

/// Gives each of the clients' groups so many of its candidates, by rendezvous hashing with bounded loads. So few groups move when a node
/// comes or goes, and yet all nodes get about as many.
fn spread(candidates: &NodeSets, count: usize) -> NodeSets {
    let mut pairs: Vec<_> =
        GroupId::of_clients().flat_map(|group| candidates[group].iter().map(move |node| (group, node))).collect();
    pairs.sort_by_cached_key(|(group, node)| Reverse(stable_hash([node.as_str(), &group.to_string()])));
    let mut loads: BTreeMap<_, usize> = pairs.iter().map(|(_, node)| (*node, 0)).collect();
    let (mut chosen, groups) = (NodeSets::default(), usize::from(GROUPS_OF_CLIENTS));
    for load_max in groups * count / loads.len().max(1)..=groups {
        for (group, node) in &pairs {
            let load = loads.entry(node).or_default();
            if *load < load_max && chosen[*group].len() < count && chosen[*group].insert((*node).clone()) {
                *load += 1;
            }
        }
    }
    chosen
}

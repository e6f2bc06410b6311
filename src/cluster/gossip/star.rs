//! Gossip in a large fleet, as a star with the voters at its centre. Pure: no I/O.
//!
//! If every node heard of every other, the voters' work would grow with the square of the fleet. So in a large fleet an observer
//! gossips seldom, and only about itself and the voters. The voters gossip about all nodes among themselves.

use std::collections::BTreeSet;

use crate::types::NodeId;

/// With up to this many observers, every node hears of every other.
pub(crate) const MESH_OBSERVERS_MAX: usize = 8;
/// An observer gossips once in this many intervals. chitchat's failure detector adapts to any pause below twenty intervals.
const OBSERVER_INTERVALS: usize = 8;

/// Decides with whom this node gossips, and about which nodes, once there are too many observers for a full mesh.
#[derive(Debug, Clone)]
pub(super) struct Star {
    pub(super) me: NodeId,
    pub(super) voters: BTreeSet<NodeId>,
    /// Those that are members.
    pub(super) observers: usize,
}

/// The nodes that an exchange of gossip is about.
pub(super) enum ExchangeScope {
    All,
    Only(Vec<NodeId>),
}

impl ExchangeScope {
    pub(super) fn includes(&self, name: &str) -> bool {
        match self {
            Self::All => true,
            Self::Only(nodes) => nodes.iter().any(|node| node.as_str() == name),
        }
    }
}

impl Star {
    /// Whether the fleet is too large for a mesh. Pods that start together connect to a voter, and gossip, before they are members.
    pub(super) fn is_needed(&self, count_links: impl FnOnce() -> usize) -> bool {
        self.observers > MESH_OBSERVERS_MAX
            || (self.voters.contains(&self.me) && count_links() >= self.voters.len() + MESH_OBSERVERS_MAX)
    }

    /// Whether both this node and `peer` are voters.
    pub(super) fn is_among_voters(&self, peer: &NodeId) -> bool {
        self.voters.contains(&self.me) && self.voters.contains(peer)
    }

    /// The nodes that an exchange with `peer` is about.
    pub(super) fn scope(&self, peer: &NodeId) -> ExchangeScope {
        if self.is_among_voters(peer) {
            return ExchangeScope::All;
        }
        ExchangeScope::Only(self.voters.iter().chain([&self.me, peer]).cloned().collect())
    }

    /// The voter that this observer gossips with in the interval of this number, if any.
    pub(super) fn voter_due(&self, interval: usize, is_connected: impl Fn(&NodeId) -> bool) -> Option<&NodeId> {
        if self.voters.contains(&self.me) || !interval.is_multiple_of(OBSERVER_INTERVALS) {
            return None;
        }
        let connected: Vec<_> = self.voters.iter().filter(|voter| is_connected(voter)).collect();
        connected.get((interval / OBSERVER_INTERVALS).checked_rem(connected.len())?).copied()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Hundreds of pods that started together were each told of all others.
    #[test]
    fn pods_count_before_they_are_members() {
        let voters = ["a", "b", "c"].map(|name| NodeId::parse(name).unwrap());
        let star = Star { me: voters[0].clone(), voters: voters.into(), observers: 0 };
        assert!(!star.is_needed(|| 2 + MESH_OBSERVERS_MAX));
        assert!(star.is_needed(|| 3 + MESH_OBSERVERS_MAX));
    }
}

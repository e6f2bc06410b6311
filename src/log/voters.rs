//! The voters that the cluster's configuration asks of a group. Pure.

use std::collections::BTreeSet;

use outrigger_types::NodeId;

/// A change must stay under way until the log has [settled](crate::Origin::settled_voters) on its new voters.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Voters {
    /// Rises with each change. It is 0 until these voters have agreed that they are a cluster.
    pub epoch: u64,
    /// Those before the change that is under way.
    pub old: BTreeSet<NodeId>,
    /// Those after it. They equal the old ones at all other times.
    pub new: BTreeSet<NodeId>,
    /// The old one that is to lead while it is well, if any is preferred.
    pub leader: Option<NodeId>,
}

impl Voters {
    /// Whether the node is among the old or the new ones.
    #[must_use]
    pub fn contains(&self, node: &NodeId) -> bool {
        self.old.contains(node) || self.new.contains(node)
    }

    /// The old and the new ones.
    pub fn all(&self) -> impl Iterator<Item = &NodeId> {
        self.old.union(&self.new)
    }

    /// Whether these nodes are a majority of the old ones, and of the new ones.
    pub fn is_majority(&self, is_counted: impl Fn(&NodeId) -> bool) -> bool {
        [&self.old, &self.new].iter().all(|all| 2 * all.iter().filter(|node| is_counted(node)).count() > all.len())
    }

    /// The one that begins the group's log.
    #[must_use]
    pub fn founder(&self) -> Option<&NodeId> {
        self.leader.as_ref().or(self.old.first())
    }

    /// Whether a change is under way.
    #[must_use]
    pub fn is_changing(&self) -> bool {
        self.old != self.new
    }
}

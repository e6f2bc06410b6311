//! The voters that the cluster's configuration asks for. Pure.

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
}

impl Voters {
    /// Whether the node is among the old or the new ones.
    #[must_use]
    pub fn contains(&self, node: &NodeId) -> bool {
        self.old.contains(node) || self.new.contains(node)
    }

    /// Whether a change is under way.
    #[must_use]
    pub fn is_changing(&self) -> bool {
        self.old != self.new
    }
}

//! The voters of the simulated clusters in these tests, and the condition for finishing a change of voters (docs/protocol.md, *Epochs*).
//! Choosing the configuration itself is not modelled.

use crate::cluster::membership::Quorums;

/// The voters of one epoch, as bit masks: bit n stands for node n. In a joint epoch `old` and `new` differ, and a decision needs a majority
/// of each.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(in crate::replication::register) struct Voters {
    pub(in crate::replication::register) epoch: u8,
    pub(in crate::replication::register) old: u8,
    pub(in crate::replication::register) new: u8,
}

/// The nodes that these bits name.
pub(in crate::replication::register) fn nodes(bits: u8) -> impl Iterator<Item = usize> {
    (0..8).filter(move |node| bits & 1 << node != 0)
}

fn majority_of(bits: u8) -> Quorums {
    Quorums::majority_of(nodes(bits))
}

impl Voters {
    /// The first epoch, with the first `count` nodes as voters.
    pub(in crate::replication::register) fn first(count: usize) -> Self {
        let voters = (1 << count) - 1;
        Self { epoch: 1, old: voters, new: voters }
    }

    pub(in crate::replication::register) fn is_joint(self) -> bool {
        self.old != self.new
    }

    pub(in crate::replication::register) fn has(self, node: usize) -> bool {
        (self.old | self.new) & 1 << node != 0
    }

    pub(in crate::replication::register) fn quorums(self) -> Quorums {
        if self.is_joint() { majority_of(self.old).and(majority_of(self.new)) } else { majority_of(self.new) }
    }

    /// Whether the change may finish: a majority of the new voters has caught up, each by comparing its rows with some majority of the old
    /// voters. `compared[n]` is the mask of the nodes that node n has compared with.
    pub(in crate::replication::register) fn has_caught_up(self, compared: &[u8]) -> bool {
        let (of_old, of_new) = (majority_of(self.old), majority_of(self.new));
        of_new.is_met(|new| of_old.is_met(|old| compared[new] & 1 << old != 0))
    }
}

//! The voters in the test worlds, and the condition for finishing a change of voters, as in docs/protocol.md (*Epochs*). Choosing the
//! configuration itself is not modelled.

use crate::cluster::membership::Quorums;

/// The voters of one epoch, as bits. In a joint one the old and the new ones differ, and decide together.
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
    /// The first epoch, whose voters are the first nodes, this many of them.
    pub(in crate::replication::register) fn first(count: usize) -> Self {
        let voters = (1 << count) - 1;
        Self { epoch: 1, old: voters, new: voters }
    }

    /// The epoch after this one, which begins a change to `next`, or ends one.
    pub(in crate::replication::register) fn then(self, next: u8) -> Self {
        Self { epoch: self.epoch + 1, old: self.new, new: next }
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

    /// Whether each of a majority of the new voters has compared its rows with some majority of the old ones. `compared` has, for
    /// each node, the nodes that it has compared with, as bits.
    pub(in crate::replication::register) fn is_level(self, compared: &[u8]) -> bool {
        let (of_old, of_new) = (majority_of(self.old), majority_of(self.new));
        of_new.is_met(|new| of_old.is_met(|old| compared[new] & 1 << old != 0))
    }
}

//! A set of the model's nodes, which is cheap to copy and to hash.

/// Bit n stands for the node with index n.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Default)]
pub(super) struct NodeSet(u8);

impl NodeSet {
    pub(super) const NONE: Self = Self(0);
    pub(super) const ALL: Self = Self(u8::MAX);

    pub(super) fn of(nodes: &[usize]) -> Self {
        nodes.iter().fold(Self::NONE, |set, node| set.with(*node))
    }

    /// The nodes `0..count`.
    pub(super) fn first(count: usize) -> Self {
        Self((1 << count) - 1)
    }

    pub(super) fn with(self, node: usize) -> Self {
        Self(self.0 | 1 << node)
    }

    pub(super) fn insert(&mut self, node: usize) {
        *self = self.with(node);
    }

    pub(super) fn contains(self, node: usize) -> bool {
        self.0 & 1 << node != 0
    }

    pub(super) fn iter(self) -> impl Iterator<Item = usize> {
        (0..u8::BITS as usize).filter(move |node| self.contains(*node))
    }

    pub(super) fn bits(self) -> u8 {
        self.0
    }
}

//! The cluster's protocol level: the oldest version of the peers' protocol that a member may speak, and so the newest whose
//! messages and formats may be used (docs/protocol.md, *The protocol level*). Pure: no tokio, no I/O, no clocks.

use std::collections::BTreeMap;
use std::fmt;

use serde::{Deserialize, Serialize};

use crate::types::NodeId;

/// A version of the peers' protocol that every member speaks.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(transparent)]
pub struct ProtocolLevel(pub u16);

impl ProtocolLevel {
    /// Where clusters began before 0.5.0. They now begin at [`Self::STREAMS`].
    pub const BASE: Self = Self(1);
    /// Transactions of more than 128 keys or 4 MiB.
    pub const LARGE_TRANSACTIONS: Self = Self(4);
    /// Values that are hashes, lists, sets or sorted sets.
    pub const TYPED_VALUES: Self = Self(5);
    /// Collections that are stored in pages, and the internal keys of those pages.
    pub const PAGED_VALUES: Self = Self(6);
    /// Values that are streams.
    pub const STREAMS: Self = Self(10);
    /// Transactions of more than 16,384 keys.
    pub const MANY_KEYS: Self = Self(14);
    /// Flushes in the configuration.
    pub const FLUSHES: Self = Self(14);
    /// Hashes whose fields expire.
    pub const FIELD_EXPIRY: Self = Self(14);
    /// The newest level that this build knows. A new level must be above every version that a release speaks, or older builds would seem to know it.
    pub const NEWEST: Self = Self::MANY_KEYS;

    /// `None` for the base level, which is never stored: builds without protocol levels refuse data that names one.
    pub fn if_raised(self) -> Option<Self> {
        (self > Self::BASE).then_some(self)
    }
}

impl Default for ProtocolLevel {
    fn default() -> Self {
        Self::BASE
    }
}

impl fmt::Display for ProtocolLevel {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// What a node's hello (its first message) showed. Of two, the greater is the later.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct SeenVersion(
    /// The boot counter of its disk.
    pub u64,
    /// The newest protocol version that it spoke.
    pub u16,
);

impl SeenVersion {
    pub fn version(self) -> u16 {
        self.1
    }

    pub fn knows(self, level: ProtocolLevel) -> bool {
        self.version() >= level.0
    }
}

/// The latest protocol version seen of each node, gathered from several nodes before the level is raised.
#[derive(Debug, Default)]
pub struct VersionSurvey(BTreeMap<NodeId, SeenVersion>);

impl VersionSurvey {
    pub fn add(&mut self, node: NodeId, seen: SeenVersion) {
        self.0.entry(node).and_modify(|known| *known = seen.max(*known)).or_insert(seen);
    }

    pub fn has(&self, node: &NodeId) -> bool {
        self.0.contains_key(node)
    }

    /// Why this member keeps the cluster below `level`, if it does.
    pub fn blocker(&self, node: &NodeId, level: ProtocolLevel) -> Option<String> {
        match self.0.get(node) {
            Some(seen) if seen.knows(level) => None,
            Some(seen) => Some(format!("{node} speaks version {}", seen.version())),
            None => Some(format!("{node} has not been seen since the upgrade")),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_latest_start_of_a_node_counts_in_whatever_order_it_is_reported() {
        let c = NodeId::parse("c").unwrap();
        let obstacle = |reports: &[SeenVersion]| {
            let mut survey = VersionSurvey::default();
            for seen in reports {
                survey.add(c.clone(), *seen);
            }
            survey.blocker(&c, ProtocolLevel(4))
        };
        // Three starts of node c, as (boot counter, version): with version 1, upgraded to 4, and rolled back to 3.
        let (old, upgraded, rolled_back) = (SeenVersion(1, 1), SeenVersion(2, 4), SeenVersion(3, 3));
        assert_eq!([obstacle(&[old, upgraded]), obstacle(&[upgraded, old])], [None, None]);
        assert_eq!(obstacle(&[rolled_back, upgraded]).unwrap(), "c speaks version 3");
        assert_eq!(obstacle(&[]).unwrap(), "c has not been seen since the upgrade");
    }
}

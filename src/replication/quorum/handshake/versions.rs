//! The protocol level that this node requires, and the protocol versions that its peers speak.
//!
//! A node reports the newest version that it speaks in its *hello*, the first message of a connection. A peer *supports* a protocol level
//! if that version is at least the level. `state.memory` is the node's durable record of its peers, which also holds the required level.

use std::sync::atomic::Ordering;

use super::NodeHandshake;
use crate::cluster::protocol::{ProtocolLevel, SeenVersion};
use crate::types::{NodeId, StorageId};

impl NodeHandshake {
    pub(crate) fn protocol_level(&self) -> ProtocolLevel {
        ProtocolLevel(self.protocol_level.load(Ordering::Relaxed))
    }

    /// The level that every peer of this build supports. A new cluster begins at it, and an older one rises to it by itself.
    ///
    /// Until then it is not on this node's disk, so a node that was started among older ones by mistake can go back to their program.
    pub(in crate::replication::quorum) fn baseline_level(&self) -> ProtocolLevel {
        self.baseline_level
    }

    /// Raises the protocol level of a single-node cluster locally, because writing a configuration would tie the node
    /// to its name and disk. Returns false for any other node.
    pub(in crate::replication::quorum) fn raise_if_single_node(&self, level: ProtocolLevel) -> bool {
        let mut state = self.state.lock();
        if state.is_single_node() {
            state.require_protocol_level(level);
            self.protocol_level.store(state.protocol_level().0, Ordering::Relaxed);
        }
        state.is_single_node()
    }

    /// The connected nodes that do not support the protocol level that is now required, and so may not stay connected.
    pub(in crate::replication::quorum) fn outdated_peers(&self) -> Vec<NodeId> {
        let state = self.state.lock();
        let outdated = state.connected.iter().filter(|(_, peer)| !peer.version.knows(state.memory.required));
        outdated.map(|(peer, _)| peer.clone()).collect()
    }

    /// Whether the peer is connected, and speaks this version.
    pub(crate) fn peer_speaks(&self, peer: &NodeId, version: u16) -> bool {
        self.state.lock().connected.get(peer).is_some_and(|peer| peer.version.version() >= version)
    }

    /// The disk and protocol version in the last hello of each voter and each connected observer, and this node's own.
    pub(in crate::replication::quorum) fn seen_versions(&self) -> Vec<(NodeId, StorageId, SeenVersion)> {
        let state = self.state.lock();
        let last_hello = |node: &NodeId| {
            if *node == state.local.node {
                // A version is paired with the disk's boot count, which tells the later of two reports about a node that has restarted.
                let (boot_count, newest_version) = (self.boot, state.local.versions.max);
                Some((state.own_disk.storage_id, SeenVersion(boot_count, newest_version)))
            } else if let Some(peer) = state.connected.get(node) {
                Some((peer.disk, peer.version))
            } else if state.local.membership.has_vote(node) {
                state.memory.version_of(node)
            } else {
                None
            }
        };
        let nodes = state.local.membership.members().iter().map(|member| &member.node);
        nodes.filter_map(|node| last_hello(node).map(|(disk, version)| (node.clone(), disk, version))).collect()
    }
}

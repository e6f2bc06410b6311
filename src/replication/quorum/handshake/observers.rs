//! Limits on observers: how many may connect, and how many get their own metrics.

use super::{HandshakeState, NodeHandshake};
use crate::cluster::hello::LocalNode;
use crate::cluster::membership::OBSERVERS_MAX;
use crate::types::NodeId;

/// This many observers get their own metric series. Each pod of a Deployment has a new name, and series are never
/// removed.
pub(super) const LABELLED_OBSERVERS_MAX: usize = 8;

impl HandshakeState {
    fn connected_without_vote(&self) -> usize {
        let voters = self.local.membership.voter_names();
        self.connected.len() - voters.iter().filter(|voter| self.connected.contains_key(*voter)).count()
    }

    /// Fails if `peer` would be one observer too many.
    pub(super) fn check_capacity_for(&self, peer: &NodeId) -> Result<(), String> {
        let LocalNode { node, membership, .. } = &self.local;
        if self.connected_without_vote() < OBSERVERS_MAX
            || self.connected.contains_key(peer)
            || membership.has_vote(peer)
        {
            return Ok(());
        }
        Err(format!("{OBSERVERS_MAX} observers are connected to {node}, as many as a cluster may have: stop some"))
    }
}

impl NodeHandshake {
    /// The number of observers, including those that have not joined yet. A node that has not joined assumes the
    /// maximum.
    pub(crate) fn observers_expected(&self) -> usize {
        let state = self.state.lock();
        let LocalNode { node, membership, .. } = &state.local;
        if state.slot().is_none() && !membership.has_vote(node) {
            return OBSERVERS_MAX;
        }
        membership.observer_count().max(state.connected_without_vote())
    }

    /// The peer's name in the metrics. Only voters and the first few observers have one.
    pub(crate) fn metric_label(&self, peer: &NodeId) -> Option<String> {
        let mut state = self.state.lock();
        let has_label = state.local.membership.has_vote(peer)
            || state.labelled_observers.contains(peer)
            || (state.labelled_observers.len() < LABELLED_OBSERVERS_MAX
                && state.labelled_observers.insert(peer.clone()));
        has_label.then(|| peer.as_str().to_owned())
    }
}

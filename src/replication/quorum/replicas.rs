//! The replicas whose majority decides about a row that differs between copies.

use super::handles::{Handles, HelperError};
use super::input::Input;
use crate::cluster::membership::majority;
use crate::types::{NodeId, ShardId};

/// The replicas with which a shard is compared.
#[derive(Debug, Clone)]
pub(super) struct OtherReplicas {
    /// The other replicas that are reachable.
    pub(super) peers: Vec<NodeId>,
    /// How many replicas the shard has, reachable or not.
    pub(super) replicas: usize,
    /// This node is one of the replicas.
    pub(super) is_replica_here: bool,
}

impl OtherReplicas {
    /// Fails during a change of voters.
    pub(super) async fn of(handles: &Handles, shard: &ShardId) -> Result<Self, HelperError> {
        let voters = handles.ask(|reply| Input::GetVoters { reply }).await?.ok_or(HelperError::Stopping)?;
        if voters.membership.is_joint() {
            return Err(HelperError::MembershipChange("a change of voters is under way".to_owned()));
        }
        let replicas = voters.membership.new_replicas(shard);
        let is_replica_here = handles.own_slot().is_some_and(|me| replicas.contains(&me));
        let peers =
            voters.peers.into_iter().filter(|(slot, _)| replicas.contains(slot)).map(|(_, node)| node).collect();
        Ok(Self { peers, replicas: replicas.len(), is_replica_here })
    }

    /// Whether all other replicas are reachable and form a majority, so that this node can discard its file.
    pub(super) fn can_do_without_this_node(&self) -> bool {
        self.is_replica_here && self.peers.len() + 1 == self.replicas && self.peers.len() >= majority(self.replicas)
    }
}

//! The behaviour of a node whose cluster's voters are the pods of a Kubernetes `StatefulSet`: which nodes may become voters, when a pod is
//! ready, and when it may stop. The `Reconciler` changes the voters to match the set's `replicas`, its number of pods.

use std::sync::Arc;
use std::time::Duration;

use super::kubernetes;
use crate::cluster::change::{ChangeError, VoterChange};
use crate::cluster::status::{Role, Scaling, StatusSource};
use crate::cluster::wanted::ordinal;
use crate::config::StatefulSet;
use crate::replication::QuorumReplicator;
use crate::replication::quorum::{NodeHandshake, Reconciler};
use crate::types::NodeId;

/// How long a scale-down may keep a node from stopping. Usually the pod's grace period ends first.
const HAND_OVER_WITHIN: Duration = Duration::from_secs(3600);
/// How long to wait for the voters to announce the latest epoch by gossip, and how often to check.
const EPOCH_GOSSIP_TIMEOUT: Duration = Duration::from_secs(5);
const EPOCH_CHECK_EVERY: Duration = Duration::from_millis(100);

pub(super) struct PodScaling {
    set: StatefulSet,
    /// `None` in a pod outside the set, which stays an observer.
    reconciler: Option<Reconciler>,
}

impl PodScaling {
    pub(super) fn new(set: StatefulSet, node: &NodeId, replicator: &QuorumReplicator) -> Arc<Self> {
        let reconciler = Reconciler::new(&set.name, node);
        if reconciler.is_none() {
            replicator.refuse_votes();
            tracing::info!(
                "{node} is an observer, without a vote. The voters are the pods of StatefulSet {}",
                set.name
            );
        }
        Arc::new(Self { set, reconciler })
    }

    pub(super) async fn run(self: Arc<Self>, replicator: Arc<QuorumReplicator>) {
        if let Some(reconciler) = &self.reconciler {
            reconciler.run(&replicator, || kubernetes::replicas(&self.set)).await;
        }
    }

    pub(super) fn status(&self) -> Option<Scaling> {
        self.reconciler.as_ref().map(Reconciler::scaling)
    }

    /// Refuses to make a node a voter unless it is a pod of the set.
    pub(super) fn check_change(&self, change: &VoterChange) -> Result<(), String> {
        let (VoterChange::Add(node) | VoterChange::Replace { with: Some(node), .. }) = change else { return Ok(()) };
        let set = &self.set.name;
        let why = || format!("cannot {change}: only pods of StatefulSet {set} vote; scale that instead");
        ordinal(set, node.as_str()).map(drop).ok_or_else(why)
    }

    /// Refuses a recovery outside the set, which would make this pod the only voter.
    pub(super) fn check_recovery(&self) -> Result<(), ChangeError> {
        self.reconciler.as_ref().map(drop).ok_or(ChangeError::NotLost(
            "only pods of the voters' StatefulSet vote, and this is none: start those, and if need be recover on one of them. \
             `outrigger backup --consistency local` saves what this pod holds",
        ))
    }

    /// A pod of the set is ready only if it votes, because disruption budgets and rollouts count each ready pod as a vote.
    pub(super) fn check_ready(&self, handshake: &NodeHandshake) -> Result<(), String> {
        // `old_voters` are the current voters, or during a change those from before it. So a new voter counts only once the change is over.
        let votes =
            || handshake.slot().is_some_and(|slot| handshake.membership().old_voters().contains(&slot.replica()));
        let Some(status) = self.status().filter(|_| !votes()) else { return Ok(()) };
        Err(format!("this pod has no vote{}", status.mismatch.map_or_else(String::new, |why| format!(": {why}"))))
    }

    /// Waits until no scale-down needs this node.
    pub(super) async fn hand_over(&self, view: &dyn StatusSource) {
        let Some(reconciler) = &self.reconciler else { return };
        if tokio::time::timeout(HAND_OVER_WITHIN, reconciler.wait_until_may_stop()).await.is_err() {
            return tracing::warn!("the scale-down did not end in time; this node stops all the same");
        }
        // A change of voters passes through a *joint* epoch, in which both the old and the new ones vote. A voter that is still in the
        // joint epoch may depend on this node to learn that it is over. So wait until all live voters announce the new epoch.
        let is_behind = || {
            let now = view.cluster();
            now.nodes.iter().any(|node| node.live && node.role == Role::Voter && node.epoch < Some(now.epoch))
        };
        let epoch_announced = async {
            while is_behind() {
                tokio::time::sleep(EPOCH_CHECK_EVERY).await;
            }
        };
        let _ = tokio::time::timeout(EPOCH_GOSSIP_TIMEOUT, epoch_announced).await;
    }
}

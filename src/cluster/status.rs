//! What the socket and the admin port ask of their node. The shapes of the answers are the client's.

use std::collections::BTreeMap;

use async_trait::async_trait;
pub use outrigger_client::status::*;

use super::change::{ChangeError, VoterChange};
use super::membership::Membership;
use crate::types::{NodeId, ShardId};

/// Changes what the cluster is, for those doors of a node that allow it.
#[async_trait]
pub trait Govern: Send + Sync + 'static {
    /// Begins a change of voters; returns once it is begun, or where all is as wished already.
    async fn change(&self, change: VoterChange) -> Result<(), ChangeError>;

    /// Goes on without the disks and files that are lost for good.
    async fn recover(&self) -> Result<(), ChangeError>;

    /// Has all shards of this node read through and compared, or one; returns once that is noted.
    fn scrub(&self, shard: Option<ShardId>) -> Result<(), ChangeError>;
}

/// Where the doors of a node (socket, admin port) get what they show.
pub trait Observe: Send + Sync + 'static {
    /// The whole picture, the names of shards included.
    fn cluster(&self) -> ClusterStatus;

    /// The version of the program on each node that tells it.
    fn versions(&self) -> BTreeMap<NodeId, String> {
        BTreeMap::new()
    }

    /// The cluster's protocol level, as far as this node knows.
    fn protocol_level(&self) -> Option<u16> {
        None
    }

    /// All of the answer to `GET /v1/cluster`, around the `status` that its caller may see.
    fn report(&self, status: ClusterStatus) -> ClusterReport {
        let mut report = ClusterReport::new(status, self.versions());
        report.protocol_level = self.protocol_level();
        report.vitals = self.vitals();
        report.scaling = self.scaling();
        report
    }

    /// How the voters compare with the pods, if this node follows a `StatefulSet`.
    fn scaling(&self) -> Option<Scaling> {
        None
    }

    /// Load and resources of each node that tells them.
    fn vitals(&self) -> BTreeMap<NodeId, Vitals> {
        BTreeMap::new()
    }

    /// Metrics that the recorder cannot hold, in Prometheus' text format: it has no counters with a fraction, and drops no series.
    fn measured_metrics(&self) -> String {
        String::new()
    }

    /// Whether enough voters are in reach, whatever else keeps this node from serving.
    fn has_quorum(&self) -> bool {
        self.health().is_ok()
    }

    /// The configuration installed here, which says which voters replicate which shard.
    fn membership(&self) -> Membership;

    /// `Ok` when this node can serve quorum operations now, otherwise the reason.
    fn health(&self) -> Result<(), String>;

    /// What is worth knowing of this node though it serves; in words, and empty as a rule.
    fn notes(&self) -> Vec<String>;

    /// `Ok` once this node is in step and serves; otherwise what it waits for.
    fn ready(&self) -> Result<(), String>;

    /// The connected nodes that held the same rows as this one when all were last compared.
    fn in_step(&self) -> Vec<NodeId>;
}

//! The traits through which the socket and the admin port inspect and control their node. The client crate defines the answer types.

use std::collections::BTreeMap;

use async_trait::async_trait;
pub use outrigger_client::status::*;

use super::change::{ChangeError, VoterChange};
use super::membership::Membership;
use crate::types::{NodeId, ShardId};

/// Administrative operations on the cluster, for the listeners of a node that allow them.
#[async_trait]
pub trait ClusterAdmin: Send + Sync + 'static {
    /// Says why this node never makes such a change, whatever the cluster's state. Trying again does not help.
    fn check_change(&self, _change: &VoterChange) -> Result<(), String> {
        Ok(())
    }

    /// Begins a change of voters. Returns once it has begun, or at once if nothing needs to change.
    async fn change(&self, change: VoterChange) -> Result<(), ChangeError>;

    /// The operator's declaration that lost disks and files will not come back, so that the cluster continues without them.
    async fn recover(&self) -> Result<(), ChangeError>;

    /// Requests a scrub of one shard, or of all shards of this node: their rows are read and compared. Returns once the request is noted.
    fn scrub(&self, shard: Option<ShardId>) -> Result<(), ChangeError>;
}

/// A peer's `store.value_size_max`.
#[derive(Debug)]
pub struct ValueBound {
    pub(crate) node: NodeId,
    pub(crate) bytes: usize,
}

/// The source of the status that a node's listeners (socket, admin port) report.
pub trait StatusSource: Send + Sync + 'static {
    /// The cluster's full status as this node sees it, including the names of shards.
    fn cluster(&self) -> ClusterStatus;

    /// The program version of each node that publishes it.
    fn versions(&self) -> BTreeMap<NodeId, String> {
        BTreeMap::new()
    }

    /// The live peer that allows the smallest values.
    fn lowest_value_bound(&self) -> Option<ValueBound> {
        None
    }

    /// The cluster's protocol level, as far as this node knows.
    fn protocol_level(&self) -> Option<u16> {
        None
    }

    /// The Raft logs, if the cluster has them.
    fn groups(&self) -> Vec<GroupStatus> {
        Vec::new()
    }

    /// Builds the answer to `GET /v1/cluster` from `status`, the part of the status that the client may see.
    fn report(&self, status: ClusterStatus) -> ClusterReport {
        let mut report = ClusterReport::new(status, self.versions());
        report.protocol_level = self.protocol_level();
        report.groups = self.groups();
        report.vitals = self.vitals();
        report.scaling = self.scaling();
        report.backups = self.backups();
        report
    }

    /// How the scheduled backups do, if this node takes part in them.
    fn backups(&self) -> Option<BackupStatus> {
        None
    }

    /// How the voters compare with the pods, if this node follows a `StatefulSet`.
    fn scaling(&self) -> Option<Scaling> {
        None
    }

    /// The load and resource usage of each node that publishes them.
    fn vitals(&self) -> BTreeMap<NodeId, Vitals> {
        BTreeMap::new()
    }

    /// Further metrics in Prometheus' text format. The `metrics` recorder cannot hold them, because it has no fractional counters and never
    /// drops a series.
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

    /// Warnings about this node that do not keep it from serving. Usually empty.
    fn notes(&self) -> Vec<String>;

    /// `Ok` once this node is in sync and serves; otherwise what it waits for.
    fn ready(&self) -> Result<(), String>;

    /// The connected nodes that held the same rows as this one when all were last compared.
    fn in_step(&self) -> Vec<NodeId>;
}

//! Founds the log, and puts a voter's new disk in the place of its old one.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::time::Duration;

use futures_util::future::join_all;
use openraft::async_runtime::WatchReceiver;
use openraft::{BasicNode, ChangeMembers, Raft};
use outrigger_types::NodeId;
use serde::{Deserialize, Serialize};

use super::Group;
use super::calls::CALL_TIMEOUT;
use super::machine::Machine;
use super::types::Types;
use crate::stream::{Network, Opening};

/// How often the founder asks whether all voters are there.
const FOUND_EVERY: Duration = Duration::from_millis(50);
/// How often the leader asks the voters for their disks.
const CHECK_EVERY: Duration = Duration::from_secs(1);

/// A voter's answer to [`Opening::Identify`].
#[derive(Serialize, Deserialize)]
pub(super) struct Identity {
    pub(super) disk_id: u64,
    pub(super) has_entries: bool,
    /// See [`Shards::is_healthy`](crate::Shards::is_healthy).
    pub(super) is_healthy: bool,
}

async fn identify(network: &dyn Network, voter: &NodeId) -> Option<Identity> {
    let asking = async { network.open(voter).await?.begin(&Opening::Identify).await?.1.next().await };
    tokio::time::timeout(CALL_TIMEOUT, asking).await.ok()?.ok()
}

/// For the voter whose name sorts lowest: founds the log once all voters answer, unless any of them has entries.
pub(super) async fn found(raft: &Raft<Types, Machine>, network: &dyn Network, voters: &[NodeId]) -> io::Result<()> {
    loop {
        let identities = join_all(voters.iter().map(|voter| identify(network, voter))).await;
        if identities.iter().flatten().any(|identity| identity.has_entries) {
            return Ok(());
        }
        let member = |(voter, identity): (_, Option<Identity>)| Some((identity?.disk_id, BasicNode::new(voter)));
        if let Some(members) = voters.iter().zip(identities).map(member).collect::<Option<BTreeMap<_, _>>>() {
            return raft.initialize(members).await.map_err(io::Error::other);
        }
        tokio::time::sleep(FOUND_EVERY).await;
    }
}

/// Never ends.
pub(super) async fn check_disks(group: &Group, network: &dyn Network, voters: &[NodeId]) {
    loop {
        tokio::time::sleep(CHECK_EVERY).await;
        if !group.raft.is_leader() || !group.elections.is_awake() {
            continue;
        }
        let applied = group.machine.last_applied();
        let identities = join_all(voters.iter().map(|voter| identify(network, voter))).await;
        group.hand_over_if_unhealthy(&identities, applied).await;
        if group.raft.is_leader()
            && let Err(error) = replace_lost_disks(group, voters, identities).await
        {
            tracing::warn!(%error, "a voter's new disk has no vote yet");
        }
    }
}

async fn replace_lost_disks(
    Group { raft, elections, .. }: &Group,
    voters: &[NodeId],
    identities: Vec<Option<Identity>>,
) -> io::Result<()> {
    let stored = raft.server_metrics().borrow_watched().membership_config.clone();
    let (membership, configs) = (stored.membership(), stored.membership().get_joint_config());
    let progress = raft.metrics().borrow_watched().replication.clone().unwrap_or_default();
    // During a change, the last configuration is its aim.
    let mut wanted: BTreeSet<u64> = configs.last().cloned().unwrap_or_default();
    for (voter, identity) in voters.iter().zip(identities) {
        let Some(Identity { disk_id, .. }) = identity.filter(|identity| !wanted.contains(&identity.disk_id)) else {
            continue;
        };
        elections.on_need();
        let node = BasicNode::new(voter);
        let is_of_voter = |id: &u64| membership.get_node(id) == Some(&node);
        let lost: BTreeSet<_> =
            membership.non_write_voter_ids().filter(|id| *id != disk_id && is_of_voter(id)).collect();
        if !lost.is_empty() {
            raft.change_membership(ChangeMembers::RemoveNodes(lost), false).await.map_err(io::Error::other)?;
        }
        if !is_of_voter(&disk_id) {
            tracing::warn!(%voter, "this voter has a new disk, which votes once it has caught up");
            // That wait would never end if this disk were lost too.
            let waits_until_caught_up = false;
            raft.add_learner(disk_id, node, waits_until_caught_up).await.map_err(io::Error::other)?;
        } else if progress.get(&disk_id).is_some_and(|matched| matched >= stored.log_id()) {
            wanted.retain(|id| !is_of_voter(id));
            wanted.insert(disk_id);
        }
    }
    if configs.iter().any(|config| *config != wanted) {
        let keeps_old_as_learners = false;
        raft.change_membership(wanted, keeps_old_as_learners).await.map_err(io::Error::other)?;
    }
    Ok(())
}

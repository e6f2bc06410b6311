//! Passes the cluster's configuration on to the groups, and lets them be founded.

use futures_util::future::join_all;
use outrigger_log::{GroupId, PerGroup, Voters, is_unfounded, place};
use tokio::sync::watch;

use super::log_role::{ASK_EVERY, Roles};
use crate::api::{Engine, LogGroup};
use crate::cluster::membership::Membership;
use crate::replication::QuorumReplicator;
use crate::types::NodeId;

/// Also tells the driver when a change may end. Keeps the senders even if the driver ends.
pub(super) async fn follow_configuration(
    roles: &Roles,
    (mut memberships, senders): (watch::Receiver<Membership>, PerGroup<watch::Sender<Voters>>),
    (engine, driver): (&Engine, &QuorumReplicator),
) {
    loop {
        let placed = place(&memberships.borrow_and_update());
        let (epoch, has_vote) = (placed[GroupId::SYSTEM].epoch, placed[GroupId::SYSTEM].contains(&roles.name));
        for group in engine.groups.values() {
            let new = &placed[group.id];
            senders[group.id].send_if_modified(|voters| std::mem::replace(voters, new.clone()) != *new);
            // So that its status shows all leaders.
            if has_vote || group.id == GroupId::SYSTEM {
                group.connect();
            }
        }
        let reporting = async {
            for group in engine.groups.values().filter(|group| has_vote && placed[group.id].is_changing()) {
                while !has_settled(roles, group, &placed[group.id]).await {
                    tokio::time::sleep(ASK_EVERY).await;
                }
            }
            if has_vote {
                driver.on_voters_logged(epoch);
            }
            std::future::pending::<()>().await;
        };
        tokio::select! {
            biased;
            Ok(()) = memberships.changed() => {}
            () = reporting => {}
        }
    }
}

/// A majority confirms the leader first, since a former one may have had the same voters.
async fn has_settled(roles: &Roles, group: &LogGroup, voters: &Voters) -> bool {
    let is_away = |node: &NodeId| !roles.reaches(node);
    group.has_majority().await && group.settled_voters().await.is_some_and(|settled| settled.fulfil(voters, is_away))
}

/// The system group is on all voters, and is founded last. So a group whose own voters have all lost their disks is never founded again,
/// as if its shards were empty.
pub(super) async fn allow_founding(roles: &Roles, engine: &Engine) {
    let mut voters = roles.voters[GroupId::SYSTEM].clone();
    let _ = voters.wait_for(|voters| voters.epoch > 0 && voters.old.contains(&roles.name)).await;
    let others = || voters.borrow().old.iter().filter(|voter| **voter != roles.name).cloned().collect();
    if !is_unfounded(&roles.network(GroupId::SYSTEM), others).await {
        return;
    }
    GroupId::of_clients().for_each(|group| _ = roles.may_found[group].send_replace(true));
    let until_founded = async |group| {
        while !engine.groups[group].has_majority().await {
            tokio::time::sleep(ASK_EVERY).await;
        }
    };
    join_all(GroupId::of_clients().map(until_founded).collect::<Vec<_>>()).await;
    roles.may_found[GroupId::SYSTEM].send_replace(true);
}

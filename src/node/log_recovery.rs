//! Carries an operator's recovery out in the groups that need it.

use std::io;

use futures_util::future::join_all;
use outrigger_log::{PerGroup, Recovery, Shards};
use tokio::sync::{mpsc, oneshot};

use super::log_role::{GroupRecovery, Roles};
use crate::api::{Engine, LogGroup};
use crate::cluster::change::EPOCHS_FORCED;
use crate::replication::quorum::{RecoveredShards, RecoveryOrder};

/// `groups` lead to the tasks that [follow](Roles::follow) each role.
pub(super) async fn carry_out(
    mut orders: mpsc::Receiver<RecoveryOrder>,
    (roles, engine): (&Roles, &Engine),
    groups: PerGroup<mpsc::Sender<GroupRecovery>>,
) {
    while let Some(order) = orders.recv().await {
        let recoveries: Vec<_> =
            engine.groups.values().map(|group| recover(&order, roles, group, &groups[group.id])).collect();
        let recovered =
            join_all(recoveries).await.into_iter().try_fold(RecoveredShards::default(), |mut all, of_group| {
                let of_group = of_group?;
                all.all.extend(of_group.all);
                all.lost.extend(of_group.lost);
                Ok(all)
            });
        let _ = order.on_done.send(recovered);
    }
}

async fn recover(
    RecoveryOrder { epoch, survivors, lost, .. }: &RecoveryOrder,
    roles: &Roles,
    group: &LogGroup,
    role: &mpsc::Sender<GroupRecovery>,
) -> io::Result<RecoveredShards> {
    let voters = group.voters.borrow().clone();
    // The group may have replaced a lost disk before the next was lost.
    let is_needed = epoch.is_some()
        || group.replica().is_some_and(|replica| replica.has_lost_last_file())
        || (!voters.is_majority(|voter| !lost.contains(voter)) && !group.has_majority().await);
    if !is_needed {
        return Ok(RecoveredShards::default());
    }
    let (survivors, others) = survivors.iter().cloned().partition(|node| voters.contains(node));
    // With this one, the group gets its usual voters back. An earlier one would count as superseded.
    let epoch = epoch.unwrap_or(voters.epoch / EPOCHS_FORCED * EPOCHS_FORCED);
    let recovery = Recovery { name: roles.name.clone(), epoch, survivors, others, time: (roles.time)() };
    let (on_done, done) = oneshot::channel();
    let _ = role.send((recovery, on_done)).await;
    let lost = done.await.map_err(|_| io::Error::other("this node stops"))??;
    Ok(RecoveredShards { all: roles.shards.of(group.id).list().await?.into_iter().collect(), lost })
}

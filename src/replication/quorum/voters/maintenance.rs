//! The work on the configuration that a node does without being asked.
//!
//! A node that is no member founds or joins the cluster (`joining.rs`). A voter runs the `MaintenanceTask` that the configuration calls
//! for. Every voter sees the same task, so they wait for different times, by their slots: usually only the first one acts.

use std::collections::BTreeSet;
use std::sync::atomic::Ordering;
use std::time::Duration;

use super::joining::{found_cluster, request_slot};
use super::progress::report_step;
use super::register::{refused, update_membership};
use super::scan;
use crate::clock::Clock as _;
use crate::cluster::change::{ChangeError, VoterChange};
use crate::cluster::founding::Founding;
use crate::cluster::membership::{FIRST_EPOCH, Membership};
use crate::cluster::status::RECOVER;
use crate::replication::quorum::handles::{Handles, connected};

/// How much longer a voter waits before a task, for each connected voter in a lower slot.
const STAGGER: Duration = Duration::from_secs(2);
/// How long the same disks must have been connected before one of them replaces a lost disk, or their ids are recorded.
const DISKS_STABLE_FOR: Duration = Duration::from_secs(2);

#[derive(Debug, Clone, PartialEq, Eq)]
enum MaintenanceTask {
    /// Ends the joint epoch with this number.
    FinishJointEpoch(u64),
    /// Puts a node's new disk in the place of its lost one.
    ReplaceDisk(VoterChange),
    /// Records the disk ids of voters that the configuration so far knows only by name, as it may in epoch 1.
    RecordDiskIds,
}

/// What one poll leaves to the next.
#[derive(Debug, Default)]
pub(super) struct Maintenance {
    /// The task that is due, and since when, by the monotonic clock.
    pending: Option<(MaintenanceTask, Duration)>,
    /// The state of the cluster's founding that was logged last.
    logged_founding: Option<Founding>,
}

impl Maintenance {
    /// Does the work that is due now, if any.
    pub(super) async fn poll(&mut self, handles: &Handles) {
        let membership = handles.membership.borrow().clone();
        let Some(me) = handles.own_slot() else {
            self.pending = None;
            return self.become_member(handles, &membership).await;
        };
        let connected = connected(handles).await;
        let Some(task) = due_task(&membership, &connected) else {
            self.pending = None;
            return;
        };
        let waited = self.time_pending(&task, handles.clock.monotonic());
        if !membership.is_voter(me) || waited < delay_before(&task, me, &membership, &connected) {
            return;
        }
        if let Err(error) = run_task(&task, handles, &membership, &connected).await {
            tracing::warn!(?task, %error, "changing the cluster's configuration; it is tried again");
        }
    }

    async fn become_member(&mut self, handles: &Handles, membership: &Membership) {
        // Only an initial voter on a new disk takes part in founding a cluster.
        let Some(founding) = handles.handshake.founding() else { return request_slot(handles, membership).await };
        if self.logged_founding.as_ref() != Some(&founding) {
            tracing::info!("this node's disk is new and knows of no cluster yet: {founding}");
            self.logged_founding = Some(founding);
        }
        found_cluster(handles, membership).await;
    }

    /// Records that this task is due, and returns for how long it has been.
    fn time_pending(&mut self, task: &MaintenanceTask, now: Duration) -> Duration {
        match &self.pending {
            Some((pending, since)) if pending == task => now.saturating_sub(*since),
            _ => {
                self.pending = Some((task.clone(), now));
                Duration::ZERO
            }
        }
    }
}

/// The task that this configuration calls for, if any. `connected` has the slots of the connected members.
fn due_task(membership: &Membership, connected: &BTreeSet<usize>) -> Option<MaintenanceTask> {
    if membership.is_joint() {
        return Some(MaintenanceTask::FinishJointEpoch(membership.epoch()));
    }
    if let Some(change) = membership.replacement_of_lost_disk(|slot| connected.contains(&slot)) {
        return Some(MaintenanceTask::ReplaceDisk(change));
    }
    let lacks_disk_ids = membership.voters().any(|voter| voter.storage_id.is_none());
    let all_are_connected = membership.voter_slots().all(|slot| connected.contains(&slot));
    let is_cluster = membership.members().len() > 1 && membership.epoch() >= FIRST_EPOCH;
    (lacks_disk_ids && all_are_connected && is_cluster).then_some(MaintenanceTask::RecordDiskIds)
}

/// How long a task must have been due before the voter in slot `me` runs it.
fn delay_before(task: &MaintenanceTask, me: usize, membership: &Membership, connected: &BTreeSet<usize>) -> Duration {
    let voters_ahead = membership.voter_slots().filter(|slot| *slot < me && connected.contains(slot)).count();
    let minimum = match task {
        MaintenanceTask::FinishJointEpoch(_) => Duration::ZERO,
        MaintenanceTask::ReplaceDisk(_) | MaintenanceTask::RecordDiskIds => DISKS_STABLE_FOR,
    };
    minimum + STAGGER * u32::try_from(voters_ahead).unwrap_or(u32::MAX)
}

async fn run_task(
    task: &MaintenanceTask,
    handles: &Handles,
    membership: &Membership,
    connected: &BTreeSet<usize>,
) -> Result<(), ChangeError> {
    match task {
        MaintenanceTask::FinishJointEpoch(_) => finish_joint_epoch(handles, membership).await,
        // A change that cannot finish would block every other. `status` says what is missing.
        MaintenanceTask::ReplaceDisk(change) if could_not_finish(membership, change, connected) => Ok(()),
        MaintenanceTask::ReplaceDisk(change) => {
            update_membership(handles, |current| current.begin(change).map_err(refused(change))).await.map(drop)
        }
        // Every update fills in the disk ids that this node knows, so it is enough to change nothing else.
        MaintenanceTask::RecordDiskIds => {
            update_membership(handles, |current| Ok(Some(current.clone()))).await.map(drop)
        }
    }
}

/// Whether too few voters are connected to finish the joint epoch that this change would begin.
fn could_not_finish(membership: &Membership, change: &VoterChange, connected: &BTreeSet<usize>) -> bool {
    let Ok(Some(joint)) = membership.begin(change) else { return false };
    let shortfall = joint.quorum_shortfall(|slot| connected.contains(&slot));
    shortfall.is_some()
}

/// Whether the Raft logs have yet to get the voters of this joint epoch.
pub(super) fn waits_for_log(handles: &Handles, joint: &Membership) -> bool {
    handles.logged_epoch.load(Ordering::Relaxed) < joint.epoch()
        && outrigger_log::place(joint).values().any(outrigger_log::Voters::is_changing)
}

/// Reports the progress of the joint epoch, and ends it if its new voters know what the old ones chose.
async fn finish_joint_epoch(handles: &Handles, joint: &Membership) -> Result<(), ChangeError> {
    let epoch = joint.epoch();
    // Keep the name under which this node has reported the change so far, if any. But not that of a recovery: these steps are those
    // of an ordinary change, and must not pass for the recovery's own.
    let reported_name = handles.change_status.borrow().as_ref().map(|status| status.change.clone());
    let name = reported_name.filter(|name| name != RECOVER).unwrap_or_else(|| "change of voters".to_owned());
    if waits_for_log(handles, joint) {
        report_step(handles, &name, format!("epoch {epoch}: waiting until the new voters have caught up with the log"));
        return Ok(());
    }
    let progress = scan::ask_progress(handles, joint).await;
    // Whether a new voter has compared its rows with an old one, both given by their slots.
    let has_compared = |new, old| scan::has_compared(&progress, epoch, new, old);
    let new_voters = joint.new_voters();
    let has_caught_up = |new: usize| joint.has_caught_up(new, has_compared);
    let caught_up_count = new_voters.iter().filter(|new| has_caught_up(**new)).count();
    let step = format!(
        "epoch {epoch}: {caught_up_count} of {} new voters have compared their rows with a majority of the old ones",
        new_voters.len()
    );
    report_step(handles, &name, step);

    let enough_have_compared = joint.is_catch_up_complete(has_compared);
    if !enough_have_compared {
        return Ok(());
    }
    let finish = |current: &Membership| Ok(if current.epoch() == epoch { current.finish() } else { None });
    let finished = update_membership(handles, finish).await?;
    report_step(handles, &name, format!("done: epoch {}", finished.epoch()));
    Ok(())
}

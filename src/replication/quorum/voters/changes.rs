//! Changes the set of voters (docs/protocol.md, *Epochs*).
//!
//! Adding, removing or replacing a voter takes four steps. Any node can take the first two, and any voter can finish the change.
//!
//! 1. `prepare`: the voters that gain shards copy them first. This only keeps the next steps short.
//! 2. `prepare_and_begin` then writes a *joint epoch*, in which every decision needs a majority of the old voters and of the new.
//! 3. Each new voter fetches what a majority of the old voters has (`scan.rs`), which includes all that was chosen before.
//! 4. A voter sees that enough of them have done so, and writes the next epoch, with the new voters alone (`maintenance.rs`).
//!
//! Each write of the configuration is a compare-and-swap, so two nodes that drive the same change, or different ones, do no harm.
//!
//! The task `serve` takes the requests for a change, and for a recovery from the permanent loss of voters (`recovery.rs`). Between
//! requests it polls for the work that needs no request (`maintenance.rs`).

use std::time::Duration;

use tokio::sync::{mpsc, oneshot};
use tokio::task::{JoinHandle, JoinSet};
use tokio::time::Interval;

use super::maintenance::Maintenance;
use super::progress::{report_failure, report_step};
use super::recovery::{LogRecovery, recover};
use super::register::{read_membership, refused, unavailable, update_membership};
use crate::cluster::change::{ChangeError, VoterChange};
use crate::cluster::membership::{Membership, names};
use crate::replication::quorum::catch_up;
use crate::replication::quorum::handles::{Handles, connected};
use crate::replication::quorum::peer_client::PeerClient;
use crate::types::NodeId;

/// Maximum number of queued requests.
pub(in crate::replication::quorum) const QUEUED_MAX: usize = 4;
/// How often a node checks whether there is something to do.
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// The least time for which the status shows what a recovery has lost, so that its caller can read that. It is also logged.
const RECOVERY_STATUS_KEPT_FOR: Duration = Duration::from_secs(2);

/// What a node is asked for.
#[derive(Debug)]
pub(in crate::replication::quorum) enum VoterRequest {
    /// A change of voters; answered when it is begun, or with why it cannot be.
    Change(VoterChange, oneshot::Sender<Result<(), ChangeError>>),
    /// A recovery: the cluster is to continue without the voters that are lost for good.
    Recover(Option<LogRecovery>, oneshot::Sender<Result<(), ChangeError>>),
}

/// Serves requests, and does the work that is due without one. Ends with the driver.
pub(in crate::replication::quorum) async fn serve(mut requests: mpsc::Receiver<VoterRequest>, handles: Handles) {
    let mut poll = tokio::time::interval(POLL_INTERVAL);
    poll.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    let mut maintenance = Maintenance::default();
    // The task that runs steps 1 and 2 of a requested change. At most one runs, and at most one recovery.
    let mut preparing: Option<JoinHandle<()>> = None;
    let mut recovering = JoinSet::<(oneshot::Sender<_>, _)>::new();
    let mut membership_changes = handles.membership.subscribe();
    loop {
        // Nothing is due on an observer until the configuration changes.
        let membership = membership_changes.borrow_and_update().clone();
        let is_observer = handles.own_slot().is_some_and(|me| !membership.is_voter(me));
        let should_poll = recovering.is_empty() && !is_observer;
        // A reply fails only if its caller has gone, so those errors are ignored.
        tokio::select! {
            _ = membership_changes.changed(), if is_observer => {}
            Some(ended) = recovering.join_next() => if let Ok((reply, recovered)) = ended {
                if Result::is_ok(&recovered) {
                    // The next poll may report another change, and so overwrite the recovery's status. Put it off.
                    poll.reset_after(RECOVERY_STATUS_KEPT_FOR);
                }
                let _ = reply.send(recovered);
            },
            request = requests.recv() => match request {
                None => return,
                Some(VoterRequest::Recover(_, reply) | VoterRequest::Change(_, reply)) if !recovering.is_empty() => {
                    let _ = reply.send(Err(unavailable("this node is recovering; `status --json` has the step under `change`")));
                }
                Some(VoterRequest::Recover(log, reply)) => {
                    let handles = handles.clone();
                    recovering.spawn(async move { (reply, recover(&handles, log).await) });
                }
                Some(VoterRequest::Change(change, reply)) => {
                    let _ = reply.send(start_change(&handles, change, &mut preparing).await);
                }
            },
            () = next_poll(&handles, &mut poll), if should_poll => {
                maintenance.poll(&handles).await;
            }
        }
    }
}

/// Waits until the next poll is due. An idle node polls only at its slow ticks, which are rarer.
async fn next_poll(handles: &Handles, poll: &mut Interval) {
    handles.idle.delay_while_idle().await;
    poll.tick().await;
}

/// Validates a requested change and, if there is something to do, spawns its first two steps as the task `preparing`.
async fn start_change(
    handles: &Handles,
    change: VoterChange,
    preparing: &mut Option<JoinHandle<()>>,
) -> Result<(), ChangeError> {
    if preparing.as_ref().is_some_and(|task| !task.is_finished()) {
        return Err(unavailable("this node prepares another change; try again when it is done"));
    }
    if is_needed(handles, &change).await? {
        report_step(handles, &change.to_string(), "begun".to_owned());
        *preparing = Some(tokio::spawn(prepare_and_begin(handles.clone(), change)));
    } else {
        handles.change_status.send_replace(None);
    }
    Ok(())
}

/// Validates a change. Returns true if it has to be made, and false if there is nothing to do.
async fn is_needed(handles: &Handles, change: &VoterChange) -> Result<bool, ChangeError> {
    let membership = read_membership(handles).await?.membership;
    // The configuration that would begin the change, or `None` if the membership is as requested already.
    if let Some(next) = membership.begin(change).map_err(refused(change))? {
        return check_quorum_is_connected(handles, &next).await.map(|()| true);
    }
    // Adding a voter that came back with a new disk needs no change here, because `maintenance.rs` replaces its old disk. But report an
    // error if that replacement could not reach a quorum.
    if let VoterChange::Add(node) = change
        && let Ok(Some(next)) = membership.begin(&VoterChange::Replace { node: node.clone(), with: None })
    {
        check_quorum_is_connected(handles, &next).await?;
    }
    Ok(false)
}

/// Checks that the voters needed to decide under the next configuration are connected. A joint epoch cannot be undone.
async fn check_quorum_is_connected(handles: &Handles, next: &Membership) -> Result<(), ChangeError> {
    let connected = connected(handles).await;
    let Some(shortfall) = next.quorum_shortfall(|slot| connected.contains(&slot)) else { return Ok(()) };
    Err(unavailable(format!(
        "old and new voters could not decide together now, and nothing could be written: in reach {shortfall}; \
         nothing was changed, try again when more of them are up. If their disks are lost for good, see \
         `outrigger cluster recover --help`"
    )))
}

/// Steps 1 and 2 of a change: lets the voters that gain shards catch up, then starts the joint epoch.
async fn prepare_and_begin(handles: Handles, change: VoterChange) {
    let name = change.to_string();
    // If the change is invalid or needless by now, there is nothing to prepare, and the write below reports that.
    let next = handles.membership.borrow().begin(&change);
    if let Ok(Some(next)) = next
        && let Err(why) = prepare(&handles, &change, &next).await
    {
        return report_failure(&handles, &name, why);
    }
    match update_membership(&handles, |current| current.begin(&change).map_err(refused(&change))).await {
        Ok(next) if next.is_joint() => {
            report_step(&handles, &name, format!("epoch {}: old and new voters decide together", next.epoch()));
        }
        Ok(next) => report_step(&handles, &name, format!("done: epoch {}", next.epoch())),
        Err(ChangeError::Refused(_, why)) => report_failure(&handles, &name, why.to_string()),
        Err(error) => report_failure(&handles, &name, format!("it could not be begun: {error}")),
    }
}

/// Makes the voters that gain shards copy them first, so that the joint epoch is short. Then checks that the epoch could finish.
async fn prepare(handles: &Handles, change: &VoterChange, next: &Membership) -> Result<(), String> {
    let gaining: Vec<&NodeId> = next
        .members()
        .iter()
        .filter(|member| next.may_gain_shards(member.slot_index()))
        .map(|member| &member.node)
        .collect();
    if !gaining.is_empty() {
        let step = format!("copying what a majority has, on {}", names(gaining.iter().copied()));
        report_step(handles, &change.to_string(), step);
    }
    let fetches = gaining.iter().map(async |node| (*node, catch_up_node(handles, next, node).await));
    for (node, fetched) in futures_util::future::join_all(fetches).await {
        match fetched {
            // The change is about this very node, so it must not go ahead without it.
            Err(error) if change.gives_shards_to(node) => {
                return Err(format!("{node} could not copy what a majority has: {error}; nothing was changed"));
            }
            // Any other node can copy the rest in step 3.
            Err(error) => tracing::info!(%node, error, "copying what it is to replicate"),
            Ok(()) => {}
        }
    }
    check_quorum_is_connected(handles, next).await.map_err(|why| why.to_string())
}

/// Waits until a node has caught up with a majority on the shards that it gains.
async fn catch_up_node(handles: &Handles, next: &Membership, node: &NodeId) -> Result<(), String> {
    if handles.handshake.node() == *node {
        return catch_up::on_demand::fetch_gained_shards(handles, next).await.map_err(|why| why.to_string());
    }
    PeerClient::new(node, handles).wait_caught_up(next).await.map_err(|error| error.to_string())
}

//! Changes the set of voters (docs/protocol.md, *Epochs*). It also founds a new cluster, and registers new members: each gets a *slot*,
//! its number in the configuration. The configuration is the value of one Paxos key, the *register*.
//!
//! Adding, removing or replacing a voter takes four steps. Any node can take the first two, and any voter can finish the change.
//!
//! 1. `prepare`: the voters that gain shards copy them first. This only keeps the next steps short.
//! 2. `begin` writes a *joint epoch*, in which every decision needs a majority of the old voters and one of the new voters.
//! 3. Each new voter fetches what a majority of the old voters has (`scan.rs`), which includes all that was chosen before.
//! 4. `finish` sees that enough of them have done so, and writes the next epoch, with the new voters alone.
//!
//! Each write of the register is a compare-and-swap, so two nodes that drive the same change, or different ones, do no harm.
//!
//! `serve` takes requests for a change, and for a recovery from the permanent loss of voters (`recovery.rs`). Without a request, a node
//! founds or joins the cluster if it is not a member, and otherwise runs the `MaintenanceTask` that is due.
//!
//! `say` reports a step in the status; its last argument is true for a failure. `write` passes the current configuration to a closure,
//! and stores the one that it returns, if any. `PeerComparison` makes the requests to a peer, of whatever kind. `replica()` is a member's
//! slot as an index.

use std::collections::BTreeSet;
use std::time::Duration;

use futures_util::FutureExt;
use tokio::sync::{mpsc, oneshot};
use tokio::task::JoinSet;

use super::recovery::recover;
use super::register::{REGISTER_TIMEOUT, Registered, decree, read, say, unavailable, write};
use super::registrar::{self, Registrar};
use super::scan::{self, ASK_TIMEOUT};
use crate::clock::Clock as _;
use crate::cluster::change::{ChangeError, Refused, VoterChange};
use crate::cluster::founding::Founding;
use crate::cluster::hello::Refusal;
use crate::cluster::membership::{FIRST_EPOCH, Membership, names};
use crate::cluster::observers::MemberChange;
use crate::cluster::status::RECOVER;
use crate::replication::quorum::catch_up;
use crate::replication::quorum::catch_up::rows::PeerComparison;
use crate::replication::quorum::handles::{Handles, HelperError, connected};
use crate::types::{NodeId, ShardId, StorageId};

/// Maximum number of queued requests.
pub(in crate::replication::quorum) const ORDERS_MAX: usize = 4;
/// How often a node checks whether there is something to do.
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// The least time for which the status shows what a recovery has lost, so that its caller can read that. It is also logged.
const RECOVERY_SHOWN: Duration = Duration::from_secs(2);
/// How much longer a voter waits before a maintenance task, for each connected voter in a lower slot.
const PRECEDENCE: Duration = Duration::from_secs(2);
/// How long a node must be connected with a new disk, and its old disk absent, before the new one replaces it.
const LOST_FOR: Duration = Duration::from_secs(2);
/// Timeout for asking a voter with which disk a node is connected. The node that asked for a slot waits meanwhile.
const TWIN_TIMEOUT: Duration = Duration::from_secs(1);

/// What a node is asked for.
#[derive(Debug)]
pub(in crate::replication::quorum) enum VoterOrder {
    /// A change of voters; answered when it is begun, or with why it cannot be.
    Change(VoterChange, oneshot::Sender<Result<(), ChangeError>>),
    /// A recovery: the cluster is to continue without the voters that are lost for good.
    Recover(oneshot::Sender<Result<(), ChangeError>>),
}

/// Serves requests, and does the work that is due without one. Ends with the driver.
pub(in crate::replication::quorum) async fn serve(mut orders: mpsc::Receiver<VoterOrder>, handles: Handles) {
    let mut poll = tokio::time::interval(POLL_INTERVAL);
    poll.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    let mut due = Due::default();
    // The task that runs steps 1 and 2 of a requested change. At most one runs, and at most one recovery.
    let mut begun: Option<tokio::task::JoinHandle<()>> = None;
    let mut recovering = JoinSet::<(oneshot::Sender<_>, _)>::new();
    let mut installed = handles.membership.subscribe();
    loop {
        // Nothing is due on an observer until the configuration changes.
        let known = installed.borrow_and_update().clone();
        let is_observer = handles.me().is_some_and(|me| !known.is_voter(me));
        tokio::select! {
            _ = installed.changed(), if is_observer => {}
            Some(ended) = recovering.join_next() => if let Ok((reply, recovered)) = ended {
                if Result::is_ok(&recovered) {
                    poll.reset_after(RECOVERY_SHOWN);
                }
                // A caller that has gone needs no answer.
                let _ = reply.send(recovered);
            },
            order = orders.recv() => match order {
                None => return,
                Some(VoterOrder::Recover(reply) | VoterOrder::Change(_, reply)) if !recovering.is_empty() => {
                    let _ = reply.send(Err(unavailable("this node is recovering; `status --json` has the step under `change`")));
                }
                Some(VoterOrder::Recover(reply)) => {
                    let handles = handles.clone();
                    recovering.spawn(async move { (reply, recover(&handles).await) });
                }
                Some(VoterOrder::Change(_, reply)) if begun.as_ref().is_some_and(|task| !task.is_finished()) => {
                    let _ = reply.send(Err(unavailable("this node prepares another change; try again when it is done")));
                }
                Some(VoterOrder::Change(change, reply)) => match check(&handles, &change).await {
                    Ok(true) => {
                        say(&handles, &change.to_string(), "begun".to_owned(), false);
                        begun = Some(tokio::spawn(begin(handles.clone(), change)));
                        let _ = reply.send(Ok(()));
                    }
                    Ok(false) => {
                        handles.progress.send_replace(None);
                        let _ = reply.send(Ok(()));
                    }
                    Err(why) => drop(reply.send(Err(why))),
                },
            },
            _ = handles.idle.next_tick_if_idle().then(|()| poll.tick()), if recovering.is_empty() && !is_observer => due.poll(&handles).await,
        }
    }
}

/// The work that is due and since when, and the last logged state of the cluster's founding.
#[derive(Debug, Default)]
struct Due(Option<(MaintenanceTask, Duration)>, Option<Founding>);

/// What a node does without being asked to.
#[derive(Debug, Clone, PartialEq, Eq)]
enum MaintenanceTask {
    /// Ending the joint epoch.
    Finish(u64),
    /// Putting a new disk in a lost one's place.
    Replace(VoterChange),
    /// Recording the disk ids of voters that the configuration so far knows only by name, as it may in epoch 1.
    Bind,
}

impl Due {
    /// Founds or joins the cluster if this node is no member. Otherwise runs the maintenance task that is due, after a delay that
    /// grows with the number of connected voters in lower slots, so that usually only one voter does it.
    async fn poll(&mut self, handles: &Handles) {
        let membership = handles.membership.borrow().clone();
        let Some(me) = handles.me() else {
            self.0 = None;
            return match handles.handshake.founding() {
                Some(founding) => {
                    if self.1.as_ref() != Some(&founding) {
                        tracing::info!("this node's disk is new and knows of no cluster yet: {founding}");
                        self.1 = Some(founding);
                    }
                    found(handles, &membership).await;
                }
                None => request_slot(handles, &membership).await,
            };
        };
        let connected = connected(handles).await;
        let Some(task) = task(&membership, &connected) else {
            self.0 = None;
            return;
        };
        let now = handles.clock.monotonic();
        let since = match &self.0 {
            Some((same, since)) if *same == task => *since,
            _ => {
                self.0 = Some((task.clone(), now));
                now
            }
        };
        // This voter's place in line. It acts once the task has been due for `time_limit`, plus a delay for each voter ahead of it.
        let rank =
            membership.voters().filter(|voter| voter.replica() < me && connected.contains(&voter.replica())).count();
        let time_limit = match task {
            MaintenanceTask::Finish(_) => Duration::ZERO,
            MaintenanceTask::Replace(_) | MaintenanceTask::Bind => LOST_FOR,
        };
        let is_mine = membership.is_voter(me)
            && now.saturating_sub(since) >= time_limit + PRECEDENCE * u32::try_from(rank).unwrap_or(u32::MAX);
        if !is_mine {
            return;
        }
        let done = match &task {
            MaintenanceTask::Finish(_) => finish(handles, &membership).await,
            // This change could not finish, and would block every other. `status` says what is missing.
            MaintenanceTask::Replace(change) if cannot_end(&membership, change, &connected) => Ok(()),
            MaintenanceTask::Replace(change) => {
                write(handles, |now| now.begin(change).map_err(refused(change))).await.map(drop)
            }
            // The configuration is written back as it is known here, which records the disks.
            MaintenanceTask::Bind => write(handles, |now| Ok(Some(now.clone()))).await.map(drop),
        };
        if let Err(error) = done {
            tracing::warn!(?task, %error, "changing the cluster's configuration; it is tried again");
        }
    }
}

/// Whether too few voters are connected to finish the joint epoch that this change would begin.
fn cannot_end(membership: &Membership, change: &VoterChange, connected: &BTreeSet<usize>) -> bool {
    let next = membership.begin(change).ok().flatten();
    next.is_some_and(|next| next.cannot_decide(|slot| connected.contains(&slot)).is_some())
}

/// The maintenance task that this configuration calls for, if any.
fn task(membership: &Membership, connected: &BTreeSet<usize>) -> Option<MaintenanceTask> {
    if membership.is_joint() {
        return Some(MaintenanceTask::Finish(membership.epoch()));
    }
    if let Some(change) = membership.lost_disk(|slot| connected.contains(&slot)) {
        return Some(MaintenanceTask::Replace(change));
    }
    let is_unbound = membership.voters().any(|voter| voter.storage_id.is_none());
    let all_there = membership.voters().all(|voter| connected.contains(&voter.replica()));
    let several = membership.members().len() > 1;
    (is_unbound && all_there && several && membership.epoch() >= FIRST_EPOCH).then_some(MaintenanceTask::Bind)
}

/// Founds the cluster: writes the first configuration, if that is this node's job (`Founding::Found`). It first fetches the system shards
/// from the other voters, in case one of them has learnt of a configuration since it connected. No node votes without a
/// configuration, so the first one is installed without a vote (`decree`).
async fn found(handles: &Handles, membership: &Membership) {
    let (before, me) = (handles.handshake.founding(), handles.handshake.node());
    let voters = match &before {
        // Ask all other first voters, even one that disconnected a moment ago.
        Some(Founding::Found(first)) => first.voter_names().into_iter().filter(|voter| *voter != me).collect(),
        _ => known_voters(handles, membership),
    };
    let asked = voters.into_iter().map(async |peer| {
        let asked =
            tokio::time::timeout(ASK_TIMEOUT, PeerComparison::new(&peer, handles).fetch_all(ShardId::is_system)).await;
        asked
            .unwrap_or(Err(HelperError::Unsettled))
            .inspect_err(|error| tracing::debug!(%peer, %error, "asking for the configuration"))
    });
    let has_heard_all = futures_util::future::join_all(asked).await.iter().all(Result::is_ok);
    // A node that connected while the others were being asked has not been asked yet.
    let is_as_before = |now: &Founding| before.as_ref() == Some(now);
    let founding = handles.handshake.founding().filter(|now| has_heard_all && is_as_before(now));
    let Some(Founding::Found(first)) = founding else { return };
    tracing::info!(voters = ?first.voter_names(), "all first voters are there, on new disks: a new cluster");
    if let Err(error) = decree(handles, &first, 0).await {
        tracing::warn!(%error, "writing down the first configuration; it is tried again");
    }
}

/// The connected voters, or all connected nodes if no voter is connected.
fn known_voters(handles: &Handles, membership: &Membership) -> Vec<NodeId> {
    let links: BTreeSet<NodeId> = handles.transport.links().into_iter().map(|link| link.node).collect();
    let voters: Vec<_> = membership.voter_names().into_iter().filter(|voter| links.contains(voter)).collect();
    if voters.is_empty() { links.into_iter().collect() } else { voters }
}

/// Asks one voter after the other for a slot.
async fn request_slot(handles: &Handles, membership: &Membership) {
    let disk = handles.handshake.figures().storage_id;
    for peer in known_voters(handles, membership) {
        let why = match tokio::time::timeout(REGISTER_TIMEOUT, PeerComparison::new(&peer, handles).register(disk)).await
        {
            Ok(Ok(())) => {
                handles.handshake.set_unregistered(None);
                return tracing::info!(%peer, "registered as a member");
            }
            Ok(Err(error)) => error.to_string(),
            Err(_) => "it took too long".to_owned(),
        };
        tracing::debug!(%peer, why, "registering as a member");
        handles.handshake.set_unregistered(Some(format!("{peer} was asked: {why}")));
    }
}

/// Refuses to give a disk a slot while a process with the same name and another disk is connected to another voter. The two
/// would keep replacing each other forever. A voter that does not answer counts as knowing no such process. If neither has a
/// slot, the lower disk ID gets one.
async fn refuse_twin(handles: &Handles, node: &NodeId, disk: StorageId) -> Result<(), ChangeError> {
    let membership = handles.membership.borrow().clone();
    let voters = known_voters(handles, &membership).into_iter().filter(|voter| voter != node);
    // The configuration names that other disk for the node, or names none.
    let is_meant = |other| membership.newest_disk(node).is_none_or(|meant| meant == other);
    // The other disk has precedence over the one that asks.
    let is_before = |other| other != disk && (is_meant(other) || other < disk);
    let asked = voters.map(async |voter| {
        let known = tokio::time::timeout(TWIN_TIMEOUT, PeerComparison::new(&voter, handles).disk_of(node)).await;
        (voter, known.ok().and_then(Result::ok).flatten())
    });
    let mut known = futures_util::future::join_all(asked).await.into_iter();
    match known.find(|(_, known)| known.is_some_and(is_before)) {
        Some((us, _)) => Err(unavailable(Refusal::Twin { node: node.clone(), us })),
        None => Ok(()),
    }
}

/// Gives another node's disk a slot, by queueing the request for the `registrar`, which writes the register.
pub(in crate::replication::quorum) async fn register(
    handles: &Handles,
    registrar: &Registrar,
    node: &NodeId,
    disk: StorageId,
) -> Result<(), ChangeError> {
    refuse_twin(handles, node, disk).await?;
    registrar::order(registrar, MemberChange::Join(node.clone(), disk)).await
}

/// Validates a change. Returns true if it has to be made, and false if there is nothing to do.
async fn check(handles: &Handles, change: &VoterChange) -> Result<bool, ChangeError> {
    let Registered { membership, .. } = read(handles).await?;
    if let Some(next) = membership.begin(change).map_err(refused(change))? {
        return check_can_decide(handles, &next).await.map(|()| true);
    }
    // A voter that came back with another disk gets its vote automatically, if that is possible.
    if let VoterChange::Add(node) = change
        && let Ok(Some(next)) = membership.begin(&VoterChange::Replace { node: node.clone(), with: None })
    {
        check_can_decide(handles, &next).await?;
    }
    Ok(false)
}

/// Checks that the voters needed to decide under the next configuration are connected. A joint epoch cannot be undone.
async fn check_can_decide(handles: &Handles, next: &Membership) -> Result<(), ChangeError> {
    let connected = connected(handles).await;
    let Some(told) = next.cannot_decide(|slot| connected.contains(&slot)) else { return Ok(()) };
    Err(unavailable(format!(
        "old and new voters could not decide together now, and nothing could be written: in reach {told}; \
         nothing was changed, try again when more of them are up. If their disks are lost for good, see \
         `outrigger cluster recover --help`"
    )))
}

/// Steps 1 and 2 of a change: lets the voters that gain shards catch up, then starts the joint epoch.
async fn begin(handles: Handles, change: VoterChange) {
    let say = |step: String, failed: bool| say(&handles, &change.to_string(), step, failed);
    let next = handles.membership.borrow().begin(&change);
    if let Ok(Some(next)) = next
        && let Err(why) = prepare(&handles, &change, &next, &say).await
    {
        return say(why, true);
    }
    match write(&handles, |now| now.begin(&change).map_err(refused(&change))).await {
        Ok(next) if next.is_joint() => {
            say(format!("epoch {}: old and new voters decide together", next.epoch()), false);
        }
        Ok(next) => say(format!("done: epoch {}", next.epoch()), false),
        Err(ChangeError::Refused(_, why)) => say(why.to_string(), true),
        Err(error) => say(format!("it could not be begun: {error}"), true),
    }
}

/// Makes the voters that gain shards copy them first, so that the joint epoch is short. Then checks that the epoch could finish.
async fn prepare(
    handles: &Handles,
    change: &VoterChange,
    next: &Membership,
    say: &impl Fn(String, bool),
) -> Result<(), String> {
    let gaining: Vec<&NodeId> =
        next.members().iter().filter(|member| next.may_gain(member.replica())).map(|member| &member.node).collect();
    if !gaining.is_empty() {
        say(format!("copying what a majority has, on {}", names(gaining.iter().copied())), false);
    }
    let fetches = gaining.iter().map(async |node| (*node, catch_up_node(handles, next, node).await));
    for (node, fetched) in futures_util::future::join_all(fetches).await {
        match fetched {
            Err(error) if change.needs(node) => {
                return Err(format!("{node} could not copy what a majority has: {error}; nothing was changed"));
            }
            // The node will have more to copy when it compares rows.
            Err(error) => tracing::info!(%node, error, "copying what it is to replicate"),
            Ok(()) => {}
        }
    }
    check_can_decide(handles, next).await.map_err(|why| why.to_string())
}

/// Waits until a node has caught up with a majority on the shards that it gains.
async fn catch_up_node(handles: &Handles, next: &Membership, node: &NodeId) -> Result<(), String> {
    if handles.handshake.node() == *node {
        return catch_up::on_demand::all(handles, next).await.map_err(|why| why.to_string());
    }
    PeerComparison::new(node, handles).wait_caught_up(next).await.map_err(|error| error.to_string())
}

/// Ends a joint epoch if its new voters know what the old ones chose.
async fn finish(handles: &Handles, membership: &Membership) -> Result<(), ChangeError> {
    let caught_up_with = scan::ask_all(handles, membership).await;
    let has_compared = |new, old| scan::has_compared(&caught_up_with, membership.epoch(), new, old);
    let new = membership.new_voters();
    let step = format!(
        "epoch {}: {} of {} new voters have compared their rows with a majority of the old ones",
        membership.epoch(),
        new.iter().filter(|new| membership.is_level(**new, has_compared)).count(),
        new.len()
    );
    let known = handles.progress.borrow().as_ref().map(|known| known.change.clone());
    let change = known.filter(|known| known != RECOVER).unwrap_or_else(|| "change of voters".to_owned());
    say(handles, &change, step, false);
    if !membership.is_scanned(has_compared) {
        return Ok(());
    }
    let joint = membership.epoch();
    let done = write(handles, |now| Ok(if now.epoch() == joint { now.finish() } else { None })).await?;
    say(handles, &change, format!("done: epoch {}", done.epoch()), false);
    Ok(())
}

fn refused(change: &VoterChange) -> impl Fn(Refused) -> ChangeError {
    move |why| ChangeError::Refused(Box::new(change.clone()), why)
}

//! Raises the *protocol level*, the oldest protocol version that a member may speak (docs/protocol.md, *The protocol level*). Members raise
//! it to the baseline by themselves (`rise_to_baseline`). A request that needs a level before that, or a higher one, asks for it.
//!
//! The level may rise only if every member's build supports it. A node announces its versions in its *hello*, the first message on a
//! connection. So a raise takes three steps:
//!
//! 1. This node collects the last hello of each voter, and of each observer that is connected to it. That collection is the *survey*.
//! 2. If some member is not connected to this node, it adds the hellos that the connected voters have seen.
//! 3. If the survey shows that all members support the level, it writes the level into the configuration.
//!
//! `request_raise` queues a request, and the task `serve` carries it out.

use std::collections::{BTreeMap, BTreeSet};

use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt as _, StreamExt};
use serde::{Deserialize, Serialize};
use tokio::sync::{mpsc, oneshot};

use super::register::update_membership;
use crate::cluster::membership::{MEMBERS_MAX, Membership};
use crate::cluster::protocol::{ProtocolLevel, SeenVersion, VersionSurvey};
use crate::cluster::recovery::format_names;
use crate::messagepack::at_most;
use crate::replication::peer_protocol::PeerMessage;
use crate::replication::quorum::handles::Handles;
use crate::replication::quorum::input::Input;
use crate::replication::quorum::peer_client::PeerClient;
use crate::store::Rejection;
use crate::timers::RAISE_LEVEL_RETRY;
use crate::timers::SURVEY_TIMEOUT;
use crate::types::{NodeId, StorageId};

/// The most requests that may wait: as many as the driver's inbox holds.
pub(in crate::replication::quorum) const QUEUED_MAX: usize = 16_384;

/// The level to raise to, and the channel for the answer.
pub(in crate::replication::quorum) type RaiseRequest = (ProtocolLevel, oneshot::Sender<Result<(), Rejection>>);

/// The last hello that a node has seen of each member.
#[derive(Debug, Serialize, Deserialize)]
pub(in crate::replication::quorum) struct HellosSeen {
    #[serde(deserialize_with = "at_most::<_, _, MEMBERS_MAX>")]
    hellos: Vec<(NodeId, StorageId, SeenVersion)>,
}

impl HellosSeen {
    pub(in crate::replication::quorum) fn local(handles: &Handles) -> Self {
        Self { hellos: handles.handshake.seen_versions() }
    }

    /// Asks `voter` for the hellos that it has seen. `None` if the call fails.
    async fn fetch_from(voter: &NodeId, handles: &Handles) -> Option<Self> {
        PeerClient::new(voter, handles).ask(&PeerMessage::HellosSeen).await.ok()?.next_of().await.ok()?
    }

    /// Adds these hellos to the survey. The survey finds a node's latest hello by its disk's boot counter. Counters of different disks
    /// cannot be compared, so a hello counts only if its disk has a slot.
    fn add_to(self, survey: &mut VersionSurvey, membership: &Membership) {
        for (node, disk, version) in self.hellos {
            if membership.slot_of(&node, disk).is_some() {
                survey.add(node, version);
            }
        }
    }
}

/// Waits until the level is raised, or known not to be.
pub(in crate::replication::quorum) async fn request_raise(
    queue: &mpsc::Sender<RaiseRequest>,
    level: ProtocolLevel,
) -> Result<(), Rejection> {
    let busy = || Rejection::Busy("too many requests wait already, or this node is shutting down".to_owned());
    let (reply, raised) = oneshot::channel();
    queue.try_send((level, reply)).map_err(|_| busy())?;
    raised.await.map_err(|_| busy())?
}

/// Raises the level of a cluster that an earlier release has founded, once all members can. Ends when the baseline is reached.
///
/// A member that holds the level back has to be upgraded or removed. So a connection or a new configuration starts the next attempt at once.
pub(in crate::replication::quorum) async fn rise_to_baseline(queue: mpsc::Sender<RaiseRequest>, handles: Handles) {
    let (level, mut logged) = (handles.handshake.baseline_level(), None);
    let (mut installed, mut connections) = (handles.membership.subscribe(), handles.handshake.connections());
    while handles.handshake.protocol_level() < level {
        let may_raise = may_raise_unasked(&handles);
        if may_raise {
            match request_raise(&queue, level).await {
                Ok(()) => return,
                Err(Rejection::Refused(why)) if logged.as_ref() != Some(&why) => {
                    tracing::info!("the protocol level cannot rise to {level} yet: {why}");
                    logged = Some(why);
                }
                Err(_) => {}
            }
        }
        // Neither fails, because `handles` keeps the senders.
        tokio::select! {
            biased;
            _ = installed.changed() => {}
            _ = connections.changed() => {}
            () = tokio::time::sleep(RAISE_LEVEL_RETRY), if may_raise => {}
        }
    }
}

/// Whether this node is a member, and not cut off from all other members. A sole voter whose observers are all refused may have been
/// upgraded by mistake, and keeps its way back.
fn may_raise_unasked(handles: &Handles) -> bool {
    let (membership, me) = (handles.handshake.membership(), handles.handshake.node());
    let mut others = membership.members().iter().filter(|member| member.node != me).peekable();
    handles.own_slot().is_some()
        && (others.peek().is_none() || others.any(|member| handles.handshake.connected_disk(&member.node).is_some()))
}

/// Serves the requests. Those that wait together share one attempt. Ends with the driver.
pub(in crate::replication::quorum) async fn serve(mut queue: mpsc::Receiver<RaiseRequest>, handles: Handles) {
    let (mut installed, mut reported) = (handles.membership.subscribe(), handles.handshake.protocol_level());
    let mut waiting = Vec::new();
    while queue.recv_many(&mut waiting, QUEUED_MAX).await > 0 {
        let mut by_level = BTreeMap::<_, Vec<_>>::new();
        for (level, reply) in waiting.drain(..) {
            by_level.entry(level).or_default().push(reply);
        }
        for (level, replies) in by_level {
            // In a new fleet every node tries at once. The first to succeed has done it for all.
            let raised = tokio::select! {
                biased;
                true = installed.wait_for(|next| next.protocol_level() >= level).map(|seen| seen.is_ok()) => Ok(()),
                raised = raise(&handles, level) => raised,
            };
            if raised.is_ok() && reported < level {
                reported = level;
                tracing::info!(%level, "the protocol level is raised for good: builds that do not know it can no longer run here");
            }
            for reply in replies {
                // A client that has gone needs no answer.
                let _ = reply.send(raised.clone());
            }
        }
    }
}

async fn raise(handles: &Handles, level: ProtocolLevel) -> Result<(), Rejection> {
    if handles.handshake.protocol_level() >= level {
        return Ok(());
    }
    // A single-node cluster raises its level locally. Any other surveys its members, and then writes the level into the configuration.
    let answer = handles.ask(|reply| Input::RaiseIfSingleNode(level, reply)).await;
    let was_raised_locally = matches!(answer, Ok(Some(true)));
    if !was_raised_locally {
        let survey = survey_versions(handles, level).await?;
        let check_members =
            |membership: &Membership| check_support(&survey, required_members(membership, &survey), level);
        let raise_if_all_support = |current: &Membership| match check_members(current) {
            Ok(()) => Ok(Some(current.with_protocol_level_at_least(level))),
            Err(_) => Ok(None),
        };
        let updated = update_membership(handles, raise_if_all_support).await;
        let updated = updated.map_err(|why| Rejection::NoQuorum(why.to_string()))?;
        if updated.protocol_level() < level {
            // Nothing was written, because some member failed the check. Repeat the check to get its error.
            return check_members(&updated);
        }
    }
    Ok(())
}

/// Finds out which version each member spoke last. Refuses at once if a connected one is too old.
async fn survey_versions(handles: &Handles, level: ProtocolLevel) -> Result<VersionSurvey, Rejection> {
    let (membership, me, mut survey) =
        (handles.handshake.membership(), handles.handshake.node(), VersionSurvey::default());
    HellosSeen::local(handles).add_to(&mut survey, &membership);
    // A node's slot, if it is connected with a disk that has one.
    let connected_slot = |node: &NodeId| membership.slot_of(node, handles.handshake.connected_disk(node)?);
    let others = membership.members().iter().map(|member| &member.node).filter(|node| **node != me);
    let (connected, disconnected): (BTreeSet<_>, BTreeSet<_>) = others.partition(|node| connected_slot(node).is_some());
    check_support(&survey, connected, level)?;
    if disconnected.is_empty() {
        return Ok(survey);
    }
    // Some members are not connected to this node, so ask the connected voters what they have seen.
    let mut requests = FuturesUnordered::new();
    for voter in membership.voters().filter(|voter| connected_slot(&voter.node) == Some(voter.slot)) {
        let seen = tokio::time::timeout(SURVEY_TIMEOUT, HellosSeen::fetch_from(&voter.node, handles));
        requests.push(async move { (voter.slot_index(), seen.await) });
    }
    let mut answered_slots: BTreeSet<usize> = handles.own_slot().into_iter().collect();
    while let Some((slot, seen)) = requests.next().await {
        let Ok(Some(seen)) = seen else { continue };
        seen.add_to(&mut survey, &membership);
        answered_slots.insert(slot);
        // Stop once a majority has answered and nothing stands in the way, so as not to wait for a voter that has just died.
        if membership.quorums().is_met(|slot| answered_slots.contains(&slot))
            && check_support(&survey, required_members(&membership, &survey), level).is_ok()
        {
            break;
        }
    }
    Ok(survey)
}

/// The members that must know the new level: the voters, and the observers that some node is connected to. An observer that has vanished
/// most likely never comes back.
fn required_members<'a>(membership: &'a Membership, survey: &VersionSurvey) -> BTreeSet<&'a NodeId> {
    let nodes = membership.members().iter().map(|member| &member.node);
    nodes.filter(|node| membership.has_vote(node) || survey.has(node)).collect()
}

/// Refuses unless all of `nodes` have shown that they support `level`.
fn check_support(survey: &VersionSurvey, nodes: BTreeSet<&NodeId>, level: ProtocolLevel) -> Result<(), Rejection> {
    let objections: Vec<_> = nodes.into_iter().filter_map(|node| survey.blocker(node, level)).collect();
    if objections.is_empty() {
        return Ok(());
    }
    Err(Rejection::Refused(format!(
        "{}; upgrade every member, or `outrigger cluster remove` those that are gone",
        format_names(objections)
    )))
}

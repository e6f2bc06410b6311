//! Raises the *protocol level*, the oldest protocol version that a member may speak, when the first request needs it
//! (docs/protocol.md, *The protocol level*).
//!
//! The level may rise only if every member's build knows it. A node announces its versions in its *hello*, the first message on a
//! connection. A *survey* collects each member's last hello. An *order* is a request, from within this node, to raise the level:
//! `order` queues it, and the task `serve` carries it out.
//!
//! ```text
//!   hellos seen here ─► those seen by the voters, if a member is away ─► all know the level ─► one write of the configuration
//! ```

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use serde::{Deserialize, Serialize};
use tokio::sync::{mpsc, oneshot};

use super::register::write;
use crate::cluster::membership::{MEMBERS_MAX, Membership};
use crate::cluster::protocol::{ProtocolLevel, SeenVersion, VersionSurvey};
use crate::cluster::recovery::listed;
use crate::messagepack::at_most;
use crate::replication::quorum::handles::Handles;
use crate::replication::quorum::input::Input;
use crate::replication::wire;
use crate::store::Rejection;
use crate::types::{NodeId, StorageId};

/// Requests that wait for a level: as many as may wait for the driver.
pub(in crate::replication::quorum) const ORDERS_MAX: usize = 16_384;
/// Timeout for a voter to report the hellos that it has seen. A client waits meanwhile.
const SURVEY_TIMEOUT: Duration = Duration::from_secs(1);

pub(in crate::replication::quorum) type RaiseOrder = (ProtocolLevel, oneshot::Sender<Result<(), Rejection>>);

/// Asks a peer for the hellos that it has seen. Answered by one [`HellosSeen`]. Protocol versions before 4 refuse it.
#[derive(Debug, Serialize, Deserialize)]
pub(in crate::replication::quorum) enum SurveyRequest {
    HellosSeen,
}

/// The last hello that a node has seen of each member.
#[derive(Debug, Serialize, Deserialize)]
pub(in crate::replication::quorum) struct HellosSeen {
    #[serde(deserialize_with = "at_most::<_, _, MEMBERS_MAX>")]
    hellos: Vec<(NodeId, StorageId, SeenVersion)>,
}

impl HellosSeen {
    pub(in crate::replication::quorum) fn here(handles: &Handles) -> Self {
        Self { hellos: handles.handshake.spoken() }
    }

    /// Asks `voter` for the hellos that it has seen. `None` if the call fails.
    async fn by(voter: &NodeId, handles: &Handles) -> Option<Self> {
        let mut answers = handles.transport.call(voter, wire::encode(&SurveyRequest::HellosSeen).ok()?).await.ok()?;
        wire::decode(&answers.recv().await?.ok()?).ok()
    }

    /// Adds these hellos to the survey, which orders a node's hellos by its disk's boot counter. Counters of different disks do not
    /// compare, so a hello counts only if it is from the node's newest disk.
    fn add_to(self, survey: &mut VersionSurvey, membership: &Membership) {
        for (node, disk, spoken) in self.hellos {
            if membership.slot_of(&node, disk).is_some() {
                survey.add(node, spoken);
            }
        }
    }
}

/// Waits until the level is raised, or known not to be.
pub(in crate::replication::quorum) async fn order(
    orders: &mpsc::Sender<RaiseOrder>,
    level: ProtocolLevel,
) -> Result<(), Rejection> {
    let busy = || Rejection::Busy("too many requests wait already, or this node is shutting down".to_owned());
    let (reply, raised) = oneshot::channel();
    orders.try_send((level, reply)).map_err(|_| busy())?;
    raised.await.map_err(|_| busy())?
}

/// Serves orders; those that wait together share one attempt. Ends with the driver.
pub(in crate::replication::quorum) async fn serve(mut orders: mpsc::Receiver<RaiseOrder>, handles: Handles) {
    let mut waiting = Vec::new();
    while orders.recv_many(&mut waiting, ORDERS_MAX).await > 0 {
        let mut by_level = BTreeMap::<_, Vec<_>>::new();
        for (level, reply) in waiting.drain(..) {
            by_level.entry(level).or_default().push(reply);
        }
        for (level, replies) in by_level {
            let raised = raise(&handles, level).await;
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
    if !matches!(handles.ask(|reply| Input::RaiseIfLone(level, reply)).await, Ok(Some(true))) {
        let survey = survey_versions(handles, level).await?;
        let raised =
            |now: &Membership| Ok(check(&survey, nodes(now, &survey), level).is_ok().then(|| now.raised_to(level)));
        let written = write(handles, raised).await.map_err(|why| Rejection::NoQuorum(why.to_string()))?;
        // Nothing was written, because some member failed the check. Repeat the check to get its error.
        if written.protocol_level() < level {
            return check(&survey, nodes(&written, &survey), level);
        }
    }
    tracing::info!(%level, "the protocol level is raised for good: builds that do not know it can no longer run here");
    Ok(())
}

/// Finds out which version each member spoke last. Refuses at once if a connected one is too old.
async fn survey_versions(handles: &Handles, level: ProtocolLevel) -> Result<VersionSurvey, Rejection> {
    let (membership, me, mut survey) =
        (handles.handshake.membership(), handles.handshake.node(), VersionSurvey::default());
    HellosSeen::here(handles).add_to(&mut survey, &membership);
    let slot_of = |node: &NodeId| membership.slot_of(node, handles.handshake.connected(node)?);
    let others = membership.members().iter().map(|member| &member.node).filter(|node| **node != me);
    let (connected, away): (BTreeSet<_>, BTreeSet<_>) = others.partition(|node| slot_of(node).is_some());
    check(&survey, connected, level)?;
    if away.is_empty() {
        return Ok(survey);
    }
    // Some members are not connected to this node, so ask the connected voters what they have seen.
    let mut asked = FuturesUnordered::new();
    for voter in membership.voters().filter(|voter| slot_of(&voter.node) == Some(voter.slot)) {
        let seen = tokio::time::timeout(SURVEY_TIMEOUT, HellosSeen::by(&voter.node, handles));
        asked.push(async move { (voter.replica(), seen.await) });
    }
    let mut heard: BTreeSet<usize> = handles.me().into_iter().collect();
    while let Some((slot, seen)) = asked.next().await {
        let Ok(Some(seen)) = seen else { continue };
        seen.add_to(&mut survey, &membership);
        heard.insert(slot);
        // Stop once a majority has answered and nothing stands in the way, so as not to wait for a voter that has just died.
        if membership.quorums().is_met(|slot| heard.contains(&slot))
            && check(&survey, nodes(&membership, &survey), level).is_ok()
        {
            break;
        }
    }
    Ok(survey)
}

/// The members that must know the new level: the voters, and the observers that some node is connected to. An observer that has vanished
/// most likely never comes back.
fn nodes<'a>(membership: &'a Membership, survey: &VersionSurvey) -> BTreeSet<&'a NodeId> {
    let nodes = membership.members().iter().map(|member| &member.node);
    nodes.filter(|node| membership.has_vote(node) || survey.has(node)).collect()
}

/// Refuses unless all of `nodes` have shown that they know `level`.
fn check(survey: &VersionSurvey, nodes: BTreeSet<&NodeId>, level: ProtocolLevel) -> Result<(), Rejection> {
    let obstacles: Vec<_> = nodes.into_iter().filter_map(|node| survey.obstacle(node, level)).collect();
    if obstacles.is_empty() {
        return Ok(());
    }
    Err(Rejection::Refused(format!(
        "{}; upgrade every member, or `outrigger cluster remove` those that are gone",
        listed(obstacles)
    )))
}

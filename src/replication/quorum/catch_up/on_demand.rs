//! Catches this node's copy of a shard up with every write that any node has acknowledged. Used before a shard is listed, backed
//! up or read for the first time.
//!
//! Every acknowledged write was accepted by a majority. So every majority has a member that has committed the write, or has voted for it
//! or for a later record that builds on it. `fetch_shard` therefore does two things at once:
//!
//! 1. This node settles its own undecided votes on the shard.
//! 2. It has each other member of a majority do the same, and then fetches that member's newer rows (`fetch.rs`).
//!
//! `list_shards` and `fetch_gained_shards` ask a majority too, about all shards at once.

use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;

use futures_util::future::{BoxFuture, join_all, try_join};
use futures_util::stream::{FuturesUnordered, StreamExt};
use futures_util::{FutureExt, TryFutureExt};
use tokio::sync::{mpsc, oneshot};

use super::comparison::fetch_all;
use super::fetch::fetch_once_loaded;
use crate::cluster::membership::Membership;
use crate::replication::catch_up::FetchPurpose;
use crate::replication::quorum::Input;
use crate::replication::quorum::handles::{Handles, HelperError};
use crate::replication::quorum::input::AvailableVoters;
use crate::replication::quorum::peer_client::PeerClient;
use crate::store::Rejection;
use crate::timers::CONFIGURATION_ROUND_TIMEOUT;
use crate::types::{NodeId, ShardId};

/// The most requests that wait. Further ones are refused as busy.
pub(in crate::replication::quorum) const QUEUED_MAX: usize = 4_096;
/// The most requests that run at once, and the most of one org.
const RUNNING_MAX: usize = 8;
const ORG_RUNNING_MAX: usize = 3;

type CatchUpReply<T> = oneshot::Sender<Result<T, Rejection>>;

/// A request to catch up.
#[derive(Debug)]
pub(in crate::replication::quorum) enum CatchUpRequest {
    /// All rows of a shard.
    Rows(ShardId, CatchUpReply<()>),
    /// The names of all shards that have a key with a value.
    Shards(CatchUpReply<Vec<ShardId>>),
}

impl CatchUpRequest {
    fn shard(&self) -> Option<&ShardId> {
        match self {
            Self::Rows(shard, _) => Some(shard),
            Self::Shards(_) => None,
        }
    }
}

/// Queues a request for `serve`, and waits for the answer. Fails as busy if the queue is full.
pub(in crate::replication::quorum) async fn request<T>(
    queue: &mpsc::Sender<CatchUpRequest>,
    make_request: impl FnOnce(CatchUpReply<T>) -> CatchUpRequest,
) -> Result<T, Rejection> {
    let (reply, answer) = oneshot::channel();
    let busy = |why: &str| Rejection::Busy(why.to_owned());
    queue.try_send(make_request(reply)).map_err(|_| busy("too many copies of shards are waited for; try again"))?;
    answer.await.unwrap_or_else(|_| Err(busy("this node is shutting down")))
}

/// Serves a few requests at once, at most one per shard. One comparison serves all requests for its shard that arrived
/// before it began.
pub(in crate::replication::quorum) async fn serve(mut requests: mpsc::Receiver<CatchUpRequest>, handles: Handles) {
    let mut waiting: VecDeque<CatchUpRequest> = VecDeque::new();
    let mut running = FuturesUnordered::new();
    // The shards with a running request. `None` stands for a request for shard names.
    let mut busy = BTreeSet::new();
    let may_run = |shard: Option<&ShardId>, busy: &BTreeSet<Option<ShardId>>| {
        let of_org = busy.iter().flatten().filter(|other| shard.is_some_and(|shard| shard.org == other.org));
        busy.iter().all(|other| other.as_ref() != shard) && of_org.count() < ORG_RUNNING_MAX
    };
    loop {
        let capacity = QUEUED_MAX - waiting.len();
        waiting.extend(std::iter::from_fn(|| requests.try_recv().ok()).take(capacity));
        while running.len() < RUNNING_MAX
            && let Some(index) = waiting.iter().position(|request| may_run(request.shard(), &busy))
            && let Some(request) = waiting.remove(index)
        {
            let shard = request.shard().cloned();
            let other_replies = take_requests_for_same_shard(&request, &mut waiting);
            busy.insert(shard.clone());
            running.push(execute(request, other_replies, &handles).map(|()| shard));
        }
        tokio::select! {
            biased;
            Some(shard) = running.next() => drop(busy.remove(&shard)),
            request = requests.recv(), if waiting.len() < QUEUED_MAX => match request {
                Some(request) => waiting.push_back(request),
                None => return,
            },
        }
    }
}

/// Removes the waiting requests for the same shard as `request`, and returns their reply channels. The others keep their order.
fn take_requests_for_same_shard(
    request: &CatchUpRequest,
    waiting: &mut VecDeque<CatchUpRequest>,
) -> Vec<CatchUpReply<()>> {
    let mut replies = Vec::new();
    for other in std::mem::take(waiting) {
        match (request, other) {
            (CatchUpRequest::Rows(shard, _), CatchUpRequest::Rows(other_shard, reply)) if other_shard == *shard => {
                replies.push(reply);
            }
            (_, other) => waiting.push_back(other),
        }
    }
    replies
}

/// Carries out one request and answers it. `replies` belong to other callers that want the same shard.
async fn execute(request: CatchUpRequest, mut replies: Vec<CatchUpReply<()>>, handles: &Handles) {
    match request {
        CatchUpRequest::Rows(shard, reply) => {
            replies.push(reply);
            let result = tokio::select! {
                biased;
                // Stop if all callers have gone.
                _ = join_all(replies.iter_mut().map(CatchUpReply::closed)) => return,
                result = fetch_shard(&shard, handles) => result.map(drop),
            };
            replies.into_iter().for_each(|reply| drop(reply.send(result.clone())));
        }
        CatchUpRequest::Shards(reply) if reply.is_closed() => {}
        CatchUpRequest::Shards(reply) => drop(reply.send(list_shards(handles).await)),
    }
}

/// Fetches all rows of a shard that any node has acknowledged so far. Returns the peers that they were fetched from.
pub(super) async fn fetch_shard(shard: &ShardId, handles: &Handles) -> Result<Vec<NodeId>, Rejection> {
    let fetch = |peer: NodeId| {
        let (handles, shard) = (handles.clone(), shard.clone());
        let fetch = async move {
            let fetched = fetch_once_loaded(&handles, &peer, &shard, || FetchPurpose::Read).await?;
            Ok((peer, fetched.settled_in_epoch))
        };
        fetch.boxed()
    };
    let mut membership = handles.membership.subscribe();
    loop {
        let epoch = membership.borrow().epoch();
        let settled = settle(handles, shard.clone()).map_err(|error| Rejection::NoQuorum(error.to_string()));
        let ((), answers) = try_join(settled, ask_majority(handles, Some(shard), fetch)).await?;
        let Some(later) = answers.iter().map(|(_, epoch)| *epoch).max().filter(|theirs| *theirs > epoch) else {
            return Ok(answers.into_iter().map(|(peer, _)| peer).collect());
        };
        // The replicas of a later epoch may have acknowledged writes without those that were asked.
        let installed = membership.wait_for(|membership| membership.epoch() >= later).map(drop);
        let outdated = |_| Rejection::NoQuorum(format!("this node has not learned the voters of epoch {later} yet"));
        tokio::time::timeout(CONFIGURATION_ROUND_TIMEOUT, installed).await.map_err(outdated)?;
    }
}

/// Fetches from a majority all rows of the shards that this node newly replicates under `next`.
pub(in crate::replication::quorum) async fn fetch_gained_shards(
    handles: &Handles,
    next: &Membership,
) -> Result<(), Rejection> {
    let me = handles.own_slot();
    // Record which shards are coming, then wait for any copy that is being dropped, so that none is half removed during the fetch.
    handles.copies.expect_membership(next.clone());
    handles.copies.wait_for_drops().await;
    let next = Arc::new(next.clone());
    let fetch = |peer: NodeId| {
        let (handles, next) = (handles.clone(), next.clone());
        let is_gained = move |shard: &ShardId| me.is_some_and(|me| next.gains(me, shard));
        async move { fetch_all(&handles, &peer, is_gained).await }.boxed()
    };
    ask_majority(handles, None, fetch).await.map(drop)
}

/// The shards that have a live row on any of the peers that answer.
async fn list_shards(handles: &Handles) -> Result<Vec<ShardId>, Rejection> {
    let list = |peer: NodeId| {
        let handles = handles.clone();
        let names = async move {
            let summaries = PeerClient::new(&peer, &handles).shards().await?;
            let non_empty = summaries.into_iter().filter(|(_, summary)| summary.sum.live != 0);
            Ok(non_empty.map(|(shard, _)| shard).collect::<Vec<_>>())
        };
        names.boxed()
    };
    let mut shards = ask_majority(handles, None, list).await?.concat();
    shards.sort();
    shards.dedup();
    Ok(shards)
}

/// Runs `ask` on the peers until those that have answered and this node form a quorum of `shard`, and returns the answers. Without a
/// shard, it needs enough voters to include a majority of every shard's replicas.
pub(super) async fn ask_majority<T>(
    handles: &Handles,
    shard: Option<&ShardId>,
    ask: impl Fn(NodeId) -> BoxFuture<'static, Result<T, HelperError>>,
) -> Result<Vec<T>, Rejection> {
    let stopping = || Rejection::Busy("this node is shutting down".to_owned());
    let voters = handles.ask(|reply| Input::GetVoters { reply }).await.ok().flatten();
    let AvailableVoters { me, peers, membership } = voters.ok_or_else(stopping)?;
    // How many voters may be missing while every shard still has a majority, before and after a change in progress.
    let missing_max =
        membership.current_placement().tolerated_failures().min(membership.next_placement().tolerated_failures());
    let quorums = shard.map_or_else(|| membership.quorums(), |shard| membership.quorums_on(shard));
    let replicas = quorums.replicas();
    let is_enough = |answered: &BTreeSet<usize>| {
        quorums.is_met(|slot| answered.contains(&slot))
            && (shard.is_some() || replicas.difference(answered).count() <= missing_max)
    };

    let peers = peers.into_iter().filter(|(slot, _)| replicas.contains(slot));
    let mut pending: FuturesUnordered<_> =
        peers.map(|(slot, peer)| ask(peer.clone()).map(move |answer| (slot, peer, answer))).collect();
    let mut answered_slots = BTreeSet::from_iter(me);
    let (mut answers, mut last_failure) = (Vec::new(), String::new());
    while !is_enough(&answered_slots) {
        match pending.next().await {
            Some((slot, _, Ok(answer))) => {
                answered_slots.insert(slot);
                answers.push(answer);
            }
            Some((_, peer, Err(error))) => last_failure = format!("; {peer}: {error}"),
            // Every peer has answered or failed, and that is not a quorum.
            None => {
                let has_answered = |slot| answered_slots.contains(&slot);
                // For example "1 of 3 voters, 2 needed".
                let shortfall = match shard {
                    Some(shard) => quorums.describe_replicas(shard, has_answered),
                    None => format!("{}, and no more than {missing_max} away", quorums.describe_voters(has_answered)),
                };
                let why = format!("what was acknowledged could be asked of {shortfall}{last_failure}");
                return Err(Rejection::NoQuorum(why));
            }
        }
    }
    Ok(answers)
}

/// Waits until every record of `shard` that this node has accepted so far is committed and visible here.
pub(in crate::replication::quorum) async fn settle(handles: &Handles, shard: ShardId) -> Result<(), HelperError> {
    handles.wait_settled(|done| Input::Settle { shard, done }, HelperError::RequestDropped).await
}

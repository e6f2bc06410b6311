//! Catches this node's copy of a shard up with every write that any node has acknowledged. Used before a shard is backed
//! up or read for the first time.
//!
//! A local copy may lag behind what another node has acknowledged. But every acknowledged write was accepted by a
//! majority. So every majority has a member that has committed the write, or has accepted it or a later record that
//! builds on it. Each member of a majority, including this node, therefore first settles what it had accepted, and then
//! this node fetches the newer rows. That costs one comparison of digests with each member.
//!
//! The same way of asking a majority also lists the cluster's shards (`shards`), and fetches those that a change of voters will assign to
//! this node (`all`).

use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;

use futures_util::FutureExt;
use futures_util::future::{BoxFuture, join_all};
use futures_util::stream::{FuturesUnordered, StreamExt};
use tokio::sync::{mpsc, oneshot};

use super::rows::PeerComparison;
use crate::cluster::membership::Membership;
use crate::replication::quorum::Input;
use crate::replication::quorum::handles::{Handles, HelperError};
use crate::replication::quorum::input::Voters;
use crate::store::Rejection;
use crate::types::{NodeId, Org, ShardId};

/// Requests that wait; further ones are refused as busy.
pub(in crate::replication::quorum) const WANTED_MAX: usize = 4_096;
const AT_ONCE_MAX: usize = 4;

type CatchUpReply<T> = oneshot::Sender<Result<T, Rejection>>;

/// A request to catch up.
#[derive(Debug)]
pub(in crate::replication::quorum) enum CatchUpOrder {
    /// All rows of a shard.
    Rows(ShardId, CatchUpReply<()>),
    /// The names of all shards that have a key with a value.
    Shards(CatchUpReply<Vec<ShardId>>),
}

impl CatchUpOrder {
    fn org(&self) -> Option<Org> {
        match self {
            Self::Rows(shard, _) => Some(shard.org.clone()),
            Self::Shards(_) => None,
        }
    }
}

/// Queues a request for `serve`, and waits for the answer. Fails as busy if the queue is full.
pub(in crate::replication::quorum) async fn ask<T>(
    to: &mpsc::Sender<CatchUpOrder>,
    wanted: impl FnOnce(CatchUpReply<T>) -> CatchUpOrder,
) -> Result<T, Rejection> {
    let (reply, answer) = oneshot::channel();
    let busy = |why: &str| Rejection::Busy(why.to_owned());
    to.try_send(wanted(reply)).map_err(|_| busy("too many copies of shards are waited for; try again"))?;
    answer.await.unwrap_or_else(|_| Err(busy("this node is shutting down")))
}

/// Serves a few requests at once, at most one per org. One comparison serves all requests for its shard that arrived
/// before it began.
pub(in crate::replication::quorum) async fn serve(mut wanted: mpsc::Receiver<CatchUpOrder>, handles: Handles) {
    // `busy` has the orgs with a running request. `None` in it stands for a request for shard names.
    let (mut waiting, mut busy, mut running) = (VecDeque::new(), BTreeSet::new(), FuturesUnordered::new());
    loop {
        let capacity = WANTED_MAX - waiting.len();
        waiting.extend(std::iter::from_fn(|| wanted.try_recv().ok()).take(capacity));
        while running.len() < AT_ONCE_MAX
            && let Some(index) = waiting.iter().position(|order: &CatchUpOrder| !busy.contains(&order.org()))
            && let Some(order) = waiting.remove(index)
        {
            let (org, mut replies) = (order.org(), Vec::new());
            // Take along the other waiting requests for the same shard, and put the rest back in order.
            for other in std::mem::take(&mut waiting) {
                match (&order, other) {
                    (CatchUpOrder::Rows(shard, _), CatchUpOrder::Rows(same, reply)) if same == *shard => {
                        replies.push(reply);
                    }
                    (_, other) => waiting.push_back(other),
                }
            }
            busy.insert(org.clone());
            running.push(carry_out(order, replies, &handles).map(|()| org));
        }
        tokio::select! {
            biased;
            Some(org) = running.next() => drop(busy.remove(&org)),
            order = wanted.recv(), if waiting.len() < WANTED_MAX => match order {
                Some(order) => waiting.push_back(order),
                None => return,
            },
        }
    }
}

/// Carries out one request and answers it. `replies` belong to other callers that want the same shard.
async fn carry_out(order: CatchUpOrder, mut replies: Vec<CatchUpReply<()>>, handles: &Handles) {
    match order {
        CatchUpOrder::Rows(shard, first) => {
            replies.push(first);
            let handles = &handles.with_own_fetch_lock();
            let done = tokio::select! {
                biased;
                // Callers that have gone need no answer.
                _ = join_all(replies.iter_mut().map(CatchUpReply::closed)) => return,
                done = rows(&shard, handles) => done.map(drop),
            };
            replies.into_iter().for_each(|reply| drop(reply.send(done.clone())));
        }
        CatchUpOrder::Shards(reply) if reply.is_closed() => {}
        CatchUpOrder::Shards(reply) => drop(reply.send(shards(handles).await)),
    }
}

/// Fetches all rows of a shard that any node has acknowledged so far. Returns the peers that they were fetched from.
pub(super) async fn rows(shard: &ShardId, handles: &Handles) -> Result<Vec<NodeId>, Rejection> {
    settle(handles, shard.clone()).await.map_err(|error| Rejection::NoQuorum(error.to_string()))?;
    let fetch = |peer: NodeId| {
        let (handles, shard) = (handles.clone(), shard.clone());
        async move { PeerComparison::new(&peer, &handles).catch_up_shard(&shard).await.map(|()| peer.clone()) }.boxed()
    };
    of_majority(handles, Some(shard), fetch).await
}

/// Fetches from a majority all rows of the shards that this node newly replicates under `next`.
pub(in crate::replication::quorum) async fn all(handles: &Handles, next: &Membership) -> Result<(), Rejection> {
    let me = handles.me();
    // Record which shards are coming, then wait for any copy that is being dropped, so that none is half removed during the fetch.
    handles.copies.expect(next.clone());
    handles.copies.none_given_up().await;
    let next = Arc::new(next.clone());
    let fetch = |peer: NodeId| {
        let (handles, next) = (handles.clone(), next.clone());
        let comes_here = move |shard: &ShardId| me.is_some_and(|me| next.gains(me, shard));
        async move { PeerComparison::new(&peer, &handles).fetch_all(comes_here).await }.boxed()
    };
    of_majority(handles, None, fetch).await.map(drop)
}

/// The shards that have a live row on any of the peers that answer.
async fn shards(handles: &Handles) -> Result<Vec<ShardId>, Rejection> {
    let of = |peer: NodeId| {
        let handles = handles.clone();
        let names = async move {
            let filled = PeerComparison::new(&peer, &handles)
                .shards()
                .await?
                .into_iter()
                .filter(|(_, summary)| summary.sum.live != 0);
            Ok(filled.map(|(shard, _)| shard).collect::<Vec<_>>())
        };
        names.boxed()
    };
    let mut shards = of_majority(handles, None, of).await?.concat();
    shards.sort();
    shards.dedup();
    Ok(shards)
}

/// Runs `each` on peers until they and this node form a quorum of the given shard, and returns the results. Without a shard,
/// it needs enough voters to include a majority of every shard's replicas.
async fn of_majority<T>(
    handles: &Handles,
    on: Option<&ShardId>,
    each: impl Fn(NodeId) -> BoxFuture<'static, Result<T, HelperError>>,
) -> Result<Vec<T>, Rejection> {
    let stopping = || Rejection::Busy("this node is shutting down".to_owned());
    let voters = handles.ask(|reply| Input::Voters { reply }).await.ok().flatten();
    let Voters { me, peers, membership } = voters.ok_or_else(stopping)?;
    // How many voters may be missing while every shard still has a majority, before and after a change in progress.
    let missing_max = membership.placement().spare().min(membership.next_placement().spare());
    let quorums = on.map_or_else(|| membership.quorums(), |shard| membership.quorums_on(shard));
    let replicas = quorums.replicas();
    let peers = peers.into_iter().filter(|(slot, _)| replicas.contains(slot));
    // `answered` holds slots (members' numbers), and starts with this node's own. `why` keeps the last failure, for the error message.
    let (mut got, mut answered, mut why) = (Vec::new(), BTreeSet::from_iter(me), String::new());
    let is_enough = |answered: &BTreeSet<usize>| {
        quorums.is_met(|slot| answered.contains(&slot))
            && (on.is_some() || replicas.difference(answered).count() <= missing_max)
    };
    let ask = |(slot, peer): (usize, NodeId)| each(peer.clone()).map(move |answer| (slot, peer, answer));
    let mut asked: FuturesUnordered<_> = peers.map(ask).collect();
    while !is_enough(&answered) {
        match asked.next().await {
            Some((slot, _, Ok(answer))) => {
                answered.insert(slot);
                got.push(answer);
            }
            Some((_, peer, Err(error))) => why = format!("; {peer}: {error}"),
            None => {
                let has = |slot| answered.contains(&slot);
                let answered = match on {
                    Some(shard) => quorums.tell_on(shard, has),
                    None => format!("{}, and no more than {missing_max} away", quorums.tell(has)),
                };
                return Err(Rejection::NoQuorum(format!("what was acknowledged could be asked of {answered}{why}")));
            }
        }
    }
    Ok(got)
}

/// Waits until every record of `shard` that this node has accepted so far is committed and visible here.
pub(in crate::replication::quorum) async fn settle(handles: &Handles, shard: ShardId) -> Result<(), HelperError> {
    handles.settled(|done| Input::Settle { shard, done }, HelperError::TurnedAway).await
}

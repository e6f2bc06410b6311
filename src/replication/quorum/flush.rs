//! Takes a flush through its steps (rule 31 of docs/protocol.md). `garbage/flushed.rs` then deletes its rows.
//!
//! 1. The configuration says that the flush is pending. No round writes in the shard, and no lease is granted.
//! 2. The replicas, or at least a majority, report their highest ballots, each once it has that epoch and its leases have ended.
//! 3. The configuration puts the flush in force, with a version above those ballots.
//! 4. The client is answered once a majority of the replicas has that epoch too.
//!
//! Any node can take steps 2 and 3, so a flush whose node dies is finished by a voter.

use std::collections::BTreeMap;
use std::time::Duration;

use futures_util::stream::{FuturesUnordered, StreamExt as _};
use tokio::sync::{mpsc, oneshot};

use super::handles::{Handles, HelperError};
use super::input::Input;
use super::peer_client::PeerClient;
use super::voters::register::update_membership;
use crate::cluster::change::ChangeError;
use crate::cluster::flushes::flush_version;
use crate::cluster::membership::{Member, Membership};
use crate::replication::Decision;
use crate::store::Rejection;
use crate::timers::{FLUSH_AWAITS_ALL_FOR, FLUSH_OVERDUE_AFTER, FLUSH_STAGGER, VOTER_CALL_TIMEOUT};
use crate::types::{Ballot, ShardId};

/// The most flushes that wait for their turn on one node.
pub(super) const QUEUED_MAX: usize = 64;

pub(super) type FlushRequest = (ShardId, oneshot::Sender<Decision<()>>);

/// Flushes the shard. A rejection says that no key was deleted.
pub(super) async fn request(queue: &mpsc::Sender<FlushRequest>, shard: &ShardId) -> Decision<()> {
    let (reply, decision) = oneshot::channel();
    if queue.try_send((shard.clone(), reply)).is_err() {
        return Decision::Reject(Rejection::Busy(format!("{QUEUED_MAX} flushes wait already")));
    }
    decision.await.unwrap_or(Decision::Timeout)
}

/// Serves this node's requests, one at a time. Ends with the driver.
pub(super) async fn serve(mut queue: mpsc::Receiver<FlushRequest>, handles: Handles, max_skew: Duration) {
    while let Some((shard, reply)) = queue.recv().await {
        let decision = flush(&handles, &shard, max_skew).await.unwrap_or_else(|error| {
            tracing::warn!(%shard, %error, "a flush has not ended here, and may yet take effect");
            Decision::Timeout
        });
        // A client that has gone needs no answer.
        let _ = reply.send(decision);
    }
}

async fn flush(handles: &Handles, shard: &ShardId, max_skew: Duration) -> Result<Decision<()>, ChangeError> {
    let not_flushed = || Decision::Reject(Rejection::Busy("the configuration takes no flush just now".to_owned()));
    // Another client's pending flush serves this one too, because it has yet to take effect.
    let pending = update_membership(handles, |current| Ok(current.begin_flush(shard))).await?;
    let Some(&since) = pending.flushes().pending().get(shard) else { return Ok(not_flushed()) };
    let ended = finish(handles, &pending, shard, since, max_skew).await?;
    let Some(flush) = ended.flushes().in_force().get(shard).filter(|flush| flush.epoch > since) else {
        return Ok(not_flushed());
    };
    tracing::info!(%shard, epoch = flush.epoch, "the shard is flushed; its rows are deleted in the background");
    // Until a majority has the epoch, the others could still answer reads from the old rows.
    let quorums = ended.quorums_on(shard);
    let has_majority = |answers: &BTreeMap<usize, Ballot>| quorums.is_met(|slot| answers.contains_key(&slot));
    let answers = ask_replicas(handles, &ended, shard, flush.epoch, Duration::ZERO, has_majority).await;
    Ok(if has_majority(&answers) { Decision::Accept(()) } else { Decision::Timeout })
}

/// Steps 2 and 3 of the flush that is `pending` in that configuration. It is cancelled if too few replicas answer, or it would hold up
/// the leases of all shards.
async fn finish(
    handles: &Handles,
    pending: &Membership,
    shard: &ShardId,
    since: u64,
    max_skew: Duration,
) -> Result<Membership, ChangeError> {
    let quorums = pending.quorums_on(shard);
    let has_version = |highest: &BTreeMap<usize, Ballot>| flush_version(highest, &quorums, max_skew).is_some();
    let highest = ask_replicas(handles, pending, shard, since, FLUSH_AWAITS_ALL_FOR, has_version).await;
    update_membership(handles, |current| Ok(current.finish_flush(shard, since, &highest, max_skew))).await
}

/// Asks the shard's replicas for their highest ballots in this `epoch` or a later one. Waits for all of them for `patience`, and from
/// then on until the answers are enough.
async fn ask_replicas(
    handles: &Handles,
    membership: &Membership,
    shard: &ShardId,
    epoch: u64,
    patience: Duration,
    is_enough: impl Fn(&BTreeMap<usize, Ballot>) -> bool,
) -> BTreeMap<usize, Ballot> {
    let replicas = membership.voters().filter(|voter| membership.is_replica(shard, voter.slot_index()));
    let mut answers: FuturesUnordered<_> =
        replicas.map(|replica| ask_replica(handles, replica, shard, epoch)).collect();
    let (mut highest, mut patience_ends) = (BTreeMap::new(), std::pin::pin!(tokio::time::sleep(patience)));
    loop {
        let answer = tokio::select! {
            biased;
            answer = answers.next() => answer,
            () = &mut patience_ends, if is_enough(&highest) => None,
        };
        let Some(answer) = answer else { return highest };
        highest.extend(answer);
    }
}

async fn ask_replica(handles: &Handles, replica: &Member, shard: &ShardId, epoch: u64) -> Option<(usize, Ballot)> {
    let slot = replica.slot_index();
    let ask = async {
        if handles.own_slot() == Some(slot) {
            highest_ballot(handles, shard, epoch, slot).await
        } else {
            PeerClient::new(&replica.node, handles).highest_ballot(shard, epoch, slot).await
        }
    };
    let answer = tokio::time::timeout(VOTER_CALL_TIMEOUT, ask).await.ok()?;
    let answer =
        answer.inspect_err(|error| tracing::debug!(peer = %replica.node, %shard, %error, "asking for a flush"));
    Some((slot, answer.ok()?))
}

/// The part of the replica in this `slot`: its highest ballot, once it has this `epoch` or a later one. While the shard's flush is
/// pending, that is also once no node relies on its leases (rule 20).
pub(super) async fn highest_ballot(
    handles: &Handles,
    shard: &ShardId,
    epoch: u64,
    slot: usize,
) -> Result<Ballot, HelperError> {
    let mut changes = handles.membership.subscribe();
    let installed = tokio::time::timeout(VOTER_CALL_TIMEOUT, changes.wait_for(|installed| installed.epoch() >= epoch));
    let is_pending = match installed.await {
        Ok(Ok(installed)) => installed.flushes().pending().contains_key(shard),
        _ => return Err(HelperError::OtherEpoch { epoch, slot }),
    };
    if is_pending {
        // No term is renewed in such an epoch.
        tokio::time::sleep(handles.ask(|reply| Input::GetTermsLeft { reply }).await?.ok_or(HelperError::Stopping)?)
            .await;
    }
    handles.ask(|reply| Input::GetHighestBallot { slot, reply }).await?.ok_or(HelperError::OtherEpoch { epoch, slot })
}

/// On a voter, finishes the flushes that stay pending. Voters wait for different times, so usually only one acts. Ends with the driver.
pub(super) async fn finish_overdue(handles: Handles, max_skew: Duration) {
    let mut changes = handles.membership.subscribe();
    let rank =
        |membership: &Membership| membership.voters().position(|voter| Some(voter.slot_index()) == handles.own_slot());
    loop {
        let has_work = |membership: &Membership| !membership.flushes().pending().is_empty();
        let Ok(seen) = changes.wait_for(has_work).await.map(|seen| seen.clone()) else { return };
        let rank = rank(&seen).and_then(|rank| u32::try_from(rank).ok());
        tokio::time::sleep(FLUSH_OVERDUE_AFTER + FLUSH_STAGGER * rank.unwrap_or(0)).await;
        let current = changes.borrow().clone();
        let is_overdue = |(shard, since): &(&ShardId, &u64)| seen.flushes().pending().get(*shard) == Some(since);
        for (shard, since) in current.flushes().pending().iter().filter(|pending| rank.is_some() && is_overdue(pending))
        {
            if let Err(error) = finish(&handles, &current, shard, *since, max_skew).await {
                tracing::debug!(%shard, %error, "a pending flush was not finished; it is tried again");
            }
        }
    }
}

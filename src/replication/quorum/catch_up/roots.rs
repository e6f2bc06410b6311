//! Detects differences between two nodes that hold different sets of shards. Their gossiped *roots* (one digest over all
//! shards) cannot be compared. So each node asks the other for the root of the shards that both hold, and compares rows if
//! that differs from its own.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures_util::future::join_all;

use super::rows::PeerComparison;
use crate::replication::quorum::Input;
use crate::replication::quorum::handles::{Handles, HelperError, blocking};
use crate::store::digest::{Root, Summary};
use crate::types::{NodeId, ShardId};

/// The interval between rounds of asking. A voter asks the other voters in every round.
const ASK_EVERY: Duration = Duration::from_secs(2);
/// In each of those rounds a voter asks this many observers, and is asked by about as many.
const OBSERVERS_PER_ROUND: usize = 4;
/// An observer still asks some voter at least once in this many rounds.
const ROUNDS_APART_MAX: usize = 5;
/// Timeout for a peer's answer.
const ASK_TIMEOUT: Duration = Duration::from_secs(5);

/// The root of the shards that both this node and the peer hold, as far as this node knows.
pub(in crate::replication::quorum) async fn shared(handles: &Handles, peer: &NodeId) -> Result<Root, HelperError> {
    Ok(of_both(&summaries(handles).await?, handles, peer))
}

async fn summaries(handles: &Handles) -> Result<BTreeMap<ShardId, Summary>, HelperError> {
    let manager = handles.manager.clone();
    blocking(move || manager.summaries()).await
}

/// The root of those `shards` that the peer holds too.
fn of_both(shards: &BTreeMap<ShardId, Summary>, handles: &Handles, peer: &NodeId) -> Root {
    let holding = handles.holding();
    shards.iter().filter(|(shard, _)| holding.is_mine(shard) && holding.is_of(peer, shard)).collect()
}

/// Periodically asks the peers whose gossiped root cannot be compared with this node's. Ends with the driver.
pub(in crate::replication::quorum) async fn ask(handles: Handles) {
    // From a random round on, so that observers which have started together do not ask together.
    for round in usize::from(rand::random::<u8>()).. {
        handles.idle.sleep(ASK_EVERY).await;
        let uneven = due(&handles, round);
        if uneven.is_empty() {
            continue;
        }
        match summaries(&handles).await {
            Ok(shards) => drop(join_all(uneven.iter().map(|peer| ask_one(&handles, &shards, peer))).await),
            Err(error) => tracing::debug!(%error, "what is held here could not be summed up"),
        }
    }
}

/// The peers to ask in this round. The cost of a round hardly grows with the fleet.
fn due(handles: &Handles, round: usize) -> Vec<NodeId> {
    let holding = handles.holding();
    let links = handles.transport.links().into_iter().map(|link| link.node);
    // A peer is *even* if both it and this node hold every shard. Their gossiped roots can then be compared, so it is not asked.
    let uneven: BTreeSet<NodeId> = links.filter(|peer| !holding.is_even(peer)).collect();
    let (voters, observers): (Vec<_>, Vec<_>) = uneven.into_iter().partition(|peer| holding.membership.has_vote(peer));
    // A period is the number of rounds between two requests to the same peer. It grows with the number of observers, both for asking an
    // observer and for an observer that asks voters.
    let period = holding.membership.observer_count().div_ceil(OBSERVERS_PER_ROUND).max(1);
    let is_voter = holding.me.is_some_and(|me| holding.membership.is_voter(me));
    let period_of_voters = if is_voter { 1 } else { period.min(ROUNDS_APART_MAX * voters.len()) };
    // Each peer is asked once per period, evenly spaced.
    let spread = |peers: Vec<NodeId>, period: usize| {
        let count = peers.len();
        let is_due = move |(place, _): &(usize, NodeId)| place * period / count == round % period;
        peers.into_iter().enumerate().filter(is_due).map(|(_, peer)| peer)
    };
    spread(voters, period_of_voters).chain(spread(observers, period)).collect()
}

/// Asks the peer for its root of the shards that both hold, and passes both roots to the driver, which decides whether to compare rows.
async fn ask_one(handles: &Handles, shards: &BTreeMap<ShardId, Summary>, peer: &NodeId) {
    let mine = of_both(shards, handles, peer);
    match tokio::time::timeout(ASK_TIMEOUT, PeerComparison::new(peer, handles).root()).await {
        Ok(Ok(theirs)) => {
            // The send fails only during shutdown.
            let _ = handles.inputs.send(Input::CompareRoot { peer: peer.clone(), mine, theirs }).await;
        }
        Ok(Err(error)) => tracing::debug!(%peer, %error, "asking for the root of what both hold"),
        Err(_) => tracing::debug!(%peer, "asking for the root of what both hold took too long"),
    }
}

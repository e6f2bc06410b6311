//! Detects differences between two nodes that hold different sets of shards. Their gossiped *roots* (one digest over all
//! shards) cannot be compared. So each node asks the other for the root of the shards that both hold, and compares rows if
//! that differs from its own.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures_util::future::join_all;

use crate::replication::quorum::Input;
use crate::replication::quorum::handles::{Handles, HelperError, blocking};
use crate::replication::quorum::peer_client::PeerClient;
use crate::store::digest::{Root, Summary};
use crate::timers::ROOT_CALL_TIMEOUT;
use crate::types::{NodeId, ShardId};

/// At each tick of this interval, a node asks some of its peers. A voter asks all other voters.
const TICK_INTERVAL: Duration = Duration::from_secs(2);
/// At each tick a voter asks this many observers, and is asked by about as many.
const OBSERVERS_PER_TICK: usize = 4;
/// However many observers there are, each asks one of the voters at least once in this many ticks.
const TICKS_BETWEEN_VOTER_POLLS_MAX: usize = 5;

/// The root of the shards that both this node and the peer hold, as far as this node knows.
pub(in crate::replication::quorum) async fn common_root(handles: &Handles, peer: &NodeId) -> Result<Root, HelperError> {
    Ok(common_root_of(&summaries(handles).await?, handles, peer))
}

/// One checksum for each shard of this node.
async fn summaries(handles: &Handles) -> Result<BTreeMap<ShardId, Summary>, HelperError> {
    let store = handles.store.clone();
    blocking(move || store.summaries()).await
}

/// The root of those `shards` that the peer holds too.
fn common_root_of(shards: &BTreeMap<ShardId, Summary>, handles: &Handles, peer: &NodeId) -> Root {
    let holders = handles.shard_holders();
    shards.iter().filter(|(shard, _)| holders.is_held_here(shard) && holders.is_held_by(peer, shard)).collect()
}

/// Periodically asks the peers whose gossiped root cannot be compared with this node's. Ends with the driver.
pub(in crate::replication::quorum) async fn compare_periodically(handles: Handles) {
    // From a random tick on, so that observers which have started together do not ask together.
    for tick in usize::from(rand::random::<u8>()).. {
        // While the node is idle, this sleep may last longer, so that the node wakes less often.
        handles.idle.sleep(TICK_INTERVAL).await;
        let peers = peers_due(&handles, tick);
        if peers.is_empty() {
            continue;
        }
        match summaries(&handles).await {
            Ok(shards) => drop(join_all(peers.iter().map(|peer| compare_with(&handles, &shards, peer))).await),
            Err(error) => tracing::debug!(%error, "cannot compute the shard summaries"),
        }
    }
}

/// The peers to ask in this tick. The cost of a tick hardly grows with the fleet.
fn peers_due(handles: &Handles, tick: usize) -> Vec<NodeId> {
    let holders = handles.shard_holders();
    let connected = handles.transport.links().into_iter().map(|link| link.node);
    // If both nodes hold all shards, their gossiped roots can be compared, so there is no need to ask.
    let to_ask: BTreeSet<NodeId> = connected.filter(|peer| !holders.both_replicate_all_shards(peer)).collect();
    let (voters, observers): (Vec<_>, Vec<_>) = to_ask.into_iter().partition(|peer| holders.membership.has_vote(peer));
    // A period is the number of ticks between two requests to the same peer.
    let observer_period = holders.membership.observer_count().div_ceil(OBSERVERS_PER_TICK).max(1);
    let is_voter = holders.own_slot.is_some_and(|me| holders.membership.is_voter(me));
    let voter_period = if is_voter {
        1
    } else {
        // An observer asks each voter less often, the more observers there are. Its requests to the voters are spread over the period,
        // so with the longest period it asks the next voter every `TICKS_BETWEEN_VOTER_POLLS_MAX` ticks.
        let longest_period = TICKS_BETWEEN_VOTER_POLLS_MAX * voters.len();
        observer_period.min(longest_period)
    };
    peers_for_tick(voters, voter_period, tick).chain(peers_for_tick(observers, observer_period, tick)).collect()
}

/// Spreads the peers evenly over `period` ticks, and returns those of this tick. For example, four peers with a period of two: the
/// first two are asked in ticks 0, 2, 4, and the other two in ticks 1, 3, 5.
fn peers_for_tick(peers: Vec<NodeId>, period: usize, tick: usize) -> impl Iterator<Item = NodeId> {
    let count = peers.len();
    let tick_of = move |index: usize| index * period / count;
    peers.into_iter().enumerate().filter(move |(index, _)| tick_of(*index) == tick % period).map(|(_, peer)| peer)
}

/// Asks the peer for its root of the shards that both hold, and passes both roots to the driver, which decides whether to compare rows.
async fn compare_with(handles: &Handles, shards: &BTreeMap<ShardId, Summary>, peer: &NodeId) {
    let mine = common_root_of(shards, handles, peer);
    match tokio::time::timeout(ROOT_CALL_TIMEOUT, PeerClient::new(peer, handles).root()).await {
        Ok(Ok(theirs)) => {
            // The send fails only during shutdown.
            let _ = handles.inputs.send(Input::CommonRoots { peer: peer.clone(), mine, theirs }).await;
        }
        Ok(Err(error)) => tracing::debug!(%peer, %error, "cannot get the root of the common shards"),
        Err(_) => tracing::debug!(%peer, "timed out asking for the root of the common shards"),
    }
}

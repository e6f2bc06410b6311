//! Counts the replicas that have a connection's writes, for `WAIT` and `WAITAOF`. One of them stands for Redis' primary, and is left out.
//!
//! A majority has every acknowledged write that is not local, so up to that number no node is asked. Beyond it, replicas are asked to
//! catch up. Writes are not recorded by connection: the count holds for all that this node has acknowledged in the user's shards.

use std::time::Duration;

use futures_util::future::join_all;
use futures_util::stream::{FuturesUnordered, StreamExt};

use super::context::Context;
use super::keyspace::Keyspace;
use crate::api::access::Permission;
use crate::api::access::caller::Caller;
use crate::store::Shard;
use crate::types::ShardId;

/// How often local writes that wait for a majority are looked at.
const OUTBOX_CHECK_EVERY: Duration = Duration::from_millis(20);
/// The pause before a replica that could not confirm is asked again.
const ASK_AGAIN_AFTER: Duration = Duration::from_millis(250);

/// The shards that the connection may have written: the selected one, and its user's others that are in use on this node.
fn written_shards(caller: &Caller, keyspace: &Keyspace) -> Vec<ShardId> {
    let store = caller.service().store();
    let mut shards: Vec<_> = match keyspace.single_shard() {
        Some(_) => keyspace.databases().into_iter().map(|database| database.shard).collect(),
        None => {
            store.loaded_shards().iter().map(Shard::id).filter(|id| id.org == keyspace.shard.org).cloned().collect()
        }
    };
    shards.retain(|id| *id != keyspace.shard && store.loaded_shard(id).is_some() && caller.may(Permission::Write(id)));
    shards.push(keyspace.shard.clone());
    shards
}

fn beside_primary_in_majority(caller: &Caller) -> usize {
    caller.service().nodes.get().map_or(0, |peers| peers.majority() - 1)
}

/// The count that is known without waiting.
pub(super) fn known_replicas(caller: &Caller, keyspace: &Keyspace) -> usize {
    let has_local_writes = |id| caller.service().store().loaded_shard(id).is_some_and(|shard| shard.has_local_writes());
    if written_shards(caller, keyspace).iter().any(has_local_writes) { 0 } else { beside_primary_in_majority(caller) }
}

impl Context {
    /// Waits until the count is `wanted`, or the timeout has passed, and returns the count. `None` if the client has hung up or the node
    /// stops.
    pub(super) async fn wait_for_replicas(&self, wanted: usize, timeout: Option<Duration>) -> Option<usize> {
        let known = known_replicas(&self.caller, &self.keyspace);
        if known >= wanted {
            return Some(known);
        }
        let shards = written_shards(&self.caller, &self.keyspace);
        let mut counts = vec![known; shards.len()];
        let all = join_all(shards.iter().zip(&mut counts).map(|(shard, count)| self.raise_count(shard, count, wanted)));
        tokio::select! {
            biased;
            _ = tokio::time::timeout(timeout.unwrap_or(Duration::MAX), all) => {}
            () = self.caller.client_probe().hung_up() => return None,
            () = self.shared.blocked_clients.all_waits_ended() => return None,
        }
        counts.into_iter().min()
    }

    /// Raises the count of one shard until it is `wanted`. As in Redis, that never ends if there are too few replicas.
    async fn raise_count(&self, shard: &ShardId, count: &mut usize, wanted: usize) {
        let service = self.caller.service();
        let Some(peers) = service.nodes.get() else { return std::future::pending().await };
        if let Some(copy) = service.store().loaded_shard(shard) {
            wait_for_local_writes(&copy).await;
        }
        *count = beside_primary_in_majority(&self.caller);
        let confirm = |node| async move {
            while !self.shared.peer_queries.catch_up(peers, &node, shard).await {
                tokio::time::sleep(ASK_AGAIN_AFTER).await;
            }
        };
        let mut confirmations: FuturesUnordered<_> = peers.other_replicas(shard).into_iter().map(confirm).collect();
        let mut confirmed = usize::from(peers.is_replica(shard));
        while *count < wanted {
            let Some(()) = confirmations.next().await else { return std::future::pending().await };
            confirmed += 1;
            *count = (*count).max(confirmed - 1);
        }
    }
}

/// Waits until the shard's present local writes, or newer writes of their keys, are chosen.
async fn wait_for_local_writes(shard: &Shard) {
    for (key, version) in shard.local_write_versions() {
        let is_chosen =
            || shard.committed_in_memory(&key).and_then(|stored| stored.row).is_some_and(|row| row.upd >= version);
        while shard.has_local_write(&key) && !is_chosen() {
            tokio::time::sleep(OUTBOX_CHECK_EVERY).await;
        }
    }
}

//! Finds out which keys of a cache were used lately, so that eviction spares them.
//!
//! Each node notes its own clients' reads and writes in memory, and the node that is about to evict asks the others for theirs. Checks
//! would not tell it enough: they go to a bare majority, and leased and local reads send none. Nor would versions, since a key keeps
//! the time in its version while one node writes it again and again.

use std::sync::{Arc, Weak};

use futures_util::stream::{self, StreamExt};

use super::access_times::{ACCESS_BYTES, AccessTable, AccessTimes};
use crate::api::execution::peers::Peers;
use crate::api::execution::service::Service;
use crate::messagepack;
use crate::replication::peer_protocol::PeerMessage;
use crate::transport::Call;
use crate::types::{Key, ShardId};

const NODES_AT_ONCE_MAX: usize = 16;
/// An eviction waits this part of the default timeout for the other nodes.
const TIMEOUT_DIVISOR: u32 = 4;
/// Misses and deleted keys have entries too, so a node is asked for this many times as many as the cache has keys.
const ENTRIES_PER_KEY: usize = 2;

/// A cache, and how many of its latest entries are wanted.
type AccessTimesRequest = (ShardId, usize);

impl Service {
    /// Notes that a client uses these keys, if the shard is a cache.
    pub(in crate::api) fn touch<'a>(&self, shard: &ShardId, keys: impl IntoIterator<Item = &'a Key>) {
        if let Some(times) = self.access_times(shard) {
            keys.into_iter().filter(|key| !key.is_internal()).for_each(|key| times.touch(key.as_str()));
        }
    }

    /// `None` unless the shard is a cache.
    pub(super) fn access_times(&self, shard: &ShardId) -> Option<AccessTimes> {
        let limit = self.quotas.cache_limit(shard)?;
        let table = self.quotas.access_table.get_or_init(|| {
            let bytes = self.memory_bounds().access_table();
            self.pools.tracking.force_take(bytes);
            AccessTable::new(bytes)
        });
        Some(table.of(shard, limit, self.store().time()))
    }

    /// Adds to `times` what the connected nodes know of a cache of so many `keys`. Those that do not answer in time are left out.
    pub(super) async fn gather_access_times(&self, shard: &ShardId, keys: usize, times: &AccessTimes) {
        let Some(peers) = self.nodes.get() else { return };
        let (nodes, _) = peers.to_query();
        // The answers under way are no larger than the table.
        let count_max = self.memory_bounds().access_table() / ACCESS_BYTES / nodes.len().clamp(2, NODES_AT_ONCE_MAX);
        let request: &AccessTimesRequest = &(shard.clone(), (keys * ENTRIES_PER_KEY).min(count_max));
        let ask = |node| async move {
            let answer = peers.call(&PeerMessage::AccessTimes, &node, request).await.ok()?.recv().await?.ok()?;
            let times = times.clone();
            crate::blocking::run(move || times.merge(&answer)).await.ok()
        };
        let all = stream::iter(nodes).map(ask).buffer_unordered(NODES_AT_ONCE_MAX).count();
        let _ = tokio::time::timeout(self.timeout(None) / TIMEOUT_DIVISOR, all).await;
    }

    /// From now on the node answers [`Self::gather_access_times`] of its peers.
    pub(in crate::api) fn serve_access_times(&self, peers: &Peers) {
        let service = Weak::clone(&self.this);
        peers.handlers().access_times.set(move |call| {
            if let Some(service) = service.upgrade() {
                tokio::spawn(service.send_access_times(call));
            }
        });
    }

    async fn send_access_times(self: Arc<Self>, call: Call) -> Option<()> {
        // A node that has used no cache needs no table.
        self.quotas.access_table.get()?;
        let (shard, count): AccessTimesRequest = messagepack::decode(&call.request).ok()?;
        let times = self.access_times(&shard)?;
        let latest = self.blocking(None, move |_| Ok(times.latest(count))).await.ok()?;
        call.answers.send(latest.into()).await.ok()
    }
}

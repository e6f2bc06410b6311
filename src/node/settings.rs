//! Derives the settings of each part of a member from the node's `Config`.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use crate::api::ServiceConfig;
use crate::cluster::gossip;
use crate::config::Config;
use crate::disk::Disk;
use crate::memory::MemoryBounds;
use crate::replication::outbox::OutboxBounds;
use crate::replication::quorum::{QuorumConfig, ScrubConfig};
use crate::store::StoreConfig;

/// The longest time a client may name for one request.
const TIMEOUT_MAX: Duration = Duration::from_secs(60);

pub(super) fn driver_config(config: &Config, waits_for_log: bool) -> QuorumConfig {
    QuorumConfig {
        node: config.node.name.clone(),
        max_skew: config.cluster.max_skew,
        ceiling_lead: config.cluster.ceiling_lead,
        propose_timeout: config.timeouts.propose,
        value_bytes_max: config.store.value_size_max,
        outbox: OutboxBounds { entries_max: config.store.outbox_entries_max, bytes_max: config.store.outbox_size_max },
        tombstone_grace: config.store.tombstone_grace,
        // Beside the log, it has none of the clients' shards.
        scrub: if waits_for_log {
            ScrubConfig { every: Duration::ZERO, ..scrub_config(config) }
        } else {
            scrub_config(config)
        },
        unused_drop_after: config.store.unused_drop_after,
        seed: rand::random(),
        waits_for_log,
    }
}

pub(super) fn scrub_config(config: &Config) -> ScrubConfig {
    ScrubConfig { every: config.store.scrub_every, rate_bytes: config.store.scrub_rate as u64 }
}

pub(super) fn service_config(config: &Config, memory: &MemoryBounds) -> ServiceConfig {
    ServiceConfig {
        key_bytes_max: config.store.key_size_max,
        value_bytes_max: config.store.value_size_max,
        input_bytes_max: memory.input,
        timeout_default: config.timeouts.propose,
        timeout_max: TIMEOUT_MAX,
        max_skew: config.cluster.max_skew,
    }
}

pub(super) fn store_config(config: &Config, disk: &Arc<dyn Disk>, open_shards_max: usize) -> StoreConfig {
    StoreConfig {
        root_dir: config.node.data_dir.clone(),
        idle_evict_after: config.store.idle_evict_after,
        key_bytes_max: config.store.key_size_max,
        value_bytes_max: config.store.value_size_max,
        open_shards_max,
        cache_bytes_max: config.store.cache_size,
        disk: disk.clone(),
    }
}

pub(super) fn gossip_config(config: &Config, advertise: SocketAddr, started_at_ms: u64) -> gossip::Config {
    gossip::Config {
        node: config.node.name.clone(),
        advertise,
        since_ms: started_at_ms,
        cluster_id: config.cluster.id.clone(),
        seeds: config.peer.seeds.clone(),
        lookup_interval: gossip::LOOKUP_INTERVAL,
        voters: config.cluster.voters.clone(),
        interval: gossip::GOSSIP_INTERVAL,
    }
}

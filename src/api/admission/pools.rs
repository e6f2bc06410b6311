//! All pools of a node, sized by its [`MemoryBounds`], and their gauges.
//!
//! A pool is a limit, in bytes or slots, that all connections share (`pool.rs`). Its *allowance* is what each of its users may hold without
//! reserving anything.
//!
//! Two pools count output. A large response counts in `large_responses` from when it is built. Bytes that were written to a connection, and
//! that its client has not read yet, count in the pool that `socket_output_buffers` creates.

use std::sync::Arc;

use metrics::gauge;
use parking_lot::Mutex;

use super::fair::FairSemaphore;
use super::org_in_flight::PipelineLimit;
use super::pool::{ALLOWANCE_BYTES, Pool, PoolSpec, WORK_ALLOWANCE_BYTES};
use super::work_memory::WorkPool;
use crate::memory::MemoryBounds;
use crate::telemetry;

#[derive(Debug)]
pub(in crate::api) struct Pools {
    /// The parent of all memory pools. `None` without a memory limit.
    total: Option<Arc<Pool>>,
    /// The connections beyond those for which memory is set aside.
    pub(in crate::api) connections: Arc<Pool>,
    /// Requests that are being received.
    pub(in crate::api) input: Arc<Pool>,
    /// Large responses that wait for their clients.
    pub(in crate::api) large_responses: Arc<Pool>,
    /// The subscriptions of this node's clients.
    pub(in crate::api) subscriptions: Arc<Pool>,
    /// The subscriptions that other nodes have announced.
    pub(in crate::api) peer_subscriptions: Arc<Pool>,
    /// Published messages that wait for their subscribers.
    pub(in crate::api) mailboxes: Arc<Pool>,
    /// The reads that are tracked for client-side caching, and for eviction.
    pub(in crate::api) tracking: Arc<Pool>,
    /// The working memory of large commands.
    pub(in crate::api) work: Arc<WorkPool>,
    /// Counts the pipelined commands in flight on the whole node.
    pub(in crate::api) pipeline_limit: Arc<PipelineLimit>,
    registry: PoolRegistry,
}

/// The pools, each with the label of its gauge.
#[derive(Debug, Default)]
struct PoolRegistry(Mutex<Vec<(&'static str, Arc<Pool>)>>);

impl PoolRegistry {
    fn add(&self, label: &'static str, pool: Arc<Pool>) -> Arc<Pool> {
        self.0.lock().push((label, Arc::clone(&pool)));
        pool
    }

    fn permits(&self, label: &'static str, count: usize) -> FairSemaphore {
        FairSemaphore::new(self.add(label, Pool::new(PoolSpec::new(label, count), None)))
    }
}

impl Pools {
    pub(in crate::api) fn new(memory: &MemoryBounds) -> Self {
        let (registry, pipeline_limit) = (PoolRegistry::default(), Arc::<PipelineLimit>::default());
        registry.add("pipelined_commands", Arc::clone(&pipeline_limit.commands));
        let total_spec = PoolSpec::new("the requests, replies and subscriptions of all clients", memory.clients);
        let total = memory.limit.map(|_| registry.add("clients_bytes", Pool::new(total_spec, None)));
        let memory_pool = |label, spec| registry.add(label, Pool::new(spec, total.clone()));

        let input = memory_pool(
            "input_bytes",
            PoolSpec { allowance: ALLOWANCE_BYTES, ..PoolSpec::new("the requests on their way in", memory.input) },
        );
        let answers = memory_pool(
            "answers_bytes",
            PoolSpec {
                what: "the large answers that wait for their clients",
                max: memory.response_values,
                org_max: memory.org_response_values,
                allowance: memory.reply_allowance,
            },
        );
        let subscriptions = memory_pool(
            "subscriptions_bytes",
            PoolSpec {
                what: "the subscriptions",
                max: memory.subscriptions,
                org_max: memory.org_subscriptions,
                allowance: ALLOWANCE_BYTES,
            },
        );
        let peer_subscriptions = memory_pool(
            "peer_subscriptions_bytes",
            PoolSpec::new("the subscriptions of other nodes", memory.peer_subscriptions),
        );
        let mailboxes =
            memory_pool("mailboxes_bytes", PoolSpec::new("the messages that wait for subscribers", memory.mailboxes));
        let tracking = memory_pool(
            "tracking_bytes",
            PoolSpec {
                what: "the reads that are tracked",
                max: memory.tracking,
                org_max: memory.tracking / 2,
                allowance: ALLOWANCE_BYTES,
            },
        );
        let work_bytes = memory_pool(
            "work_bytes",
            PoolSpec { allowance: WORK_ALLOWANCE_BYTES, ..PoolSpec::new("the large commands under way", memory.work) },
        );
        // Commands that wait for much memory form one queue, which is a fair semaphore with a single permit.
        let work = WorkPool::new(work_bytes, registry.permits("work_queue", 1), memory);
        Self {
            connections: Pool::new(PoolSpec::new("the connections", usize::MAX), total.clone()),
            total,
            input,
            large_responses: answers,
            subscriptions,
            peer_subscriptions,
            mailboxes,
            tracking,
            work,
            pipeline_limit,
            registry,
        }
    }

    /// Creates the pool for the output that the connections of one listening socket buffer. `max` comes from the configuration.
    pub(in crate::api) fn socket_output_buffers(&self, max: usize) -> Arc<Pool> {
        let spec = PoolSpec {
            allowance: self.large_responses.allowance(),
            ..PoolSpec::new("the replies that wait for all clients", max)
        };
        self.registry.add("replies_bytes", Pool::new(spec, self.total.clone()))
    }

    /// Creates an additional pool, of permits that orgs share fairly.
    pub(in crate::api) fn permits(&self, label: &'static str, count: usize) -> FairSemaphore {
        self.registry.permits(label, count)
    }

    /// Updates the gauges. They are sampled, so they cost requests nothing.
    pub(in crate::api) fn update_gauges(&self) {
        for (label, pool) in self.registry.0.lock().iter().filter(|(_, pool)| pool.max() < usize::MAX) {
            gauge!(telemetry::POOL_USED, "pool" => *label).set(pool.taken() as f64);
            gauge!(telemetry::POOL_SIZE, "pool" => *label).set(pool.max() as f64);
        }
    }
}

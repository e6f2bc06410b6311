//! All pools of a node, sized by its [`MemoryBounds`], and their gauges.
//!
//! A pool is a limit, in bytes or slots, that all connections share. The table in `Pools::new` says what each memory pool holds.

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
    clients: Option<Arc<Pool>>,
    pub(in crate::api) input: Arc<Pool>,
    pub(in crate::api) answers: Arc<Pool>,
    pub(in crate::api) subscriptions: Arc<Pool>,
    pub(in crate::api) peer_subscriptions: Arc<Pool>,
    pub(in crate::api) mailboxes: Arc<Pool>,
    pub(in crate::api) tracking: Arc<Pool>,
    pub(in crate::api) work: Arc<WorkPool>,
    /// Counts the pipelined commands in flight on the whole node.
    pub(in crate::api) pipeline_limit: Arc<PipelineLimit>,
    named: NamedPools,
}

/// The pools, each with the label of its gauge.
#[derive(Debug, Default)]
struct NamedPools(Mutex<Vec<(&'static str, Arc<Pool>)>>);

impl NamedPools {
    fn add(&self, name: &'static str, pool: Arc<Pool>) -> Arc<Pool> {
        self.0.lock().push((name, Arc::clone(&pool)));
        pool
    }

    fn permits(&self, name: &'static str, count: usize) -> FairSemaphore {
        FairSemaphore::new(self.add(name, Pool::new(PoolSpec::new(name, count), None)))
    }
}

impl Pools {
    pub(in crate::api) fn new(memory: &MemoryBounds) -> Self {
        let (named, pipeline_limit) = (NamedPools::default(), Arc::<PipelineLimit>::default());
        named.add("pipelined_commands", Arc::clone(&pipeline_limit.commands));
        let all = PoolSpec::new("the requests, replies and subscriptions of all clients", memory.clients);
        let clients = memory.limit.map(|_| named.add("clients_bytes", Pool::new(all, None)));
        let MemoryBounds { input, answers, org_answers, subscriptions, org_subscriptions, .. } = *memory;
        let MemoryBounds { peer_subscriptions, mailboxes, tracking, work, .. } = *memory;
        // Gauge label, name in errors, limit, limit per org, and the allowance: what each user of the pool may hold without reserving.
        #[rustfmt::skip]
        let table = [
            ("input_bytes", "the requests on their way in", input, input, ALLOWANCE_BYTES),
            ("answers_bytes", "the large answers that wait for their clients", answers, org_answers, memory.reply_allowance),
            ("subscriptions_bytes", "the subscriptions", subscriptions, org_subscriptions, ALLOWANCE_BYTES),
            ("peer_subscriptions_bytes", "the subscriptions of other nodes", peer_subscriptions, peer_subscriptions, 0),
            ("mailboxes_bytes", "the messages that wait for subscribers", mailboxes, mailboxes, 0),
            ("tracking_bytes", "the reads that are tracked", tracking, tracking / 2, ALLOWANCE_BYTES),
            ("work_bytes", "the large commands under way", work, work, WORK_ALLOWANCE_BYTES),
        ];
        let [input, answers, subscriptions, peer_subscriptions, mailboxes, tracking, work] =
            table.map(|(name, what, max, org_max, allowance)| {
                named.add(name, Pool::new(PoolSpec { what, max, org_max, allowance }, clients.clone()))
            });
        // Commands that wait for much memory form one queue, which is a fair semaphore with a single permit.
        let work = WorkPool::new(work, named.permits("work_queue", 1), memory);
        Self {
            clients,
            input,
            answers,
            subscriptions,
            peer_subscriptions,
            mailboxes,
            tracking,
            work,
            pipeline_limit,
            named,
        }
    }

    /// Creates the pool for a socket's buffered replies, whose limit is configurable.
    pub(in crate::api) fn replies(&self, max: usize) -> Arc<Pool> {
        let spec = PoolSpec {
            allowance: self.answers.allowance(),
            ..PoolSpec::new("the replies that wait for all clients", max)
        };
        self.named.add("replies_bytes", Pool::new(spec, self.clients.clone()))
    }

    /// Creates an additional pool, of permits that orgs share fairly.
    pub(in crate::api) fn permits(&self, name: &'static str, count: usize) -> FairSemaphore {
        self.named.permits(name, count)
    }

    /// Updates the gauges. They are sampled, so they cost requests nothing.
    pub(in crate::api) fn update_gauges(&self) {
        for (name, pool) in self.named.0.lock().iter().filter(|(_, pool)| pool.max() < usize::MAX) {
            gauge!(telemetry::POOL_USED, "pool" => *name).set(pool.taken() as f64);
            gauge!(telemetry::POOL_SIZE, "pool" => *name).set(pool.max() as f64);
        }
    }
}

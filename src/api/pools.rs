//! The pools of a node's memory, sized by its [`MemoryBounds`].

use std::sync::Arc;

use super::fair::Places;
use super::room::{ALLOWANCE_BYTES, ANSWER_ALLOWANCE_BYTES, Pool, PoolSpec};
use super::work_memory::WorkPool;
use crate::memory::MemoryBounds;

#[derive(Debug)]
pub(super) struct Pools {
    /// All pools of bytes are part of it. None without a limit of memory.
    clients: Option<Arc<Pool>>,
    pub(super) input: Arc<Pool>,
    pub(super) answers: Arc<Pool>,
    pub(super) subscriptions: Arc<Pool>,
    pub(super) mailboxes: Arc<Pool>,
    pub(super) tracking: Arc<Pool>,
    pub(super) peer_subscriptions: Arc<Pool>,
    pub(super) work: Arc<WorkPool>,
}

impl Pools {
    pub(super) fn new(memory: &MemoryBounds) -> Self {
        let all = PoolSpec::new("the requests, replies and subscriptions of all clients", memory.clients);
        let clients = memory.limit.map(|_| Pool::new(all, None));
        let pool =
            |what, max, org_max, allowance| Pool::new(PoolSpec { what, max, org_max, allowance }, clients.clone());
        let MemoryBounds { input, answers, org_answers, subscriptions, org_subscriptions, mailboxes, tracking, .. } =
            *memory;
        Self {
            input: pool("the requests on their way in", input, input, ALLOWANCE_BYTES),
            answers: pool(
                "the large answers that wait for their clients",
                answers,
                org_answers,
                ANSWER_ALLOWANCE_BYTES,
            ),
            subscriptions: pool("the subscriptions", subscriptions, org_subscriptions, ALLOWANCE_BYTES),
            mailboxes: pool("the messages that wait for subscribers", mailboxes, mailboxes, 0),
            tracking: pool("the reads that are tracked", tracking, tracking / 2, ALLOWANCE_BYTES),
            peer_subscriptions: pool(
                "the subscriptions of other nodes",
                memory.peer_subscriptions,
                memory.peer_subscriptions,
                0,
            ),
            work: WorkPool::new(
                pool("the large commands under way", memory.work, memory.work, ANSWER_ALLOWANCE_BYTES),
                Places::new(1),
                memory,
            ),
            clients,
        }
    }

    /// The pool for the replies that wait on a socket, whose bound is a setting.
    pub(super) fn replies(&self, max: usize) -> Arc<Pool> {
        Pool::new(PoolSpec::new("the replies that wait for all clients", max), self.clients.clone())
    }
}

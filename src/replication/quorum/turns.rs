//! Keeps the [`TurnQueue`] of each shard that has one, and lets fetches wait on it.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::Mutex;
use tokio::sync::watch;

use crate::replication::catch_up::{Priority, Ticket, TurnQueue, Work};
use crate::types::{KeyMap, ShardId};

/// The queues of all shards. An empty one is removed.
#[derive(Debug, Default)]
pub(super) struct Turns {
    queues: Mutex<KeyMap<ShardId, watch::Sender<TurnQueue>>>,
    tickets: AtomicU64,
}

impl Turns {
    /// Waits for the shard's turn for this work. Also returns whether another fetch had it.
    pub(super) async fn take(self: &Arc<Self>, shard: &ShardId, work: Work, priority: Priority) -> (Turn, bool) {
        let ticket = Ticket { number: self.tickets.fetch_add(1, Ordering::Relaxed), work };
        let (queue, has_to_wait) = {
            let mut queues = self.queues.lock();
            let queue = queues.entry(shard.clone()).or_default();
            queue.send_modify(|queue| queue.join(ticket, priority));
            (queue.clone(), !queue.borrow().has_turn(ticket))
        };
        let turn = Turn { turns: self.clone(), shard: shard.clone(), ticket, queue };
        turn.wait_for(|queue| queue.has_turn(ticket)).await;
        (turn, has_to_wait)
    }
}

/// A shard's turn. Dropping it passes the turn on.
#[derive(Debug)]
pub(super) struct Turn {
    turns: Arc<Turns>,
    shard: ShardId,
    ticket: Ticket,
    queue: watch::Sender<TurnQueue>,
}

impl Turn {
    async fn wait_for(&self, condition: impl FnMut(&TurnQueue) -> bool) {
        // The channel is open for as long as `self` has its sender.
        let _ = self.queue.subscribe().wait_for(condition).await;
    }

    /// Ends once a more urgent fetch is to have the turn.
    pub(super) async fn preempted(&self) {
        self.wait_for(|queue| queue.is_preempted(self.ticket.work)).await;
    }

    /// Runs beside a wait for the peer. Ends once another fetch has waited behind that for too long.
    pub(super) async fn stalled(&self) {
        let work = self.ticket.work;
        loop {
            self.wait_for(|queue| queue.patience(work).is_some()).await;
            let patience = self.queue.borrow().patience(work);
            tokio::time::sleep(patience.unwrap_or_default()).await;
            if patience.is_some() && self.queue.borrow().patience(work).is_some() {
                tracing::info!(shard = %self.shard, "a fetch gives way to another, because its peer has stalled");
                return self.queue.send_modify(TurnQueue::on_stalled);
            }
        }
    }
}

impl Drop for Turn {
    fn drop(&mut self) {
        let mut queues = self.turns.queues.lock();
        self.queue.send_modify(|queue| queue.leave(self.ticket));
        if self.queue.borrow().is_empty() {
            queues.remove(&self.shard);
        }
    }
}

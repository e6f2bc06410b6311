//! FIFO queues for this node's requests that wait for a lock (`locks.rs`). Each lock has its own queue while it is in use.

use std::sync::Arc;

use tokio::sync::Mutex;

use super::command::Address;
use crate::types::KeyMap;

/// The queues by key, each with the number of requests in it.
#[derive(Debug, Default)]
pub(in crate::api) struct KeyLocks(parking_lot::Mutex<KeyMap<Address, (KeyMutex, usize)>>);

type KeyMutex = Arc<Mutex<()>>;

/// A request's membership in the queue for one key. Dropping it leaves the queue.
pub(in crate::api) struct KeyLockWaiter<'a> {
    queues: &'a KeyLocks,
    at: Address,
    /// Locking this waits for the request's turn: tokio's mutex is FIFO.
    pub(in crate::api) queue: KeyMutex,
}

impl KeyLocks {
    pub(in crate::api) fn join(&self, at: &Address) -> KeyLockWaiter<'_> {
        let mut queues = self.0.lock();
        let (queue, waiters) = queues.entry(at.clone()).or_default();
        *waiters += 1;
        KeyLockWaiter { queues: self, at: at.clone(), queue: Arc::clone(queue) }
    }
}

impl Drop for KeyLockWaiter<'_> {
    fn drop(&mut self) {
        let mut queues = self.queues.0.lock();
        match queues.get_mut(&self.at) {
            Some((_, waiters @ 2..)) => *waiters -= 1,
            _ => drop(queues.remove(&self.at)),
        }
    }
}

//! Queues of requests on this node: for a lock, and to change a value that others change. Each key has a queue of its own, for as
//! long as it is in use.

use std::sync::Arc;

use tokio::sync::{Mutex, OwnedMutexGuard};

use super::command::Address;
use crate::types::KeyMap;

/// The queues, and how many places each has.
#[derive(Debug, Default)]
pub(super) struct Queues(parking_lot::Mutex<KeyMap<Address, (KeyMutex, usize)>>);

type KeyMutex = Arc<Mutex<()>>;

/// A place in the queue for one key. Dropping it leaves the queue.
pub(super) struct QueuePlace<'a> {
    queues: &'a Queues,
    at: Address,
    pub(super) queue: KeyMutex,
}

/// The first place in a queue.
pub(super) struct Turn<'a> {
    _first: OwnedMutexGuard<()>,
    _place: QueuePlace<'a>,
}

impl Queues {
    pub(super) fn join(&self, at: &Address) -> QueuePlace<'_> {
        let mut queues = self.0.lock();
        let (queue, places) = queues.entry(at.clone()).or_default();
        *places += 1;
        QueuePlace { queues: self, at: at.clone(), queue: Arc::clone(queue) }
    }

    pub(super) async fn of(&self, at: &Address) -> Turn<'_> {
        let place = self.join(at);
        Turn { _first: Arc::clone(&place.queue).lock_owned().await, _place: place }
    }

    /// The turn, unless another request has it or waits for it.
    pub(super) fn if_free(&self, at: &Address) -> Option<Turn<'_>> {
        let place = self.join(at);
        Some(Turn { _first: Arc::clone(&place.queue).try_lock_owned().ok()?, _place: place })
    }

    /// The turns of several keys of a shard, each given once. They are taken in key order, so that nobody waits in a circle.
    pub(super) async fn of_all(&self, mut all: Vec<Address>) -> Vec<Turn<'_>> {
        all.sort_by(|one, other| one.key.cmp(&other.key));
        let mut turns = Vec::with_capacity(all.len());
        for at in &all {
            turns.push(self.of(at).await);
        }
        turns
    }
}

impl Drop for QueuePlace<'_> {
    fn drop(&mut self) {
        let mut queues = self.queues.0.lock();
        match queues.get_mut(&self.at) {
            Some((_, places @ 2..)) => *places -= 1,
            _ => drop(queues.remove(&self.at)),
        }
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;
    use crate::types::{Key, ShardId};

    /// Keys of all orgs shared 1,024 turns: an endless script of 128 keys held up every eighth key of every org.
    #[test]
    fn a_key_waits_for_no_other() {
        let at =
            |n: usize| Address { shard: ShardId::parse("a", "b").unwrap(), key: Key::parse(&n.to_string()).unwrap() };
        let queues = Queues::default();
        let turns: Vec<_> = (0..2_000).map(|n| queues.of(&at(n)).now_or_never().unwrap()).collect();
        assert!(queues.of(&at(7)).now_or_never().is_none());
        drop(turns);
        assert!(queues.0.lock().is_empty());
    }
}

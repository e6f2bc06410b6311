//! The queues of all keys. A key is in the table exactly while it has a runner, or a lone edit in the runner's place.
//!
//! Connections bound its size: each has a limited number of commands under way, and one of them blocked at most.

use std::collections::hash_map::Entry;
use std::collections::{BTreeMap, HashMap};
use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};

use parking_lot::Mutex;
use tokio::sync::Notify;

use super::entries::{PendingAnswer, QueuedEdit, Unblocker, Waiter};
use super::streak::Streaks;
use crate::api::access::Want;
use crate::api::command::Address;
use crate::api::error::ApiError;
use crate::api::guest::Guest;
use crate::api::resp::context::Context;
use crate::api::resp::operation::BlockingPop;
use crate::store::feed::KeyAlarm;
use crate::types::{KeyMap, ShardId};

#[derive(Default)]
pub(in crate::api::resp) struct KeyQueues {
    by_key: Mutex<KeyMap<Address, KeyLine>>,
    /// Of the pops under way, by the number of their connection.
    unblockers: Mutex<HashMap<i64, Arc<Unblocker>>>,
    /// How many of them wait.
    blocked: AtomicUsize,
    tickets: AtomicU64,
    pub(super) streaks: Mutex<Streaks>,
}

#[derive(Default)]
struct KeyLine {
    edits: Vec<QueuedEdit>,
    /// By ticket.
    waiters: BTreeMap<u64, Arc<Waiter>>,
    /// Wakes the runner.
    bell: Arc<Notify>,
    /// Rings the bell when the key changes, while there are waiters.
    alarm: Option<KeyAlarm>,
}

impl KeyLine {
    fn is_empty(&self) -> bool {
        self.edits.is_empty() && self.waiters.is_empty()
    }
}

impl fmt::Debug for KeyQueues {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("KeyQueues").field("keys", &self.by_key.lock().len()).finish_non_exhaustive()
    }
}

/// For connections. Where a key has no runner, they `start` one with its bell.
impl KeyQueues {
    pub(super) fn push(&self, at: &Address, edit: QueuedEdit, start: impl FnOnce(Arc<Notify>)) {
        let mut by_key = self.by_key.lock();
        if let Some(line) = by_key.get_mut(at) {
            line.edits.push(edit);
            return line.bell.notify_one();
        }
        let line = by_key.entry(at.clone()).or_default();
        line.edits.push(edit);
        let bell = Arc::clone(&line.bell);
        drop(by_key);
        start(bell);
    }

    pub(super) fn begin_pop(&self, client: i64, shard: ShardId) -> BegunPop<'_> {
        let unblocker = Arc::new(Unblocker::new(shard));
        self.unblockers.lock().insert(client, Arc::clone(&unblocker));
        BegunPop { queues: self, client, ticket: self.tickets.fetch_add(1, Ordering::Relaxed), unblocker }
    }

    /// Has a pop wait in the queues of its `sources`.
    pub(super) fn block(
        &self,
        context: &Context,
        pop: &Arc<BlockingPop>,
        sources: Vec<Address>,
        ticket: u64,
        start: impl Fn(&Address, Arc<Notify>),
    ) -> Result<(WaitingPlace<'_>, PendingAnswer), ApiError> {
        let mut by_key = self.by_key.lock();
        let is_new: Vec<_> = sources.iter().map(|at| !by_key.contains_key(at)).collect();
        let bells: Vec<_> = sources.iter().map(|at| Arc::clone(&by_key.entry(at.clone()).or_default().bell)).collect();
        let (waiter, answer) = Waiter::new(context.clone(), Arc::clone(pop), bells.clone());
        // No runner may see a waiter that is about to be refused.
        let watched = sources.iter().try_for_each(|at| {
            let line = by_key.entry(at.clone()).or_default();
            if line.alarm.is_none() {
                line.alarm = Some(context.guest.alarm(at, &line.bell)?);
            }
            Ok::<_, ApiError>(())
        });
        for at in sources.iter().filter(|_| watched.is_ok()) {
            by_key.entry(at.clone()).or_default().waiters.insert(ticket, Arc::clone(&waiter));
        }
        drop(by_key);
        for ((at, bell), is_new) in sources.iter().zip(bells).zip(is_new) {
            if is_new { start(at, bell) } else { bell.notify_one() }
        }
        self.blocked.fetch_add(1, Ordering::Relaxed);
        let place = WaitingPlace { queues: self, sources, ticket, waiter };
        watched.map(|()| (place, answer))
    }

    pub(in crate::api::resp) fn blocked_clients(&self) -> usize {
        self.blocked.load(Ordering::Relaxed)
    }

    /// Whether that connection has a blocking pop under way.
    pub(in crate::api::resp) fn is_blocked(&self, client: i64) -> bool {
        self.unblockers.lock().contains_key(&client)
    }

    /// `CLIENT UNBLOCK`. False where that connection has no pop under way in a shard that `guest` may write.
    pub(in crate::api::resp) fn unblock(&self, client: i64, is_error: bool, guest: &Guest) -> bool {
        let found = self.unblockers.lock().get(&client).cloned();
        let found = found.filter(|unblocker| guest.may(Want::Write(&unblocker.shard)));
        found.inspect(|unblocker| unblocker.unblock(is_error)).is_some()
    }
}

/// For runners and lone edits.
impl KeyQueues {
    /// Gives a key an empty queue without a runner. False where it has one already.
    pub(super) fn open(&self, at: &Address) -> bool {
        let mut by_key = self.by_key.lock();
        let Entry::Vacant(place) = by_key.entry(at.clone()) else { return false };
        place.insert(KeyLine::default());
        true
    }

    pub(super) fn is_empty(&self, at: &Address) -> bool {
        self.by_key.lock().get(at).is_none_or(KeyLine::is_empty)
    }

    pub(super) fn push_first(&self, at: &Address, edit: QueuedEdit) {
        if let Some(line) = self.by_key.lock().get_mut(at) {
            line.edits.insert(0, edit);
        }
    }

    /// The edits that have come, and all waiters.
    pub(super) fn take(&self, at: &Address) -> (Vec<QueuedEdit>, Vec<Arc<Waiter>>) {
        let mut by_key = self.by_key.lock();
        let Some(line) = by_key.get_mut(at) else { return Default::default() };
        (std::mem::take(&mut line.edits), line.waiters.values().cloned().collect())
    }

    /// Removes the key's queue if it is empty, and not `is_kept`. Returns the bell of one that stays.
    pub(super) fn close_unless(&self, at: &Address, is_kept: bool) -> Option<Arc<Notify>> {
        let mut by_key = self.by_key.lock();
        let (at, line) = by_key.remove_entry(at).filter(|(_, line)| is_kept || !line.is_empty())?;
        Some(Arc::clone(&by_key.entry(at).or_insert(line).bell))
    }
}

/// A blocking pop, from before it tries its keys.
pub(super) struct BegunPop<'a> {
    queues: &'a KeyQueues,
    client: i64,
    /// Waiters are served in the order of their tickets.
    pub(super) ticket: u64,
    pub(super) unblocker: Arc<Unblocker>,
}

impl Drop for BegunPop<'_> {
    fn drop(&mut self) {
        self.queues.unblockers.lock().remove(&self.client);
    }
}

/// A waiter's places in the queues. Dropping it leaves them.
pub(super) struct WaitingPlace<'a> {
    queues: &'a KeyQueues,
    sources: Vec<Address>,
    ticket: u64,
    pub(super) waiter: Arc<Waiter>,
}

impl Drop for WaitingPlace<'_> {
    fn drop(&mut self) {
        self.queues.blocked.fetch_sub(1, Ordering::Relaxed);
        let mut by_key = self.queues.by_key.lock();
        for at in &self.sources {
            let Some(line) = by_key.get_mut(at) else { continue };
            line.waiters.remove(&self.ticket);
            if line.waiters.is_empty() {
                line.alarm = None;
            }
            // The next waiter may have its turn, or the runner nothing left to do.
            line.bell.notify_one();
        }
    }
}

//! Holds back the requests that find the write intent of a recent bundle, until that is settled (rule 26 of docs/protocol.md).
//!
//! A client may know of its write by then, and read the key at once. If that read were refused, it would back off, and then outbid the
//! round that is about to settle the bundle. On a busy key, there is always such a round (rule 29). To its proposer a held request is a
//! slow message.

use std::collections::BTreeMap;
use std::time::Duration;

use super::{Core, Task};
use crate::clock::Now;
use crate::replication::register::Address;
use crate::store::Stored;
use crate::timers::SETTLED_SOON;
use crate::types::{Ballot, ShardId};

/// The most bytes of requests that wait. Further ones are answered at once.
const WAITING_BYTES_MAX: usize = 1 << 20;

/// A bundle that is worth waiting for.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct SettlingBundle {
    shard: ShardId,
    id: Ballot,
    /// By the monotonic clock.
    awaited_until: Duration,
}

#[derive(Default)]
pub(super) struct IntentWaiters {
    /// Each request, with its size.
    by_bundle: BTreeMap<SettlingBundle, Vec<(Task, usize)>>,
    bytes: usize,
    /// The request at hand has waited already.
    pub(super) is_releasing: bool,
}

impl IntentWaiters {
    pub(super) fn is_empty(&self) -> bool {
        self.by_bundle.is_empty()
    }

    pub(super) fn add(&mut self, bundle: SettlingBundle, task: Task, bytes: usize) {
        self.bytes += bytes;
        self.by_bundle.entry(bundle).or_default().push((task, bytes));
    }
}

impl Core {
    /// The bundle for which a request of so many `bytes` about this key has to wait, if any.
    pub(super) fn bundle_to_await(
        &self,
        now: Now,
        address: &Address,
        stored: &Stored,
        bytes: usize,
    ) -> Option<SettlingBundle> {
        let (bundle, since) = self.rounds.acceptor().blocking_bundle(address, stored)?;
        let awaited_until = since + SETTLED_SOON;
        (now.monotonic < awaited_until && self.intent_waiters.bytes + bytes <= WAITING_BYTES_MAX)
            .then(|| SettlingBundle { shard: address.shard.clone(), id: bundle.id, awaited_until })
    }

    /// Runs the requests whose bundle is settled or overdue.
    pub(super) fn release_intent_waiters(&mut self, now: Now) {
        let Self { intent_waiters, rounds, .. } = self;
        let is_over = |bundle: &SettlingBundle| {
            bundle.awaited_until <= now.monotonic || rounds.unsettled_bundle(&bundle.shard, bundle.id).is_none()
        };
        let released: Vec<_> = intent_waiters.by_bundle.extract_if(.., |bundle, _| is_over(bundle)).collect();
        intent_waiters.is_releasing = true;
        for (task, bytes) in released.into_iter().flat_map(|(_, requests)| requests) {
            self.intent_waiters.bytes -= bytes;
            self.run_task(now, task);
        }
        self.intent_waiters.is_releasing = false;
    }
}

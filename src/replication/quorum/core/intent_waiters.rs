//! Holds back the requests that find the write intent of a recent bundle, until that is settled (rule 26 of docs/protocol.md).
//!
//! A client may know of its write by then, and read the key at once. If that read were refused, it would back off, and then outbid the
//! round that is about to settle the bundle. On a busy key, there is always such a round (rule 29). To its proposer a held request is a
//! slow message.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use super::{Core, Task};
use crate::clock::Now;
use crate::replication::peer_protocol::PeerMessage;
use crate::replication::register::Address;
use crate::store::Stored;
use crate::timers::SETTLED_SOON;
use crate::types::{Ballot, ShardId};

/// The most bytes of requests that wait. Further ones are answered at once.
const WAITING_BYTES_MAX: usize = 1 << 20;
/// A bundle of this cost can take its time although its proposer is well.
const QUICK_COST_MAX: usize = 128 << 10;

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
        for (SettlingBundle { shard, id, .. }, requests) in released {
            if self.rounds.unsettled_bundle(&shard, id).is_some_and(|bundle| bundle.processing_cost() < QUICK_COST_MAX)
            {
                self.report_overdue(now, id, requests.iter().filter_map(|(task, _)| task.sender()).collect());
            }
            for (task, bytes) in requests {
                self.intent_waiters.bytes -= bytes;
                self.run_task(now, task);
            }
        }
    }

    /// The bundle's proposer is usually the home. If that has died, the nodes that have waited here must not wait for it a second time.
    fn report_overdue(&self, now: Now, id: Ballot, waiting: BTreeSet<usize>) {
        for to in waiting {
            if self.members.me() == Some(to) {
                self.members.suspect_proposer(id);
            } else if self.members.is_peer_connected(to) {
                self.members.send_at_once(now, to, PeerMessage::Overdue(id));
            }
        }
    }
}

//! Passes the waiting writes on to the leader, one batch at a time. A write that is sent twice changes nothing the second time.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::{OptionFuture, join_all};

use super::LogOutbox;
use super::queue::{KeyInShard, OutboxEntry, WaitingWrite};
use crate::api::execution::engine::Engine;
use crate::api::execution::engine::messages::{LeaderCommand, LocalVerdict, PassedWrite};
use crate::blocking;
use crate::store::{Error, Rejection};
use crate::timers::OUTBOX_RETRY;
use crate::types::{Key, ShardId};

impl Engine {
    /// Never ends.
    pub(super) async fn pass_on(&self) {
        let (outbox, clock, mut changes) = (&self.outbox, self.outbox.store.clock(), self.outbox.queue.subscribe());
        loop {
            let (now, next_due) = (clock.monotonic(), changes.borrow_and_update().next_due());
            if next_due.is_none_or(|due| due > now) {
                let due = OptionFuture::from(next_due.map(|due| tokio::time::sleep(due.saturating_sub(now))));
                tokio::select! {
                    biased;
                    _ = changes.changed() => {}
                    Some(()) = due => {}
                }
                continue;
            }
            let batch = outbox.queue.borrow().batch(now);
            let answers = join_all(batch.into_iter().map(|(shard, entries)| self.send_writes(shard, entries))).await;
            let (now, mut ended) = (clock.monotonic(), Vec::new());
            outbox.queue.send_modify(|queue| {
                for (address, sent, verdict) in answers.into_iter().flatten() {
                    match verdict {
                        LocalVerdict::Wait(wait) => queue.postpone(&address, &sent, now + wait),
                        verdict => ended.push((address, sent, verdict == LocalVerdict::Taken)),
                    }
                }
            });
            let outbox = Arc::clone(outbox);
            let _ = blocking::run(move || outbox.remove(ended)).await;
        }
    }

    async fn send_writes(
        &self,
        shard: ShardId,
        entries: Vec<(Key, OutboxEntry)>,
    ) -> Vec<(KeyInShard, OutboxEntry, LocalVerdict)> {
        // This is read first. The store stops showing a write when it gets a later one.
        let group = self.group(&shard);
        let applied = group.replica().map(|replica| replica.applied_version());
        let stored = self.outbox.store.shard(&shard);
        let passed = |(key, entry): &(Key, OutboxEntry)| {
            let WaitingWrite { version, op } = entry.write.clone();
            let is_latest = stored.local_write_version(key) == Some(version) && version > stored.flush_version();
            let (latest_up_to, is_awaited) = (applied.filter(|_| is_latest), entry.is_awaited);
            PassedWrite { key: key.clone(), op, version, latest_up_to, is_awaited }
        };
        let command = LeaderCommand::LocalWrites(shard.clone(), entries.iter().map(passed).collect());
        let (verdicts, wait): (Vec<_>, _) = match self.run(command).await {
            Ok(verdicts) => (verdicts, OUTBOX_RETRY),
            // The command has waited for a leader, and so does the next.
            Err(Error::Timeout | Error::Rejected(Rejection::NoQuorum(_))) if !group.has_leader() => {
                (Vec::new(), Duration::ZERO)
            }
            Err(error) => {
                tracing::debug!(%shard, %error, "local writes are passed on later");
                (Vec::new(), OUTBOX_RETRY)
            }
        };
        let verdicts = verdicts.into_iter().chain(std::iter::repeat(LocalVerdict::Wait(wait)));
        entries.into_iter().zip(verdicts).map(|((key, sent), verdict)| ((shard.clone(), key), sent, verdict)).collect()
    }
}

impl LogOutbox {
    /// Removes the writes that were sent, each with whether the leader has taken it. Blocking.
    fn remove(&self, mut ended: Vec<(KeyInShard, OutboxEntry, bool)>) {
        let mut file = self.file.lock();
        ended.retain(|(address, sent, _)| self.queue.borrow().has(address, sent.write.version));
        if ended.is_empty() {
            return;
        }
        let is_all = ended.len() == self.queue.borrow().len();
        if let Err(error) = if is_all { file.clear() } else { file.remove(ended.iter().map(|(address, ..)| address)) } {
            tracing::warn!(%error, "local writes that were passed on stay in their file until the outbox is empty");
        }
        for ((shard, key), OutboxEntry { write: WaitingWrite { version, .. }, .. }, is_taken) in &ended {
            // No later write has come to this node that would correct its watchers.
            let is_dropped = !is_taken && self.store.shard(shard).local_write_version(key) == Some(*version);
            self.store.remove_local_write(shard, key, *version);
            if is_dropped {
                self.feed.invalidate_key(shard, key);
            }
        }
        self.queue.send_modify(|queue| ended.iter().for_each(|(address, _, is_taken)| queue.end(address, *is_taken)));
    }
}

//! Accepts local writes. Those that arrive during one sync share the next.

use std::sync::Arc;

use tokio::sync::{mpsc, oneshot};

use super::file::OutboxFileError;
use super::queue::{KeyInShard, StagedWrites, WaitingWrite};
use super::{LogOutbox, stored};
use crate::blocking;
use crate::replication::{Decision, Proposal};
use crate::store::update::{Op, Outcome, Row, Verdict};
use crate::store::{Rejection, StoredRow};
use crate::types::Ballot;

/// How many writes share a sync.
const SYNCED_TOGETHER_MAX: usize = 4_096;

pub(super) struct IncomingWrite {
    address: KeyInShard,
    op: Op,
    /// Its version has to be above this one.
    after: Ballot,
    reply: oneshot::Sender<Decision>,
}

impl LogOutbox {
    /// The write gets a version above `after`, even if this node's clock is behind that.
    pub(in crate::api::execution::engine) async fn accept(&self, proposal: Proposal, after: Ballot) -> Decision {
        let Proposal { shard, key, update, .. } = proposal;
        let Some(op) = update.blind() else {
            return Decision::Reject(Rejection::Refused("a condition on what is there needs a quorum".to_owned()));
        };
        let (reply, decision) = oneshot::channel();
        if self.incoming.try_send(IncomingWrite { address: (shard, key), op, after, reply }).is_err() {
            let why = "too many local writes wait for this node's disk, or it is stopping; try again";
            return Decision::Reject(Rejection::Busy(why.to_owned()));
        }
        decision.await.unwrap_or(Decision::Timeout)
    }

    /// Never ends.
    pub(super) async fn store_incoming(self: &Arc<Self>, mut incoming: mpsc::Receiver<IncomingWrite>) {
        let mut writes = Vec::new();
        while incoming.recv_many(&mut writes, SYNCED_TOGETHER_MAX).await > 0 {
            let (outbox, writes) = (Arc::clone(self), std::mem::take(&mut writes));
            let decisions = blocking::run(move || outbox.store_all(writes)).await.unwrap_or_default();
            decisions.into_iter().for_each(|(reply, decision)| drop(reply.send(decision)));
        }
    }

    /// Blocking.
    fn store_all(&self, writes: Vec<IncomingWrite>) -> Vec<(oneshot::Sender<Decision>, Decision)> {
        let (mut file, mut staged) = (self.file.lock(), StagedWrites::default());
        let decide = |IncomingWrite { address, op, after, reply }| {
            (reply, self.stage(&mut staged, address, op, after).map_or_else(Decision::Reject, Decision::Accept))
        };
        let mut decisions: Vec<_> = writes.into_iter().map(decide).collect();
        if staged.writes.is_empty() {
            return decisions;
        }
        let refused = |error: OutboxFileError| Rejection::Refused(format!("the outbox cannot be opened: {error}"));
        let written = match file.connection() {
            Ok(_) => file.put(&staged.writes).map_err(|error| failure(error, |_| Decision::Timeout)),
            Err(error) => Err(failure(error, |error| Decision::Reject(refused(error)))),
        };
        if let Err(failure) = written {
            let accepted = decisions.iter_mut().filter(|(_, decision)| matches!(decision, Decision::Accept(_)));
            accepted.for_each(|(_, decision)| *decision = failure.clone());
            return decisions;
        }
        for ((shard, key), write) in &staged.writes {
            self.store.add_local_write(shard, key, &write.op, write.version);
            self.feed.push_unlogged(shard, key, &write.op, write.version);
        }
        self.queue.send_modify(|queue| queue.add_staged(staged, self.store.clock().monotonic()));
        decisions
    }

    /// Gives the write a version above all that this node knows of its key.
    fn stage(
        &self,
        staged: &mut StagedWrites,
        address: KeyInShard,
        op: Op,
        after: Ballot,
    ) -> Result<Outcome, Rejection> {
        let stored = stored(&self.store, &address).map_err(|error| Rejection::Refused(error.without_path()))?;
        let (queue, time) = (self.queue.borrow(), self.store.time());
        let as_row = |WaitingWrite { version, op }| StoredRow { op, upd: version, ballot: version };
        let (earlier, after) = (queue.last(staged, &address).cloned().map(as_row), after.max(stored.ballot()));
        let last = earlier.into_iter().chain(stored.row).max_by_key(|row| row.upd);
        let after = last.as_ref().map_or(after, |last| last.upd.max(after));
        let version = Ballot::at(time, self.slot).max(after.next_of(self.slot));
        let written = op.value().map(|value| Row { value: value.clone(), upd: version });
        queue.stage(staged, address, WaitingWrite { version, op })?;
        let before = last.and_then(StoredRow::into_row).and_then(|row| row.at(time));
        Ok(Outcome { verdict: Verdict::Written, before, after: written })
    }
}

fn failure(error: OutboxFileError, otherwise: impl FnOnce(OutboxFileError) -> Decision) -> Decision {
    if error.is_disk_full() {
        return Decision::Reject(Rejection::DiskFull("no room for this local write; nothing was written".to_owned()));
    }
    tracing::warn!(%error, "local writes cannot be stored");
    otherwise(error)
}

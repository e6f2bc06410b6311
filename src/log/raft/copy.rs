//! A voter's shards, as its own clients read them.
//!
//! A reply waits until they show its entry, and this disk has it. A voter that lags notes in its journal how far it has to get instead, and
//! is not read until then. After a crash, it does not know whether its last entries are committed, and hides their keys until it does.

use std::io;
use std::time::Duration;

use async_trait::async_trait;
use openraft::EntryPayload;
use outrigger_types::Ballot;

use super::machine::Machine;
use super::types::{Entry, LogId};
use crate::entry::Effects;
use crate::stream::decode;
use crate::subscription::{Committed, Copies};

/// How long replies wait for a voter that has kept up so far.
const LAG_MAX: Duration = Duration::from_millis(100);
/// The journal hears of a commit with its next batch, or else after this long.
const SAVE_COMMIT_AFTER: Duration = Duration::from_millis(200);

/// A voter's copy of all shards.
pub struct VoterCopy {
    disk_id: u64,
    machine: Machine,
    /// The last entry that was known to be committed at the start.
    committed: Option<LogId>,
}

impl VoterCopy {
    /// The future replays the committed entries, which Raft would not do without a leader. It never ends.
    pub(super) fn open(disk_id: u64, machine: Machine) -> io::Result<(Self, impl Future<Output = ()>)> {
        let committed = machine.storage.marks().committed;
        let entries = machine.storage.entries_after(machine.last_applied());
        let last = entries.last().map(|entry| entry.log_id);
        let (to_replay, undecided): (Vec<_>, Vec<_>) =
            entries.into_iter().partition(|entry| Some(entry.log_id) <= committed);
        let mut hidden = Vec::new();
        for entry in undecided {
            if let EntryPayload::Normal(effects) = entry.payload {
                let Effects { changes, .. } = decode(&effects.0)?;
                hidden.extend(changes.iter().map(|(shard, changes)| machine.shards.hide(shard, changes)));
            }
        }
        // A leader shows its first entry before it serves, and other nodes' lists must not find these keys hidden.
        machine.shown.hold_until(last, hidden);
        let copy = Self { disk_id, machine: machine.clone(), committed };
        Ok((copy, async move {
            if let Err(error) = replay(&machine, to_replay).await {
                tracing::error!(%error, "the log cannot be replayed");
            }
            save_commits(&machine).await;
        }))
    }

    /// Whether it has every write that this node has shown to a client, other than by a fresh read.
    #[must_use]
    pub fn is_complete(&self) -> bool {
        let (required, shown) = (self.machine.storage.marks().required, *self.machine.shown.upto.borrow());
        !self.machine.is_closed()
            && shown >= self.committed
            && required.zip(shown).is_some_and(|(required, shown)| shown.index >= required)
    }

    /// Waits for that.
    pub async fn completed(&self) {
        let mut shown = self.machine.shown.upto.subscribe();
        while !self.is_complete() && shown.changed().await.is_ok() {}
    }

    /// Whether it is replaying its journal after a start.
    #[must_use]
    pub fn is_replaying(&self) -> bool {
        *self.machine.shown.upto.borrow() < self.committed
    }

    /// Waits until that is over.
    pub async fn replayed(&self) {
        let _ = self.machine.shown.upto.subscribe().wait_for(|shown| *shown >= self.committed).await;
    }

    /// Call it before each local read. False if a crash could take back what that read would show.
    #[must_use]
    pub fn begin_read(&self) -> bool {
        self.machine.shown.begin_read()
    }

    /// The shards show every write up to this version.
    #[must_use]
    pub fn version(&self) -> Ballot {
        self.machine.shown.version()
    }

    async fn wait_for(&self, index: u64) {
        self.machine.storage.wait_until_durable(self.machine.shown.wait_for(index).await).await;
    }
}

async fn replay(machine: &Machine, entries: Vec<Entry>) -> io::Result<()> {
    for Entry { log_id, payload } in entries {
        machine.show(log_id, &payload).await?;
        tokio::task::yield_now().await;
    }
    Ok(())
}

async fn save_commits(machine: &Machine) {
    let mut shown = machine.shown.upto.subscribe();
    shown.mark_changed();
    while shown.changed().await.is_ok() {
        tokio::time::sleep(SAVE_COMMIT_AFTER).await;
        // Under load, the next entry takes it along.
        if !shown.has_changed().unwrap_or(false) {
            machine.storage.save_marks();
        }
    }
}

#[async_trait]
impl Copies for VoterCopy {
    async fn keep(&self, applied: u64, _: &[&Committed]) {
        if !self.is_complete() || tokio::time::timeout(LAG_MAX, self.wait_for(applied)).await.is_err() {
            self.machine.storage.require(applied).await;
        }
    }

    fn disk_id(&self) -> Option<u64> {
        Some(self.disk_id)
    }
}

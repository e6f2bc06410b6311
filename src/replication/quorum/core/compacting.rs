//! What the shard files have to do with giving up old segments of the journal: all are synced first. One that is stalled or lost
//! cannot take its frames, so these are carried into the new segment.

use std::collections::BTreeSet;

use super::Core;
use crate::clock::Now;
use crate::replication::quorum::Input;
use crate::replication::register::{Address, Entry, Lineage, Record};
use crate::store::{self, StoredRow};
use crate::types::ShardId;

impl Core {
    /// Hands the journal what waits for it.
    pub(super) fn append(&mut self, now: Now) {
        let mut kept = Vec::new();
        if self.disk.is_about_to_rotate() {
            self.disk.carried = self.to_carry();
            kept.extend(self.torn.entries().chain(self.outbox.entries()));
            for shard in &self.disk.carried {
                for (key, StoredRow { op, upd, ballot }) in self.handles.manager.unapplied(shard) {
                    let record = Record { ballot, upd, op, lineage: Lineage::default() };
                    kept.push(Entry::Chosen(Address { shard: shard.clone(), key }, record));
                }
            }
        }
        self.disk.needs_mark = self.handles.manager.has_met_expiring();
        self.disk.append(&mut self.acceptor, kept, Some(now).filter(|_| !self.handles.clock.is_in_doubt()));
    }

    fn to_carry(&self) -> BTreeSet<ShardId> {
        self.handles.manager.stalled().into_iter().chain(self.lost.keys().cloned()).collect()
    }

    /// Syncs the shard files, so that the journal can give up what is before that batch.
    pub(super) fn sync_files(&self, before: u64) {
        let (manager, inputs) = (self.handles.manager.clone(), self.handles.inputs.clone());
        let carried = self.disk.carried.clone();
        tokio::spawn(async move {
            let synced = crate::blocking::spawn(move || manager.sync_all_but(&carried)).await;
            // Nobody listens any more only while the node stops.
            let _ = inputs.send(Input::Synced { before, result: synced.unwrap_or(Err(store::Error::Closed)) }).await;
        });
    }

    pub(super) fn on_synced(&mut self, now: Now, before: u64, result: Result<(), store::Error>) {
        // A directory's, which is no one shard's failure. It is not tried again either.
        if let Some(error) = result.as_ref().err().filter(|error| error.is_of_disk()) {
            return self.bar(error.without_path());
        }
        if result.is_err() && !self.to_carry().is_subset(&self.disk.carried) {
            return self.disk.rotate_again();
        }
        self.disk.on_synced(now, before, result);
    }
}

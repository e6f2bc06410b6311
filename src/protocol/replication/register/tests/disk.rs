//! A node's disk in the randomized tests. It keeps what was synced, and holds back effects that wait for a sync.

use crate::replication::journal::{Recovered, Replay};
use crate::replication::register::model::fingerprint::{self, Fingerprint};
use crate::replication::register::{Acceptor, Durable, Entry, Lsn, Sealed, SealedQueue};
use crate::types::Ballot;

/// `T` is the type of the effects, such as messages to send.
#[derive(Clone)]
pub(in crate::replication::register) struct Disk<T> {
    /// The effects that wait for a sync.
    sealed: SealedQueue<T>,
    unsynced: Vec<Entry>,
    /// The log sequence number of the last entry written, synced or not.
    lsn: Lsn,
    /// The state that replaying the synced entries gives.
    synced: Replay,
}

impl<T> Default for Disk<T> {
    fn default() -> Self {
        Self { sealed: SealedQueue::default(), unsynced: Vec::new(), lsn: Lsn(0), synced: Replay::default() }
    }
}

impl<T> Disk<T> {
    /// Takes the acceptor's new journal entries.
    pub(in crate::replication::register) fn write(&mut self, acceptor: &mut Acceptor) {
        let (entries, lsn) = acceptor.take_entries();
        self.unsynced.extend(entries);
        self.lsn = lsn;
    }

    /// Holds an effect until the next sync. Returns it at once if it need not wait.
    pub(in crate::replication::register) fn hold(&mut self, sealed: Sealed<T>) -> Option<T> {
        self.sealed.push(sealed)
    }

    /// Syncs, and returns the effects that waited for that.
    pub(in crate::replication::register) fn sync(&mut self, acceptor: &mut Acceptor) -> Vec<T> {
        self.synced.apply(&std::mem::take(&mut self.unsynced));
        let durable = Durable::synced(self.lsn);
        acceptor.on_durable(durable);
        self.sealed.release(durable).collect()
    }

    /// SIGKILL: memory and what was not synced are gone. Returns what the next process finds.
    pub(in crate::replication::register) fn crash(&mut self) -> Recovered {
        *self = Self { synced: std::mem::take(&mut self.synced), ..Self::default() };
        // There is no node header here, so the ceiling that it would add is zero.
        self.synced.clone().finish(Ballot::ZERO)
    }

    /// Whether no entry and no effect waits for a sync.
    pub(in crate::replication::register) fn is_idle(&self) -> bool {
        self.unsynced.is_empty() && self.sealed.waiting.is_empty()
    }

    /// Hashes everything that a restart would find.
    pub(in crate::replication::register) fn hash_state(&self, into: &mut Fingerprint) {
        fingerprint::hash_replay(&self.synced, into);
    }
}

//! How far a voter's shards show the log.
//!
//! Raft applies an entry once a majority has it, which need not include this disk. A crash could then take back what a local read has
//! shown. So while there are local reads, an entry waits for this disk. Otherwise it does not, and a leader's slow disk slows no write.

use std::sync::Arc;
use std::sync::atomic::{AtomicI64, AtomicU64, Ordering};
use std::time::Duration;

use outrigger_protocol::clock::Clock;
use outrigger_types::Ballot;
use parking_lot::Mutex;
use tokio::sync::watch;

use super::storage::Storage;
use super::types::{Checkpoint, LogId};

/// How long entries wait for this disk after a local read has begun. No read takes that long to find its rows.
const READ_TIME_MAX: Duration = Duration::from_secs(60);

type Guards = Vec<Box<dyn Send>>;

pub(super) struct Shown {
    storage: Storage,
    clock: Arc<dyn Clock>,
    /// The shards have all rows up to this entry.
    pub(super) upto: watch::Sender<Option<LogId>>,
    /// That of the last write among them.
    version: AtomicI64,
    /// The index of the last entry of which the shards may have got rows.
    begun: AtomicU64,
    reads: Mutex<LocalReads>,
    /// Dropped once this entry is shown, or one of a later leader.
    held: Mutex<Option<(Option<LogId>, Guards)>>,
}

#[derive(Default)]
struct LocalReads {
    /// Until when one may be under way, on the monotonic clock.
    until: Duration,
    /// The last entry that has not waited for this disk.
    unchecked: Option<LogId>,
}

impl Shown {
    pub(super) fn new(storage: Storage, clock: Arc<dyn Clock>, snapshot: &Checkpoint) -> Self {
        let (upto, version) = (watch::Sender::new(snapshot.meta.last_log_id), snapshot.remembered.version.0.into());
        let begun = snapshot.meta.last_log_id.map_or(0, |last| last.index).into();
        Self { storage, clock, upto, version, begun, reads: Mutex::default(), held: Mutex::default() }
    }

    pub(super) fn version(&self) -> Ballot {
        Ballot(self.version.load(Ordering::SeqCst))
    }

    pub(super) fn last_begun(&self) -> u64 {
        self.begun.load(Ordering::SeqCst)
    }

    pub(super) fn note_begun(&self, entry: Option<LogId>) {
        self.begun.fetch_max(entry.map_or(0, |entry| entry.index), Ordering::SeqCst);
    }

    /// Waits until the shards have the entry of this index, and returns the last that they have.
    pub(super) async fn wait_for(&self, index: u64) -> Option<LogId> {
        let mut upto = self.upto.subscribe();
        *upto.wait_for(|upto| upto.is_some_and(|upto| upto.index >= index)).await.ok()?
    }

    /// Keeps the guards until it is decided whether the entries up to this one are committed.
    pub(super) fn hold_until(&self, entry: Option<LogId>, guards: Guards) {
        *self.held.lock() = Some((entry, guards));
    }

    /// Waits until the shards may get this committed entry's rows. False if they have them already.
    pub(super) async fn begin(&self, entry: LogId) -> bool {
        let is_read = {
            let mut reads = self.reads.lock();
            let is_read = self.clock.monotonic() < reads.until;
            reads.unchecked = reads.unchecked.max((!is_read).then_some(entry));
            is_read
        };
        if is_read {
            self.storage.wait_until_durable(Some(entry)).await;
        }
        self.note_begun(Some(entry));
        *self.upto.borrow() < Some(entry)
    }

    /// The shards have got all rows up to this entry.
    pub(super) fn end(&self, entry: Option<LogId>, version: Ballot) {
        self.storage.note_committed(entry);
        self.version.fetch_max(version.0, Ordering::SeqCst);
        self.held.lock().take_if(|(last, _)| *last <= entry);
        self.upto.send_modify(|upto| *upto = entry.max(*upto));
    }

    /// Returns whether a read that begins now shows only what this disk has.
    pub(super) fn begin_read(&self) -> bool {
        let mut reads = self.reads.lock();
        reads.until = self.clock.monotonic() + READ_TIME_MAX;
        self.storage.is_durable(reads.unchecked)
    }
}

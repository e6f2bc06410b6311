//! The journal's writer thread, which waits for the disk so that no other thread has to. While one sync runs, entries
//! accumulate for the next (group commit).

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use metrics::{Gauge, Histogram};
use tokio::sync::mpsc;

use super::{Journal, JournalError};
use crate::blocking::{self, Worker};
use crate::clock::Clock;
use crate::cluster::memory::PeerDiskRecords;
use crate::replication::register::{Durable, Entry, Lsn};
use crate::telemetry;

/// What the thread is asked to do.
#[derive(Debug)]
pub enum Submission {
    /// Write entries and make them durable.
    Append {
        entries: Vec<Entry>,
        /// The log sequence number of the last of them.
        lsn: Lsn,
        /// Begin a new segment first, so that those before can be dropped later.
        rotate: bool,
    },
    /// Delete every segment that begins before this batch.
    DropBefore(u64),
    /// Record durably what this node remembers of its peers' disks, by which it detects a peer that has lost data.
    Remember(PeerDiskRecords),
    /// Fence this disk: record durably that it must not vote, and why.
    Bar(String),
    /// Record durably that this disk has replaced the one with which its node founded the cluster (in epoch 1), and why.
    Displace(String),
    /// Record durably that this disk is caught up, as of this epoch, on all shards that its node replicates.
    Level(u64),
}

/// What the thread reports.
#[derive(Debug)]
pub enum WriterEvent {
    /// A batch is durable.
    Durable {
        /// The proof that the entries up to a log sequence number are on disk.
        durable: Durable,
        /// The last batch's number.
        position: u64,
        /// The number of this batch, if it began a new segment.
        rotated_at: Option<u64>,
        /// How many segments are closed and not yet deleted.
        closed_segments: usize,
    },
    /// The disk is full and what was asked is not done; the thread tries again by itself.
    Full(JournalError),
    /// The disk has free space again.
    RoomAgain,
    /// A `Submission::Remember` is durable.
    Remembered,
    /// The journal failed and can take no more writes; the thread has ended.
    Failed(JournalError),
}

/// How long to wait before retrying on a full disk.
const FULL_RETRY: Duration = Duration::from_millis(200);

/// A handle on the writer's thread; dropping it ends the thread after what was submitted, and waits for that.
#[derive(Debug)]
pub struct JournalWriter {
    // Dropped first, which tells the thread to end.
    submissions: mpsc::UnboundedSender<Submission>,
    _thread: Worker,
    is_of_observer: std::sync::Arc<AtomicBool>,
}

struct WriterThread {
    journal: Journal,
    clock: std::sync::Arc<dyn Clock>,
    events: mpsc::UnboundedSender<WriterEvent>,
    sync_seconds: Histogram,
    batch_entries: Histogram,
    bytes: Gauge,
}

impl JournalWriter {
    /// Starts the thread. Events are bounded by submissions, of which the caller keeps few in flight.
    pub fn spawn(
        journal: Journal,
        clock: std::sync::Arc<dyn Clock>,
        events: mpsc::UnboundedSender<WriterEvent>,
    ) -> Result<Self, JournalError> {
        let (submissions, inbox) = mpsc::unbounded_channel();
        let directory = journal.directory.clone();
        let is_of_observer = journal.is_of_observer.clone();
        let writer = WriterThread {
            journal,
            clock,
            events,
            sync_seconds: metrics::histogram!(telemetry::FSYNC_SECONDS),
            batch_entries: metrics::histogram!(telemetry::BATCH_ENTRIES),
            bytes: metrics::gauge!(telemetry::JOURNAL_BYTES),
        };
        let thread = Worker::start("journal", writer.run(inbox));
        Ok(Self { submissions, is_of_observer, _thread: thread.map_err(super::io("start the thread of", &directory))? })
    }

    /// Says whether the next segments are an observer's, and so small.
    pub(in crate::replication) fn set_observer(&self, is_observer: bool) {
        self.is_of_observer.store(is_observer, Ordering::Relaxed);
    }

    /// Submits work to the thread. Returns `false` if the thread has ended.
    pub fn submit(&self, submission: Submission) -> bool {
        self.submissions.send(submission).is_ok()
    }
}

impl WriterThread {
    async fn run(mut self, mut inbox: mpsc::UnboundedReceiver<Submission>) {
        self.bytes.set(self.journal.bytes() as f64);
        while let Some(submission) = inbox.recv().await {
            let Some(done) = self.until_there_is_space(&submission).await else { return };
            self.bytes.set(self.journal.bytes() as f64);
            match done {
                Ok(None) => {}
                Ok(Some(event)) => self.report(event),
                Err(error) => {
                    // A poisoned journal has had a failed write or sync, so fence the disk. A new process would read the page cache, which
                    // may hold data that the disk does not, so it must not vote either. If even this write fails, the new process will
                    // probably run into the same failure.
                    if self.journal.poisoned.is_some()
                        && let Err(also) = self.journal.header_mut().fence(&error.to_string())
                    {
                        tracing::error!(%also, "the failure of the journal could not be written down");
                    }
                    return self.report(WriterEvent::Failed(error));
                }
            }
        }
    }

    /// Carries out a submission, and retries while the disk is full. Returns `None` if nothing waits for the result any more.
    async fn until_there_is_space(
        &mut self,
        submission: &Submission,
    ) -> Option<Result<Option<WriterEvent>, JournalError>> {
        let started = self.clock.monotonic();
        let mut was_full = false;
        let done = loop {
            match blocking::run_then_delay(|| self.carry_out(submission)).await {
                Err(error @ JournalError::Full { .. }) => {
                    if !was_full {
                        self.report(WriterEvent::Full(error));
                    }
                    was_full = true;
                    if self.events.is_closed() {
                        return None;
                    }
                    tokio::time::sleep(FULL_RETRY).await;
                }
                done => break done,
            }
        };
        if was_full {
            self.report(WriterEvent::RoomAgain);
        }
        if let (Submission::Append { entries, .. }, Ok(_)) = (submission, &done) {
            self.sync_seconds.record((self.clock.monotonic() - started).as_secs_f64());
            self.batch_entries.record(entries.len() as f64);
        }
        Some(done)
    }

    fn carry_out(&mut self, submission: &Submission) -> Result<Option<WriterEvent>, JournalError> {
        match submission {
            Submission::Append { entries, lsn, rotate } => self.append(entries, *lsn, *rotate).map(Some),
            Submission::DropBefore(number) => self.journal.drop_before(*number).map(|()| None),
            Submission::Remember(peers) => {
                self.journal.header_mut().set_peers(peers.clone()).map(|()| Some(WriterEvent::Remembered))
            }
            Submission::Displace(why) => self.journal.header_mut().mark_as_replacement(why).map(|()| None),
            Submission::Level(epoch) => self.journal.header_mut().set_caught_up(*epoch).map(|()| None),
            Submission::Bar(why) => self.journal.header_mut().fence(why).map(|()| None),
        }
    }

    fn append(&mut self, entries: &[Entry], lsn: Lsn, rotate: bool) -> Result<WriterEvent, JournalError> {
        let rotated_at = rotate.then(|| self.journal.next_number());
        if rotate {
            // 0: the new segment needs no minimum size.
            self.journal.rotate(0)?;
        }
        let durable = self.journal.append(entries, lsn)?;
        let (position, closed_segments) = (self.journal.position(), self.journal.closed_segments());
        Ok(WriterEvent::Durable { durable, position, rotated_at, closed_segments })
    }

    fn report(&self, event: WriterEvent) {
        // The receiver is gone only while the node stops.
        let _ = self.events.send(event);
    }
}

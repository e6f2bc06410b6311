//! The log on disk: its records, and the thread that writes them. While one sync runs, records gather for the next.

use std::collections::VecDeque;
use std::io;
use std::sync::mpsc::{self, Receiver, Sender};
use std::time::Duration;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::types::{Checkpoint, Entry, LogId, Vote};
use crate::stream::{decode, encode};

/// How often a full disk is tried again.
const FULL_RETRY: Duration = Duration::from_millis(200);

/// Numbered batches of bytes on a disk. Its methods block.
pub trait Journal: Send + 'static {
    /// Makes a batch durable, and returns its number. After [`io::ErrorKind::StorageFull`] it gets the same batch again, and after any
    /// other error nothing more.
    fn append(&mut self, batch: &[u8]) -> io::Result<u64>;

    /// The batches before this one are no longer needed.
    fn forget_before(&mut self, number: u64) -> io::Result<()>;
}

/// A journal as a start finds it.
pub struct OpenedJournal {
    /// Random. A disk that has lost any batch must have a new one.
    pub disk_id: u64,
    /// Its batches in order, with their numbers.
    pub batches: Vec<(u64, Bytes)>,
    /// For further ones.
    pub journal: Box<dyn Journal>,
}

#[derive(Clone, Serialize, Deserialize)]
pub(super) enum Record {
    Vote(Vote),
    Entry(Entry),
    /// The entries after this one are void.
    Truncate(Option<LogId>),
    Snapshot(Box<Checkpoint>),
    /// The entries up to this one are dropped. Its batch repeats the vote and the snapshot.
    Purge(LogId),
}

/// The variant is the format, so a build refuses a batch that it would misread.
#[derive(Serialize, Deserialize)]
enum Batch {
    Raft1(Vec<Record>),
}

/// Called once the records are durable.
pub(super) type OnDurable = Box<dyn FnOnce(io::Result<()>) + Send>;

/// The way to the thread, which ends once this is dropped. Raft bounds what waits here.
pub(super) type JournalQueue = Sender<(Vec<Record>, OnDurable)>;

struct JournalThread {
    journal: Box<dyn Journal>,
    /// The number of each batch that has entries, with their highest index.
    batches: VecDeque<(u64, u64)>,
}

/// Passes the stored records to `replay`, and starts the thread.
pub(super) fn start(opened: OpenedJournal, mut replay: impl FnMut(Record)) -> io::Result<JournalQueue> {
    let mut thread = JournalThread { journal: opened.journal, batches: VecDeque::new() };
    for (number, bytes) in opened.batches {
        let unreadable = |_| io::Error::other("the journal is of another version; start the version that wrote it");
        let Batch::Raft1(records) = decode(&bytes).map_err(unreadable)?;
        thread.note_entries(number, &records);
        records.into_iter().for_each(&mut replay);
    }
    let (queue, submitted) = mpsc::channel();
    std::thread::Builder::new().name("journal".to_owned()).spawn(move || thread.run(&submitted))?;
    Ok(queue)
}

impl JournalThread {
    fn run(mut self, submitted: &Receiver<(Vec<Record>, OnDurable)>) {
        let mut result = Ok(());
        while let Ok(first) = submitted.recv() {
            let (records, callbacks): (Vec<_>, Vec<_>) = std::iter::once(first).chain(submitted.try_iter()).unzip();
            // A failed sync is never retried: the system may have dropped the pages, and would report success.
            result = result.and_then(|()| self.write(records.into_iter().flatten().collect()));
            for on_durable in callbacks {
                on_durable(result.as_ref().copied().map_err(|error| io::Error::new(error.kind(), error.to_string())));
            }
        }
    }

    fn write(&mut self, records: Vec<Record>) -> io::Result<()> {
        let batch = Batch::Raft1(records);
        let bytes = encode(&batch)?;
        let number = until_there_is_space(|| self.journal.append(&bytes))?;
        let Batch::Raft1(records) = batch;
        self.note_entries(number, &records);
        let purged =
            records.iter().filter_map(|record| if let Record::Purge(id) = record { Some(id.index) } else { None });
        let Some(purged) = purged.max() else { return Ok(()) };
        while self.batches.pop_front_if(|(_, highest)| *highest <= purged).is_some() {}
        let first_needed = self.batches.front().map_or(number, |(first, _)| *first);
        until_there_is_space(|| self.journal.forget_before(first_needed))
    }

    fn note_entries(&mut self, number: u64, records: &[Record]) {
        let index = |record: &Record| if let Record::Entry(entry) = record { Some(entry.log_id.index) } else { None };
        self.batches.extend(records.iter().filter_map(index).max().map(|highest| (number, highest)));
    }
}

fn until_there_is_space<T>(mut write: impl FnMut() -> io::Result<T>) -> io::Result<T> {
    let mut was_full = false;
    loop {
        match write() {
            Err(error) if error.kind() == io::ErrorKind::StorageFull => {
                if !std::mem::replace(&mut was_full, true) {
                    tracing::error!(%error, "the log waits for space on the disk");
                }
                std::thread::sleep(FULL_RETRY);
            }
            written => return written,
        }
    }
}

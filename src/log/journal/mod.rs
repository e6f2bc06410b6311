//! A node's records on disk. All its groups share one journal, and so one sync.
//!
//! Whenever the journal has grown by enough, snapshots are due in all groups. A group that then still needs old batches repeats its records.

mod batch;
mod compression;
mod needed;
mod queue;
mod writer;

use std::io;
use std::sync::Arc;

use async_trait::async_trait;
use bytes::Bytes;
use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::sync::{mpsc, watch};

use self::batch::Owner;
pub use self::queue::GroupJournal;
pub(crate) use self::queue::JournalQueue;
use self::writer::{RecordWriter, Submission, WriterStatus};
use crate::groups::{GroupId, PerGroup};

/// What a numbered record takes in memory beside its encoded bytes.
pub(crate) const RECORD_OVERHEAD_BYTES: usize = 256;

/// Numbered batches of bytes on a disk.
#[async_trait]
pub trait Journal: Send + 'static {
    /// Makes a batch durable, and returns its number. After [`io::ErrorKind::StorageFull`] it gets the same batch again, and after any
    /// other error nothing more.
    async fn append(&mut self, batch: &[u8]) -> io::Result<u64>;

    /// How many bytes of entries may come between two snapshots. The logs keep twice as many, in memory too. It may fall as the disk fills.
    fn snapshot_bytes(&self) -> usize;

    /// The batches before this one are no longer needed.
    async fn forget_before(&mut self, number: u64) -> io::Result<()>;

    /// Has the next start find an empty journal, with a new disk id.
    async fn fence(&mut self, why: &str) -> io::Result<()>;
}

/// A journal as a start finds it.
pub struct OpenedJournal {
    /// Random. A disk that has lost any batch must have a new one.
    pub disk_id: u64,
    /// Its batches in order, with their numbers.
    pub batches: Vec<(u64, Bytes)>,
    /// For further ones.
    pub journal: Box<dyn Journal>,
    /// Runs the writer where the journal's methods may block.
    pub spawn: fn(BoxFuture<'static, ()>) -> io::Result<()>,
}

/// What a journal holds.
pub(crate) trait Journalled: Serialize + DeserializeOwned + Send + Sync + 'static {
    const IS_OF_VOTER: bool;

    fn role(&self) -> Role<'_>;
}

/// What a [`Journalled`] means to the writer.
pub(crate) enum Role<'a> {
    /// It is kept until its number is purged.
    Numbered(u64),
    /// The group's records up to this number are dropped. Its batch repeats all that is still needed of those without a number.
    Purge(u64),
    /// Ends the journal of all groups for this reason, in place of being written.
    Fence(&'a str),
    Other,
}

/// Called once the records are durable.
pub(crate) type OnDurable = Box<dyn FnOnce(io::Result<()>) + Send>;

/// Gives a list of records as bytes.
type Encoder = Box<dyn FnOnce() -> io::Result<Bytes> + Send>;

/// A journal that runs. Its writer ends once this and all that it has handed out are dropped.
#[derive(Clone)]
pub struct SharedJournal(Arc<JournalState>);

struct JournalState {
    /// It stands for the disk in each group, until that is [discarded](GroupJournal::discard).
    disk_id: u64,
    /// The groups bound what waits here.
    submissions: mpsc::UnboundedSender<(Submission, OnDurable)>,
    is_closing: watch::Sender<bool>,
    is_stalled: watch::Receiver<bool>,
    status: Arc<WriterStatus>,
    groups: PerGroup<Mutex<StoredGroup>>,
}

struct StoredGroup {
    owner: Option<Owner>,
    /// The records for its next user.
    unread: Vec<Encoder>,
}

impl SharedJournal {
    /// Reads the batches, and starts the writer.
    pub fn start(OpenedJournal { disk_id, batches, journal, spawn }: OpenedJournal) -> io::Result<Self> {
        let ((submissions, submitted), is_closing) = (mpsc::unbounded_channel(), watch::Sender::new(false));
        let mut writer = RecordWriter::new(journal, is_closing.subscribe());
        let mut records = writer.replay(batches)?;
        let groups = PerGroup::new(|group| {
            let unread = records[group].drain(..).map(|bytes| Box::new(move || Ok(bytes)) as Encoder).collect();
            Mutex::new(StoredGroup { owner: writer.owners.get(&group).copied(), unread })
        });
        let (is_stalled, status) = (writer.is_stalled.subscribe(), Arc::clone(&writer.status));
        spawn(Box::pin(writer.run(submitted)))?;
        Ok(Self(Arc::new(JournalState { disk_id, submissions, is_closing, is_stalled, status, groups })))
    }

    /// One group's part of it.
    #[must_use]
    pub fn of(&self, group: GroupId) -> GroupJournal {
        GroupJournal { shared: Arc::clone(&self.0), group }
    }

    /// Waits until the writer has written what it can, and has dropped its journal.
    pub async fn close(&self) {
        self.0.is_closing.send_replace(true);
        self.0.is_closing.closed().await;
    }
}

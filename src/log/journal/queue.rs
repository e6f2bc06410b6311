//! One group's part of the journal, and the way of its records to the writer.

use std::io;
use std::marker::PhantomData;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use tokio::sync::{oneshot, watch};

use super::batch::{Chunk, Owner};
use super::writer::Submission;
use super::{Encoder, JournalState, Journalled, OnDurable, Role, StoredGroup};
use crate::groups::GroupId;
use crate::stream::{decode, encode};

/// One group's records. They have one user at a time.
#[derive(Clone)]
pub struct GroupJournal {
    pub(super) shared: Arc<JournalState>,
    pub(crate) group: GroupId,
}

fn ended() -> io::Error {
    io::Error::other("the journal's writer has ended")
}

impl GroupJournal {
    /// Whether it is for a [`Replica`](crate::Replica), or for [`ObserverCopies`](crate::ObserverCopies). `None` if it has had neither.
    #[must_use]
    pub fn is_of_voter(&self) -> Option<bool> {
        self.shared.groups[self.group].lock().owner.map(|owner| owner.is_voter)
    }

    /// Drops all its records, and gives it to a voter or an observer under a new, random id. Their user must be closed.
    /// That is durable before any later record is. The future only waits for it.
    pub fn discard(&self, disk_id: u64, is_voter: bool) -> impl Future<Output = io::Result<()>> + use<> {
        let (owner, (on_durable, durable)) = (Owner { disk_id, is_voter }, oneshot::channel());
        *self.shared.groups[self.group].lock() = StoredGroup { owner: Some(owner), unread: Vec::new() };
        let nothing = Submission { owner, chunk: Chunk::new(self.group, true), records: None, fence: None };
        let _ = self.shared.submissions.send((nothing, Box::new(|result| drop(on_durable.send(result)))));
        async { durable.await.map_err(|_| ended())? }
    }

    /// Waits until the disk is full, or the journal has failed or ended.
    pub async fn stalled(&self) {
        let _ = self.shared.is_stalled.clone().wait_for(|is_stalled| *is_stalled).await;
    }

    /// Passes the stored records to `replay`.
    pub(crate) fn open<R: Journalled>(self, mut replay: impl FnMut(R)) -> io::Result<JournalQueue<R>> {
        let (owner, unread) = {
            let mut stored = self.shared.groups[self.group].lock();
            let first = Owner { disk_id: self.shared.disk_id, is_voter: R::IS_OF_VOTER };
            (*stored.owner.get_or_insert(first), std::mem::take(&mut stored.unread))
        };
        if owner.is_voter != R::IS_OF_VOTER {
            return Err(io::Error::other("the journal is that of another role"));
        }
        for records in unread {
            decode::<Vec<R>>(&records()?)?.into_iter().for_each(&mut replay);
        }
        Ok(JournalQueue { journal: self, owner, phase: watch::Sender::new(Phase::Open), records: PhantomData })
    }
}

pub(crate) struct JournalQueue<R> {
    journal: GroupJournal,
    owner: Owner,
    phase: watch::Sender<Phase>,
    records: PhantomData<R>,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Phase {
    Open,
    /// A full disk is no longer waited for.
    Closing,
    Closed,
}

impl<R: Journalled> JournalQueue<R> {
    pub(crate) fn disk_id(&self) -> u64 {
        self.owner.disk_id
    }

    pub(crate) fn submit(&self, records: Vec<R>, on_durable: OnDurable) -> io::Result<()> {
        self.send(records, false, on_durable)
    }

    fn send(&self, records: Vec<R>, is_whole: bool, on_durable: OnDurable) -> io::Result<()> {
        let (mut chunk, mut fence) = (Chunk::new(self.journal.group, is_whole), None);
        for record in &records {
            match record.role() {
                Role::Numbered(number) => {
                    (chunk.highest, chunk.numbered) = (chunk.highest.max(Some(number)), chunk.numbered + 1);
                }
                Role::Purge(last) => chunk.purged = chunk.purged.max(Some(last)),
                Role::Fence(why) => fence = Some(why.to_owned()),
                Role::Other => {}
            }
        }
        let records = (!records.is_empty()).then(|| Box::new(move || encode(&records)) as Encoder);
        let submission = Submission { owner: self.owner, chunk, records, fence };
        // The borrow keeps it from coming after the records of the next user.
        let phase = self.phase.borrow();
        let is_sent = *phase != Phase::Closed && self.journal.shared.submissions.send((submission, on_durable)).is_ok();
        is_sent.then_some(()).ok_or_else(ended)
    }

    /// The records have their place on return. The future tells whether they are durable, or the journal has [stalled](Self::stalled).
    pub(crate) fn write_unless_stalled(&self, records: Vec<R>) -> impl Future<Output = bool> {
        let (on_durable, durable) = oneshot::channel();
        let _ = self.submit(records, Box::new(|result| drop(on_durable.send(result))));
        async {
            tokio::select! {
                biased;
                result = durable => matches!(result, Ok(Ok(()))),
                () = self.stalled() => false,
            }
        }
    }

    /// Whether the disk is full, or the journal has failed.
    pub(crate) fn is_stalled(&self) -> bool {
        *self.journal.shared.is_stalled.borrow()
    }

    /// Waits for that, or for the journal's end.
    pub(crate) async fn stalled(&self) {
        self.journal.stalled().await;
    }

    /// The same, once this is being closed.
    pub(crate) async fn given_up(&self) -> io::Error {
        let _ = self.phase.subscribe().wait_for(|phase| *phase != Phase::Open).await;
        self.stalled().await;
        io::Error::other("the journal takes no more, and its user stops")
    }

    /// See [`Journal::snapshot_bytes`](super::Journal::snapshot_bytes).
    pub(crate) fn snapshot_bytes(&self) -> usize {
        self.journal.shared.status.snapshot_bytes.load(Ordering::Relaxed)
    }

    /// It changes whenever snapshots are due in all groups.
    pub(crate) fn snapshots_due(&self) -> &watch::Sender<()> {
        &self.journal.shared.status.snapshots_due
    }

    /// It rises by what the records of all groups take in memory.
    pub(crate) fn offset(&self) -> u64 {
        self.journal.shared.status.needed.lock().end
    }

    /// Whether the journal keeps any record of this group.
    pub(crate) fn has_records(&self) -> bool {
        self.journal.shared.status.needed.lock().has_any(self.journal.group)
    }

    /// Writes `all` that this group needs anew, if its old records keep far more than their own `bytes` from being dropped.
    pub(crate) fn repeat_if_overdue(&self, bytes: usize, all: impl FnOnce() -> Vec<R>) {
        let kept_max = self.snapshot_bytes().saturating_add(bytes).saturating_mul(2);
        if self.journal.shared.status.needed.lock().take_overdue(self.journal.group, kept_max as u64) {
            let _ = self.send(all(), true, Box::new(drop));
        }
    }

    /// Waits for the `last_writes`, and takes no records afterwards.
    pub(crate) async fn close_after<T>(&self, last_writes: impl Future<Output = T>) -> T {
        self.phase.send_modify(|phase| *phase = Phase::Closing.max(*phase));
        let result = last_writes.await;
        let flushed = self.write_unless_stalled(Vec::new());
        self.phase.send_replace(Phase::Closed);
        flushed.await;
        result
    }

    /// After the close: the next user in this process begins with these records.
    pub(crate) fn leave(&self, records: Vec<R>) {
        self.journal.shared.groups[self.journal.group].lock().unread = vec![Box::new(move || encode(&records))];
    }
}

//! The acceptor's side of the journal. The acceptor appends entries to a list. The driver takes them, writes and syncs them, and reports
//! back how far the journal is durable. Each entry has a position in the journal, its `Lsn`. A `Sealed` value, such as an answer, can be
//! opened only once the journal is durable up to its position.

use super::{Acceptor, Entry};
use crate::clock::Now;
use crate::replication::register::message::Address;
use crate::replication::register::record::LocalWrite;
use crate::replication::register::record::Record;
use crate::replication::register::sealed::{Durable, Lsn, Sealed};
use crate::replication::register::take_all::take_all;

impl Acceptor {
    /// Bytes of values that wait for the journal's next batch. Every version of a key counts.
    pub fn entries_bytes(&self) -> usize {
        self.entries_bytes
    }

    /// Takes the entries that are to be journalled, with the journal position after the last one.
    pub fn take_entries(&mut self) -> (Vec<Entry>, Lsn) {
        (self.needs_flush, self.entries_bytes) = (false, 0);
        (take_all(&mut self.entries), self.appended)
    }

    /// Whether there are entries that the journal has to write now. An entry that only says that a record is chosen does not count: it is
    /// written with the next batch, or after [`Acceptor::request_flush`]. If a restart loses it, the node asks the other replicas.
    #[must_use]
    pub fn needs_flush(&self) -> bool {
        self.needs_flush
    }

    /// Requests a write of all entries that were appended so far.
    pub fn request_flush(&mut self) {
        self.needs_flush |= !self.entries.is_empty();
    }

    /// Learns that the journal is durable up to a position. The ceilings that were appended up to there now count.
    pub fn on_durable(&mut self, durable: Durable) {
        self.durable = self.durable.max(durable.lsn());
        self.unsynced_bundle_entries.retain(|_, (lsn, _)| *lsn > durable.lsn());
        while let Some((ceiling, _)) = self.ceilings_appended.pop_front_if(|(_, lsn)| *lsn <= durable.lsn()) {
            self.ceiling = ceiling;
        }
    }

    pub(in crate::replication::register) fn is_durable(&self, lsn: Lsn) -> bool {
        lsn <= self.durable
    }

    /// Seals `inner` until everything appended so far is durable.
    pub fn seal_until_all_durable<T>(&mut self, inner: T) -> Sealed<T> {
        self.request_flush();
        Sealed::new(self.appended, inner)
    }

    /// Journals a local write, and seals `inner` until the write is durable and its version is under the ceiling. A
    /// local write is not a vote: it changes none of this acceptor's answers.
    pub fn journal_local_write<T>(&mut self, now: Now, address: &Address, write: LocalWrite, inner: T) -> Sealed<T> {
        let ceiling_lsn = self.ensure_ceiling(write.upd, now);
        let lsn = self.append(Entry::Local(address.clone(), write));
        Sealed::new(lsn.max(ceiling_lsn), inner)
    }

    /// Journals the chosen record that ends a local write, on a node that stores no rows of its shard.
    pub fn journal_end_of_local_write(&mut self, address: &Address, record: &Record) {
        self.append(Entry::Chosen(address.clone(), record.clone()));
    }

    /// Adds an entry to the journal's next batch, and returns its position.
    pub(in crate::replication::register) fn append(&mut self, entry: Entry) -> Lsn {
        self.needs_flush |= !matches!(entry, Entry::Committed(..) | Entry::Settled(..));
        self.entries_bytes += match &entry {
            Entry::Accepted(_, record) | Entry::Chosen(_, record) => record.op.value_bytes(),
            Entry::Bundled(bundle) => bundle.processing_cost(),
            _ => 0,
        };
        self.entries.push(entry);
        self.appended = Lsn(self.appended.0 + 1);
        self.appended
    }
}

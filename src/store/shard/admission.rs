//! Admission checks for writes. They run before a write is proposed, because a committed frame cannot be refused.
//!
//! A successful check returns the reservation of disk space, or `None` if the write needs none, as a deletion does.
//!
//! A node's store has a journal. A store that a program embeds without a durable replicator has none, so there a write is durable only
//! once it is in the shard's file.

use std::sync::atomic::Ordering;

use super::Shard;
use crate::store::counts::RECEIPTS_PREFIX;
use crate::store::directory::disk_budget::{Admitted, DISK_FULL_MESSAGE, ROW_DISK_OVERHEAD_BYTES};
use crate::store::directory::files;
use crate::store::transaction::Transaction;
use crate::store::update::{Change, Writes};
use crate::store::{Error, Rejection, WritePriority};
use crate::types::{InvalidInput, Key};

impl Shard {
    /// Checks an update, and reserves disk space for it. Opens no file.
    pub(crate) fn admit_update(
        &self,
        key: &Key,
        change: &Change,
        priority: WritePriority,
    ) -> Result<Option<Admitted<'_>>, Error> {
        self.check_usable()?;
        self.check_sizes(key, change)?;
        let value_bytes = change.value_bytes();
        Ok(self.reserve_space(change.may_write(), value_bytes, priority)?)
    }

    /// Checks a transaction, and reserves disk space for it. Opens no file.
    pub(crate) fn admit_transaction(
        &self,
        transaction: &Transaction,
        priority: WritePriority,
    ) -> Result<Option<Admitted<'_>>, Error> {
        self.check_usable()?;
        transaction.check().map_err(|why| Rejection::Refused(why.to_string()))?;
        for (key, change) in transaction.then.iter().chain(&transaction.otherwise) {
            self.check_sizes(key, change)?;
        }
        // Only one branch runs, `then` or `otherwise`. A reservation includes the overhead of one row, so add that of the others.
        let further_rows = transaction.then.len().max(transaction.otherwise.len()).saturating_sub(1);
        let bytes = transaction.weight() + further_rows * ROW_DISK_OVERHEAD_BYTES as usize;
        if priority > WritePriority::NewData {
            self.check_receipts(transaction)?;
        }
        Ok(self.reserve_space(transaction.may_write(), bytes, priority)?)
    }

    /// A receipt repeats what a forwarded pop has taken, so a large one is new data, whatever the priority of its commands. These can do
    /// without it: after `Refused` their origin runs them itself, whereas after `DiskFull` it would try each other home first.
    fn check_receipts(&self, transaction: &Transaction) -> Result<(), Rejection> {
        let receipts = transaction.then.iter().filter(|(key, _)| key.as_str().starts_with(RECEIPTS_PREFIX));
        let bytes = receipts.map(|(_, change)| change.value_bytes()).sum();
        if self.context().disk_budget.has_room_for_receipts(bytes) {
            return Ok(());
        }
        Err(Rejection::Refused(format!("no room on the disk for receipts of {bytes} bytes")))
    }

    /// Refuses a write while the store is overloaded.
    pub(crate) fn check_backlog(&self) -> Result<(), Rejection> {
        if self.context().is_overloaded() {
            return Err(Rejection::Busy("too many committed frames wait for their shard files; try again".to_owned()));
        }
        Ok(())
    }

    fn check_sizes(&self, key: &Key, change: &Change) -> Result<(), InvalidInput> {
        // The limits are for what clients send. Internal keys are exempt: a collection's page is a little larger than its largest element.
        if key.is_internal() {
            return Ok(());
        }
        let (bytes, max) = (key.as_str().len(), self.config().key_bytes_max);
        if bytes > max && !matches!(change, Change::Read | Change::Del | Change::Expire(_)) {
            return Err(InvalidInput::KeyTooLarge { bytes, max });
        }
        let (bytes, max) = (change.value_bytes(), self.config().value_bytes_max);
        if bytes > max && !change.value().is_some_and(|value| value.is_paged()) {
            return Err(InvalidInput::ValueTooLarge { bytes, max });
        }
        Ok(())
    }

    /// A write to a remote shard does not depend on this disk.
    fn reserve_space(
        &self,
        writes: Writes,
        bytes: usize,
        priority: WritePriority,
    ) -> Result<Option<Admitted<'_>>, Rejection> {
        match self.reserve_space_in_file(writes, bytes, priority) {
            Err(_) if self.context().feed.is_remote(self.id()) => Ok(None),
            Err(why @ Rejection::DiskFull(_)) => {
                self.context().disk_budget.on_refused(self.id(), true);
                Err(why)
            }
            reserved => reserved,
        }
    }

    /// Reserves disk space for a write of `bytes`. Refuses a write that would only get stuck, on a full disk or a
    /// locked file.
    fn reserve_space_in_file(
        &self,
        writes: Writes,
        bytes: usize,
        priority: WritePriority,
    ) -> Result<Option<Admitted<'_>>, Rejection> {
        if writes == Writes::Nothing {
            return Ok(None);
        }
        // The cluster's configuration is small, and may have to change so that a shard leaves this disk.
        let needs_space = writes == Writes::Values && !self.id().is_system();
        self.check_not_stuck(needs_space)?;
        // Without a journal, it is better to refuse now than to leave the write in memory with an unknown outcome.
        if self.context().has_no_journal() {
            let path = self.path();
            if files::is_out_of_space(&*self.config().disk, path, bytes) {
                return Err(Rejection::DiskFull(format!("no room in {} for {bytes} bytes more", path.display())));
            }
        }
        if !needs_space {
            return Ok(None);
        }
        // Free pages inside the shard's file count as space for this write.
        let reusable_bytes = self.state.reusable_bytes.load(Ordering::Relaxed);
        self.context().disk_budget.admit(bytes, reusable_bytes, priority).map(Some)
    }

    /// If the shard is *stuck*, which means that committed frames cannot be written to its file for now, decides whether one more write
    /// may wait in memory.
    fn check_not_stuck(&self, needs_space: bool) -> Result<(), Rejection> {
        let Some(stuck) = self.stuck_reason() else { return Ok(()) };
        if stuck.is_disk_full {
            if self.context().has_no_journal() {
                return Err(Rejection::DiskFull(stuck.why));
            }
            // With a journal, deletions are still accepted.
            if needs_space {
                return Err(Rejection::DiskFull(DISK_FULL_MESSAGE.to_owned()));
            }
        } else if self.context().is_backlog_long() {
            // The file is locked or cannot be opened, and too many frames wait in memory already.
            let why = format!("too many writes wait for this shard's file ({}); try again once it is free", stuck.why);
            return Err(Rejection::Busy(why));
        }
        Ok(())
    }
}

//! Admission checks for writes. They run before a write is proposed, because a committed frame cannot be refused.
//!
//! A successful check returns the reservation of disk space, or `None` if the write needs none, as a deletion does.

use std::sync::atomic::Ordering;

use super::Shard;
use crate::store::directory::disk_budget::{Admitted, DISK_FULL_MESSAGE, ROW_BYTES};
use crate::store::directory::files;
use crate::store::transaction::Transaction;
use crate::store::update::{Change, Writes};
use crate::store::{Error, Rejection};
use crate::types::{InvalidInput, Key};

impl Shard {
    /// Checks an update, and reserves disk space for it. Opens no file.
    pub(crate) fn admit_update(&self, key: &Key, change: &Change) -> Result<Option<Admitted<'_>>, Error> {
        self.check_usable()?;
        self.check_sizes(key, change)?;
        Ok(self.reserve_space(change.may_write(), change.weight())?)
    }

    /// Checks a transaction, and reserves disk space for it. Opens no file.
    pub(crate) fn admit_transaction(&self, transaction: &Transaction) -> Result<Option<Admitted<'_>>, Error> {
        self.check_usable()?;
        transaction.check().map_err(|why| Rejection::Refused(why.to_string()))?;
        for (key, change) in transaction.then.iter().chain(&transaction.otherwise) {
            self.check_sizes(key, change)?;
        }
        // Only one branch runs. A reservation includes the overhead of one row, so add that of the others.
        let further_rows = transaction.then.len().max(transaction.otherwise.len()).saturating_sub(1);
        Ok(self.reserve_space(transaction.may_write(), transaction.weight() + further_rows * ROW_BYTES as usize)?)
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
        if bytes > max {
            return Err(InvalidInput::KeyTooLarge { bytes, max });
        }
        let (bytes, max) = (change.weight(), self.config().value_bytes_max);
        if bytes > max && !change.value().is_some_and(|value| value.is_paged()) {
            return Err(InvalidInput::ValueTooLarge { bytes, max });
        }
        Ok(())
    }

    /// Reserves disk space for a write of `bytes`. Refuses a write that would only get stuck, on a full disk or a
    /// locked file.
    fn reserve_space(&self, writes: Writes, bytes: usize) -> Result<Option<Admitted<'_>>, Rejection> {
        if writes == Writes::Nothing {
            return Ok(None);
        }
        // The cluster's configuration is small, and may have to change so that a shard leaves this disk.
        let needs_space = writes == Writes::Values && !self.id().is_system();
        // `stuck` says why committed frames cannot be written to the file at the moment, if they cannot.
        match self.stuck() {
            // The file is locked or cannot be opened. Writes wait in memory until the backlog gets long.
            Some(stuck) if !stuck.is_full && self.context().is_backlog_long() => {
                let why =
                    format!("too many writes wait for this shard's file ({}); try again once it is free", stuck.why);
                return Err(Rejection::Busy(why));
            }
            Some(stuck) if !stuck.is_full => {}
            // The disk is full. Without a journal every write is refused; with one, only those that need space.
            Some(stuck) if self.context().has_no_journal() => return Err(Rejection::DiskFull(stuck.why)),
            Some(_) if needs_space => return Err(Rejection::DiskFull(DISK_FULL_MESSAGE.to_owned())),
            _ => {}
        }
        // Without a journal, it is better to refuse now than to leave the write in memory with an unknown outcome.
        if self.context().has_no_journal() {
            let path = self.path();
            if files::is_out_of_space(&*self.config().disk, path, bytes) {
                return Err(Rejection::DiskFull(format!("no room in {} for {bytes} bytes more", path.display())));
            }
        }

        // Free pages inside the shard's file (`reusable_bytes`) count as space for this write.
        needs_space
            .then(|| self.context().budget.admit(bytes, self.state.reusable_bytes.load(Ordering::Relaxed)))
            .transpose()
    }
}

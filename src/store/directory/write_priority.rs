//! The order in which writes are refused as a disk fills. Pure.
//!
//! Only its workers can shorten a queue that has filled the disk, and they write too: they register, lock their jobs and store results.
//! So new jobs are refused while there is still room for that. Deletions need no priority, because they store no value.

use serde::{Deserialize, Serialize};

use crate::store::update::{Change, Condition, Update};

/// A longer string is no lock's token.
const LOCK_BYTES_MAX: usize = 256;

/// The lowest is refused first.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) enum WritePriority {
    #[default]
    NewData,
    /// It looks like a worker's bookkeeping, or comes from a node on which the shard has a worker.
    MaybeWorker,
    /// Both are true of it.
    Worker,
    /// It only removes or moves data.
    Removal,
}

impl WritePriority {
    pub(crate) const ALL: [Self; 4] = [Self::NewData, Self::MaybeWorker, Self::Worker, Self::Removal];

    /// For a write that adds data. Neither sign is enough for the highest priority: any program may write a hash, and a producer may share
    /// its node with a worker. But a worker that starts shows only the first, and one that puts a job back only the second.
    pub(crate) fn of_addition(is_bookkeeping: bool, is_beside_worker: bool) -> Self {
        match (is_bookkeeping, is_beside_worker) {
            (true, true) => Self::Worker,
            (false, false) => Self::NewData,
            _ => Self::MaybeWorker,
        }
    }

    /// For a write of one key by itself. It is bookkeeping if it takes a lock, counts, or sets a time to live.
    pub(crate) fn of_update(Update { condition, change }: &Update, is_beside_worker: bool) -> Self {
        let is_bookkeeping = match change {
            Change::Read | Change::Del => return Self::Removal,
            Change::Expire(_) | Change::Add(_) => true,
            Change::Put(value) => {
                *condition == Condition::Absent && value.expires().is_some() && value.as_bytes().len() <= LOCK_BYTES_MAX
            }
            Change::PutKeepingExpiry(_) | Change::Append(_) => false,
        };
        Self::of_addition(is_bookkeeping, is_beside_worker)
    }

    /// The free space that such a write has to leave, where deletions are left `margin_bytes`.
    pub(super) fn bytes_kept_free(self, margin_bytes: u64) -> u64 {
        match self {
            Self::NewData => margin_bytes * 5 / 2,
            Self::MaybeWorker => margin_bytes * 7 / 4,
            Self::Worker => margin_bytes,
            // Less than what exhausts the disk, which releases the reserve file.
            Self::Removal => margin_bytes / 16,
        }
    }
}

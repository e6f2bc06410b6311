//! The size limit of a bundle, and estimates of how long a large one takes. The estimates only lengthen timeouts.
//!
//! - A *bundle* is the records of one transaction. It includes the values that the transaction only read.
//! - A *step* is one request of a round, such as Prepare or Accept, and the wait for the replicas' answers.
//! - A step is *heavy* if it carries 1 MiB or more.
//! - A *small* transaction has at most 128 keys and 4 MiB (`SMALL_KEYS_MAX`, `SMALL_BYTES_MAX`).

use std::collections::BTreeSet;
use std::time::Duration;

use crate::store::Rejection;
use crate::store::transaction::{FOUND_BYTES_MAX, SMALL_BYTES_MAX, SMALL_KEYS_MAX, Transaction};
use crate::store::update::Change;
use crate::types::Key;

/// The size limit of a client's bundle, 64 MiB + 8 MiB. So a transaction may write 64 MiB and read 8 MiB, or the other way round. A bundle
/// that was already accepted is completed whatever its size.
pub(super) const BUNDLE_BYTES_MAX: usize = 72 << 20;
/// From this size on, the timeout of a step grows with its size.
pub(super) const HEAVY_BYTES: usize = 1 << 20;
/// The throughput that a step's first timeout assumes.
const USUAL_BYTES_PER_SECOND: f64 = (16 << 20) as f64;
/// The throughput of the slowest link on which a heavy bundle must still be able to complete.
const SLOWEST_BYTES_PER_SECOND: f64 = (1 << 20) as f64;

/// The extra time for a step that carries this many bytes.
pub(super) fn transfer_time(bytes: usize) -> Duration {
    if bytes < HEAVY_BYTES { Duration::ZERO } else { Duration::from_secs_f64(bytes as f64 / USUAL_BYTES_PER_SECOND) }
}

/// The extra time for a step over this many keys and bytes, for nodes that are short of processor time. A step that is retried too early
/// adds to the queue that made it late, and rounds on the same keys then never end.
pub(super) fn processing_time(keys: usize, bytes: usize) -> Duration {
    const FIXED_SECONDS: f64 = 0.5;
    const KEYS_PER_SECOND: f64 = 2_048.0;
    /// Processing a byte may take this many times as long as transferring it.
    const TRANSFER_TIMES: u32 = 3;
    let seconds_for_keys = if keys <= SMALL_KEYS_MAX { 0.0 } else { FIXED_SECONDS + keys as f64 / KEYS_PER_SECOND };
    Duration::from_secs_f64(seconds_for_keys) + TRANSFER_TIMES * transfer_time(bytes)
}

/// The extra time to transfer and to process this many bytes.
pub(in crate::replication::register) fn time_for_bytes(bytes: usize) -> Duration {
    transfer_time(bytes) + processing_time(0, bytes)
}

/// The extra time that an acceptor leaves to the proposer of a bundle with this many keys and bytes, before it settles the bundle itself:
/// the time to transfer the bytes, and half of the time to process them and the keys.
pub(super) fn settling_grace(keys: usize, bytes: usize) -> Duration {
    transfer_time(bytes) + processing_time(keys, bytes) / 2
}

/// `processing_time` for the keys alone, without their values.
pub(super) fn processing_time_of_keys(keys: usize) -> Duration {
    processing_time(keys, 0)
}

/// How long a step takes on the slowest link, if it carries this many bytes plus the writes of a small transaction. An acceptor keeps a
/// round's keys reserved for this long after each step (`claims.rs`), and a proposer extends a heavy round's deadline by a multiple of it.
pub(super) fn slowest_transfer(bytes: usize) -> Duration {
    Duration::from_secs_f64((bytes + SMALL_BYTES_MAX) as f64 / SLOWEST_BYTES_PER_SECOND)
}

/// Rejects an oversized transaction before any value is sent. `local_value_bytes` gives the size of a key's value on this node, if known.
/// The check is skipped if the transaction has too few keys to exceed the limit.
pub fn check_transaction_size(
    transaction: &Transaction,
    value_bytes_max: usize,
    local_value_bytes: impl Fn(&Key) -> Option<usize>,
) -> Result<(), Rejection> {
    let keys = transaction.keys();
    if keys.len().saturating_mul(value_bytes_max) <= BUNDLE_BYTES_MAX {
        return Ok(());
    }
    let changes = transaction.then.iter().chain(&transaction.otherwise);
    let written_keys: BTreeSet<_> = changes.filter(|(_, change)| *change != Change::Read).map(|(key, _)| key).collect();
    // The current values of all keys, which the proposer has to load.
    let mut current_bytes = 0;
    // The values of the keys that are only read. They go into the bundle unchanged, but a transaction that writes nothing has no bundle.
    let mut read_only_bytes = 0;
    for key in keys {
        let bytes = local_value_bytes(key).unwrap_or(0);
        current_bytes += bytes;
        read_only_bytes += if written_keys.contains(key) { 0 } else { bytes };
        if read_only_bytes > BUNDLE_BYTES_MAX && !written_keys.is_empty() {
            return Err(too_large_error(read_only_bytes));
        }
        if current_bytes > FOUND_BYTES_MAX {
            let why =
                format!("the keys of a transaction hold at most {FOUND_BYTES_MAX} bytes; name fewer of them at once");
            return Err(Rejection::Refused(why));
        }
    }
    Ok(())
}

pub(super) fn too_large_error(bytes: usize) -> Rejection {
    Rejection::Refused(format!(
        "the keys and values that a transaction reads and writes have at most {BUNDLE_BYTES_MAX} bytes together; here they have \
         {bytes} or more. Nothing was written: read large values outside of the transaction"
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_oversized_transaction_is_rejected_before_its_round_begins() {
        // Whether a transaction passes that reads and deletes this many keys, each with a value of `bytes`.
        let passes = |reads: usize, deletions: usize, bytes: usize| {
            let change =
                |n| (Key::parse(&format!("k{n}")).unwrap(), if n < reads { Change::Read } else { Change::Del });
            let transaction =
                Transaction { then: (0..reads + deletions).map(change).collect(), ..Transaction::default() };
            check_transaction_size(&transaction, bytes, |_| Some(bytes)).is_ok()
        };
        // Values that are only read may total 72 MiB. Deleted values do not count towards that.
        assert!(passes(71, 57, 1 << 20) && !passes(73, 1, 1 << 20));
        assert!(passes(128, 0, 1 << 20), "reads alone are not voted on");
        // The values of all keys, deleted ones included, may total 256 MiB (`FOUND_BYTES_MAX`).
        assert!(passes(0, 4, 64 << 20) && !passes(0, 5, 64 << 20));
    }
}

//! The size limit of a bundle, and the extra time that a round gets for a heavy one (1 MiB or more). The size includes
//! the values that the transaction only read, since the bundle holds them too.
//!
//! A *step* is one phase of the round, such as Prepare or Accept: a request to the replicas, and the wait for their answers.

use std::collections::BTreeSet;
use std::time::Duration;

use crate::store::Rejection;
use crate::store::transaction::{FOUND_BYTES_MAX, SMALL_BYTES_MAX, SMALL_KEYS_MAX, Transaction};
use crate::store::update::Change;
use crate::types::Key;

/// The size limit of a client's bundle. It fits the largest transaction with 8 MiB of values read, or the largest reply with 8 MiB of
/// writes. A bundle that was already accepted is completed whatever its size.
pub(super) const BUNDLE_BYTES_MAX: usize = 72 << 20;
/// From this size on, the timeout of a step grows with its size.
pub(super) const HEAVY_BYTES: usize = 1 << 20;
/// The lowest throughput that a step is expected to have.
const USUAL_BYTES_PER_SECOND: f64 = (16 << 20) as f64;
/// The throughput of the slowest link that is allowed for. On such a link a heavy bundle still completes while clients ask for its keys.
const SLOWEST_BYTES_PER_SECOND: f64 = (1 << 20) as f64;

/// The extra time for a step that carries this many bytes.
pub(super) fn transfer_time(bytes: usize) -> Duration {
    if bytes < HEAVY_BYTES { Duration::ZERO } else { Duration::from_secs_f64(bytes as f64 / USUAL_BYTES_PER_SECOND) }
}

/// The extra time for a step over this many keys and bytes, for nodes that are short of processor time. A step that is retried too early
/// adds to the queue that made it late, and rounds on the same keys then never end.
pub(super) fn processing_time(keys: usize, bytes: usize) -> Duration {
    const KEYS_PER_SECOND: f64 = 2_048.0;
    if keys <= SMALL_KEYS_MAX {
        Duration::ZERO
    } else {
        Duration::from_secs_f64(0.5 + keys as f64 / KEYS_PER_SECOND) + 3 * transfer_time(bytes)
    }
}

/// How long a step with this many bytes takes on the slowest link, and so how long it may be until the round's next step. It allows for the
/// writes of a small transaction on top of `bytes`.
pub(super) fn slowest_transfer(bytes: usize) -> Duration {
    Duration::from_secs_f64((bytes + SMALL_BYTES_MAX) as f64 / SLOWEST_BYTES_PER_SECOND)
}

/// Rejects an oversized transaction before any value is sent, using the known value sizes from `held`. The check is skipped if the
/// transaction has too few keys to exceed the limit.
pub fn weigh(
    transaction: &Transaction,
    value_bytes_max: usize,
    held: impl Fn(&Key) -> Option<usize>,
) -> Result<(), Rejection> {
    let keys = transaction.keys();
    if keys.len().saturating_mul(value_bytes_max) <= BUNDLE_BYTES_MAX {
        return Ok(());
    }
    let changes = transaction.then.iter().chain(&transaction.otherwise);
    let written: BTreeSet<_> = changes.filter(|(_, change)| *change != Change::Read).map(|(key, _)| key).collect();
    // `found` sums the current values of all keys, which every replica sends with its promise. `read` sums those of the keys that are only
    // read, which go into the bundle unchanged. A transaction that writes nothing has no bundle, so only `found` limits it.
    let (mut found, mut read) = (0, 0);
    for key in keys {
        let bytes = held(key).unwrap_or(0);
        found += bytes;
        read += if written.contains(key) { 0 } else { bytes };
        if read > BUNDLE_BYTES_MAX && !written.is_empty() {
            return Err(too_heavy(read));
        }
        if found > FOUND_BYTES_MAX {
            let why =
                format!("the keys of a transaction hold at most {FOUND_BYTES_MAX} bytes; name fewer of them at once");
            return Err(Rejection::Refused(why));
        }
    }
    Ok(())
}

pub(super) fn too_heavy(bytes: usize) -> Rejection {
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
            weigh(&transaction, bytes, |_| Some(bytes)).is_ok()
        };
        // Values that are only read may total 72 MiB. Deleted values do not count towards that.
        assert!(passes(71, 57, 1 << 20) && !passes(73, 1, 1 << 20));
        assert!(passes(128, 0, 1 << 20), "reads alone are not voted on");
        // The values of all keys, deleted ones included, may total 256 MiB (`FOUND_BYTES_MAX`).
        assert!(passes(0, 4, 64 << 20) && !passes(0, 5, 64 << 20));
    }
}

//! What a bundle may weigh, and how much time a heavy one gets. It holds the values that were only read, too.

use std::collections::BTreeSet;
use std::time::Duration;

use crate::store::Rejection;
use crate::store::transaction::{FOUND_BYTES_MAX, SMALL_BYTES_MAX, SMALL_KEYS_MAX, Transaction};
use crate::store::update::Change;
use crate::types::Key;

/// The most bytes of a client's bundle: the largest transaction or the largest reply, and 8 MiB of the other. One that was accepted is
/// completed whatever it weighs.
pub(super) const BUNDLE_BYTES_MAX: usize = 72 << 20;
/// From so many bytes on, the time of a step goes by its size.
pub(super) const HEAVY_BYTES: usize = 1 << 20;
/// What a step is expected to carry in a second, at the least.
const USUAL_BYTES_PER_SECOND: f64 = (16 << 20) as f64;
/// The slowest link on which a heavy bundle is completed while clients ask for its keys.
const SLOWEST_BYTES_PER_SECOND: f64 = (1 << 20) as f64;

/// How much longer than usual a step may take that carries so many bytes.
pub(super) fn journey(bytes: usize) -> Duration {
    if bytes < HEAVY_BYTES { Duration::ZERO } else { Duration::from_secs_f64(bytes as f64 / USUAL_BYTES_PER_SECOND) }
}

/// How much longer a step over so many keys and bytes may take on nodes that are short of processor time. A step that is repeated too early
/// adds to the very queue that made it late, and rounds on the same keys then never end.
pub(super) fn handling(keys: usize, bytes: usize) -> Duration {
    const KEYS_PER_SECOND: f64 = 2_048.0;
    if keys <= SMALL_KEYS_MAX {
        Duration::ZERO
    } else {
        Duration::from_secs_f64(0.5 + keys as f64 / KEYS_PER_SECOND) + 3 * journey(bytes)
    }
}

/// How long it is until the next step on the slowest link. That step may also bring what a small transaction writes.
pub(super) fn longest_journey(bytes: usize) -> Duration {
    Duration::from_secs_f64((bytes + SMALL_BYTES_MAX) as f64 / SLOWEST_BYTES_PER_SECOND)
}

/// Refuses a transaction before any value travels, by the bytes that its keys are known to have `held`. Few keys are not looked at.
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
    fn what_is_too_heavy_is_refused_before_it_begins() {
        let passes = |reads: usize, deletions: usize, bytes: usize| {
            let change =
                |n| (Key::parse(&format!("k{n}")).unwrap(), if n < reads { Change::Read } else { Change::Del });
            let transaction =
                Transaction { then: (0..reads + deletions).map(change).collect(), ..Transaction::default() };
            weigh(&transaction, bytes, |_| Some(bytes)).is_ok()
        };
        assert!(passes(71, 57, 1 << 20) && !passes(73, 1, 1 << 20));
        assert!(passes(128, 0, 1 << 20), "reads alone are not voted on");
        assert!(passes(0, 4, 64 << 20) && !passes(0, 5, 64 << 20));
    }
}

//! What a bundle may weigh, and how much time a heavy one gets. It holds the values that were only read, too.

use std::time::Duration;

use crate::store::replicator::Rejection;
use crate::store::transaction::TRANSACTION_BYTES_MAX;

/// The most bytes of a client's bundle: the largest reply and the largest transaction fit in together. One that was accepted is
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

/// How long it is until the next step on the slowest link. That step may also bring what the transaction writes.
pub(super) fn longest_journey(bytes: usize) -> Duration {
    Duration::from_secs_f64((bytes + TRANSACTION_BYTES_MAX) as f64 / SLOWEST_BYTES_PER_SECOND)
}

pub(super) fn too_heavy(bytes: usize) -> Rejection {
    Rejection::Refused(format!(
        "the keys and values that a transaction reads and writes have at most {BUNDLE_BYTES_MAX} bytes together; here they have \
         {bytes}. Nothing was written: read large values outside of the transaction"
    ))
}

//! The leader's part in undoing a pop: what it notes of the key, and what it restores. Pure.

use outrigger_log::{Cause, Change, Source};

use super::causes::Causes;
use crate::store::field_expiry::with_key_expiry;
use crate::store::update::Op;
use crate::types::{Key, ShardId, Value};

/// The key from which a pop with these changes has taken.
pub(super) fn source_of(shard: &ShardId, changes: &[Change], causes: &Causes) -> Option<Source> {
    let row = &changes.iter().find(|change| change.cause == Cause::Client)?.row;
    let (expiry, is_emptied) = (causes.stored_expiry(&row.key), row.op == Op::Del);
    Some(Source { shard: shard.clone(), key: row.key.clone(), expiry, is_emptied })
}

/// Completes the `writes` that put elements back into a key with this `stored` value. A key that had lost its last element gets its
/// expiry back. There are no writes if the elements would have expired by this `time`.
pub(super) fn with_expiry(
    source: &Source,
    stored: Option<&Value>,
    time: i64,
    writes: Vec<(Key, Op)>,
) -> Vec<(Key, Op)> {
    // A key that has kept some elements may have got a later expiry since.
    let has_expired =
        source.expiry.is_some_and(|expiry| expiry.is_past(time)) && (source.is_emptied || stored.is_none());
    if has_expired || stored.is_some_and(|value| value.has_expired(time)) {
        return Vec::new();
    }
    let restore = |(key, op)| match op {
        Op::Put(value) if stored.is_none() && key == source.key => {
            (key, Op::Put(with_key_expiry(value, source.expiry)))
        }
        op => (key, op),
    };
    writes.into_iter().map(restore).collect()
}

//! Deletes values that no client sees any more, because they have expired or were flushed.
//!
//! Every Paxos round deletes such values of its keys. So a no-op transaction on a *group* of keys does the work, at half the cost of one
//! round per key.

use std::time::Duration;

use crate::clock::Clock as _;
use crate::replication::Decision;
use crate::replication::quorum::Input;
use crate::replication::quorum::handles::{Handles, HelperError};
use crate::replication::quorum::reply::DecisionSender;
use crate::store::FreeSpace;
use crate::store::expiry::no_op_write;
use crate::store::transaction::{Transaction, TransactionOutcome};
use crate::types::{Key, ShardId};

/// Maximum number of keys in one deletion. Each deletion briefly delays other requests, so at the same rate of keys, large groups
/// disturb fewer of them: with 24 keys per group the p99 of reads rose by 80%, with 100 by 25%.
pub(super) const KEYS_MAX: usize = 100;
/// How many bytes of keys and values are deleted at once. Votes carry them.
pub(super) const BYTES_MAX: usize = 256 << 10;
/// How long one deletion may take. What was not deleted is found again.
const DELETE_WITHIN: Duration = Duration::from_secs(5);

/// Splits keys, each with its bytes and those of its value, into groups that are deleted together.
pub(crate) fn split_into_groups(values: impl IntoIterator<Item = (Key, usize)>) -> Vec<Vec<Key>> {
    let mut groups: Vec<Vec<Key>> = Vec::new();
    let mut bytes_left = 0;
    for (key, bytes) in values {
        match groups.last_mut() {
            Some(group) if group.len() < KEYS_MAX && bytes <= bytes_left => {
                group.push(key);
                bytes_left -= bytes;
            }
            _ => {
                groups.push(vec![key]);
                bytes_left = BYTES_MAX.saturating_sub(bytes);
            }
        }
    }
    groups
}

/// Returns how long the deletion took, or `None` if its transaction was not accepted.
pub(super) async fn delete_group(
    handles: &Handles,
    shard: &ShardId,
    keys: Vec<Key>,
) -> Result<Option<Duration>, HelperError> {
    let began = handles.clock.monotonic();
    let outcome = transact(handles, shard, no_op_write(keys)).await?;
    Ok(outcome.map(|_| handles.clock.monotonic().saturating_sub(began)))
}

/// Proposes a transaction that removes garbage. `None` if it was not accepted.
pub(super) async fn transact(
    handles: &Handles,
    shard: &ShardId,
    transaction: Transaction,
) -> Result<Option<TransactionOutcome>, HelperError> {
    let deletion = |reply| Input::Transact {
        shard: shard.clone(),
        transaction,
        timeout: Some(DELETE_WITHIN),
        reply: DecisionSender::Retrying(reply),
    };
    let Some(Decision::Accept(outcome)) = handles.ask(deletion).await? else { return Ok(None) };
    Ok(Some(outcome))
}

/// Sleeps, unless disk space is tight.
pub(super) async fn sleep_unless_disk_is_tight(handles: &Handles, duration: Duration) {
    if handles.store.free_space() == FreeSpace::Plenty {
        tokio::time::sleep(duration).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn groups_have_few_keys_and_few_bytes() {
        let sizes = |bytes: &[usize]| {
            let values = bytes.iter().enumerate().map(|(n, bytes)| (Key::parse(&format!("k{n}")).unwrap(), *bytes));
            split_into_groups(values).iter().map(Vec::len).collect::<Vec<_>>()
        };
        assert!(sizes(&[]).is_empty());
        assert_eq!(sizes(&[10; 250]), [100, 100, 50]);
        assert_eq!(sizes(&[BYTES_MAX, 1, BYTES_MAX * 4, BYTES_MAX - 1, 1, 1]), [1, 1, 1, 2, 1]);
    }
}

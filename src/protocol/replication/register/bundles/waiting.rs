//! The keys that waiting transactions block, so that later transactions do not overtake them. The set is rebuilt whenever any
//! transaction begins or ends, so a large waiting transaction must cost no more than a small one.

use std::collections::HashSet;
use std::sync::Arc;

use super::address;
use super::round::RoundJob;
use crate::replication::register::message::Address;
use crate::types::{Key, KeyMap, ShardId};

/// The keys of the transactions that are ahead in the queue, and still have to wait.
#[derive(Default)]
pub(super) struct BlockedKeys {
    /// The keys of small transactions, copied one by one. An `Address` is a shard and a key.
    small_transaction_keys: HashSet<Address>,
    /// The sorted key list of each large transaction, shared instead of copied.
    large_transaction_keys: Vec<(ShardId, Arc<[Key]>)>,
}

impl BlockedKeys {
    pub(super) fn add(&mut self, waiting: &RoundJob) {
        if waiting.is_large {
            self.large_transaction_keys.push((waiting.shard.clone(), Arc::clone(&waiting.keys)));
        } else {
            self.small_transaction_keys.extend(waiting.addresses());
        }
    }

    /// Whether `job` would overtake a waiting transaction.
    pub(super) fn has_key_of(&self, job: &RoundJob) -> bool {
        job.addresses().any(|address| self.contains(&address))
    }

    fn contains(&self, address: &Address) -> bool {
        self.small_transaction_keys.contains(address)
            || self
                .large_transaction_keys
                .iter()
                .any(|(shard, keys)| *shard == address.shard && keys.binary_search(&address.key).is_ok())
    }

    /// Whether `job` has to wait, because one of its keys is in this set, or is `busy` in a running transaction. The search starts at
    /// `job.blocked_at`, the index of the key that blocked it last time, and wraps around.
    pub(super) fn blocks(&self, job: &mut RoundJob, busy: &KeyMap<Address, usize>) -> bool {
        let is_taken = |key: &Key| {
            let address = address(&job.shard, key);
            busy.contains_key(&address) || self.contains(&address)
        };
        let mut indices = (job.blocked_at..job.keys.len()).chain(0..job.blocked_at);
        let blocked_at = indices.find(|index| job.keys.get(*index).is_some_and(is_taken));
        job.blocked_at = blocked_at.unwrap_or(0);
        blocked_at.is_some()
    }
}

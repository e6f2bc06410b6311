//! The keys that waiting transactions reserve, so that later transactions do not overtake them. The set is rebuilt whenever any
//! transaction begins or ends, so a large waiting transaction must cost no more than a small one.

use std::collections::HashSet;
use std::sync::Arc;

use super::address;
use super::round::PendingTransaction;
use crate::replication::register::message::Address;
use crate::types::{Key, ShardId};

/// The keys of the transactions that are ahead in the queue, and still have to wait.
#[derive(Default)]
pub(super) struct Reserved {
    /// The keys of small transactions, copied one by one. An `Address` is a shard and a key.
    of_small: HashSet<Address>,
    /// The sorted key list of each large transaction, shared instead of copied.
    of_large: Vec<(ShardId, Arc<[Key]>)>,
}

impl Reserved {
    pub(super) fn add(&mut self, waiting: &PendingTransaction) {
        if waiting.is_large {
            self.of_large.push((waiting.shard.clone(), Arc::clone(&waiting.keys)));
        } else {
            self.of_small.extend(waiting.addresses());
        }
    }

    /// Whether `wanted` has to wait, because one of its keys is reserved, or is `busy` in a running transaction. The search starts at
    /// `wanted.held_at`, the index of the key that blocked it last time, and wraps around.
    pub(super) fn holds_up(&self, wanted: &mut PendingTransaction, busy: &HashSet<Address>) -> bool {
        let is_held = |key: &Key| {
            let address = address(&wanted.shard, key);
            busy.contains(&address)
                || self.of_small.contains(&address)
                || self.of_large.iter().any(|(shard, keys)| *shard == wanted.shard && keys.binary_search(key).is_ok())
        };
        let mut indices = (wanted.held_at..wanted.keys.len()).chain(0..wanted.held_at);
        let held_at = indices.find(|index| wanted.keys.get(*index).is_some_and(is_held));
        wanted.held_at = held_at.unwrap_or(0);
        held_at.is_some()
    }
}

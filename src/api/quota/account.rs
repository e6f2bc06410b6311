//! What is known of the usage of each quota: its last count, and the writes in flight. `usage.rs` admits writes by it.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use crate::store::StoredUsage;
use crate::types::{Key, Namespace, Org, ShardId};

/// With this many accounts, the unused ones are dropped.
const ACCOUNTS_MAX: usize = 4_096;

/// A quota on a shard or on its org.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(in crate::api) struct Quota {
    pub(in crate::api) is_of_org: bool,
    pub(in crate::api) bytes: u64,
}

/// An org, or one of its shards.
type AccountOwner = (Org, Option<Namespace>);

#[derive(Default)]
pub(super) struct Accounts(Mutex<BTreeMap<AccountOwner, Arc<Account>>>);

#[derive(Default)]
pub(super) struct Account {
    pub(super) balance: Mutex<Balance>,
    /// One count runs at a time, and serves all who have waited for it.
    pub(super) counting: tokio::sync::Mutex<()>,
}

#[derive(Default)]
pub(super) struct Balance {
    pub(super) last_count: Option<UsageCount>,
    pub(super) in_flight_bytes: u64,
    /// All that ended writes have ever held.
    pub(super) released_bytes: u64,
    /// For the keys whose values are being replaced: the number of such writes, and the bytes of the largest. Only one value will stay.
    pub(super) replacing: BTreeMap<(Namespace, Key), (usize, u64)>,
}

#[derive(Clone, Copy)]
pub(super) struct UsageCount {
    pub(super) usage: StoredUsage,
    /// `Store::written_bytes` before the count.
    pub(super) written_bytes: u64,
    /// `Balance::released_bytes` before the count. It may have missed the writes that have ended since.
    pub(super) released_bytes: u64,
    pub(super) ended_at: Duration,
    /// A replica has counted, because this node lacks a copy.
    pub(super) is_remote: bool,
}

/// Bytes that count against a quota until this is dropped, when their write has ended.
pub(in crate::api) struct HeldBytes {
    pub(super) account: Arc<Account>,
    pub(super) bytes: u64,
    pub(super) replaces: Option<(Namespace, Key)>,
}

impl Drop for HeldBytes {
    fn drop(&mut self) {
        let balance = &mut *self.account.balance.lock();
        let released = self.replaces.as_ref().map_or(self.bytes, |key| match balance.replacing.get_mut(key) {
            Some((writes @ 2.., _)) => {
                *writes -= 1;
                0
            }
            _ => balance.replacing.remove(key).map_or(0, |(_, bytes)| bytes),
        });
        balance.in_flight_bytes -= released;
        balance.released_bytes += released;
    }
}

impl Accounts {
    pub(super) fn of(&self, shard: &ShardId, quota: Quota) -> Arc<Account> {
        let mut accounts = self.0.lock();
        if accounts.len() >= ACCOUNTS_MAX {
            accounts.retain(|_, account| Arc::strong_count(account) > 1);
        }
        Arc::clone(
            accounts.entry((shard.org.clone(), (!quota.is_of_org).then(|| shard.namespace.clone()))).or_default(),
        )
    }
}

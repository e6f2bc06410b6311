//! Keeps a request from writing what an older member of the cluster could not read.
//!
//! Each such feature needs a protocol level. A cluster is normally at the level of all but the largest transactions and fields that expire. It is below that just after
//! an upgrade, and while a member of a release before 0.3.0 remains. Every proposal passes the gate here, which asks the cluster to raise its
//! level if need be, or fails with the name of the member that prevents it.

use super::service::Service;
use crate::api::error::ApiError;
use crate::cluster::protocol::ProtocolLevel;
use crate::store::Rejection;
use crate::store::transaction::{BASELINE_KEYS_MAX, Transaction};
use crate::store::update::Change;
use crate::types::{FieldTimes, Key, Value, ValueType};

/// The level that a change needs, and how errors name its feature. `None` for a string under a client's key.
fn level_needed_by(key: &Key, change: &Change) -> Option<(ProtocolLevel, &'static str)> {
    match change.value().map(Value::value_type) {
        _ if change.value().and_then(FieldTimes::of).is_some() => {
            Some((ProtocolLevel::FIELD_EXPIRY, "a hash whose fields expire"))
        }
        Some(ValueType::Stream) => Some((ProtocolLevel::STREAMS, "a stream")),
        _ if key.is_internal() => Some((ProtocolLevel::PAGED_VALUES, "a large collection")),
        None | Some(ValueType::String) => None,
        Some(_) => Some((ProtocolLevel::TYPED_VALUES, "a hash, list, set or sorted set")),
    }
}

fn level_needed_for_size(transaction: &Transaction) -> Option<(ProtocolLevel, &'static str)> {
    if transaction.has_more_keys_than(BASELINE_KEYS_MAX) {
        return Some((ProtocolLevel::MANY_KEYS, "a transaction of more than 16384 keys"));
    }
    transaction
        .is_large()
        .then_some((ProtocolLevel::LARGE_TRANSACTIONS, "a transaction of more than 128 keys or 4 MiB"))
}

impl Service {
    /// Ensures that the cluster is at protocol `level` before `what` is proposed. The first request that needs a level raises it.
    pub async fn require_protocol(&self, level: ProtocolLevel, what: &str) -> Result<(), ApiError> {
        if self.replicator.protocol_level() >= level {
            return Ok(());
        }
        let raising = Box::pin(tokio::time::timeout(self.timeout(None), self.replicator.raise_protocol(level)));
        let needs = |why: &str| format!("{what} needs protocol level {level}: {why}");
        match raising.await {
            Ok(Err(Rejection::Refused(why))) => Err(ApiError::Rejected(needs(&why))),
            Ok(raised) => Ok(raised?),
            Err(_) => Err(ApiError::NoQuorum(needs("no majority has agreed to it in time; try again"))),
        }
    }

    /// The gate: ensures that every member can read a proposal of these changes. If they are a `transaction`, its size counts too.
    pub(super) async fn require_protocol_for<'a>(
        &self,
        changes: impl IntoIterator<Item = (&'a Key, &'a Change)>,
        transaction: Option<&Transaction>,
    ) -> Result<(), ApiError> {
        let for_size = transaction.and_then(level_needed_for_size);
        let present = self.replicator.protocol_level();
        let highest =
            changes.into_iter().filter_map(|(key, change)| level_needed_by(key, change)).chain(for_size).max();
        match highest.filter(|(level, _)| present < *level) {
            Some((level, what)) => Box::pin(self.require_protocol(level, what)).await,
            None => Ok(()),
        }
    }
}

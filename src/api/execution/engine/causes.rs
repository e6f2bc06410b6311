//! Says why each key of a command has changed, for keyspace events, watches and caches. Pure.

use outrigger_log::{Cause, Change};
use parking_lot::Mutex;

use crate::store::feed::with_derived_events;
use crate::store::flush_marker;
use crate::store::update::Op;
use crate::types::{Ballot, Expiry, Key, KeyMap, KeyspaceEvents};

/// What matters of a key's stored value.
#[derive(Clone, Copy)]
pub(super) enum StoredValue {
    Flushed,
    Expiring(Expiry),
}

/// Those of one command.
pub(super) struct Causes {
    pub(super) version: Ballot,
    /// The command's.
    pub(super) time: i64,
    /// Of the keys that it has loaded, which include all that it writes.
    stored: Mutex<KeyMap<Key, StoredValue>>,
}

impl Causes {
    pub(super) fn new(version: Ballot, time: i64) -> Self {
        Self { version, time, stored: Mutex::default() }
    }

    pub(super) fn note(&self, key: &Key, value: StoredValue) {
        self.stored.lock().insert(key.clone(), value);
    }

    pub(super) fn stored_expiry(&self, key: &Key) -> Option<Expiry> {
        if let Some(StoredValue::Expiring(expiry)) = self.stored.lock().get(key) { Some(*expiry) } else { None }
    }

    /// `of_deletions` is the cause for a value that clients have seen until now.
    pub(super) fn changes(&self, writes: Vec<(Key, Op)>, mut of_deletions: Cause) -> Vec<Change> {
        let renames = |(_, op): &(Key, Op)| {
            op.value().is_some_and(|value| value.keyspace_events().contains(KeyspaceEvents::DELETIONS_ARE_RENAMES))
        };
        if writes.iter().any(|(_, op)| *op == Op::Del) && writes.iter().any(renames) {
            of_deletions = Cause::Renamed;
        }
        let (stored, mut changes) = (self.stored.lock(), Vec::with_capacity(writes.len()));
        for (key, op) in writes {
            let stored = stored.get(&key).copied();
            let expiry = if let Some(StoredValue::Expiring(expiry)) = stored { Some(expiry) } else { None };
            let has_expired = expiry.is_some_and(|expiry| expiry.is_past(self.time));
            let cause = match (&op, stored) {
                (Op::Put(_), _) if key.is_internal() && key == flush_marker() => Cause::Flush,
                _ if key.is_internal() => Cause::Internal,
                (Op::Del, Some(StoredValue::Flushed)) => Cause::Internal,
                (Op::Del, _) if has_expired => Cause::Expired,
                (Op::Del, _) => of_deletions,
                (Op::Put(_), _) => Cause::Client,
            };
            if has_expired && cause == Cause::Client {
                changes.push(Change::new(key.clone(), Op::Del, self.version.overwritten(), Cause::Expired));
            }
            changes.push(Change::new(key, with_derived_events(&op, expiry), self.version, cause));
        }
        // Subscribers expect `rename_from` before `rename_to`.
        if of_deletions == Cause::Renamed {
            changes.sort_by_key(|change| change.cause != Cause::Renamed);
        }
        changes
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::Value;

    #[test]
    fn each_change_names_its_cause() {
        let (causes, key) = (Causes::new(Ballot(8), 5_000_000), |name| Key::parse(name).unwrap());
        for (name, millis) in [("gone", 1), ("replaced", 1), ("live", 9)] {
            causes.note(&key(name), StoredValue::Expiring(Expiry::at_millis(millis)));
        }
        causes.note(&key("flushed"), StoredValue::Flushed);
        let renamed = Value::default().with_keyspace_events(KeyspaceEvents::default().with("rename_from"));
        let writes = [("gone", Op::Del), ("replaced", Op::Put(renamed)), ("live", Op::Del), ("flushed", Op::Del)];
        let changes = causes.changes(writes.map(|(name, op)| (key(name), op)).into(), Cause::Client);
        let told: Vec<_> = changes.iter().map(|one| (one.row.key.as_str(), one.row.version.0, one.cause)).collect();
        let expected = [
            ("live", 8, Cause::Renamed),
            ("gone", 8, Cause::Expired),
            ("replaced", 7, Cause::Expired),
            ("replaced", 8, Cause::Client),
            ("flushed", 8, Cause::Internal),
        ];
        assert_eq!(told, expected);
    }
}

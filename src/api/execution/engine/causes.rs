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
    /// No client sees any. A deletion of the key gets this version.
    Hidden(Ballot),
    /// With its version.
    Expiring(Expiry, Ballot),
}

/// Those of one command.
pub(super) struct Causes {
    pub(super) version: Ballot,
    /// The command's.
    pub(super) time: i64,
    /// Of the keys that it has loaded, which include all that it writes.
    stored: Mutex<KeyMap<Key, StoredValue>>,
    /// The versions that its local writes keep.
    local_writes: Mutex<KeyMap<Key, Ballot>>,
}

impl Causes {
    pub(super) fn new(version: Ballot, time: i64) -> Self {
        Self { version, time, stored: Mutex::default(), local_writes: Mutex::default() }
    }

    pub(super) fn note(&self, key: &Key, value: StoredValue) {
        self.stored.lock().insert(key.clone(), value);
    }

    pub(super) fn note_local_write(&self, key: &Key, version: Ballot) {
        self.local_writes.lock().insert(key.clone(), version);
    }

    pub(super) fn stored_expiry(&self, key: &Key) -> Option<Expiry> {
        if let Some(StoredValue::Expiring(expiry, _)) = self.stored.lock().get(key) { Some(*expiry) } else { None }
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
        let local_writes = self.local_writes.lock();
        for (key, op) in writes {
            let stored = stored.get(&key).copied();
            let expiry = if let Some(StoredValue::Expiring(expiry, _)) = stored { Some(expiry) } else { None };
            let has_expired = expiry.is_some_and(|expiry| expiry.is_past(self.time));
            let cause = match (&op, stored) {
                (Op::Put(_), _) if key.is_internal() && key == flush_marker() => Cause::Flush,
                _ if key.is_internal() => Cause::Internal,
                // A local deletion may outrank a local write that another node's watchers know.
                (Op::Del, Some(StoredValue::Hidden(_))) if !local_writes.contains_key(&key) => Cause::Internal,
                (Op::Del, _) if has_expired => Cause::Expired,
                (Op::Del, _) => of_deletions,
                (Op::Put(_), _) => Cause::Client,
            };
            // The removal of a value that has ended must not outrank the local writes that were made after that value.
            let of_deletion = match stored {
                Some(StoredValue::Hidden(version)) => version,
                Some(StoredValue::Expiring(_, version)) if has_expired => Ballot(version.0 + 1),
                _ => self.version,
            };
            if has_expired && cause == Cause::Client {
                let expired = Change::new(key.clone(), Op::Del, self.version.overwritten(), Cause::Expired);
                changes.push(expired.backdated(of_deletion));
            }
            let upd = local_writes.get(&key).copied().unwrap_or(if op == Op::Del { of_deletion } else { self.version });
            changes.push(Change::new(key, with_derived_events(&op, expiry), self.version, cause).backdated(upd));
        }
        // A shard's count leaves out the tombstones whose `upd` is below its floor. This one counts until they can all be dropped.
        if changes
            .iter()
            .any(|Change { row, .. }| row.op == Op::Del && row.backdated.is_some() && row.version == self.version)
        {
            changes.push(Change::new(Key::internal(format_args!("t")), Op::Del, self.version, Cause::Internal));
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
    fn each_change_names_its_cause_and_the_version_that_clients_see() {
        let (causes, key) = (Causes::new(Ballot(8), 5_000_000), |name| Key::parse(name).unwrap());
        for (name, millis) in [("gone", 1), ("replaced", 1), ("live", 9)] {
            causes.note(&key(name), StoredValue::Expiring(Expiry::at_millis(millis), Ballot(2)));
        }
        causes.note(&key("flushed"), StoredValue::Hidden(Ballot(4)));
        causes.note_local_write(&key("replaced"), Ballot(6));
        let renamed = Value::default().with_keyspace_events(KeyspaceEvents::default().with("rename_from"));
        let writes = [("gone", Op::Del), ("replaced", Op::Put(renamed)), ("live", Op::Del), ("flushed", Op::Del)];
        let changes = causes.changes(writes.map(|(name, op)| (key(name), op)).into(), Cause::Client);
        let told: Vec<_> =
            changes.iter().map(|one| (one.row.key.as_str(), one.row.version.0, one.row.upd().0, one.cause)).collect();
        let expected = [
            ("live", 8, 8, Cause::Renamed),
            ("gone", 8, 3, Cause::Expired),
            ("replaced", 7, 3, Cause::Expired),
            ("replaced", 8, 6, Cause::Client),
            ("flushed", 8, 4, Cause::Internal),
            ("\0t", 8, 8, Cause::Internal),
        ];
        assert_eq!(told, expected);
    }
}

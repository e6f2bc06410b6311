//! `NOLOOP`: a connection gets no invalidation for its own writes.
//!
//! A change does not say who made it, and one version may be the work of several clients. So a change is skipped only if both hold:
//!
//! - It has the version of a write of this connection, which was the only write of the key in its batch.
//! - It replaces the value that this write has built on. Otherwise the feed has left out another client's version in between.
//!
//! A change may arrive before the write's response. It is then *held* until the writes of its key that were in flight have ended.
//! In every doubt, and past every bound, the invalidation is sent.

use std::collections::hash_map::Entry;
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::fmt;
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::sync::Arc;

use parking_lot::Mutex;

use crate::api::execution::command::Address;
use crate::api::execution::executor::{CommandKind, CommandResponse, QueuedCommand};
use crate::store::feed::{ChangeSource, KeyChange};
use crate::types::{Ballot, Key, ShardId};

/// The writes of a command that names more keys are not skipped.
const COMMAND_KEYS_MAX: usize = 1_024;
/// How many writes of keys a connection remembers.
const REMEMBERED_WRITES_MAX: usize = 2_048;
/// The most changes that are held for one key.
const HELD_CHANGES_MAX: usize = 16;

/// The writes of one connection.
#[derive(Default)]
pub(in crate::api::resp) struct OwnWrites(Mutex<WriteLog>);

impl fmt::Debug for OwnWrites {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("OwnWrites").finish_non_exhaustive()
    }
}

#[derive(Default)]
struct WriteLog {
    in_flight: HashMap<Address, KeyInFlight>,
    ended: EndedWrites,
}

#[derive(Default)]
struct KeyInFlight {
    writes: usize,
    held: Vec<HeldChange>,
}

/// Sends the invalidation of a held change that has turned out to be another client's.
pub(super) type LateInvalidation = Box<dyn Fn(&Address) + Send>;

struct HeldChange {
    change: KeyChange,
    /// How many of the writes that were in flight at its arrival still are.
    awaited_writes: usize,
    invalidate: LateInvalidation,
}

/// A key is remembered by its hash, since it may be long.
fn hash_of(address: &Address) -> u64 {
    BuildHasherDefault::<DefaultHasher>::default().hash_one(address)
}

#[derive(Default)]
struct EndedWrites {
    /// The `SoleWrite::base` of each, by version and key. They stay after a match, since a change may be reported twice.
    by_version: BTreeMap<(Ballot, u64), Option<Ballot>>,
    /// A write that only deletes reports no version. These are the versions that such writes have deleted.
    deleted: BTreeSet<(Ballot, u64)>,
}

impl EndedWrites {
    fn add(&mut self, address: &Address, version: Ballot, base: Option<Ballot>) {
        self.by_version.insert((version, hash_of(address)), base);
        if self.by_version.len() > REMEMBERED_WRITES_MAX {
            self.by_version.pop_first();
        }
    }

    fn add_deletion(&mut self, address: &Address, base: Ballot) {
        if self.deleted.len() >= REMEMBERED_WRITES_MAX {
            self.deleted.clear();
        }
        self.deleted.insert((base, hash_of(address)));
    }

    fn explain(&self, address: &Address, KeyChange { version, replaced, source }: KeyChange) -> bool {
        let hash = hash_of(address);
        match self.by_version.get(&(version, hash)) {
            // What this node says at once is checked when the replica reports it.
            Some(base) => base.is_none() || *base == replaced || source == ChangeSource::ThisNode,
            None => {
                source == ChangeSource::Event { is_deletion: true }
                    && replaced.is_some_and(|replaced| self.deleted.contains(&(replaced, hash)))
            }
        }
    }
}

impl OwnWrites {
    /// Whether the change is this connection's own, or is held because it may be.
    pub(super) fn skips(
        &self,
        shard: &ShardId,
        key: &Key,
        change: KeyChange,
        if_held: impl FnOnce() -> LateInvalidation,
    ) -> bool {
        let (mut log, address) = (self.0.lock(), Address { shard: shard.clone(), key: key.clone() });
        if log.ended.explain(&address, change) {
            return true;
        }
        let Some(in_flight) = log.in_flight.get_mut(&address).filter(|key| key.held.len() < HELD_CHANGES_MAX) else {
            return false;
        };
        in_flight.held.push(HeldChange { change, awaited_writes: in_flight.writes, invalidate: if_held() });
        true
    }
}

/// A command in flight that may write. Dropping it sends the invalidations that were held for it, and are not its own.
pub(in crate::api::resp) struct OwnWrite {
    own_writes: Arc<OwnWrites>,
    addresses: Vec<Address>,
    /// This node's feed has the write's events before its response, so no later deletion can be taken for one of them.
    has_copy: bool,
}

impl OwnWrite {
    /// Call it before the command is queued. `None` unless the connection has `own_writes`, and the command can be among them.
    pub(in crate::api::resp) fn begin(own_writes: Option<Arc<OwnWrites>>, command: &mut QueuedCommand) -> Option<Self> {
        let may_write = matches!(command.kind(), Some(CommandKind::Edit { .. } | CommandKind::Atomic));
        let own_writes = own_writes.filter(|_| may_write && command.keys.len() <= COMMAND_KEYS_MAX)?;
        command.wants_sole_writes = true;
        let address = |key: &Key| Address { shard: command.shard.clone(), key: key.clone() };
        let addresses: Vec<_> = command.keys.iter().map(address).collect();
        let mut log = own_writes.0.lock();
        for address in &addresses {
            log.in_flight.entry(address.clone()).or_default().writes += 1;
        }
        drop(log);
        Some(Self { own_writes, addresses, has_copy: command.caller.service().replicator.has_copy(&command.shard) })
    }

    /// Remembers what the command has written.
    pub(in crate::api::resp) fn record(&self, response: &CommandResponse) {
        let ended = &mut self.own_writes.0.lock().ended;
        for write in &response.sole_writes {
            let Some(address) = self.addresses.get(write.position) else { continue };
            if response.version != Ballot::ZERO {
                ended.add(address, response.version, write.base);
            } else if let Some(base) = write.base.filter(|base| self.has_copy && *base != Ballot::ZERO) {
                ended.add_deletion(address, base);
            }
        }
    }
}

impl Drop for OwnWrite {
    fn drop(&mut self) {
        let WriteLog { in_flight, ended } = &mut *self.own_writes.0.lock();
        for address in &self.addresses {
            let Entry::Occupied(mut entry) = in_flight.entry(address.clone()) else { continue };
            let key = entry.get_mut();
            key.writes -= 1;
            key.held.retain_mut(|held| {
                held.awaited_writes -= 1;
                let is_unexplained = !ended.explain(address, held.change);
                if is_unexplained && held.awaited_writes == 0 {
                    (held.invalidate)(address);
                }
                is_unexplained && held.awaited_writes > 0
            });
            if key.writes == 0 {
                entry.remove();
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_write_explains_its_own_version_unless_another_was_left_out_before_it() {
        let at = |key| Address { shard: ShardId::parse("acme", "app").unwrap(), key: Key::parse(key).unwrap() };
        let mut ended = EndedWrites::default();
        ended.add(&at("edited"), Ballot(8), Some(Ballot(4)));
        ended.add(&at("replaced"), Ballot(8), None);
        ended.add_deletion(&at("deleted"), Ballot(4));
        for (key, version, replaced, is_deletion, is_own) in [
            ("edited", 8, 4, false, true),
            ("edited", 8, 2, false, false),
            ("edited", 10, 4, false, false),
            ("replaced", 8, 2, false, true),
            ("other", 8, 4, false, false),
            ("deleted", 8, 4, true, true),
            ("deleted", 8, 4, false, false),
            ("deleted", 8, 2, true, false),
        ] {
            let source = ChangeSource::Event { is_deletion };
            let change = KeyChange { version: Ballot(version), replaced: Some(Ballot(replaced)), source };
            assert_eq!(ended.explain(&at(key), change), is_own, "{key}: {change:?}");
        }
    }
}

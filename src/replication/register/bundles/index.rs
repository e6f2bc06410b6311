//! The bundles that lie on keys of this node.

use std::collections::HashMap;
use std::time::Duration;

use super::{Bundle, address};
use crate::replication::register::message::Address;
use crate::replication::register::sealed::Lsn;
use crate::types::{Ballot, Key, KeyMap, ShardId};

/// A bundle that this node accepted, or knows to be chosen, and that is not settled here.
#[derive(Debug, Clone)]
pub(super) struct Lying {
    pub(super) bundle: Bundle,
    /// Where it is in the journal.
    pub(super) lsn: Lsn,
    /// Where it is there that it is chosen.
    pub(super) noted: Option<Lsn>,
    pub(super) since: Duration,
}

/// All of them. At most one lies on a key.
#[derive(Debug, Default)]
#[cfg_attr(test, derive(Clone))]
pub(in crate::replication::register) struct Bundles {
    pub(super) by_id: HashMap<(ShardId, Ballot), Lying>,
    pub(super) on_key: KeyMap<Address, Ballot>,
}

#[cfg(all(test, feature = "model"))]
impl std::hash::Hash for Bundles {
    /// All that decides what comes next: not since when they lie there.
    fn hash<H: std::hash::Hasher>(&self, into: &mut H) {
        let of = |lying: &Lying| (lying.bundle.clone(), lying.noted.is_some());
        let lying: std::collections::BTreeMap<_, _> = self.by_id.iter().map(|(id, lying)| (id, of(lying))).collect();
        let on_key: std::collections::BTreeMap<_, _> = self.on_key.iter().map(|(on, id)| (&on.key, id)).collect();
        (lying, on_key).hash(into);
    }
}

impl Bundles {
    /// As a restart finds them, each with whether it was known to be chosen.
    pub(in crate::replication::register) fn restored(bundles: Vec<(Bundle, bool)>) -> Self {
        let mut restored = Self::default();
        for (bundle, is_known) in bundles {
            let noted = is_known.then_some(Lsn(0));
            restored.put(Lying { bundle, lsn: Lsn(0), noted, since: Duration::ZERO });
        }
        restored
    }

    pub(super) fn lying_on(&self, address: &Address) -> Option<&Lying> {
        // Nearly always there is none at all, which needs no hashing.
        let id = self.on_key.get(address)?;
        self.by_id.get(&(address.shard.clone(), *id))
    }

    /// The round of what lies on the key; zero where nothing does.
    pub(in crate::replication::register) fn ballot_on(&self, address: &Address) -> Ballot {
        self.lying_on(address).map_or(Ballot::ZERO, |lying| lying.bundle.ballot)
    }

    /// Lays it on each of its keys where nothing newer lies.
    pub(super) fn put(&mut self, lying: Lying) {
        let (shard, id, ballot) = (lying.bundle.shard.clone(), lying.bundle.id, lying.bundle.ballot);
        let keys: Vec<Key> = lying.bundle.keys().cloned().collect();
        self.by_id.insert((shard.clone(), id), lying);
        for key in keys {
            let address = Address { shard: shard.clone(), key };
            let beneath = self.on_key.get(&address).copied().filter(|beneath| *beneath != id);
            if beneath.is_some() && self.ballot_on(&address) > ballot {
                continue;
            }
            self.on_key.insert(address, id);
            if let Some(beneath) = beneath {
                self.forget_unless_lying(&shard, beneath);
            }
        }
        // A restart may find one that was covered all over.
        self.forget_unless_lying(&shard, id);
    }

    /// Takes what lies on the key from it, if that is not above `ballot`.
    pub(super) fn lift(&mut self, address: &Address, ballot: Ballot) {
        if self.lying_on(address).is_some_and(|lying| lying.bundle.ballot <= ballot)
            && let Some(id) = self.on_key.remove(address)
        {
            self.forget_unless_lying(&address.shard, id);
        }
    }

    fn forget_unless_lying(&mut self, shard: &ShardId, id: Ballot) {
        let of = (shard.clone(), id);
        let lies = |key: &Key| self.on_key.get(&address(shard, key)) == Some(&id);
        if self.by_id.get(&of).is_some_and(|lying| !lying.bundle.keys().any(lies)) {
            self.by_id.remove(&of);
        }
    }

    pub(super) fn remove(&mut self, shard: &ShardId, id: Ballot) -> Option<Lying> {
        let lying = self.by_id.remove(&(shard.clone(), id))?;
        for key in lying.bundle.keys() {
            let address = address(shard, key);
            if self.on_key.get(&address) == Some(&id) {
                self.on_key.remove(&address);
            }
        }
        Some(lying)
    }
}

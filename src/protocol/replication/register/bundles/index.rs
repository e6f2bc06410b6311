//! The bundles that lie on keys of this node.

use std::collections::HashMap;
use std::time::Duration;

use super::heavy::{handling, journey};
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
    /// How much longer than a light one it is left to its proposer.
    pub(super) grace: Duration,
    /// On how many of its keys it still lies.
    covers: usize,
}

impl Lying {
    pub(super) fn new(bundle: Bundle, lsn: Lsn, noted: Option<Lsn>, since: Duration) -> Self {
        let grace = journey(bundle.cost()) + handling(bundle.records.len(), 0) / 2;
        Self { bundle, lsn, noted, since, grace, covers: 0 }
    }
}

/// All of them. At most one lies on a key.
#[derive(Debug, Default)]
#[cfg_attr(test, derive(Clone))]
pub(in crate::replication::register) struct Bundles {
    pub(super) by_id: HashMap<(ShardId, Ballot), Lying>,
    pub(super) on_key: KeyMap<Address, Ballot>,
}

#[cfg(test)]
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
            restored.put(Lying::new(bundle, Lsn(0), noted, Duration::ZERO));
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
    pub(super) fn put(&mut self, mut lying: Lying) {
        let (shard, id, ballot) = (lying.bundle.shard.clone(), lying.bundle.id, lying.bundle.ballot);
        for key in lying.bundle.keys() {
            let address = address(&shard, key);
            let beneath = self.on_key.get(&address).copied().filter(|beneath| *beneath != id);
            if beneath.is_some() && self.ballot_on(&address) > ballot {
                continue;
            }
            self.on_key.insert(address, id);
            lying.covers += 1;
            if let Some(beneath) = beneath {
                self.uncover(&shard, beneath);
            }
        }
        // A restart may find one that was covered all over.
        if lying.covers > 0 {
            self.by_id.insert((shard, id), lying);
        }
    }

    /// The keys that it takes to settle the bundle: those that it lies on, and one of the others, which shows that it was passed. The
    /// rest may hold any amount by now.
    pub(super) fn keys_to_settle(&self, bundle: &Bundle) -> Vec<Key> {
        let lies = |key: &Key| self.on_key.get(&address(&bundle.shard, key)) == Some(&bundle.id);
        let passed = bundle.keys().find(|key| !lies(key));
        bundle.keys().filter(|key| Some(*key) == passed || lies(key)).cloned().collect()
    }

    pub(in crate::replication::register) fn covered_keys(&self) -> usize {
        self.on_key.len()
    }

    /// Takes what lies on the key from it, if that is not above `ballot`.
    pub(super) fn lift(&mut self, address: &Address, ballot: Ballot) {
        if self.lying_on(address).is_some_and(|lying| lying.bundle.ballot <= ballot)
            && let Some(id) = self.on_key.remove(address)
        {
            self.uncover(&address.shard, id);
        }
    }

    /// The bundle lies on one key less. With the last it is forgotten.
    fn uncover(&mut self, shard: &ShardId, id: Ballot) {
        let of = (shard.clone(), id);
        let Some(lying) = self.by_id.get_mut(&of) else { return };
        lying.covers -= 1;
        if lying.covers == 0 {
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

//! The acceptor's index of unsettled bundles, and of the write intent that each leaves on its keys.
//!
//! A bundle is the records of one transaction, voted on together. Its intent blocks single-key rounds until the bundle is settled.

use std::collections::HashMap;
use std::time::Duration;

use super::heavy::{processing_time, transfer_time};
use super::{Bundle, address};
use crate::replication::register::message::Address;
use crate::replication::register::sealed::Lsn;
use crate::types::{Ballot, Key, KeyMap, ShardId};

/// A bundle that this node accepted, or knows to be chosen, and that is not settled here.
#[derive(Debug, Clone)]
pub(super) struct WriteIntent {
    pub(super) bundle: Bundle,
    /// The journal position of the bundle.
    pub(super) lsn: Lsn,
    /// The journal position of the note that the bundle is chosen. `None` if this node does not know that.
    pub(super) noted: Option<Lsn>,
    /// When this node took in the bundle. Zero for one that was restored after a restart.
    pub(super) since: Duration,
    /// The extra time that the proposer of a bundle with many keys or bytes gets before this node settles the bundle itself.
    pub(super) grace: Duration,
    /// How many of its keys still have its intent.
    covers: usize,
}

impl WriteIntent {
    pub(super) fn new(bundle: Bundle, lsn: Lsn, noted: Option<Lsn>, since: Duration) -> Self {
        let grace = transfer_time(bundle.cost()) + processing_time(bundle.records.len(), 0) / 2;
        Self { bundle, lsn, noted, since, grace, covers: 0 }
    }
}

/// All unsettled bundles of an acceptor. A key has at most one intent.
#[derive(Debug, Default)]
#[cfg_attr(test, derive(Clone))]
pub(in crate::replication::register) struct Bundles {
    /// By shard and bundle id. The id is the ballot of the round that first proposed the bundle, and stays the same in later rounds.
    pub(super) by_id: HashMap<(ShardId, Ballot), WriteIntent>,
    /// For each key with an intent, the id of its bundle.
    pub(super) on_key: KeyMap<Address, Ballot>,
}

#[cfg(test)]
impl std::hash::Hash for Bundles {
    /// Hashes the state that decides future behaviour. The age of the bundles is left out.
    fn hash<H: std::hash::Hasher>(&self, into: &mut H) {
        let of = |intent: &WriteIntent| (intent.bundle.clone(), intent.noted.is_some());
        let intent: std::collections::BTreeMap<_, _> = self.by_id.iter().map(|(id, intent)| (id, of(intent))).collect();
        let on_key: std::collections::BTreeMap<_, _> = self.on_key.iter().map(|(on, id)| (&on.key, id)).collect();
        (intent, on_key).hash(into);
    }
}

impl Bundles {
    /// Rebuilds the index after a restart. Each bundle comes with whether it was known to be chosen.
    pub(in crate::replication::register) fn restored(bundles: Vec<(Bundle, bool)>) -> Self {
        let mut restored = Self::default();
        for (bundle, is_known) in bundles {
            let noted = is_known.then_some(Lsn(0));
            restored.put(WriteIntent::new(bundle, Lsn(0), noted, Duration::ZERO));
        }
        restored
    }

    /// The bundle whose intent is on this key, if any.
    pub(super) fn intents_on(&self, address: &Address) -> Option<&WriteIntent> {
        // The map is nearly always empty, and a lookup in an empty map does no hashing.
        let id = self.on_key.get(address)?;
        self.by_id.get(&(address.shard.clone(), *id))
    }

    /// The ballot of the key's intent, or zero if it has none.
    pub(in crate::replication::register) fn ballot_on(&self, address: &Address) -> Ballot {
        self.intents_on(address).map_or(Ballot::ZERO, |intent| intent.bundle.ballot)
    }

    /// Adds the bundle, with an intent on each of its keys that has no newer intent.
    pub(super) fn put(&mut self, mut intent: WriteIntent) {
        let (shard, id, ballot) = (intent.bundle.shard.clone(), intent.bundle.id, intent.bundle.ballot);
        for key in intent.bundle.keys() {
            let address = address(&shard, key);
            // `beneath` is another bundle that has its intent on this key. It keeps the key only if its ballot is higher.
            let beneath = self.on_key.get(&address).copied().filter(|beneath| *beneath != id);
            if beneath.is_some() && self.ballot_on(&address) > ballot {
                continue;
            }
            self.on_key.insert(address, id);
            intent.covers += 1;
            if let Some(beneath) = beneath {
                self.uncover(&shard, beneath);
            }
        }
        // A restart may find a bundle whose keys all have newer intents.
        if intent.covers > 0 {
            self.by_id.insert((shard, id), intent);
        }
    }

    /// The keys needed to settle the bundle: those that still have its intent, and one of the others, which shows that the bundle was
    /// superseded. The remaining keys are left out, because their values may be of any size by now.
    pub(super) fn keys_to_settle(&self, bundle: &Bundle) -> Vec<Key> {
        let has_intent = |key: &Key| self.on_key.get(&address(&bundle.shard, key)) == Some(&bundle.id);
        let superseded = bundle.keys().find(|key| !has_intent(key));
        bundle.keys().filter(|key| Some(*key) == superseded || has_intent(key)).cloned().collect()
    }

    /// How many keys have an intent.
    pub(in crate::replication::register) fn covered_keys(&self) -> usize {
        self.on_key.len()
    }

    /// Removes the key's intent, unless it is above `ballot`.
    pub(super) fn lift(&mut self, address: &Address, ballot: Ballot) {
        if self.intents_on(address).is_some_and(|intent| intent.bundle.ballot <= ballot)
            && let Some(id) = self.on_key.remove(address)
        {
            self.uncover(&address.shard, id);
        }
    }

    /// Counts one intent fewer for the bundle, and drops the bundle with its last intent.
    fn uncover(&mut self, shard: &ShardId, id: Ballot) {
        let of = (shard.clone(), id);
        let Some(intent) = self.by_id.get_mut(&of) else { return };
        intent.covers -= 1;
        if intent.covers == 0 {
            self.by_id.remove(&of);
        }
    }

    /// Removes a bundle with all the intents that it still has.
    pub(super) fn remove(&mut self, shard: &ShardId, id: Ballot) -> Option<WriteIntent> {
        let intent = self.by_id.remove(&(shard.clone(), id))?;
        for key in intent.bundle.keys() {
            let address = address(shard, key);
            if self.on_key.get(&address) == Some(&id) {
                self.on_key.remove(&address);
            }
        }
        Some(intent)
    }
}

//! The acceptor's index of unsettled bundles, and of their write intents.
//!
//! A *bundle* is the records of one transaction, voted on together. From its vote until it is settled, it has a *write intent* on each of
//! its keys, which blocks single-key rounds. A key has at most one intent, so a newer bundle takes the key from an older one. A bundle that
//! has lost all its intents is dropped.

use std::time::Duration;

use super::heavy::settling_grace;
use super::{Bundle, address};
use crate::replication::register::message::Address;
use crate::replication::register::sealed::Lsn;
use crate::types::{Ballot, Key, KeyMap, ShardId};

/// A bundle that this node accepted, or knows to be chosen, and that is not settled here.
#[derive(Debug, Clone)]
pub(super) struct UnsettledBundle {
    pub(super) bundle: Bundle,
    /// The journal position of the bundle.
    pub(super) lsn: Lsn,
    /// The journal position of the note that the bundle is chosen. `None` if this node does not know it to be chosen.
    pub(super) chosen_lsn: Option<Lsn>,
    /// When this node took in the bundle. Zero for one that was restored after a restart.
    pub(super) since: Duration,
    /// The extra time that the proposer of a bundle with many keys or bytes gets before this node settles the bundle itself.
    pub(super) grace: Duration,
    /// How many of its keys still have its intent.
    intent_count: usize,
}

impl UnsettledBundle {
    pub(super) fn new(bundle: Bundle, lsn: Lsn, chosen_lsn: Option<Lsn>, since: Duration) -> Self {
        let grace = settling_grace(bundle.records.len(), bundle.processing_cost());
        Self { bundle, lsn, chosen_lsn, since, grace, intent_count: 0 }
    }

    pub(super) fn is_known_chosen(&self) -> bool {
        self.chosen_lsn.is_some()
    }
}

/// All unsettled bundles of an acceptor.
#[derive(Debug, Default)]
#[cfg_attr(test, derive(Clone))]
pub(in crate::replication::register) struct Bundles {
    /// By shard and bundle id. The id is the ballot of the round that first proposed the bundle, and stays the same in later rounds.
    pub(super) by_id: KeyMap<(ShardId, Ballot), UnsettledBundle>,
    /// For each key with an intent, the id of its bundle.
    pub(super) intents: KeyMap<Address, Ballot>,
}

#[cfg(test)]
impl std::hash::Hash for Bundles {
    /// Hashes the state that decides future behaviour. The age of the bundles is left out.
    fn hash<H: std::hash::Hasher>(&self, hasher: &mut H) {
        use std::collections::BTreeMap;
        let state = |unsettled: &UnsettledBundle| (unsettled.bundle.clone(), unsettled.is_known_chosen());
        let bundles: BTreeMap<_, _> = self.by_id.iter().map(|(id, unsettled)| (id, state(unsettled))).collect();
        let intents: BTreeMap<_, _> = self.intents.iter().map(|(address, id)| (&address.key, id)).collect();
        (bundles, intents).hash(hasher);
    }
}

impl Bundles {
    /// Rebuilds the index after a restart. Each bundle comes with whether it was known to be chosen.
    pub(in crate::replication::register) fn restored(bundles: Vec<(Bundle, bool)>) -> Self {
        let mut restored = Self::default();
        for (bundle, is_known_chosen) in bundles {
            // What a restart finds is on disk already, so nothing has to wait for a journal position.
            let chosen_lsn = is_known_chosen.then_some(Lsn(0));
            restored.insert(UnsettledBundle::new(bundle, Lsn(0), chosen_lsn, Duration::ZERO));
        }
        restored
    }

    /// The bundle that has an intent on this key, if any.
    pub(super) fn with_intent_on(&self, address: &Address) -> Option<&UnsettledBundle> {
        // The map is nearly always empty, and a lookup in an empty map does no hashing.
        let id = self.intents.get(address)?;
        self.by_id.get(&(address.shard.clone(), *id))
    }

    /// The ballot of the bundle that has an intent on this key, or zero if there is none.
    pub(in crate::replication::register) fn intent_ballot(&self, address: &Address) -> Ballot {
        self.with_intent_on(address).map_or(Ballot::ZERO, |unsettled| unsettled.bundle.ballot)
    }

    /// Adds the bundle, with an intent on each of its keys that has no newer intent.
    pub(super) fn insert(&mut self, mut unsettled: UnsettledBundle) {
        let (shard, id, ballot) = (unsettled.bundle.shard.clone(), unsettled.bundle.id, unsettled.bundle.ballot);
        for key in unsettled.bundle.keys() {
            let address = address(&shard, key);
            // Another bundle may have its intent on this key. It keeps the key only if its ballot is higher.
            let other_id = self.intents.get(&address).copied().filter(|other_id| *other_id != id);
            if other_id.is_some() && self.intent_ballot(&address) > ballot {
                continue;
            }
            self.intents.insert(address, id);
            unsettled.intent_count += 1;
            if let Some(other_id) = other_id {
                self.decrement_intent_count(&shard, other_id);
            }
        }
        // A restart may find a bundle whose keys all have newer intents.
        if unsettled.intent_count > 0 {
            self.by_id.insert((shard, id), unsettled);
        }
    }

    /// The keys that a round needs in order to settle the bundle: those that still have its intent, and one of the others, which shows that
    /// the bundle was superseded. The remaining keys are left out, because their values may be of any size by now.
    pub(super) fn keys_to_settle(&self, bundle: &Bundle) -> Vec<Key> {
        let has_intent = |key: &Key| self.intents.get(&address(&bundle.shard, key)) == Some(&bundle.id);
        let superseded_key = bundle.keys().find(|key| !has_intent(key));
        bundle.keys().filter(|key| Some(*key) == superseded_key || has_intent(key)).cloned().collect()
    }

    /// How many keys have an intent.
    pub(in crate::replication::register) fn intent_count(&self) -> usize {
        self.intents.len()
    }

    /// Removes the key's intent, unless it is above `ballot`.
    pub(super) fn remove_intent_up_to(&mut self, address: &Address, ballot: Ballot) {
        if self.with_intent_on(address).is_some_and(|unsettled| unsettled.bundle.ballot <= ballot)
            && let Some(id) = self.intents.remove(address)
        {
            self.decrement_intent_count(&address.shard, id);
        }
    }

    /// Counts one intent fewer for the bundle, and drops the bundle with its last intent.
    fn decrement_intent_count(&mut self, shard: &ShardId, id: Ballot) {
        let shard_and_id = (shard.clone(), id);
        let Some(unsettled) = self.by_id.get_mut(&shard_and_id) else { return };
        unsettled.intent_count -= 1;
        if unsettled.intent_count == 0 {
            self.by_id.remove(&shard_and_id);
        }
    }

    /// Removes a bundle with all the intents that it still has.
    pub(super) fn remove(&mut self, shard: &ShardId, id: Ballot) -> Option<UnsettledBundle> {
        let unsettled = self.by_id.remove(&(shard.clone(), id))?;
        for key in unsettled.bundle.keys() {
            let address = address(shard, key);
            if self.intents.get(&address) == Some(&id) {
                self.intents.remove(&address);
            }
        }
        Some(unsettled)
    }
}

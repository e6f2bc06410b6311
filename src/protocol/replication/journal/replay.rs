//! Replays the entries of a journal into the state that a node starts with.

use std::collections::HashMap;

use crate::replication::register::{ALL_BALLOTS, Address, Bundle, Entry, LocalWrite, Record, Restored};
use crate::types::{Ballot, ShardId};

/// What opening a journal found.
#[derive(Debug, Default)]
pub struct Recovered {
    /// What the acceptor begins with.
    pub restored: Restored,
    /// Records known to be chosen that may not be in their shard files: to be applied again.
    pub chosen: Vec<(Address, Record)>,
    /// Local writes that still have to be proposed: neither their version nor a higher one is known to be chosen.
    pub outbox: Vec<(Address, LocalWrite)>,
    /// Describes damage to the journal, other than a partial write at its end. If there is any, this node must not vote.
    pub damage: Option<String>,
}

/// Folds entries, in order, into what is pending, what is chosen, what is refused, and what waits in the outbox.
#[derive(Default)]
#[cfg_attr(test, derive(Debug, Clone))]
pub struct Replay {
    /// The highest ceiling in the journal: no ballot above it was promised or accepted.
    pub ceiling: Ballot,
    /// Records that were accepted, and are not known to be chosen.
    pub pending: HashMap<Address, Record>,
    pub chosen: HashMap<Address, Record>,
    pub outbox: HashMap<Address, LocalWrite>,
    /// For each shard, the ballot up to which all proposals are refused. `ALL_BALLOTS` while the shard's file is lost.
    pub refused: HashMap<ShardId, Ballot>,
    /// Accepted transactions by shard and id, each with whether it is known to be chosen.
    pub bundles: HashMap<(ShardId, Ballot), (Bundle, bool)>,
}

impl Replay {
    /// Applies the next entries of the journal.
    pub fn apply(&mut self, entries: &[Entry]) {
        for entry in entries {
            match entry {
                Entry::Ceiling(ceiling) => self.ceiling = self.ceiling.max(*ceiling),
                Entry::Accepted(address, record) => {
                    self.pending.insert(address.clone(), record.clone());
                }
                Entry::Chosen(address, record) => self.choose(address, record.clone()),
                Entry::Local(address, write) => {
                    // Later local writes of a key have higher versions.
                    if self.chosen.get(address).is_none_or(|chosen| chosen.upd < write.upd) {
                        self.outbox.insert(address.clone(), write.clone());
                    }
                }
                // The record that was accepted at this ballot is chosen.
                Entry::Committed(address, ballot) => {
                    if let Some(record) = self.pending.get(address).filter(|record| record.ballot == *ballot) {
                        self.choose(address, record.clone());
                    }
                }
                // Other replicas decide on this key now, so its votes up to this ballot no longer count, nor do bundles that include it.
                Entry::Dropped(address, ballot) => {
                    if self.pending.get(address).is_some_and(|pending| pending.ballot <= *ballot) {
                        self.pending.remove(address);
                    }
                    let is_gone = |bundle: &Bundle| {
                        bundle.shard == address.shard
                            && bundle.ballot <= *ballot
                            && bundle.record(&address.key).is_some()
                    };
                    self.bundles.retain(|_, (bundle, _)| !is_gone(bundle));
                }
                // A bundle is accepted (`Bundled`), then known to be chosen (`Noted`), and once a majority has noted that, its records take
                // effect (`Settled`).
                Entry::Bundled(bundle) => {
                    let shard_and_id = (bundle.shard.clone(), bundle.id);
                    let is_chosen = self.bundles.get(&shard_and_id).is_some_and(|(_, is_chosen)| *is_chosen);
                    self.bundles.insert(shard_and_id, (bundle.clone(), is_chosen));
                }
                Entry::Noted(shard, id) => {
                    if let Some((_, is_chosen)) = self.bundles.get_mut(&(shard.clone(), *id)) {
                        *is_chosen = true;
                    }
                }
                Entry::Settled(shard, id) => {
                    let settled = self.bundles.remove(&(shard.clone(), *id));
                    for (key, record) in settled.into_iter().flat_map(|(bundle, _)| bundle.records) {
                        self.choose(&Address { shard: shard.clone(), key }, record);
                    }
                }
                Entry::Refused(shard, upto) => {
                    let refused = self.refused.entry(shard.clone()).or_default();
                    // The bound only rises, except from `ALL_BALLOTS`, which marks a lost shard file. A refusal after that means that the
                    // shard has been restored, and replaces it (rule 13 of docs/protocol.md).
                    *refused = if *refused == ALL_BALLOTS { *upto } else { (*refused).max(*upto) };
                }
            }
        }
    }

    /// Notes a chosen record, and drops the local write and the pending vote that it supersedes.
    fn choose(&mut self, address: &Address, record: Record) {
        if self.outbox.get(address).is_some_and(|write| write.upd <= record.upd) {
            self.outbox.remove(address);
        }
        if self.pending.get(address).is_some_and(|pending| pending.ballot <= record.ballot) {
            self.pending.remove(address);
        }
        if self.chosen.get(address).is_none_or(|known| known.ballot < record.ballot) {
            self.chosen.insert(address.clone(), record);
        }
    }

    /// The state to start with. `header_ceiling` is the ceiling in the node header, which counts if it is higher.
    pub fn finish(self, header_ceiling: Ballot) -> Recovered {
        let ceiling = self.ceiling.max(header_ceiling);
        let (pending, bundles) = (self.pending.into_iter().collect(), self.bundles.into_values().collect());
        let restored = Restored { ceiling, pending, refused: self.refused, bundles };
        let (chosen, outbox) = (self.chosen.into_iter().collect(), self.outbox.into_iter().collect());
        Recovered { restored, chosen, outbox, damage: None }
    }
}

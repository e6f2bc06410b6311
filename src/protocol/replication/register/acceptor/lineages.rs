//! What lately committed records were built on, so that a retry can tell its fate (rule 4). A row in its shard does not say.

use std::time::Duration;

use crate::replication::register::message::Address;
use crate::replication::register::record::{Lineage, Record};
use crate::types::{Ballot, KeyMap};

/// How long a generation is young, and then old.
const GENERATION: Duration = Duration::from_secs(60);

/// Two generations: once the young one is full, or has had its time, it takes the place of the old one, which is forgotten.
#[derive(Debug)]
#[cfg_attr(test, derive(Clone))]
pub(in crate::replication::register) struct Lineages {
    pub(in crate::replication::register) young: KeyMap<Address, (Ballot, Lineage)>,
    old: KeyMap<Address, (Ballot, Lineage)>,
    /// Of both together.
    keys_max: usize,
    /// When the young generation began.
    aged: Duration,
}

impl Lineages {
    pub(super) fn new(keys_max: usize) -> Self {
        Self { young: KeyMap::default(), old: KeyMap::default(), keys_max, aged: Duration::ZERO }
    }

    /// What the record of this ballot was built on, where that is known still.
    pub(super) fn of(&self, address: &Address, ballot: Ballot) -> Lineage {
        let mut known = [&self.young, &self.old].into_iter().filter_map(|generation| generation.get(address));
        known.find(|(of, _)| *of == ballot).map(|(_, lineage)| lineage.clone()).unwrap_or_default()
    }

    /// The ballot of the key's latest record that is remembered.
    pub(super) fn latest(&self, address: &Address) -> Option<Ballot> {
        self.young.get(address).or_else(|| self.old.get(address)).map(|(ballot, _)| *ballot)
    }

    pub(super) fn remember(&mut self, address: &Address, record: &Record) {
        if let Some(known) = self.young.get_mut(address) {
            if known.0 < record.ballot {
                *known = (record.ballot, record.lineage.clone());
            }
            return;
        }
        if self.young.len() >= self.keys_max.div_ceil(2) {
            self.age();
        }
        self.young.insert(address.clone(), (record.ballot, record.lineage.clone()));
    }

    /// Forgets what is older than any client waits, and gives back the room that a burst took.
    pub(super) fn expire(&mut self, now: Duration) {
        if now >= self.aged + GENERATION {
            self.aged = now;
            self.age();
        }
    }

    fn age(&mut self) {
        self.old = std::mem::take(&mut self.young);
    }
}

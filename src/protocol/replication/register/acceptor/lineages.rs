//! A cache of the lineages of recently committed records: the ballots that each record was built on. A proposer that retries
//! needs them to learn whether its earlier try took effect (rule 4 of docs/protocol.md). The rows in a shard file do not store them.

use std::time::Duration;

use crate::replication::register::message::Address;
use crate::replication::register::record::{Lineage, Record};
use crate::types::{Ballot, KeyMap};

/// How long a generation stays young, and then how long it stays old.
const GENERATION: Duration = Duration::from_secs(60);

/// A cache of two generations. When the young one is full or its time is up, it replaces the old one, which is dropped.
#[derive(Debug)]
#[cfg_attr(test, derive(Clone))]
pub(in crate::replication::register) struct Lineages {
    pub(in crate::replication::register) young: KeyMap<Address, (Ballot, Lineage)>,
    old: KeyMap<Address, (Ballot, Lineage)>,
    /// The limit for both generations together.
    keys_max: usize,
    /// When the young generation began.
    rotated_at: Duration,
}

impl Lineages {
    pub(super) fn new(keys_max: usize) -> Self {
        Self { young: KeyMap::default(), old: KeyMap::default(), keys_max, rotated_at: Duration::ZERO }
    }

    /// The lineage of the record with this ballot. Empty if it is no longer cached.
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
            self.rotate();
        }
        self.young.insert(address.clone(), (record.ballot, record.lineage.clone()));
    }

    /// Drops lineages that are older than any client waits, and frees the memory that a burst took.
    pub(super) fn expire(&mut self, now: Duration) {
        if now >= self.rotated_at + GENERATION {
            self.rotated_at = now;
            self.rotate();
        }
    }

    fn rotate(&mut self) {
        self.old = std::mem::take(&mut self.young);
    }
}

//! Several keys in one record (rule 14): all of it is accepted or nothing, and nothing is built on a part of it before a majority
//! knows that the whole is chosen.
//!
//! ```text
//!  Proposer ── Prepare(keys) ──► Acceptor ×n    promises all of them at one ballot, or none
//!     │ ◄──── Promised ──────────────┘          what each holds, and the bundles that lie on them
//!     │ resolve: complete what may be chosen, pass over what cannot be any more
//!     ├────── Accept(bundle) ──► Acceptor ×n    it lies on its keys, which single rounds cannot pass
//!     ├────── Learn(bundle) ───► Acceptor ×n    it is chosen: each notes that down
//!     ▼ a majority has noted it: settled
//!  Settled ──► all replicas: every part becomes its key's row, in one step
//! ```
//!
//! Between the second step and the last a bundle *lies on* its keys: what was accepted of them before stays beneath it. So one that
//! never got a majority leaves nothing behind, and needs nobody to undo it. A proposer that meets one brings it to its end, be its
//! own proposer alive or not: there are no locks and no coordinator.

mod acceptor;
mod claims;
mod heavy;
mod index;
mod proposer;
mod resolve;
mod round;
#[cfg(test)]
mod tests;
mod timing;
mod waiting;

pub use claims::Claims;
pub use heavy::weigh;
pub(super) use index::Bundles;
pub(super) use round::Transactions;

use serde::{Deserialize, Serialize};

use super::message::{Address, Refusal};
use super::record::{Lineage, Record, Vote};
use crate::messagepack::at_most;
use crate::store::transaction::{KEY_COST_BYTES, TRANSACTION_KEYS_MAX};
use crate::types::{Ballot, Key, ShardId};

/// The most keys that one round prepares: those of a transaction, and of the bundles that it meets there.
pub(super) const BUNDLE_KEYS_MAX: usize = 2 * TRANSACTION_KEYS_MAX;
/// As many as nodes before protocol level 4 read. A round of more is *wide*.
pub const NARROW_KEYS_MAX: usize = 1_024;

fn address(shard: &ShardId, key: &Key) -> Address {
    Address { shard: shard.clone(), key: key.clone() }
}

/// Records of several keys of one shard that are voted on as one.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Bundle {
    #[serde(rename = "s")]
    pub shard: ShardId,
    /// The round that first proposed it: its name, whichever round it is voted on in.
    #[serde(rename = "i")]
    pub id: Ballot,
    /// The round: that of each of its records.
    #[serde(rename = "b")]
    pub ballot: Ballot,
    /// Its records, in the order of their keys.
    #[serde(rename = "r", deserialize_with = "at_most::<_, _, BUNDLE_KEYS_MAX>")]
    pub records: Vec<(Key, Record)>,
}

impl Bundle {
    /// This bundle in a new round.
    fn again(&self, ballot: Ballot) -> Self {
        let again = |record: &Record| Record {
            ballot,
            upd: record.upd,
            op: record.op.clone(),
            lineage: Lineage::on(record.ballot, &record.lineage),
        };
        let records = self.records.iter().map(|(key, record)| (key.clone(), again(record))).collect();
        Self { shard: self.shard.clone(), id: self.id, ballot, records }
    }

    fn is_sound(&self, shard: &ShardId) -> bool {
        self.shard == *shard
            && self.id <= self.ballot
            && !self.records.is_empty()
            && self.records.is_sorted_by(|(one, _), (next, _)| one < next)
            && self.records.iter().all(|(_, record)| record.ballot == self.ballot)
    }

    pub fn record(&self, key: &Key) -> Option<&Record> {
        let place = self.records.binary_search_by_key(&key, |(key, _)| key).ok()?;
        self.records.get(place).map(|(_, record)| record)
    }

    pub fn keys(&self) -> impl Iterator<Item = &Key> {
        self.records.iter().map(|(key, _)| key)
    }

    fn weight(&self) -> usize {
        self.records.iter().map(|(key, record)| key.as_str().len() + record.op.weight()).sum()
    }

    /// The work of handling it, in bytes.
    pub fn cost(&self) -> usize {
        self.weight() + self.records.len() * KEY_COST_BYTES
    }
}

/// What is said about several keys.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum BundleBody {
    /// Asks what these keys hold, and for nothing else.
    Read {
        /// Names the question; it never becomes a ballot.
        round: Ballot,
        /// Which, in order.
        #[serde(deserialize_with = "at_most::<_, _, BUNDLE_KEYS_MAX>")]
        keys: Vec<Key>,
    },
    /// Tells that, all of the same moment. Nothing lies on them.
    Held {
        round: Ballot,
        /// What the acceptor holds of each.
        #[serde(deserialize_with = "at_most::<_, _, BUNDLE_KEYS_MAX>")]
        votes: Vec<Vote>,
    },
    /// Asks for a promise on all of these keys.
    Prepare {
        ballot: Ballot,
        /// Which, in order.
        #[serde(deserialize_with = "at_most::<_, _, BUNDLE_KEYS_MAX>")]
        keys: Vec<Key>,
    },
    /// The promise that a `Prepare` asked for.
    Promised {
        ballot: Ballot,
        /// What the acceptor holds of each key, beneath whatever lies on it.
        #[serde(deserialize_with = "at_most::<_, _, BUNDLE_KEYS_MAX>")]
        votes: Vec<Vote>,
        /// What lies on them, and whether the acceptor knows it to be chosen.
        #[serde(deserialize_with = "at_most::<_, _, BUNDLE_KEYS_MAX>")]
        bundles: Vec<(Bundle, bool)>,
    },
    /// Asks for a vote for all of it.
    Accept(Bundle),
    /// Gives it: the bundle is on disk.
    Accepted(Ballot),
    /// It is chosen: to be noted down. From protocol level 4 on one of 8 KiB or more travels without its records, which its voters have.
    Learn(Bundle),
    /// That is done, and nothing above this round was promised on any of its keys before.
    Noted(Ballot),
    /// Refuses one of these. From the round's own proposer: it claims its keys no longer.
    Refused {
        /// The round that was refused.
        ballot: Ballot,
        /// The ballot that the next try must exceed.
        above: Ballot,
        why: Refusal,
    },
    /// A majority has noted the bundle of this name: its records are those of their keys now.
    Settled(Ballot),
    /// A settled bundle in full, for a node that may not have it.
    Chosen(Bundle),
}

/// One message about several keys of a shard.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct BundleMessage {
    #[serde(rename = "s")]
    pub shard: ShardId,
    /// What it says.
    #[serde(rename = "m")]
    pub body: BundleBody,
}

impl BundleMessage {
    /// True for what asks for a vote or is one: see [`Body::is_of_epoch`](super::Body::is_of_epoch).
    #[must_use]
    pub fn is_of_epoch(&self) -> bool {
        !matches!(self.body, BundleBody::Settled(_) | BundleBody::Chosen(_))
    }

    /// Whether it is in itself what it has to be. What is not was never said by a sound replica.
    #[must_use]
    pub fn is_sound(&self) -> bool {
        match &self.body {
            BundleBody::Accept(bundle) | BundleBody::Learn(bundle) | BundleBody::Chosen(bundle) => {
                bundle.is_sound(&self.shard)
            }
            BundleBody::Promised { bundles, .. } => bundles.iter().all(|(bundle, _)| bundle.is_sound(&self.shard)),
            _ => true,
        }
    }

    /// True for what issues, promises or accepts a ballot: a restart must not forget that.
    pub(super) fn is_binding(&self) -> bool {
        !matches!(self.body, BundleBody::Read { .. } | BundleBody::Held { .. } | BundleBody::Refused { .. })
            && self.is_of_epoch()
    }

    /// The keys of which an acceptor has to know its rows to answer it.
    #[must_use]
    pub fn keys(&self) -> Vec<Key> {
        match &self.body {
            BundleBody::Read { keys, .. } | BundleBody::Prepare { keys, .. } => keys.clone(),
            BundleBody::Accept(bundle) | BundleBody::Learn(bundle) => bundle.keys().cloned().collect(),
            _ => Vec::new(),
        }
    }

    /// The work of handling it, in bytes.
    pub fn cost(&self) -> usize {
        let keys = match &self.body {
            BundleBody::Read { keys, .. } | BundleBody::Prepare { keys, .. } => keys.len(),
            BundleBody::Held { votes, .. } | BundleBody::Promised { votes, .. } => votes.len(),
            _ => 0,
        };
        self.weight().max(keys * KEY_COST_BYTES)
    }

    /// The round that it is about.
    #[must_use]
    pub fn ballot(&self) -> Ballot {
        match &self.body {
            BundleBody::Read { round: ballot, .. }
            | BundleBody::Held { round: ballot, .. }
            | BundleBody::Prepare { ballot, .. }
            | BundleBody::Promised { ballot, .. }
            | BundleBody::Accepted(ballot)
            | BundleBody::Noted(ballot)
            | BundleBody::Refused { ballot, .. }
            | BundleBody::Settled(ballot) => *ballot,
            BundleBody::Accept(bundle) | BundleBody::Learn(bundle) | BundleBody::Chosen(bundle) => bundle.ballot,
        }
    }

    /// The work of sending and handling it, in bytes. It takes fewer on the wire.
    #[must_use]
    pub fn weight(&self) -> usize {
        const REST: usize = 64;
        let vote = |vote: &Vote| match vote {
            Vote::Record { op: Some(op), .. } => KEY_COST_BYTES + op.weight(),
            _ => REST,
        };
        REST + match &self.body {
            BundleBody::Read { keys, .. } | BundleBody::Prepare { keys, .. } => {
                keys.iter().map(|key| key.as_str().len()).sum()
            }
            BundleBody::Held { votes, .. } => votes.iter().map(vote).sum(),
            BundleBody::Promised { votes, bundles, .. } => {
                votes.iter().map(vote).sum::<usize>() + bundles.iter().map(|(bundle, _)| bundle.cost()).sum::<usize>()
            }
            BundleBody::Accept(bundle) | BundleBody::Learn(bundle) | BundleBody::Chosen(bundle) => bundle.cost(),
            _ => 0,
        }
    }
}

//! Transactions over several keys of one shard (rule 14 of docs/protocol.md). The records that a transaction writes form a
//! *bundle*, which is accepted as a whole or not at all. Nothing is built on any of its records until a majority has noted that
//! the bundle is chosen. The bundle is then *settled*.
//!
//! ```text
//!  Proposer ── Prepare(keys) ──► Acceptor ×n    promises all of them at one ballot, or none
//!     │ ◄──── Promised ──────────────┘          what each key holds, and the bundles with intents on them
//!     │ resolve: complete what may be chosen, ignore what can no longer be
//!     ├────── Accept(bundle) ──► Acceptor ×n    leaves write intents, which block single-key rounds
//!     ├────── Learn(bundle) ───► Acceptor ×n    it is chosen: each acceptor notes that on disk
//!     ▼ a majority has noted it: settled
//!  Settled ──► all replicas: every part becomes its key's row, in one step
//! ```
//!
//! From the Accept until it is settled, a bundle leaves a *write intent* on each of its keys. The acceptor keeps the key's previous
//! record beneath the intent, so a bundle that never gets a majority needs no undo. A proposer that finds an intent completes or
//! supersedes that bundle, whether or not the bundle's own proposer is alive. There is no coordinator, and safety needs no locks.
//!
//! A round with very many keys or bytes is slow, so faster rounds would keep outbidding it. Such a round *claims* its keys: for a limited
//! time the acceptors refuse other rounds on them (`claims.rs`). Claims only serve progress.
//!
//! This file defines the bundle and its messages. The acceptor's side begins in `acceptor.rs`, and the proposer's in `proposer.rs`.

mod acceptor;
mod claims;
mod conditional;
mod heavy;
mod index;
mod learner;
mod pipeline;
mod proposer;
mod resolve;
mod retry;
mod round;
mod scheduling;
mod settling;
#[cfg(test)]
mod tests;
mod timing;
mod tries;
mod waiting;
mod withheld;

pub use claims::Claims;
pub use heavy::check_transaction_size;
pub(super) use heavy::time_for_bytes;
pub(super) use index::Bundles;
pub use learner::{Learner, LearnerStep};
pub(super) use round::Transactions;
pub use round::WantedValues;
#[cfg(test)]
pub(super) use tries::new_records;

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::base::Base;
use super::message::{Address, Refusal};
use super::record::{Lineage, Record, Vote};
use crate::cluster::flushes::Flushes;
use crate::messagepack::at_most;
use crate::store::transaction::{KEY_COST_BYTES, TRANSACTION_KEYS_MAX};
use crate::types::{Ballot, Key, RoundKind, ShardId};

/// The most keys that one round prepares: those of its transaction, plus those of the bundles whose intents it finds.
pub(super) const BUNDLE_KEYS_MAX: usize = 2 * TRANSACTION_KEYS_MAX;
/// The most keys in a round that nodes before protocol level 4 can read.
pub const LEGACY_ROUND_KEYS_MAX: usize = 1_024;

fn address(shard: &ShardId, key: &Key) -> Address {
    Address { shard: shard.clone(), key: key.clone() }
}

/// Records of several keys of one shard that are voted on as one.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Bundle {
    #[serde(rename = "s")]
    pub shard: ShardId,
    /// The ballot of the round that first proposed the bundle. It stays the same in later rounds.
    #[serde(rename = "i")]
    pub id: Ballot,
    /// The ballot of the current round. Every record of the bundle has this ballot.
    #[serde(rename = "b")]
    pub ballot: Ballot,
    /// Its records, in the order of their keys.
    #[serde(rename = "r", deserialize_with = "at_most::<_, _, BUNDLE_KEYS_MAX>")]
    pub records: Vec<(Key, Record)>,
}

impl Bundle {
    /// This bundle in a new round.
    fn reproposed_at(&self, ballot: Ballot, flushes: &Flushes) -> Self {
        let repropose = |(key, record): &(Key, Record)| {
            let lineage = Lineage::built_on(record.ballot, &record.lineage);
            let record = Record { ballot, upd: record.upd, op: record.op.clone(), lineage };
            (key.clone(), record.after_flush(flushes.version_for(&self.shard, key)))
        };
        let records = self.records.iter().map(repropose).collect();
        Self { shard: self.shard.clone(), id: self.id, ballot, records }
    }

    /// Whether the bundle is well-formed, and belongs to `shard`.
    fn is_well_formed(&self, shard: &ShardId) -> bool {
        self.shard == *shard
            && self.id <= self.ballot
            && !self.records.is_empty()
            && self.records.is_sorted_by(|(one, _), (next, _)| one < next)
            && self.records.iter().all(|(_, record)| record.ballot == self.ballot)
    }

    pub fn record(&self, key: &Key) -> Option<&Record> {
        let position = self.records.binary_search_by_key(&key, |(key, _)| key).ok()?;
        self.records.get(position).map(|(_, record)| record)
    }

    pub fn keys(&self) -> impl Iterator<Item = &Key> {
        self.records.iter().map(|(key, _)| key)
    }

    /// Whether a record with the ballot `base` may be of a bundle that was not settled when this one was built on it (`pipeline.rs`).
    fn may_follow(&self, base: Ballot) -> bool {
        base.kind() == RoundKind::Bundle && base.slot() == self.ballot.slot()
    }

    /// Makes the records of this chosen bundle the bases of their keys, unless those are newer.
    fn replace_older(&self, bases: &mut BTreeMap<Key, Base>) {
        for (key, record) in &self.records {
            if let Some(base) = bases.get_mut(key).filter(|base| base.ballot < record.ballot) {
                *base = Base::chosen(record);
            }
        }
    }

    /// The bytes of its keys and values.
    fn payload_bytes(&self) -> usize {
        self.records.iter().map(|(key, record)| key.as_str().len() + record.op.value_bytes()).sum()
    }

    /// An estimate of the work that the bundle causes, expressed in bytes: its payload, plus a fixed amount for each key.
    pub fn processing_cost(&self) -> usize {
        self.payload_bytes() + self.records.len() * KEY_COST_BYTES
    }
}

/// The body of a message about several keys.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum BundleBody {
    /// Asks what these keys hold, without asking for a promise.
    Read {
        /// Identifies the request. It is never used as a ballot.
        round: Ballot,
        /// The keys, sorted.
        #[serde(deserialize_with = "at_most::<_, _, BUNDLE_KEYS_MAX>")]
        keys: Vec<Key>,
    },
    /// Answers a `Read` with the state of all keys at one moment. None of them has a write intent.
    Held {
        round: Ballot,
        /// What the acceptor holds of each.
        #[serde(deserialize_with = "at_most::<_, _, BUNDLE_KEYS_MAX>")]
        votes: Vec<Vote>,
    },
    /// Asks for a promise on all of these keys.
    Prepare {
        ballot: Ballot,
        /// The keys, sorted.
        #[serde(deserialize_with = "at_most::<_, _, BUNDLE_KEYS_MAX>")]
        keys: Vec<Key>,
    },
    /// The promise that a `Prepare` asked for. Without votes, it is a [conditional Accept](Self::as_conditional_accept).
    Promised {
        ballot: Ballot,
        /// What the acceptor holds of each key, beneath any write intent.
        #[serde(deserialize_with = "at_most::<_, _, BUNDLE_KEYS_MAX>")]
        votes: Vec<Vote>,
        /// The bundles with intents on the keys, each with whether the acceptor knows it to be chosen.
        #[serde(deserialize_with = "at_most::<_, _, BUNDLE_KEYS_MAX>")]
        bundles: Vec<(Bundle, bool)>,
    },
    /// Asks for a vote for the whole bundle.
    Accept(Bundle),
    /// The vote: the bundle is on the acceptor's disk.
    Accepted(Ballot),
    /// Asks the acceptor to note on disk that the bundle is chosen.
    ///
    /// For a peer of protocol version 4 or later, the sender's driver leaves out the records. The receiver's driver puts them
    /// back from its own vote, before it handles the message (`quorum/core/bundles.rs`).
    Learn(Bundle),
    /// Answers a `Learn`: the acceptor has noted that the bundle is chosen, and had promised no higher ballot on any of its keys.
    Noted(Ballot),
    /// From an acceptor: refuses one of the requests above. From the round's own proposer: releases the round's claim.
    Refused {
        /// The round that was refused.
        ballot: Ballot,
        /// The ballot that the next try must exceed.
        above: Ballot,
        why: Refusal,
    },
    /// A majority has noted the bundle with this id. Its records are now the current records of their keys.
    Settled(Ballot),
    /// A settled bundle in full, for a node that may not have it.
    Chosen(Bundle),
}

impl BundleBody {
    fn conditional_accept(bundle: Bundle) -> Self {
        Self::Promised { ballot: bundle.ballot, votes: Vec::new(), bundles: vec![(bundle, false)] }
    }

    /// The bundle of a conditional Accept (rule 21). With it a proposer passes on its own replica's promise, whose votes are the first
    /// ballots of the records' lineages.
    pub fn as_conditional_accept(&self) -> Option<&Bundle> {
        let Self::Promised { ballot, votes, bundles } = self else { return None };
        let [(bundle, false)] = bundles.as_slice() else { return None };
        (votes.is_empty() && bundle.ballot == *ballot).then_some(bundle)
    }

    /// The bundle that an Accept of either kind asks a vote for.
    pub fn proposed_bundle(&self) -> Option<&Bundle> {
        if let Self::Accept(bundle) = self { Some(bundle) } else { self.as_conditional_accept() }
    }

    /// The message with which a proposer releases the claim of its round at `ballot`.
    fn release_claim(ballot: Ballot) -> Self {
        Self::Refused { ballot, above: Ballot::ZERO, why: Refusal::Outbid }
    }
}

/// One message about several keys of a shard.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct BundleMessage {
    #[serde(rename = "s")]
    pub shard: ShardId,
    /// The content of the message.
    #[serde(rename = "m")]
    pub body: BundleBody,
}

impl BundleMessage {
    /// Whether the message is valid only between nodes in the same epoch, as requests for votes and their answers are. See
    /// [`Body::requires_same_epoch`](super::Body::requires_same_epoch).
    #[must_use]
    pub fn requires_same_epoch(&self) -> bool {
        !matches!(self.body, BundleBody::Settled(_) | BundleBody::Chosen(_))
    }

    /// Whether every bundle in the message is well-formed, and belongs to the message's shard.
    #[must_use]
    pub fn is_well_formed(&self) -> bool {
        match &self.body {
            BundleBody::Accept(bundle) | BundleBody::Learn(bundle) | BundleBody::Chosen(bundle) => {
                bundle.is_well_formed(&self.shard)
            }
            BundleBody::Promised { bundles, .. } => {
                bundles.iter().all(|(bundle, _)| bundle.is_well_formed(&self.shard))
            }
            _ => true,
        }
    }

    /// Whether the message issues, promises or accepts a ballot. A restart must not forget that, so the ceiling has to cover the ballot.
    pub(super) fn must_be_under_ceiling(&self) -> bool {
        !matches!(self.body, BundleBody::Read { .. } | BundleBody::Held { .. } | BundleBody::Refused { .. })
            && self.requires_same_epoch()
    }

    /// The keys whose rows an acceptor needs in order to answer the message.
    #[must_use]
    pub fn keys(&self) -> Vec<Key> {
        match &self.body {
            BundleBody::Read { keys, .. } | BundleBody::Prepare { keys, .. } => keys.clone(),
            BundleBody::Learn(bundle) => bundle.keys().cloned().collect(),
            body => body.proposed_bundle().map_or_else(Vec::new, |bundle| bundle.keys().cloned().collect()),
        }
    }

    /// An estimate of the work of handling the message, expressed in bytes. The driver uses it to tell whether that will take long.
    /// It is the `transfer_cost`, but at least `KEY_COST_BYTES` for each key, since many short keys are expensive too.
    pub fn processing_cost(&self) -> usize {
        let keys = match &self.body {
            BundleBody::Read { keys, .. } | BundleBody::Prepare { keys, .. } => keys.len(),
            BundleBody::Held { votes, .. } | BundleBody::Promised { votes, .. } => votes.len(),
            _ => 0,
        };
        self.transfer_cost().max(keys * KEY_COST_BYTES)
    }

    /// The round that the message belongs to.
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

    /// The bytes that the message counts as in send queues and timeouts. This is an estimate, and its size on the wire is smaller.
    #[must_use]
    pub fn transfer_cost(&self) -> usize {
        // A flat estimate for the message's fixed fields, and for a vote that carries no operation.
        const FIXED_BYTES: usize = 64;
        let vote_cost = |vote: &Vote| match vote {
            Vote::Record { op: Some(op), .. } => KEY_COST_BYTES + op.value_bytes(),
            _ => FIXED_BYTES,
        };
        FIXED_BYTES
            + match &self.body {
                BundleBody::Read { keys, .. } | BundleBody::Prepare { keys, .. } => {
                    keys.iter().map(|key| key.as_str().len()).sum()
                }
                BundleBody::Held { votes, .. } => votes.iter().map(vote_cost).sum(),
                BundleBody::Promised { votes, bundles, .. } => {
                    votes.iter().map(vote_cost).sum::<usize>()
                        + bundles.iter().map(|(bundle, _)| bundle.processing_cost()).sum::<usize>()
                }
                BundleBody::Accept(bundle) | BundleBody::Learn(bundle) | BundleBody::Chosen(bundle) => {
                    bundle.processing_cost()
                }
                _ => 0,
            }
    }
}

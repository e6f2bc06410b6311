//! Records, which acceptors vote on, with their lineages, and the votes that acceptors report to a proposer. Also local
//! writes, which no acceptor has voted on yet.

use std::sync::Arc;

use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::messagepack::at_most;
use crate::store::StoredRow;
use crate::store::update::Op;
use crate::types::Ballot;

/// The most ballots in a lineage.
pub const LINEAGE_MAX: usize = 16;

/// The ballots that a record builds on, newest first. The first record of a key lists the ballot of the key's absence
/// ([`Ballot::ZERO`] or the GC floor), which shows that the list is complete.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Default, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Lineage(#[serde(deserialize_with = "read_lineage")] pub(super) Arc<[Ballot]>);

fn read_lineage<'de, D: Deserializer<'de>>(reader: D) -> Result<Arc<[Ballot]>, D::Error> {
    at_most::<_, _, LINEAGE_MAX>(reader).map(Arc::from)
}

/// What a lineage shows about one ballot.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Ancestry {
    /// The record has that ballot, or builds on it.
    BuiltOn,
    /// The record bypassed that ballot: a majority promised a higher one without having accepted it, so it is never chosen.
    Bypassed,
    /// The list is too short to tell.
    Unknown,
}

impl Lineage {
    /// The lineage of a record that builds on one at `base` with `lineage`.
    pub(super) fn built_on(base: Ballot, lineage: &Self) -> Self {
        let older = lineage.0.iter().copied().take(LINEAGE_MAX - 1);
        Self(std::iter::once(base).chain(older).collect())
    }

    /// How many ballots it names.
    pub(super) fn len(&self) -> usize {
        self.0.len()
    }

    /// What this lineage, of a record at `at`, shows about `ballot`.
    pub(super) fn ancestry(&self, at: Ballot, ballot: Ballot) -> Ancestry {
        if at == ballot || self.0.contains(&ballot) {
            return Ancestry::BuiltOn;
        }
        let oldest_known = self.0.last().copied().unwrap_or(at);
        if oldest_known < ballot { Ancestry::Bypassed } else { Ancestry::Unknown }
    }
}

/// A mutation with its round: what an acceptor accepts.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Deserialize)]
pub struct Record {
    #[serde(rename = "b")]
    pub ballot: Ballot,
    /// The version that clients see: the ballot of the round that first wrote it.
    #[serde(rename = "u")]
    pub upd: Ballot,
    /// Its effect on the key: a new value or a deletion.
    #[serde(rename = "o")]
    pub op: Op,
    /// What it builds on.
    #[serde(rename = "l")]
    pub lineage: Lineage,
}

/// Serialized as a list without field names, like an [`Address`](super::Address).
impl Serialize for Record {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let Self { ballot, upd, op, lineage } = self;
        (ballot, upd, op, lineage).serialize(serializer)
    }
}

impl Record {
    /// The ballot of the record that it was built on, if its lineage tells.
    #[must_use]
    pub fn base(&self) -> Option<Ballot> {
        self.lineage.0.first().copied()
    }

    /// Whether the record's round writes a new value, as opposed to completing an earlier write.
    pub fn is_new_value(&self) -> bool {
        self.upd == self.ballot && self.op.value().is_some()
    }

    /// Whether it builds directly on the record of this ballot.
    pub fn follows(&self, ballot: Ballot) -> bool {
        self.lineage.0.first() == Some(&ballot)
    }

    /// The ballot of the record that came next after the one of `ballot`, on the way to this one. `None` if the lineage does not show it.
    pub fn successor_of(&self, ballot: Ballot) -> Option<Ballot> {
        let ancestors = self.lineage.0.iter();
        let mut steps = ancestors.clone().zip(std::iter::once(&self.ballot).chain(ancestors));
        steps.find_map(|(base, next)| (*base == ballot).then_some(*next))
    }

    /// Whether both are the same record of the same ballot. A committed row outlives its lineage, so an empty lineage
    /// means "unknown" and matches any other.
    pub(super) fn is_same_vote(&self, other: &Self) -> bool {
        let lineages = self.lineage == other.lineage || self.lineage.len() == 0 || other.lineage.len() == 0;
        (self.ballot, self.upd, &self.op) == (other.ballot, other.upd, &other.op) && lineages
    }
}

/// A write that a node accepted without a quorum (rule 9 of docs/protocol.md). It is not a vote.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct LocalWrite {
    /// Its version, which stays the same whichever round gets it chosen.
    #[serde(rename = "u")]
    pub upd: Ballot,
    /// Its effect on the key: a new value or a deletion.
    #[serde(rename = "o")]
    pub op: Op,
}

/// What one acceptor holds for a key, as reported to a proposer.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum Vote {
    /// The acceptor has no record, and has everything that was chosen up to this GC floor.
    #[serde(rename = "a")]
    Absent(Ballot),
    /// A record. Its `op` is left out if the proposer already holds that version, or if it is a withheld value (rule 30).
    #[serde(rename = "r")]
    Record {
        #[serde(rename = "b")]
        ballot: Ballot,
        #[serde(rename = "u")]
        upd: Ballot,
        /// Its effect on the key: a new value or a deletion.
        #[serde(rename = "o")]
        op: Option<Op>,
        /// What it builds on.
        #[serde(rename = "l")]
        lineage: Lineage,
        /// True if this acceptor knows it to be chosen.
        #[serde(rename = "c")]
        chosen: bool,
    },
}

impl Vote {
    /// The vote for a pending or just chosen record. `proposer_version` is the version that the proposer has, whose value need not be sent.
    pub(super) fn of_record(record: &Record, chosen: bool, proposer_version: Option<Ballot>) -> Self {
        Self::Record {
            ballot: record.ballot,
            upd: record.upd,
            op: (proposer_version != Some(record.upd)).then(|| record.op.clone()),
            lineage: record.lineage.clone(),
            chosen,
        }
    }

    /// The vote for a committed row, with its lineage if that is still cached.
    pub(super) fn of_row(row: &StoredRow, lineage: Lineage, proposer_version: Option<Ballot>) -> Self {
        Self::Record {
            ballot: row.ballot,
            upd: row.upd,
            op: (proposer_version != Some(row.upd)).then(|| row.op.clone()),
            lineage,
            chosen: true,
        }
    }

    /// The ballot that this vote counts as: absence counts as its floor.
    pub(super) fn ballot(&self) -> Ballot {
        match self {
            Self::Absent(floor) => *floor,
            Self::Record { ballot, .. } => *ballot,
        }
    }

    /// Whether this vote alone proves that its record is chosen.
    pub(super) fn is_chosen(&self) -> bool {
        matches!(self, Self::Record { chosen: true, .. })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_lineage_tells_only_what_it_reaches() {
        let mut lineage = Lineage::built_on(Ballot::ZERO, &Lineage::default());
        for base in [10, 20, 30] {
            lineage = Lineage::built_on(Ballot(base), &lineage);
        }
        // A record at ballot 40, built on 30, 20, 10 and the absent key. The lineage is complete, so any other lower ballot was bypassed.
        let descent = |ballot| lineage.ancestry(Ballot(40), Ballot(ballot));
        assert_eq!(descent(40), Ancestry::BuiltOn);
        assert_eq!(descent(20), Ancestry::BuiltOn);
        assert_eq!(descent(25), Ancestry::Bypassed);
        assert_eq!(descent(5), Ancestry::Bypassed);
        assert_eq!(Lineage::default().ancestry(Ballot(40), Ballot(25)), Ancestry::Unknown);
    }

    #[test]
    fn a_lineage_is_bounded() {
        let mut lineage = Lineage::default();
        for base in 0..40 {
            lineage = Lineage::built_on(Ballot(base), &lineage);
        }
        assert_eq!(lineage.0.len(), LINEAGE_MAX);
        assert_eq!(lineage.ancestry(Ballot(40), Ballot(24)), Ancestry::BuiltOn);
        assert_eq!(lineage.ancestry(Ballot(40), Ballot(23)), Ancestry::Unknown);
    }
}

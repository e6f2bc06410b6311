//! Decides the records that were not known to be chosen, as a quorum read would have (rules 6 and 14 of docs/protocol.md). Pure.

use std::collections::{BTreeMap, BTreeSet};

use outrigger_protocol::replication::register::{Address, Record, Restored};
use outrigger_types::{Ballot, Key, ShardId};
use serde::{Deserialize, Serialize};

use crate::change::Row;

/// A record's ballot is its version in the log.
pub(super) fn row_of(key: Key, Record { ballot, upd, op, .. }: Record) -> Row {
    Row { key, op, version: ballot, backdated: (upd < ballot).then_some(upd) }
}

/// What some voters' journals have of each shard.
#[derive(Clone, Default, Serialize, Deserialize)]
pub(super) struct UndecidedByShard(pub(super) BTreeMap<ShardId, Undecided>);

#[derive(Clone, Default, Serialize, Deserialize)]
pub(super) struct Undecided {
    /// The open votes on single keys.
    votes: Vec<Row>,
    bundles: Vec<UnsettledBundle>,
}

/// The records of one transaction.
#[derive(Clone, Serialize, Deserialize)]
struct UnsettledBundle {
    /// It stays the same when a later round proposes the bundle again.
    id: Ballot,
    ballot: Ballot,
    /// The voter knew that it is chosen.
    is_noted: bool,
    rows: Vec<Row>,
}

impl UndecidedByShard {
    pub(super) fn of(Restored { pending, bundles, .. }: Restored) -> Self {
        let mut all = BTreeMap::<_, Undecided>::new();
        for (Address { shard, key }, record) in pending {
            all.entry(shard).or_default().votes.push(row_of(key, record));
        }
        for (bundle, is_noted) in bundles {
            let rows = bundle.records.into_iter().map(|(key, record)| row_of(key, record)).collect();
            let unsettled = UnsettledBundle { id: bundle.id, ballot: bundle.ballot, is_noted, rows };
            all.entry(bundle.shard).or_default().bundles.push(unsettled);
        }
        Self(all)
    }

    pub(super) fn add(&mut self, Self(other): Self) {
        for (shard, Undecided { votes, bundles }) in other {
            let own = self.0.entry(shard).or_default();
            own.votes.extend(votes);
            own.bundles.extend(bundles);
        }
    }

    /// Those of each shard are sorted.
    pub(super) fn keys(&self) -> Vec<(ShardId, Vec<Key>)> {
        let keys = |Undecided { votes, bundles }: &Undecided| {
            let rows = votes.iter().chain(bundles.iter().flat_map(|bundle| &bundle.rows));
            rows.map(|row| row.key.clone()).collect::<BTreeSet<_>>().into_iter().collect()
        };
        self.0.iter().map(|(shard, undecided)| (shard.clone(), keys(undecided))).collect()
    }
}

impl Undecided {
    /// The rows that replace stored ones, if these are a majority's records. `stored` has the highest ballot of each key in their files.
    pub(super) fn decide(self, stored: &BTreeMap<Key, Ballot>) -> Vec<Row> {
        let Self { votes, mut bundles } = self;
        let noted: BTreeSet<_> = bundles.iter().filter(|bundle| bundle.is_noted).map(|bundle| bundle.id).collect();
        // Only the last round of each bundle counts.
        bundles.sort_by_key(|bundle| std::cmp::Reverse((bundle.id, bundle.ballot)));
        bundles.dedup_by_key(|bundle| bundle.id);
        let mut newest = stored.clone();
        for row in votes.iter().chain(bundles.iter().flat_map(|bundle| &bundle.rows)) {
            let ballot = newest.entry(row.key.clone()).or_default();
            *ballot = row.version.max(*ballot);
        }
        // Nothing was built on a bundle before a majority had noted it. So one that is bypassed was never chosen, or is in the files.
        let is_bypassed = |bundle: &UnsettledBundle| {
            !noted.contains(&bundle.id) && bundle.rows.iter().any(|row| newest.get(&row.key) > Some(&bundle.ballot))
        };
        bundles.retain(|bundle| !is_bypassed(bundle));
        let mut rows: Vec<_> = votes.into_iter().chain(bundles.into_iter().flat_map(|bundle| bundle.rows)).collect();
        rows.retain(|row| Some(&row.version) > stored.get(&row.key));
        rows.sort_by(|one, other| (&one.key, other.version).cmp(&(&other.key, one.version)));
        rows.dedup_by(|later, first| later.key == first.key);
        rows
    }
}

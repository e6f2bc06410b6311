//! Interprets a majority's answers to a Read (`snapshot`) or a Prepare (`resolve`) of several keys. It finds what each key holds, and
//! whether an unsettled bundle has to be completed before the proposer may evaluate its transaction (rule 14 of docs/protocol.md).
//!
//! - A *bundle* is the records of one transaction. Its `id` is the ballot of its first round, and its `ballot` that of its latest round.
//! - A replica *notes* a bundle by recording on disk that the bundle is chosen. The bundle is *settled* once a majority has noted it, and
//!   nothing is built on its records before that.
//! - A replica that has accepted a bundle, and does not know it to be settled, has a *write intent* on each of its keys.
//! - A key's *own record* is its row or its single-key vote, regardless of any intent. A replica reports the own records, and separately
//!   the bundles with intents on the keys.
//! - A key's *base* is the highest own record among the majority's answers.

use std::collections::{BTreeMap, BTreeSet};

use super::Bundle;
use crate::cluster::membership::Quorums;
use crate::replication::register::base::{Base, VoteTally};
use crate::replication::register::record::Vote;
use crate::types::{Ballot, Key};

/// One replica's answer to a Prepare.
#[derive(Debug, Clone)]
#[cfg_attr(test, derive(Hash))]
pub(super) struct Promise {
    /// One vote for each key, in the order of the keys.
    pub(super) votes: Vec<Vote>,
    /// The bundles with intents on the keys, each with whether the replica has noted that it is chosen.
    pub(super) bundles: Vec<(Bundle, bool)>,
}

/// The proposer's next step after a Prepare.
#[derive(Debug)]
pub(super) enum Resolved {
    /// A bundle that may be chosen has keys that were not prepared. Completing it needs promises on those too.
    NeedsMoreKeys {
        /// The keys that were prepared, plus those of all bundles that may be chosen.
        all_keys: BTreeSet<Key>,
        /// The latest bundle with keys that were not prepared.
        latest: Bundle,
    },
    /// This bundle may be chosen, so it has to be completed. It comes with what the keys hold without it.
    MustComplete(Bundle, BaseState),
    /// No bundle has to be completed. The transaction can be evaluated on this state.
    Ready(BaseState),
}

/// What the keys hold, as the input of a transaction.
#[derive(Debug)]
pub(super) struct BaseState {
    pub(super) bases: BTreeMap<Key, Base>,
    /// Bundles that are settled, though some replica still has their intents. That replica accepts nothing on their keys until it is
    /// notified.
    pub(super) settled_bundles: Vec<Bundle>,
    /// Everything in `bases` is certainly chosen, and the keys have no intent that another proposer might still try to complete.
    pub(super) is_certain: bool,
    /// The keys held this state together at one moment.
    pub(super) is_snapshot: bool,
}

/// What one replica knew to be chosen on one key.
#[derive(Clone, Copy, PartialEq, Eq)]
enum KnownChosen {
    /// The record with this ballot.
    Record(Ballot),
    /// The key's absence, as of this GC floor. The floor matters: if two replicas report different floors, a record may have been written,
    /// deleted and garbage-collected between their answers.
    Absence(Ballot),
}

impl KnownChosen {
    /// `None` if the replica does not know whether the record that it voted for is chosen.
    fn of(vote: &Vote) -> Option<Self> {
        match vote {
            Vote::Absent(floor) => Some(Self::Absence(*floor)),
            Vote::Record { ballot, chosen, .. } => chosen.then_some(Self::Record(*ballot)),
        }
    }
}

/// The bases of the keys at one moment, if a majority reports the same record for each key and knows all of them to be chosen. `replies`
/// has each replica's votes by its slot, in the order of `keys`.
///
/// That moment is when the first of these replicas answered. All the records were chosen by then, and no newer one was: a newer record
/// needs the vote of one of these replicas, and none had given it when it answered.
pub(super) fn snapshot(
    keys: &[Key],
    replies: &BTreeMap<usize, Vec<Vote>>,
    quorums: &Quorums,
) -> Option<BTreeMap<Key, Base>> {
    find_bases(keys, &agreeing_majority(replies, quorums)?.iter().copied(), quorums)
}

/// The slots and votes of the replicas of a [`snapshot`].
pub(super) fn agreeing_majority<'a>(
    replies: &'a BTreeMap<usize, Vec<Vote>>,
    quorums: &Quorums,
) -> Option<Vec<(usize, &'a [Vote])>> {
    // What each replica knew to be chosen. A replica with an undecided vote on any key is left out.
    let mut states: BTreeMap<usize, Vec<KnownChosen>> = BTreeMap::new();
    for (voter, votes) in replies {
        if let Some(state) = votes.iter().map(KnownChosen::of).collect() {
            states.insert(*voter, state);
        }
    }
    let has_state = |voter: usize, state: &Vec<KnownChosen>| states.get(&voter) == Some(state);
    let majority_state = states.values().find(|state| quorums.is_met(|voter| has_state(voter, state)))?;
    let majority = replies.iter().filter(|(voter, _)| has_state(**voter, majority_state));
    Some(majority.map(|(voter, votes)| (*voter, votes.as_slice())).collect())
}

/// Each key's base. `replies` has each replica's slot and its votes, in the order of `keys`. `None` if no replica sent a needed value.
pub(super) fn find_bases<'a>(
    keys: &[Key],
    replies: &(impl Iterator<Item = (usize, &'a [Vote])> + Clone),
    quorums: &Quorums,
) -> Option<BTreeMap<Key, Base>> {
    let (required_replica, local_record) = (None, None);
    let mut bases = BTreeMap::new();
    for (index, key) in keys.iter().enumerate() {
        let votes = replies.clone().filter_map(|(voter, votes)| Some((voter, votes.get(index)?.clone())));
        let tally = VoteTally { votes: votes.collect(), refused: BTreeMap::new() };
        bases.insert(key.clone(), tally.base(quorums, required_replica, local_record)?);
    }
    Some(bases)
}

/// Decides the next step from a majority's promises on `keys`. Returns `None` if no replica sent a value that is needed.
pub(super) fn resolve(keys: &[Key], promises: &BTreeMap<usize, Promise>, quorums: &Quorums) -> Option<Resolved> {
    let replies = promises.iter().map(|(voter, promise)| (*voter, promise.votes.as_slice()));
    let mut bases = find_bases(keys, &replies, quorums)?;
    let reports = merge_reports(promises);
    let view = MajorityView {
        bases: &bases,
        newest_intents: highest_ballot_by_key(reports.iter().map(|report| report.bundle)),
    };

    // Only the bundles that may be chosen need all their keys prepared. One newer record rules a bundle out, whatever its other keys hold.
    let open_bundles = || reports.iter().map(|report| report.bundle).filter(|bundle| view.may_be_chosen(bundle));
    let is_fully_prepared = |bundle: &Bundle| bundle.keys().all(|key| bases.contains_key(key));
    if let Some(latest) = open_bundles().find(|bundle| !is_fully_prepared(bundle)) {
        let all_keys = keys.iter().chain(open_bundles().flat_map(Bundle::keys)).cloned().collect();
        return Some(Resolved::NeedsMoreKeys { all_keys, latest: latest.clone() });
    }

    let mut latest_open = None;
    let mut settled_bundles = Vec::new();
    let mut overwritten_keys = Vec::new();
    let mut has_orphaned_intent = false;
    for report in &reports {
        match view.classify(report) {
            BundleState::Open => latest_open = latest_open.or(Some(report.bundle)),
            BundleState::Settled => settled_bundles.push(report.bundle.clone()),
            BundleState::Orphaned => has_orphaned_intent = true,
            BundleState::Overwritten => overwritten_keys.extend(report.bundle.keys()),
        }
    }
    for key in overwritten_keys {
        // The replica that reported the bundle lacks the newer row. Clearing this flag makes the proposer announce that row.
        if let Some(base) = bases.get_mut(key) {
            base.reported_chosen = false;
        }
    }
    settled_bundles.iter().for_each(|bundle| bundle.replace_older(&mut bases));

    let is_certain = !has_orphaned_intent && bases.values().all(|base| base.is_chosen);
    let is_snapshot = is_consistent_snapshot(keys, promises);
    let base_state = BaseState { bases, settled_bundles, is_certain, is_snapshot };
    Some(match latest_open {
        Some(bundle) => Resolved::MustComplete(bundle.clone(), base_state),
        None => Resolved::Ready(base_state),
    })
}

/// The replicas' combined reports of one bundle.
struct BundleReport<'a> {
    /// The bundle as of the latest round that any replica reports.
    bundle: &'a Bundle,
    /// Some replica has noted that the bundle is chosen.
    is_noted_chosen: bool,
}

/// One report for every bundle that any replica has named, the latest round first.
fn merge_reports(promises: &BTreeMap<usize, Promise>) -> Vec<BundleReport<'_>> {
    let mut by_id: BTreeMap<Ballot, BundleReport<'_>> = BTreeMap::new();
    for (bundle, is_noted_chosen) in promises.values().flat_map(|promise| &promise.bundles) {
        let report = by_id.entry(bundle.id).or_insert(BundleReport { bundle, is_noted_chosen: false });
        report.is_noted_chosen |= is_noted_chosen;
        if bundle.ballot > report.bundle.ballot {
            report.bundle = bundle;
        }
    }
    let mut reports: Vec<_> = by_id.into_values().collect();
    reports.sort_by_key(|report| std::cmp::Reverse(report.bundle.ballot));
    reports
}

/// What has become of a bundle whose intent some replica still has. The first row that matches applies:
///
/// | the majority reports | state |
/// | --- | --- |
/// | some base is older than the bundle, and none of its keys has anything newer | `Open` |
/// | a replica has noted the bundle | `Settled` |
/// | some base is older than the bundle, or some key has no row | `Orphaned` |
/// | every base is at least as new as the bundle | `Overwritten` |
enum BundleState {
    /// It may be chosen, so it has to be completed.
    Open,
    /// It is chosen and settled, so its records count.
    Settled,
    /// It is not to be completed, and only a new write of its keys removes its intents.
    Orphaned,
    /// Its keys have rows that are at least as new. Announcing those removes its intents.
    Overwritten,
}

/// What the majority has reported, as needed to classify a bundle.
struct MajorityView<'a> {
    /// The base of each key that was prepared.
    bases: &'a BTreeMap<Key, Base>,
    /// For each key of a reported bundle, the highest ballot of such a bundle.
    newest_intents: BTreeMap<&'a Key, Ballot>,
}

impl MajorityView<'_> {
    /// Whether the bundle is newer than the base of at least one of its keys.
    fn is_newer_than_some_base(&self, bundle: &Bundle) -> bool {
        bundle.keys().any(|key| self.bases.get(key).is_some_and(|base| base.ballot < bundle.ballot))
    }

    /// Whether one of the bundle's keys has a newer record or a newer intent.
    fn has_newer_on_some_key(&self, bundle: &Bundle) -> bool {
        let newest = |key: &Key| self.newest_intents.get(key).copied().max(self.bases.get(key).map(|base| base.ballot));
        bundle.keys().any(|key| newest(key) > Some(bundle.ballot))
    }

    fn may_be_chosen(&self, bundle: &Bundle) -> bool {
        self.is_newer_than_some_base(bundle) && !self.has_newer_on_some_key(bundle)
    }

    fn classify(&self, report: &BundleReport<'_>) -> BundleState {
        let bundle = report.bundle;
        if self.may_be_chosen(bundle) {
            return BundleState::Open;
        }
        // The bundle's records are rows already, or one of its keys has something newer. For a chosen bundle, both can happen only after
        // it is settled. So if a replica has noted it as chosen, it is settled.
        if report.is_noted_chosen {
            return BundleState::Settled;
        }
        // None of these replicas still reports a note. The bundle's records can be ignored in both possible cases:
        // - It was settled. Then one of these replicas had a note, and has since turned the bundle into rows, which the bases include.
        // - It was not settled. Then it will never be chosen, because a majority has promised a newer round.
        // What remains is to find out how its intents can be removed.
        let is_absent = |key: &Key| self.bases.get(key).is_some_and(|base| base.version_and_op.is_none());
        if self.is_newer_than_some_base(bundle) || bundle.keys().any(is_absent) {
            // Some key has no row that would replace the intent: its row is older, or was a deletion that has been garbage-collected.
            BundleState::Orphaned
        } else {
            BundleState::Overwritten
        }
    }
}

/// Whether all of these replicas knew the same records to be chosen when they promised. If not, their answers are from different moments,
/// and the keys may never have held the combined state: other nodes may have written one key and then the other, with ballots in the
/// opposite order.
fn is_consistent_snapshot(keys: &[Key], promises: &BTreeMap<usize, Promise>) -> bool {
    let mut states = promises.values().map(|promise| known_state(keys, promise));
    let first = states.next().flatten();
    first.is_some() && states.all(|other| other == first)
}

/// What one replica knew to be chosen on each key: a bundle that it has noted as chosen, if that is newer, or else the key's own record.
/// `None` if its newest vote on some key is undecided.
fn known_state(keys: &[Key], promise: &Promise) -> Option<Vec<KnownChosen>> {
    let noted_bundles =
        promise.bundles.iter().filter(|(_, is_noted_chosen)| *is_noted_chosen).map(|(bundle, _)| bundle);
    let noted_ballots = highest_ballot_by_key(noted_bundles);
    let known_on_key = |(key, vote): (&Key, &Vote)| match noted_ballots.get(key) {
        Some(ballot) if *ballot > vote.ballot() => Some(KnownChosen::Record(*ballot)),
        _ => KnownChosen::of(vote),
    };
    keys.iter().zip(&promise.votes).map(known_on_key).collect()
}

/// For each key of these bundles, the highest ballot of a bundle that has the key.
fn highest_ballot_by_key<'a>(bundles: impl Iterator<Item = &'a Bundle>) -> BTreeMap<&'a Key, Ballot> {
    let mut highest = BTreeMap::new();
    for bundle in bundles {
        for key in bundle.keys() {
            let ballot = highest.entry(key).or_insert(bundle.ballot);
            *ballot = bundle.ballot.max(*ballot);
        }
    }
    highest
}

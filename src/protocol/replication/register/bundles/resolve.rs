//! What a majority's promises on several keys tell: what each key holds for certain, and what has to be brought to an end first.

use std::collections::{BTreeMap, BTreeSet};

use super::Bundle;
use crate::cluster::membership::Quorums;
use crate::replication::register::record::Vote;
use crate::replication::register::round::{Base, VoteTally};
use crate::types::{Ballot, Key};

/// What one replica said when it promised.
#[derive(Debug, Clone)]
#[cfg_attr(test, derive(Hash))]
pub(super) struct Promise {
    /// Of each key, in their order.
    pub(super) votes: Vec<Vote>,
    /// What lies on them, and whether it knows that to be chosen.
    pub(super) bundles: Vec<(Bundle, bool)>,
}

/// What several keys hold at one moment, where a majority tells the same of each and every one of these replicas knew it to be
/// chosen. When the first of them answered all of it was chosen then, and nothing newer was: that needs one of them, and each
/// of them answered later.
pub(super) fn snapshot(
    keys: &[Key],
    held: &BTreeMap<usize, Vec<Vote>>,
    quorums: &Quorums,
) -> Option<BTreeMap<Key, Base>> {
    let told = |votes: &[Vote]| votes.iter().map(chosen).collect::<Option<Vec<_>>>();
    let told: BTreeMap<usize, _> = held.iter().filter_map(|(voter, votes)| Some((*voter, told(votes)?))).collect();
    let agreed = told.values().find(|one| quorums.is_met(|voter| told.get(&voter) == Some(one)))?;
    let agrees = |voter: &usize| told.get(voter) == Some(agreed);
    let base = |(place, key): (usize, &Key)| {
        let votes = held.iter().filter(|(voter, _)| agrees(voter));
        let votes = votes.filter_map(|(voter, votes)| Some((*voter, votes.get(place)?.clone()))).collect();
        Some((key.clone(), VoteTally { votes, refused: BTreeMap::new() }.base(quorums, None, None)?))
    };
    keys.iter().enumerate().map(base).collect()
}

/// What a replica knew to be chosen: a record, or the absence of one as of a floor. Where another floor is told elsewhere, a record may
/// have come and been forgotten between the two answers.
fn chosen(vote: &Vote) -> Option<(Ballot, bool)> {
    match vote {
        Vote::Absent(floor) => Some((*floor, false)),
        Vote::Record { ballot, chosen, .. } => chosen.then_some((*ballot, true)),
    }
}

/// Whether all of these replicas knew the same to be chosen when they promised. If not, their answers are of different moments, and there
/// may have been none at which the keys held all that together: others may have written one key and then the other, in rounds whose
/// numbers are in another order.
fn is_of_one_moment(keys: &[Key], promises: &BTreeMap<usize, Promise>) -> bool {
    let told = |promise: &Promise| -> Option<Vec<(Ballot, bool)>> {
        let known = latest_on(promise.bundles.iter().filter(|(_, is_known)| *is_known).map(|(bundle, _)| bundle));
        let told = |(key, vote): (&Key, &Vote)| {
            let known = known.get(key).copied().filter(|ballot| *ballot > vote.ballot());
            known.map_or_else(|| chosen(vote), |ballot| Some((ballot, true)))
        };
        keys.iter().zip(&promise.votes).map(told).collect()
    };
    let mut all = promises.values().map(told);
    let first = all.next().flatten();
    first.is_some() && all.all(|other| other == first)
}

/// The latest round of these bundles on each of their keys.
fn latest_on<'a>(bundles: impl Iterator<Item = &'a Bundle>) -> BTreeMap<&'a Key, Ballot> {
    let mut latest = BTreeMap::new();
    for bundle in bundles {
        for key in bundle.keys() {
            let ballot = latest.entry(key).or_insert(bundle.ballot);
            *ballot = bundle.ballot.max(*ballot);
        }
    }
    latest
}

/// What is to be done next.
#[derive(Debug)]
pub(super) enum Resolved {
    /// A bundle with more keys lies there: they have to be asked for as well.
    Wider {
        all: BTreeSet<Key>,
        /// The latest such bundle.
        latest: Bundle,
    },
    /// This lies on top of the ground and may be chosen, and nothing newer is on any of its keys.
    Complete(Bundle, Ground),
    /// Nothing stands on the ground.
    Ready(Ground),
}

/// What the keys hold, for a transaction to stand on.
#[derive(Debug)]
pub(super) struct Ground {
    pub(super) bases: BTreeMap<Key, Base>,
    /// Bundles that are chosen for certain, and that not all may have been told of. No replica accepts anything on top of these
    /// before it is.
    pub(super) took: Vec<Bundle>,
    /// Everything in `bases` is chosen for certain, and nothing lies on the keys that another proposer might take for alive.
    pub(super) is_certain: bool,
    /// It was so at one moment.
    pub(super) is_snapshot: bool,
}

/// All that is told of one bundle.
struct Reports<'a> {
    /// Of the latest round that anybody has it of.
    bundle: &'a Bundle,
    is_known: bool,
}

/// Works that out from the promises of a majority on `keys`. None where an effect is missing that nobody sent.
pub(super) fn resolve(keys: &[Key], promises: &BTreeMap<usize, Promise>, quorums: &Quorums) -> Option<Resolved> {
    let mut bases = BTreeMap::new();
    for (place, key) in keys.iter().enumerate() {
        let votes = promises.iter().filter_map(|(voter, promise)| Some((*voter, promise.votes.get(place)?.clone())));
        let tally = VoteTally { votes: votes.collect(), refused: BTreeMap::new() };
        bases.insert(key.clone(), tally.base(quorums, None, None)?);
    }
    let told = told(promises);
    // What lies beneath all that the keys themselves hold was settled, or passed over, long ago.
    let is_above = |bundle: &Bundle| bundle.keys().any(|key| bases.get(key).is_some_and(|b| b.ballot < bundle.ballot));
    let latest = latest_on(told.iter().map(|told| told.bundle));
    let newest = |key: &Key| latest.get(key).copied().max(bases.get(key).map(|base| base.ballot));
    let is_passed = |bundle: &Bundle| bundle.keys().any(|key| newest(key) > Some(bundle.ballot));
    // Of one that is passed, no other key can tell anything else. So the latest bundle needs no keys but its own, however many overlap.
    let may_be_open = |bundle: &&Bundle| is_above(bundle) && !is_passed(bundle);
    let open_ones = || told.iter().map(|told| told.bundle).filter(may_be_open);
    if let Some(wider) = open_ones().find(|bundle| !bundle.keys().all(|key| bases.contains_key(key))) {
        let all = keys.iter().chain(open_ones().flat_map(Bundle::keys)).cloned().collect();
        return Some(Resolved::Wider { all, latest: wider.clone() });
    }
    let is_absent = |key: &Key| bases.get(key).is_some_and(|base| base.record.is_none());
    let (mut open, mut took, mut overwritten, mut has_dead) = (None, Vec::new(), Vec::new(), false);
    for Reports { bundle, is_known } in &told {
        match (is_above(bundle), is_passed(bundle), is_known) {
            (true, false, _) => open = open.or(Some(*bundle)),
            // Something was built on it, or its records are rows somewhere. So a majority knows of it.
            (_, _, true) => took.push((*bundle).clone()),
            // A proposer that passed it had asked a majority that had not accepted it, and will not any more. Or it was built on: then
            // a replica that knows of it is among those asked, and has its records as rows.
            (true, true, false) => has_dead = true,
            // A replica that still has it is told by newer rows. For a deletion that was forgotten there is none: it is written once more.
            (false, _, false) if bundle.keys().any(is_absent) => has_dead = true,
            (false, _, false) => overwritten.extend(bundle.keys()),
        }
    }
    let open = open.cloned();
    for key in overwritten {
        // One replica knows the newer row, and the one that told of the bundle has yet to hear of it.
        if let Some(base) = bases.get_mut(key) {
            base.flagged = false;
        }
    }
    for (key, record) in took.iter().flat_map(|bundle| &bundle.records) {
        if let Some(base) = bases.get_mut(key).filter(|base| base.ballot < record.ballot) {
            *base = Base {
                ballot: record.ballot,
                lineage: record.lineage.clone(),
                record: Some((record.upd, record.op.clone())),
                proven: true,
                flagged: true,
            };
        }
    }
    let is_certain = !has_dead && bases.values().all(|base| base.proven);
    let is_snapshot = is_of_one_moment(keys, promises);
    let ground = Ground { bases, took, is_certain, is_snapshot };
    Some(match open {
        Some(bundle) => Resolved::Complete(bundle, ground),
        None => Resolved::Ready(ground),
    })
}

/// Every bundle that anybody has told of, the latest round first.
fn told(promises: &BTreeMap<usize, Promise>) -> Vec<Reports<'_>> {
    let mut told: BTreeMap<Ballot, Reports<'_>> = BTreeMap::new();
    for (bundle, is_known) in promises.values().flat_map(|promise| &promise.bundles) {
        let one = told.entry(bundle.id).or_insert(Reports { bundle, is_known: false });
        one.is_known |= is_known;
        if bundle.ballot > one.bundle.ballot {
            one.bundle = bundle;
        }
    }
    let mut told: Vec<_> = told.into_values().collect();
    told.sort_by_key(|told| std::cmp::Reverse(told.bundle.ballot));
    told
}

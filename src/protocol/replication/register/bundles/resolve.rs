//! Interprets a majority's answers to a Prepare or Read of several keys (rule 14 of docs/protocol.md): what each key holds, and whether an
//! unsettled bundle has to be completed before the proposer may evaluate its transaction.
//!
//! A replica reports two things: each key's own record, and the *write intents* on the keys, which are bundles that it has accepted and
//! that are not settled. The highest own record of a key is its *base*. A bundle above the bases may have been chosen, so it is completed
//! first, unless something newer on one of its keys has superseded it. `snapshot` handles a Read, and `resolve` a Prepare.

use std::collections::{BTreeMap, BTreeSet};

use super::Bundle;
use crate::cluster::membership::Quorums;
use crate::replication::register::record::Vote;
use crate::replication::register::round::{Base, VoteTally};
use crate::types::{Ballot, Key};

/// One replica's answer to a Prepare.
#[derive(Debug, Clone)]
#[cfg_attr(test, derive(Hash))]
pub(super) struct Promise {
    /// One vote for each key, in the order of the keys.
    pub(super) votes: Vec<Vote>,
    /// The bundles with intents on the keys, each with whether the replica knows it to be chosen.
    pub(super) bundles: Vec<(Bundle, bool)>,
}

/// The state of several keys at one moment, if a majority reports the same record for each key and knows all of them to be
/// chosen. That moment is when the first of these replicas answered. All the records were chosen by then, and no newer one
/// was: a newer record needs the vote of one of these replicas, and none had given it when it answered.
/// `held` has each replica's votes by its slot, in the order of `keys`.
pub(super) fn snapshot(
    keys: &[Key],
    held: &BTreeMap<usize, Vec<Vote>>,
    quorums: &Quorums,
) -> Option<BTreeMap<Key, Base>> {
    // Keep the replicas that have no open vote on any key, then look for a list of records that a quorum of them shares.
    let reported = |votes: &[Vote]| votes.iter().map(chosen).collect::<Option<Vec<_>>>();
    let reported: BTreeMap<usize, _> =
        held.iter().filter_map(|(voter, votes)| Some((*voter, reported(votes)?))).collect();
    let agreed = reported.values().find(|one| quorums.is_met(|voter| reported.get(&voter) == Some(one)))?;
    let agrees = |voter: &usize| reported.get(voter) == Some(agreed);
    let base = |(index, key): (usize, &Key)| {
        let votes = held.iter().filter(|(voter, _)| agrees(voter));
        let votes = votes.filter_map(|(voter, votes)| Some((*voter, votes.get(index)?.clone()))).collect();
        Some((key.clone(), VoteTally { votes, refused: BTreeMap::new() }.base(quorums, None, None)?))
    };
    keys.iter().enumerate().map(base).collect()
}

/// What a replica knew to be chosen: `(ballot, true)` for a record, `(GC floor, false)` for the key's absence, and `None` for an open vote.
/// The floor matters: if two replicas report different floors, a record may have been written, deleted and garbage-collected between their
/// answers.
fn chosen(vote: &Vote) -> Option<(Ballot, bool)> {
    match vote {
        Vote::Absent(floor) => Some((*floor, false)),
        Vote::Record { ballot, chosen, .. } => chosen.then_some((*ballot, true)),
    }
}

/// Whether all of these replicas knew the same records to be chosen when they promised. If not, their answers are from different moments,
/// and the keys may never have held the combined state: other nodes may have written one key and then the other, with ballots in the
/// opposite order.
fn is_of_one_moment(keys: &[Key], promises: &BTreeMap<usize, Promise>) -> bool {
    let reported = |promise: &Promise| -> Option<Vec<(Ballot, bool)>> {
        // What one replica knew to be chosen on each key: a bundle noted as chosen, if that is newer, or else the key's own record.
        let known = latest_on(promise.bundles.iter().filter(|(_, is_known)| *is_known).map(|(bundle, _)| bundle));
        let reported = |(key, vote): (&Key, &Vote)| {
            let known = known.get(key).copied().filter(|ballot| *ballot > vote.ballot());
            known.map_or_else(|| chosen(vote), |ballot| Some((ballot, true)))
        };
        keys.iter().zip(&promise.votes).map(reported).collect()
    };
    let mut all = promises.values().map(reported);
    let first = all.next().flatten();
    first.is_some() && all.all(|other| other == first)
}

/// For each key of these bundles, the highest ballot of a bundle that has the key.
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

/// The proposer's next step.
#[derive(Debug)]
pub(super) enum Resolved {
    /// A bundle that may be chosen has more keys than were prepared. Those keys have to be prepared as well.
    Wider {
        all: BTreeSet<Key>,
        /// The latest such bundle.
        latest: Bundle,
    },
    /// This bundle may be chosen, and none of its keys has anything newer, so it has to be completed. It comes with the base state beneath.
    Complete(Bundle, BaseState),
    /// No bundle has to be completed. The transaction can be evaluated on this base state.
    Ready(BaseState),
}

/// The base state: what the keys hold, as the input of a transaction.
#[derive(Debug)]
pub(super) struct BaseState {
    pub(super) bases: BTreeMap<Key, Base>,
    /// Bundles that are certainly chosen, but that some replicas may not know to be settled. Such a replica accepts nothing on
    /// their keys until it is notified.
    pub(super) took: Vec<Bundle>,
    /// Everything in `bases` is certainly chosen, and the keys have no intent that another proposer might still try to complete.
    pub(super) is_certain: bool,
    /// The keys held this state together at one moment.
    pub(super) is_snapshot: bool,
}

/// The replicas' combined reports of one bundle.
struct Reports<'a> {
    /// The bundle as of the latest round that any replica reports.
    bundle: &'a Bundle,
    /// Some replica has noted that the bundle is chosen.
    is_known: bool,
}

/// Decides the next step from a majority's promises on `keys`. Returns `None` if no replica sent a value that is needed.
pub(super) fn resolve(keys: &[Key], promises: &BTreeMap<usize, Promise>, quorums: &Quorums) -> Option<Resolved> {
    // Step 1: find each key's base, leaving intents aside.
    // `base` takes the highest vote. Its two `None`s mean that no particular replica must have answered, and that no local record supplies
    // the value.
    let mut bases = BTreeMap::new();
    for (index, key) in keys.iter().enumerate() {
        let votes = promises.iter().filter_map(|(voter, promise)| Some((*voter, promise.votes.get(index)?.clone())));
        let tally = VoteTally { votes: votes.collect(), refused: BTreeMap::new() };
        bases.insert(key.clone(), tally.base(quorums, None, None)?);
    }
    // Step 2: find the bundles that may still be open. To complete one, the round needs promises on all of that bundle's keys.
    let reported = reported(promises);
    // A bundle that is not above the record of any of its keys was settled or superseded long ago.
    let is_above = |bundle: &Bundle| bundle.keys().any(|key| bases.get(key).is_some_and(|b| b.ballot < bundle.ballot));
    let latest = latest_on(reported.iter().map(|reported| reported.bundle));
    let newest = |key: &Key| latest.get(key).copied().max(bases.get(key).map(|base| base.ballot));
    // Superseded: one of its keys has a newer record or a newer intent.
    let is_superseded = |bundle: &Bundle| bundle.keys().any(|key| newest(key) > Some(bundle.ballot));
    // Once a bundle is superseded on one key, its other keys cannot change that verdict. So the latest bundle needs only its own keys,
    // however many bundles overlap.
    let may_be_open = |bundle: &&Bundle| is_above(bundle) && !is_superseded(bundle);
    let open_ones = || reported.iter().map(|reported| reported.bundle).filter(may_be_open);
    if let Some(wider) = open_ones().find(|bundle| !bundle.keys().all(|key| bases.contains_key(key))) {
        let all = keys.iter().chain(open_ones().flat_map(Bundle::keys)).cloned().collect();
        return Some(Resolved::Wider { all, latest: wider.clone() });
    }
    let is_absent = |key: &Key| bases.get(key).is_some_and(|base| base.record.is_none());
    // Step 3: classify each bundle, latest first. `open`: the latest that has to be completed. `took`: those that took effect.
    // `overwritten`: keys whose newer row a replica lacks. `has_dead`: an intent remains that only a new write removes.
    let (mut open, mut took, mut overwritten, mut has_dead) = (None, Vec::new(), Vec::new(), false);
    for Reports { bundle, is_known } in &reported {
        match (is_above(bundle), is_superseded(bundle), is_known) {
            // Newer than a base, and not superseded: it may be chosen.
            (true, false, _) => open = open.or(Some(*bundle)),
            // Something was built on the bundle, or its records are rows on some replica. So a majority has noted it.
            (_, _, true) => took.push((*bundle).clone()),
            // The proposer that superseded the bundle had promises from a majority that had not accepted it, and now never will. Or
            // the bundle was built on: then one of the replicas asked here knows of it, and has its records as rows.
            (true, true, false) => has_dead = true,
            // Newer rows remove the intent from a replica that still has it. A garbage-collected deletion has no row, so it is written
            // again.
            (false, _, false) if bundle.keys().any(is_absent) => has_dead = true,
            (false, _, false) => overwritten.extend(bundle.keys()),
        }
    }
    let open = open.cloned();
    for key in overwritten {
        // The replica that reported the bundle lacks the newer row. A base that is not `flagged` as known to be chosen gets announced.
        if let Some(base) = bases.get_mut(key) {
            base.flagged = false;
        }
    }
    // Step 4: the records of bundles that took effect replace older bases. They are certainly chosen (`proven`).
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
    let base_state = BaseState { bases, took, is_certain, is_snapshot };
    Some(match open {
        Some(bundle) => Resolved::Complete(bundle, base_state),
        None => Resolved::Ready(base_state),
    })
}

/// Every bundle that any replica reported, the latest round first.
fn reported(promises: &BTreeMap<usize, Promise>) -> Vec<Reports<'_>> {
    let mut reported: BTreeMap<Ballot, Reports<'_>> = BTreeMap::new();
    for (bundle, is_known) in promises.values().flat_map(|promise| &promise.bundles) {
        let one = reported.entry(bundle.id).or_insert(Reports { bundle, is_known: false });
        one.is_known |= is_known;
        if bundle.ballot > one.bundle.ballot {
            one.bundle = bundle;
        }
    }
    let mut reported: Vec<_> = reported.into_values().collect();
    reported.sort_by_key(|reported| std::cmp::Reverse(reported.bundle.ballot));
    reported
}

//! The acceptor's answers in a round over several keys: Read, Prepare, Accept and Learn (rule 14 of docs/protocol.md). It promises or
//! accepts all keys, or none. `settling.rs` has the last step, which turns the records into rows.
//!
//! - A *bundle* is the records of one transaction. An acceptor *notes* it by writing to its journal that the bundle is chosen. The bundle
//!   is *settled* once a majority has noted it.
//! - Until then it has a *write intent* on each of its keys, which blocks single-key rounds.
//! - A request is refused as `Outbid` if its ballot is too low, and as `Bundled` if a write intent is in the way. A ballot is also a
//!   timestamp, and one far in the future is refused as `ClockAhead`.
//! - Each answer is `Sealed`: it may be sent only once the journal is durable up to a given position, an `Lsn`.
//! - `stored` is what the shard holds of each key, in the order of the keys.

use std::collections::BTreeSet;
use std::time::Duration;

use super::index::UnsettledBundle;
use super::{Bundle, BundleBody, address};
use crate::clock::Now;
use crate::replication::register::acceptor::{Acceptor, Entry};
use crate::replication::register::message::{Address, Refusal};
use crate::replication::register::rules::{BrokenRule, BundleEntry};
use crate::replication::register::sealed::{Lsn, Sealed};
use crate::store::Stored;
use crate::types::{Ballot, Key, ShardId};

/// A request about several keys does not say which versions its proposer already has, so every vote includes its value. The driver
/// may then take large ones out (`withheld.rs`).
const NO_PROPOSER_VERSION: Option<Ballot> = None;

/// The ballots that can block a bundle. Each field is the maximum over all keys of the bundle.
#[derive(Debug, Default)]
struct BlockingBallots {
    /// Accepted for a single key, or in another bundle.
    accepted: Ballot,
    promised: Ballot,
    /// Every ballot up to this one is refused, because of a restart or a garbage collection.
    floor: Ballot,
    /// One of the keys has an intent of another bundle that is known to be chosen.
    has_chosen_intent: bool,
}

impl BlockingBallots {
    /// The ballot that a retry must exceed.
    fn highest(&self) -> Ballot {
        self.accepted.max(self.promised).max(self.floor)
    }

    /// An Accept's ballot may equal the promise, which is then the round's own. It must exceed everything else.
    fn allows_accept(&self, ballot: Ballot) -> bool {
        ballot >= self.promised && ballot > self.accepted && ballot > self.floor
    }

    /// A Learn requires only that no later round has begun on the keys. A restart forgets promises, so any ballot up to the floor may
    /// have been overtaken by one.
    fn allows_learn(&self, ballot: Ballot) -> bool {
        ballot >= self.promised && ballot >= self.accepted && ballot > self.floor
    }
}

impl Acceptor {
    /// Whether the key has a write intent that is newer than its own record. If so, single-key rounds are refused.
    pub(in crate::replication::register) fn has_write_intent(&self, address: &Address, stored: &Stored) -> bool {
        let intent_ballot = self.bundles.intent_ballot(address);
        let record_ballot = || self.single_key_vote_ballot(address).max(stored.ballot());
        intent_ballot > Ballot::ZERO && intent_ballot > record_ballot()
    }

    /// The bundle whose write intent blocks the key, and since when this node has it.
    pub fn blocking_bundle(&self, address: &Address, stored: &Stored) -> Option<(&Bundle, Duration)> {
        let unsettled = self.bundles.with_intent_on(address)?;
        self.has_write_intent(address, stored).then_some((&unsettled.bundle, unsettled.since))
    }

    /// The ballot of the key's record that this node has voted for, outside of any unsettled bundle, and not yet stored. Zero if none.
    pub(super) fn single_key_vote_ballot(&self, address: &Address) -> Ballot {
        self.pending_vote(address).map_or(Ballot::ZERO, |pending| pending.record.ballot)
    }

    /// Collects the ballots that could block this bundle. Intents of the bundle itself, from an earlier round, do not count.
    fn blocking_ballots(&self, bundle: &Bundle, stored: &[Stored]) -> BlockingBallots {
        let mut blocking = BlockingBallots::default();
        for (key, stored) in bundle.keys().zip(stored) {
            let address = address(&bundle.shard, key);
            let other_bundle =
                self.bundles.with_intent_on(&address).filter(|unsettled| unsettled.bundle.id != bundle.id);
            let other_intent = other_bundle.map_or(Ballot::ZERO, |unsettled| unsettled.bundle.ballot);
            let promised = self.keys.get(&address).map_or(Ballot::ZERO, |state| state.promised);
            let accepted = self.single_key_vote_ballot(&address).max(stored.ballot()).max(other_intent);
            blocking.accepted = blocking.accepted.max(accepted);
            blocking.promised = blocking.promised.max(promised);
            blocking.floor = blocking.floor.max(self.refused_upto(&address, stored));
            blocking.has_chosen_intent |= other_bundle.is_some_and(|unsettled| unsettled.is_known_chosen());
        }
        blocking
    }

    /// Handles a Read. The answer, `Held`, reports what these keys hold, once all of it is on disk.
    pub fn on_read_all(&self, shard: &ShardId, round: Ballot, keys: &[Key], stored: &[Stored]) -> Sealed<BundleBody> {
        let (mut votes, mut answer_lsn) = (Vec::with_capacity(keys.len()), Lsn(0));
        for (key, stored) in keys.iter().zip(stored) {
            let address = address(shard, key);
            if self.has_write_intent(&address, stored) {
                return refuse(round, Refusal::Bundled, Ballot::ZERO);
            }
            let (vote, vote_lsn) = self.current_vote(&address, NO_PROPOSER_VERSION, stored);
            votes.push(vote);
            answer_lsn = answer_lsn.max(vote_lsn);
        }
        Sealed::new(answer_lsn, BundleBody::Held { round, votes })
    }

    /// Handles a Prepare: promises all of these keys, or none.
    pub fn on_prepare_all(
        &mut self,
        now: Now,
        shard: &ShardId,
        ballot: Ballot,
        keys: &[Key],
        stored: &[Stored],
    ) -> Result<Sealed<BundleBody>, BrokenRule> {
        if self.is_too_far_ahead(ballot, now) {
            return Ok(refuse(ballot, Refusal::ClockAhead, Ballot::ZERO));
        }
        let addresses: Vec<Address> = keys.iter().map(|key| address(shard, key)).collect();
        // First drop the intents that the key's row has caught up with, so that they are not reported.
        for (address, stored) in addresses.iter().zip(stored) {
            self.remove_intent_up_to(address, stored.ballot());
        }
        // The ballot must exceed all that is promised, accepted or refused on any key.
        let per_key = addresses.iter().zip(stored).map(|(address, stored)| self.ballot_to_beat(address, stored));
        let to_beat = per_key.max().unwrap_or_default();
        if ballot > to_beat {
            self.promise_all(now, &addresses, ballot)?;
        } else if self.may_answer_below_floor(now, ballot, addresses.iter().zip(stored)) {
            // Only a promise floor in the future is in the way (`acceptor/ahead.rs`). That floor already refuses every lower ballot, which
            // is all that a promise would do. So the acceptor answers without recording one.
        } else {
            return Ok(refuse(ballot, Refusal::Outbid, to_beat));
        }
        // The answer waits until the ceiling, which makes the promise survive a restart, and all that the answer reports are on disk.
        let mut answer_lsn = self.ensure_ceiling(ballot, now);
        let (mut votes, mut bundles, mut reported_ids) = (Vec::with_capacity(keys.len()), Vec::new(), BTreeSet::new());
        for (address, stored) in addresses.iter().zip(stored) {
            let (vote, vote_lsn) = self.current_vote(address, NO_PROPOSER_VERSION, stored);
            votes.push(vote);
            answer_lsn = answer_lsn.max(vote_lsn);
            if let Some(unsettled) = self.bundles.with_intent_on(address) {
                answer_lsn = answer_lsn.max(unsettled.lsn).max(unsettled.chosen_lsn.unwrap_or_default());
                if reported_ids.insert(unsettled.bundle.id) {
                    bundles.push((unsettled.bundle.clone(), unsettled.is_known_chosen()));
                }
            }
        }
        Ok(Sealed::new(answer_lsn, BundleBody::Promised { ballot, votes, bundles }))
    }

    /// Handles an Accept: votes for the whole bundle, or for none of it.
    pub fn on_accept_all(
        &mut self,
        now: Now,
        bundle: Bundle,
        stored: &[Stored],
    ) -> Result<Sealed<BundleBody>, BrokenRule> {
        let ballot = bundle.ballot;
        if self.is_too_far_ahead(ballot, now) {
            return Ok(refuse(ballot, Refusal::ClockAhead, Ballot::ZERO));
        }
        let existing = self.bundles.by_id.get(&(bundle.shard.clone(), bundle.id)).cloned();
        // A repeated Accept gets the same answer. Two different bundles at one ballot are a breach of the protocol.
        if let Some(existing) = existing.as_ref().filter(|existing| existing.bundle.ballot == ballot) {
            if existing.bundle != bundle {
                return Err(BrokenRule::TwoBundles { shard: bundle.shard, ballot });
            }
            return Ok(Sealed::new(existing.lsn.max(self.ensure_ceiling(ballot, now)), BundleBody::Accepted(ballot)));
        }
        let blocking = self.blocking_ballots(&bundle, stored);
        if blocking.has_chosen_intent {
            // Accepting would replace the intent of a chosen bundle. That bundle could then be lost, since a bare majority may hold it.
            return Ok(refuse(ballot, Refusal::Bundled, ballot));
        }
        if !blocking.allows_accept(ballot) {
            return Ok(refuse(ballot, Refusal::Outbid, blocking.highest()));
        }
        let lsn = self.journal_bundle(now, &bundle, existing.and_then(|existing| existing.chosen_lsn))?;
        self.await_sync(&bundle, BundleEntry::Vote, lsn);
        Ok(Sealed::new(lsn, BundleBody::Accepted(ballot)))
    }

    /// Notes durably that the bundle is chosen. Refuses if a later round was promised on one of its keys, because that round's proposer
    /// may have been told that the bundle is not known to be chosen.
    pub fn on_learn(&mut self, now: Now, bundle: &Bundle, stored: &[Stored]) -> Result<Sealed<BundleBody>, BrokenRule> {
        let (shard, id, ballot) = (bundle.shard.clone(), bundle.id, bundle.ballot);
        let blocking = self.blocking_ballots(bundle, stored);
        if !blocking.allows_learn(ballot) {
            return Ok(refuse(ballot, Refusal::Outbid, blocking.highest()));
        }
        // A replica that missed the Accept journals the bundle now. The answer waits until both the bundle and the note are durable.
        let existing = self.bundles.by_id.get(&(shard.clone(), id)).filter(|existing| existing.bundle.ballot == ballot);
        let mut answer_lsn = existing.map_or(Lsn(0), |existing| existing.lsn);
        let chosen_lsn = existing.and_then(|existing| existing.chosen_lsn);
        // If the bundle has been settled here, it is journalled once more, and earlier answers do not depend on that.
        let is_first_note = chosen_lsn.is_none() && blocking.accepted < ballot;
        if existing.is_none() {
            answer_lsn = self.journal_bundle(now, bundle, None)?;
        }
        let chosen_lsn = chosen_lsn.unwrap_or_else(|| self.append(Entry::Noted(shard.clone(), id)));
        if is_first_note {
            self.await_sync(bundle, BundleEntry::Note, chosen_lsn);
        }
        if let Some(unsettled) = self.bundles.by_id.get_mut(&(shard, id)) {
            unsettled.chosen_lsn = Some(chosen_lsn);
        }
        Ok(Sealed::new(answer_lsn.max(chosen_lsn), BundleBody::Noted(ballot)))
    }

    /// Until the journal is durable up to `lsn`, a message that reports this entry breaks a rule.
    fn await_sync(&mut self, bundle: &Bundle, entry: BundleEntry, lsn: Lsn) {
        let key = bundle.keys().next().cloned();
        self.unsynced_bundle_entries.extend(key.map(|key| ((bundle.ballot, entry), (lsn, key))));
    }

    /// Journals the bundle, promises its ballot and leaves its write intents. Returns its journal position. `chosen_lsn` is the
    /// position of the note that it is chosen, if there is one.
    fn journal_bundle(&mut self, now: Now, bundle: &Bundle, chosen_lsn: Option<Lsn>) -> Result<Lsn, BrokenRule> {
        self.ensure_ceiling(bundle.ballot, now);
        let lsn = self.append(Entry::Bundled(bundle.clone()));
        let addresses: Vec<Address> = bundle.keys().map(|key| address(&bundle.shard, key)).collect();
        self.promise_all(now, &addresses, bundle.ballot)?;
        self.bundles.insert(UnsettledBundle::new(bundle.clone(), lsn, chosen_lsn, now.monotonic));
        Ok(lsn)
    }
}

/// A refusal, which may be sent at once. `above` is the ballot that a retry must exceed, or zero if there is none to name.
fn refuse(ballot: Ballot, why: Refusal, above: Ballot) -> Sealed<BundleBody> {
    Sealed::new(Lsn(0), BundleBody::Refused { ballot, above, why })
}

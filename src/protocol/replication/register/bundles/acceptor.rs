//! The acceptor's side of rounds over several keys (rule 14 of docs/protocol.md). It promises or accepts all keys of a *bundle*, the
//! records of one transaction, or none. It keeps a *write intent* on each key, which blocks single-key rounds, until the bundle is
//! *settled*: a majority has noted that it is chosen. In the code, a key with an intent is `covered`, and `lying` is an unsettled bundle.
//!
//! The handlers come first, in the order of a round: Read, Prepare, Accept, Learn. Each returns a `Sealed` answer, which may be sent only
//! once the journal is durable up to a given position (an `Lsn`). Then follow settling, which turns a bundle into rows, and queries about
//! the unsettled bundles. `stored` is always what the shard's file and overlay hold of each key, in the order of the keys.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use super::index::WriteIntent;
use super::{Bundle, BundleBody, address};
use crate::clock::Now;
use crate::replication::register::acceptor::{Acceptor, Commit, Entry, PendingVote};
use crate::replication::register::message::{Address, Refusal};
use crate::replication::register::record::Record;
use crate::replication::register::rules::BrokenRule;
use crate::replication::register::sealed::{Lsn, Sealed};
use crate::store::Stored;
use crate::types::{Ballot, Key, ShardId, Value};

/// The ballots that can block a bundle. Each field is the maximum over all keys of the bundle.
#[derive(Debug, Default)]
struct Barriers {
    /// Accepted for a single key, or in another bundle.
    accepted: Ballot,
    promised: Ballot,
    /// Refused whichever node asks.
    refused: Ballot,
    /// One of the keys has an intent of another bundle that is known to be chosen.
    has_known: bool,
}

impl Barriers {
    /// The ballot that the next try must exceed.
    fn top(&self) -> Ballot {
        self.accepted.max(self.promised).max(self.refused)
    }
}

impl Acceptor {
    /// Whether the key has a write intent that is newer than its own record. If so, single-key rounds are refused.
    pub(in crate::replication::register) fn is_covered(&self, address: &Address, stored: &Stored) -> bool {
        let ballot = self.bundles.ballot_on(address);
        let accepted = || self.voted_alone(address).max(stored.ballot());
        ballot > Ballot::ZERO && ballot > accepted()
    }

    /// The ballot of the key's pending single-key record, or zero if it has none.
    fn voted_alone(&self, address: &Address) -> Ballot {
        let pending = self.keys.get(address).and_then(|state| state.pending.as_ref());
        pending.map_or(Ballot::ZERO, |pending| pending.record.ballot)
    }

    /// Collects the ballots that could block this bundle. Intents of the bundle itself, from an earlier round, do not count.
    fn barriers(&self, bundle: &Bundle, stored: &[Stored]) -> Barriers {
        let mut barriers = Barriers::default();
        for (key, stored) in bundle.keys().zip(stored) {
            let address = address(&bundle.shard, key);
            let other = self.bundles.intents_on(&address).filter(|lying| lying.bundle.id != bundle.id);
            let beneath = other.map_or(Ballot::ZERO, |lying| lying.bundle.ballot);
            let promised = self.keys.get(&address).map_or(Ballot::ZERO, |state| state.promised);
            let accepted = self.voted_alone(&address).max(stored.ballot()).max(beneath);
            barriers.accepted = barriers.accepted.max(accepted);
            barriers.promised = barriers.promised.max(promised);
            barriers.refused = barriers.refused.max(self.refused_upto(&address, stored));
            barriers.has_known |= other.is_some_and(|lying| lying.noted.is_some());
        }
        barriers
    }

    /// Reports what these keys hold, once all of it is on disk. `stored` is what their shard holds of each.
    pub fn on_read_all(&self, shard: &ShardId, round: Ballot, keys: &[Key], stored: &[Stored]) -> Sealed<BundleBody> {
        let (mut votes, mut after) = (Vec::with_capacity(keys.len()), Lsn(0));
        for (key, stored) in keys.iter().zip(stored) {
            let address = address(shard, key);
            if self.is_covered(&address, stored) {
                return refuse(round, Refusal::Bundled, Ballot::ZERO);
            }
            let (vote, on_disk) = self.vote(&address, None, stored);
            votes.push(vote);
            after = after.max(on_disk);
        }
        Sealed::new(after, BundleBody::Held { round, votes })
    }

    /// Promises all of these keys, or none. `stored` is what their shard holds of each.
    pub fn on_prepare_all(
        &mut self,
        now: Now,
        shard: &ShardId,
        ballot: Ballot,
        keys: &[Key],
        stored: &[Stored],
    ) -> Result<Sealed<BundleBody>, BrokenRule> {
        if self.is_ahead(ballot, now) {
            return Ok(refuse(ballot, Refusal::ClockAhead, Ballot::ZERO));
        }
        let addresses: Vec<Address> = keys.iter().map(|key| address(shard, key)).collect();
        // First drop the intents that the key's row has caught up with, so that they are not reported.
        for (address, stored) in addresses.iter().zip(stored) {
            self.lift(address, stored.ballot());
        }
        // The ballot must exceed all that is promised, accepted or refused on any key. The one exception is a node whose promise floor is
        // far ahead of the clock: it still answers, so that its open votes can be settled.
        let effective = addresses.iter().zip(stored).map(|(address, stored)| self.effective(address, stored));
        let effective = effective.max().unwrap_or_default();
        if ballot > effective {
            self.promise_all(now, &addresses, ballot)?;
        } else if !self.promises_below_floor(now, ballot, addresses.iter().zip(stored)) {
            return Ok(refuse(ballot, Refusal::Outbid, effective));
        }
        // `cover` raises the ceiling on disk to at least the ballot, so that the promise survives a restart. `after` is the journal
        // position that the answer waits for: that of the ceiling, and of every vote and intent that it reports.
        let mut after = self.cover(ballot, now);
        let (mut votes, mut bundles, mut reported) = (Vec::with_capacity(keys.len()), Vec::new(), BTreeSet::new());
        for (address, stored) in addresses.iter().zip(stored) {
            let (vote, on_disk) = self.vote(address, None, stored);
            votes.push(vote);
            after = after.max(on_disk);
            if let Some(lying) = self.bundles.intents_on(address) {
                after = after.max(lying.lsn).max(lying.noted.unwrap_or_default());
                if reported.insert(lying.bundle.id) {
                    bundles.push((lying.bundle.clone(), lying.noted.is_some()));
                }
            }
        }
        Ok(Sealed::new(after, BundleBody::Promised { ballot, votes, bundles }))
    }

    /// Accepts the whole bundle, or none of it.
    pub fn on_accept_all(
        &mut self,
        now: Now,
        bundle: Bundle,
        stored: &[Stored],
    ) -> Result<Sealed<BundleBody>, BrokenRule> {
        let ballot = bundle.ballot;
        if self.is_ahead(ballot, now) {
            return Ok(refuse(ballot, Refusal::ClockAhead, Ballot::ZERO));
        }
        let known = self.bundles.by_id.get(&(bundle.shard.clone(), bundle.id)).cloned();
        // A repeated Accept gets the same answer. Two different bundles at one ballot are a breach of the protocol.
        if let Some(known) = known.as_ref().filter(|known| known.bundle.ballot == ballot) {
            if known.bundle != bundle {
                return Err(BrokenRule::TwoBundles { shard: bundle.shard, ballot });
            }
            return Ok(Sealed::new(known.lsn.max(self.cover(ballot, now)), BundleBody::Accepted(ballot)));
        }
        let barriers = self.barriers(&bundle, stored);
        if barriers.has_known {
            // The other bundle is chosen, and only a bare majority may have its record of the key. Its intent must not be replaced.
            return Ok(refuse(ballot, Refusal::Bundled, ballot));
        }
        if ballot <= barriers.accepted.max(barriers.refused) || ballot < barriers.promised {
            return Ok(refuse(ballot, Refusal::Outbid, barriers.top()));
        }
        let lsn = self.journal_bundle(now, &bundle, known.and_then(|known| known.noted))?;
        Ok(Sealed::new(lsn, BundleBody::Accepted(ballot)))
    }

    /// Notes durably that the bundle is chosen. Refuses if a later round was promised on one of its keys, because that round's proposer
    /// may have been told that the bundle is not known to be chosen.
    pub fn on_learn(&mut self, now: Now, bundle: &Bundle, stored: &[Stored]) -> Result<Sealed<BundleBody>, BrokenRule> {
        let (shard, id, ballot) = (bundle.shard.clone(), bundle.id, bundle.ballot);
        let barriers = self.barriers(bundle, stored);
        // A restart forgets promises, so any ballot up to the promise floor, which `refused` includes, may have been promised.
        if ballot < barriers.top() || ballot <= barriers.refused {
            return Ok(refuse(ballot, Refusal::Outbid, barriers.top()));
        }
        // A replica that missed the Accept journals the bundle now. The answer waits until both the bundle and the note are durable.
        let known = self.bundles.by_id.get(&(shard.clone(), id)).filter(|known| known.bundle.ballot == ballot);
        let mut after = known.map_or(Lsn(0), |known| known.lsn);
        let noted = known.and_then(|known| known.noted);
        if known.is_none() {
            after = self.journal_bundle(now, bundle, None)?;
        }
        let noted = noted.unwrap_or_else(|| self.append(Entry::Noted(shard.clone(), id)));
        if let Some(lying) = self.bundles.by_id.get_mut(&(shard, id)) {
            lying.noted = Some(noted);
        }
        Ok(Sealed::new(after.max(noted), BundleBody::Noted(ballot)))
    }

    /// Journals the bundle, promises its ballot and leaves its write intents. Returns its journal position. `noted` is the position of the
    /// note that it is chosen, if there is one.
    fn journal_bundle(&mut self, now: Now, bundle: &Bundle, noted: Option<Lsn>) -> Result<Lsn, BrokenRule> {
        self.cover(bundle.ballot, now);
        let lsn = self.append(Entry::Bundled(bundle.clone()));
        let addresses: Vec<Address> = bundle.keys().map(|key| address(&bundle.shard, key)).collect();
        self.promise_all(now, &addresses, bundle.ballot)?;
        self.bundles.put(WriteIntent::new(bundle.clone(), lsn, noted, now.monotonic));
        Ok(lsn)
    }

    /// The bundle with this id, if it is unsettled on this node.
    #[must_use]
    pub fn lying(&self, shard: &ShardId, id: Ballot) -> Option<&Bundle> {
        self.bundles.by_id.get(&(shard.clone(), id)).map(|lying| &lying.bundle)
    }

    /// The value with this version, if this node has voted for it, either for the single key or in a bundle.
    pub fn voted_for(&self, address: &Address, upd: Ballot) -> Option<&Value> {
        let alone = self.keys.get(address).and_then(|state| state.pending.as_ref()).map(|pending| &pending.record);
        let bundled = self.bundles.intents_on(address).and_then(|lying| lying.bundle.record(&address.key));
        alone.into_iter().chain(bundled).find(|record| record.upd == upd)?.op.value()
    }

    /// The bundle with an intent on the key, if it is known to be chosen and is not above this ballot. A chosen record with
    /// this ballot is either part of that bundle or was built on it, so the bundle is settled.
    #[must_use]
    pub fn known_beneath(&self, address: &Address, ballot: Ballot) -> Option<&Bundle> {
        let lying = self.bundles.intents_on(address)?;
        (lying.noted.is_some() && lying.bundle.ballot <= ballot).then_some(&lying.bundle)
    }

    /// `known_beneath` for all keys of a chosen bundle: the other bundles that it was built on, each once, in ballot order.
    pub fn known_beneath_all(&self, chosen: &Bundle) -> Vec<Bundle> {
        let beneath = chosen.keys().filter_map(|key| self.known_beneath(&address(&chosen.shard, key), chosen.ballot));
        let others: BTreeMap<_, _> =
            beneath.filter(|other| other.id != chosen.id).map(|other| (other.ballot, other)).collect();
        others.into_values().cloned().collect()
    }

    /// Learns that a majority has noted the bundle. Its records become the current records of their keys, and must all become
    /// visible at once. Returns `None` if the shard has them already, or if they already wait for the journal.
    pub fn settle(&mut self, now: Now, bundle: Bundle, stored: &[Stored]) -> Option<Sealed<Vec<Commit>>> {
        let id = bundle.id;
        let lying = self.bundles.remove(&bundle.shard, id).filter(|lying| lying.bundle.ballot >= bundle.ballot);
        // If this node has voted on the bundle again in a later round, use that round's copy.
        let (bundle, lsn) = lying.map_or((bundle, None), |lying| (lying.bundle, Some(lying.lsn)));
        // Commit only the records that are newer than their key's row.
        let new = bundle.records.iter().zip(stored).filter(|(_, stored)| stored.ballot() < bundle.ballot);
        let new: Vec<_> = new.map(|(part, _)| part.clone()).collect();
        // Whether the record, or a newer chosen one, is already waiting to be applied.
        let is_on_its_way = |(key, _): &(Key, Record)| {
            let pending = self.keys.get(&address(&bundle.shard, key)).and_then(|state| state.pending.as_ref());
            pending.is_some_and(|pending| pending.chosen && pending.record.ballot >= bundle.ballot)
        };
        if lsn.is_none() && new.iter().all(is_on_its_way) {
            return None;
        }
        let lsn = lsn.unwrap_or_else(|| self.append(Entry::Bundled(bundle.clone())));
        self.append(Entry::Settled(bundle.shard.clone(), id));
        let mut commits = Vec::with_capacity(new.len());
        for (key, record) in new {
            let address = Address { shard: bundle.shard.clone(), key };
            // A later vote stays pending. Reads do not see it, so the bundle's record must still be committed.
            if self.voted_alone(&address) < record.ballot {
                self.set_pending(
                    &address,
                    PendingVote { record: record.clone(), lsn, chosen: true, since: now.monotonic },
                );
            }
            commits.push(Commit { address, record });
        }
        Some(Sealed::new(lsn, commits))
    }

    /// Learns that the key's own record is as new as `ballot`, which removes an intent that is no newer.
    pub(in crate::replication::register) fn lift(&mut self, address: &Address, ballot: Ballot) {
        self.bundles.lift(address, ballot);
    }

    /// Drops all unsettled bundles of the shards of which this node is no longer a replica, as `decides` says. Returns their keys and
    /// ballots.
    pub(in crate::replication::register) fn drop_bundles(
        &mut self,
        decides: impl Fn(&ShardId) -> bool,
    ) -> Vec<(Address, Ballot)> {
        let obsolete = self.bundles.by_id.keys().filter(|(shard, _)| !decides(shard)).cloned().collect::<Vec<_>>();
        let gone = obsolete.into_iter().filter_map(|(shard, id)| self.bundles.remove(&shard, id));
        gone.flat_map(|WriteIntent { bundle: Bundle { shard, ballot, records, .. }, .. }| {
            records.into_iter().map(move |(key, _)| (Address { shard: shard.clone(), key }, ballot))
        })
        .collect()
    }

    /// The keys of at most `limit` bundles that have been unsettled here since before `before`. A heavy bundle gets extra time, its
    /// `grace`.
    pub fn stale_bundles(&self, before: Duration, limit: usize) -> Vec<(ShardId, Vec<Key>)> {
        self.unattended_bundles(before, limit, |_, _| false)
    }

    /// Like `stale_bundles`, but skips a bundle if `is_attended` says that a round is already running on its first key. That saves listing
    /// its keys, which is expensive, and this is called often.
    pub fn unattended_bundles(
        &self,
        before: Duration,
        limit: usize,
        is_attended: impl Fn(&ShardId, &Key) -> bool,
    ) -> Vec<(ShardId, Vec<Key>)> {
        let is_stale = |WriteIntent { bundle, since, grace, .. }: &&WriteIntent| {
            *since <= before.saturating_sub(*grace) && !bundle.keys().take(1).any(|key| is_attended(&bundle.shard, key))
        };
        let stale = self.bundles.by_id.values().filter(is_stale).take(limit);
        stale.map(|lying| (lying.bundle.shard.clone(), self.bundles.keys_to_settle(&lying.bundle))).collect()
    }

    /// The ballot of the bundle that has an intent on the key, if any.
    pub fn bundled_at(&self, address: &Address) -> Option<Ballot> {
        self.bundles.intents_on(address).map(|lying| lying.bundle.ballot)
    }

    /// Every key that has a write intent, with the intent's ballot.
    pub(in crate::replication::register) fn covered(&self) -> impl Iterator<Item = (&Address, Ballot)> {
        self.bundles.on_key.keys().map(|address| (address, self.bundles.ballot_on(address)))
    }

    /// How many bundles are unsettled here.
    pub(in crate::replication::register) fn bundles(&self) -> usize {
        self.bundles.by_id.len()
    }

    /// The unsettled bundles, as entries to write again before the journal deletes its old segments.
    pub(in crate::replication::register) fn kept_bundles(&self) -> impl Iterator<Item = Entry> {
        self.bundles.by_id.values().flat_map(|lying| {
            let Bundle { shard, id, .. } = &lying.bundle;
            let noted = lying.noted.map(|_| Entry::Noted(shard.clone(), *id));
            std::iter::once(Entry::Bundled(lying.bundle.clone())).chain(noted)
        })
    }
}

/// A refusal, which may be sent at once. `above` is the ballot that the next try must exceed, or zero if there is none to name.
fn refuse(ballot: Ballot, why: Refusal, above: Ballot) -> Sealed<BundleBody> {
    Sealed::new(Lsn(0), BundleBody::Refused { ballot, above, why })
}

//! An acceptor's unsettled bundles: how they are settled, which turns their records into rows, and queries about them (rule 14 of
//! docs/protocol.md).
//!
//! - A *bundle* is the records of one transaction.
//! - A *note* is the journal entry that a bundle is chosen (`Entry::Noted`). The bundle is *settled* once a majority has that note.
//! - Until this node learns that it is settled, the bundle has a *write intent* on each of its keys here.
//! - A record is *pending* while it is accepted or chosen here, and is not yet a row.
//! - `stored` is what the shard holds of each key, in the order of the keys.

use std::collections::BTreeMap;
use std::time::Duration;

use super::index::UnsettledBundle;
use super::{Bundle, address};
use crate::clock::Now;
use crate::replication::register::acceptor::{Acceptor, Commit, Entry, PendingVote};
use crate::replication::register::message::Address;
use crate::replication::register::record::Record;
use crate::replication::register::sealed::Sealed;
use crate::store::Stored;
use crate::types::{Ballot, Key, ShardId, Value};

impl Acceptor {
    /// The bundle with this id, if it is still unsettled here.
    #[must_use]
    pub fn unsettled_bundle(&self, shard: &ShardId, id: Ballot) -> Option<&Bundle> {
        self.bundles.by_id.get(&(shard.clone(), id)).map(|unsettled| &unsettled.bundle)
    }

    /// The value with this version, if this node has voted for it, either for the single key or in a bundle.
    pub fn voted_for(&self, address: &Address, upd: Ballot) -> Option<&Value> {
        self.voted_records(address).find(|record| record.upd == upd)?.op.value()
    }

    /// The key's pending record and the record of its write intent, as far as it has them.
    pub(in crate::replication::register) fn voted_records(
        &self,
        address: &Address,
    ) -> impl Iterator<Item = &Record> + use<'_> {
        let single = self.pending_vote(address).map(|pending| &pending.record);
        let bundled = self.bundles.with_intent_on(address).and_then(|unsettled| unsettled.bundle.record(&address.key));
        single.into_iter().chain(bundled)
    }

    /// The bundle with an intent on this key, if a chosen record of the key at `ballot` proves that bundle to be settled.
    ///
    /// A bundle's records are announced, or built on, only once it is settled. If the bundle is known to be chosen, a chosen record at or
    /// above its ballot is part of it or was built on it, and so is that proof.
    #[must_use]
    pub fn bundle_proven_settled_by(&self, address: &Address, ballot: Ballot) -> Option<&Bundle> {
        let unsettled = self.bundles.with_intent_on(address)?;
        (unsettled.is_known_chosen() && unsettled.bundle.ballot <= ballot).then_some(&unsettled.bundle)
    }

    /// The unsettled bundles that a chosen bundle was built on, and so proves to be settled. Each is listed once, in ballot order.
    pub fn chosen_predecessors(&self, chosen: &Bundle) -> Vec<Bundle> {
        let proven_settled =
            chosen.keys().filter_map(|key| self.bundle_proven_settled_by(&address(&chosen.shard, key), chosen.ballot));
        let others: BTreeMap<_, _> =
            proven_settled.filter(|other| other.id != chosen.id).map(|other| (other.ballot, other)).collect();
        others.into_values().cloned().collect()
    }

    /// Learns that the bundle is settled. Its records become the current records of their keys, and must all become visible at once.
    ///
    /// Returns `None` if there is nothing to do: this node has no unsettled copy of the bundle's round to close in the journal, and each
    /// key has the record or a newer one, as a row or about to be applied.
    pub fn settle(&mut self, now: Now, bundle: Bundle, stored: &[Stored]) -> Option<Sealed<Vec<Commit>>> {
        let id = bundle.id;
        // Prefer this node's own copy, which is in the journal already, unless it is from an earlier round. The rows wait for this node's
        // note too, since that may be the one that settles the bundle (`pipeline.rs`).
        let (bundle, journalled_at) = match self.bundles.remove(&bundle.shard, id) {
            Some(own) if own.bundle.ballot >= bundle.ballot => (own.bundle, own.chosen_lsn.max(Some(own.lsn))),
            _ => (bundle, None),
        };
        // Commit only the records that are newer than their key's row.
        let newer = bundle.records.iter().zip(stored).filter(|(_, stored)| stored.ballot() < bundle.ballot);
        let new_records: Vec<_> = newer.map(|(key_and_record, _)| key_and_record.clone()).collect();
        // Whether the record, or a newer chosen one, is already waiting to be applied.
        let is_being_applied = |(key, _): &(Key, Record)| {
            let pending = self.pending_vote(&address(&bundle.shard, key));
            pending.is_some_and(|pending| pending.chosen && pending.record.ballot >= bundle.ballot)
        };
        if journalled_at.is_none() && new_records.iter().all(is_being_applied) {
            return None;
        }
        let lsn = journalled_at.unwrap_or_else(|| self.append(Entry::Bundled(bundle.clone())));
        self.append(Entry::Settled(bundle.shard.clone(), id));
        let mut commits = Vec::with_capacity(new_records.len());
        for (key, record) in new_records {
            let address = Address { shard: bundle.shard.clone(), key };
            // The record becomes the key's pending record, unless one that is no older has that place. It is committed in either case,
            // because reads do not see pending votes.
            let has_later_vote = self.single_key_vote_ballot(&address) >= record.ballot;
            if !has_later_vote {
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
    pub(in crate::replication::register) fn remove_intent_up_to(&mut self, address: &Address, ballot: Ballot) {
        self.bundles.remove_intent_up_to(address, ballot);
    }

    /// Drops the unsettled bundles that are obsolete by their shard and ballot. Returns their keys and ballots.
    pub(in crate::replication::register) fn drop_bundles(
        &mut self,
        is_obsolete: impl Fn(&ShardId, Ballot) -> bool,
    ) -> Vec<(Address, Ballot)> {
        let obsolete = self.bundles.by_id.iter().filter(|((shard, _), vote)| is_obsolete(shard, vote.bundle.ballot));
        let obsolete: Vec<_> = obsolete.map(|(shard_and_id, _)| shard_and_id.clone()).collect();
        let mut dropped = Vec::new();
        for (shard, id) in obsolete {
            let Some(UnsettledBundle { bundle, .. }) = self.bundles.remove(&shard, id) else { continue };
            for (key, _) in bundle.records {
                dropped.push((Address { shard: shard.clone(), key }, bundle.ballot));
            }
        }
        dropped
    }

    /// The keys of at most `limit` bundles that have been unsettled here since the monotonic time `before` or longer. A bundle with many
    /// keys or bytes takes longer to complete, so it gets extra time, its `grace`.
    pub fn stale_bundles(&self, before: Duration, limit: usize) -> Vec<(ShardId, Vec<Key>)> {
        self.stale_bundles_without_round(before, limit, |_, _| false)
    }

    /// Like `stale_bundles`, but skips a bundle if a round is already running on its first key. That saves listing its keys, which is
    /// expensive, and this is called often.
    pub fn stale_bundles_without_round(
        &self,
        before: Duration,
        limit: usize,
        has_running_round: impl Fn(&ShardId, &Key) -> bool,
    ) -> Vec<(ShardId, Vec<Key>)> {
        let is_old = |unsettled: &UnsettledBundle| unsettled.since <= before.saturating_sub(unsettled.grace);
        let has_round = |bundle: &Bundle| bundle.keys().next().is_some_and(|key| has_running_round(&bundle.shard, key));
        let is_stale = |unsettled: &&UnsettledBundle| is_old(unsettled) && !has_round(&unsettled.bundle);
        let stale = self.bundles.by_id.values().filter(is_stale).map(|unsettled| &unsettled.bundle);
        stale.take(limit).map(|bundle| (bundle.shard.clone(), self.bundles.keys_to_settle(bundle))).collect()
    }

    /// The ballot of the bundle that has an intent on the key, if any.
    pub fn write_intent_ballot(&self, address: &Address) -> Option<Ballot> {
        self.bundles.with_intent_on(address).map(|unsettled| unsettled.bundle.ballot)
    }

    /// Every key that has a write intent, with the intent's ballot.
    pub(in crate::replication::register) fn keys_with_intents(&self) -> impl Iterator<Item = (&Address, Ballot)> {
        self.bundles.intents.keys().map(|address| (address, self.bundles.intent_ballot(address)))
    }

    /// How many bundles are unsettled here.
    pub(in crate::replication::register) fn bundle_count(&self) -> usize {
        self.bundles.by_id.len()
    }

    /// The unsettled bundles, as entries to write again before the journal deletes its old segments.
    pub(in crate::replication::register) fn bundle_entries_to_keep(&self) -> impl Iterator<Item = Entry> {
        self.bundles.by_id.values().flat_map(|unsettled| {
            let Bundle { shard, id, .. } = &unsettled.bundle;
            let note = unsettled.chosen_lsn.map(|_| Entry::Noted(shard.clone(), *id));
            std::iter::once(Entry::Bundled(unsettled.bundle.clone())).chain(note)
        })
    }
}

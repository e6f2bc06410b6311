//! Lists and drops the records that the acceptor keeps in memory.
//!
//! - A record is *pending* from its vote until it has been applied to its shard, even if it is known to be chosen.
//! - A vote is *open* while its record is pending and not known to be chosen.
//! - A *bundle* is the records of one transaction. Until it is settled, it has a *write intent* on each of its keys.

use std::time::Duration;

use super::{Acceptor, Entry, KeyState, PendingVote};
use crate::replication::register::message::Address;
use crate::types::{Ballot, ShardId};

impl Acceptor {
    /// Drops the open votes in all shards but those that are kept, and returns their keys and ballots. Records that are known to be chosen
    /// stay until they are applied. It is for the shards that this node no longer replicates, or has only just begun to.
    ///
    /// The replicas know what became of those votes. One that stays does no harm to agreement (rule 28 of docs/protocol.md), but it takes
    /// a round to decide it.
    pub fn drop_votes_of_former_shards(&mut self, is_kept: impl Fn(&ShardId) -> bool) -> Vec<(Address, Ballot)> {
        self.drop_votes(|shard, _| !is_kept(shard))
    }

    /// Drops the open votes up to a GC floor that this node adopts (rule 24 of docs/protocol.md), and returns their keys and ballots.
    pub fn drop_votes_upto(&mut self, shard: &ShardId, floor: Ballot) -> Vec<(Address, Ballot)> {
        self.drop_votes(|voted_in, ballot| voted_in == shard && ballot <= floor)
    }

    /// Drops the key's tentative record or bundle with this ballot (rule 28 of docs/protocol.md), and returns its keys and ballots.
    pub fn drop_tentative(&mut self, address: &Address, ballot: Ballot) -> Vec<(Address, Ballot)> {
        let is_open = |vote: &PendingVote| !vote.chosen && vote.record.ballot == ballot;
        let mut dropped = self.drop_bundles(|shard, voted| *shard == address.shard && voted == ballot);
        dropped.extend(self.pending_vote(address).is_some_and(is_open).then(|| self.take_vote(address)).flatten());
        self.journal_dropped(dropped)
    }

    fn drop_votes(&mut self, is_obsolete: impl Fn(&ShardId, Ballot) -> bool) -> Vec<(Address, Ballot)> {
        let mut dropped = self.drop_bundles(&is_obsolete);
        let is_dropped = |(address, state): &(&Address, &KeyState)| {
            state.pending.as_ref().is_some_and(|vote| !vote.chosen && is_obsolete(&address.shard, vote.record.ballot))
        };
        let addresses: Vec<Address> = self.keys.iter().filter(is_dropped).map(|(address, _)| address.clone()).collect();
        dropped.extend(addresses.iter().filter_map(|address| self.take_vote(address)));
        self.journal_dropped(dropped)
    }

    fn take_vote(&mut self, address: &Address) -> Option<(Address, Ballot)> {
        let PendingVote { record, .. } = self.keys.get_mut(address)?.pending.take()?;
        self.uncount_pending(&record);
        Some((address.clone(), record.ballot))
    }

    fn journal_dropped(&mut self, dropped: Vec<(Address, Ballot)>) -> Vec<(Address, Ballot)> {
        for (address, ballot) in &dropped {
            self.append(Entry::Dropped(address.clone(), *ballot));
        }
        dropped
    }

    /// At most `limit` keys whose vote has been open since the monotonic time `before` or longer, each with its ballot. The caller has to
    /// settle them (rule 7 of docs/protocol.md).
    pub fn stale_votes(&mut self, before: Duration, limit: usize) -> Vec<(Address, Ballot)> {
        if before < self.oldest_open {
            // No vote is that old. Skip the scan, since there may be very many keys, and this is called often.
            return Vec::new();
        }
        let open_vote = |(address, state): (_, &KeyState)| {
            let pending = state.pending.as_ref().filter(|pending| !pending.chosen)?;
            Some((pending.since, pending.record.ballot, address))
        };
        let open: Vec<(Duration, Ballot, &Address)> = self.keys.iter().filter_map(open_vote).collect();
        // `set_pending` lowers this again with each new vote.
        self.oldest_open = open.iter().map(|(since, ..)| *since).min().unwrap_or(Duration::MAX);
        let stale = open.into_iter().filter(|(since, ..)| *since <= before);
        stale.map(|(_, ballot, address)| (address.clone(), ballot)).take(limit).collect()
    }

    /// The keys of `shard` with a pending record, and its ballot.
    pub fn pending_of<'a>(&'a self, shard: &'a ShardId) -> impl Iterator<Item = (Address, Ballot)> + 'a {
        let of_shard = self.pending_keys().filter(move |(address, _)| address.shard == *shard);
        of_shard.map(|(address, ballot)| (address.clone(), ballot))
    }

    /// Every pending record's key and ballot.
    pub fn all_pending(&self) -> impl Iterator<Item = (Address, Ballot)> {
        self.pending_keys().map(|(address, ballot)| (address.clone(), ballot))
    }

    /// The key and ballot of every pending record, chosen or not, and of every write intent.
    fn pending_keys(&self) -> impl Iterator<Item = (&Address, Ballot)> {
        let pending = |(address, state): (_, &KeyState)| Some((address, state.pending.as_ref()?.record.ballot));
        self.keys.iter().filter_map(pending).chain(self.keys_with_intents())
    }

    /// The entries that the journal has to write again before it deletes its old segments: every pending record, every unsettled bundle,
    /// and for each shard that refuses old ballots, the ballot up to which it does (`refusals.rs`).
    pub fn entries_to_rewrite(&self) -> Vec<Entry> {
        let entry = |(address, state): (&Address, &KeyState)| {
            let PendingVote { record, chosen, .. } = state.pending.as_ref()?;
            let (address, record) = (address.clone(), record.clone());
            Some(if *chosen { Entry::Chosen(address, record) } else { Entry::Accepted(address, record) })
        };
        let refused = self.refused_upto_by_shard.iter().map(|(shard, upto)| Entry::Refused(shard.clone(), *upto));
        self.keys.iter().filter_map(entry).chain(refused).chain(self.bundle_entries_to_keep()).collect()
    }
}

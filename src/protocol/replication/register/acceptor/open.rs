//! Open votes: records that the acceptor has accepted and does not know to be chosen. Lists them, finds stale ones, and drops them. A
//! record is *pending* from the vote until it has been applied to its shard, so that term also covers records that are known to be chosen.

use std::time::Duration;

use super::{Acceptor, Entry, KeyState, PendingVote};
use crate::replication::register::message::Address;
use crate::types::{Ballot, ShardId};

impl Acceptor {
    /// Drops the open votes in shards of which this node is no longer a replica, as `decides` says. The new replicas know what became of
    /// those votes. If one were still here when this node becomes a replica again, it might outrank what was chosen meanwhile. Returns the
    /// keys and ballots of the dropped votes. Records that are known to be chosen stay until they are applied.
    pub fn let_go(&mut self, decides: impl Fn(&ShardId) -> bool) -> Vec<(Address, Ballot)> {
        let is_obsolete = |address: &Address, pending: &PendingVote| !pending.chosen && !decides(&address.shard);
        let mut gone = self.drop_bundles(&decides);
        for (address, state) in &mut self.keys {
            let Some(pending) = state.pending.take_if(|pending| is_obsolete(address, pending)) else { continue };
            self.pending -= 1;
            self.pending_bytes = self.pending_bytes.saturating_sub(pending.record.op.weight());
            gone.push((address.clone(), pending.record.ballot));
        }
        for (address, ballot) in &gone {
            self.append(Entry::Dropped(address.clone(), *ballot));
        }
        gone
    }

    /// At most `limit` keys whose vote has been open since the monotonic time `before` or longer, each with its ballot. The caller has to
    /// settle them (rule 7 of docs/protocol.md).
    pub fn stale(&mut self, before: Duration, limit: usize) -> Vec<(Address, Ballot)> {
        if before < self.oldest_open {
            // Skip the scan: there may be very many keys, and this is called often.
            return Vec::new();
        }
        let open = |(address, state): (_, &KeyState)| {
            let pending = state.pending.as_ref().filter(|pending| !pending.chosen)?;
            Some((pending.since, pending.record.ballot, address))
        };
        let open: Vec<(Duration, Ballot, &Address)> = self.keys.iter().filter_map(open).collect();
        self.oldest_open = open.iter().map(|(since, ..)| *since).min().unwrap_or(Duration::MAX);
        let stale = open.into_iter().filter(|(since, ..)| *since <= before);
        stale.map(|(_, ballot, address)| (address.clone(), ballot)).take(limit).collect()
    }

    /// The keys of `shard` with a pending record, and its ballot.
    pub fn pending_of<'a>(&'a self, shard: &'a ShardId) -> impl Iterator<Item = (Address, Ballot)> + 'a {
        let of_shard = self.open().filter(move |(address, _)| address.shard == *shard);
        of_shard.map(|(address, ballot)| (address.clone(), ballot))
    }

    /// Every pending record's key and ballot.
    pub fn all_pending(&self) -> impl Iterator<Item = (Address, Ballot)> {
        self.open().map(|(address, ballot)| (address.clone(), ballot))
    }

    /// The key and ballot of every pending record, chosen or not, and of every key of an unsettled bundle (`covered`).
    fn open(&self) -> impl Iterator<Item = (&Address, Ballot)> {
        let pending = |(address, state): (_, &KeyState)| Some((address, state.pending.as_ref()?.record.ballot));
        self.keys.iter().filter_map(pending).chain(self.covered())
    }

    /// Every pending record and bundle, and every permanent refusal (`refusals.rs`), as entries to write again before the journal deletes
    /// its old segments.
    pub fn kept_entries(&self) -> Vec<Entry> {
        let entry = |(address, state): (&Address, &KeyState)| {
            let PendingVote { record, chosen, .. } = state.pending.as_ref()?;
            let (address, record) = (address.clone(), record.clone());
            Some(if *chosen { Entry::Chosen(address, record) } else { Entry::Accepted(address, record) })
        };
        let refused = self.refused.iter().map(|(shard, upto)| Entry::Refused(shard.clone(), *upto));
        self.keys.iter().filter_map(entry).chain(refused).chain(self.kept_bundles()).collect()
    }
}

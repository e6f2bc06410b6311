//! How an acceptor takes in a chosen record. It learns either that its own vote is chosen (`on_commit`), or the record in full
//! (`install`). Both yield a `Commit`, which is `Sealed` until the record is in the journal. The driver then applies the commit to the
//! shard, and calls `on_applied`.
//!
//! - A record is *pending* while it is accepted or chosen here, and is not yet a row. The acceptor keeps one such record for each key.
//! - A *write intent* is an unfinished transaction's hold on a key.
//! - `stored` is what the shard holds of the key. `stored.ballot()` is the ballot of the key's row, or the GC floor if there is no row.
//!
//! Rule numbers refer to docs/protocol.md.

use super::{Acceptor, Commit, Entry, Learned, PendingVote};
use crate::clock::Now;
use crate::replication::register::message::Address;
use crate::replication::register::record::Record;
use crate::replication::register::sealed::Sealed;
use crate::store::Stored;
use crate::types::Ballot;

impl Acceptor {
    /// Learns that the record of `ballot` is chosen. There is nothing to do if this node knows that already, or has a newer record.
    pub fn on_commit(&mut self, address: &Address, ballot: Ballot, stored: &Stored) -> Learned {
        if stored.ballot() >= ballot {
            return Learned::Known;
        }
        let Some(pending) = self.keys.get_mut(address).and_then(|state| state.pending.as_mut()) else {
            return Learned::Missing;
        };
        // This node has voted only in an earlier round, so it lacks the chosen record.
        if pending.record.ballot < ballot {
            return Learned::Missing;
        }
        if pending.chosen || pending.record.ballot > ballot {
            return Learned::Known;
        }
        pending.chosen = true;
        let commit = Sealed::new(pending.lsn, Commit { address: address.clone(), record: pending.record.clone() });
        self.append(Entry::Committed(address.clone(), ballot));
        Learned::Commit(commit)
    }

    /// Stores a record that is known to be chosen, whatever was promised (rule 8). This never counts as a vote. Returns `None` if this
    /// node already has that record or a newer chosen one.
    pub fn install(&mut self, now: Now, address: &Address, record: Record, stored: &Stored) -> Option<Sealed<Commit>> {
        let pending = self.pending_vote(address);
        let is_already_learned =
            pending.is_some_and(|pending| pending.chosen && pending.record.ballot >= record.ballot);
        // For a key without a row, this compares with the GC floor, so a key whose tombstone was collected does not come back.
        let is_outdated = stored.ballot() >= record.ballot;
        if is_already_learned || is_outdated {
            return None;
        }
        let own_vote = pending.map(|pending| (pending.record.ballot, pending.lsn));
        let lsn = self.append(Entry::Chosen(address.clone(), record.clone()));
        // The chosen record becomes the key's pending record, unless a later vote has that place. It is committed in either case.
        let has_later_vote = own_vote.is_some_and(|(ballot, _)| ballot > record.ballot);
        if !has_later_vote {
            // If this acceptor voted for the record, it is on disk as soon as that vote is.
            let record_lsn = match own_vote {
                Some((ballot, vote_lsn)) if ballot == record.ballot => vote_lsn,
                _ => lsn,
            };
            let pending = PendingVote { record: record.clone(), lsn: record_lsn, chosen: true, since: now.monotonic };
            self.set_pending(address, pending);
        }
        Some(Sealed::new(lsn, Commit { address: address.clone(), record }))
    }

    /// Learns that a chosen record is in its shard, so that it need not be kept here.
    pub fn on_applied(&mut self, commit: &Commit) {
        let Commit { address, record } = commit;
        self.lineages.remember(address, record);
        self.on_stored(address, record.ballot);
    }

    /// Learns that the shard holds a record as new as `ballot`. Drops the key's write intent, pending record and promise, each unless it is
    /// newer. After a restart, this is what removes a pending record whose commit reached the shard file but not the journal.
    pub fn on_stored(&mut self, address: &Address, ballot: Ballot) {
        self.remove_intent_up_to(address, ballot);
        let Some(state) = self.keys.get_mut(address) else { return };
        let closed = state.pending.take_if(|pending| pending.record.ballot <= ballot);
        if state.pending.is_none() && state.promised <= ballot {
            self.keys.remove(address);
        }
        if let Some(vote) = closed {
            self.uncount_pending(&vote.record);
        }
    }

    /// Takes a record that is no longer pending out of the totals.
    pub(super) fn uncount_pending(&mut self, record: &Record) {
        self.pending_record_count -= 1;
        self.pending_bytes = self.pending_bytes.saturating_sub(record.op.value_bytes());
    }
}

//! Decides which messages are sent as [patches](crate::replication::patch), and expands the patches that peers send.
//!
//! - A *patch* is a message in delta-compressed form. To *expand* it is to rebuild the full message.
//! - Its *bases* are the values that the delta refers to. The receiver must have them. They are named by key and version (`upd`).
//!
//! Only rows that can be read without waiting for a file serve as bases. Each `patch_*` function returns `None` if the message is to be
//! sent in full.

use std::sync::Arc;

use super::Core;
use crate::clock::Now;
use crate::replication::patch::{PATCHED_BYTES_MAX, PATCHED_BYTES_MIN, PatchBase, PatchPrefix, PatchedMessage};
use crate::replication::peer_protocol::{PeerBatch, PeerMessage};
use crate::replication::register::{Address, Body, Bundle, BundleBody, BundleMessage, Message, Record, Vote};
use crate::store::{Stored, StoredRow};
use crate::types::{Key, ShardId, Value};

/// Backpressure: while this many bytes wait for the journal, this node expands no patches, and the peer has to resend the messages in full.
/// The peer's send queue limits full messages well, but patches badly, as they may expand to a thousand times their size.
const JOURNAL_BACKLOG_BYTES_MAX: usize = 16 << 20;
/// Smaller bundles are not patched: each step of a transaction needs its own patch, which would slow them by a tenth.
const BUNDLE_BASES_BYTES_MIN: usize = 4 << 10;

impl Core {
    /// Patches a single-key Accept against the key's row, which is `stored` if the caller has it. Only for a collection, which is usually
    /// close to its previous version, whereas a string may change arbitrarily.
    pub(super) fn patch_accept(&mut self, request: &Message, stored: Option<&Stored>) -> Option<Arc<PatchedMessage>> {
        let Message { address, body: Body::Accept { record, .. } } = request else { return None };
        let is_large_collection = |value: &Value| value.is_collection() && value.as_bytes().len() >= PATCHED_BYTES_MIN;
        if !record.op.value().is_some_and(is_large_collection) || !self.any_replica_accepts_patches(&address.shard) {
            return None;
        }
        let row = match stored {
            Some(stored) => stored.row.clone(),
            None if self.is_remote(&address.shard) => self.files.remote_row(address).row,
            None => self.files.row_without_waiting(address),
        };
        // Use the row only if the record builds directly on it. Otherwise the row is outdated, and the others no longer have that row.
        let row = row.filter(|row| record.follows(row.ballot))?;
        let base = PatchBase::new(&address.key, row.upd, &row.op)?;
        self.patcher.patch(|| PeerMessage::Key(request.clone()), &[base]).map(Arc::new)
    }

    /// Patches a bundle for the replicas. An `Accept` is patched against the rows that it replaces. `Chosen` is patched
    /// against the bundle's own records, which the replicas hold since the `Accept`.
    pub(super) fn patch_bundle(&mut self, message: &BundleMessage) -> Option<Arc<PatchedMessage>> {
        if message.transfer_cost() > PATCHED_BYTES_MAX || !self.any_replica_accepts_patches(&message.shard) {
            return None;
        }
        if let Some(bundle) = message.body.proposed_bundle() {
            return self.patch_against_rows(message, bundle, |_| true);
        }
        let BundleBody::Chosen(bundle) = &message.body else { return None };
        let bases = bundle.records.iter().filter_map(|(key, record)| PatchBase::new(key, record.upd, &record.op));
        self.patch_against_bases(message, &bases.collect::<Vec<_>>())
    }

    /// Patches for subscribers, which hold a copy without being replicas, and so do not have the bundle yet. Only pages serve as bases: they arrive
    /// only in bundles, so a copy has them all. The row of any other key may still be being fetched.
    pub(super) fn patch_for_subscribers(&mut self, message: &BundleMessage) -> Option<Arc<PatchedMessage>> {
        let (BundleBody::Accept(bundle) | BundleBody::Chosen(bundle)) = &message.body else { return None };
        if message.transfer_cost() > PATCHED_BYTES_MAX {
            return None;
        }
        let is_page = Key::is_internal;
        self.patch_against_rows(message, bundle, is_page)
    }

    /// Patches against the rows of keys that `may_be_base`, if the new records are likely to be similar to them.
    fn patch_against_rows(
        &mut self,
        message: &BundleMessage,
        bundle: &Bundle,
        may_be_base: fn(&Key) -> bool,
    ) -> Option<Arc<PatchedMessage>> {
        let (mut rows, mut bytes_left) = (Vec::new(), PATCHED_BYTES_MAX);
        for (key, record) in bundle.records.iter().filter(|(key, _)| may_be_base(key)) {
            // A value that the transaction only read keeps its old version.
            let is_unchanged = record.upd < record.ballot;
            let is_page = key.is_internal();
            let is_likely_similar = |value: &Value| is_page || value.is_collection() || is_unchanged;
            if record.op.value().is_some_and(is_likely_similar)
                && let Some(row) = self.row_before(&Address { shard: bundle.shard.clone(), key: key.clone() }, record)
            {
                bytes_left = bytes_left.checked_sub(row.op.value_bytes())?;
                rows.push((key, row));
            }
        }
        let bases: Vec<_> = rows.iter().filter_map(|(key, row)| PatchBase::new(key, row.upd, &row.op)).collect();
        self.patch_against_bases(message, &bases)
    }

    /// The row that the record builds on, if it is at hand. It may still be a write intent (rule 29 of docs/protocol.md).
    fn row_before(&mut self, address: &Address, record: &Record) -> Option<StoredRow> {
        let intent = self.rounds.acceptor().write_intent_ballot(address).filter(|ballot| record.follows(*ballot));
        match intent.and_then(|ballot| self.rounds.unsettled_bundle(&address.shard, ballot)?.record(&address.key)) {
            Some(Record { op, upd, ballot, .. }) => Some(StoredRow { op: op.clone(), upd: *upd, ballot: *ballot }),
            None => self.files.row_without_waiting(address).filter(|row| record.follows(row.ballot)),
        }
    }

    /// Patches the answer to a `Prepare` or a `Read`, which reports this node's record of each of `keys`. Each reported value is its own
    /// base: the asking replica usually has the same version, and then needs only the reference to it.
    pub(super) fn patch_answer(&mut self, answer: &BundleMessage, keys: &[Key]) -> Option<Arc<PatchedMessage>> {
        // `Promised` answers a `Prepare`, and `Held` a `Read`.
        let (BundleBody::Promised { votes, .. } | BundleBody::Held { votes, .. }) = &answer.body else { return None };
        if answer.transfer_cost() > PATCHED_BYTES_MAX {
            return None;
        }
        let bases = keys.iter().zip(votes).filter_map(|(key, vote)| match vote {
            Vote::Record { upd, op: Some(op), .. } => PatchBase::new(key, *upd, op),
            _ => None,
        });
        self.patch_against_bases(answer, &bases.collect::<Vec<_>>())
    }

    /// Patches the message against `bases`, unless they are too small to be worth it. Pages always are worth it.
    fn patch_against_bases(&mut self, message: &BundleMessage, bases: &[PatchBase<'_>]) -> Option<Arc<PatchedMessage>> {
        let has_pages = bases.iter().any(|base| base.key.is_internal());
        if !has_pages && bases.iter().map(PatchBase::bytes).sum::<usize>() < BUNDLE_BASES_BYTES_MIN {
            return None;
        }
        let name = || PeerMessage::of_bundle(message.clone(), self.members.me());
        self.patcher.patch(name, bases).map(Arc::new)
    }

    /// The keys of a member's request, if the answer may be sent as a patch. Only replicas are sure to have the shard.
    pub(super) fn keys_to_patch(&self, member: usize, request: &BundleMessage) -> Option<Vec<Key>> {
        // A request's cost is its size, but at least a fixed number of bytes for each key.
        let may_be_patched = matches!(request.body, BundleBody::Prepare { .. } | BundleBody::Read { .. })
            && request.processing_cost() <= PATCHED_BYTES_MAX
            && self.members.accepts_patches(member)
            && self.rounds.is_replica(Some(member), &request.shard);
        may_be_patched.then(|| request.keys())
    }

    /// Whether any other replica of the shard accepts patches.
    fn any_replica_accepts_patches(&self, shard: &ShardId) -> bool {
        self.rounds.replica_set(shard).replicas.iter().any(|replica| self.members.accepts_patches(*replica))
    }

    /// Handles the `prefix` that precedes a member's batch. It holds the member's patches, which are expanded into `batch`. It also lists
    /// the patches of this node that the member could not expand, whose messages are resent in full.
    pub(super) fn expand_patches(&mut self, now: Now, from: usize, prefix: &PatchPrefix, batch: &mut PeerBatch) {
        let Self { patcher, rounds, files, members, .. } = self;
        let has_journal_backlog = rounds.acceptor().entries_bytes() >= JOURNAL_BACKLOG_BYTES_MAX;
        // Finds a base among this node's votes and rows.
        let find_base = |address: &Address, upd| {
            if has_journal_backlog {
                return None;
            }
            let voted = rounds.acceptor().voted_for(address, upd).cloned();
            voted.or_else(|| files.row_without_waiting(address).filter(|row| row.upd == upd)?.op.value().cloned())
        };
        // A late answer to a round that has ended need not be resent.
        let is_still_needed = |round| rounds.proposer().is_reading_or_preparing(round);
        let failed_here = patcher.restore(prefix, batch, find_base, is_still_needed);
        members.report_unexpanded_patches(from, failed_here);
        let failed_at_peer = &prefix.unrestored;
        members.resend_in_full(now, from, failed_at_peer);
        // The member reports that commits for this node were lost, so rows have to be compared.
        if prefix.must_compare_rows {
            members.on_missed_commits();
        }
    }
}

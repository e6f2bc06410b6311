//! Decides which messages are sent as [patches](crate::replication::patch) (deltas against *base* values that the receiver has) and
//! against which bases. Also finds the bases of the patches that peers send.
//!
//! A base is named by its key and its version, `upd`. Only rows *at hand* serve as bases: those that can be read without waiting for a
//! file. A *question* is a round's request to the replicas. Each `patch_*` function returns `None` if the message is to be sent in full.

use std::sync::Arc;

use super::Core;
use crate::clock::Now;
use crate::replication::patch::{
    AnyMessage, Enclosure, PATCHED_BYTES_MAX, PATCHED_BYTES_MIN, PatchBase, PatchedMessage,
};
use crate::replication::register::{Address, Body, Bundle, BundleBody, BundleMessage, Message, Vote};
use crate::replication::wire::Batch;
use crate::store::Stored;
use crate::types::{Key, ShardId, Value};

/// While this many bytes wait for the journal, patches are treated as if their bases were missing. The peer's send queue bounds a backlog
/// of full messages, but a backlog of patches may expand to a thousand times its size.
const ENTRIES_BYTES_MAX: usize = 16 << 20;
/// Smaller bundles are not patched: each step of a transaction needs its own patch, which would slow them by a tenth.
const BUNDLE_BASES_BYTES_MIN: usize = 4 << 10;

impl Core {
    /// Patches a single-key Accept against the key's row, which is `stored` if the caller has it. Only for a collection, which is usually
    /// close to its previous version, whereas a string may change arbitrarily.
    pub(super) fn patch_question(
        &mut self,
        question: &Message,
        stored: Option<&Stored>,
    ) -> Option<Arc<PatchedMessage>> {
        let Message { address, body: Body::Accept { record, .. } } = question else { return None };
        let is_worth = |value: &Value| value.is_collection() && value.as_bytes().len() >= PATCHED_BYTES_MIN;
        if !record.op.value().is_some_and(is_worth) || !self.is_patched_in(&address.shard) {
            return None;
        }
        let row = stored.map_or_else(|| self.files.row_at_hand(address), |stored| stored.row.clone());
        // Use the row only if the record builds directly on it. Otherwise this node is behind, and the others no longer have that row.
        let row = row.filter(|row| record.follows(row.ballot))?;
        let base = PatchBase::new(&address.key, row.upd, &row.op)?;
        self.patcher.patch(|| AnyMessage::OfKey(question.clone()), &[base]).map(Arc::new)
    }

    /// Patches a bundle for the replicas. An `Accept` is patched against the rows that it replaces. `Learn` and `Chosen` are patched
    /// against the bundle's own records, which the replicas hold since the `Accept`.
    pub(super) fn patch_bundle(&mut self, message: &BundleMessage) -> Option<Arc<PatchedMessage>> {
        let (BundleBody::Accept(bundle) | BundleBody::Learn(bundle) | BundleBody::Chosen(bundle)) = &message.body
        else {
            return None;
        };
        if message.weight() > PATCHED_BYTES_MAX || !self.is_patched_in(&message.shard) {
            return None;
        }
        if matches!(message.body, BundleBody::Accept(_)) {
            return self.patch_on_rows(message, bundle, |_| true);
        }
        let bases = bundle.records.iter().filter_map(|(key, record)| PatchBase::new(key, record.upd, &record.op));
        self.patch_bundle_on(message, &bases.collect::<Vec<_>>())
    }

    /// Patches for nodes that only hold a copy, and so got no `Accept`. Only pages serve as bases: they arrive only in bundles, so a
    /// copy has them all. The row of any other key may still be being fetched.
    pub(super) fn patch_for_copies(&mut self, message: &BundleMessage) -> Option<Arc<PatchedMessage>> {
        let BundleBody::Chosen(bundle) = &message.body else { return None };
        (message.weight() <= PATCHED_BYTES_MAX).then(|| self.patch_on_rows(message, bundle, Key::is_internal))?
    }

    /// Patches against the rows of keys that `may_be_base`, if the new records are likely to be similar to them.
    fn patch_on_rows(
        &mut self,
        message: &BundleMessage,
        bundle: &Bundle,
        may_be_base: fn(&Key) -> bool,
    ) -> Option<Arc<PatchedMessage>> {
        let (mut rows, mut room) = (Vec::new(), PATCHED_BYTES_MAX);
        for (key, record) in bundle.records.iter().filter(|(key, _)| may_be_base(key)) {
            // Likely to be similar: a page, a collection, or a value that the transaction only read, whose version stays below its ballot.
            let is_near = |value: &Value| key.is_internal() || value.is_collection() || record.upd < record.ballot;
            if record.op.value().is_some_and(is_near)
                && let Some(row) = self.files.row_at_hand(&Address { shard: bundle.shard.clone(), key: key.clone() })
                && record.follows(row.ballot)
            {
                room = room.checked_sub(row.op.weight())?;
                rows.push((key, row));
            }
        }
        let bases: Vec<_> = rows.iter().filter_map(|(key, row)| PatchBase::new(key, row.upd, &row.op)).collect();
        self.patch_bundle_on(message, &bases)
    }

    /// Patches an answer against the local values of `keys`, which the asking replica usually has too.
    pub(super) fn patch_answer(&mut self, answer: &BundleMessage, keys: &[Key]) -> Option<Arc<PatchedMessage>> {
        let (BundleBody::Promised { votes, .. } | BundleBody::Held { votes, .. }) = &answer.body else { return None };
        if answer.weight() > PATCHED_BYTES_MAX {
            return None;
        }
        let bases = keys.iter().zip(votes).filter_map(|(key, vote)| match vote {
            Vote::Record { upd, op: Some(op), .. } => PatchBase::new(key, *upd, op),
            _ => None,
        });
        self.patch_bundle_on(answer, &bases.collect::<Vec<_>>())
    }

    /// Patches the message against `bases`, unless they are too small to be worth it. Pages always are worth it.
    fn patch_bundle_on(&mut self, message: &BundleMessage, bases: &[PatchBase<'_>]) -> Option<Arc<PatchedMessage>> {
        let has_pages = bases.iter().any(|base| base.key.is_internal());
        if !has_pages && bases.iter().map(PatchBase::bytes).sum::<usize>() < BUNDLE_BASES_BYTES_MIN {
            return None;
        }
        self.patcher.patch(|| AnyMessage::OfBundle(message.clone()), bases).map(Arc::new)
    }

    /// The keys of a member's request, if the answer may be sent as a patch. Only replicas are sure to have the shard.
    pub(super) fn keys_to_patch(&self, member: usize, question: &BundleMessage) -> Option<Vec<Key>> {
        let is_patched = matches!(question.body, BundleBody::Prepare { .. } | BundleBody::Read { .. })
            && question.cost() <= PATCHED_BYTES_MAX
            && self.members.takes_patches(member)
            && self.rounds.is_replica(Some(member), &question.shard);
        is_patched.then(|| question.keys())
    }

    /// Whether any other replica of the shard accepts patches.
    fn is_patched_in(&self, shard: &ShardId) -> bool {
        self.rounds.proposer().electors(shard).replicas.iter().any(|replica| self.members.takes_patches(*replica))
    }

    /// Handles the *enclosure* of a member's batch: its patches, and its report on the patches that this node sent. Expands the former into
    /// `batch`, and resends in full the messages whose bases the member lacked.
    pub(super) fn on_enclosure(&mut self, now: Now, from: usize, enclosure: &Enclosure, batch: &mut Batch) {
        let Self { patcher, rounds, files, members, .. } = self;
        let is_behind = rounds.acceptor().entries_bytes() >= ENTRIES_BYTES_MAX;
        // Finds a base among this node's votes and rows.
        let held = |address: &Address, upd| {
            if is_behind {
                return None;
            }
            let voted = rounds.acceptor().voted_for(address, upd).cloned();
            voted.or_else(|| files.row_at_hand(address).filter(|row| row.upd == upd)?.op.value().cloned())
        };
        let lacked = patcher.restore(enclosure, batch, held, |round| rounds.proposer().awaits_votes(round));
        members.report_lacked(from, lacked);
        members.send_whole(now, from, &enclosure.lacked);
        // The member reports that commits for this node were lost, so rows have to be compared.
        if enclosure.has_missed {
            members.on_missed_commits(files);
        }
    }
}

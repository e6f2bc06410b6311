//! The patch state of the link to one peer: the patches for the next batch, and recently patched messages, which are
//! kept in case the peer asks for them in full.
//!
//! - A *patch* is a message encoded as its difference to values that the peer should have, its *bases* (`mod.rs`). Patches are numbered.
//! - A patch is *unrestored* if the peer could not rebuild the message from it. The peer reports the numbers of those patches.
//!
//! An unrestored message is sent again in full if it is still kept. Otherwise it is lost. Paxos tolerates the loss of a request or a vote.
//! But the announcement that a bundle was chosen is sent only once, so after that loss the peer is told to compare rows.

use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;

use bytes::Bytes;

use super::{MARKER, PatchPrefix, PatchedMessage};
use crate::replication::peer_protocol::{PeerBatch, PeerMessage};
use crate::replication::wire::{BATCH_MESSAGES_MAX, Malformed};

/// The limit on the messages kept for a peer. If it asks for an older one, that message is lost, as if a queue had been full.
pub(super) const KEPT_BYTES_MAX: usize = 8 << 20;
/// For how many of the driver's slow ticks (its periodic maintenance timer) a message is kept.
pub(super) const KEPT_TICKS: u64 = 20;
/// For how many ticks a peer that lacked a base gets full messages. Each patch may build on the last, so it would lack the next base too.
pub(super) const PAUSE_TICKS: u64 = 2;

#[derive(Debug, Default)]
pub(in crate::replication) struct PatchLink {
    is_connected: bool,
    /// The number of slow ticks so far.
    tick: u64,
    /// Until this tick, messages are sent in full.
    paused_until: u64,
    /// The patches for the next batch, each with its index among the messages of its kind.
    queued: Vec<(usize, Arc<PatchedMessage>)>,
    /// The latest patched messages that were sent, oldest first, each with the tick at which it was sent.
    kept: VecDeque<(u64, Arc<PatchedMessage>)>,
    kept_bytes: usize,
    /// The number of the next patch to be sent.
    next_number: u64,
    /// The numbers of the peer's patches that this node could not restore and has yet to report.
    unrestored: Vec<u64>,
    /// Among the patches with numbers below this, one that announced a bundle is no longer kept. A peer that could not restore any of them
    /// may have missed that bundle.
    dropped_announcement_below: u64,
    /// The peer may have missed a chosen bundle, and has yet to be told to compare rows.
    peer_must_compare_rows: bool,
}

impl PatchLink {
    pub(in crate::replication) fn on_connected(&mut self) {
        self.is_connected = true;
    }

    pub(in crate::replication) fn accepts_patches(&self) -> bool {
        self.is_connected && self.tick >= self.paused_until
    }

    /// Marks the message at index `position` of the next batch to be sent as a patch, if it has one and the peer takes patches.
    pub(in crate::replication) fn offer(&mut self, position: usize, patched: Option<&Arc<PatchedMessage>>) {
        let patched = patched.filter(|_| self.accepts_patches());
        self.queued.extend(patched.map(|patched| (position, Arc::clone(patched))));
    }

    /// Queues these numbers of unrestorable patches, to be reported with the next batch.
    pub(in crate::replication) fn report_unrestored(&mut self, numbers: Vec<u64>) {
        self.unrestored.extend(numbers);
        self.unrestored.truncate(BATCH_MESSAGES_MAX);
    }

    /// Records that the peer may have missed a chosen record. The next batch tells it to compare rows, if it is connected.
    pub(in crate::replication) fn require_row_comparison(&mut self) {
        self.peer_must_compare_rows |= self.is_connected;
    }

    /// Whether there is something to report to the peer, even without messages to send.
    pub(in crate::replication) fn has_pending_report(&self) -> bool {
        !self.unrestored.is_empty() || self.peer_must_compare_rows
    }

    /// Handles the peer's report of patches that it could not restore. Pauses patching, and returns the messages to send again in full.
    pub(in crate::replication) fn on_unrestored(&mut self, numbers: &[u64]) -> Vec<PeerMessage> {
        self.paused_until = self.tick + PAUSE_TICKS;
        self.peer_must_compare_rows |= numbers.iter().any(|number| *number < self.dropped_announcement_below);
        let distinct_numbers: BTreeSet<u64> = numbers.iter().copied().collect();
        distinct_numbers.into_iter().filter_map(|number| self.kept_message(number).cloned()).collect()
    }

    /// The full message of the patch with this number, if it is still kept.
    fn kept_message(&self, number: u64) -> Option<&PeerMessage> {
        let index = usize::try_from(number.checked_sub(self.first_kept())?).ok()?;
        let (_, patched) = self.kept.get(index)?;
        Some(&patched.full)
    }

    /// Encodes the next batch. `batch` has all its messages in full, in about this many `bytes`. Also returns how many go as patches.
    pub(in crate::replication) fn encode(
        &mut self,
        batch: &mut PeerBatch,
        bytes: usize,
    ) -> Result<(Bytes, usize), Malformed> {
        if self.queued.is_empty() && !self.has_pending_report() {
            return Ok((batch.encode(Vec::with_capacity(bytes))?, 0));
        }
        // The result is a marker byte, a prefix with the patches and reports, and then the batch without the patched messages.
        let mut prefix = PatchPrefix {
            first_number: self.next_number,
            patches: Vec::new(),
            unrestored: self.unrestored.clone(),
            must_compare_rows: self.peer_must_compare_rows,
        };
        // A batch has two lists, for single keys and for bundles. These collect the indexes to leave out of each.
        let (mut patched_messages, mut patched_bundles) = (Vec::new(), Vec::new());
        for (position, patched) in std::mem::take(&mut self.queued) {
            let positions =
                if matches!(patched.full, PeerMessage::Key(_)) { &mut patched_messages } else { &mut patched_bundles };
            // The receiver needs the number of full messages before this one: its index, less the patches before it.
            prefix.patches.push((position - positions.len(), patched.patch.clone()));
            positions.push(position);
            self.keep(patched);
        }
        let (messages, others) =
            (without(&batch.messages, &patched_messages), without(&batch.others, &patched_bundles));
        let mut encoded = vec![MARKER];
        rmp_serde::encode::write(&mut encoded, &prefix).map_err(Malformed::because)?;
        let mut rest = PeerBatch { header: batch.header, messages, others };
        Ok((rest.encode(encoded)?, prefix.patches.len()))
    }

    /// The transport has taken the batch that was encoded last.
    pub(in crate::replication) fn on_sent(&mut self) {
        (self.unrestored, self.peer_must_compare_rows) = (Vec::new(), false);
    }

    /// Gives a patch the next number, and keeps its message in case the peer asks for it in full.
    fn keep(&mut self, patched: Arc<PatchedMessage>) {
        self.next_number += 1;
        self.kept_bytes += patched.full.weight();
        self.kept.push_back((self.tick, patched));
        self.evict_while(|link, _| link.kept_bytes > KEPT_BYTES_MAX);
    }

    /// Drops the oldest messages as long as `should_drop` holds for the tick at which they were sent.
    fn evict_while(&mut self, should_drop: impl Fn(&Self, u64) -> bool) {
        while self.kept.front().is_some_and(|(tick, _)| should_drop(self, *tick))
            && let Some((_, patched)) = self.kept.pop_front()
        {
            self.kept_bytes -= patched.full.weight();
            if patched.full.announces_bundle() {
                self.dropped_announcement_below = self.first_kept();
            }
        }
    }

    /// The number of the oldest patch that is still kept.
    fn first_kept(&self) -> u64 {
        self.next_number - self.kept.len() as u64
    }

    pub(in crate::replication) fn on_slow_tick(&mut self) {
        self.tick += 1;
        self.evict_while(|link, tick| tick + KEPT_TICKS <= link.tick);
        self.kept.shrink_to(2 * self.kept.len());
    }

    /// Handles a new epoch: queued messages go in full, and all kept ones are dropped, so that no vote of the old epoch is sent again.
    pub(in crate::replication) fn on_new_epoch(&mut self) {
        self.queued.clear();
        self.evict_while(|_, _| true);
    }
}

/// `all` without the elements at the indexes `positions`, which are sorted.
fn without<T: Clone>(all: &[T], positions: &[usize]) -> Vec<T> {
    let others = all.iter().enumerate().filter(|(position, _)| positions.binary_search(position).is_err());
    others.map(|(_, element)| element.clone()).collect()
}

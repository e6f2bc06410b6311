//! Queues and flushes outgoing messages to the members, including this node itself.
//!
//! A member is addressed by its slot (`to`, `member`). Messages to a peer collect in a batch until it is flushed. A *patch* is a
//! delta-compressed form of a message (`replication/patch/`). A receiver that lacks the value on which a patch is based reports the
//! patch's number, and is sent the full message.

use std::sync::Arc;
use std::time::Duration;

use super::Members;
use super::peer::PeerState;
use crate::clock::Now;
use crate::replication::patch::PatchedMessage;
use crate::replication::peer_protocol::{BatchHeader, PeerBatch, PeerMessage};
use crate::replication::quorum::chunked::CHUNKED_BYTES_MIN;
use crate::replication::register::{BundleMessage, Message, Record};
use crate::store::update::Op;
use crate::store::{Stored, StoredRow};
use crate::types::{Ballot, NodeId, Value, ValueType};

impl Members {
    /// Queues a message about one key. `send_bundle` does the same for a message about a transaction's keys.
    pub(crate) fn send(&mut self, now: Now, to: usize, message: Message) {
        self.send_patched(now, to, message, None);
    }

    /// Sends the message as its patch, if it has one.
    pub(crate) fn send_patched(
        &mut self,
        now: Now,
        to: usize,
        message: Message,
        patched: Option<&Arc<PatchedMessage>>,
    ) {
        let batch_header = self.batch_header(now);
        match self.peers.get_mut(&to) {
            Some(peer) if !peer.is_connected() => peer.queue.discard(&message),
            Some(peer) => peer.queue.push(message, patched, batch_header, &*self.handles.transport),
            None if self.me == Some(to) => self.messages_to_self.push_back(message),
            // The member was removed in the meantime.
            None => {}
        }
    }

    pub(crate) fn send_bundle(&mut self, now: Now, to: usize, message: BundleMessage) {
        self.send_patched_bundle(now, to, PeerMessage::Bundle(message), None);
    }

    pub(crate) fn send_patched_bundle(
        &mut self,
        now: Now,
        to: usize,
        message: PeerMessage,
        patched: Option<&Arc<PatchedMessage>>,
    ) {
        let batch_header = self.batch_header(now);
        match self.peers.get_mut(&to) {
            Some(peer) if !peer.is_connected() => {}
            Some(peer) if message.weight() >= CHUNKED_BYTES_MIN => {
                peer.queue.send_in_chunks(message, batch_header, &self.handles.caller);
            }
            Some(peer) => peer.queue.push_bundle(message, patched, batch_header, &*self.handles.transport),
            None if self.me == Some(to) => self.bundles_to_self.push_back(message),
            // The member was removed in the meantime.
            None => {}
        }
    }

    /// Whether the member, which may be this node, can vote now.
    pub(crate) fn answers_checks(&self, member: usize) -> bool {
        self.active_slot() == Some(member) || self.can_peer_vote(member)
    }

    pub(crate) fn is_peer_connected(&self, member: usize) -> bool {
        self.peers.get(&member).is_some_and(|peer| peer.is_connected())
    }

    /// Sends a message in a batch of its own, past the peer's queue. Returns false if it has not left.
    pub(crate) fn send_at_once(&self, now: Now, to: usize, message: PeerMessage) -> bool {
        self.peers.get(&to).is_some_and(|peer| self.send_at_once_to_node(now, &peer.node, message))
    }

    /// [`Members::send_at_once`] to any connected node. Without a message, the batch tells only this node's epoch and time.
    pub(crate) fn send_at_once_to_node(&self, now: Now, to: &NodeId, message: impl Into<Option<PeerMessage>>) -> bool {
        const USUAL_BYTES: usize = 256;
        let encoded = PeerBatch::new(self.batch_header(now), message.into()).encode(Vec::with_capacity(USUAL_BYTES));
        self.connected.contains_key(to) && encoded.is_ok_and(|bytes| self.handles.transport.send(to, bytes).is_ok())
    }

    pub(crate) fn accepts_patches(&self, member: usize) -> bool {
        self.peers.get(&member).is_some_and(|peer| peer.queue.patches.accepts_patches())
    }

    /// Reports to the member which of its patches could not be expanded here.
    pub(crate) fn report_unexpanded_patches(&mut self, member: usize, numbers: Vec<u64>) {
        if let Some(peer) = self.peers.get_mut(&member) {
            peer.queue.patches.report_unrestored(numbers);
        }
    }

    /// Resends in full the messages whose patches the member could not expand.
    pub(crate) fn resend_in_full(&mut self, now: Now, member: usize, numbers: &[u64]) {
        let Some(peer) = self.peers.get_mut(&member).filter(|_| !numbers.is_empty()) else { return };
        peer.queue.patches_resent.increment(numbers.len() as u64);
        for message in peer.queue.patches.on_unrestored(numbers) {
            match message {
                PeerMessage::Key(message) => self.send(now, member, message),
                message => self.send_patched_bundle(now, member, message, None),
            }
        }
    }

    /// The header of each batch to a peer: this node's epoch, its time, and its clock correction.
    pub(super) fn batch_header(&self, now: Now) -> BatchHeader {
        let wall_clock = &self.time.wall_clock;
        BatchHeader {
            epoch: self.membership().epoch(),
            wall: wall_clock.at(now.monotonic).wall,
            correction: wall_clock.correction(),
        }
    }

    /// Whether this node has a slot, and messages to itself are waiting.
    pub(crate) fn has_messages_to_self(&self) -> bool {
        self.me.is_some() && !(self.messages_to_self.is_empty() && self.bundles_to_self.is_empty())
    }

    pub(crate) fn name(&self) -> NodeId {
        self.config.node.clone()
    }

    /// This node's slot, and its next message to itself.
    pub(crate) fn take_message_to_self(&mut self) -> Option<(usize, Message)> {
        Some((self.me?, self.messages_to_self.pop_front()?))
    }

    pub(crate) fn take_bundle_to_self(&mut self) -> Option<(usize, PeerMessage)> {
        Some((self.me?, self.bundles_to_self.pop_front()?))
    }

    /// Sends each peer all that waits for it.
    pub(crate) fn flush(&mut self, now: Now) {
        let batch_header = self.batch_header(now);
        self.peers.values_mut().for_each(|peer| peer.queue.flush(batch_header, &*self.handles.transport));
    }

    /// Sends each peer its batch, but briefly delays commits, and the requests to a lagging replica.
    pub(crate) fn flush_due(&mut self, now: Now) {
        let batch_header = self.batch_header(now);
        // Once one delay is over, the other peers' commits leave too, and need no wake-up of their own.
        let is_any_due = self.delayed_until().is_some_and(|until| until <= now.monotonic);
        for PeerState { queue, .. } in self.peers.values_mut() {
            queue.is_urgent |= is_any_due && !queue.is_lagging && queue.delayed_until().is_some();
            queue.flush_due(now.monotonic, batch_header, &*self.handles.transport);
        }
    }

    pub(crate) fn flush_to(&mut self, now: Now, node: &NodeId) {
        let batch_header = self.batch_header(now);
        if let Some(peer) = self.slot_of(node).and_then(|slot| self.peers.get_mut(&slot)) {
            peer.queue.flush(batch_header, &*self.handles.transport);
        }
    }

    /// When `flush_due` has to be called again, if it is delaying messages.
    pub(crate) fn delayed_until(&self) -> Option<Duration> {
        self.peers.values().filter_map(|peer| peer.queue.delayed_until()).min()
    }

    /// Takes the IDs of forwarded updates that were never sent.
    pub(crate) fn take_dropped_forwards(&mut self) -> Vec<u64> {
        self.peers.values_mut().flat_map(|peer| peer.queue.take_dropped_forwards()).collect()
    }

    /// Sends the next batches without delay if blocked clients on other nodes may be waiting for this node's `record`.
    pub(crate) fn mark_urgent_if_unblocks_clients(&mut self, record: &Record, stored: &Stored) {
        if may_wake(&record.op, record.ballot, stored.row.as_ref()) {
            self.peers.values_mut().for_each(|peer| peer.queue.is_urgent = true);
        }
    }
}

/// Whether blocked clients may be waiting for this write: a list, sorted set or stream that is new, or that another
/// node wrote last.
fn may_wake(op: &Op, ballot: Ballot, before: Option<&StoredRow>) -> bool {
    let kind_of = |op: &Op| op.value().filter(|value| !value.has_expired(ballot.nanos())).map(Value::value_type);
    matches!(kind_of(op), Some(ValueType::List | ValueType::SortedSet | ValueType::Stream))
        && before.is_none_or(|row| kind_of(&row.op) != kind_of(op) || row.ballot.slot() != ballot.slot())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::Expiry;

    /// Regression: every push onto a list flushed the batches to all peers at once, so requests to a lagging replica were never collected
    /// into larger batches.
    #[test]
    fn only_writes_that_may_wake_a_blocked_client_are_urgent() {
        let [list, hash] = [ValueType::List, ValueType::Hash].map(|kind| Op::Put(Value::from("v").with_type(kind)));
        let expired = Op::Put(Value::from("v").with_type(ValueType::List).expiring(Some(Expiry(1))));
        let own = Ballot(1 << 40);
        let foreign = (1..).map(|less| Ballot(own.0 - less)).find(|other| other.slot() != own.slot()).unwrap();
        let row = |op: &Op, ballot| Some(StoredRow { op: op.clone(), upd: ballot, ballot });
        // Each case is this node's write, the key's row before it, and whether the write is urgent. `own` is a ballot of this node, and
        // `foreign` one of another node.
        for (op, before, is_urgent) in [
            (&list, None, true),
            (&list, row(&Op::Del, own), true),
            (&list, row(&expired, own), true),
            (&list, row(&list, foreign), true),
            (&list, row(&list, own), false),
            (&hash, None, false),
            (&Op::Del, row(&list, foreign), false),
        ] {
            assert_eq!(may_wake(op, own, before.as_ref()), is_urgent, "{op:?} after {before:?}");
        }
    }
}

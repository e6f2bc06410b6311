//! Puts a connection's replies into the order of its commands, which may finish in any order.

use std::collections::VecDeque;

use bytes::BytesMut;

use super::reply::{Reply, Version};

#[derive(Default)]
pub(super) struct Replies {
    /// The replies that are in order, and ready to be sent to the client.
    pub(super) output: BytesMut,
    /// One slot for the first reply that is not ready yet, and slots for the replies after it. A filled slot holds one reply, or
    /// several consecutive ones.
    slots: VecDeque<Option<BytesMut>>,
    /// The number of the first of `slots`, counted from the connection's beginning.
    first_slot: u64,
    /// Bytes in ready slots.
    held_bytes: usize,
}

impl Replies {
    /// The total bytes of all buffered replies.
    pub(super) fn bytes(&self) -> usize {
        self.output.len() + self.held_bytes
    }

    /// The number of slots, filled or not, and the bytes of the replies in them.
    pub(super) fn held(&self) -> (usize, usize) {
        (self.slots.len(), self.held_bytes)
    }

    /// Reserves a slot for a reply that is not ready yet. Returns its number, for `fill`.
    pub(super) fn reserve(&mut self) -> u64 {
        self.slots.push_back(None);
        self.first_slot + self.slots.len() as u64 - 1
    }

    /// Takes back the reservation of a slot, unless another has followed it.
    pub(super) fn release_if_last(&mut self, slot: u64) -> bool {
        slot + 1 == self.first_slot + self.slots.len() as u64 && self.slots.pop_back().is_some()
    }

    /// Puts a reply in its slot, and moves the replies that are now in order to the output.
    pub(super) fn fill(&mut self, slot: u64, reply: BytesMut) {
        self.held_bytes += reply.len();
        let index = usize::try_from(slot - self.first_slot).unwrap_or(usize::MAX);
        if let Some(slot) = self.slots.get_mut(index) {
            *slot = Some(reply);
        }
        while let Some(Some(reply)) = self.slots.pop_front_if(|slot| slot.is_some()) {
            self.first_slot += 1;
            self.held_bytes = self.held_bytes.saturating_sub(reply.len());
            // Takes over the buffer if the output is empty, and copies otherwise.
            self.output.unsplit(reply);
        }
    }

    /// Writes a reply after all others.
    pub(super) fn write(&mut self, version: Version, write: impl FnOnce(&mut Reply<'_>)) {
        if self.slots.is_empty() {
            return write(&mut Reply::new(&mut self.output, version));
        }
        if !matches!(self.slots.back(), Some(Some(_))) {
            self.slots.push_back(Some(BytesMut::new()));
        }
        if let Some(Some(last)) = self.slots.back_mut() {
            let before = last.len();
            write(&mut Reply::new(last, version));
            self.held_bytes += last.len() - before;
        }
    }
}

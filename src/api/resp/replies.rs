//! Puts a connection's replies into the order of its commands, which may finish in any order.

use std::collections::{BTreeSet, VecDeque};

use bytes::BytesMut;

use super::reply::{Reply, Version};

/// What `CLIENT REPLY` has set.
#[derive(Clone, Copy, PartialEq, Eq, Default)]
pub(super) enum ReplyMode {
    #[default]
    On,
    Off,
    /// The next command gets no reply.
    SkipNext,
    /// That command has been read, and has not started yet.
    Skipping,
}

#[derive(Default)]
pub(super) struct Replies {
    mode: ReplyMode,
    /// The numbers of the reserved slots whose replies are dropped.
    muted_slots: BTreeSet<u64>,
    /// The replies that are in order, and ready to be sent to the client.
    pub(super) output: BytesMut,
    /// One slot for the first reply that is not ready yet, and slots for the replies after it. A filled slot holds one reply, or
    /// several consecutive ones.
    slots: VecDeque<Option<BytesMut>>,
    /// The number of the first of `slots`, counted from the connection's beginning.
    first_slot: u64,
    /// Bytes in ready slots.
    held_bytes: usize,
    /// Nothing is sent from the slot with this number on.
    cut_off_at: Option<u64>,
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
        let slot = self.first_slot + self.slots.len() as u64 - 1;
        if self.is_muted() {
            self.muted_slots.insert(slot);
        }
        slot
    }

    /// Takes back the reservation of a slot, unless another has followed it.
    pub(super) fn release_if_last(&mut self, slot: u64) -> bool {
        let is_released = slot + 1 == self.first_slot + self.slots.len() as u64 && self.slots.pop_back().is_some();
        if is_released {
            self.muted_slots.remove(&slot);
        }
        is_released
    }

    /// Puts a reply in its slot, and moves the replies that are now in order to the output.
    pub(super) fn fill(&mut self, slot: u64, reply: BytesMut) {
        let reply = if self.muted_slots.remove(&slot) { BytesMut::new() } else { reply };
        self.held_bytes += reply.len();
        let index = usize::try_from(slot - self.first_slot).unwrap_or(usize::MAX);
        if let Some(slot) = self.slots.get_mut(index) {
            *slot = Some(reply);
        }
        while let Some(Some(reply)) = self.slots.pop_front_if(|slot| slot.is_some()) {
            self.first_slot += 1;
            self.held_bytes = self.held_bytes.saturating_sub(reply.len());
            // Takes over the buffer if the output is empty, and copies otherwise.
            if self.cut_off_at.is_none_or(|cut| self.first_slot <= cut) {
                self.output.unsplit(reply);
            }
        }
    }

    /// The number that the next slot will get.
    pub(super) fn next_slot(&self) -> u64 {
        self.first_slot + self.slots.len() as u64
    }

    /// Whether the current command gets no reply.
    pub(super) fn is_muted(&self) -> bool {
        self.mode != ReplyMode::On
    }

    pub(super) fn is_slot_muted(&self, slot: u64) -> bool {
        self.muted_slots.contains(&slot)
    }

    /// Drops the replies from this slot on, and all that are written later.
    pub(super) fn cut_off_at(&mut self, slot: u64) {
        self.cut_off_at = Some(self.cut_off_at.map_or(slot, |earlier| earlier.min(slot)));
    }

    pub(super) fn is_cut_off(&self) -> bool {
        self.cut_off_at.is_some()
    }

    /// Carries out `CLIENT REPLY`. A skip does not end `OFF`.
    pub(super) fn set_mode(&mut self, mode: ReplyMode) {
        if (self.mode, mode) != (ReplyMode::Off, ReplyMode::SkipNext) {
            self.mode = mode;
        }
    }

    /// Called when a command has been read.
    pub(super) fn begin_command(&mut self) {
        if self.mode == ReplyMode::SkipNext {
            self.mode = ReplyMode::Skipping;
        }
    }

    /// Called when that command has been answered, or has reserved its slot.
    pub(super) fn end_command(&mut self) {
        if self.is_skipping() {
            self.mode = ReplyMode::On;
        }
    }

    /// Whether the current command alone gets no reply, so that it must not share a slot with the next one.
    pub(super) fn is_skipping(&self) -> bool {
        self.mode == ReplyMode::Skipping
    }

    /// Writes a reply after all others, unless the client wants none.
    pub(super) fn write(&mut self, version: Version, write: impl FnOnce(&mut Reply<'_>)) {
        if self.mode == ReplyMode::On {
            self.push(version, write);
        } else {
            write(&mut Reply::new(&mut BytesMut::new(), version));
        }
    }

    /// Writes a message after all replies, whatever `CLIENT REPLY` says.
    pub(super) fn push(&mut self, version: Version, write: impl FnOnce(&mut Reply<'_>)) {
        if self.is_cut_off() {
            return write(&mut Reply::new(&mut BytesMut::new(), version));
        }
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

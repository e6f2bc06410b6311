//! What a connection has in flight, as far as it decides when the next command may start. Pure.

use std::collections::HashSet;

use crate::api::admission::load::ORG_BYTES_MAX;
use crate::api::execution::command::Address;
use crate::types::{Seeded, ShardId};

/// How a command is kept in order with the others of its connection.
pub(super) enum Order {
    /// It runs beside commands on other keys, if those need no order with it.
    Key(Address),
    /// It is part of the connection's *sequence* in this shard, which the executor keeps in order.
    Sequence(ShardId, ReplySize),
    /// All later commands wait for it.
    Exclusive,
    /// The same for a run of reads without a copy. It has the number of its keys, unless it is the last of its pipeline.
    Run(Option<usize>),
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum ReplySize {
    /// It counts in the command's cost.
    Known,
    /// It is estimated from earlier replies, as for a script.
    Unknown,
}

pub(super) struct OrderState {
    busy_keys: HashSet<Address, Seeded>,
    is_exclusive: bool,
    /// The shard of the sequence and the number of its commands, unless it is empty.
    sequence: Option<(ShardId, usize)>,
    /// How many of them have replies of unknown size.
    unknown_replies: usize,
    expected_reply_bytes: usize,
    /// The cost of its largest command. A read behind that may find a value of this size.
    pub(super) largest_bytes: usize,
    /// The mean size of a value in the pipeline's last run of reads without a copy.
    pub(super) sampled_value_bytes: Option<usize>,
}

impl Default for OrderState {
    fn default() -> Self {
        Self {
            busy_keys: HashSet::default(),
            is_exclusive: false,
            sequence: None,
            unknown_replies: 0,
            // The first estimate is the whole limit, so that only one such command starts.
            expected_reply_bytes: ORG_BYTES_MAX,
            largest_bytes: 0,
            sampled_value_bytes: None,
        }
    }
}

impl OrderState {
    pub(super) fn is_idle(&self) -> bool {
        !self.is_exclusive && self.sequence.is_none() && self.busy_keys.is_empty()
    }

    pub(super) fn is_exclusive(&self) -> bool {
        self.is_exclusive
    }

    pub(super) fn has_sequence(&self) -> bool {
        self.sequence.is_some()
    }

    pub(super) fn is_busy(&self, address: &Address) -> bool {
        self.busy_keys.contains(address)
    }

    /// Whether a command in this shard may begin a sequence or join it. The expected replies stay below the org's limit.
    pub(super) fn may_queue(&self, shard: &ShardId, reply_size: ReplySize) -> bool {
        let Some((current, _)) = &self.sequence else { return self.is_idle() };
        let has_capacity = self.unknown_replies.saturating_mul(self.expected_reply_bytes) < ORG_BYTES_MAX;
        current == shard && (reply_size == ReplySize::Known || has_capacity)
    }

    pub(super) fn add(&mut self, order: &Order, cost_bytes: usize) {
        match order {
            Order::Key(address) => drop(self.busy_keys.insert(address.clone())),
            Order::Sequence(shard, reply_size) => {
                self.sequence.get_or_insert_with(|| (shard.clone(), 0)).1 += 1;
                self.unknown_replies += usize::from(*reply_size == ReplySize::Unknown);
                self.largest_bytes = self.largest_bytes.max(cost_bytes);
            }
            Order::Exclusive | Order::Run(_) => self.is_exclusive = true,
        }
    }

    pub(super) fn remove(&mut self, order: &Order, reply_bytes: usize) {
        match order {
            Order::Key(address) => drop(self.busy_keys.remove(address)),
            Order::Sequence(_, reply_size) => {
                // Estimates rise at once, and fall with each smaller reply.
                self.largest_bytes = reply_bytes.max(self.largest_bytes - self.largest_bytes / 8);
                if *reply_size == ReplySize::Unknown {
                    self.unknown_replies -= 1;
                    self.expected_reply_bytes = reply_bytes.max(self.expected_reply_bytes / 4);
                }
                match &mut self.sequence {
                    Some((_, len @ 2..)) => *len -= 1,
                    _ => (self.sequence, self.largest_bytes) = (None, 0),
                }
            }
            Order::Exclusive => self.is_exclusive = false,
            Order::Run(keys) => {
                (self.is_exclusive, self.sampled_value_bytes) =
                    (false, keys.and_then(|keys| reply_bytes.checked_div(keys)));
            }
        }
    }
}

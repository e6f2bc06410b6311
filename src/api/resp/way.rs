//! Chooses the way of a connection's next request, so that its commands take effect in order.
//!
//! Writes join the connection's *sequence* in the executor, and so do the reads and messages behind them. Everything else waits for all
//! earlier commands. There are three shortcuts:
//!
//! - A lone plain write has a round of its own, unless its key is contended.
//! - On a connection that keeps order by key alone, every plain write has.
//! - A local read does not wait for such a round on another key.

use std::borrow::Cow;

use super::connection::Connection;
use super::operation::{MultiKeyOp, SingleKeyOp};
use super::order::ReplySize;
use super::request::{Exclusive, Immediate, Request};
use super::views::{ReadCommand, ReplyNeeds};
use crate::api::execution::command::{Address, Consistency, ReadConsistency};
use crate::store::transaction::{SMALL_BYTES_MAX, SMALL_KEYS_MAX};
use crate::types::{Key, ShardId};

/// A read that is expected to reply with more does not join the sequence. On its own it has more time, and holds up no write.
const QUEUED_READ_BYTES_MAX: usize = 256 * 1024;

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Way {
    Alone,
    InSequence,
}

impl Connection {
    /// The way of a request whose command had this many `bytes`. `None` if it has to wait for earlier commands.
    pub(super) fn way_of(&self, request: &Request, bytes: usize) -> Option<Way> {
        if self.order.is_exclusive() {
            return None;
        }
        let fits_sequence = match request {
            // Their replies, such as `QUEUED`, depend on no earlier command.
            Request::Immediate(Immediate::Constant(_) | Immediate::Ping(_) | Immediate::SetReplyMode(_)) => {
                return Some(Way::Alone);
            }
            Request::Immediate(_) => return (!self.order.has_sequence()).then_some(Way::Alone),
            Request::OnKey(key, single_key_op) => return self.way_on_key(key, single_key_op),
            _ if !self.has_quorum_writes() => false,
            Request::Publish(_) => self.order.has_sequence(),
            Request::Exclusive(_) if self.session.is_tracking && self.is_tracked_alone(request) => false,
            Request::Exclusive(exclusive) => self.fits_sequence(exclusive, bytes),
            Request::SubscriptionChange(_) => false,
        };
        let shard = match request {
            _ if !fits_sequence => None,
            Request::Exclusive(exclusive) => self.sequence_shard(exclusive),
            _ => Some(Cow::Borrowed(&self.session.keyspace.shard)),
        };
        let Some(shard) = shard else { return self.order.is_idle().then_some(Way::Alone) };
        let reply_size = if matches!(request, Request::Publish(_)) { ReplySize::Known } else { ReplySize::Unknown };
        self.order.may_queue(&shard, reply_size).then_some(Way::InSequence)
    }

    /// An earlier write of a sequence would invalidate the keys that a request has recorded for `CLIENT TRACKING`. That defeats a plain
    /// read, and a redirected invalidation could arrive before the reply.
    fn is_tracked_alone(&self, request: &Request) -> bool {
        request.is_read() || self.client.tracking.lock().as_ref().is_some_and(|tracking| tracking.redirect().is_some())
    }

    /// The one shard of the request's keys. `None` if there may be several: the keys of a `MULTI` are not parsed yet.
    pub(super) fn sequence_shard(&self, exclusive: &Exclusive) -> Option<Cow<'_, ShardId>> {
        let keyspace = &self.session.keyspace;
        let keys: Vec<_> = match exclusive {
            _ if keyspace.single_shard().is_some() => Vec::new(),
            Exclusive::Script(call) => call.keys.iter().collect(),
            Exclusive::Keys(MultiKeyOp::Atomic(keys, _) | MultiKeyOp::DeleteEach(keys)) => keys.iter().collect(),
            Exclusive::Keys(MultiKeyOp::PutEach(pairs)) => pairs.iter().map(|(key, _)| key).collect(),
            _ => return None,
        };
        keyspace.common_shard(&keys).ok()
    }

    pub(super) fn has_quorum_writes(&self) -> bool {
        self.session.write_consistency == Consistency::Quorum
    }

    pub(super) fn is_ordered_by_key(&self) -> bool {
        self.session.is_ordered_by_key || !self.has_quorum_writes()
    }

    fn way_on_key(&self, key: &Key, single_key_op: &SingleKeyOp) -> Option<Way> {
        if self.order.is_idle() && matches!(single_key_op, SingleKeyOp::Read(_)) && !self.is_on_log() {
            return Some(Way::Alone);
        }
        // A key without a shard is refused on the spot.
        let Ok(address) = self.session.keyspace.address(key.clone()) else { return Some(Way::Alone) };
        let beside_other_keys = || (!self.order.is_busy(&address)).then_some(Way::Alone);
        match single_key_op {
            // A local write goes to the outbox, not to the leader.
            SingleKeyOp::Write(_, reply)
                if self.is_on_log() && !self.has_quorum_writes() && reply.needs != ReplyNeeds::ValueBefore =>
            {
                beside_other_keys().filter(|_| !self.order.has_sequence())
            }
            _ if self.is_on_log() => self.order.may_queue(&address.shard, ReplySize::Known).then_some(Way::InSequence),
            SingleKeyOp::Read(_) if !self.order.has_sequence() => {
                let consistency = self.caller.read_consistency(&address.shard, self.session.read_consistency);
                beside_other_keys().filter(|_| consistency == ReadConsistency::Local)
            }
            SingleKeyOp::Read(read) if self.session.is_tracking || !self.is_small_read(&address, &**read) => None,
            // One that replies with the old string has to look at the value's type first.
            SingleKeyOp::Write(_, reply)
                if reply.needs != ReplyNeeds::ValueBefore && self.may_write_alone(&address) =>
            {
                beside_other_keys()
            }
            _ => self.order.may_queue(&address.shard, ReplySize::Known).then_some(Way::InSequence),
        }
    }

    fn may_write_alone(&self, address: &Address) -> bool {
        if !self.has_quorum_writes() {
            return true;
        }
        // Only a batch says whether a write was its key's only one, which `NOLOOP` has to know.
        if self.session.own_writes.is_some() {
            return false;
        }
        let is_lone = self.order.is_idle() && self.input.is_empty();
        (is_lone || (self.is_ordered_by_key() && !self.order.has_sequence()))
            && !self.shared.executor.must_queue(address)
    }

    /// `None` also if the key has a local write, which a batch would not show.
    fn known_bytes(&self, address: &Address) -> Option<usize> {
        let service = self.caller.service();
        // Of a remote shard nothing is certain. A batch bounds its rows and replies itself, if this guess is too low.
        if service.replicator.is_remote(&address.shard) && !service.has_local_write(address) {
            return Some(service.peek_row(&address.shard, &address.key).map_or(0, |row| row.value.as_bytes().len()));
        }
        self.caller
            .value_bytes(address)
            .filter(|_| service.replicator.has_copy(&address.shard) && !service.has_local_write(address))
    }

    fn is_small_read(&self, address: &Address, read: &dyn ReadCommand) -> bool {
        let Some(bytes) = self.known_bytes(address) else { return false };
        let paged_bytes = read.as_paged().filter(|_| bytes > 0).and_then(|paged| {
            let head = self.caller.service().peek_row(&address.shard, &address.key)?.value;
            head.is_paged().then(|| paged.reply_bytes(&head))
        });
        paged_bytes.unwrap_or(bytes) <= QUEUED_READ_BYTES_MAX
    }

    /// Whether the request goes to the executor as one command, and does not change its connection's state.
    fn fits_sequence(&self, exclusive: &Exclusive, bytes: usize) -> bool {
        match exclusive {
            Exclusive::Script(_) | Exclusive::Keys(MultiKeyOp::Atomic(..)) => true,
            Exclusive::Exec(queue) => !queue.has_select,
            Exclusive::Keys(MultiKeyOp::Blocking(_) | MultiKeyOp::InvalidArguments(..)) => false,
            Exclusive::Keys(_) if self.is_on_log() => true,
            Exclusive::Keys(MultiKeyOp::PutEach(pairs)) => pairs.len() <= SMALL_KEYS_MAX && bytes <= SMALL_BYTES_MAX,
            Exclusive::Keys(MultiKeyOp::DeleteEach(keys)) => self.hold_at_most(keys, SMALL_BYTES_MAX),
            Exclusive::Keys(MultiKeyOp::ReadEach(keys, _)) => {
                self.order.has_sequence() && self.hold_at_most(keys, QUEUED_READ_BYTES_MAX)
            }
            // Without a copy, it goes to the home with the writes before it.
            Exclusive::Keys(MultiKeyOp::Query(..)) => {
                self.order.has_sequence() && self.caller.service().replicator.is_remote(&self.session.keyspace.shard)
            }
            _ => false,
        }
    }

    /// Whether the keys are few, and known to hold no more than this.
    fn hold_at_most(&self, keys: &[Key], bytes_max: usize) -> bool {
        let bytes_of = |key: &Key| self.known_bytes(&self.session.keyspace.address(key.clone()).ok()?);
        keys.len() <= SMALL_KEYS_MAX
            && keys.iter().map(bytes_of).sum::<Option<usize>>().is_some_and(|bytes| bytes <= bytes_max)
    }
}

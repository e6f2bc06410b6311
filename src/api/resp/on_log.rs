//! What a connection does differently on the Raft log. All its commands on keys join its sequence, which the origin's stream keeps in order.

use super::atomic::{AtomicGroup, AtomicItem};
use super::connection::Connection;
use super::context::Context;
use super::order::Order;
use super::request::KeySearch;
use super::watched::Watched;
use crate::api::metrics::Class;

impl Connection {
    pub(super) fn is_on_log(&self) -> bool {
        self.caller.service().engine.get().is_some()
    }

    /// The leader runs `KEYS`, `SCAN` and the like, as it does in a transaction.
    pub(super) fn begin_search(&mut self, context: Context, search: KeySearch, bytes: usize) {
        let kind = context.read_kind(&context.keyspace.shard);
        let job = context.queue_group(kind, AtomicGroup::of(AtomicItem::Search(search)), Watched::default(), None);
        self.start(Order::Exclusive, Class::Read, bytes, job);
    }
}

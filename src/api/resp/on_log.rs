//! What a connection does differently on the Raft log. Its commands on keys join its sequence, which the origin's stream keeps in order.
//! Only the reads that its own node answers do not.

use super::atomic::{AtomicGroup, AtomicItem};
use super::connection::Connection;
use super::context::Context;
use super::order::Order;
use super::request::{KeySearch, Request};
use super::watched::Watched;
use super::way::Way;
use crate::api::execution::command::{Consistency, ReadConsistency};
use crate::api::metrics::Class;

impl Connection {
    pub(super) fn is_on_log(&self) -> bool {
        self.caller.service().engine.get().is_some()
    }

    /// Whether it is a read for which the leader is not asked, or not for all keys: a local read of a current copy, or one of a local write.
    pub(super) fn is_read_here(&self, request: &Request) -> bool {
        let (service, keyspace) = (self.caller.service(), &self.session.keyspace);
        let Some((engine, keys)) = service.engine.get().zip(request.keys_read()) else { return false };
        let Some(Ok(shard)) = keys.first().map(|key| keyspace.shard_of(key.as_str())) else { return false };
        let has_local_writes = || service.store().loaded_shard(&shard).filter(|loaded| loaded.has_local_writes());
        match self.caller.read_consistency(&shard, self.session.read_consistency) {
            ReadConsistency::Quorum => false,
            // Behind other commands it goes to the leader with them, so that the pipeline takes one round trip.
            ReadConsistency::Local if !self.order.has_sequence() && engine.group(&shard).reads_copy(&shard) => true,
            _ => has_local_writes().is_some_and(|loaded| keys.iter().any(|key| loaded.has_local_write(key))),
        }
    }

    /// For such a read. `None` if it has to wait for earlier commands.
    pub(super) fn way_to_copy(&self, request: &Request) -> Option<Way> {
        let is_free = match request {
            _ if self.order.is_idle() => true,
            Request::OnKey(key, _) if !self.order.has_sequence() && !self.order.is_exclusive() => {
                self.session.keyspace.address(key.clone()).is_ok_and(|address| !self.order.is_busy(&address))
            }
            _ => false,
        };
        is_free.then_some(Way::Alone)
    }

    /// A node with a copy runs `KEYS`, `SCAN` and the like by itself, where they hold up nobody.
    pub(super) fn searches_at_leader(&self) -> bool {
        let (replicator, shard) = (&self.caller.service().replicator, self.session.keyspace.single_shard());
        self.is_on_log() && !shard.map_or_else(|| replicator.holds_every_shard(), |shard| replicator.has_copy(shard))
    }

    /// The leader runs them as it does in a transaction.
    pub(super) fn begin_search(&mut self, context: Context, search: KeySearch, bytes: usize) {
        let kind = context.read_kind(&context.keyspace.shard);
        // It writes nothing, so a connection with local writes may send it too.
        let context = Context { write_consistency: Consistency::Quorum, ..context };
        let job = async move {
            context.caller.service().local_writes_passed_on(&context.keyspace.shard).await?;
            context.queue_group(kind, AtomicGroup::of(AtomicItem::Search(search)), Watched::default(), None).await
        };
        self.start(Order::Exclusive, Class::Read, bytes, job);
    }
}

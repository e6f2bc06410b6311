//! Reads that a node on the Raft log answers by itself, because it has leases on all their keys.

use super::connection::Connection;
use super::operation::{MultiKeyOp, SingleKeyOp};
use super::order::Order;
use super::request::{Exclusive, Request};
use crate::api::access::Permission;
use crate::api::execution::checked::FoundRows;
use crate::api::execution::command::{Address, ReadConsistency};
use crate::api::metrics::Class;
use crate::types::{Key, ShardId};

/// A read of more keys goes to the leader. Looking for their leases would hold up the node's other clients.
const KEYS_MAX: usize = 1_024;

impl Connection {
    /// Starts the request if it is such a read, and otherwise hands it back. `bytes` is the size of its command.
    pub(super) fn begin_if_leased(&mut self, request: Request, bytes: usize) -> Option<Request> {
        let Some((shard, mut rows)) = self.leased_rows(&request) else { return Some(request) };
        if let Err(why) = self.caller.charge_requests(&shard.org, rows.len()) {
            self.fail(&why);
            return None;
        }
        if self.caller.read_consistency(&shard, self.session.read_consistency) == ReadConsistency::Fresh {
            self.caller.metrics().fresh_reads.by_lease.increment(rows.len() as u64);
        }
        match request {
            Request::OnKey(key, SingleKeyOp::Read(read)) => {
                let (started, value) = (self.caller.monotonic(), rows.pop().flatten().map(|row| row.value));
                self.shared.statistics.record_lookup(value.is_some());
                if let Some(deferred) = self.answer_from_value(&shard, value.as_ref(), &*read) {
                    self.start_job(Address { shard, key }, read, deferred);
                    return None;
                }
                let took = self.caller.monotonic().saturating_sub(started);
                self.metrics().seconds(Class::Read).record(took);
                self.command_counters().record_duration(took);
            }
            Request::Exclusive(Exclusive::Keys(MultiKeyOp::ReadEach(keys, kind))) => {
                let context = self.context();
                let job = async move { context.answer_each(keys, Some(rows), kind).await };
                self.start(Order::Exclusive, Class::Read, bytes, job);
            }
            Request::Exclusive(Exclusive::Keys(MultiKeyOp::Query(keys, program))) => {
                let context = self.context();
                let rows = keys.iter().zip(rows).filter_map(|(key, row)| Some((key.clone(), row?))).collect();
                let job = async move { context.answer_query(shard, &keys, rows, program, || ()).await };
                self.start(Order::Exclusive, Class::Read, bytes, job);
            }
            other => return Some(other),
        }
        None
    }

    fn leased_rows(&self, request: &Request) -> Option<(ShardId, FoundRows)> {
        let engine = self.caller.service().engine.get()?;
        let keys: &[Key] = request.keys_read().filter(|keys| (1..=KEYS_MAX).contains(&keys.len()))?;
        let keyspace = &self.session.keyspace;
        let shard = keyspace.shard_of(keys.first()?.as_str()).ok()?;
        let is_in_shard = |key: &Key| keyspace.shard_of(key.as_str()).is_ok_and(|other| other == shard);
        let consistency = self.caller.read_consistency(&shard, self.session.read_consistency);
        if consistency == ReadConsistency::Quorum
            || !self.caller.may(Permission::Read(&shard))
            || !keys.iter().skip(1).all(is_in_shard)
        {
            return None;
        }
        // A read behind other commands goes to the leader with them. It still counts toward a lease.
        let rows = engine.group(&shard).read_leased(&shard, keys, consistency).filter(|_| self.order.is_idle())?;
        Some((shard.into_owned(), rows))
    }
}

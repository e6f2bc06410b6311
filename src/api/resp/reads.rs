//! Reads from this node's copy, answered on the connection's own task. Fresh and quorum reads go on in `checked_reads.rs`.
//!
//! Consecutive reads of one shard form a *run*, and share one access to the shard. A read that cannot be answered at once becomes an
//! asynchronous *job*, for which the connection's later commands on that key wait (`Order::Key`).
//!
//! ```text
//!   begin_read ─► answer_run_locally ─► answer_run ─► for each read: read_and_answer ─► answer_from_value
//! ```
//!
//! CPU work is counted in *steps* of about a nanosecond, so that the connection yields to other tasks after each time slice.

use super::connection::Connection;
use super::operation::SingleKeyOp;
use super::order::Order;
use super::request::Request;
use super::views::{ReadCommand, needs_pages};
use crate::api::admission::budget::{READ_STEPS, SMALL_STEPS_MAX, copy_steps};
use crate::api::admission::connection_in_flight::CommandCost;
use crate::api::error::{ApiError, Written};
use crate::api::execution::command::{Address, ReadConsistency};
use crate::api::metrics::Class;
use crate::store::Reads;
use crate::store::error::Error as StoreError;
use crate::types::{Key, ShardId, Value};

/// A read, and the size of its command in bytes. The `read_command` computes the reply from the key's value.
struct PendingRead {
    key: Key,
    read_command: Box<dyn ReadCommand>,
    bytes: usize,
}

/// Why a value that was read is not answered at once.
pub(super) enum Deferred {
    /// Computing the reply from this value is too much work for the connection's task.
    Expensive(Value),
    /// The value is the head of a paged collection, and the reply needs the pages.
    Paged(Value),
    /// The reply has to wait until the memory budget has this many bytes.
    NoMemory(usize),
}

impl Connection {
    /// Answers a read from the local copy if it can, and otherwise starts a job for it. `bytes` is the size of its command.
    pub(super) fn begin_read(
        &mut self,
        Address { shard, key }: Address,
        read_command: Box<dyn ReadCommand>,
        bytes: usize,
    ) {
        let consistency = self.caller.read_consistency(&shard, self.session.read_consistency);
        let is_local = consistency == ReadConsistency::Local;
        if !is_local && !self.is_on_log() {
            return self.begin_checked_reads(Address { shard, key }, read_command, bytes, consistency);
        }
        let mut unanswered = Some(PendingRead { key, read_command, bytes });
        if is_local && let Err(error) = self.answer_run_locally(&shard, &mut unanswered) {
            return self.fail(&error);
        }
        // This read has to wait for a quorum or a file. It may be a later read of the run, with another key.
        if let Some(PendingRead { key, read_command, bytes }) = unanswered {
            let address = Address { shard, key };
            let (cost, job) =
                (self.cost_with_reply(&address, bytes), self.context().read(address.clone(), read_command));
            self.start(Order::Key(address), Class::Read, cost, job);
        }
    }

    /// Answers the `unanswered` read, and the reads of the same shard that directly follow it. Afterwards `unanswered` is the first read
    /// that has to wait, if any.
    fn answer_run_locally(&mut self, shard: &ShardId, unanswered: &mut Option<PendingRead>) -> Result<(), ApiError> {
        let Some(local_copy) = self.caller.shard_if_readable_now(shard)? else { return Ok(()) };
        let (started, command) = (self.caller.monotonic(), self.session.last_command);
        let result = local_copy.with_reads(|reader| self.answer_run(reader, shard, unanswered)).flatten();
        let took = self.caller.monotonic().saturating_sub(started);
        self.metrics().seconds(Class::Read).record(took);
        self.shared.statistics.counters_of(command).record_duration(took);
        match result {
            // The read stays unanswered. Its job settles the key's undecided vote, or reopens the file.
            Ok(()) | Err(StoreError::Unsettled | StoreError::Closed) => Ok(()),
            Err(error) => Err(ApiError::from_store(error, Written::No)),
        }
    }

    /// The loop of `answer_run_locally`. A read stays `unanswered` if it would have to wait, or fails in the store.
    fn answer_run(
        &mut self,
        reader: &mut Reads<'_>,
        shard: &ShardId,
        unanswered: &mut Option<PendingRead>,
    ) -> Result<(), StoreError> {
        while let Some(read) = unanswered.as_ref().filter(|read| !reader.would_wait(&read.key)) {
            let deferred = self.read_and_answer(reader, shard, read)?;
            if let Some(deferred) = deferred
                && let Some(PendingRead { key, read_command, .. }) = unanswered.take()
            {
                self.start_job(Address { shard: shard.clone(), key }, read_command, deferred);
            }
            // Only the reads that went to the file are charged.
            self.time_slice.spend(reader.take_file_reads() * READ_STEPS);
            *unanswered = self.next_read_of_run(shard);
        }
        Ok(())
    }

    /// Charges a read to its org's rate limit, reads the key, and writes the reply. Returns the reason if the reply needs a job instead.
    fn read_and_answer(
        &mut self,
        reader: &mut Reads<'_>,
        shard: &ShardId,
        read: &PendingRead,
    ) -> Result<Option<Deferred>, StoreError> {
        if let Err(refused) = self.caller.charge_request(&shard.org) {
            self.fail(&refused);
            return Ok(None);
        }
        reader.get(&read.key, |row| {
            let value = row.map(|(value, _)| value);
            let deferred = self.answer_from_value(shard, value, &*read.read_command);
            // Count a hit or a miss. A read that has to wait for memory is repeated, and counted then.
            if !matches!(deferred, Some(Deferred::NoMemory(_))) {
                self.shared.statistics.record_lookup(value.is_some());
            }
            deferred
        })
    }

    /// Parses the next request, and returns it if it can join the run. Any other request waits, to be started after the run. No
    /// read joins while the connection tracks keys for client-side caching.
    fn next_read_of_run(&mut self, shard: &ShardId) -> Option<PendingRead> {
        match self.next_request() {
            Some((Request::OnKey(key, SingleKeyOp::Read(read_command)), bytes))
                if !self.session.is_tracking && self.is_idle_key_of_shard(shard, &key) =>
            {
                Some(PendingRead { key, read_command, bytes })
            }
            other => {
                self.waiting_request = other;
                None
            }
        }
    }

    /// Writes the reply to a read whose key has this value. If that is not possible at once, returns the reason instead.
    pub(super) fn answer_from_value(
        &mut self,
        shard: &ShardId,
        value: Option<&Value>,
        read_command: &dyn ReadCommand,
    ) -> Option<Deferred> {
        if needs_pages(read_command, value) {
            return value.cloned().map(Deferred::Paged);
        }
        let length = value.map_or(0, |value| value.as_bytes().len());
        let steps = read_command.steps(length);
        self.time_slice.spend(copy_steps(length) + steps.min(SMALL_STEPS_MAX));
        if let Some(value) = value.filter(|_| steps > SMALL_STEPS_MAX) {
            return Some(Deferred::Expensive(value.clone()));
        }
        // A small reply needs no reservation in the memory pool for replies.
        let unreserved_bytes_max = self.caller.service().pools.large_responses.allowance();
        if length > unreserved_bytes_max && read_command.sends_value() && !self.try_reserve_reply(shard, length) {
            return Some(Deferred::NoMemory(length));
        }
        self.answer(|reply| read_command.answer(value, reply));
        None
    }

    /// Starts an asynchronous job for a read that could not be answered at once.
    pub(super) fn start_job(&mut self, address: Address, read_command: Box<dyn ReadCommand>, deferred: Deferred) {
        let context = self.context();
        match deferred {
            Deferred::Expensive(value) => {
                self.start(
                    Order::Key(address),
                    Class::Read,
                    value.as_bytes().len(),
                    context.reply_from_large_value(value, read_command),
                );
            }
            Deferred::Paged(head) => {
                let reply_bytes = read_command.as_paged().map_or(0, |paged| paged.reply_bytes(&head));
                let cost = CommandCost::from(head.as_bytes().len()).at_least(reply_bytes);
                self.start(
                    Order::Key(address.clone()),
                    Class::Read,
                    cost,
                    context.reply_from_pages(address, head, read_command, || ()),
                );
            }
            Deferred::NoMemory(length) => {
                self.start(Order::Key(address.clone()), Class::Read, length, context.read(address, read_command));
            }
        }
    }

    /// Reserves memory for a reply of this size. Returns false if there is not enough.
    fn try_reserve_reply(&mut self, shard: &ShardId, bytes: usize) -> bool {
        let mut reservation = self.caller.reply_reservation(&shard.org);
        if reservation.resize(bytes).is_err() {
            return false;
        }
        self.keep_reply_memory(reservation);
        true
    }

    /// True if `key` lives in `shard`, and no command on it is in flight.
    pub(super) fn is_idle_key_of_shard(&self, shard: &ShardId, key: &Key) -> bool {
        self.session.keyspace.shard_of(key.as_str()).is_ok_and(|key_shard| *key_shard == *shard)
            && (self.order.is_idle() || !self.order.is_busy(&Address { shard: shard.clone(), key: key.clone() }))
    }
}

//! A connection's commands in flight: starts each as a future, and collects its reply when it has finished.
//!
//! Commands may finish in any order. Each reserves an index in the queue of replies when it starts, so that replies are sent in the order
//! of the commands.

use std::time::Duration;

use futures_util::FutureExt;
use futures_util::stream::StreamExt;

use super::connection::{Connection, Ended, FinishedCommand};
use super::context::CommandResponse;
use super::order::Order;
use super::slow_log::{CommandPrefix, SLOW_LOG_THRESHOLD, SlowCommand};
use super::spans;
use crate::api::admission::budget::{READ_STEPS, copy_steps};
use crate::api::admission::connection_in_flight::CommandCost;
use crate::api::admission::pool::Reservation;
use crate::api::error::{ApiError, Written};
use crate::api::metrics::Class;
use crate::traces::TraceSpan;

/// A command's position among the replies, and what is recorded of it when it ends.
pub(super) struct ReservedCommand {
    pub(super) reply_index: u64,
    pub(super) started: Duration,
    pub(super) name: &'static str,
    slow_log_args: CommandPrefix,
    pub(super) span: Option<TraceSpan>,
}

impl Connection {
    /// Called when the client is given up. Completes the writes that it has started, including those that are still queued.
    pub(super) async fn finish_writes(&mut self) -> Ended {
        while self.in_flight.writes > 0
            && let Some(finished) = self.running.next().await
        {
            self.in_flight.remove(finished.cost, finished.class);
        }
        Ended::Done
    }

    /// Starts an asynchronous command, and reserves a position for its reply. `order` says which later commands wait for it, and `class`
    /// whether it counts as a read or a write.
    pub(super) fn start(
        &mut self,
        order: Order,
        class: Class,
        cost: impl Into<CommandCost>,
        job: impl Future<Output = Result<CommandResponse, ApiError>> + Send + 'static,
    ) {
        let command = self.reserve_command();
        self.start_reserved(command, order, class, cost.into(), job);
    }

    /// Takes over the command that was read last, so that later ones can be parsed before it starts.
    pub(super) fn reserve_command(&mut self) -> ReservedCommand {
        ReservedCommand {
            reply_index: self.replies.reserve(),
            started: self.caller.monotonic(),
            name: self.session.last_command,
            slow_log_args: self.slow_log_args.clone(),
            span: self.span.take(),
        }
    }

    pub(super) fn start_reserved(
        &mut self,
        ReservedCommand { reply_index, started, name, slow_log_args, span }: ReservedCommand,
        order: Order,
        class: Class,
        cost: CommandCost,
        job: impl Future<Output = Result<CommandResponse, ApiError>> + Send + 'static,
    ) {
        self.in_flight.add(&self.session.keyspace.shard.org, cost, class);
        self.order.add(&order, cost.bytes);
        let version = self.session.version;
        let finished = job.map(move |result| {
            let is_unknown = result.as_ref().is_err_and(|why| why.row().written == Written::Unknown);
            let response = result.unwrap_or_else(|why| CommandResponse::new(version, |reply| reply.failure(&why)));
            FinishedCommand { reply_index, order, cost, class, started, name, slow_log_args, response, is_unknown }
        });
        self.running.push(spans::around(span, finished.boxed(), |finished| finished.response.error));
    }

    /// Puts the reply of a finished command in its position, and outputs the replies that are now in order.
    pub(super) fn finish(&mut self, finished: FinishedCommand) {
        let took = self.caller.monotonic().saturating_sub(finished.started);
        self.record_statistics(&finished, took);
        if let Some(database) = finished.response.selected_database {
            // This cannot fail: the transaction has already checked its `SELECT`.
            let _ = self.select(database);
        }
        self.published_after = self.published_after.into_iter().chain(finished.response.published_after).min();
        if finished.response.closes_connection {
            // No later command runs, not even one that is already parsed.
            self.waiting_request = None;
            self.session.is_closing = true;
        }
        self.order.remove(&finished.order, finished.response.encoded_reply.len());
        self.sequence.on_reply(finished.started + took);
        if finished.is_unknown {
            // The command that follows the end of a pipeline may be the client's retry.
            let has_pipeline_ended = self.needs_input && self.is_between_pipelines();
            self.is_after_unknown = !self.is_ordered_by_key() && !has_pipeline_ended;
            self.sequence.resume();
        }
        // If the command was a blocking pop, the connection has been reading ahead to notice a client that leaves.
        self.reads_ahead = false;
        self.in_flight.remove(finished.cost, finished.class);
        // Charge the time slice: the command may never have yielded, because its result can be ready at the first poll.
        self.time_slice.spend(READ_STEPS + copy_steps(finished.response.encoded_reply.len().max(finished.cost.bytes)));
        // The reply's memory stays reserved until the client has read it. Usually only the largest reservation is kept. But the size of a
        // sequence's replies was only estimated when its commands started. So while the output is paused, each keeps its reservation.
        if let Some(reservation) = finished.response.reservation {
            if matches!(finished.order, Order::Sequence(..)) && reservation.taken() > 0 && self.must_pause_replies() {
                self.unread_reservations.push(reservation);
            } else {
                self.keep_reply_memory(reservation);
            }
        }
        if let Some(label) = finished.response.error.filter(|_| finished.class != Class::Read) {
            self.on_error_in_slot(finished.reply_index, label, finished.response.is_own_error);
        }
        self.replies.fill(finished.reply_index, finished.response.encoded_reply);
    }

    fn record_statistics(&self, finished: &FinishedCommand, took: Duration) {
        let counters = self.shared.statistics.counters_of(finished.name);
        finished.response.lookups.iter().for_each(|is_hit| self.shared.statistics.record_lookup(*is_hit));
        if !finished.response.has_blocked {
            self.metrics().seconds(finished.class).record(took);
            counters.record_duration(took);
            if took >= SLOW_LOG_THRESHOLD {
                self.log_as_slow(finished, took);
            }
        }
        if finished.response.encoded_reply.starts_with(b"-") {
            counters.failed.add(1);
        }
        if let Some(label) = finished.response.error {
            self.metrics().count_error(label);
        }
    }

    fn log_as_slow(&self, finished: &FinishedCommand, took: Duration) {
        let (shard, words_max) = match (&finished.order, self.session.keyspace.single_shard()) {
            (Order::Key(key), _) => (&key.shard, usize::MAX),
            (Order::Sequence(shard, _), _) | (_, Some(shard)) => (shard, usize::MAX),
            // Log only the command's name. Its keys may belong to shards that readers of this shard must not see.
            (_, None) => (&self.session.keyspace.shard, 1),
        };
        let [address, _] = self.shared.clients.addresses(&self.client);
        let command = SlowCommand {
            shard: shard.clone(),
            unix_seconds: self.caller.clock_offset().date_at(self.caller.time()) / 1_000_000_000,
            took,
            words: finished.slow_log_args.words(words_max),
            address: address.clone(),
            client_name: self.session.name.clone(),
        };
        self.shared.slow_log.lock().add(command);
    }

    /// Keeps the memory reservation of the largest reply until all replies are sent. Smaller ones are released, because unread replies also
    /// count against the limit of the connection's backlog.
    pub(super) fn keep_reply_memory(&mut self, reservation: Reservation) {
        if self.reply_memory.as_ref().is_none_or(|largest| reservation.taken() >= largest.taken()) {
            self.reply_memory = Some(reservation);
        }
    }

    /// Collects all other commands that have finished in the meantime, so that their replies are sent in one write.
    pub(super) fn finish_all_ready(&mut self) {
        // The outer `None` means that no command is ready, and the inner one that none is running.
        while let Some(Some(finished)) = self.running.next().now_or_never() {
            self.finish(finished);
        }
    }
}

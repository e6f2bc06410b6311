//! Gathers a connection's run of fresh or quorum reads (`read_run.rs`) from this node's copy.
//!
//! The connection's task reads their rows and drafts the replies, and sends those at once if all are leased. Otherwise one job has the rows
//! checked together.

use super::connection::Connection;
use super::context::Context;
use super::dispatch::TrackedStart;
use super::operation::SingleKeyOp;
use super::order::Order;
use super::read_run::{DraftReplies, RUN_BYTES_MAX, ReadRun, RowSource, RunCommand, RunRead, UNKNOWN_VALUE_BYTES};
use super::request::{HandlerContext, Request};
use super::running::ReservedCommand;
use super::views::{ReadCommand, needs_pages};
use crate::api::access::Permission;
use crate::api::admission::budget::{READ_STEPS, SMALL_STEPS_MAX, copy_steps};
use crate::api::execution::checked::ReadSet;
use crate::api::execution::command::{Address, ReadConsistency};
use crate::api::metrics::Class;
use crate::store::Reads;
use crate::store::transaction::SMALL_KEYS_MAX;
use crate::types::Value;

/// The most reads of a run. So many fit a small transaction.
const RUN_READS_MAX: usize = SMALL_KEYS_MAX;
/// The size of a short read in the input, by which the length of a run is estimated.
const SHORT_READ_BYTES: usize = 32;

impl Connection {
    /// Starts this read and those that directly follow it. `bytes` is the size of its command.
    pub(super) fn begin_checked_reads(
        &mut self,
        address: Address,
        read: Box<dyn ReadCommand>,
        bytes: usize,
        consistency: ReadConsistency,
    ) {
        let is_fresh = consistency == ReadConsistency::Fresh;
        if self.input.is_empty() && !is_fresh {
            return self.start(Order::Exclusive, Class::Read, bytes, self.context().read(address, read));
        }
        let Address { shard, key } = address;
        if let Err(why) =
            self.caller.check(Permission::Read(&shard)).and_then(|()| self.caller.charge_request(&shard.org))
        {
            return self.fail(&why);
        }
        // The run takes its place among the replies first, because parsing on may reply to a malformed command.
        let first = self.reserve_command();
        let (service, expected) = (self.caller.service(), (1 + self.input.len() / SHORT_READ_BYTES).min(RUN_READS_MAX));
        let copy = service.shard_if_open(&shard).filter(|copy| !(is_fresh && copy.has_local_writes()));
        let mut run = ReadRun::new(shard, expected);
        (run.rows, run.draft) = (Some(ReadSet::new(service, expected)), Some(DraftReplies::new(expected)));
        run.push([key].into_iter(), RunRead::OneKey(read));
        if copy.is_none_or(|copy| copy.with_reads(|reader| self.gather(&mut run, Some(reader))).is_err()) {
            self.gather(&mut run, None);
        }
        // The work is charged only now, because the end of a time slice would cut the run short.
        self.time_slice.spend(copy_steps(run.rows.as_ref().map_or(0, ReadSet::bytes)));
        if is_fresh && self.answer_if_leased(&mut run, &first) {
            return;
        }
        self.time_slice.spend(run.keys.len() * READ_STEPS);
        let span = first.span.as_ref().map(|span| span.as_parent().clone());
        let context = Context { caller: self.caller.prepaid(), span, raw_args: None, ..self.context() };
        let job = async move { Ok(context.answer_run(run, RowSource::NextSnapshot).await) };
        self.start_reserved(first, Order::Exclusive, Class::Read, bytes.into(), job);
    }

    /// Lets leases confirm the rows of a run. Sends its drafted replies and returns true if nothing is left to confirm.
    pub(super) fn answer_if_leased(&mut self, run: &mut ReadRun, first: &ReservedCommand) -> bool {
        let Some(rows) = &mut run.rows else { return false };
        rows.use_leases(self.caller.service(), &run.shard);
        let is_ready = |_: &mut _| rows.unconfirmed() == 0 && self.replies.release_if_last(first.reply_index);
        let Some(draft) = run.draft.take_if(is_ready) else { return false };
        let statistics = &self.shared.statistics;
        self.replies.write(self.session.version, |reply| reply.encoded(&draft.confirm(statistics)));
        let took = self.caller.monotonic().saturating_sub(first.started);
        self.metrics().seconds(Class::Read).record(took);
        statistics.counters_of(first.name).record_duration(took);
        true
    }

    /// Reads the row of the run's last key, and adds the next read, until the run is full or something else follows.
    fn gather(&mut self, run: &mut ReadRun, mut reader: Option<&mut Reads<'_>>) {
        let (mut bytes, draft_bytes_max) = (0_usize, self.caller.service().pools.large_responses.allowance());
        while let (Some(key), Some(RunCommand { read: RunRead::OneKey(read), .. })) =
            (run.keys.last(), run.commands.last())
        {
            let stored = reader.as_mut().filter(|reader| !reader.would_wait(key)).and_then(|reader| {
                let stored = reader.row_to_check(key).ok();
                self.time_slice.spend(reader.take_file_reads() * READ_STEPS);
                stored
            });
            let row = stored.as_ref().and_then(|stored| stored.row.as_ref());
            let (read, value) = (&**read, row.and_then(|row| row.op.value()));
            let known_bytes = value.map_or(0, |value| weight(read, value));
            bytes = bytes.saturating_add(if stored.is_some() { known_bytes } else { UNKNOWN_VALUE_BYTES });
            let is_cheap = stored.is_some()
                && bytes <= draft_bytes_max
                && known_bytes < RUN_BYTES_MAX
                && !needs_pages(read, value);
            let add = |draft: &mut DraftReplies| {
                self.time_slice.spend(value.map_or(0, |value| read.steps(value.as_bytes().len())));
                draft.add(self.session.version, read, value.zip(row.map(|row| row.upd)))
                    && draft.encoded.len() <= draft_bytes_max
            };
            if !(is_cheap && run.draft.as_mut().is_some_and(add)) {
                run.draft = None;
            }
            let added =
                stored.and_then(|stored| run.rows.as_mut()?.add(self.caller.service(), &run.shard, key, stored));
            if added.is_none() {
                run.rows = None;
            }
            if run.keys.len() >= RUN_READS_MAX || bytes >= RUN_BYTES_MAX {
                return;
            }
            let Some(command_bytes) = self.extend_run(run) else { return };
            bytes += command_bytes;
        }
    }

    /// Adds the next request to the run, and returns its size. Any request that cannot join waits, to be started after the run.
    fn extend_run(&mut self, run: &mut ReadRun) -> Option<usize> {
        let number = self.session.command_count + 1;
        let (request, bytes) = self.next_request()?;
        // With another number, a command in between was refused, and its reply follows the run's.
        let joins = self.session.command_count == number
            && matches!(&request, Request::OnKey(key, SingleKeyOp::Read(_)) if self.is_idle_key_of_shard(&run.shard, key));
        if !joins || matches!(self.follow_tracked_keys(&request), TrackedStart::Later) {
            self.waiting_request = Some((request, bytes));
            return None;
        }
        if self.session.is_tracking {
            let Self { session, caller, shared, client, .. } = self;
            HandlerContext { session, caller, shared, client }.track(&request, number);
        }
        self.caller.charge_request(&run.shard.org).inspect_err(|why| self.fail(why)).ok()?;
        let Request::OnKey(key, SingleKeyOp::Read(read)) = request else { return None };
        run.push([key].into_iter(), RunRead::OneKey(read));
        run.accounting.push((self.session.last_command, self.span.take()));
        Some(bytes)
    }
}

/// How much of a run's bytes a read of this value takes. A costly reply may be of any size, so it takes all.
fn weight(read: &dyn ReadCommand, value: &Value) -> usize {
    let length = value.as_bytes().len();
    match read.as_paged() {
        Some(paged) if value.is_paged() => paged.reply_bytes(value).max(length),
        _ if read.steps(length) > SMALL_STEPS_MAX => RUN_BYTES_MAX,
        _ => length,
    }
}

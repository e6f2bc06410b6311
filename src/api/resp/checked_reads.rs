//! Quorum reads of a connection (`execution/checked.rs`).
//!
//! Consecutive reads of one shard form a *run*. Their rows are read on the connection's task. One job then has them checked together,
//! and replies to all. They see one moment. If rounds keep losing to writers, they are read one after the other instead.

use bytes::BytesMut;
use tokio::sync::oneshot;

use super::connection::Connection;
use super::context::{CommandResponse, Context};
use super::operation::SingleKeyOp;
use super::order::Order;
use super::reply::Reply;
use super::request::{HandlerContext, Request};
use super::spans;
use super::views::{ReadCommand, needs_pages};
use crate::api::access::Permission;
use crate::api::admission::budget::{READ_STEPS, SMALL_STEPS_MAX, TimeSlice, copy_steps};
use crate::api::admission::pool::Reservation;
use crate::api::error::ApiError;
use crate::api::execution::checked::{ReadSet, SnapshotRead};
use crate::api::execution::command::{Address, Consistency};
use crate::api::execution::executor::{is_outage, retry_in_outage};
use crate::api::metrics::Class;
use crate::store::Reads;
use crate::store::transaction::SMALL_KEYS_MAX;
use crate::store::update::Row;
use crate::traces::TraceSpan;
use crate::types::{Key, ShardId, Value};

/// The most reads of a run. So many fit a transaction at every protocol level.
const RUN_READS_MAX: usize = SMALL_KEYS_MAX;
/// A run ends once its commands and values have this many bytes.
const RUN_BYTES_MAX: usize = 512 * 1024;
/// What a value counts for if it is not at hand.
const UNKNOWN_VALUE_BYTES: usize = RUN_BYTES_MAX / 16;

struct RunCommand {
    read: Box<dyn ReadCommand>,
    /// The command's name and span. `None` for the first of a run, which the connection accounts for as the job.
    accounting: Option<(&'static str, Option<TraceSpan>)>,
}

struct ReadRun {
    shard: ShardId,
    keys: Vec<Key>,
    commands: Vec<RunCommand>,
    /// The rows of `keys`, if all were at hand.
    rows: Option<ReadSet>,
}

impl Connection {
    /// Starts one job for this quorum read and those that directly follow it. `bytes` is the size of its command.
    pub(super) fn begin_checked_reads(&mut self, address: Address, read: Box<dyn ReadCommand>, bytes: usize) {
        let mut context = self.context();
        if self.input.is_empty() {
            return self.start(Order::Exclusive, Class::Read, bytes, context.read(address, read));
        }
        let Address { shard, key } = address;
        if let Err(why) = self.caller.check(Permission::Read(&shard)).and_then(|()| context.caller.prepay(&shard, 1)) {
            return self.fail(&why);
        }
        // The job takes its place among the replies first, because parsing on may reply to a malformed command.
        let (gathered, run) = oneshot::channel();
        self.start(Order::Exclusive, Class::Read, bytes, async move {
            let Ok(run) = run.await else { return Ok(CommandResponse::default()) };
            Ok(context.answer_run(run).await)
        });

        let service = self.caller.service();
        let (copy, rows) = (service.shard_if_open(&shard), Some(ReadSet::new(service)));
        let mut run = ReadRun { shard, keys: vec![key], commands: vec![RunCommand { read, accounting: None }], rows };
        if copy.is_none_or(|copy| copy.with_reads(|reader| self.gather(&mut run, Some(reader))).is_err()) {
            self.gather(&mut run, None);
        }
        // The job may never yield. Its work is charged only now, because the end of a time slice would cut the run short.
        self.time_slice.spend(run.keys.len() * READ_STEPS + copy_steps(run.rows.as_ref().map_or(0, ReadSet::bytes)));
        let _ = gathered.send(run);
    }

    /// Reads the row of the run's last key, and adds the next read, until the run is full or something else follows.
    fn gather(&mut self, run: &mut ReadRun, mut reader: Option<&mut Reads<'_>>) {
        let mut bytes = 0_usize;
        while let (Some(key), Some(command)) = (run.keys.last(), run.commands.last()) {
            let stored = reader.as_mut().filter(|reader| !reader.would_wait(key)).and_then(|reader| {
                let stored = reader.committed_row(key).ok();
                self.time_slice.spend(reader.take_file_reads() * READ_STEPS);
                stored
            });
            bytes = bytes.saturating_add(stored.as_ref().map_or(UNKNOWN_VALUE_BYTES, |stored| {
                stored.row.as_ref().and_then(|row| row.op.value()).map_or(0, |value| weight(&*command.read, value))
            }));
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
        if !joins {
            self.waiting_request = Some((request, bytes));
            return None;
        }
        if self.session.is_tracking {
            let Self { session, caller, shared, client, .. } = self;
            HandlerContext { session, caller, shared, client }.track(&request, number);
        }
        self.caller.charge_request(&run.shard.org).inspect_err(|why| self.fail(why)).ok()?;
        let Request::OnKey(key, SingleKeyOp::Read(read)) = request else { return None };
        run.keys.push(key);
        run.commands.push(RunCommand { read, accounting: Some((self.session.last_command, self.span.take())) });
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

/// Where the remaining reads of a run get their rows.
enum RowSource {
    /// From a snapshot that has yet to be read.
    NextSnapshot,
    Snapshot(std::vec::IntoIter<Option<Row>>),
    OneByOne,
    Failed(ApiError),
}

impl Context {
    /// The shard of these keys, if they are several, all in that shard, and read by a quorum.
    pub(super) fn shard_of_quorum_read(&self, keys: &[Key]) -> Option<ShardId> {
        let [first, _, ..] = keys else { return None };
        let shard = self.keyspace.shard_of(first.as_str()).ok()?;
        let is_in_shard = |key: &Key| self.keyspace.shard_of(key.as_str()).is_ok_and(|other| other == shard);
        let is_quorum = self.caller.read_consistency(&shard, self.read_consistency) == Consistency::Quorum;
        (is_quorum && (self.keyspace.single_shard().is_some() || keys.iter().all(is_in_shard)))
            .then(|| shard.into_owned())
    }

    /// `Service::read_snapshot` for keys that are already charged to the rate limit. It waits out an outage if the shard has workers.
    pub(super) async fn read_snapshot(
        &self,
        shard: &ShardId,
        keys: &[Key],
        at_hand: Option<ReadSet>,
    ) -> Result<SnapshotRead, ApiError> {
        self.caller.check(Permission::Read(shard))?;
        let service = self.caller.service();
        let Some(wait) = self.shared.executor.outage_wait(shard) else {
            return service.read_snapshot(shard, keys, at_hand, None).await;
        };
        let at_hand = parking_lot::Mutex::new(at_hand);
        let attempt = |timeout| service.read_snapshot(shard, keys, at_hand.lock().take(), Some(timeout));
        Box::pin(retry_in_outage(service, self.caller.client_probe(), wait, attempt)).await
    }

    /// The replies to all reads of a run, in order.
    async fn answer_run(self, ReadRun { shard, keys, commands, mut rows }: ReadRun) -> CommandResponse {
        let (mut response, mut reservation) = (CommandResponse::default(), self.caller.reply_reservation(&shard.org));
        let (mut source, mut slice, out) = (RowSource::NextSnapshot, TimeSlice::default(), &mut response.encoded_reply);
        for (index, (key, RunCommand { read, accounting })) in keys.iter().zip(commands).enumerate() {
            if matches!(source, RowSource::NextSnapshot) {
                source = match self.read_snapshot(&shard, keys.get(index..).unwrap_or_default(), rows.take()).await {
                    Ok(SnapshotRead::Found(rows)) => RowSource::Snapshot(rows.into_iter()),
                    Err(why) => RowSource::Failed(why),
                    Ok(SnapshotRead::KeyByKey | SnapshotRead::Contended) => RowSource::OneByOne,
                };
            }
            let start = out.len();
            let mut result = self.answer_next(&mut source, (&shard, key), read, out, &mut slice).await;
            if result.is_ok() && reservation.resize(out.len()).is_err() {
                result = Box::pin(self.wait_for_reply_memory(&mut reservation, out.len())).await;
            }
            if let Err(why) = &result {
                out.truncate(start);
                Reply::new(out, self.version).failure(why);
                // Each further read would wait as long in vain.
                if is_outage(why) {
                    source = RowSource::Failed(why.clone());
                }
            }
            let label = result.err().map(|why| why.row().label);
            match accounting {
                None => response.error = label,
                Some((name, mut span)) if out.get(start) == Some(&b'-') => {
                    self.shared.statistics.counters_of(name).failed.add(1);
                    if let Some(label) = label {
                        self.caller.metrics().resp.count_error(label);
                        spans::fail(&mut span, label);
                    }
                }
                Some(_) => {}
            }
            slice.spend_and_yield(copy_steps(out.len() - start)).await;
        }
        CommandResponse { reservation: Some(reservation), ..response }
    }

    async fn wait_for_reply_memory(&self, reservation: &mut Reservation, bytes: usize) -> Result<(), ApiError> {
        reservation.resize_with_deadline(bytes, &self.caller.deadline(self.caller.timeout(None))).await
    }

    /// Appends the reply to the next read of a run.
    async fn answer_next(
        &self,
        source: &mut RowSource,
        (shard, key): (&ShardId, &Key),
        read: Box<dyn ReadCommand>,
        out: &mut BytesMut,
        slice: &mut TimeSlice,
    ) -> Result<(), ApiError> {
        let address = || Address { shard: shard.clone(), key: key.clone() };
        let response = match source {
            RowSource::Failed(why) => return Err(why.clone()),
            RowSource::NextSnapshot | RowSource::OneByOne => Box::pin(self.clone().read(address(), read)).await?,
            RowSource::Snapshot(rows) => {
                let value = rows.next().flatten().map(|row| row.value);
                self.shared.statistics.record_lookup(value.is_some());
                let steps = read.steps(value.as_ref().map_or(0, |value| value.as_bytes().len()));
                match value {
                    Some(head) if needs_pages(&*read, Some(&head)) => {
                        // If it has to read a newer head, the reads after it must not answer from the older snapshot.
                        let on_newer_head = || *source = RowSource::NextSnapshot;
                        Box::pin(self.clone().reply_from_pages(address(), head, read, on_newer_head)).await?
                    }
                    Some(value) if steps > SMALL_STEPS_MAX => {
                        Box::pin(self.clone().reply_from_large_value(value, read)).await?
                    }
                    value => {
                        slice.spend(steps.min(SMALL_STEPS_MAX));
                        read.answer(value.as_ref(), &mut Reply::new(out, self.version));
                        return Ok(());
                    }
                }
            }
        };
        out.unsplit(response.encoded_reply);
        Ok(())
    }
}

//! Fresh and quorum reads of a connection (`execution/checked.rs`).
//!
//! Consecutive reads of one shard form a *run*, and see one moment. The connection's task reads their rows and drafts the replies, and sends
//! those at once if all are leased. Otherwise one job has the rows checked together.
//! If rounds keep losing to writers, they are read one after the other.

use bytes::BytesMut;

use super::connection::Connection;
use super::context::{CommandResponse, Context};
use super::operation::SingleKeyOp;
use super::order::Order;
use super::reply::{Reply, Version};
use super::request::{HandlerContext, Request};
use super::running::ReservedCommand;
use super::spans;
use super::statistics::Statistics;
use super::views::{ReadCommand, needs_pages};
use crate::api::access::Permission;
use crate::api::admission::budget::{READ_STEPS, SMALL_STEPS_MAX, TimeSlice, copy_steps};
use crate::api::admission::pool::Reservation;
use crate::api::error::ApiError;
use crate::api::execution::checked::{ReadSet, SnapshotRead};
use crate::api::execution::command::{Address, ReadConsistency};
use crate::api::execution::executor::{is_outage, retry_in_outage};
use crate::api::metrics::Class;
use crate::store::transaction::SMALL_KEYS_MAX;
use crate::store::update::Row;
use crate::store::{Reads, Shard, VisibleValue};
use crate::traces::TraceSpan;
use crate::types::{Ballot, Key, ShardId, Value};

/// The most reads of a run. So many fit a small transaction.
const RUN_READS_MAX: usize = SMALL_KEYS_MAX;
/// A run ends once its commands and values have this many bytes.
const RUN_BYTES_MAX: usize = 512 * 1024;
/// What a value counts for if it is not at hand.
const UNKNOWN_VALUE_BYTES: usize = RUN_BYTES_MAX / 16;
/// The size of a short read in the input, by which the length of a run is estimated.
const SHORT_READ_BYTES: usize = 32;
const SHORT_REPLY_BYTES: usize = 256;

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
    /// `None` if a reply is an error, or needs pages, memory or too much work for the connection's task.
    draft: Option<DraftReplies>,
}

/// The replies that a run gets if its rows are confirmed. Each is encoded while its value is in the processor's cache.
struct DraftReplies {
    encoded: BytesMut,
    /// The version of each value that they rest on.
    versions: Vec<Option<Ballot>>,
}

impl DraftReplies {
    fn new(reads: usize) -> Self {
        Self { encoded: BytesMut::with_capacity(reads * SHORT_REPLY_BYTES), versions: Vec::with_capacity(reads) }
    }

    /// False if the reply is an error.
    fn add(&mut self, version: Version, read: &dyn ReadCommand, row: VisibleValue<'_>) -> bool {
        let (value, upd) = row.unzip();
        self.versions.push(upd);
        !Reply::new(&mut self.encoded, version).write_and_is_error(|reply| read.answer(value, reply))
    }

    fn rests_on(&self, rows: &[Option<Row>]) -> bool {
        rows.iter().map(|row| row.as_ref().map(|row| row.upd)).eq(self.versions.iter().copied())
    }

    fn confirm(self, statistics: &Statistics) -> BytesMut {
        self.versions.iter().for_each(|version| statistics.record_lookup(version.is_some()));
        self.encoded
    }
}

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
        let (keys, commands) = (Vec::with_capacity(expected), Vec::with_capacity(expected));
        let mut run = ReadRun {
            shard,
            keys,
            commands,
            rows: Some(ReadSet::new(service, expected)),
            draft: Some(DraftReplies::new(expected)),
        };
        run.keys.push(key);
        run.commands.push(RunCommand { read, accounting: None });
        let remote =
            (copy.is_none() && service.replicator.is_remote(&run.shard)).then(|| service.store().shard(&run.shard));
        if copy.is_none_or(|copy| copy.with_reads(|reader| self.gather(&mut run, Some(reader), None)).is_err()) {
            self.gather(&mut run, None, remote.as_ref().filter(|shard| !shard.has_local_writes()));
        }
        // The work is charged only now, because the end of a time slice would cut the run short.
        self.time_slice.spend(copy_steps(run.rows.as_ref().map_or(0, ReadSet::bytes)));
        if let Some(rows) = run.rows.as_mut().filter(|_| is_fresh) {
            rows.use_leases(self.caller.service(), &run.shard);
            let is_ready = |_: &mut _| rows.unconfirmed() == 0 && self.replies.release_if_last(first.reply_index);
            if let Some(draft) = run.draft.take_if(is_ready) {
                return self.answer_leased_run(draft, &first);
            }
        }
        self.time_slice.spend(run.keys.len() * READ_STEPS);
        let span = first.span.as_ref().map(|span| span.as_parent().clone());
        let context = Context { caller: self.caller.prepaid(), span, raw_args: None, ..self.context() };
        let job = async move { Ok(context.answer_run(run).await) };
        self.start_reserved(first, Order::Exclusive, Class::Read, bytes.into(), job);
    }

    fn answer_leased_run(&mut self, draft: DraftReplies, first: &ReservedCommand) {
        let statistics = &self.shared.statistics;
        self.replies.write(self.session.version, |reply| reply.encoded(&draft.confirm(statistics)));
        let took = self.caller.monotonic().saturating_sub(first.started);
        self.metrics().seconds(Class::Read).record(took);
        statistics.counters_of(first.name).record_duration(took);
    }

    /// Reads the row of the run's last key, and adds the next read, until the run is full or something else follows. The rows come from
    /// the `reader` of a copy, or from what is remembered of a `remote` shard.
    fn gather(&mut self, run: &mut ReadRun, mut reader: Option<&mut Reads<'_>>, remote: Option<&Shard>) {
        let (mut bytes, draft_bytes_max) = (0_usize, self.caller.service().pools.large_responses.allowance());
        while let (Some(key), Some(command)) = (run.keys.last(), run.commands.last()) {
            let stored = reader.as_mut().filter(|reader| !reader.would_wait(key)).and_then(|reader| {
                let stored = reader.committed_row(key).ok();
                self.time_slice.spend(reader.take_file_reads() * READ_STEPS);
                stored
            });
            let stored = stored.or_else(|| remote?.remote_row(key));
            let row = stored.as_ref().and_then(|stored| stored.row.as_ref());
            let (read, value) = (&*command.read, row.and_then(|row| row.op.value()));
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
        if !joins || self.waits_for_tracking(&request) {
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
    /// The shard of these keys, if they are several, all in that shard, and not read locally.
    pub(super) fn shard_of_checked_read(&self, keys: &[Key]) -> Option<ShardId> {
        let [first, _, ..] = keys else { return None };
        let shard = self.keyspace.shard_of(first.as_str()).ok()?;
        let is_in_shard = |key: &Key| self.keyspace.shard_of(key.as_str()).is_ok_and(|other| other == shard);
        let is_checked = self.read_consistency_of(&shard) != ReadConsistency::Local;
        (is_checked && (self.keyspace.single_shard().is_some() || keys.iter().all(is_in_shard)))
            .then(|| shard.into_owned())
    }

    /// `Service::read_snapshot` for keys that are already charged to the rate limit. In an outage a quorum read waits, if the shard has
    /// workers. A fresh one goes on key by key, with local reads.
    pub(super) async fn read_snapshot(
        &mut self,
        shard: &ShardId,
        keys: &[Key],
        at_hand: Option<ReadSet>,
    ) -> Result<SnapshotRead, ApiError> {
        self.caller.check(Permission::Read(shard))?;
        let service = self.caller.service();
        if self.read_consistency_of(shard) == ReadConsistency::Fresh {
            return Ok(service.read_fresh(shard, keys, at_hand, None).await?.unwrap_or_else(|| {
                self.read_consistency = ReadConsistency::Local;
                SnapshotRead::KeyByKey
            }));
        }
        let Some(wait) = self.shared.executor.outage_wait(shard) else {
            return service.read_snapshot(shard, keys, at_hand, None).await;
        };
        let at_hand = parking_lot::Mutex::new(at_hand);
        let attempt = |timeout| service.read_snapshot(shard, keys, at_hand.lock().take(), Some(timeout));
        Box::pin(retry_in_outage(service, self.caller.client_probe(), wait, attempt)).await
    }

    /// The replies to all reads of a run, in order.
    async fn answer_run(mut self, ReadRun { shard, keys, commands, mut rows, mut draft }: ReadRun) -> CommandResponse {
        let (mut response, mut reservation) = (CommandResponse::default(), self.caller.reply_reservation(&shard.org));
        let (mut source, mut slice, out) = (RowSource::NextSnapshot, TimeSlice::default(), &mut response.encoded_reply);
        for (index, (key, RunCommand { read, accounting })) in keys.iter().zip(commands).enumerate() {
            if matches!(source, RowSource::NextSnapshot) {
                source = match self.read_snapshot(&shard, keys.get(index..).unwrap_or_default(), rows.take()).await {
                    Ok(SnapshotRead::Found(rows)) => match draft.take().filter(|draft| draft.rests_on(&rows)) {
                        Some(draft) => {
                            *out = draft.confirm(&self.shared.statistics);
                            break;
                        }
                        None => RowSource::Snapshot(rows.into_iter()),
                    },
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

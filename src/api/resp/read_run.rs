//! Answers a *run*: consecutive reads of one connection and one shard, which see one moment.
//!
//! Their rows are confirmed together (`execution/checked.rs`). If rounds lose to writers, the rows are read between the writers' batches, or
//! one after the other if they are too many for that. A node without a copy sends the first read that needs pages or large values to a
//! replica, with all behind it (`replica_reads.rs`).

use bytes::BytesMut;

use super::atomic::AtomicGroup;
use super::context::{CommandResponse, Context};
use super::operation::{MultiKeyOp, MultiReadReply};
use super::reply::{Reply, Version};
use super::spans;
use super::statistics::Statistics;
use super::views::{ReadCommand, needs_pages};
use super::watched::Watched;
use super::workspace::CommandFn;
use crate::api::access::Permission;
use crate::api::admission::budget::{SMALL_STEPS_MAX, TimeSlice, copy_steps};
use crate::api::admission::pool::Reservation;
use crate::api::error::{ApiError, known_label};
use crate::api::execution::checked::{FoundRows, IfWithheld, ReadSet, SnapshotRead, rules_out_transaction};
use crate::api::execution::command::{Address, Consistency, ReadConsistency};
use crate::api::execution::executor::{FORWARDED_BYTES_MAX, is_outage};
use crate::api::execution::fallback::Fallback;
use crate::api::execution::remote::messages::{SentRead, SentReply};
use crate::store::VisibleValue;
use crate::store::transaction::BASELINE_KEYS_MAX;
use crate::store::update::Row;
use crate::traces::TraceSpan;
use crate::types::{Ballot, Key, ShardId};

/// A run ends once its commands and values have this many bytes.
pub(super) const RUN_BYTES_MAX: usize = 512 * 1024;
/// What a value counts for if it is not at hand.
pub(super) const UNKNOWN_VALUE_BYTES: usize = RUN_BYTES_MAX / 16;
const SHORT_REPLY_BYTES: usize = 256;

/// How a reply follows from the rows of a command's keys.
pub(super) enum RunRead {
    OneKey(Box<dyn ReadCommand>),
    Each(MultiReadReply),
    Query(CommandFn),
    /// A query whose keys must not be read one by one.
    Atomic(CommandFn),
}

impl RunRead {
    pub(super) fn may_need_pages(&self) -> bool {
        match self {
            Self::OneKey(read) => read.as_paged().is_some(),
            Self::Each(_) => false,
            Self::Query(_) | Self::Atomic(_) => true,
        }
    }

    fn needs_pages(&self, rows: &[Option<Row>]) -> bool {
        rows.iter().flatten().any(|row| match self {
            Self::OneKey(read) => needs_pages(&**read, Some(&row.value)),
            _ => self.may_need_pages() && row.value.is_paged(),
        })
    }
}

pub(super) struct RunCommand {
    pub(super) read: RunRead,
    /// How many of the run's keys are its own.
    pub(super) keys: usize,
}

pub(super) struct ReadRun {
    pub(super) shard: ShardId,
    /// The keys of one command after the other.
    pub(super) keys: Vec<Key>,
    pub(super) commands: Vec<RunCommand>,
    /// The commands as they were sent, if a replica may have to run them. Otherwise empty.
    pub(super) sent: Vec<SentRead>,
    /// What is at hand of the rows of `keys`.
    pub(super) rows: Option<ReadSet>,
    /// `None` if a reply is an error, or needs pages, memory or too much work for the connection's task.
    pub(super) draft: Option<DraftReplies>,
    /// The name and span of each command but the first, which the connection accounts for as the job.
    pub(super) accounting: Vec<(&'static str, Option<TraceSpan>)>,
}

impl ReadRun {
    pub(super) fn new(shard: ShardId, expected: usize) -> Self {
        let (keys, commands) = (Vec::with_capacity(expected), Vec::with_capacity(expected));
        Self { shard, keys, commands, sent: Vec::new(), rows: None, draft: None, accounting: Vec::new() }
    }

    pub(super) fn push(&mut self, keys: impl ExactSizeIterator<Item = Key>, read: RunRead) {
        self.commands.push(RunCommand { read, keys: keys.len() });
        self.keys.extend(keys);
    }

    /// Whether a replica may run it if its values turn out to be large. That answers one long reply at a time, so not for a pipeline of
    /// reads that all reply with their values.
    pub(super) fn may_leave_values(&self) -> bool {
        let sends_values = |command: &RunCommand| match &command.read {
            RunRead::OneKey(read) => read.sends_value(),
            read => matches!(read, RunRead::Each(MultiReadReply::Values)),
        };
        let is_pipeline_of_values = self.commands.len() > 1 && self.commands.iter().all(sends_values);
        !self.sent.is_empty() && !is_pipeline_of_values
    }

    /// Whether a command needs pages, if the keys have these rows.
    pub(super) fn needs_pages(&self, mut rows: &[Option<Row>]) -> bool {
        self.commands.iter().any(|command| command.read.needs_pages(rows.split_off(..command.keys).unwrap_or_default()))
    }
}

/// The replies that a run gets if its rows are confirmed. Each is encoded while its value is in the processor's cache.
pub(super) struct DraftReplies {
    pub(super) encoded: BytesMut,
    /// The version of each value that they rest on.
    versions: Vec<Option<Ballot>>,
}

impl DraftReplies {
    pub(super) fn new(reads: usize) -> Self {
        Self { encoded: BytesMut::with_capacity(reads * SHORT_REPLY_BYTES), versions: Vec::with_capacity(reads) }
    }

    /// False if the reply is an error.
    pub(super) fn add(&mut self, version: Version, read: &dyn ReadCommand, row: VisibleValue<'_>) -> bool {
        let (value, upd) = row.unzip();
        self.versions.push(upd);
        !Reply::new(&mut self.encoded, version).write_and_is_error(|reply| read.answer(value, reply))
    }

    fn rests_on(&self, rows: &[Option<Row>]) -> bool {
        rows.iter().map(|row| row.as_ref().map(|row| row.upd)).eq(self.versions.iter().copied())
    }

    pub(super) fn confirm(self, statistics: &Statistics) -> BytesMut {
        self.versions.iter().for_each(|version| statistics.record_lookup(version.is_some()));
        self.encoded
    }
}

/// Where the remaining reads of a run get their rows.
pub(super) enum RowSource {
    /// From a snapshot that has yet to be read.
    NextSnapshot,
    Snapshot(std::vec::IntoIter<Option<Row>>),
    OneByOne,
    /// The keys have these versions, and their values are too large to be brought here.
    Versions(Vec<Option<Ballot>>),
    /// A replica runs them. These replies have come so far.
    Replica(std::vec::IntoIter<SentReply>),
    Failed(ApiError),
}

/// Whether all reads of a run have to be answered.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum RunExtent {
    AfterAll,
    /// The run ends once its replies are long, and before an error that another attempt may not meet.
    Early,
}

pub(super) struct RunReplies {
    pub(super) encoded: BytesMut,
    /// Where each reply ends, and its error's label.
    pub(super) ends: Vec<(usize, Option<&'static str>)>,
    pub(super) reservation: Reservation,
    /// The error before which the run has ended early.
    pub(super) stopped_by: Option<ApiError>,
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

    /// What these keys held at one moment. They are already charged to the rate limit.
    ///
    /// In an outage the read waits, if the shard has workers. One that falls back goes on key by key, with local reads.
    pub(super) async fn read_snapshot(
        &mut self,
        shard: &ShardId,
        keys: &[Key],
        at_hand: Option<ReadSet>,
        if_withheld: IfWithheld,
    ) -> Result<SnapshotRead, ApiError> {
        self.caller.check(Permission::Read(shard))?;
        let service = self.caller.service();
        let read_contended = || Box::pin(self.read_contended(shard, keys));
        let is_fresh = self.read_consistency_of(shard) != ReadConsistency::Quorum;
        let (at_hand, fallback) = (&parking_lot::Mutex::new(at_hand), &Fallback::IfNamed);
        let attempt = |(), timeout| async move {
            let at_hand = at_hand.lock().take();
            let read = if is_fresh {
                service.read_fresh(shard, keys, at_hand, timeout, if_withheld, fallback).await?
            } else {
                Some(service.read_snapshot(shard, keys, at_hand, timeout, if_withheld).await?)
            };
            match read {
                Some(SnapshotRead::Contended) if is_fresh => {
                    Box::pin(service.unless_majority_lost(shard, keys.len(), None, fallback, read_contended)).await
                }
                Some(SnapshotRead::Contended) => read_contended().await.map(Some),
                read => Ok(read),
            }
        };
        let read = self.with_retry(self.outage_wait(shard), (), attempt).await?;
        if read.is_none() {
            self.read_consistency = ReadConsistency::Local;
        }
        Ok(read.unwrap_or(SnapshotRead::KeyByKey))
    }

    /// `KeyByKey` also for one key, whose own read need not wait behind a long command.
    async fn read_contended(&self, shard: &ShardId, keys: &[Key]) -> Result<SnapshotRead, ApiError> {
        if keys.len() > BASELINE_KEYS_MAX || (keys.len() == 1 && !self.shared.executor.may_queue(shard)) {
            return Ok(SnapshotRead::KeyByKey);
        }
        match self.shared.executor.read_contended(&self.caller, shard, keys, None).await {
            Err(why) if rules_out_transaction(&why) => Ok(SnapshotRead::KeyByKey),
            read => read.map(SnapshotRead::Found),
        }
    }

    pub(super) async fn next_snapshot(
        &mut self,
        shard: &ShardId,
        keys: &[Key],
        at_hand: Option<ReadSet>,
        may_leave_values: bool,
    ) -> RowSource {
        let may_leave = keys.len() > 1 && may_leave_values && self.caller.service().reads_on_replicas(shard);
        match self
            .read_snapshot(shard, keys, at_hand, if may_leave { IfWithheld::Leave } else { IfWithheld::Load })
            .await
        {
            Ok(SnapshotRead::Found(rows)) => RowSource::Snapshot(rows.into_iter()),
            Ok(SnapshotRead::Versions(versions)) => RowSource::Versions(versions),
            Ok(SnapshotRead::KeyByKey | SnapshotRead::Contended) => RowSource::OneByOne,
            Err(why) => RowSource::Failed(why),
        }
    }

    /// The replies to all reads of a connection's run, in order.
    pub(super) async fn answer_run(mut self, mut run: ReadRun, mut source: RowSource) -> CommandResponse {
        if let Some(draft) = run.draft.take() {
            source = self.next_snapshot(&run.shard, &run.keys, run.rows.take(), run.may_leave_values()).await;
            if matches!(&source, RowSource::Snapshot(rows) if draft.rests_on(rows.as_slice())) {
                return CommandResponse {
                    encoded_reply: draft.confirm(&self.shared.statistics),
                    ..CommandResponse::default()
                };
            }
        }
        let accounting = std::mem::take(&mut run.accounting);
        let RunReplies { encoded, ends, reservation, .. } =
            Box::pin(self.answer_reads(run, source, RunExtent::AfterAll)).await;
        for ((name, mut span), (&(start, _), &(_, label))) in
            accounting.into_iter().zip(ends.iter().zip(ends.iter().skip(1)))
        {
            if encoded.get(start) == Some(&b'-') {
                self.shared.statistics.counters_of(name).failed.add(1);
            }
            if let Some(label) = label {
                self.caller.metrics().resp.count_error(label);
                spans::fail(&mut span, label);
            }
        }
        let error = ends.first().and_then(|(_, label)| *label);
        CommandResponse { encoded_reply: encoded, error, reservation: Some(reservation), ..CommandResponse::default() }
    }

    pub(super) async fn answer_reads(&mut self, run: ReadRun, mut source: RowSource, end: RunExtent) -> RunReplies {
        let may_leave_values = run.may_leave_values();
        let ReadRun { shard, keys, commands, mut sent, mut rows, .. } = run;
        let (mut out, mut ends, mut stopped_by) = (BytesMut::new(), Vec::with_capacity(commands.len()), None);
        let (mut reservation, mut slice) = (self.caller.reply_reservation(&shard.org), TimeSlice::default());
        let mut keys_left = keys.as_slice();
        for (index, command) in commands.into_iter().enumerate() {
            if matches!(source, RowSource::NextSnapshot) {
                source = self.next_snapshot(&shard, keys_left, rows.take(), may_leave_values && !sent.is_empty()).await;
            }
            if let Some(unanswered) = sent.get(index..).filter(|unanswered| !unanswered.is_empty())
                && self.is_for_replica(&shard, &source, &command)
            {
                source = Box::pin(self.ask_replica(&shard, keys_left, unanswered, &source)).await;
                // A long command may never fit into a replica's memory, so this node then runs it.
                if matches!(source, RowSource::Failed(ApiError::Busy(_)))
                    && unanswered.iter().any(|read| read.bytes() > FORWARDED_BYTES_MAX)
                {
                    (source, sent) = (RowSource::OneByOne, Vec::new());
                }
            }
            let (start, own_keys) = (out.len(), keys_left.split_off(..command.keys).unwrap_or_default());
            let mut result =
                self.answer_next(&mut source, (&shard, own_keys), command.read, &mut out, &mut slice).await;
            if result.is_ok() && reservation.resize(out.len()).is_err() {
                let deadline = self.caller.deadline(self.caller.timeout(None));
                result = Box::pin(reservation.resize_with_deadline(out.len(), &deadline)).await.and(result);
            }
            if let Err(why) = &result {
                out.truncate(start);
                if end == RunExtent::Early && (is_outage(why) || matches!(why, ApiError::Busy(_))) {
                    stopped_by = result.err();
                    break;
                }
                Reply::new(&mut out, self.version).failure(why);
                if is_outage(why) {
                    // Each further read would wait as long in vain.
                    source = RowSource::Failed(why.clone());
                }
            }
            ends.push((out.len(), result.unwrap_or_else(|why| Some(why.row().label))));
            if end == RunExtent::Early && out.len() >= RUN_BYTES_MAX {
                break;
            }
            slice.spend_and_yield(copy_steps(out.len() - start)).await;
        }
        RunReplies { encoded: out, ends, reservation, stopped_by }
    }

    fn is_for_replica(&self, shard: &ShardId, source: &RowSource, command: &RunCommand) -> bool {
        match source {
            RowSource::Replica(replies) => return replies.len() == 0,
            RowSource::Versions(_) => return true,
            RowSource::Snapshot(rows)
                if command.read.needs_pages(rows.as_slice().get(..command.keys).unwrap_or_default()) => {}
            RowSource::OneByOne => {}
            _ => return false,
        }
        self.caller.service().reads_on_replicas(shard)
    }

    /// Appends the reply to the next read of a run. Returns the label of a replica's error.
    async fn answer_next(
        &self,
        source: &mut RowSource,
        (shard, keys): (&ShardId, &[Key]),
        read: RunRead,
        out: &mut BytesMut,
        slice: &mut TimeSlice,
    ) -> Result<Option<&'static str>, ApiError> {
        let mut rows: Option<FoundRows> = match source {
            RowSource::Failed(why) => return Err(why.clone()),
            RowSource::Replica(replies) => {
                let SentReply { encoded, error } = replies.next().ok_or_else(no_reply_error)?;
                let is_hit = |key| self.caller.service().peek_row(shard, key).is_some();
                keys.iter().for_each(|key| self.shared.statistics.record_lookup(is_hit(key)));
                out.extend_from_slice(&encoded);
                return Ok(error.as_deref().and_then(known_label));
            }
            RowSource::NextSnapshot | RowSource::OneByOne | RowSource::Versions(_) => None,
            RowSource::Snapshot(rows) => Some(rows.take(keys.len()).collect()),
        };
        let address =
            || keys.first().map(|key| Address { shard: shard.clone(), key: key.clone() }).ok_or_else(no_reply_error);
        // If a read has to take newer rows, the reads after it must not answer from the older snapshot.
        let on_newer_rows = || *source = RowSource::NextSnapshot;
        let context = || self.clone();
        let response = match (read, &mut rows) {
            (RunRead::OneKey(read), None) => Box::pin(context().read(address()?, read)).await?,
            (RunRead::OneKey(read), Some(rows)) => {
                let value = rows.pop().flatten().map(|row| row.value);
                self.shared.statistics.record_lookup(value.is_some());
                let steps = read.steps(value.as_ref().map_or(0, |value| value.as_bytes().len()));
                match value {
                    Some(head) if needs_pages(&*read, Some(&head)) => {
                        Box::pin(context().reply_from_pages(address()?, head, read, on_newer_rows)).await?
                    }
                    Some(value) if steps > SMALL_STEPS_MAX => {
                        Box::pin(context().reply_from_large_value(value, read)).await?
                    }
                    value => {
                        slice.spend(steps.min(SMALL_STEPS_MAX));
                        read.answer(value.as_ref(), &mut Reply::new(out, self.version));
                        return Ok(None);
                    }
                }
            }
            (RunRead::Each(kind), None) => Box::pin(context().read_each(keys.to_vec(), kind)).await?,
            (RunRead::Each(kind), rows) => Box::pin(self.answer_each(keys.to_vec(), rows.take(), kind)).await?,
            (RunRead::Query(program), None) => Box::pin(context().query(keys.to_vec(), program)).await?,
            (RunRead::Atomic(program), None) => {
                // It writes nothing, so it may run on a connection with local writes too.
                let context = Self { write_consistency: Consistency::Quorum, ..context() };
                let group = AtomicGroup::of(MultiKeyOp::Query(keys.to_vec(), program));
                Box::pin(context.atomically(group, Watched::default(), None)).await?
            }
            (RunRead::Query(program) | RunRead::Atomic(program), Some(rows)) => {
                let rows = keys.iter().zip(rows.drain(..)).filter_map(|(key, row)| Some((key.clone(), row?))).collect();
                Box::pin(context().answer_query(shard.clone(), keys, rows, program, on_newer_rows)).await?
            }
        };
        out.unsplit(response.encoded_reply);
        Ok(None)
    }
}

pub(super) fn no_reply_error() -> ApiError {
    ApiError::Busy("a read has ended without a reply; try again".to_owned())
}

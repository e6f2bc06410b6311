//! Fast paths for reads of several keys. Local reads take each key separately. Other reads of one shard see one moment, unless they
//! do not fit a transaction.
//!
//! - A *query*, such as `LCS`, reads its few rows first, and then runs its `CommandFn` (the closure that implements it) on them.
//! - `MGET` and `EXISTS` handle each row as it arrives.
//!
//! A large collection's elements are in further rows, its *pages*. CPU work is counted in *steps* of about a nanosecond.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::BytesMut;
use futures_util::future::try_join_all;
use futures_util::stream::{self, StreamExt, TryStreamExt};

use super::{FAN_OUT_MAX, value_of};
use crate::api::admission::budget::{Budget, READ_STEPS, SMALL_STEPS_MAX, TimeSlice};
use crate::api::admission::pool::Reservation;
use crate::api::admission::work_memory::MemoryUse;
use crate::api::error::ApiError;
use crate::api::execution::checked::{FoundRows, IfWithheld, SnapshotRead};
use crate::api::execution::transaction_buffer::TransactionBuffer;
use crate::api::resp::context::{CommandResponse, Context};
use crate::api::resp::operation::MultiReadReply;
use crate::api::resp::reply::{Reply, check_reply_bytes};
use crate::api::resp::views::string_or_nil;
use crate::api::resp::workspace::{CommandFn, Workspace};
use crate::store::update::Row;
use crate::types::{Key, ShardId};

/// The most keys of a query that are read at once. The total size of its rows has the same limit as a reply.
const CONCURRENT_READS_MAX: usize = 16;

/// The memory that is reserved for the values of an `MGET` reply.
struct ValuesMemory {
    bytes: usize,
    reservation: Reservation,
}

impl ValuesMemory {
    fn add(&mut self, value_bytes: usize) -> Result<(), ApiError> {
        self.bytes += value_bytes;
        check_reply_bytes(self.bytes)?;
        self.reservation.resize(self.bytes)
    }
}

impl Context {
    /// Reads the rows of `keys`, which are all in one shard, and runs the read-only `program` on them.
    pub(in crate::api::resp) async fn query(
        mut self,
        keys: Vec<Key>,
        program: CommandFn,
    ) -> Result<CommandResponse, ApiError> {
        let shard = match keys.first() {
            Some(key) => self.keyspace.shard_of(key.as_str())?.into_owned(),
            None => self.keyspace.shard.clone(),
        };
        if self.shard_of_checked_read(&keys).is_some() {
            self.caller.prepay(&shard, keys.len())?;
        }
        let rows = self.read_rows(&keys).await?;
        self.answer_query(shard, &keys, rows, program, || ()).await
    }

    /// The rest of [`Self::query`], once the rows are read. Calls `on_newer_rows` if it answers from others.
    pub(in crate::api::resp) async fn answer_query(
        self,
        shard: ShardId,
        keys: &[Key],
        rows: BTreeMap<Key, Row>,
        program: CommandFn,
        on_newer_rows: impl FnMut(),
    ) -> Result<CommandResponse, ApiError> {
        keys.iter().for_each(|key| self.shared.statistics.record_lookup(rows.contains_key(key)));
        self.query_rows(shard, keys, rows, &Arc::new(program), on_newer_rows).await
    }

    /// The rows of a fresh or quorum read at one moment. `None` if the keys are to be read separately.
    async fn read_together(&mut self, keys: &[Key]) -> Result<Option<FoundRows>, ApiError> {
        let Some(shard) = self.shard_of_checked_read(keys) else { return Ok(None) };
        let read = Box::pin(self.read_snapshot(&shard, keys, None, IfWithheld::Load)).await?;
        Ok(if let SnapshotRead::Found(rows) = read { Some(rows) } else { None })
    }

    async fn read_rows(&mut self, keys: &[Key]) -> Result<BTreeMap<Key, Row>, ApiError> {
        if let Some(rows) = self.read_together(keys).await? {
            check_reply_bytes(rows.iter().map(|row| length_of(row.as_ref())).sum())?;
            return Ok(keys.iter().zip(rows).filter_map(|(key, row)| Some((key.clone(), row?))).collect());
        }
        let (mut rows, mut bytes) = (BTreeMap::new(), 0);
        for chunk in keys.chunks(CONCURRENT_READS_MAX) {
            let read = try_join_all(chunk.iter().map(|key| self.get(key.clone()))).await?;
            bytes += read.iter().map(|row| length_of(row.as_ref())).sum::<usize>();
            check_reply_bytes(bytes)?;
            rows.extend(chunk.iter().zip(read).filter_map(|(key, row)| Some((key.clone(), row?))));
        }
        Ok(rows)
    }

    fn new_buffer(&self, rows: &BTreeMap<Key, Row>) -> TransactionBuffer {
        TransactionBuffer::new(
            rows,
            self.caller.time(),
            self.caller.clock_offset(),
            self.caller.config().value_bytes_max,
        )
    }

    /// Runs a read on the `rows` of `keys`. If a page is missing, calls `on_newer_rows` and runs it again on those. May take
    /// until the node's longest timeout.
    pub(super) async fn query_rows(
        mut self,
        shard: ShardId,
        keys: &[Key],
        mut rows: BTreeMap<Key, Row>,
        program: &Arc<CommandFn>,
        mut on_newer_rows: impl FnMut(),
    ) -> Result<CommandResponse, ApiError> {
        let deadline = self.caller.deadline(self.caller.config().timeout_max);
        // Provides the pages of large collections, without a limit on their number, and accounts for memory.
        let mut resources = self.caller.service().resources_without_page_limit(&shard);
        loop {
            // The attempt may move to another thread, so it owns all that it uses.
            let (buffer, program, attempt_resources) = (
                self.new_buffer(&rows).with_random_seed(resources.random_seed),
                Arc::clone(program),
                Arc::clone(&resources),
            );
            let (version, keyspace) = (self.version, self.keyspace.clone());
            let attempt = move |budget: &Budget| {
                attempt_resources.memory.reserve(MemoryUse::Rows, buffer.bytes())?;
                let mut buffer = buffer.clone();
                let mut workspace = Workspace::new(&mut buffer, budget, &keyspace, &attempt_resources, None);
                CommandResponse::try_new(version, |reply| workspace.run_command(|workspace| program(workspace, reply)))
            };
            match self.compute(SMALL_STEPS_MAX, &deadline, attempt).await {
                Ok(response) => return self.reserve_reply_memory(response),
                // Get the pages or the memory that the attempt has stopped for. Any other reason to stop becomes the error.
                Err(stop) => {
                    Box::pin(resources.retry_after_stop(stop, "the command", &deadline, &mut self.read_consistency))
                        .await?;
                }
            }
            on_newer_rows();
            rows = Box::pin(self.read_rows(keys)).await?;
        }
    }

    /// Replies with the values, or with the number of keys that have one, as `reply_kind` says.
    pub(in crate::api::resp) async fn read_each(
        mut self,
        keys: Vec<Key>,
        reply_kind: MultiReadReply,
    ) -> Result<CommandResponse, ApiError> {
        // Charge all keys to the org's rate limit at once.
        self.caller.prepay(&self.keyspace.shard, keys.len())?;
        let rows = self.read_together(&keys).await?;
        self.answer_each(keys, rows, reply_kind).await
    }

    /// The rest of [`Self::read_each`]. Without `rows`, it reads the keys one by one.
    pub(in crate::api::resp) async fn answer_each(
        &self,
        keys: Vec<Key>,
        rows: Option<FoundRows>,
        reply_kind: MultiReadReply,
    ) -> Result<CommandResponse, ApiError> {
        match reply_kind {
            MultiReadReply::Values => self.read_values(keys, rows).await,
            MultiReadReply::Count => {
                let mut count = 0;
                self.read_in_order(keys, rows, |row| Ok(usize::from(row.is_some())), |present| count += present)
                    .await?;
                Ok(self.answer(|reply| reply.count(count)))
            }
        }
    }

    async fn read_values(&self, keys: Vec<Key>, rows: Option<FoundRows>) -> Result<CommandResponse, ApiError> {
        let mut out = BytesMut::new();
        let mut reply = Reply::new(&mut out, self.version);
        reply.array(keys.len());
        // Memory is reserved as soon as a row is read, because the row may have to wait for earlier ones before it is written.
        let reservation = self.caller.reply_reservation(&self.keyspace.shard.org);
        let memory = parking_lot::Mutex::new(ValuesMemory { bytes: 0, reservation });
        let reserve_for = |row: Option<Row>| memory.lock().add(length_of(row.as_ref())).map(|()| row);
        self.read_in_order(keys, rows, reserve_for, |row| string_or_nil(value_of(row.as_ref()), &mut reply)).await?;
        Ok(CommandResponse {
            encoded_reply: out,
            reservation: Some(memory.into_inner().reservation),
            ..CommandResponse::default()
        })
    }

    /// Reads keys, unless their `rows` are given. Each row is passed to `on_read` as soon as it is read. The results of `on_read` are
    /// passed to `in_key_order` in the order of the keys.
    async fn read_in_order<T>(
        &self,
        keys: Vec<Key>,
        rows: Option<FoundRows>,
        on_read: impl Fn(Option<Row>) -> Result<T, ApiError>,
        mut in_key_order: impl FnMut(T),
    ) -> Result<(), ApiError> {
        let on_read = &on_read;
        let take = &|row: Option<Row>| {
            self.shared.statistics.record_lookup(row.is_some());
            Ok::<_, ApiError>((length_of(row.as_ref()), on_read(row)?))
        };
        let read = |key| async move { take(self.get(key).await?) };
        let mut reads = match rows {
            Some(rows) => stream::iter(rows).map(take).left_stream(),
            None => stream::iter(keys).map(read).buffered(FAN_OUT_MAX).right_stream(),
        };
        let mut slice = TimeSlice::default();
        while let Some((bytes, item)) = reads.try_next().await? {
            in_key_order(item);
            slice.spend_and_yield(READ_STEPS + bytes).await;
        }
        Ok(())
    }
}

fn length_of(row: Option<&Row>) -> usize {
    row.map_or(0, |row| row.value.as_bytes().len())
}

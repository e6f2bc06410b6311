//! Fast paths for operations that need no transaction: reads, updates that are evaluated within one round, and commands that treat each
//! of many keys separately. They save rounds, or have no limit on the number of keys. `operation.rs` defines what each operation means.
//!
//! - A `View` computes the reply to a read from one value, and an `OutcomeReply` the reply to a write from its outcome.
//! - A `Program` is a command's implementation as a closure, which runs on a transaction buffer.
//! - A large collection is *paged*: its key holds only a *head*, and its elements are in further rows, the *pages*.
//! - CPU work is counted in *steps* of about a nanosecond.
//! - `prepay` charges all keys of a command to the org's rate limit at once.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::BytesMut;
use futures_util::future::try_join_all;
use futures_util::stream::{self, FuturesUnordered, StreamExt, TryStreamExt};

use super::atomic::AtomicGroup;
use super::context::{CommandResponse, Context};
use super::invalid_arguments::InvalidArguments;
use super::operation::{MultiKeyOp, MultiReadReply, SingleKeyOp};
use super::reply::{Reply, check_reply_bytes};
use super::views::{OutcomeReply, View, needs_pages, string_or_nil, value_before};
use super::watched::Watched;
use super::workspace::{Program, Workspace};
use crate::api::admission::budget::{Budget, ITEM_STEPS, READ_STEPS, SMALL_STEPS_MAX, Slice};
use crate::api::admission::pool::Reservation;
use crate::api::admission::work_memory::MemoryUse;
use crate::api::error::ApiError;
use crate::api::execution::command::{Address, Consistency};
use crate::api::execution::service::local_write_needs_quorum_error;
use crate::api::execution::transaction_buffer::TransactionBuffer;
use crate::store::transaction::SMALL_KEYS_MAX;
use crate::store::update::{Change, Condition, Outcome, Row, Update, Verdict};
use crate::types::{Ballot, Key, ShardId, Value};

/// The most keys of one command in flight at once.
const FAN_OUT_MAX: usize = 64;

/// The most keys of a query that are read at once. The total size of its rows has the same limit as a reply.
const CONCURRENT_READS_MAX: usize = 16;

/// The cost in steps of writing one of many keys.
const KEY_STEPS: usize = 8 * ITEM_STEPS;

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

/// Operations on one key.
impl Context {
    /// Reads one key, and replies with `view` of its value. Paged collections and costly replies take the two slower paths below.
    pub(super) async fn read(self, at: Address, view: Box<dyn View>) -> Result<CommandResponse, ApiError> {
        let (row, reservation) = if view.sends_value() {
            let (row, reservation) = self.get_to_send(at.clone()).await?;
            (row, Some(reservation))
        } else {
            (self.get_at(at.clone()).await?, None)
        };
        self.shared.statistics.note_lookup(row.is_some());
        match row.map(|row| row.value) {
            Some(head) if needs_pages(&*view, Some(&head)) => {
                drop(reservation);
                Box::pin(self.view_paged(at, head, view)).await
            }
            Some(value) if view.steps(value.as_bytes().len()) > SMALL_STEPS_MAX => {
                drop(reservation);
                Box::pin(self.view_large(value, view)).await
            }
            value => Ok(CommandResponse { reservation, ..self.answer(|reply| view.answer(value.as_ref(), reply)) }),
        }
    }

    /// Answers from a collection with pages, whose head has been read.
    pub(super) async fn view_paged(
        self,
        at: Address,
        head: Value,
        view: Box<dyn View>,
    ) -> Result<CommandResponse, ApiError> {
        let Address { shard, key } = at;
        let read = SingleKeyOp::Read(view);
        let keys = vec![key.clone()];
        // The row's version does not matter: nothing is written, so no version is compared.
        let rows = BTreeMap::from([(key.clone(), Row { value: head, upd: Ballot::ZERO })]);
        self.query_rows(shard, keys, rows, Box::new(move |workspace, reply| read.apply(&key, workspace, reply))).await
    }

    /// Computes the reply from a value that has been read, if that is too much work for the connection's task.
    pub(super) async fn view_large(self, value: Value, view: Box<dyn View>) -> Result<CommandResponse, ApiError> {
        let version = self.version;
        let compute_reply = move |budget: &Budget| {
            budget.pay(view.steps(value.as_bytes().len()))?;
            Ok(CommandResponse::new(version, |reply| view.answer(Some(&value), reply)))
        };
        self.reserve_reply_memory(self.compute_read(SMALL_STEPS_MAX, compute_reply).await?)
    }

    /// Charges a reply whose length was not known in advance to the memory budget for replies.
    fn reserve_reply_memory(&self, response: CommandResponse) -> Result<CommandResponse, ApiError> {
        let mut reservation = self.caller.reply_reservation(&self.keyspace.shard.org);
        reservation.resize(response.out.len())?;
        Ok(CommandResponse { reservation: Some(reservation), ..response })
    }

    /// Proposes one update, and replies from its outcome. `stored_bytes` is the size of the key's current value, if it is known.
    pub(super) async fn write(
        self,
        at: Address,
        stored_bytes: Option<usize>,
        update: Update,
        answer: &OutcomeReply,
    ) -> Result<CommandResponse, ApiError> {
        let outcome = self.update(at, update, stored_bytes).await?;
        Ok(self.answer(|reply| answer.write(&outcome, reply)))
    }

    /// An update that replies with the previous string, as `GETSET` does. It must not change a collection.
    pub(super) async fn exchange(
        self,
        at: Address,
        update: Update,
        answer: &'static OutcomeReply,
    ) -> Result<CommandResponse, ApiError> {
        // Only a quorum knows the previous value.
        if self.write_consistency == Consistency::Local {
            return Err(local_write_needs_quorum_error());
        }
        // A collection fails these conditions anyway.
        if matches!(update.condition, Condition::Absent | Condition::ValueIs(_) | Condition::ValueIsNot(_)) {
            return self.write(at, None, update, answer).await;
        }
        if update.condition == Condition::Always
            && let Some(outcome) = self.try_write_unless_collection(&at.key, &update.change).await?
        {
            return Ok(self.answer(|reply| answer.write(&outcome, reply)));
        }
        // The slow path: a read-modify-write command, which checks the value's type itself.
        self.edit(at, None, SingleKeyOp::Write(update, answer)).await
    }

    /// Applies a change in one round, unless the key holds a collection. `None` if nothing was written, because the key holds the empty
    /// string.
    ///
    /// There is no condition "is not a collection". But every comparison of values fails for a collection, so "is not the empty string"
    /// serves instead. It is wrong only for the empty string itself.
    async fn try_write_unless_collection(&self, key: &Key, change: &Change) -> Result<Option<Outcome>, ApiError> {
        let guarded = Update { condition: Condition::ValueIsNot(Value::default()), change: change.clone() };
        let outcome = self.write_to(key.clone(), guarded).await?;
        let is_empty_string =
            outcome.verdict == Verdict::ConditionFailed && !value_before(&outcome).is_some_and(Value::is_collection);
        Ok((!is_empty_string).then_some(outcome))
    }

    /// Replies to a command with wrong arguments, for which Redis looks at the key before it reports the error.
    pub(super) async fn reply_to_invalid(
        self,
        key: Key,
        invalid: InvalidArguments,
    ) -> Result<CommandResponse, ApiError> {
        // If the key cannot be read, the error in the arguments is the more useful reply.
        Ok(match self.get(key).await {
            Ok(row) => self.answer(|reply| invalid.answer(value_of(row.as_ref()), reply)),
            Err(_) => self.answer(|reply| reply.refusal(&invalid.refusal)),
        })
    }
}

/// Reads of several keys.
impl Context {
    /// Reads the rows of `keys`, which are all in one shard, and runs the read-only `program` on them.
    pub(super) async fn query(self, keys: Vec<Key>, program: Program) -> Result<CommandResponse, ApiError> {
        let shard = match keys.first() {
            Some(key) => self.keyspace.shard_of(key.as_str())?.into_owned(),
            None => self.keyspace.shard.clone(),
        };
        let rows = self.read_rows(&keys).await?;
        keys.iter().for_each(|key| self.shared.statistics.note_lookup(rows.contains_key(key)));
        self.query_rows(shard, keys, rows, program).await
    }

    async fn read_rows(&self, keys: &[Key]) -> Result<BTreeMap<Key, Row>, ApiError> {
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

    /// Runs a read on the `rows` of `keys`. If a page is missing, runs it again on newer rows. Has the timeout of
    /// [`Context::compute_read`].
    async fn query_rows(
        mut self,
        shard: ShardId,
        keys: Vec<Key>,
        mut rows: BTreeMap<Key, Row>,
        program: Program,
    ) -> Result<CommandResponse, ApiError> {
        let program = Arc::new(program);
        let deadline = self.caller.deadline(self.caller.config().timeout_max);
        let mut page_supply = self.caller.service().unlimited_resources(&shard);
        loop {
            // The attempt may move to another thread, so it owns all that it uses.
            let (buffer, program, pages) = (self.new_buffer(&rows), Arc::clone(&program), Arc::clone(&page_supply));
            let (version, keyspace) = (self.version, self.keyspace.clone());
            let attempt = move |budget: &Budget| {
                pages.memory.reserve(MemoryUse::Rows, buffer.bytes())?;
                let mut buffer = buffer.clone();
                let mut workspace = Workspace::new(&mut buffer, budget, &keyspace, &pages, None);
                CommandResponse::unless_stopped(version, |reply| {
                    workspace.run_command(|workspace| program(workspace, reply))
                })
            };
            match self.compute(SMALL_STEPS_MAX, &deadline, attempt).await {
                Ok(response) => return self.reserve_reply_memory(response),
                // Get the pages or the memory that the attempt has stopped for. Any other reason to stop becomes the error.
                Err(stop) => {
                    Box::pin(page_supply.provide_for_retry(stop, "the command", &deadline, &mut self.read_consistency))
                        .await?;
                }
            }
            rows = Box::pin(self.read_rows(&keys)).await?;
        }
    }

    /// Reads each key separately. Replies with the values, or with the number of keys that have one, as `reply_kind` says.
    pub(super) async fn read_each(
        mut self,
        keys: Vec<Key>,
        reply_kind: MultiReadReply,
    ) -> Result<CommandResponse, ApiError> {
        self.caller.prepay(&self.keyspace.shard, keys.len())?;
        match reply_kind {
            MultiReadReply::Values => self.read_values(keys).await,
            MultiReadReply::Count => {
                let mut count = 0;
                self.read_all(keys, |row| Ok(usize::from(row.is_some())), |present| count += present).await?;
                Ok(self.answer(|reply| reply.count(count)))
            }
        }
    }

    async fn read_values(&self, keys: Vec<Key>) -> Result<CommandResponse, ApiError> {
        let mut out = BytesMut::new();
        let mut reply = Reply::new(&mut out, self.version);
        reply.array(keys.len());
        // Memory is reserved as soon as a row is read, because the row may have to wait for earlier ones before it is written.
        let reservation = self.caller.reply_reservation(&self.keyspace.shard.org);
        let memory = parking_lot::Mutex::new(ValuesMemory { bytes: 0, reservation });
        let reserve_for = |row: Option<Row>| memory.lock().add(length_of(row.as_ref())).map(|()| row);
        self.read_all(keys, reserve_for, |row| string_or_nil(value_of(row.as_ref()), &mut reply)).await?;
        Ok(CommandResponse { out, reservation: Some(memory.into_inner().reservation), ..CommandResponse::default() })
    }

    /// Reads keys. Each row is passed to `on_read` as soon as it is read. The results of `on_read` are passed to `in_key_order` in the
    /// order of the keys.
    async fn read_all<T>(
        &self,
        keys: Vec<Key>,
        on_read: impl Fn(Option<Row>) -> Result<T, ApiError>,
        mut in_key_order: impl FnMut(T),
    ) -> Result<(), ApiError> {
        let on_read = &on_read;
        let read = |key| async move {
            let row = self.get(key).await?;
            self.shared.statistics.note_lookup(row.is_some());
            Ok::<_, ApiError>((length_of(row.as_ref()), on_read(row)?))
        };
        let mut reads = stream::iter(keys).map(read).buffered(FAN_OUT_MAX);
        let mut slice = Slice::default();
        while let Some((bytes, item)) = reads.try_next().await? {
            in_key_order(item);
            slice.spend_and_yield(READ_STEPS + bytes).await;
        }
        Ok(())
    }
}

/// Writes of several keys.
impl Context {
    /// Writes the pairs atomically if they fit into a transaction, and otherwise one by one. Never raises the protocol level: an
    /// application that ran on the previous release must not make a rollback to that release impossible.
    pub(super) async fn put_each(mut self, pairs: Vec<(Key, Value)>) -> Result<CommandResponse, ApiError> {
        self.caller.prepay(&self.keyspace.shard, pairs.len())?;
        let bytes: usize = pairs.iter().map(|(key, value)| key.as_str().len() + value.as_bytes().len()).sum();
        let (keys_max, bytes_max) = self.caller.service().transaction_bounds();
        let fits = pairs.len() <= keys_max && bytes <= bytes_max;
        let is_atomic = self.write_consistency == Consistency::Quorum
            && fits
            && self.check_same_shard(pairs.iter().map(|(key, _)| key).collect()).is_ok();
        if is_atomic {
            let batch = AtomicGroup::of(MultiKeyOp::PutEach(pairs.clone()));
            match self.clone().atomically(batch, Watched::default(), None).await {
                // The old values are larger than a transaction may read, so write the pairs one by one. An `MSET` of up to
                // `SMALL_KEYS_MAX` keys never gives up its atomicity in this way: it gets the error.
                Err(ApiError::TooLarge(_)) if pairs.len() > SMALL_KEYS_MAX => {}
                result => return result,
            }
        }
        // If a key is given twice, the last value wins, as if the keys were set in order.
        let (mut last_values, mut slice) = (BTreeMap::new(), Slice::default());
        for (key, value) in pairs {
            last_values.insert(key, value);
            slice.spend_and_yield(ITEM_STEPS).await;
        }
        self.change_all(last_values.into_iter().map(|(key, value)| (key, Change::Put(value)))).await?;
        Ok(self.answer(|reply| reply.ok()))
    }

    pub(super) async fn delete_each(mut self, keys: Vec<Key>) -> Result<CommandResponse, ApiError> {
        self.caller.prepay(&self.keyspace.shard, keys.len())?;
        let count = self.change_all(keys.into_iter().map(|key| (key, Change::Del))).await?;
        Ok(self.answer(|reply| reply.count(count)))
    }

    /// Applies the changes, and returns how many of the keys had a value before. Once one has failed and the request timeout has
    /// passed, no more are started: without a quorum, each would wait for its own timeout. The first failure is returned, and the other
    /// writes remain in effect.
    async fn change_all(&self, changes: impl Iterator<Item = (Key, Change)>) -> Result<usize, ApiError> {
        let write = |(key, change)| async move {
            match change {
                Change::Del => self.delete(self.keyspace.address(key)?).await,
                change => Ok(self.write_to(key, Update::always(change)).await?.before.is_some()),
            }
        };
        let mut waiting = changes.map(write);
        let mut writes: FuturesUnordered<_> = waiting.by_ref().take(FAN_OUT_MAX).collect();
        let deadline = self.caller.deadline(self.caller.timeout(None));
        let (mut had_value_count, mut first_error, mut slice) = (0, None, Slice::default());
        while let Some(result) = writes.next().await {
            match result {
                Ok(had_value) => had_value_count += usize::from(had_value),
                Err(error) => first_error = first_error.or(Some(error)),
            }
            if first_error.is_none() || !deadline.left().is_zero() {
                writes.extend(waiting.next());
            }
            slice.spend_and_yield(KEY_STEPS).await;
        }
        first_error.map_or(Ok(had_value_count), Err)
    }

    async fn write_to(&self, key: Key, update: Update) -> Result<Outcome, ApiError> {
        self.update(self.keyspace.address(key)?, update, None).await
    }
}

fn value_of(row: Option<&Row>) -> Option<&Value> {
    row.map(|row| &row.value)
}

fn length_of(row: Option<&Row>) -> usize {
    row.map_or(0, |row| row.value.as_bytes().len())
}

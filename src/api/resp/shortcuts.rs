//! Fast paths for operations that need no transaction: reads, updates that are evaluated within one round, and commands that treat each
//! of many keys separately.
//!
//! These paths save rounds, or have no limit on the number of keys. `operation.rs` defines what each operation means.
//!
//! A `View` computes a read's reply from one value, and an `Answer` a write's reply from its outcome. CPU work is counted in *steps* of
//! about a nanosecond (`admission/budget.rs`). A `share` is a reservation of memory for a reply. `prepay` charges all keys of a command to
//! the org's rate limit at once.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::BytesMut;
use futures_util::future::try_join_all;
use futures_util::stream::{self, FuturesUnordered, StreamExt, TryStreamExt};

use super::atomic::CommandBatch;
use super::context::{Answered, Context};
use super::faulty::Faulty;
use super::operation::{
    Answer, Program, Several, Single, Tally, View, Workspace, needs_pages, string_or_nil, value_before,
};
use super::reply::{Reply, check_reply_bytes};
use super::watched::Watched;
use crate::api::admission::budget::{Budget, ITEM_STEPS, READ_STEPS, SMALL_STEPS_MAX, Slice};
use crate::api::admission::work_memory::MemoryUse;
use crate::api::error::ApiError;
use crate::api::execution::command::{Address, Consistency};
use crate::api::execution::service::not_blind;
use crate::api::execution::transaction_buffer::TransactionBuffer;
use crate::store::transaction::SMALL_KEYS_MAX;
use crate::store::update::{Change, Condition, Outcome, Row, Update, Verdict};
use crate::types::{Ballot, Key, ShardId, Value};

/// The most keys of one command in flight at once.
const FAN_OUT_MAX: usize = 64;

/// The most keys of a query that are read at once. The total size of its rows has the same limit as a reply.
const QUERIED_AT_ONCE_MAX: usize = 16;

/// The cost in steps of writing one of many keys.
const KEY_STEPS: usize = 8 * ITEM_STEPS;

/// Operations on one key.
impl Context {
    /// Reads one key, and replies with `view` of its value. Paged collections and costly replies take the two slower paths below.
    pub(super) async fn read(self, at: Address, view: Box<dyn View>) -> Result<Answered, ApiError> {
        let (row, share) = match view.sends_value() {
            true => self.get_to_send(at.clone()).await.map(|(row, share)| (row, Some(share)))?,
            false => (self.get_at(at.clone()).await?, None),
        };
        self.shared.statistics.note_lookup(row.is_some());
        match row.map(|row| row.value) {
            Some(head) if needs_pages(&*view, Some(&head)) => {
                drop(share);
                Box::pin(self.view_paged(at, head, view)).await
            }
            Some(value) if view.steps(value.as_bytes().len()) > SMALL_STEPS_MAX => {
                drop(share);
                Box::pin(self.view_large(value, view)).await
            }
            value => Ok(Answered { share, ..self.answer(|reply| view.answer(value.as_ref(), reply)) }),
        }
    }

    /// Answers from a collection with pages, whose head has been read.
    pub(super) async fn view_paged(self, at: Address, head: Value, view: Box<dyn View>) -> Result<Answered, ApiError> {
        let (Address { shard, key }, read) = (at, Single::Read(view));
        // Nothing is written, so no version is compared.
        let (keys, rows) = (vec![key.clone()], BTreeMap::from([(key.clone(), Row { value: head, upd: Ballot::ZERO })]));
        self.query_rows(shard, keys, rows, Box::new(move |work, reply| read.apply(&key, work, reply))).await
    }

    /// Computes the reply from a value that has been read, if that is too much work for the connection's task.
    pub(super) async fn view_large(self, value: Value, view: Box<dyn View>) -> Result<Answered, ApiError> {
        let version = self.version;
        let work = move |budget: &Budget| {
            budget.pay(view.steps(value.as_bytes().len()))?;
            Ok(Answered::new(version, |reply| view.answer(Some(&value), reply)))
        };
        self.within_budget(self.compute_read(SMALL_STEPS_MAX, work).await?)
    }

    /// Charges a reply whose length was not known in advance to the memory budget for replies.
    fn within_budget(&self, answered: Answered) -> Result<Answered, ApiError> {
        let mut share = self.caller.answer_share(&self.keyspace.shard.org);
        share.resize(answered.out.len())?;
        Ok(Answered { share: Some(share), ..answered })
    }

    /// Proposes one update, and replies from its outcome. `found` is the size of the key's current value, if it is known.
    pub(super) async fn write(
        self,
        at: Address,
        found: Option<usize>,
        update: Update,
        answer: &Answer,
    ) -> Result<Answered, ApiError> {
        let outcome = self.update(at, update, found).await?;
        Ok(self.answer(|reply| answer.write(&outcome, reply)))
    }

    /// An update that replies with the previous string, and so must not change a collection.
    ///
    /// There is no condition "is a string", but a comparison of values never holds for a collection. So an unconditional update is given
    /// the condition "is not the empty string". That takes one round, which can be combined with the updates of other nodes. If the value
    /// is the empty string, or the update has a condition that a collection could meet, it runs as a read-modify-write command (`edit`).
    pub(super) async fn exchange(
        self,
        at: Address,
        update: Update,
        answer: &'static Answer,
    ) -> Result<Answered, ApiError> {
        // Only a quorum knows the previous value.
        if self.writes == Consistency::Local {
            return Err(not_blind());
        }
        match update.condition {
            Condition::Absent | Condition::ValueIs(_) | Condition::ValueIsNot(_) => {
                return self.write(at, None, update, answer).await;
            }
            Condition::Always => {
                let guarded =
                    Update { condition: Condition::ValueIsNot(Value::default()), change: update.change.clone() };
                let outcome = self.write_to(at.key.clone(), guarded).await?;
                if outcome.verdict != Verdict::ConditionFailed
                    || value_before(&outcome).is_some_and(Value::is_collection)
                {
                    return Ok(self.answer(|reply| answer.write(&outcome, reply)));
                }
            }
            _ => {}
        }
        self.edit(at, None, Single::Write(update, answer)).await
    }

    /// Replies to a command with wrong arguments, for which Redis looks at the key before it reports the error (`faulty.rs`).
    pub(super) async fn faulty(self, key: Key, faulty: Faulty) -> Result<Answered, ApiError> {
        // If the key cannot be read, the error in the arguments is the more useful reply.
        Ok(match self.get(key).await {
            Ok(row) => self.answer(|reply| faulty.answer(value_of(row.as_ref()), reply)),
            Err(_) => self.answer(|reply| reply.refusal(&faulty.refusal)),
        })
    }
}

/// Reads of several keys.
impl Context {
    /// Reads the rows of `keys`, which are all in one shard, and runs the read-only `program` on them.
    pub(super) async fn query(self, keys: Vec<Key>, program: Program) -> Result<Answered, ApiError> {
        let shard = keys.first().map(|key| self.keyspace.shard_of(key.as_str())).transpose()?;
        let shard = shard.map_or_else(|| self.keyspace.shard.clone(), Cow::into_owned);
        let rows = self.rows_of(&keys).await?;
        keys.iter().for_each(|key| self.shared.statistics.note_lookup(rows.contains_key(key)));
        self.query_rows(shard, keys, rows, program).await
    }

    async fn rows_of(&self, keys: &[Key]) -> Result<BTreeMap<Key, Row>, ApiError> {
        let (mut rows, mut bytes) = (BTreeMap::new(), 0);
        for some in keys.chunks(QUERIED_AT_ONCE_MAX) {
            let read = try_join_all(some.iter().map(|key| self.get(key.clone()))).await?;
            bytes += read.iter().map(|row| length_of(row.as_ref())).sum::<usize>();
            check_reply_bytes(bytes)?;
            rows.extend(some.iter().zip(read).filter_map(|(key, row)| Some((key.clone(), row?))));
        }
        Ok(rows)
    }

    fn buffer(&self, rows: &BTreeMap<Key, Row>) -> TransactionBuffer {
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
    ) -> Result<Answered, ApiError> {
        let (program, deadline) = (Arc::new(program), self.caller.deadline(self.caller.config().timeout_max));
        let mut pages = self.caller.service().pages_for_all(&shard);
        loop {
            let (buffer, program, supply) = (self.buffer(&rows), Arc::clone(&program), Arc::clone(&pages));
            let (version, keyspace) = (self.version, self.keyspace.clone());
            let work = move |budget: &Budget| {
                supply.memory.hold(MemoryUse::Rows, buffer.bytes())?;
                let mut buffer = buffer.clone();
                let mut work = Workspace::new(&mut buffer, budget, &keyspace, &supply, None);
                Answered::unless_stopped(version, |reply| work.command(|work| program(work, reply)))
            };
            match self.compute(SMALL_STEPS_MAX, &deadline, work).await {
                Ok(answered) => return self.within_budget(answered),
                Err(stop) => {
                    Box::pin(pages.before_retry(stop, "the command", &deadline, &mut self.consistency)).await?;
                }
            }
            rows = Box::pin(self.rows_of(&keys)).await?;
        }
    }

    /// Reads each key separately. Replies with the values, or with the number of keys that have one, as `tally` says.
    pub(super) async fn read_each(mut self, keys: Vec<Key>, tally: Tally) -> Result<Answered, ApiError> {
        self.caller.prepay(&self.keyspace.shard, keys.len())?;
        match tally {
            Tally::Values => self.values(keys).await,
            Tally::Count => {
                let mut count = 0;
                self.read_all(keys, |row| Ok(usize::from(row.is_some())), |found| count += found).await?;
                Ok(self.answer(|reply| reply.count(count)))
            }
        }
    }

    async fn values(&self, keys: Vec<Key>) -> Result<Answered, ApiError> {
        let mut out = BytesMut::new();
        let mut reply = Reply::new(&mut out, self.version);
        reply.array(keys.len());
        // A row that is buffered until an earlier row arrives also counts against the memory budget.
        let held = parking_lot::Mutex::new((0, self.caller.answer_share(&self.keyspace.shard.org)));
        let keep = |row: Option<Row>| {
            let (bytes, share) = &mut *held.lock();
            *bytes += length_of(row.as_ref());
            check_reply_bytes(*bytes)?;
            share.resize(*bytes).map(|()| row)
        };
        self.read_all(keys, keep, |row| string_or_nil(value_of(row.as_ref()), &mut reply)).await?;
        Ok(Answered { out, share: Some(held.into_inner().1), ..Answered::default() })
    }

    /// Reads keys. Each row is passed to `keep` as soon as it is read. The results of `keep` are passed to `each` in the order of the
    /// keys.
    async fn read_all<T>(
        &self,
        keys: Vec<Key>,
        keep: impl Fn(Option<Row>) -> Result<T, ApiError>,
        mut each: impl FnMut(T),
    ) -> Result<(), ApiError> {
        let keep = &keep;
        let read = |key| async move {
            let row = self.get(key).await?;
            self.shared.statistics.note_lookup(row.is_some());
            Ok::<_, ApiError>((length_of(row.as_ref()), keep(row)?))
        };
        let mut reads = stream::iter(keys).map(read).buffered(FAN_OUT_MAX);
        let mut slice = Slice::default();
        while let Some((bytes, kept)) = reads.try_next().await? {
            each(kept);
            slice.pause(READ_STEPS + bytes).await;
        }
        Ok(())
    }
}

/// Writes of several keys.
impl Context {
    /// Writes the pairs atomically if they fit into a transaction, and otherwise one by one. Never raises the protocol level: an
    /// application that ran on the previous release must not make a rollback to that release impossible.
    pub(super) async fn put_each(mut self, pairs: Vec<(Key, Value)>) -> Result<Answered, ApiError> {
        self.caller.prepay(&self.keyspace.shard, pairs.len())?;
        let bytes: usize = pairs.iter().map(|(key, value)| key.as_str().len() + value.as_bytes().len()).sum();
        let (keys_max, bytes_max) = self.caller.service().transaction_bounds();
        let fits = pairs.len() <= keys_max && bytes <= bytes_max;
        // Whether to write them in one transaction. `gather` fails unless all keys are in one shard.
        let is_one = self.writes == Consistency::Quorum
            && fits
            && self.gather(pairs.iter().map(|(key, _)| key).collect(), false).is_ok();
        if is_one {
            let batch = CommandBatch::of(Several::PutEach(pairs.clone()));
            match self.clone().atomically(batch, Watched::default(), None).await {
                // The old values are larger than a transaction may read, so fall back to writing the pairs one by one.
                Err(ApiError::TooLarge(_)) if pairs.len() > SMALL_KEYS_MAX => {}
                ended => return ended,
            }
        }
        // If a key is given twice, the last value wins, as if the keys were set in order.
        let (mut last, mut slice) = (BTreeMap::new(), Slice::default());
        for (key, value) in pairs {
            last.insert(key, value);
            slice.pause(ITEM_STEPS).await;
        }
        self.change_all(last.into_iter().map(|(key, value)| (key, Change::Put(value)))).await?;
        Ok(self.answer(|reply| reply.ok()))
    }

    pub(super) async fn delete_each(mut self, keys: Vec<Key>) -> Result<Answered, ApiError> {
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
        let (mut had, mut first_error, mut slice) = (0, None, Slice::default());
        while let Some(ended) = writes.next().await {
            match ended {
                Ok(had_value) => had += usize::from(had_value),
                Err(error) => first_error = first_error.or(Some(error)),
            }
            if first_error.is_none() || !deadline.left().is_zero() {
                writes.extend(waiting.next());
            }
            slice.pause(KEY_STEPS).await;
        }
        first_error.map_or(Ok(had), Err)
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

//! Runs one command at the leader. Nothing else writes meanwhile, so it needs no lock and no condition.

mod local_writes;
mod redis;

use std::collections::BTreeMap;
use std::ops::ControlFlow;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use futures_util::FutureExt;
use futures_util::future::{BoxFuture, OptionFuture};
use outrigger_log::{Cause, Command, InFlight, Queries, Ran, RowReader, Runner, Turn};
use serde::Serialize;

use super::causes::Causes;
use super::collector::GarbageTask;
use super::messages::{KeyVersions, LeaderCommand, encode};
use super::rows::LeaderRows;
use super::{Engine, answers, garbage, leases, undo};
use crate::api::access::authorizer::Authorizer;
use crate::api::access::caller::Caller;
use crate::api::admission::budget::{ITEM_STEPS, READ_STEPS, TimeSlice};
use crate::api::execution::executor::DialectHooks;
use crate::api::execution::service::Service;
use crate::api::execution::transaction_buffer::{check_total_bytes, is_deletion};
use crate::api::listening::presence::ClientProbe;
use crate::store::feed::is_eviction_marker;
use crate::store::field_expiry::expire_fields;
use crate::store::transaction::{Transaction, TransactionOutcome};
use crate::store::update::{Op, Outcome, Row, Update, Verdict};
use crate::store::{self, Rejection, StoredRow, WritePriority, flush_marker};
use crate::types::{Ballot, Key, ShardId, Value};
use crate::{blocking, telemetry};

/// How often a voter that has just started looks whether it knows the time.
const TIME_CHECK_EVERY: Duration = Duration::from_millis(5);

/// A reply, and the changes that go with it.
type WithChanges<T> = (T, Vec<(Key, Op)>);

struct CommandRunner {
    service: Arc<Service>,
    dialect: Weak<dyn DialectHooks>,
    /// It has all rights, because each origin has checked those of its clients.
    caller: Caller,
    time_slice: TimeSlice,
}

#[async_trait]
impl Runner for CommandRunner {
    async fn run(
        &mut self,
        command: &Command,
        version: Ballot,
        deadline: i64,
        in_flight: &Arc<InFlight>,
        turn: Turn,
    ) -> Ran {
        self.time_slice.spend_and_yield(ITEM_STEPS + command.body.len()).await;
        // The origin cannot read an empty reply, and reports that.
        let (Ok(decoded), Some(dialect)) =
            (rmp_serde::from_slice::<LeaderCommand>(&command.body), self.dialect.upgrade())
        else {
            return Ran::Read(Bytes::new());
        };
        // A version tells the time only coarsely, but never goes back. Updates and transactions go by it alone.
        let time = match decoded {
            LeaderCommand::Redis(..) | LeaderCommand::Versions(..) => self.service.store().time().max(version.nanos()),
            _ => version.nanos(),
        };
        let (shard, causes) = (decoded.shard().clone(), Arc::new(Causes::new(version, time)));
        let rows = LeaderRows::open(self.service.store(), shard.clone(), in_flight, &causes).await;
        let (mut of_deletions, mut can_be_undone) = (Cause::Client, false);
        let (reply, writes) = match decoded {
            LeaderCommand::Redis(_, redis) if let Turn::Undo(popped) = &turn => {
                let undoing = self.undo(&dialect, redis.packed, popped, rows, &causes, deadline).await;
                if undoing.is_none() {
                    tracing::warn!("an element that was popped for a client that has left could not be put back");
                }
                (Bytes::new(), undoing.unwrap_or_default())
            }
            LeaderCommand::Redis(_, redis) => {
                can_be_undone = redis.can_be_undone;
                match self.run_redis(&dialect, (&shard, redis, command), rows, &causes, (turn, deadline)).await {
                    ControlFlow::Continue(ran) => ran,
                    ControlFlow::Break(unfinished) => return unfinished,
                }
            }
            LeaderCommand::Update(_, key, update) => {
                or_rejection(async { self.run_update(&shard, &rows?, key, &update, version).await }.await)
            }
            LeaderCommand::Transaction(_, transaction) => {
                if transaction.when.last().is_some_and(|(key, _)| is_eviction_marker(key)) {
                    of_deletions = Cause::Evicted;
                }
                or_rejection(async { self.run_transaction(&shard, &rows?, &transaction, version).await }.await)
            }
            LeaderCommand::Barrier(_) => {
                in_flight.touch_all();
                return Ran::Read(Bytes::new());
            }
            LeaderCommand::Versions(_, keys) => {
                or_rejection(async { self.read_versions(&rows?, &keys, &causes).await }.await)
            }
            LeaderCommand::Flush(_) if rows.as_ref().is_ok_and(|rows| !rows.is_applied()) => {
                return Ran::NeedsAppliedLog;
            }
            LeaderCommand::Flush(_) => off_thread(rows, flush).await,
            LeaderCommand::Collect(_, keys) => {
                let collect = move |rows: &LeaderRows| {
                    let found = garbage::find(rows, keys, time)?;
                    Ok((found.len(), found.into_iter().map(|key| (key, Op::Del)).collect()))
                };
                off_thread(rows, collect).await
            }
            LeaderCommand::LocalWrites(_, writes) => {
                self.service.touch(&shard, writes.iter().map(|write| &write.key));
                let (stored, causes) = (self.service.store().shard(&shard), Arc::clone(&causes));
                off_thread(rows, move |rows| local_writes::decide(rows, &stored, writes, &causes)).await
            }
        };
        if writes.is_empty() {
            return Ran::Read(reply);
        }
        let changes = causes.changes(writes, of_deletions);
        let expired = || changes.iter().filter(|change| change.cause == Cause::Expired);
        expired().for_each(|change| in_flight.note_deletion(&shard, Some(&change.row.key)));
        self.count_expired(expired().count() as u64);
        if can_be_undone && let Some(source) = undo::source_of(&shard, &changes, &causes) {
            in_flight.note_pop(source);
        }
        Ran::Wrote(reply, shard, changes)
    }

    async fn ready(&mut self) {
        while self.service.store().is_time_in_doubt() {
            tokio::time::sleep(TIME_CHECK_EVERY).await;
        }
    }

    fn chores(&self) -> BoxFuture<'static, ()> {
        let collector =
            |engine: &Arc<_>| GarbageTask { engine: Arc::clone(engine), store: Arc::clone(self.service.store()) };
        OptionFuture::from(self.service.engine.get().map(collector).map(GarbageTask::run)).map(drop).boxed()
    }

    fn queries(&self) -> Queries {
        let service = Arc::clone(&self.service);
        Arc::new(move |query| answers::answer(Arc::clone(&service), query))
    }

    fn rows(&self) -> RowReader {
        let store = Arc::clone(self.service.store());
        Arc::new(move |shard, key| leases::row_to_lease(Arc::clone(&store), shard, key).boxed())
    }
}

impl Engine {
    /// From now on, this node runs all nodes' commands whenever it leads.
    pub(in crate::api) fn start(&self, service: &Arc<Service>, dialect: Weak<dyn DialectHooks>) {
        let (replies, service) = (Arc::clone(&service.pools.large_responses), Arc::downgrade(service));
        for group in self.groups.values() {
            let replies = Arc::clone(&replies);
            group.origin.limit_replies(move || replies.is_exhausted().then(|| replies.allowance()));
        }
        self.set_runner_factory(Box::new(move || {
            Some(Box::new(CommandRunner::new(service.upgrade()?, Weak::clone(&dialect))))
        }));
    }
}

impl CommandRunner {
    fn new(service: Arc<Service>, dialect: Weak<dyn DialectHooks>) -> Self {
        let caller = Caller::new(Arc::clone(&service), Authorizer::open(), None, ClientProbe::InMemory);
        Self { service, dialect, caller, time_slice: TimeSlice::default() }
    }

    async fn read_versions(
        &mut self,
        rows: &LeaderRows,
        keys: &[Key],
        &Causes { version: now, time, .. }: &Causes,
    ) -> Result<WithChanges<KeyVersions>, store::Error> {
        let (mut of_keys, mut changes, mut bytes) = (Vec::with_capacity(keys.len()), Vec::new(), 0);
        for key in keys {
            let stored = rows.stored_row_async(key).await?;
            // If what is due were left to the collector, it would look like a later write.
            let due = match &stored {
                Some(row) if rows.is_garbage(key, row, time) => Some(Op::Del),
                row => row.as_ref().and_then(|row| expire_fields(row.op.value()?, time)).map(Op::Put),
            };
            // A hash that is left out aborts the transaction.
            bytes += due.as_ref().map_or(0, Op::value_bytes);
            let due = due.filter(|op| *op == Op::Del || check_total_bytes(bytes).is_ok());
            of_keys.push(match &due {
                Some(op) => op.value().map(|_| now),
                None => stored.and_then(StoredRow::into_row).map(|row| row.upd),
            });
            changes.extend(due.map(|op| (key.clone(), op)));
            self.time_slice.spend_and_yield(READ_STEPS).await;
        }
        Ok((KeyVersions { of_keys, now }, changes))
    }

    fn count_expired(&self, count: u64) {
        if count > 0 {
            metrics::counter!(telemetry::EXPIRED).increment(count);
            self.service.store().removed().expired.fetch_add(count, Ordering::Relaxed);
        }
    }

    async fn run_update(
        &self,
        shard: &ShardId,
        rows: &LeaderRows,
        key: Key,
        update: &Update,
        version: Ballot,
    ) -> Result<WithChanges<Outcome>, store::Error> {
        self.service.store().shard(shard).admit_update(
            &key,
            &update.change,
            WritePriority::of_update(update, false),
        )?;
        self.service.touch(shard, [&key]);
        let (before, last_write) = before(rows.last_write_async(&key).await?);
        let outcome = update.evaluate(before, last_write, version, self.service.config().value_bytes_max);
        if is_deletion(&update.change, &outcome, version.nanos()) {
            rows.note_deletion(Some(&key));
        }
        let op = || outcome.after.as_ref().map_or(Op::Del, |row| Op::Put(row.value.clone()));
        let changes = (outcome.verdict == Verdict::Written).then(|| (key, op())).into_iter().collect();
        Ok((outcome, changes))
    }

    async fn run_transaction(
        &mut self,
        shard: &ShardId,
        rows: &LeaderRows,
        transaction: &Transaction,
        version: Ballot,
    ) -> Result<WithChanges<TransactionOutcome>, store::Error> {
        self.service.store().shard(shard).admit_transaction(transaction, WritePriority::NewData)?;
        let (mut found, mut bytes) = (BTreeMap::new(), 0);
        for key in transaction.keys() {
            let last_write = rows.last_write_async(key).await?;
            bytes += last_write.as_ref().map_or(0, |row| row.op.value_bytes());
            check_total_bytes(bytes).map_err(|why| Rejection::Refused(why.to_string()))?;
            found.insert(key.clone(), before(last_write));
            self.time_slice.spend_and_yield(READ_STEPS).await;
        }
        let outcome = transaction.evaluate(&found, version, self.service.config().value_bytes_max);
        let branch = if outcome.succeeded { &transaction.then } else { &transaction.otherwise };
        let deletions = branch
            .iter()
            .zip(&outcome.outcomes)
            .filter(|((_, change), outcome)| is_deletion(change, outcome, version.nanos()));
        deletions.for_each(|((key, _), _)| rows.note_deletion(Some(key)));
        let changes = transaction.writes(&outcome).map(|(key, op)| (key.clone(), op)).collect();
        Ok((outcome, changes))
    }
}

/// One row hides all keys, whatever their number. The collector deletes them later. A shard without keys gets it too,
/// because local writes from before it have to lose.
fn flush(rows: &LeaderRows) -> Result<WithChanges<u64>, store::Error> {
    rows.touch_all();
    rows.note_deletion(None);
    let count = rows.stored.as_ref().map(|shard| shard.key_counts()).transpose()?.map_or(0, |counts| counts.keys);
    Ok((count, rows.stored.as_ref().map(|_| (flush_marker(), Op::Put(Value::default()))).into_iter().collect()))
}

async fn off_thread<T: Serialize + Send + 'static>(
    rows: Result<LeaderRows, store::Error>,
    work: impl FnOnce(&LeaderRows) -> Result<WithChanges<T>, store::Error> + Send + 'static,
) -> WithChanges<Bytes> {
    or_rejection(blocking::run(move || work(&rows?)).await.unwrap_or(Err(store::Error::Closed)))
}

/// The key's row, and the version of its last write, which may be a deletion.
fn before(last_write: Option<StoredRow>) -> (Option<Row>, Ballot) {
    let version = last_write.as_ref().map_or(Ballot::ZERO, |row| row.upd);
    (last_write.and_then(StoredRow::into_row), version)
}

/// The reply is a `Result<T, Rejection>`.
fn or_rejection<T: Serialize>(result: Result<WithChanges<T>, store::Error>) -> WithChanges<Bytes> {
    let (reply, changes) = match result {
        Ok((outcome, changes)) => (Ok(outcome), changes),
        Err(store::Error::Rejected(rejection)) => (Err(rejection), Vec::new()),
        Err(error) => (Err(Rejection::Refused(error.without_path())), Vec::new()),
    };
    (encode(&reply), changes)
}

//! Commands that wait for something: each runs as a job of its own and hands back its whole reply.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::BytesMut;
use futures_util::stream::{self, FuturesUnordered, StreamExt, TryStreamExt};

use super::bitfield::{Field, write_fields};
use super::edit::Edit;
use super::faulty::{BUSY_KEY, Faulty, Unless};
use super::glob::{self, Glob};
use super::keyspace::Keyspace;
use super::lcs::{self, Common};
use super::reply::{REPLY_BYTES_MAX, Reply, Version, check_reply_bytes};
use super::request::{Answer, Form, ReadAs, Scan};
use super::script::Scripts;
use super::{dump, server};
use crate::api::budget::{Budget, Deadline, ITEM_STEPS, SLICE_STEPS, SMALL_STEPS_MAX, Slice, Stop};
use crate::api::command::{Address, Consistency, Get, Write};
use crate::api::error::ApiError;
use crate::api::guest::Guest;
use crate::api::list::PAGE_KEYS_MAX;
use crate::api::room::Share;
use crate::api::service::not_blind;
use crate::store::update::{Change, Outcome, Row, Update, Verdict};
use crate::types::{Key, ShardId, Value};

/// The most keys of one command under way at once.
const FAN_OUT_MAX: usize = 64;
/// What it takes to read or write one key of many.
const KEY_STEPS: usize = 8 * ITEM_STEPS;

/// What a job needs of its connection, as it was when the command was read.
#[derive(Clone)]
pub(super) struct Context {
    pub(super) guest: Guest,
    pub(super) keyspace: Keyspace,
    pub(super) consistency: Consistency,
    /// Of its writes.
    pub(super) writes: Consistency,
    pub(super) version: Version,
    pub(super) scripts: Arc<Scripts>,
}

/// A finished reply.
pub(super) struct Answered {
    pub(super) out: BytesMut,
    /// The label of the error that it is.
    pub(super) error: Option<&'static str>,
    /// Its part of the room for answers, where it may be large.
    pub(super) share: Option<Share>,
}

fn length_of(row: Option<&Row>) -> usize {
    row.map_or(0, |row| row.value.as_bytes().len())
}

/// A reply that is `failure`.
fn failed(version: Version, failure: &ApiError) -> Answered {
    let mut out = BytesMut::new();
    Reply::new(&mut out, version).failure(failure);
    Answered { out, error: Some(failure.row().label), share: None }
}

impl Context {
    /// Turns a job's end into a reply.
    pub(super) fn reply<T>(&self, ended: Result<T, ApiError>, write: impl FnOnce(&mut Reply<'_>, T)) -> Answered {
        match ended {
            Ok(value) => {
                let mut out = BytesMut::new();
                write(&mut Reply::new(&mut out, self.version), value);
                Answered { out, error: None, share: None }
            }
            Err(error) => failed(self.version, &error),
        }
    }

    /// The same where the job has written the reply itself.
    pub(super) fn written(&self, ended: Result<BytesMut, ApiError>) -> Answered {
        ended.map_or_else(|why| failed(self.version, &why), |out| Answered { out, error: None, share: None })
    }

    /// The same of a reply that has taken room.
    pub(super) fn written_within(&self, ended: Result<(BytesMut, Share), ApiError>) -> Answered {
        match ended {
            Ok((out, share)) => Answered { out, error: None, share: Some(share) },
            Err(why) => failed(self.version, &why),
        }
    }

    /// Does work of so many steps: here if they are few, and beside the threads that serve otherwise.
    pub(super) async fn work<T: Send + 'static>(
        &self,
        steps: usize,
        deadline: Deadline,
        work: impl FnOnce(&Budget) -> Result<T, Stop> + Send + 'static,
    ) -> Result<T, ApiError> {
        let ended = if steps <= SMALL_STEPS_MAX {
            work(&Budget::of_steps(usize::MAX))
        } else {
            // Boxed, so that the futures of small commands stay small.
            Box::pin(self.guest.compute(&self.keyspace.shard.org, &deadline, work)).await
        };
        ended.map_err(|stop| stop.error("the command", deadline.within))
    }

    /// The same for the reply to a read. That holds up no key, so it has the longest time that a request may ask for.
    async fn work_out(
        &self,
        steps: usize,
        write: impl FnOnce(&Budget, &mut Reply<'_>) -> Result<(), Stop> + Send + 'static,
    ) -> Result<BytesMut, ApiError> {
        let version = self.version;
        let work = move |budget: &Budget| {
            let mut out = BytesMut::new();
            write(budget, &mut Reply::new(&mut out, version))?;
            Ok(out)
        };
        self.work(steps, self.guest.deadline(self.guest.config().timeout_max), work).await
    }

    /// Gives up a job that writes nothing when its client leaves.
    pub(super) async fn unless_left(self, job: impl Future<Output = Answered>) -> Answered {
        self.guest.presence().unless_left(job).await.unwrap_or_else(|why| failed(self.version, &why))
    }

    pub(super) fn at(&self, key: Key) -> Result<Address, ApiError> {
        Ok(Address { shard: self.keyspace.shard_of(key.as_str())?.into_owned(), key })
    }

    pub(super) async fn get(&self, key: Key) -> Result<Option<Row>, ApiError> {
        self.guest.get(Get { at: self.at(key)?, consistency: self.consistency, timeout: None }).await
    }

    async fn write_to(&self, key: Key, update: Update) -> Result<Outcome, ApiError> {
        self.guest.write(Write { at: self.at(key)?, update, consistency: self.writes, timeout: None }).await
    }

    /// `GET` and the like, of one key.
    pub(super) async fn read(self, at: Address, read_as: ReadAs) -> Answered {
        let get = Get { at, consistency: self.consistency, timeout: None };
        if matches!(read_as, ReadAs::Value) {
            let (row, share) = match self.guest.get_to_send(get).await {
                Ok(got) => got,
                Err(why) => return failed(self.version, &why),
            };
            let answered = self.reply(Ok(row), |reply, row| write_value(reply, value_of(row.as_ref()), read_as));
            return Answered { share: Some(share), ..answered };
        }
        match self.guest.get(get).await {
            Ok(Some(row)) if read_as.steps(row.value.as_bytes().len()) > SMALL_STEPS_MAX => {
                Box::pin(self.read_large(row.value, read_as)).await
            }
            ended => self.reply(ended, |reply, row| write_value(reply, value_of(row.as_ref()), read_as)),
        }
    }

    /// `BITCOUNT` and the like, of a large value that has been read.
    pub(super) async fn read_large(self, value: Value, read_as: ReadAs) -> Answered {
        let ended = self.work_out(read_as.steps(value.as_bytes().len()), move |_, reply| {
            write_value(reply, Some(&value), read_as);
            Ok(())
        });
        self.written(ended.await)
    }

    /// Every write of one key.
    pub(super) async fn write(self, at: Address, update: Update, answer: Answer) -> Answered {
        let ended = match (self.writes, answer) {
            // What was there before is for a quorum to say.
            (Consistency::Local, Answer::Before) => Err(not_blind()),
            (consistency, _) => self.guest.write(Write { at, update, consistency, timeout: None }).await,
        };
        if let Ok(Outcome { verdict: Verdict::Invalid(why), .. }) = &ended {
            let mut out = BytesMut::new();
            Reply::new(&mut out, self.version).error(&format!("ERR {why}"));
            return Answered { out, error: Some("invalid-request"), share: None };
        }
        self.reply(ended, |reply, outcome| write_outcome(reply, &outcome, answer))
    }

    /// `SETRANGE` and the like.
    pub(super) async fn edit(self, at: Address, edit: Edit) -> Answered {
        let max = self.guest.config().value_bytes_max;
        let edit = Arc::new(edit);
        let apply = |value: Option<Value>, deadline| {
            let (steps, edit) = (edit.steps(value.as_ref().map_or(&[], Value::as_bytes)), Arc::clone(&edit));
            self.work(steps, deadline, move |_| Ok(edit.apply(value.as_ref(), max)?))
        };
        let ended = match self.writes {
            Consistency::Local => Err(not_blind()),
            Consistency::Quorum => self.guest.edit(at, edit.growth(), apply).await,
        };
        self.reply(ended, |reply, answer| answer.write(reply))
    }

    pub(super) async fn lcs(self, one: Key, other: Key, form: Form) -> Answered {
        let ended = async {
            let (one, other) = tokio::try_join!(self.get(one), self.get(other))?;
            let value = |row: Option<Row>| row.map(|row| row.value).unwrap_or_default();
            let (one, other) = (value(one), value(other));
            lcs::check(one.as_bytes(), other.as_bytes())?;
            let steps = lcs::steps(one.as_bytes(), other.as_bytes());
            let compare = move |budget: &Budget, reply: &mut Reply<'_>| {
                Common::of(one.as_bytes(), other.as_bytes(), form, budget).map(|common| common.answer(form, reply))
            };
            self.work_out(steps, compare).await
        };
        self.written(ended.await)
    }

    /// `BITFIELD` that only reads.
    pub(super) async fn get_fields(self, key: Key, fields: Vec<Field>) -> Answered {
        let ended = async {
            let row = self.get(key).await?;
            let written = self.work_out(fields.len() * ITEM_STEPS, move |_, reply| {
                write_fields(&fields, value_of(row.as_ref()).map(Value::as_bytes), reply);
                Ok(())
            });
            written.await
        };
        self.written(ended.await)
    }

    pub(super) async fn faulty(self, key: Key, faulty: Faulty) -> Answered {
        // Where the key cannot be read, the fault is the more useful answer.
        let has_value = self.get(key).await.map_or(faulty.unless != Unless::Present, |row| row.is_some());
        let mut out = BytesMut::new();
        let error = faulty.answer(has_value, &mut Reply::new(&mut out, self.version));
        Answered { error, ..self.written(Ok(out)) }
    }

    pub(super) async fn random_key(self) -> Answered {
        let ended = self.guest.any_key(&self.keyspace.shard).await;
        self.reply(ended, |reply, key| reply.bulk_or_nil(key.as_ref().map(|key| key.as_str().as_bytes())))
    }

    /// Reads keys. Each row goes to `keep` as soon as it is read, and what that makes of it to `each` in the order of the keys.
    async fn read_all<T>(
        &self,
        keys: Vec<Key>,
        keep: impl Fn(Option<Row>) -> Result<T, ApiError>,
        mut each: impl FnMut(T),
    ) -> Result<(), ApiError> {
        let keep = &keep;
        let read = |key| async move {
            let row = self.get(key).await?;
            Ok::<_, ApiError>((length_of(row.as_ref()), keep(row)?))
        };
        let mut reads = stream::iter(keys).map(read).buffered(FAN_OUT_MAX);
        let mut slice = Slice::default();
        while let Some((bytes, kept)) = reads.try_next().await? {
            each(kept);
            slice.pause(KEY_STEPS + bytes).await;
        }
        Ok(())
    }

    pub(super) async fn mget(self, keys: Vec<Key>) -> Answered {
        let mut out = BytesMut::new();
        let mut reply = Reply::new(&mut out, self.version);
        reply.array(keys.len());
        // A row that waits for an earlier one counts too.
        let held = parking_lot::Mutex::new((0, self.guest.answer_share(&self.keyspace.shard.org)));
        let keep = |row: Option<Row>| {
            let (bytes, share) = &mut *held.lock();
            *bytes += length_of(row.as_ref());
            check_reply_bytes(*bytes)?;
            share.resize(*bytes).map(|()| row)
        };
        let ended =
            self.read_all(keys, keep, |row| reply.bulk_or_nil(value_of(row.as_ref()).map(Value::as_bytes))).await;
        self.written_within(ended.map(|()| (out, held.into_inner().1)))
    }

    pub(super) async fn exists(self, keys: Vec<Key>) -> Answered {
        let mut count = 0;
        let ended = self.read_all(keys, |row| Ok(usize::from(row.is_some())), |found| count += found).await;
        self.reply(ended, |reply, ()| reply.count(count))
    }

    /// Each key is an update of its own; where some fail, the first failure is the answer and the others stand.
    pub(super) async fn mset_each(self, pairs: Vec<(Key, Value)>) -> Answered {
        // Of a key given twice the last value stays, as if they were set one after the other.
        let (mut last, mut slice) = (BTreeMap::new(), Slice::default());
        for (key, value) in pairs {
            last.insert(key, value);
            slice.pause(ITEM_STEPS).await;
        }
        let writes = last.into_iter().map(|(key, value)| (key, Change::Put(value)));
        let ended = self.change_all(writes).await;
        self.reply(ended, |reply, _| reply.ok())
    }

    pub(super) async fn del(self, keys: Vec<Key>) -> Answered {
        let ended = self.change_all(keys.into_iter().map(|key| (key, Change::Del))).await;
        self.reply(ended, |reply, written| reply.count(written))
    }

    /// How many of the keys had a value before. Once one has failed and a request's time is over, no more are begun: without a
    /// quorum each would wait for its own time.
    async fn change_all(&self, changes: impl Iterator<Item = (Key, Change)>) -> Result<usize, ApiError> {
        let write = |(key, change)| self.write_to(key, Update::always(change));
        let mut waiting = changes.map(write);
        let mut writes: FuturesUnordered<_> = waiting.by_ref().take(FAN_OUT_MAX).collect();
        let deadline = self.guest.deadline(self.guest.timeout(None));
        let (mut had, mut first_error, mut slice) = (0, None, Slice::default());
        while let Some(ended) = writes.next().await {
            match ended {
                Ok(outcome) => had += usize::from(outcome.before.is_some()),
                Err(error) => first_error = first_error.or(Some(error)),
            }
            if first_error.is_none() || !deadline.left().is_zero() {
                writes.extend(waiting.next());
            }
            slice.pause(KEY_STEPS).await;
        }
        first_error.map_or(Ok(had), Err)
    }

    pub(super) async fn flush(self) -> Answered {
        let ended = self.guest.clear(&self.keyspace.shard, self.writes).await;
        self.reply(ended, |reply, _| reply.ok())
    }

    pub(super) async fn dbsize(self) -> Answered {
        let ended = self.guest.count(&self.keyspace.shard).await;
        self.reply(ended, |reply, count| reply.count(usize::try_from(count).unwrap_or(usize::MAX)))
    }

    /// `INFO` with the keyspace behind what else was asked for.
    pub(super) async fn info(self, others: String) -> Answered {
        let ended = self.guest.count(&self.keyspace.shard).await;
        self.reply(ended, |reply, count| {
            let gap = if others.is_empty() { "" } else { "\r\n" };
            reply.verbatim(&format!("{others}{gap}{}", server::keyspace(count)));
        })
    }

    pub(super) async fn keys(self, pattern: bytes::Bytes) -> Answered {
        let ended = async {
            let ((shard, prefix), glob) = (self.place_of(&pattern)?, Glob::new(&pattern));
            let is_wanted = move |key: &Key, budget: &Budget| glob.matches(key.as_str().as_bytes(), budget);
            let keys = self.guest.keys_where(&shard, prefix, REPLY_BYTES_MAX, is_wanted).await?;
            self.write_keys(BytesMut::new(), keys).await
        };
        self.written_within(ended.await)
    }

    pub(super) async fn scan(self, scan: Scan) -> Answered {
        let ended = async {
            let pattern = scan.pattern.as_deref().unwrap_or(b"*");
            let (shard, _) = self.place_of(pattern)?;
            let walked = self.guest.walk_keys(&shard, scan.cursor, scan.count.min(PAGE_KEYS_MAX)).await?;
            let keys = if scan.strings { self.matching(Glob::new(pattern), walked.keys).await? } else { Vec::new() };
            let mut out = BytesMut::new();
            let mut reply = Reply::new(&mut out, self.version);
            reply.array(2);
            reply.bulk(walked.cursor.to_string().as_bytes());
            self.write_keys(out, keys).await
        };
        self.written_within(ended.await)
    }

    /// What a pattern costs shows only as it is matched: that is tried here, and begun anew elsewhere where it is much.
    async fn matching(&self, glob: Glob, keys: Vec<Key>) -> Result<Vec<Key>, ApiError> {
        let filter = move |budget: &Budget| {
            let kept = |key: &Key| glob.matches(key.as_str().as_bytes(), budget).map(|is| is.then(|| key.clone()));
            keys.iter().filter_map(|key| kept(key).transpose()).collect::<Result<Vec<_>, _>>()
        };
        if let Ok(keys) = filter(&Budget::of_steps(SLICE_STEPS)) {
            return Ok(keys);
        }
        self.work(SLICE_STEPS, self.guest.deadline(self.guest.config().timeout_max), filter).await
    }

    async fn write_keys(&self, mut out: BytesMut, keys: Vec<Key>) -> Result<(BytesMut, Share), ApiError> {
        let mut share = self.guest.answer_share(&self.keyspace.shard.org);
        share.resize(keys.iter().map(|key| key.as_str().len()).sum())?;
        let (mut reply, mut slice) = (Reply::new(&mut out, self.version), Slice::default());
        reply.array(keys.len());
        for key in keys {
            reply.bulk(key.as_str().as_bytes());
            slice.pause(ITEM_STEPS).await;
        }
        Ok((out, share))
    }

    fn place_of(&self, pattern: &[u8]) -> Result<(ShardId, String), ApiError> {
        self.keyspace.of_pattern(&glob::literal_prefix(pattern))
    }
}

fn value_of(row: Option<&Row>) -> Option<&Value> {
    row.map(|row| &row.value)
}

/// Answers a value that was read.
pub(super) fn write_value(reply: &mut Reply<'_>, value: Option<&Value>, read_as: ReadAs) {
    match read_as {
        ReadAs::Value => reply.bulk_or_nil(value.map(Value::as_bytes)),
        ReadAs::Length => reply.count(value.map_or(0, |value| value.as_bytes().len())),
        ReadAs::Type => reply.simple(if value.is_some() { "string" } else { "none" }),
        ReadAs::Expiry(asked) => reply.integer(asked.answer(value)),
        ReadAs::Range(span) => {
            let bytes = value.map(Value::as_bytes).unwrap_or_default();
            reply.bulk(span.of(bytes.len()).and_then(|span| bytes.get(span)).unwrap_or_default());
        }
        ReadAs::Bits(asked) => reply.integer(asked.answer(value.map(Value::as_bytes))),
        ReadAs::Object(asked) => asked.answer(value.map(Value::as_bytes), reply),
        ReadAs::Dump => reply.bulk_or_nil(value.map(|value| dump::dump(value.as_bytes())).as_deref()),
        ReadAs::Existence => reply.count(usize::from(value.is_some())),
    }
}

/// Answers a write that was carried out.
pub(super) fn write_outcome(reply: &mut Reply<'_>, outcome: &Outcome, answer: Answer) {
    let before = outcome.before.as_ref().map(|row| row.value.as_bytes());
    let after = outcome.after.as_ref().map(|row| row.value.as_bytes()).unwrap_or_default();
    match answer {
        Answer::OkOrNil if outcome.verdict == Verdict::ConditionFailed => reply.nil(),
        Answer::OkOrBusyKey if outcome.verdict == Verdict::ConditionFailed => {
            reply.error(BUSY_KEY);
        }
        Answer::OkOrNil | Answer::OkOrBusyKey => reply.ok(),
        Answer::Before => reply.bulk_or_nil(before),
        Answer::OneIfMet => {
            reply.count(usize::from(outcome.verdict != Verdict::ConditionFailed && outcome.before.is_some()));
        }
        Answer::OneIfWritten => reply.count(usize::from(outcome.verdict == Verdict::Written)),
        Answer::IntegerAfter => match super::parse::parse_i64(after) {
            Some(number) => reply.integer(number),
            None => reply.error("ERR the replicas answered with something that is not an integer"),
        },
        Answer::LengthAfter => reply.count(after.len()),
    }
}

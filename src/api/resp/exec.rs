//! Commands that wait for something: each runs as a job of its own and hands back its whole reply.

use std::sync::Arc;

use bytes::BytesMut;
use futures_util::stream::{self, StreamExt, TryStreamExt};

use super::bitfield::{Field, write_fields};
use super::edit::Edit;
use super::keyspace::Keyspace;
use super::lcs::{self, Common};
use super::reply::{Reply, Version};
use super::request::{Answer, Form, ReadAs, Scan};
use super::script::Scripts;
use super::{dump, glob, server};
use crate::api::command::{Address, Consistency, Get, Write};
use crate::api::error::ApiError;
use crate::api::guest::Guest;
use crate::api::list::PAGE_KEYS_MAX;
use crate::api::service::not_blind;
use crate::store::update::{Change, Outcome, Row, Update, Verdict};
use crate::types::{Key, ShardId, Value};

/// The most keys of one command under way at once.
const FAN_OUT_MAX: usize = 64;
/// The largest reply of a command of many keys, in bytes.
pub(super) const REPLY_BYTES_MAX: usize = 64 * 1024 * 1024;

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
}

/// A reply that is `failure`.
fn failed(version: Version, failure: &ApiError) -> Answered {
    let mut out = BytesMut::new();
    Reply::new(&mut out, version).failure(failure);
    Answered { out, error: Some(failure.row().label) }
}

impl Context {
    /// Turns a job's end into a reply.
    pub(super) fn reply<T>(&self, ended: Result<T, ApiError>, write: impl FnOnce(&mut Reply<'_>, T)) -> Answered {
        match ended {
            Ok(value) => {
                let mut out = BytesMut::new();
                write(&mut Reply::new(&mut out, self.version), value);
                Answered { out, error: None }
            }
            Err(error) => failed(self.version, &error),
        }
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
        let ended = self.guest.get(get).await;
        self.reply(ended, |reply, row| write_value(reply, value_of(row.as_ref()), read_as))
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
            return Answered { out, error: Some("invalid-request") };
        }
        self.reply(ended, |reply, outcome| write_outcome(reply, &outcome, answer))
    }

    /// `SETRANGE` and the like.
    pub(super) async fn edit(self, at: Address, edit: Edit) -> Answered {
        let max = self.guest.config().value_bytes_max;
        let ended = match self.writes {
            Consistency::Local => Err(not_blind()),
            Consistency::Quorum => self.guest.edit(at, edit.growth(), |value| edit.apply(value, max)).await,
        };
        self.reply(ended, |reply, answer| answer.write(reply))
    }

    pub(super) async fn lcs(self, one: Key, other: Key, form: Form) -> Answered {
        let ended = async {
            let (one, other) = tokio::try_join!(self.get(one), self.get(other))?;
            let value = |row: Option<Row>| row.map(|row| row.value).unwrap_or_default();
            let (one, other) = (value(one), value(other));
            lcs::check(one.as_bytes(), other.as_bytes())?;
            self.guest.work(&self.keyspace.shard.org, move || Common::of(one.as_bytes(), other.as_bytes(), form)).await
        };
        let ended = ended.await;
        self.reply(ended, |reply, common| common.answer(form, reply))
    }

    /// `BITFIELD` that only reads.
    pub(super) async fn get_fields(self, key: Key, fields: Vec<Field>) -> Answered {
        let ended = self.get(key).await;
        self.reply(ended, |reply, row| write_fields(&fields, value_of(row.as_ref()).map(Value::as_bytes), reply))
    }

    pub(super) async fn random_key(self) -> Answered {
        let ended = self.guest.any_key(&self.keyspace.shard).await;
        self.reply(ended, |reply, key| reply.bulk_or_nil(key.as_ref().map(|key| key.as_str().as_bytes())))
    }

    pub(super) async fn mget(self, keys: Vec<Key>) -> Answered {
        let ended = async {
            let mut rows = Vec::with_capacity(keys.len());
            let mut bytes = 0;
            let mut reads = stream::iter(keys).map(|key| self.get(key)).buffered(FAN_OUT_MAX);
            while let Some(row) = reads.try_next().await? {
                bytes += row.as_ref().map_or(0, |row| row.value.as_bytes().len());
                check_reply_bytes(bytes)?;
                rows.push(row);
            }
            Ok(rows)
        };
        let ended = ended.await;
        self.reply(ended, |reply, rows| {
            reply.array(rows.len());
            for row in rows {
                write_value(reply, value_of(row.as_ref()), ReadAs::Value);
            }
        })
    }

    pub(super) async fn exists(self, keys: Vec<Key>) -> Answered {
        let mut reads = stream::iter(keys).map(|key| self.get(key)).buffered(FAN_OUT_MAX);
        let mut count = 0;
        let ended = loop {
            match reads.try_next().await {
                Ok(Some(row)) => count += usize::from(row.is_some()),
                Ok(None) => break Ok(count),
                Err(error) => break Err(error),
            }
        };
        drop(reads);
        self.reply(ended, |reply, count| reply.count(count))
    }

    /// Each key is an update of its own; where some fail, the first failure is the answer and the others stand.
    pub(super) async fn mset_each(self, pairs: Vec<(Key, Value)>) -> Answered {
        // Of a key given twice the last value stays, as if they were set one after the other.
        let pairs: std::collections::HashMap<_, _> = pairs.into_iter().collect();
        let writes = pairs.into_iter().map(|(key, value)| (key, Change::Put(value)));
        let ended = self.change_all(writes).await;
        self.reply(ended, |reply, _| reply.ok())
    }

    pub(super) async fn del(self, keys: Vec<Key>) -> Answered {
        let ended = self.change_all(keys.into_iter().map(|key| (key, Change::Del))).await;
        self.reply(ended, |reply, written| reply.count(written))
    }

    /// How many of the keys had a value before.
    async fn change_all(&self, changes: impl Iterator<Item = (Key, Change)>) -> Result<usize, ApiError> {
        let write = |(key, change)| self.write_to(key, Update::always(change));
        let mut writes = stream::iter(changes).map(write).buffer_unordered(FAN_OUT_MAX);
        let (mut had, mut first_error) = (0, None);
        while let Some(ended) = writes.next().await {
            match ended {
                Ok(outcome) => had += usize::from(outcome.before.is_some()),
                Err(error) => first_error = first_error.or(Some(error)),
            }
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
        let ended = self.matching(pattern).await;
        self.reply(ended, |reply, keys| write_keys(reply, &keys))
    }

    async fn matching(&self, pattern: bytes::Bytes) -> Result<Vec<Key>, ApiError> {
        let (shard, prefix) = self.place_of(&pattern)?;
        let is_wanted = move |key: &Key| glob::matches(&pattern, key.as_str().as_bytes());
        self.guest.keys_where(&shard, prefix, REPLY_BYTES_MAX, is_wanted).await
    }

    pub(super) async fn scan(self, scan: Scan) -> Answered {
        let ended = self.scan_page(scan).await;
        self.reply(ended, |reply, (cursor, keys)| {
            reply.array(2);
            reply.bulk(cursor.to_string().as_bytes());
            write_keys(reply, &keys);
        })
    }

    async fn scan_page(&self, scan: Scan) -> Result<(u64, Vec<Key>), ApiError> {
        let pattern = scan.pattern.as_deref().unwrap_or(b"*");
        let (shard, _) = self.place_of(pattern)?;
        let walked = self.guest.walk_keys(&shard, scan.cursor, scan.count.min(PAGE_KEYS_MAX)).await?;
        let wanted = |key: &Key| scan.strings && glob::matches(pattern, key.as_str().as_bytes());
        Ok((walked.cursor, walked.keys.into_iter().filter(wanted).collect()))
    }

    fn place_of(&self, pattern: &[u8]) -> Result<(ShardId, String), ApiError> {
        self.keyspace.of_pattern(&glob::literal_prefix(pattern))
    }
}

fn check_reply_bytes(bytes: usize) -> Result<(), ApiError> {
    if bytes > REPLY_BYTES_MAX {
        return Err(ApiError::TooLarge(format!("the reply would exceed {REPLY_BYTES_MAX} bytes: ask for fewer keys")));
    }
    Ok(())
}

fn write_keys(reply: &mut Reply<'_>, keys: &[Key]) {
    reply.array(keys.len());
    for key in keys {
        reply.bulk(key.as_str().as_bytes());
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
            reply.error("BUSYKEY Target key name already exists.");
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

//! The shapes of commands on keys, and the one machine that carries them out: on a [`Scratch`]. Pure.
//!
//! [`Operation::apply`] says what each shape means, in a transaction, in a script and alone. `shortcuts.rs` has faster ways to the
//! same result for shapes that need no copy of the rows.

use std::cell::OnceCell;
use std::rc::Rc;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::BytesMut;

use super::args::Refusal;
use super::faulty::Faulty;
use super::keyspace::{Keyspace, several_shards};
use super::reply::{Reply, check_reply_bytes};
use super::spelling::key_of;
use crate::api::access::limits::INTEGER_BYTES_MAX;
use crate::api::admission::budget::{Budget, ITEM_STEPS, Stop, copy_steps};
use crate::api::admission::work_memory::MemoryUse;
use crate::api::error::ApiError;
use crate::api::execution::pages::{PageReader, PageSupply};
use crate::api::execution::transaction_buffer::Scratch;
use crate::collections::stream::StreamId;
use crate::store::update::{Change, InvalidChange, Outcome, Update, Verdict};
use crate::types::{KEY_BYTES_LIMIT, Key, ShardId, Value, ValueType};

pub(super) enum Operation {
    Single(Key, Single),
    Several(Several),
}

/// A command on one key. It runs beside those on other keys.
pub(super) enum Single {
    Read(Box<dyn View>),
    /// What the replicas work out themselves, in one round.
    Write(Update, &'static Answer),
    /// Any other change. It makes the value longer by `growth` bytes at most. Without any, an org that is at its quota may make it.
    Edit {
        growth: usize,
        program: Program,
    },
}

/// A command on several keys, or one that may wait.
pub(super) enum Several {
    /// Reads and writes its keys at one moment.
    Atomic(Vec<Key>, Program),
    /// Only reads: outside a transaction, as fresh as the connection's other reads.
    Query(Vec<Key>, Program),
    ReadEach(Vec<Key>, Tally),
    /// Answers how many of the keys had a value.
    DeleteEach(Vec<Key>),
    PutEach(Vec<(Key, Value)>),
    Faulty(Key, Faulty),
    /// Waits until there is an element to take, unless it is part of a transaction or a script.
    Blocking(Arc<BlockingPop>),
}

/// The most keys that one command waits for. Each takes an alarm of the feed. Celery names four for each queue.
pub(super) const WAITED_KEYS_MAX: usize = 1_024;

/// What a blocking command waits for.
pub(super) struct Wait {
    /// One of these has to have what is `awaited`.
    pub(super) keys: Vec<Key>,
    pub(super) awaited: Awaited,
    /// Where it puts what it takes.
    pub(super) target: Option<Key>,
    /// The command that puts back what it takes. None with a `target`.
    pub(super) put_back: Option<&'static str>,
    /// None waits for ever.
    pub(super) timeout: Option<Duration>,
}

pub(super) enum Awaited {
    /// A list or a sorted set. A try takes from one key.
    Element(ValueType),
    /// An entry of a stream behind the id for its key. That of `$` is set when the wait begins. A try only reads.
    EntryAfter(Arc<[OnceLock<StreamId>]>),
    /// An entry that the group has not been given, or the end of the group. A try takes up to `count` from each key.
    Undelivered { group: Vec<u8>, count: usize },
}

impl Awaited {
    pub(super) fn is_element_of(&self, kind: ValueType) -> bool {
        matches!(self, Self::Element(wanted) if *wanted == kind)
    }

    pub(super) fn is_of_streams(&self) -> bool {
        !matches!(self, Self::Element(_))
    }

    pub(super) fn is_read(&self) -> bool {
        matches!(self, Self::EntryAfter(_))
    }
}

pub(super) struct BlockingPop {
    pub(super) wait: Wait,
    /// The command as it is where it may not wait. False where it has found nothing.
    pub(super) program: Program<bool>,
}

/// What to answer of many keys.
#[derive(Clone, Copy)]
pub(super) enum Tally {
    Values,
    /// How many have a value.
    Count,
}

/// What a command does. It may run many times, and pays for long work before it does it. An error of the command goes into the
/// reply; a [`Stop`] ends the whole transaction.
pub(super) type Program<T = ()> = Box<dyn Fn(&mut Workspace<'_>, &mut Reply<'_>) -> Result<T, Stop> + Send + Sync>;

/// What to answer of one value. A view without fields takes no allocation.
pub(super) trait View: Send + Sync {
    fn answer(&self, value: Option<&Value>, reply: &mut Reply<'_>);

    /// What the answer takes for a value of this length, beside copying it.
    fn steps(&self, _length: usize) -> usize {
        0
    }

    /// What to answer of a collection that has pages, where its head does not tell.
    fn of_pages(&self) -> Option<&dyn PagedView> {
        None
    }

    /// Whether the reply has to find room for all of the value.
    fn sends_value(&self) -> bool {
        false
    }
}

pub(super) trait PagedView {
    /// About how long the reply gets at most.
    fn reply_bytes(&self, head: &Value) -> usize;

    fn answer_paged(&self, head: &Value, work: &Workspace<'_>, reply: &mut Reply<'_>) -> Result<(), Stop>;
}

/// Whether the answer takes more than the value.
pub(super) fn needs_pages(view: &dyn View, value: Option<&Value>) -> bool {
    value.is_some_and(Value::is_paged) && view.of_pages().is_some()
}

impl<F: Fn(Option<&Value>, &mut Reply<'_>) + Send + Sync> View for F {
    fn answer(&self, value: Option<&Value>, reply: &mut Reply<'_>) {
        self(value, reply);
    }
}

/// The string, or nil.
pub(super) struct WholeValue;

impl View for WholeValue {
    fn answer(&self, value: Option<&Value>, reply: &mut Reply<'_>) {
        if !reply.refuses_collection(value) {
            reply.bulk_or_nil(value.map(Value::as_bytes));
        }
    }

    fn sends_value(&self) -> bool {
        true
    }
}

/// One of the values of `MGET`, to which a collection is none.
pub(super) fn string_or_nil(value: Option<&Value>, reply: &mut Reply<'_>) {
    reply.bulk_or_nil(value.filter(|value| !value.is_collection()).map(Value::as_bytes));
}

/// What to answer of an update's outcome.
pub(super) struct Answer {
    pub(super) needs: Needs,
    write: fn(&Outcome, &mut Reply<'_>),
}

/// How much an [`Answer`] tells of the row before.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Needs {
    /// Only whether the update's condition held.
    Condition,
    Outcome,
    /// The string that was there. The update must leave a collection alone.
    ValueBefore,
}

impl Answer {
    pub(super) const OK_OR_NIL: &Self = &Self {
        needs: Needs::Condition,
        write: |outcome, reply| if outcome.verdict == Verdict::ConditionFailed { reply.nil() } else { reply.ok() },
    };
    pub(super) const BEFORE: &Self =
        &Self { needs: Needs::ValueBefore, write: |outcome, reply| WholeValue.answer(value_before(outcome), reply) };
    /// Of an update whose condition compares strings.
    pub(super) const OK_IF_COMPARED: &Self = &Self::of(|outcome, reply| {
        if !reply.refuses_collection(value_before(outcome)) {
            Self::OK_OR_NIL.write(outcome, reply);
        }
    });
    pub(super) const ONE_IF_WRITTEN: &Self =
        &Self::of(|outcome, reply| reply.count(usize::from(outcome.verdict == Verdict::Written)));

    pub(super) const fn of(write: fn(&Outcome, &mut Reply<'_>)) -> Self {
        Self { needs: Needs::Outcome, write }
    }

    pub(super) fn write(&self, outcome: &Outcome, reply: &mut Reply<'_>) {
        match outcome.verdict {
            Verdict::Invalid(_) if value_before(outcome).is_some_and(Value::is_collection) => reply.wrong_type(),
            Verdict::Invalid(why) => reply.refusal(&Refusal::new(format!("ERR {why}"))),
            _ => (self.write)(outcome, reply),
        }
    }
}

pub(super) fn value_before(outcome: &Outcome) -> Option<&Value> {
    outcome.before.as_ref().map(|row| &row.value)
}

/// Brings the row of a key that no command has named into the scratch.
pub(super) type Fetch<'a> = &'a dyn Fn(&Key, &mut Scratch) -> Result<(), Stop>;

/// All that a [`Program`] may touch.
pub(super) struct Workspace<'a> {
    pub(super) scratch: &'a mut Scratch,
    pub(super) budget: &'a Budget,
    pub(super) keyspace: &'a Keyspace,
    /// The shard of the scratch, and the way to its other keys. Edits and queries have none.
    pub(super) unnamed: Option<(&'a ShardId, Fetch<'a>)>,
    pub(super) supply: &'a Arc<PageSupply>,
    /// The one of its keys that a blocking pop tries, outside a transaction.
    pub(super) source: Option<&'a Key>,
    /// Of the command under way, once that has met a collection with pages.
    pages: OnceCell<Rc<PageReader>>,
}

impl<'a> Workspace<'a> {
    pub(super) fn new(
        scratch: &'a mut Scratch,
        budget: &'a Budget,
        keyspace: &'a Keyspace,
        supply: &'a Arc<PageSupply>,
        unnamed: Option<(&'a ShardId, Fetch<'a>)>,
    ) -> Self {
        Self { scratch, budget, keyspace, supply, unnamed, source: None, pages: OnceCell::new() }
    }

    /// Runs one command. Whatever that has come to does not count where it has missed a page.
    pub(super) fn command<T>(&mut self, run: impl FnOnce(&mut Self) -> Result<T, Stop>) -> Result<T, Stop> {
        let ran = run(self);
        match self.pages.take().map(|reader| reader.finish(self.budget)) {
            None => ran,
            Some(Ok(written)) => ran.and_then(|ran| Ok(self.scratch.write_pages(written).map(|()| ran)?)),
            Some(Err(Stop::NeedsPages(mut missing))) => {
                missing.heads = self.scratch.heads(|life| missing.pages.iter().any(|page| page.life == life));
                Err(Stop::NeedsPages(missing))
            }
            Some(Err(stop)) => Err(stop),
        }
    }

    /// Counts memory that the command is about to take.
    pub(super) fn hold(&self, what: MemoryUse, bytes: usize) -> Result<(), Stop> {
        self.supply.memory.hold(what, bytes)
    }

    pub(super) fn page_reader(&self) -> Rc<PageReader> {
        Rc::clone(
            self.pages.get_or_init(|| PageReader::new(self.supply, self.scratch.written_pages().clone(), self.budget)),
        )
    }

    /// The value of a key that the command has not named. What cannot be a key has none.
    pub(super) fn load(&mut self, name: &[u8]) -> Result<Option<Value>, Stop> {
        let Ok(key) = key_of(name, KEY_BYTES_LIMIT) else { return Ok(None) };
        if !self.scratch.covers(&key) {
            let of_key = self.keyspace.shard_of(key.as_str())?;
            let (_, fetch) = self.unnamed.filter(|(shard, _)| **shard == *of_key).ok_or_else(several_shards)?;
            fetch(&key, self.scratch)?;
        }
        Ok(self.scratch.get(&key))
    }

    /// Changes the bytes of a value, which zeros first fill up to `length`. It expires when it would have.
    pub(super) fn patch(
        &mut self,
        key: &Key,
        length: usize,
        reply: &mut Reply<'_>,
        change: impl FnOnce(&mut BytesMut, &mut Reply<'_>),
    ) -> Result<(), Stop> {
        let before = self.scratch.get(key).unwrap_or_default();
        if reply.refuses_collection(Some(&before)) {
            return Ok(());
        }
        let length = length.max(before.as_bytes().len());
        if let Err(why) = self.check_length(length) {
            reply.failure(&why);
            return Ok(());
        }
        self.budget.pay(copy_steps(length))?;
        let mut bytes = BytesMut::with_capacity(length);
        bytes.extend_from_slice(before.as_bytes());
        bytes.resize(length, 0);
        change(&mut bytes, reply);
        self.scratch.replace(key, Value::from(bytes.freeze()));
        Ok(())
    }

    pub(super) fn check_length(&self, length: usize) -> Result<(), ApiError> {
        let max = self.scratch.value_bytes_max();
        if length > max { Err(ApiError::TooLarge(InvalidChange::TooLarge { max }.to_string())) } else { Ok(()) }
    }
}

impl Operation {
    /// The keys that it names.
    pub(super) fn keys(&self) -> Vec<&Key> {
        match self {
            Self::Single(key, _) | Self::Several(Several::Faulty(key, _)) => vec![key],
            Self::Several(Several::Blocking(pop)) => pop.wait.keys.iter().chain(&pop.wait.target).collect(),
            Self::Several(Several::PutEach(pairs)) => pairs.iter().map(|(key, _)| key).collect(),
            Self::Several(
                Several::Atomic(keys, _)
                | Several::Query(keys, _)
                | Several::ReadEach(keys, _)
                | Several::DeleteEach(keys),
            ) => keys.iter().collect(),
        }
    }

    /// Carries it out and answers it.
    pub(super) fn apply(&self, work: &mut Workspace<'_>, reply: &mut Reply<'_>) -> Result<(), Stop> {
        work.budget.pay(ITEM_STEPS)?;
        work.scratch.check_size()?;
        work.hold(MemoryUse::Rows, work.scratch.bytes())?;
        work.scratch.set_freeing(match self {
            Self::Single(_, Single::Write(update, _)) => matches!(update.change, Change::Del | Change::Expire(_)),
            Self::Single(_, single) => single.growth() == 0,
            Self::Several(several) => matches!(several, Several::Blocking(_)),
        });
        match self {
            Self::Single(key, single) => work.command(|work| single.apply(key, work, reply)),
            Self::Several(several) => {
                work.budget.pay(self.keys().len() * ITEM_STEPS)?;
                work.command(|work| several.apply(work, reply))
            }
        }
    }
}

impl Single {
    /// How many bytes longer it makes the value at most.
    pub(super) fn growth(&self) -> usize {
        match self {
            Self::Read(_) => 0,
            Self::Write(update, _) if matches!(update.change, Change::Add(_)) => INTEGER_BYTES_MAX,
            Self::Write(update, _) => update.change.weight(),
            Self::Edit { growth, .. } => *growth,
        }
    }

    pub(super) fn apply(&self, key: &Key, work: &mut Workspace<'_>, reply: &mut Reply<'_>) -> Result<(), Stop> {
        let length = work.scratch.peek(key).len();
        match self {
            Self::Read(view) => {
                work.budget.pay(copy_steps(length) + view.steps(length))?;
                match (work.scratch.get(key), view.of_pages()) {
                    (Some(head), Some(view)) if head.is_paged() => view.answer_paged(&head, work, reply)?,
                    (value, _) => view.answer(value.as_ref(), reply),
                }
            }
            Self::Write(update, answer) => {
                work.budget.pay(copy_steps(length + update.change.weight()))?;
                if answer.needs == Needs::ValueBefore && reply.refuses_collection(work.scratch.get(key).as_ref()) {
                    return Ok(());
                }
                answer.write(&work.scratch.update(key, update, answer.needs != Needs::Condition), reply);
            }
            Self::Edit { program, .. } => program(work, reply)?,
        }
        Ok(())
    }
}

impl Several {
    fn apply(&self, work: &mut Workspace<'_>, reply: &mut Reply<'_>) -> Result<(), Stop> {
        let scratch = &mut *work.scratch;
        match self {
            Self::Atomic(_, program) | Self::Query(_, program) => program(work, reply)?,
            Self::ReadEach(keys, Tally::Values) => {
                let bytes = keys.iter().map(|key| scratch.peek(key).len()).sum();
                check_reply_bytes(bytes)?;
                work.supply.memory.hold(MemoryUse::Reply, reply.bytes() + bytes)?;
                work.budget.pay(copy_steps(bytes))?;
                reply.array(keys.len());
                keys.iter().for_each(|key| string_or_nil(scratch.get(key).as_ref(), reply));
            }
            Self::ReadEach(keys, Tally::Count) => reply.count(keys.iter().filter_map(|key| scratch.get(key)).count()),
            Self::DeleteEach(keys) => {
                reply.count(keys.iter().filter_map(|key| scratch.get(key).map(|_| scratch.put(key, None))).count());
            }
            Self::PutEach(pairs) => {
                pairs.iter().for_each(|(key, value)| scratch.put(key, Some(value.clone())));
                reply.ok();
            }
            Self::Faulty(key, faulty) => faulty.answer(scratch.get(key).as_ref(), reply),
            Self::Blocking(pop) => (pop.program)(work, reply).map(drop)?,
        }
        Ok(())
    }
}

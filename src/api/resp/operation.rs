//! The kinds of operation that a command on keys is parsed into, and their one implementation. It runs on a [`TransactionBuffer`], a
//! private copy of the rows that records what is read and written. Pure.
//!
//! [`Operation::apply`] defines what each kind means, whether in a transaction, in a script or alone. `shortcuts.rs` has faster paths
//! to the same result for the kinds that need no copy of the rows.
//!
//! Work is paid for in *steps*, units of processor time, from a `Budget`. A large collection is *paged*: its key holds only a *head*, and
//! its elements are in further rows, the *pages*.

use std::cell::OnceCell;
use std::rc::Rc;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::BytesMut;

use super::args::Refusal;
use super::faulty::Faulty;
use super::key_encoding::key_of;
use super::keyspace::{Keyspace, several_shards};
use super::reply::{Reply, check_reply_bytes};
use crate::api::access::limits::INTEGER_BYTES_MAX;
use crate::api::admission::budget::{Budget, ITEM_STEPS, Stop, copy_steps};
use crate::api::admission::work_memory::MemoryUse;
use crate::api::error::ApiError;
use crate::api::execution::pages::{PageReader, PageSupply};
use crate::api::execution::transaction_buffer::TransactionBuffer;
use crate::collections::stream::StreamId;
use crate::store::update::{Change, InvalidChange, Outcome, Update, Verdict};
use crate::types::{KEY_BYTES_LIMIT, Key, ShardId, Value, ValueType};

pub(super) enum Operation {
    Single(Key, Single),
    Several(Several),
}

/// A command on one key. It runs concurrently with commands on other keys.
pub(super) enum Single {
    Read(Box<dyn View>),
    /// An update that is evaluated within a single Paxos round.
    Write(Update, &'static Answer),
    /// Any other change, done as a read-modify-write. It makes the value longer by at most `growth` bytes. If that is 0, it is allowed
    /// even for an org that is at its quota.
    Edit {
        growth: usize,
        program: Program,
    },
}

/// A command on several keys, or one that may wait.
pub(super) enum Several {
    /// Reads and writes its keys atomically.
    Atomic(Vec<Key>, Program),
    /// Only reads. Outside a transaction, it has the same consistency as the connection's other reads.
    Query(Vec<Key>, Program),
    /// Reads each key separately, as `MGET` and `EXISTS` do.
    ReadEach(Vec<Key>, Tally),
    /// Answers how many of the keys had a value.
    DeleteEach(Vec<Key>),
    /// `MSET`.
    PutEach(Vec<(Key, Value)>),
    /// A command with invalid arguments, whose reply still depends on what its key holds.
    Faulty(Key, Faulty),
    /// Waits until there is an element to take, unless it is part of a transaction or a script.
    Blocking(Arc<BlockingPop>),
}

/// The most keys that one command may wait for. Each takes a key watch on the change feed. Celery names four for each queue.
pub(super) const WAITED_KEYS_MAX: usize = 1_024;

/// What a blocking command waits for.
pub(super) struct Wait {
    /// One of these keys has to have what is `awaited`.
    pub(super) keys: Vec<Key>,
    pub(super) awaited: Awaited,
    /// The key to which the command moves the element.
    pub(super) target: Option<Key>,
    /// The command that puts a popped element back. `None` if there is a `target`.
    pub(super) put_back: Option<&'static str>,
    /// `None` means no timeout.
    pub(super) timeout: Option<Duration>,
}

/// What ends a blocking command's wait. A *try* is one run of the command's non-blocking form.
pub(super) enum Awaited {
    /// An element of a list or a sorted set. One try takes from one key.
    Element(ValueType),
    /// A stream entry after the id that is given for its key. The id for `$` is set when the wait begins. A try only reads.
    EntryAfter(Arc<[OnceLock<StreamId>]>),
    /// An entry not yet delivered to the group, or the deletion of the group. A try takes up to `count` entries from each key.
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
    /// The non-blocking form of the command. Returns false if it has found nothing.
    pub(super) program: Program<bool>,
}

/// What the reply to a read of many keys contains.
#[derive(Clone, Copy)]
pub(super) enum Tally {
    Values,
    /// How many have a value.
    Count,
}

/// The implementation of a command. It may run many times, and charges long work to its budget before doing it. A command's own error
/// goes into the reply, whereas a [`Stop`] ends the whole transaction.
pub(super) type Program<T = ()> = Box<dyn Fn(&mut Workspace<'_>, &mut Reply<'_>) -> Result<T, Stop> + Send + Sync>;

/// Computes a reply from one value. A view without fields needs no allocation.
pub(super) trait View: Send + Sync {
    fn answer(&self, value: Option<&Value>, reply: &mut Reply<'_>);

    /// The steps that the reply costs for a value of this length, apart from copying the value.
    fn steps(&self, _length: usize) -> usize {
        0
    }

    /// The view to use for a paged collection, if its head alone is not enough for the reply.
    fn of_pages(&self) -> Option<&dyn PagedView> {
        None
    }

    /// Whether the reply has to reserve memory for the whole value.
    fn sends_value(&self) -> bool {
        false
    }
}

pub(super) trait PagedView {
    /// An estimate of the reply's maximum length.
    fn reply_bytes(&self, head: &Value) -> usize;

    fn answer_paged(&self, head: &Value, work: &Workspace<'_>, reply: &mut Reply<'_>) -> Result<(), Stop>;
}

/// Whether the reply needs the collection's pages, and not only its head.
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

/// Writes one value of an `MGET` reply. A collection counts as nil there.
pub(super) fn string_or_nil(value: Option<&Value>, reply: &mut Reply<'_>) {
    reply.bulk_or_nil(value.filter(|value| !value.is_collection()).map(Value::as_bytes));
}

/// Computes the reply from the outcome of an update.
pub(super) struct Answer {
    pub(super) needs: Needs,
    write: fn(&Outcome, &mut Reply<'_>),
}

/// How much an [`Answer`] needs to know about the row before the update.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Needs {
    /// Only whether the update's condition held.
    Condition,
    /// The whole outcome, with the rows before and after.
    Outcome,
    /// The previous string. The update must not change a collection.
    ValueBefore,
}

impl Answer {
    pub(super) const OK_OR_NIL: &Self = &Self {
        needs: Needs::Condition,
        write: |outcome, reply| if outcome.verdict == Verdict::ConditionFailed { reply.nil() } else { reply.ok() },
    };
    pub(super) const BEFORE: &Self =
        &Self { needs: Needs::ValueBefore, write: |outcome, reply| WholeValue.answer(value_before(outcome), reply) };
    /// For an update whose condition compares strings.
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

/// Loads the row of a key that no command has named into the transaction buffer.
pub(super) type Fetch<'a> = &'a dyn Fn(&Key, &mut TransactionBuffer) -> Result<(), Stop>;

/// Everything that a [`Program`] may access.
pub(super) struct Workspace<'a> {
    pub(super) buffer: &'a mut TransactionBuffer,
    pub(super) budget: &'a Budget,
    pub(super) keyspace: &'a Keyspace,
    /// The shard of the transaction buffer, and the function that loads keys which the command has not named. If it is `None`, as for
    /// `Single::Edit` and `Several::Query`, no such key can be loaded.
    pub(super) unnamed: Option<(&'a ShardId, Fetch<'a>)>,
    /// Provides the pages of large collections, and accounts for the command's memory.
    pub(super) supply: &'a Arc<PageSupply>,
    /// The key that a blocking pop is trying, outside a transaction.
    pub(super) source: Option<&'a Key>,
    /// The page reader of the current command, created when the command first opens a paged collection.
    pages: OnceCell<Rc<PageReader>>,
}

impl<'a> Workspace<'a> {
    pub(super) fn new(
        buffer: &'a mut TransactionBuffer,
        budget: &'a Budget,
        keyspace: &'a Keyspace,
        supply: &'a Arc<PageSupply>,
        unnamed: Option<(&'a ShardId, Fetch<'a>)>,
    ) -> Self {
        Self { buffer, budget, keyspace, supply, unnamed, source: None, pages: OnceCell::new() }
    }

    /// Runs one command, and adds the pages that it wrote to the buffer. If a page that it needed was missing, its result is discarded.
    pub(super) fn command<T>(&mut self, run: impl FnOnce(&mut Self) -> Result<T, Stop>) -> Result<T, Stop> {
        let ran = run(self);
        match self.pages.take().map(|reader| reader.finish(self.budget)) {
            // The command has opened no paged collection.
            None => ran,
            Some(Ok(written)) => ran.and_then(|ran| Ok(self.buffer.write_pages(written).map(|()| ran)?)),
            // Report the missing pages together with the heads of their collections. A page's `life` is its generation: the id that
            // it shares with its head.
            Some(Err(Stop::NeedsPages(mut missing))) => {
                missing.heads = self.buffer.heads(|life| missing.pages.iter().any(|page| page.life == life));
                Err(Stop::NeedsPages(missing))
            }
            Some(Err(stop)) => Err(stop),
        }
    }

    /// Accounts for memory that the command is about to allocate.
    pub(super) fn hold(&self, what: MemoryUse, bytes: usize) -> Result<(), Stop> {
        self.supply.memory.hold(what, bytes)
    }

    pub(super) fn page_reader(&self) -> Rc<PageReader> {
        Rc::clone(
            self.pages.get_or_init(|| PageReader::new(self.supply, self.buffer.written_pages().clone(), self.budget)),
        )
    }

    /// The value of a key that the command has not named. A name that is not a valid key has no value.
    pub(super) fn load(&mut self, name: &[u8]) -> Result<Option<Value>, Stop> {
        let Ok(key) = key_of(name, KEY_BYTES_LIMIT) else { return Ok(None) };
        if !self.buffer.covers(&key) {
            let of_key = self.keyspace.shard_of(key.as_str())?;
            let (_, fetch) = self.unnamed.filter(|(shard, _)| **shard == *of_key).ok_or_else(several_shards)?;
            fetch(&key, self.buffer)?;
        }
        Ok(self.buffer.get(&key))
    }

    /// Changes the bytes of a value, after padding it with zeros to `length`. The value keeps its expiry.
    pub(super) fn patch(
        &mut self,
        key: &Key,
        length: usize,
        reply: &mut Reply<'_>,
        change: impl FnOnce(&mut BytesMut, &mut Reply<'_>),
    ) -> Result<(), Stop> {
        let before = self.buffer.get(key).unwrap_or_default();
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
        self.buffer.replace(key, Value::from(bytes.freeze()));
        Ok(())
    }

    pub(super) fn check_length(&self, length: usize) -> Result<(), ApiError> {
        let max = self.buffer.value_bytes_max();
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

    /// Runs the operation and writes its reply.
    pub(super) fn apply(&self, work: &mut Workspace<'_>, reply: &mut Reply<'_>) -> Result<(), Stop> {
        work.budget.pay(ITEM_STEPS)?;
        work.buffer.check_size()?;
        work.hold(MemoryUse::Rows, work.buffer.bytes())?;
        // An operation that only removes or moves data is allowed even if the org is at its quota.
        work.buffer.set_freeing(match self {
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
    /// The most bytes that the command adds to the value.
    pub(super) fn growth(&self) -> usize {
        match self {
            Self::Read(_) => 0,
            Self::Write(update, _) if matches!(update.change, Change::Add(_)) => INTEGER_BYTES_MAX,
            Self::Write(update, _) => update.change.weight(),
            Self::Edit { growth, .. } => *growth,
        }
    }

    pub(super) fn apply(&self, key: &Key, work: &mut Workspace<'_>, reply: &mut Reply<'_>) -> Result<(), Stop> {
        let length = work.buffer.peek(key).len();
        match self {
            Self::Read(view) => {
                work.budget.pay(copy_steps(length) + view.steps(length))?;
                match (work.buffer.get(key), view.of_pages()) {
                    (Some(head), Some(view)) if head.is_paged() => view.answer_paged(&head, work, reply)?,
                    (value, _) => view.answer(value.as_ref(), reply),
                }
            }
            Self::Write(update, answer) => {
                work.budget.pay(copy_steps(length + update.change.weight()))?;
                if answer.needs == Needs::ValueBefore && reply.refuses_collection(work.buffer.get(key).as_ref()) {
                    return Ok(());
                }
                // The last argument of `update` says whether the outcome is needed. If not, an update that does not depend on the current
                // value does not count as a read of the key.
                answer.write(&work.buffer.update(key, update, answer.needs != Needs::Condition), reply);
            }
            Self::Edit { program, .. } => program(work, reply)?,
        }
        Ok(())
    }
}

impl Several {
    fn apply(&self, work: &mut Workspace<'_>, reply: &mut Reply<'_>) -> Result<(), Stop> {
        let buffer = &mut *work.buffer;
        match self {
            Self::Atomic(_, program) | Self::Query(_, program) => program(work, reply)?,
            Self::ReadEach(keys, Tally::Values) => {
                let bytes = keys.iter().map(|key| buffer.peek(key).len()).sum();
                check_reply_bytes(bytes)?;
                work.supply.memory.hold(MemoryUse::Reply, reply.bytes() + bytes)?;
                work.budget.pay(copy_steps(bytes))?;
                reply.array(keys.len());
                keys.iter().for_each(|key| string_or_nil(buffer.get(key).as_ref(), reply));
            }
            Self::ReadEach(keys, Tally::Count) => reply.count(keys.iter().filter_map(|key| buffer.get(key)).count()),
            Self::DeleteEach(keys) => {
                reply.count(keys.iter().filter_map(|key| buffer.get(key).map(|_| buffer.put(key, None))).count());
            }
            Self::PutEach(pairs) => {
                pairs.iter().for_each(|(key, value)| buffer.put(key, Some(value.clone())));
                reply.ok();
            }
            Self::Faulty(key, faulty) => faulty.answer(buffer.get(key).as_ref(), reply),
            Self::Blocking(pop) => (pop.program)(work, reply).map(drop)?,
        }
        Ok(())
    }
}

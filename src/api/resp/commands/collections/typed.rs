//! The helpers from which commands on collections are built: `read`, `query` and `edit` open a key as a collection of one type, and refuse
//! any other type. A key without a value counts as an empty collection.
//!
//! Work is *paid* for in *steps*, the unit of a command's budget, before it is done. A collection is *flat* (one value) or, if it is large,
//! *paged* (a tree of rows).
//!
//! A command gets a copy of its arguments when it runs, because Redis reports some errors in them only after it has read the key. A
//! command first validates, then saves, then replies. So a refusal leaves neither a change nor half a reply.
//!
//! `read` is for replies whose cost can be estimated beforehand; it builds a *view*, which computes a reply from one value. `query` is for
//! reads that pay as they go, and `edit` for writes. A `Workspace` is a running command's access to its transaction buffer and its budget.

use std::marker::PhantomData;

use crate::api::admission::budget::{SMALL_STEPS_MAX, Stop, copy_steps};
use crate::api::admission::work_memory::MemoryUse;
use crate::api::error::ApiError;
use crate::api::resp::args::{Args, Limits, Refusal, wrong_type};
use crate::api::resp::inline::LineWords;
use crate::api::resp::operation::{PagedView, View, Workspace};
use crate::api::resp::reply::{REPLY_BYTES_MAX, Reply};
use crate::api::resp::request::Request;
use crate::collections::{CELL_OVERHEAD_BYTES, Collection, Form, Malformed};
use crate::store::transaction::FOUND_BYTES_MAX;
use crate::types::{Key, Value};

/// The cost in steps of finding or sorting one element, or of writing it to a reply.
pub(super) const ELEMENT_STEPS: usize = 256;

/// The memory overhead of an element that a command holds.
pub(in super::super) const HELD_ELEMENT_BYTES: usize = 48;
/// A command that handles more elements at once gets the longer timeout of a large transaction.
const ELEMENTS_IN_USUAL_TIME: usize = 4_096;

/// A change of a paged collection with more arguments also gets that timeout, because each argument may rewrite a page.
const PAGED_ARGUMENTS_IN_USUAL_TIME: usize = 1_024;

/// Why a command ends early.
pub(super) enum Halt {
    /// The command replies with this error, and its transaction continues.
    Refused(Refusal),
    /// The whole attempt stops, for example because its budget is spent or it lacks pages.
    Stopped(Stop),
}

/// The result of a command's body.
pub(super) type Ran<T = ()> = Result<T, Halt>;

impl From<Refusal> for Halt {
    fn from(refusal: Refusal) -> Self {
        Self::Refused(refusal)
    }
}

impl From<Stop> for Halt {
    fn from(stop: Stop) -> Self {
        Self::Stopped(stop)
    }
}

impl From<ApiError> for Halt {
    fn from(why: ApiError) -> Self {
        Self::Stopped(why.into())
    }
}

impl Halt {
    /// Writes a refusal as the reply, and passes a stop on.
    pub(super) fn write_reply(self, reply: &mut Reply<'_>) -> Result<(), Stop> {
        match self {
            Self::Refused(refusal) => reply.refusal(&refusal),
            Self::Stopped(stop) => return Err(stop),
        }
        Ok(())
    }
}

fn malformed(why: Malformed) -> Refusal {
    Refusal::new(format!("ERR {why}"))
}

/// The collection in `value`, or an empty one if there is no value. `form` decodes the value, and decides whether pages can be read.
fn opened<C: Collection>(
    value: Option<&Value>,
    form: impl FnOnce(&Value) -> Result<Form, Malformed>,
) -> Result<C, Refusal> {
    match value {
        None => Ok(C::default()),
        Some(value) if value.value_type() != C::KIND => Err(wrong_type()),
        Some(value) => form(value).map(C::of).map_err(malformed),
    }
}

impl Workspace<'_> {
    /// Opens a value that the caller has already read. `open` reads it from a key first.
    pub(super) fn opened<C: Collection>(&self, value: Option<&Value>) -> Result<C, Refusal> {
        opened(value, |value| self.form_of(value))
    }

    pub(super) fn open<C: Collection>(&mut self, key: &Key) -> Ran<C> {
        let value = self.buffer.get(key);
        Ok(self.opened(value.as_ref())?)
    }

    /// Opens a collection, and charges for a copy of its value and for one pass over it. Pages are charged as they are read.
    pub(super) fn open_to_change<C: Collection>(&mut self, key: &Key) -> Ran<C> {
        let collection: C = self.open(key)?;
        self.budget.pay(pass_steps(&collection))?;
        Ok(collection)
    }

    /// Charges for sorting, hashing or returning the whole collection, which keeps all of it in memory.
    pub(super) fn pay_all(&self, collection: &impl Collection) -> Ran {
        let bytes = collection.form().weight();
        self.check_collection(bytes + collection.len() * HELD_ELEMENT_BYTES)?;
        self.pay_each(collection.len())?;
        Ok(self.budget.pay(bytes)?)
    }

    /// Charges for handling this many elements.
    pub(super) fn pay_each(&self, elements: usize) -> Ran {
        if elements > ELEMENTS_IN_USUAL_TIME {
            self.take_time_for_many()?;
        }
        Ok(self.budget.pay(elements.saturating_mul(ELEMENT_STEPS))?)
    }

    /// Fails if elements of this many bytes are too much to hold in memory at once.
    pub(super) fn check_collection(&self, bytes: usize) -> Ran {
        if bytes > FOUND_BYTES_MAX {
            return Err(ApiError::TooLarge(format!(
                "the elements that this command holds in memory would exceed {FOUND_BYTES_MAX} bytes; nothing was written: \
                 take fewer at once, in ranges or by a scan"
            ))
            .into());
        }
        Ok(self.hold(MemoryUse::Elements, bytes)?)
    }

    /// Stores a changed collection, which keeps its expiry. `event` is the name of its keyspace event.
    ///
    /// If the collection is too large, the whole transaction ends. Scripts written for Redis take a job from one key and add it to
    /// another, and would lose the job if only the second command failed.
    pub(super) fn save<C: Collection>(&mut self, key: &Key, collection: &C, event: &str) -> Ran {
        if collection.is_empty() {
            self.buffer.put(key, None);
        } else {
            let value = self.value_of(collection.form(), C::KIND, !self.buffer.is_written(key))?;
            self.buffer.replace(key, value);
        }
        self.buffer.note(key, event);
        Ok(())
    }

    /// Replaces whatever the key holds with a result, and replies with the result's length.
    pub(super) fn store(&mut self, key: &Key, result: &impl Collection, event: &str, reply: &mut Reply<'_>) -> Ran {
        // Delete first, so that the result does not keep the old value's expiry.
        if !result.is_empty() || self.buffer.get(key).is_some() {
            self.buffer.put(key, None);
            self.save(key, result, event)?;
        }
        reply.count(result.len());
        Ok(())
    }
}

/// The cost in steps of copying a collection's value and visiting each element in it.
pub(super) fn pass_steps(collection: &impl Collection) -> usize {
    let bytes = collection.bytes().len();
    copy_steps(bytes) + if collection.is_paged() { bytes } else { 8 * collection.len() }
}

/// The cost class of a read.
#[derive(Clone, Copy)]
pub(super) enum Effort {
    /// Replies with numbers, which it finds by binary search.
    Lookup,
    /// Replies with numbers, for which it visits every element.
    Pass,
    /// Replies with at most this many elements, none of them twice.
    Elements(usize),
}

impl Effort {
    pub(super) const ALL: Self = Self::Elements(usize::MAX);
}

/// A read of one collection of type `C`, which `answer` computes from the collection and the command's arguments.
struct TypedView<C, F> {
    effort: Effort,
    words: LineWords,
    answer: F,
    of: PhantomData<fn(C)>,
}

impl<C: Collection, F: Fn(&C, Args<'_>, &mut Reply<'_>)> TypedView<C, F> {
    /// Writes the reply from the opened collection, or the error if it could not be opened.
    fn write_reply(&self, opened: Result<C, Refusal>, reply: &mut Reply<'_>) {
        match opened {
            Ok(collection) => (self.answer)(&collection, self.words.args(), reply),
            Err(refusal) => reply.refusal(&refusal),
        }
    }
}

impl<C: Collection, F: Fn(&C, Args<'_>, &mut Reply<'_>)> PagedView for TypedView<C, F> {
    fn reply_bytes(&self, head: &Value) -> usize {
        // The mean size of an element times their number, and at most the whole collection.
        let (Effort::Elements(count), Ok(form)) = (self.effort, Form::without_pages(head)) else { return 0 };
        (form.weight() / form.len(C::KIND).max(1)).saturating_mul(count).min(form.weight())
    }

    fn answer_paged(&self, head: &Value, work: &Workspace<'_>, reply: &mut Reply<'_>) -> Result<(), Stop> {
        self.write_reply(work.opened(Some(head)), reply);
        Ok(check_listed(reply)?)
    }
}

impl<C: Collection, F: Fn(&C, Args<'_>, &mut Reply<'_>) + Send + Sync> View for TypedView<C, F> {
    fn answer(&self, value: Option<&Value>, reply: &mut Reply<'_>) {
        self.write_reply(opened(value, Form::flat), reply);
    }

    fn of_pages(&self) -> Option<&dyn PagedView> {
        Some(self)
    }

    fn steps(&self, length: usize) -> usize {
        argument_steps(&self.words)
            + match self.effort {
                // Estimates, from the value's length in bytes alone. A pass costs more for each of up to eight arguments.
                Effort::Lookup => 0,
                Effort::Pass => length / 4 * self.words.args().from(2).len().min(8),
                Effort::Elements(count) => count.saturating_mul(ELEMENT_STEPS).min(8 * length),
            }
    }

    fn sends_value(&self) -> bool {
        matches!(self.effort, Effort::Elements(_))
    }
}

/// Refuses a reply that was truncated because it had too many elements.
pub(super) fn check_listed(reply: &Reply<'_>) -> Result<(), ApiError> {
    if reply.bytes() > REPLY_BYTES_MAX {
        return Err(ApiError::TooLarge(format!(
            "the reply would exceed {REPLY_BYTES_MAX} bytes; nothing was written: take the collection in ranges or by a scan"
        )));
    }
    Ok(())
}

/// The cost in steps of going through a command's arguments.
pub(super) fn argument_steps(words: &LineWords) -> usize {
    words.weight() + 2 * ELEMENT_STEPS * words.args().from(2).len()
}

/// Answers from the collection that the first argument names.
pub(super) fn read<C: Collection>(
    args: Args<'_>,
    limits: Limits<'_>,
    effort: Effort,
    answer: impl Fn(&C, Args<'_>, &mut Reply<'_>) + Send + Sync + 'static,
) -> Result<Request, Refusal> {
    // A view of a key without a value runs on the connection's task, whatever it costs. So a command with many arguments runs as a query
    // instead, which is charged for them.
    if args.len() > SMALL_STEPS_MAX / ELEMENT_STEPS {
        return query(args, limits, move |collection: &C, args, work, reply| {
            work.budget.pay(8 * collection.bytes().len())?;
            answer(collection, args, reply);
            Ok(())
        });
    }

    Ok(Request::view(
        limits.key(args.at(1))?,
        TypedView { effort, words: LineWords::copy(args), answer, of: PhantomData },
    ))
}

/// `HLEN`, `LLEN`, `SCARD`, `ZCARD` and `XLEN`.
pub(super) fn length<C: Collection>(args: Args<'_>, limits: Limits<'_>) -> Result<Request, Refusal> {
    Ok(Request::read(limits.key(args.at(1))?, |value, reply| match opened::<C>(value, Form::without_pages) {
        Ok(collection) => reply.count(collection.form().count(C::KIND)),
        Err(refusal) => reply.refusal(&refusal),
    }))
}

/// A read that is charged as it proceeds, because the length of the value bounds neither its work nor its reply.
pub(super) fn query<C: Collection>(
    args: Args<'_>,
    limits: Limits<'_>,
    answer: impl Fn(&C, Args<'_>, &mut Workspace<'_>, &mut Reply<'_>) -> Ran + Send + Sync + 'static,
) -> Result<Request, Refusal> {
    let key = limits.key(args.at(1))?;
    Ok(Request::query(
        [key.clone()],
        program(args, move |args, work, reply| answer(&work.open(&key)?, args, work, reply)),
    ))
}

/// Wraps a command's body so that it can run many times: keeps a copy of the arguments, charges for them, and replies with refusals.
pub(super) fn program<F: Fn(Args<'_>, &mut Workspace<'_>, &mut Reply<'_>) -> Ran + Send + Sync + 'static>(
    args: Args<'_>,
    run: F,
) -> impl Fn(&mut Workspace<'_>, &mut Reply<'_>) -> Result<(), Stop> + Send + Sync + use<F> {
    let words = LineWords::copy(args);
    move |work, reply| {
        work.budget.pay(argument_steps(&words))?;
        run(words.args(), work, reply).or_else(|halt| halt.write_reply(reply))
    }
}

/// The arguments and the workspace of a command that changes one key.
pub(super) struct Editor<'a, 'w> {
    pub(super) args: Args<'a>,
    pub(super) work: &'a mut Workspace<'w>,
    pub(super) key: &'a Key,
}

impl Editor<'_, '_> {
    pub(super) fn save(&mut self, after: &impl Collection, event: &str) -> Ran {
        self.work.save(self.key, after, event)
    }

    /// Saves the collection if elements were added or removed, and replies with their number.
    pub(super) fn save_counted<C: Collection>(
        &mut self,
        before: &C,
        after: &C,
        event: &str,
        reply: &mut Reply<'_>,
    ) -> Ran {
        if after.len() != before.len() {
            self.save(after, event)?;
        }
        reply.count(after.len().abs_diff(before.len()));
        Ok(())
    }
}

/// What an edit counts against its org's quota.
#[derive(Clone, Copy)]
pub(super) enum Adds {
    Nothing,
    Arguments,
}

/// Changes the collection that the first argument names.
pub(super) fn edit<C: Collection>(
    args: Args<'_>,
    limits: Limits<'_>,
    adds: Adds,
    change: impl Fn(&C, &mut Editor<'_, '_>, &mut Reply<'_>) -> Ran + Send + Sync + 'static,
) -> Result<Request, Refusal> {
    edit_at(1, args, limits, adds, change)
}

/// Changes the collection that the argument at `place` names.
pub(super) fn edit_at<C: Collection>(
    place: usize,
    args: Args<'_>,
    limits: Limits<'_>,
    adds: Adds,
    change: impl Fn(&C, &mut Editor<'_, '_>, &mut Reply<'_>) -> Ran + Send + Sync + 'static,
) -> Result<Request, Refusal> {
    let growth = match adds {
        Adds::Nothing => 0,
        // Allows for a score with each argument.
        Adds::Arguments => args.from(2).map(|word| word.len() + 2 * CELL_OVERHEAD_BYTES).sum(),
    };
    let longest = if growth > 0 { args.from(2).map(<[u8]>::len).max().unwrap_or(0) } else { 0 };
    let words = LineWords::copy(args);
    Ok(Request::edit(limits.key(args.at(place))?, growth, move |key, work, reply| {
        work.check_element(longest)?;
        if words.args().len() > PAGED_ARGUMENTS_IN_USUAL_TIME
            && work.buffer.get(key).is_some_and(|value| value.is_paged())
        {
            work.take_time_for_many()?;
        }
        work.budget.pay(argument_steps(&words))?;
        let before = work.open_to_change(key);
        let ran = before.and_then(|before| change(&before, &mut Editor { args: words.args(), work, key }, reply));
        ran.or_else(|halt| halt.write_reply(reply))
    }))
}

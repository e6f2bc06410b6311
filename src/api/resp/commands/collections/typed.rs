//! The helpers from which commands on collections are built. Each opens a key as a collection of one type, and refuses any other type. A
//! key without a value counts as an empty collection.
//!
//! | helper | for |
//! | --- | --- |
//! | [`read`] | a read whose cost can be estimated from the value's length |
//! | [`query`] | a read that is charged as it proceeds |
//! | [`edit_request`] | a write of one key |
//! | [`command_fn`] | the body of a command on several keys |
//!
//! A command gets a copy of its arguments when it runs, because Redis reports some errors in them only after it has read the key. A
//! command first validates, then saves, then replies. So an error reply leaves neither a change nor half a reply.
//!
//! - A `Workspace` is a running command's access to its rows and its CPU budget. Work is charged before it is done, in *steps* of about a
//!   nanosecond.
//! - A `ReadCommand` computes a reply from a key's value alone, without a workspace. That is the fastest kind of read.
//! - A collection is *flat* (one value) or, if it is large, *paged* (a *head* under its key, and a tree of further rows).
//!   `RawCollection` is either of the two.

use std::marker::PhantomData;

use crate::api::admission::budget::{SMALL_STEPS_MAX, Stop, copy_steps};
use crate::api::admission::work_memory::MemoryUse;
use crate::api::error::ApiError;
use crate::api::resp::args::{Args, Limits, Refusal, wrong_type};
use crate::api::resp::inline::OwnedArgs;
use crate::api::resp::reply::{REPLY_BYTES_MAX, Reply};
use crate::api::resp::request::Request;
use crate::api::resp::views::{PagedReadCommand, ReadCommand};
use crate::api::resp::workspace::Workspace;
use crate::collections::{CELL_OVERHEAD_BYTES, Collection, Malformed, RawCollection};
use crate::store::transaction::FOUND_BYTES_MAX;
use crate::types::{FieldTimes, Key, Value, ValueType};

/// The cost in steps of finding or sorting one element, or of writing it to a reply.
pub(super) const ELEMENT_STEPS: usize = 256;
/// The cost in steps of only stepping over one element of a flat collection.
const VISIT_STEPS: usize = 8;
/// The most steps that going through a collection costs for each of its bytes.
const STEPS_PER_BYTE_MAX: usize = 8;
/// A search through a flat collection is estimated at one step for this many bytes.
const SEARCHED_BYTES_PER_STEP: usize = 4;
/// A command is charged for at most this many searches through a collection. More names go into a hash set, and need a single pass.
pub(super) const CHARGED_SEARCHES_MAX: usize = 8;
/// The cost in steps of handling one argument after the key.
const ARGUMENT_STEPS: usize = 2 * ELEMENT_STEPS;

/// The memory overhead of an element that a command holds.
pub(in super::super) const ELEMENT_MEMORY_BYTES: usize = 48;
/// A command that handles more elements at once gets the longer timeout of a large transaction.
const SHORT_TIMEOUT_ELEMENTS_MAX: usize = 4_096;

/// A change of a paged collection with more arguments also gets that timeout, because each argument may rewrite a page.
const SHORT_TIMEOUT_PAGED_ARGUMENTS_MAX: usize = 1_024;

/// Why a command ends early.
pub(super) enum RunError {
    /// The command replies with this error, and its transaction continues.
    Refused(Refusal),
    /// The whole attempt stops, for example because its budget is spent or it lacks pages.
    Stopped(Stop),
}

/// The result of a command's body.
pub(super) type RunResult<T = ()> = Result<T, RunError>;

impl From<Refusal> for RunError {
    fn from(refusal: Refusal) -> Self {
        Self::Refused(refusal)
    }
}

impl From<Stop> for RunError {
    fn from(stop: Stop) -> Self {
        Self::Stopped(stop)
    }
}

impl From<ApiError> for RunError {
    fn from(why: ApiError) -> Self {
        Self::Stopped(why.into())
    }
}

impl RunError {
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

/// The collection in `value`, or an empty one if there is no value. `decode_form` decides whether pages can be read.
fn decode<C: Collection>(
    value: Option<&Value>,
    decode_form: impl FnOnce(&Value) -> Result<RawCollection, Malformed>,
) -> Result<C, Refusal> {
    match value {
        None => Ok(C::default()),
        Some(value) if value.value_type() != C::KIND => Err(wrong_type()),
        Some(value) => decode_form(value).map(C::of).map_err(malformed),
    }
}

impl Workspace<'_> {
    /// The collection in a value that the caller has already read.
    pub(super) fn decode<C: Collection>(&self, value: Option<&Value>) -> Result<C, Refusal> {
        decode(value, |value| self.decode_collection(value))
    }

    /// Reads the collection under `key`.
    pub(super) fn open<C: Collection>(&mut self, key: &Key) -> RunResult<C> {
        let value = self.buffer.get(key);
        Ok(self.decode(value.as_ref())?)
    }

    /// Opens a collection, and charges for a copy of its value and for one pass over it. Pages are charged as they are read.
    pub(super) fn open_and_charge<C: Collection>(&mut self, key: &Key) -> RunResult<C> {
        let collection: C = self.open(key)?;
        self.budget.charge(scan_steps(&collection))?;
        Ok(collection)
    }

    /// Charges for sorting, hashing or returning the whole collection, which keeps all of it in memory.
    pub(super) fn charge_whole_collection(&self, collection: &impl Collection) -> RunResult {
        let bytes = collection.form().approximate_bytes();
        self.reserve_element_memory(bytes + collection.len() * ELEMENT_MEMORY_BYTES)?;
        self.charge_elements(collection.len())?;
        Ok(self.budget.charge(bytes)?)
    }

    /// Charges for handling this many elements.
    pub(super) fn charge_elements(&self, elements: usize) -> RunResult {
        if elements > SHORT_TIMEOUT_ELEMENTS_MAX {
            self.require_long_timeout()?;
        }
        Ok(self.budget.charge(elements.saturating_mul(ELEMENT_STEPS))?)
    }

    /// Reserves memory for elements of this many bytes. Fails if that is more than a transaction may read.
    pub(super) fn reserve_element_memory(&self, bytes: usize) -> RunResult {
        if bytes > FOUND_BYTES_MAX {
            return Err(ApiError::TooLarge(format!(
                "the elements that this command holds in memory would exceed {FOUND_BYTES_MAX} bytes; nothing was written: \
                 take fewer at once, in ranges or by a scan"
            ))
            .into());
        }
        Ok(self.reserve_memory(MemoryUse::Elements, bytes)?)
    }

    /// Stores a changed collection, which keeps its expiry. `event` is the name of its keyspace event.
    ///
    /// If the collection is too large, the whole transaction ends. Scripts written for Redis take a job from one key and add it to
    /// another, and would lose the job if only the second command failed.
    pub(super) fn save<C: Collection>(&mut self, key: &Key, collection: &C, event: &str) -> RunResult {
        if collection.is_empty() {
            self.buffer.edit(key, None);
        } else {
            // The commands of a batch share one write, and a paged collection counts that write only once.
            let is_first_change = !self.buffer.is_written(key);
            let value = self.encode_collection(collection.form(), C::KIND, is_first_change)?;
            self.buffer.put_keeping_expiry(key, value);
        }
        self.buffer.add_keyspace_event(key, event);
        Ok(())
    }

    /// Replaces whatever the key holds with a result, and replies with the result's length.
    pub(super) fn store_result_and_reply(
        &mut self,
        key: &Key,
        result: &impl Collection,
        event: &str,
        reply: &mut Reply<'_>,
    ) -> RunResult {
        // Delete first, so that the result does not keep the old value's expiry.
        if !result.is_empty() || self.buffer.delete(key) {
            self.buffer.put(key, None);
            self.save(key, result, event)?;
        }
        reply.count(result.len());
        Ok(())
    }
}

/// The cost in steps of copying a collection's value and visiting each element in it.
pub(super) fn scan_steps(collection: &impl Collection) -> usize {
    let bytes = collection.bytes().len();
    let visit_steps = if collection.is_paged() { bytes } else { VISIT_STEPS * collection.len() };
    copy_steps(bytes) + visit_steps
}

/// The cost class of a read.
#[derive(Clone, Copy)]
pub(super) enum ReadCost {
    /// Replies with numbers, which it finds by binary search.
    Lookup,
    /// Replies with numbers, for which it visits every element.
    Scan,
    /// Replies with at most this many elements, none of them twice.
    Elements(usize),
}

impl ReadCost {
    pub(super) const ALL: Self = Self::Elements(usize::MAX);
}

/// A read of one collection of type `C`, which `answer` computes from the collection and the command's arguments.
struct CollectionRead<C, F> {
    cost: ReadCost,
    owned_args: OwnedArgs,
    answer: F,
    collection_type: PhantomData<fn(C)>,
}

impl<C: Collection, F: Fn(&C, Args<'_>, &mut Reply<'_>)> CollectionRead<C, F> {
    /// Writes the reply from the opened collection, or the error if it could not be opened.
    fn write_reply(&self, decoded: Result<C, Refusal>, reply: &mut Reply<'_>) {
        match decoded {
            Ok(collection) => (self.answer)(&collection, self.owned_args.args(), reply),
            Err(refusal) => reply.refusal(&refusal),
        }
    }
}

impl<C: Collection, F: Fn(&C, Args<'_>, &mut Reply<'_>)> PagedReadCommand for CollectionRead<C, F> {
    fn reply_bytes(&self, head: &Value) -> usize {
        let (ReadCost::Elements(count), Ok(form)) = (self.cost, RawCollection::without_pages(head)) else { return 0 };
        let total_bytes = form.approximate_bytes();
        let mean_element_bytes = total_bytes / form.len(C::KIND).max(1);
        mean_element_bytes.saturating_mul(count).min(total_bytes)
    }

    fn answer_paged(&self, head: &Value, workspace: &Workspace<'_>, reply: &mut Reply<'_>) -> Result<(), Stop> {
        self.write_reply(workspace.decode(Some(head)), reply);
        Ok(check_reply_size(reply)?)
    }
}

impl<C: Collection, F: Fn(&C, Args<'_>, &mut Reply<'_>) + Send + Sync> ReadCommand for CollectionRead<C, F> {
    fn answer(&self, value: Option<&Value>, reply: &mut Reply<'_>) {
        self.write_reply(decode(value, RawCollection::flat), reply);
    }

    fn as_paged(&self) -> Option<&dyn PagedReadCommand> {
        Some(self)
    }

    fn steps(&self, length: usize) -> usize {
        argument_steps(&self.owned_args)
            + match self.cost {
                // Estimates, from the value's length in bytes alone. A scan searches once for each argument after the key.
                ReadCost::Lookup => 0,
                ReadCost::Scan => {
                    let searches = self.owned_args.args().from(2).len().min(CHARGED_SEARCHES_MAX);
                    length / SEARCHED_BYTES_PER_STEP * searches
                }
                ReadCost::Elements(count) => count.saturating_mul(ELEMENT_STEPS).min(STEPS_PER_BYTE_MAX * length),
            }
    }

    fn expects_collection(&self) -> bool {
        true
    }

    fn sends_value(&self) -> bool {
        matches!(self.cost, ReadCost::Elements(_))
    }
}

/// Refuses a reply that was truncated because it had too many elements.
pub(super) fn check_reply_size(reply: &Reply<'_>) -> Result<(), ApiError> {
    if reply.bytes() > REPLY_BYTES_MAX {
        return Err(ApiError::TooLarge(format!(
            "the reply would exceed {REPLY_BYTES_MAX} bytes; nothing was written: take the collection in ranges or by a scan"
        )));
    }
    Ok(())
}

/// The cost in steps of going through a command's arguments.
pub(super) fn argument_steps(owned_args: &OwnedArgs) -> usize {
    owned_args.memory_bytes() + ARGUMENT_STEPS * owned_args.args().from(2).len()
}

/// Answers from the collection that the first argument names.
pub(super) fn read<C: Collection>(
    args: Args<'_>,
    limits: Limits<'_>,
    cost: ReadCost,
    answer: impl Fn(&C, Args<'_>, &mut Reply<'_>) + Send + Sync + 'static,
) -> Result<Request, Refusal> {
    // If the key is absent, a `ReadCommand` runs on the connection's task without an estimate of its cost. So a command with many arguments
    // runs as a query instead, which is charged for them.
    if args.len() > SMALL_STEPS_MAX / ELEMENT_STEPS {
        return query(args, limits, move |collection: &C, args, workspace, reply| {
            workspace.budget.charge(STEPS_PER_BYTE_MAX * collection.bytes().len())?;
            answer(collection, args, reply);
            Ok(())
        });
    }

    Ok(Request::costly_read(
        limits.key(args.at(1))?,
        CollectionRead { cost, owned_args: OwnedArgs::copy(args), answer, collection_type: PhantomData },
    ))
}

/// `HLEN`, `LLEN`, `SCARD`, `ZCARD` and `XLEN`.
pub(super) fn length<C: Collection>(args: Args<'_>, limits: Limits<'_>) -> Result<Request, Refusal> {
    Ok(Request::costly_read(limits.key(args.at(1))?, LengthRead::<C>(PhantomData)))
}

/// A head has the length, except that of a hash whose expired fields are still stored.
struct LengthRead<C>(PhantomData<fn(C)>);

fn write_length<C: Collection>(decoded: Result<C, Refusal>, reply: &mut Reply<'_>) {
    match decoded {
        // Not `len`, which for a stream also counts the records of its header and groups.
        Ok(collection) => reply.count(collection.form().count(C::KIND)),
        Err(refusal) => reply.refusal(&refusal),
    }
}

impl<C: Collection> ReadCommand for LengthRead<C> {
    fn answer(&self, value: Option<&Value>, reply: &mut Reply<'_>) {
        write_length::<C>(decode(value, RawCollection::without_pages), reply);
    }

    fn as_paged(&self) -> Option<&dyn PagedReadCommand> {
        (C::KIND == ValueType::Hash).then_some(self)
    }
}

impl<C: Collection> PagedReadCommand for LengthRead<C> {
    fn reply_bytes(&self, _: &Value) -> usize {
        0
    }

    fn needs_pages(&self, head: &Value) -> bool {
        FieldTimes::of(head).is_some_and(FieldTimes::hides_fields)
    }

    fn answer_paged(&self, head: &Value, workspace: &Workspace<'_>, reply: &mut Reply<'_>) -> Result<(), Stop> {
        write_length::<C>(workspace.decode(Some(head)), reply);
        Ok(())
    }
}

/// A read that is charged as it proceeds, because the length of the value bounds neither its work nor its reply.
pub(super) fn query<C: Collection>(
    args: Args<'_>,
    limits: Limits<'_>,
    answer: impl Fn(&C, Args<'_>, &mut Workspace<'_>, &mut Reply<'_>) -> RunResult + Send + Sync + 'static,
) -> Result<Request, Refusal> {
    let key = limits.key(args.at(1))?;
    Ok(Request::query(
        [key.clone()],
        command_fn(args, move |args, workspace, reply| answer(&workspace.open(&key)?, args, workspace, reply)),
    ))
}

/// Wraps a command's body, which runs after its keys are read, and again if its write conflicts. The wrapper keeps a copy of the arguments,
/// charges for them, and turns a refusal into the reply.
pub(super) fn command_fn<F: Fn(Args<'_>, &mut Workspace<'_>, &mut Reply<'_>) -> RunResult + Send + Sync + 'static>(
    args: Args<'_>,
    run: F,
) -> impl Fn(&mut Workspace<'_>, &mut Reply<'_>) -> Result<(), Stop> + Send + Sync + use<F> {
    let owned_args = OwnedArgs::copy(args);
    move |workspace, reply| {
        workspace.budget.charge(argument_steps(&owned_args))?;
        run(owned_args.args(), workspace, reply).or_else(|error| error.write_reply(reply))
    }
}

/// The arguments and the workspace of a command that changes one key.
pub(super) struct CommandContext<'a, 'w> {
    pub(super) args: Args<'a>,
    pub(super) workspace: &'a mut Workspace<'w>,
    pub(super) key: &'a Key,
}

impl CommandContext<'_, '_> {
    pub(super) fn save(&mut self, after: &impl Collection, event: &str) -> RunResult {
        self.workspace.save(self.key, after, event)
    }

    /// Saves the collection if elements were added or removed, and replies with their number.
    pub(super) fn save_if_resized_and_reply<C: Collection>(
        &mut self,
        before: &C,
        after: &C,
        event: &str,
        reply: &mut Reply<'_>,
    ) -> RunResult {
        if after.len() != before.len() {
            self.save(after, event)?;
        }
        reply.count(after.len().abs_diff(before.len()));
        Ok(())
    }
}

/// What a write of one key counts against its org's quota.
#[derive(Clone, Copy)]
pub(super) enum QuotaGrowth {
    Nothing,
    Arguments,
}

/// Changes the collection that the first argument names.
pub(super) fn edit_request<C: Collection>(
    args: Args<'_>,
    limits: Limits<'_>,
    quota_growth: QuotaGrowth,
    change: impl Fn(&C, &mut CommandContext<'_, '_>, &mut Reply<'_>) -> RunResult + Send + Sync + 'static,
) -> Result<Request, Refusal> {
    edit_request_at(1, args, limits, quota_growth, change)
}

/// Changes the collection that the argument at `key_index` names.
pub(super) fn edit_request_at<C: Collection>(
    key_index: usize,
    args: Args<'_>,
    limits: Limits<'_>,
    quota_growth: QuotaGrowth,
    change: impl Fn(&C, &mut CommandContext<'_, '_>, &mut Reply<'_>) -> RunResult + Send + Sync + 'static,
) -> Result<Request, Refusal> {
    let growth = match quota_growth {
        QuotaGrowth::Nothing => 0,
        // The overhead is doubled to allow for a score with each argument.
        QuotaGrowth::Arguments => args.from(2).map(|word| word.len() + 2 * CELL_OVERHEAD_BYTES).sum(),
    };
    let longest_argument_bytes =
        if growth > 0 && !limits.is_undo { args.from(2).map(<[u8]>::len).max().unwrap_or(0) } else { 0 };
    let owned_args = OwnedArgs::copy(args);
    Ok(Request::edit(limits.key(args.at(key_index))?, growth, move |key, workspace, reply| {
        workspace.resources.check_added_size(C::KIND, longest_argument_bytes)?;
        if owned_args.args().len() > SHORT_TIMEOUT_PAGED_ARGUMENTS_MAX
            && workspace.buffer.get(key).is_some_and(|value| value.is_paged())
        {
            workspace.require_long_timeout()?;
        }
        workspace.budget.charge(argument_steps(&owned_args))?;
        let result = workspace
            .open_and_charge(key)
            .and_then(|before| change(&before, &mut CommandContext { args: owned_args.args(), workspace, key }, reply));
        result.or_else(|error| error.write_reply(reply))
    }))
}

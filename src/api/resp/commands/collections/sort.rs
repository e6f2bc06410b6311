//! `SORT` and `SORT_RO`. The patterns of `BY` and `GET` name further keys, which are known only while the command runs. Those keys join its
//! transaction, like the keys that a script uses without declaring them.
//!
//! - `command_fn` wraps the command's body, which runs after its keys are read, and again if its write conflicts.
//! - `workspace` is the body's access to keys, memory and CPU time. Work is charged to its budget beforehand, in *steps* of about a
//!   nanosecond.

use bytes::Bytes;

use super::arguments::{abs_as_usize, is_out_of_range, lenient_double, refuse};
use super::listing::{in_direction, write_bounded_element};
use super::typed::{ELEMENT_STEPS, RunResult, command_fn};
use crate::api::admission::budget::{Stop, copy_steps};
use crate::api::error::ApiError;
use crate::api::resp::args::{Args, Limits, OptionReader, Refusal, integer, syntax};
use crate::api::resp::commands::spec::{ONE_KEY, Spec};
use crate::api::resp::reply::{REPLY_BYTES_MAX, Reply};
use crate::api::resp::request::Request;
use crate::api::resp::workspace::Workspace;
use crate::collections::{CELL_OVERHEAD_BYTES, Collection, Hash, List, Set, SortedSet};
use crate::types::{Key, Value, ValueType};

/// Each row is `Spec::new(name, arity, flag, key positions, parser)`; see `spec.rs`. A negative arity is a minimum. In a parser, `a` is the
/// arguments and `l` the size limits.
#[rustfmt::skip]
pub(in crate::api::resp::commands) static COMMANDS: &[Spec] = &[
    Spec::new("sort", -2, "write", ONE_KEY, |a, l| sort(a, l, true))
        .about("generic", "1.0.0", O_SORT, "Sorts a list, a set or a sorted set, and may store the result")
        .may_store(FIRST_OPTION_INDEX),
    Spec::new("sort_ro", -2, "readonly", ONE_KEY, |a, l| sort(a, l, false))
        .about("generic", "7.0.0", O_SORT, "Sorts a list, a set or a sorted set"),
];

const O_SORT: &str = "O(N log N) where N is the number of elements";

/// The options follow the command's name and its key.
const FIRST_OPTION_INDEX: usize = 2;
/// The pattern that stands for the element itself, and names no other key.
const ELEMENT_ITSELF: &[u8] = b"#";
const STEPS_PER_COMPARED_BYTE: usize = 4;

/// An element, with what it is sorted by.
struct SortEntry {
    /// The element itself, or the value that `BY` names for it. `None` if that value is missing.
    text: Option<Bytes>,
    /// `text` as a number. It is 0 with `ALPHA`, or without a text.
    number: f64,
    /// The element's index in its collection.
    index: usize,
}

#[derive(Default)]
struct SortOptions {
    is_descending: bool,
    is_alpha: bool,
    /// The pattern of `BY` names no key, so the elements are not sorted.
    keeps_order: bool,
    /// The offset of `LIMIT`.
    offset: usize,
    /// The count of `LIMIT`. `None` if there is no limit.
    count: Option<usize>,
    /// The pattern that gives the value to sort each element by.
    by: Option<Bytes>,
    /// The patterns that give what to return for each element.
    gets: Vec<Bytes>,
    target: Option<Key>,
}

/// Parses either command. `may_store` is false for `SORT_RO`, which has no `STORE`.
fn sort(args: Args<'_>, limits: Limits<'_>, may_store: bool) -> Result<Request, Refusal> {
    let (options, key) = (SortOptions::parse(args, limits, may_store)?, limits.key(args.at(1))?);
    let keys = [&key].into_iter().chain(&options.target).cloned().collect();
    // Only a pattern with `*` names other keys. Without those and without `STORE`, this is a plain read.
    let reads_one_key =
        options.target.is_none() && !options.by.iter().chain(&options.gets).any(|word| word.contains(&b'*'));
    let source = key.clone();
    let run = command_fn(args, move |_, workspace, reply| {
        match workspace.buffer.get(&source).map(|value| value.value_type()) {
            Some(ValueType::Set) => options.run(&workspace.open::<Set>(&source)?, workspace, reply),
            Some(ValueType::SortedSet) => options.run(&workspace.open::<SortedSet>(&source)?, workspace, reply),
            _ => options.run(&workspace.open::<List>(&source)?, workspace, reply),
        }
    });
    Ok(if reads_one_key { Request::query([key], run) } else { Request::atomic(keys, run) })
}

impl SortOptions {
    fn parse(args: Args<'_>, limits: Limits<'_>, may_store: bool) -> Result<Self, Refusal> {
        let (mut options, mut sort) = (OptionReader::new(args, FIRST_OPTION_INDEX), Self::default());
        while options.remaining() > 0 {
            if options.take_flag("ASC") {
                sort.is_descending = false;
            } else if options.take_flag("DESC") {
                sort.is_descending = true;
            } else if options.take_flag("ALPHA") {
                sort.is_alpha = true;
            } else if options.take_with_operands("LIMIT", 2) {
                sort.offset = abs_as_usize(integer(options.next_arg())?.max(0));
                sort.count = usize::try_from(integer(options.next_arg())?).ok();
            } else if may_store && options.take_with_operands("STORE", 1) {
                sort.target = Some(limits.key(options.next_arg())?);
            } else if options.take_with_operands("BY", 1) {
                let pattern = limits.pattern(options.next_arg())?;
                sort.keeps_order |= !pattern.contains(&b'*');
                sort.by = Some(pattern);
            } else if options.take_with_operands("GET", 1) {
                sort.gets.push(limits.pattern(options.next_arg())?);
            } else {
                return Err(syntax());
            }
        }
        if sort.gets.is_empty() {
            sort.gets.push(Bytes::from_static(ELEMENT_ITSELF));
        }
        Ok(sort)
    }

    /// Sorts `source`, applies `LIMIT`, resolves each `GET` pattern for each element, and replies with the results or stores them.
    fn run(&self, source: &impl Collection, workspace: &mut Workspace<'_>, reply: &mut Reply<'_>) -> RunResult {
        workspace.charge_whole_collection(source)?;
        let indexes = if self.keeps_order {
            in_direction(0..source.len(), self.is_descending).collect()
        } else {
            self.sorted_indexes(source, workspace)?
        };
        let indexes = indexes.into_iter().skip(self.offset).take(self.count.unwrap_or(usize::MAX));
        let count = indexes.len().saturating_mul(self.gets.len());
        let mut lookups = indexes.flat_map(|index| self.gets.iter().map(move |pattern| (pattern, source.name(index))));
        let Some(target) = &self.target else {
            reply.array(count);
            return lookups.try_for_each(|(pattern, element)| {
                write_bounded_element(look_up(pattern, element, workspace)?.as_deref(), workspace, reply)
            });
        };
        let (mut elements, mut bytes) = (Vec::new(), 0);
        for (pattern, element) in lookups {
            let found = look_up(pattern, element, workspace)?.unwrap_or_default();
            bytes += found.len() + CELL_OVERHEAD_BYTES;
            workspace.reserve_element_memory(bytes)?;
            elements.push(found);
        }
        workspace.budget.charge(copy_steps(bytes))?;
        workspace.store_result_and_reply(
            target,
            &List::default().spliced(0..0, elements.iter().map(|element| &**element)),
            "sortstore",
            reply,
        )
    }

    /// The indexes of the elements, in sorted order.
    fn sorted_indexes(&self, source: &impl Collection, workspace: &mut Workspace<'_>) -> RunResult<Vec<usize>> {
        let (mut entries, mut bytes) = (Vec::with_capacity(source.len()), 0);
        for (index, element) in source.names().enumerate() {
            let text = look_up(self.by.as_deref().unwrap_or(ELEMENT_ITSELF), element, workspace)?;
            // The sort itself cannot be interrupted, and many elements may name the same long value. So bound and charge the bytes first.
            let length = text.as_ref().map_or(0, Bytes::len);
            bytes += length;
            if bytes > REPLY_BYTES_MAX {
                return Err(ApiError::TooLarge(format!(
                    "SORT compares values of at most {REPLY_BYTES_MAX} bytes together"
                ))
                .into());
            }
            workspace.budget.charge(STEPS_PER_COMPARED_BYTE * length)?;
            let number = text.as_deref().filter(|_| !self.is_alpha).map_or(Ok(0.0), number_of)?;
            entries.push(SortEntry { text, number, index });
        }
        // With `ALPHA` all numbers are 0, so the texts decide. Otherwise equal numbers are ordered by the elements themselves.
        entries.sort_by(|one, other| {
            let (one, other) = if self.is_descending { (other, one) } else { (one, other) };
            let break_tie = || {
                if self.is_alpha {
                    one.text.cmp(&other.text)
                } else {
                    source.name(one.index).cmp(source.name(other.index))
                }
            };
            one.number.total_cmp(&other.number).then_with(break_tie)
        });
        Ok(entries.into_iter().map(|entry| entry.index).collect())
    }
}

fn number_of(text: &[u8]) -> Result<f64, Refusal> {
    match lenient_double(text) {
        // Adding 0 turns -0 into 0.
        Some(number) if !is_out_of_range(text, number) => Ok(number + 0.0),
        _ => refuse("One or more scores can't be converted into double"),
    }
}

/// Resolves a pattern for an element. `#` is the element itself. In any other pattern the element replaces the first `*`, and the
/// result names a string, or with `->` a field of a hash.
fn look_up(pattern: &[u8], element: &[u8], workspace: &mut Workspace<'_>) -> Result<Option<Bytes>, Stop> {
    workspace.budget.charge(ELEMENT_STEPS + pattern.len() + element.len())?;
    let mut halves = pattern.splitn(2, |byte| *byte == b'*');
    let Some((before, after)) = halves.next().zip(halves.next()) else {
        return Ok((pattern == ELEMENT_ITSELF).then(|| Bytes::copy_from_slice(element)));
    };
    // An arrow counts only if a field name follows it.
    let arrow = memchr::memmem::find(after, b"->").filter(|arrow| arrow + 2 < after.len());
    let (after, field) = after.split_at(arrow.unwrap_or(after.len()));
    let value = workspace.load_undeclared(&[before, element, after].concat())?;
    let keys_max = workspace.resources.memory_bounds().transaction_keys();
    if workspace.buffer.used_keys().len() > keys_max {
        return Err(ApiError::Invalid(format!(
            "SORT touches at most {keys_max} keys, with those that BY and GET name. Nothing was written: BY reads a key \
             for each element, whatever LIMIT says, so keep the weights in a sorted set; for GET, give a LIMIT"
        ))
        .into());
    }
    Ok(match field.strip_prefix(b"->") {
        Some(field) => {
            workspace.decode::<Hash>(value.as_ref()).ok().and_then(|hash| hash.get(field).map(Bytes::copy_from_slice))
        }
        None => value.filter(|value| !value.is_collection()).map(Value::into_bytes),
    })
}

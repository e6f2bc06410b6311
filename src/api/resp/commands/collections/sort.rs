//! `SORT` and `SORT_RO`. The patterns of `BY` and `GET` name further keys, which are known only while the command runs. Those keys join its
//! transaction, like the keys that a script uses without declaring them.

use bytes::Bytes;

use super::arguments::{abs_as_usize, is_out_of_range, lenient_double, refuse};
use super::listing::{in_direction, write_bounded_element};
use super::typed::{ELEMENT_STEPS, RunResult, repeatable};
use crate::api::admission::budget::{Stop, copy_steps};
use crate::api::error::ApiError;
use crate::api::resp::args::{Args, Limits, OptionReader, Refusal, integer, syntax};
use crate::api::resp::commands::spec::{ONE_KEY, Spec};
use crate::api::resp::reply::{REPLY_BYTES_MAX, Reply};
use crate::api::resp::request::Request;
use crate::api::resp::workspace::Workspace;
use crate::collections::{CELL_OVERHEAD_BYTES, Collection, Hash, List, Set, SortedSet};
use crate::store::transaction::TRANSACTION_KEYS_MAX;
use crate::types::{Key, Value, ValueType};

#[rustfmt::skip]
pub(in crate::api::resp::commands) static COMMANDS: &[Spec] = &[
    Spec::new("sort", -2, "write", ONE_KEY, |a, l| sort(a, l, true))
        .about("generic", "1.0.0", O_SORT, "Sorts a list, a set or a sorted set, and may store the result")
        .may_store(2),
    Spec::new("sort_ro", -2, "readonly", ONE_KEY, |a, l| sort(a, l, false))
        .about("generic", "7.0.0", O_SORT, "Sorts a list, a set or a sorted set"),
];

const O_SORT: &str = "O(N log N) where N is the number of elements";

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
    let run = repeatable(args, move |_, workspace, reply| {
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
        let (mut options, mut sort) = (OptionReader::new(args, 2), Self::default());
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
                sort.keeps_order |= !sort.by.insert(limits.pattern(options.next_arg())?).contains(&b'*');
            } else if options.take_with_operands("GET", 1) {
                sort.gets.push(limits.pattern(options.next_arg())?);
            } else {
                return Err(syntax());
            }
        }
        if sort.gets.is_empty() {
            sort.gets.push(Bytes::from_static(b"#"));
        }
        Ok(sort)
    }

    /// Sorts `from`, applies `LIMIT`, resolves each `GET` pattern for each element, and replies with the results or stores them.
    fn run(&self, from: &impl Collection, workspace: &mut Workspace<'_>, reply: &mut Reply<'_>) -> RunResult {
        workspace.charge_whole_collection(from)?;
        let indexes = if self.keeps_order {
            in_direction(0..from.len(), self.is_descending).collect()
        } else {
            self.order(from, workspace)?
        };
        let indexes = indexes.into_iter().skip(self.offset).take(self.count.unwrap_or(usize::MAX));
        let count = indexes.len().saturating_mul(self.gets.len());
        let mut wanted = indexes.flat_map(|index| self.gets.iter().map(move |pattern| (pattern, from.name(index))));
        let Some(target) = &self.target else {
            reply.array(count);
            return wanted.try_for_each(|(pattern, element)| {
                write_bounded_element(look_up(pattern, element, workspace)?.as_deref(), workspace, reply)
            });
        };
        let (mut elements, mut bytes) = (Vec::new(), 0);
        for (pattern, element) in wanted {
            let found = look_up(pattern, element, workspace)?.unwrap_or_default();
            bytes += found.len() + CELL_OVERHEAD_BYTES;
            workspace.reserve_element_memory(bytes)?;
            elements.push(found);
        }
        workspace.budget.pay(copy_steps(bytes))?;
        workspace.store(
            target,
            &List::default().spliced(0..0, elements.iter().map(|element| &**element)),
            "sortstore",
            reply,
        )
    }

    /// The indexes of the elements, in sorted order.
    fn order(&self, from: &impl Collection, workspace: &mut Workspace<'_>) -> RunResult<Vec<usize>> {
        let (mut rows, mut bytes) = (Vec::with_capacity(from.len()), 0);
        for (index, element) in from.names().enumerate() {
            let weight = look_up(self.by.as_deref().unwrap_or(b"#"), element, workspace)?;
            // The sort itself cannot be interrupted, and many elements may name the same long value. So bound and charge the bytes first.
            let length = weight.as_ref().map_or(0, Bytes::len);
            bytes += length;
            if bytes > REPLY_BYTES_MAX {
                return Err(ApiError::TooLarge(format!(
                    "SORT compares values of at most {REPLY_BYTES_MAX} bytes together"
                ))
                .into());
            }
            workspace.budget.pay(4 * length)?;
            let number = weight.as_deref().filter(|_| !self.is_alpha).map_or(Ok(0.0), number_of)?;
            rows.push((number, weight, index));
        }
        // A row is the number, the text it came from, and the element's index. With `ALPHA` all numbers are 0, so the texts decide.
        // Otherwise equal numbers are ordered by the elements themselves.
        rows.sort_by(|one, other| {
            let (one, other) = if self.is_descending { (other, one) } else { (one, other) };
            let texts = || if self.is_alpha { one.1.cmp(&other.1) } else { from.name(one.2).cmp(from.name(other.2)) };
            one.0.total_cmp(&other.0).then_with(texts)
        });
        Ok(rows.into_iter().map(|(.., index)| index).collect())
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
    workspace.budget.pay(ELEMENT_STEPS + pattern.len() + element.len())?;
    let mut halves = pattern.splitn(2, |byte| *byte == b'*');
    let Some((before, after)) = halves.next().zip(halves.next()) else {
        return Ok((pattern == b"#").then(|| Bytes::copy_from_slice(element)));
    };
    let arrow = memchr::memmem::find(after, b"->").filter(|arrow| arrow + 2 < after.len());
    let (after, field) = after.split_at(arrow.unwrap_or(after.len()));
    let value = workspace.load_undeclared(&[before, element, after].concat())?;
    if workspace.buffer.used_keys().len() > TRANSACTION_KEYS_MAX {
        return Err(ApiError::Invalid(format!(
            "SORT touches at most {TRANSACTION_KEYS_MAX} keys, with those that BY and GET name. Nothing was written: BY reads a key \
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

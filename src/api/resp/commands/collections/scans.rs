//! `HSCAN`, `SSCAN` and `ZSCAN`.
//!
//! Each call of a scan returns one *batch*: the names whose checksums lie between two cursors. A name's checksum is the same on every node,
//! whatever other elements are added or removed. So an element that exists throughout a scan is returned exactly once.
//!
//! - A *flat* collection is stored in one row, and a *paged* one, which is large, as a tree of rows.
//! - Work is charged to the command's budget before it is done, in *steps* of about a nanosecond.

use std::ops::{ControlFlow, Range};

use super::typed::{ELEMENT_STEPS, RunResult, check_reply_size, query};
use crate::api::admission::budget::copy_steps;
use crate::api::glob::Glob;
use crate::api::resp::args::{Args, Limits, OptionReader, Refusal};
use crate::api::resp::commands::database::{Scan, cursor};
use crate::api::resp::commands::spec::{O_REPLY_LENGTH, ONE_KEY, Spec};
use crate::api::resp::numbers::format_shortest;
use crate::api::resp::request::Request;
use crate::api::resp::workspace::Workspace;
use crate::collections::{Collection, Element, Hash, RawCollection, Set, SortedSet};

/// Each row is `Spec::new(name, arity, flag, key positions, parser)`; see `spec.rs`. A negative arity is a minimum. In a parser, `a` is the
/// arguments and `l` the size limits.
#[rustfmt::skip]
pub(in crate::api::resp::commands) static COMMANDS: &[Spec] = &[
    Spec::new("hscan", -3, "readonly", ONE_KEY, |a, l| scan::<Hash>(a, l, Some(|field| field.value.to_vec())))
        .about("hash", "2.8.0", O_REPLY_LENGTH, "Some fields with their values, and where to go on"),
    Spec::new("sscan", -3, "readonly", ONE_KEY, |a, l| scan::<Set>(a, l, None))
        .about("set", "2.8.0", O_REPLY_LENGTH, "Some members, and where to go on"),
    Spec::new("zscan", -3, "readonly", ONE_KEY, |a, l| scan::<SortedSet>(a, l, Some(|member| format_shortest(member.score).as_bytes().to_vec())))
        .about("sorted-set", "2.8.0", O_REPLY_LENGTH, "Some members with their scores, and where to go on"),
];

/// How many checksums there are.
const CHECKSUM_COUNT: u64 = 1 << 32;
/// Up to this many elements are returned as one batch, whatever `COUNT` says, as in Redis.
const SINGLE_BATCH_ELEMENTS_MAX: usize = 128;
/// Each batch of a scan of a flat collection checks every name, so the number of batches is limited and their size grows instead.
const BATCHES_MAX: usize = 64;
/// For a paged collection: the most elements that one batch checks, and roughly the most bytes that it returns.
const COUNT_MAX: usize = 100_000;
const BATCH_BYTES_MAX: usize = 16 * 1024 * 1024;

/// The cost of computing the checksum of one name.
const CHECKSUM_STEPS: usize = 32;

/// Produces the value or score that follows a name in the reply.
type ValueFormatter = fn(Element<'_>) -> Vec<u8>;

/// The range of checksums that covers about `count` of `length` names.
fn checksum_range(start: u64, count: usize, length: usize) -> Range<u64> {
    let batches = if length <= SINGLE_BATCH_ELEMENTS_MAX { 1 } else { length.div_ceil(count).min(BATCHES_MAX) };
    start..start.saturating_add(CHECKSUM_COUNT.div_ceil(batches as u64)).min(CHECKSUM_COUNT)
}

/// Parses `key cursor [MATCH pattern] [COUNT n] [NOVALUES | NOSCORES]`. `format_value` is `None` for a set, whose reply has only names.
fn scan<C: Collection>(
    args: Args<'_>,
    limits: Limits<'_>,
    format_value: Option<ValueFormatter>,
) -> Result<Request, Refusal> {
    let start = cursor(args.at(2))?;
    let options = Scan::parse(OptionReader::new(args, 3), limits, Some(C::KIND));
    let format_value = format_value.filter(|_| !options.as_ref().is_ok_and(|scan| scan.omits_values));
    let options = options.map(|scan| (scan.pattern.as_deref().map(Glob::new), scan.count));
    query(args, limits, move |collection: &C, _, workspace, reply| {
        // An error in the options is reported only if the collection has elements.
        let (glob, count) = match &options {
            _ if collection.is_empty() => (None, 1),
            Ok((glob, count)) => (glob.as_ref(), *count),
            Err(refusal) => return Err(refusal.clone().into()),
        };
        let (mut found, mut bytes) = (Vec::new(), 0);
        let next_cursor = visit_batch(collection, start, count, workspace, |element| {
            workspace.budget.charge(ELEMENT_STEPS)?;
            if glob.map_or(Ok(true), |glob| glob.matches(element.name, workspace.budget))? {
                bytes += element.name.len() + element.value.len();
                found.push(element.name.to_vec());
                found.extend(format_value.map(|format_value| format_value(element)));
            }
            Ok(bytes < BATCH_BYTES_MAX)
        })?;
        reply.array(2);
        reply.bulk(next_cursor.to_string().as_bytes());
        reply.array(found.len());
        found.iter().for_each(|item| reply.bulk(item));
        Ok(check_reply_size(reply)?)
    })
}

/// Passes the elements of the batch at `start` to `visit`, which returns whether the reply can take more. Returns the next cursor,
/// which is 0 after the last batch.
fn visit_batch<C: Collection>(
    collection: &C,
    start: u64,
    count: usize,
    workspace: &Workspace<'_>,
    mut visit: impl FnMut(Element<'_>) -> RunResult<bool>,
) -> RunResult<u64> {
    let RawCollection::Paged(paged) = collection.form() else {
        // A flat collection: compute the checksum of every name, and charge that work to the command's budget first.
        workspace.budget.charge(copy_steps(collection.bytes().len()) + CHECKSUM_STEPS * collection.len())?;
        let checksums = checksum_range(start, count, collection.len());
        let elements = (0..collection.len()).map(|index| collection.element(index));
        for element in elements.filter(|element| checksums.contains(&crc32c::crc32c(element.name).into())) {
            visit(element)?;
        }
        // The cursor wraps around to 0 after the last checksum.
        return Ok(checksums.end % CHECKSUM_COUNT);
    };
    // A paged collection is ordered by checksum, so the scan continues at the cursor.
    let Ok(start) = u32::try_from(start) else { return Ok(0) };
    let (mut elements_left, mut last_result) = (count.min(COUNT_MAX), Ok(true));
    let next_cursor = paged.scan(start, |element| {
        elements_left = elements_left.saturating_sub(1);
        if last_result.is_ok() {
            last_result = visit(element);
        }
        if elements_left > 0 && matches!(last_result, Ok(true)) {
            ControlFlow::Continue(())
        } else {
            ControlFlow::Break(())
        }
    });
    last_result.map(|_| next_cursor.map_or(0, u64::from))
}

//! `HSCAN`, `SSCAN` and `ZSCAN`.
//!
//! A page of a scan has the names whose checksums lie between two cursors. A name's checksum is the same on every node, whatever other
//! elements are added or removed. So an element that exists throughout a scan is returned exactly once.
//!
//! Such a page is one reply. It is unrelated to the pages of a *paged* collection, a large one that is stored as a tree of rows. A *flat*
//! collection is stored in one row.

use std::ops::{ControlFlow, Range};

use super::typed::{ELEMENT_STEPS, RunResult, check_reply_size, query};
use crate::api::admission::budget::copy_steps;
use crate::api::glob::Glob;
use crate::api::resp::args::{Args, Limits, OptionReader, Refusal};
use crate::api::resp::commands::database::{Scan, cursor};
use crate::api::resp::commands::spec::{O_REPLY_LENGTH, ONE_KEY, Spec};
use crate::api::resp::numbers::shortest;
use crate::api::resp::request::Request;
use crate::api::resp::workspace::Workspace;
use crate::collections::{Collection, Element, Form, Hash, Set, SortedSet};

#[rustfmt::skip]
pub(in crate::api::resp::commands) static COMMANDS: &[Spec] = &[
    Spec::new("hscan", -3, "readonly", ONE_KEY, |a, l| scan::<Hash>(a, l, Some(|field| field.value.to_vec())))
        .about("hash", "2.8.0", O_REPLY_LENGTH, "Some fields with their values, and where to go on"),
    Spec::new("sscan", -3, "readonly", ONE_KEY, |a, l| scan::<Set>(a, l, None))
        .about("set", "2.8.0", O_REPLY_LENGTH, "Some members, and where to go on"),
    Spec::new("zscan", -3, "readonly", ONE_KEY, |a, l| scan::<SortedSet>(a, l, Some(|member| shortest(member.score).as_bytes().to_vec())))
        .about("sorted-set", "2.8.0", O_REPLY_LENGTH, "Some members with their scores, and where to go on"),
];

/// How many checksums there are.
const CURSORS: u64 = 1 << 32;
/// Up to this many elements are returned as one page, whatever `COUNT` says, as in Redis.
const ONE_PAGE_MAX: usize = 128;
/// Each page of a scan of a flat collection checks every name, so the number of pages is limited and their size grows instead.
const PAGES_MAX: usize = 64;
/// For a paged collection: the most elements that one page of a scan checks, and roughly the most bytes that it returns.
const COUNT_MAX: usize = 100_000;
const PAGE_BYTES_MAX: usize = 16 * 1024 * 1024;

/// Produces the value or score that follows a name in the reply.
type ScanCompanion = fn(Element<'_>) -> Vec<u8>;

/// The range of checksums that covers about `count` of `length` names.
fn page(start: u64, count: usize, length: usize) -> Range<u64> {
    let pages = if length <= ONE_PAGE_MAX { 1 } else { length.div_ceil(count).min(PAGES_MAX) };
    start..start.saturating_add(CURSORS.div_ceil(pages as u64)).min(CURSORS)
}

/// Parses `key cursor [MATCH pattern] [COUNT n]`. `companion` is `None` for a set, whose reply has only names.
fn scan<C: Collection>(
    args: Args<'_>,
    limits: Limits<'_>,
    companion: Option<ScanCompanion>,
) -> Result<Request, Refusal> {
    // `false`: these commands have no `TYPE` option.
    let (start, options) = (cursor(args.at(2))?, Scan::parse(OptionReader::new(args, 3), limits, false));
    let options = options.map(|scan| (scan.pattern.as_deref().map(Glob::new), scan.count));
    query(args, limits, move |from: &C, _, workspace, reply| {
        // An error in the options is reported only if the collection has elements.
        let (glob, count) = if from.is_empty() { &(None, 1) } else { options.as_ref().map_err(Refusal::clone)? };
        let (mut found, mut bytes) = (Vec::new(), 0);
        let next = each_of_page(from, start, *count, workspace, |element| {
            workspace.budget.pay(ELEMENT_STEPS)?;
            if glob.as_ref().map_or(Ok(true), |glob| glob.matches(element.name, workspace.budget))? {
                bytes += element.name.len() + element.value.len();
                found.push(element.name.to_vec());
                found.extend(companion.map(|companion| companion(element)));
            }
            Ok(bytes < PAGE_BYTES_MAX)
        })?;
        reply.array(2);
        reply.bulk(next.to_string().as_bytes());
        reply.array(found.len());
        found.iter().for_each(|word| reply.bulk(word));
        Ok(check_reply_size(reply)?)
    })
}

/// Passes the elements of the page at `start` to `each`, which returns whether the reply can take more. Returns the next cursor,
/// which is 0 after the last page.
fn each_of_page<C: Collection>(
    from: &C,
    start: u64,
    count: usize,
    workspace: &Workspace<'_>,
    mut each: impl FnMut(Element<'_>) -> RunResult<bool>,
) -> RunResult<u64> {
    let Form::Paged(paged) = from.form() else {
        // A flat collection: compute the checksum of every name, and charge that work to the command's budget first.
        workspace.budget.pay(copy_steps(from.bytes().len()) + 32 * from.len())?;
        let page = page(start, count, from.len());
        let elements = (0..from.len()).map(|index| from.element(index));
        for element in elements.filter(|element| page.contains(&crc32c::crc32c(element.name).into())) {
            each(element)?;
        }
        return Ok(page.end % CURSORS);
    };
    // A paged collection is ordered by checksum, so the scan continues at the cursor.
    let Ok(start) = u32::try_from(start) else { return Ok(0) };
    let (mut left, mut ended) = (count.min(COUNT_MAX), Ok(true));
    let next = paged.scan(start, |element| {
        left = left.saturating_sub(1);
        if ended.is_ok() {
            ended = each(element);
        }
        if left > 0 && matches!(ended, Ok(true)) { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
    });
    ended.map(|_| next.map_or(0, u64::from))
}

//! `HSCAN`, `SSCAN` and `ZSCAN`.
//!
//! A page has the names whose checksums lie between two cursors. A name's checksum is the same on every node, whatever else comes
//! and goes: so an element that stays through a whole scan is answered exactly once.

use std::ops::Range;

use super::arguments::{OptionReader, refuse};
use super::typed::query;
use crate::api::budget::copy_steps;
use crate::api::glob::Glob;
use crate::api::resp::args::{Args, Limits, Refusal, integer, syntax, until_nul};
use crate::api::resp::commands::database::cursor;
use crate::api::resp::commands::spec::{O_LENGTH, ONE_KEY, Spec};
use crate::api::resp::numbers::shortest;
use crate::api::resp::reply::Reply;
use crate::api::resp::request::Request;
use crate::collections::{Collection, Hash, Set, SortedSet};

#[rustfmt::skip]
pub(in crate::api::resp::commands) static COMMANDS: &[Spec] = &[
    Spec::new("hscan", -3, "readonly", ONE_KEY, |a, l| scan::<Hash>(a, l, Some(value)))
        .about("hash", "2.8.0", O_LENGTH, "Some fields with their values, and where to go on"),
    Spec::new("sscan", -3, "readonly", ONE_KEY, |a, l| scan::<Set>(a, l, None))
        .about("set", "2.8.0", O_LENGTH, "Some members, and where to go on"),
    Spec::new("zscan", -3, "readonly", ONE_KEY, |a, l| scan::<SortedSet>(a, l, Some(score)))
        .about("sorted-set", "2.8.0", O_LENGTH, "Some members with their scores, and where to go on"),
];

/// How many checksums there are.
const CURSORS: u64 = 1 << 32;
/// So many elements are one page whatever `COUNT` says, as in Redis.
const ONE_PAGE_MAX: usize = 128;
/// Each page looks at every name, so pages grow with the collection.
const PAGES_MAX: usize = 64;

fn value(hash: &Hash, place: usize, reply: &mut Reply<'_>) {
    reply.bulk(hash.value(place));
}

fn score(set: &SortedSet, rank: usize, reply: &mut Reply<'_>) {
    reply.bulk(shortest(set.score(rank)).as_bytes());
}

fn pattern_and_count(args: Args<'_>, limits: Limits<'_>) -> Result<(Option<Glob>, usize), Refusal> {
    let (mut options, mut pattern, mut count) = (OptionReader::new(args, 3), None, 10);
    while options.left() > 0 {
        if options.takes("MATCH", 1) {
            pattern = Some(limits.pattern(options.word())?);
        } else if options.takes("COUNT", 1) {
            count = usize::try_from(integer(options.word())?).ok().filter(|count| *count > 0).ok_or_else(syntax)?;
        } else {
            return Err(syntax());
        }
    }
    Ok((pattern.as_deref().map(Glob::new), count))
}

/// The checksums of about `count` of `length` names.
fn page(start: u64, count: usize, length: usize) -> Range<u64> {
    let pages = if length <= ONE_PAGE_MAX { 1 } else { length.div_ceil(count).min(PAGES_MAX) };
    start..start.saturating_add(CURSORS.div_ceil(pages as u64)).min(CURSORS)
}

fn scan<C: Collection>(
    args: Args<'_>,
    limits: Limits<'_>,
    companion: Option<fn(&C, usize, &mut Reply<'_>)>,
) -> Result<Request, Refusal> {
    let Some(start) = cursor(until_nul(args.at(2))) else { return refuse("invalid cursor") };
    let options = pattern_and_count(args, limits);
    query(args, limits, move |from: &C, _, work, reply| {
        let (glob, count) = if from.is_empty() { &(None, 1) } else { options.as_ref().map_err(Refusal::clone)? };
        work.budget.pay(copy_steps(from.bytes().len()) + 32 * from.len())?;
        let (page, mut found) = (page(start, *count, from.len()), Vec::new());
        for (place, name) in from.names().enumerate().filter(|(_, name)| page.contains(&crc32c::crc32c(name).into())) {
            if glob.as_ref().map_or(Ok(true), |glob| glob.matches(name, work.budget))? {
                found.push(place);
            }
        }
        work.pay_each(found.len())?;
        reply.array(2);
        reply.bulk((page.end % CURSORS).to_string().as_bytes());
        reply.array(found.len() * companion.map_or(1, |_| 2));
        for place in found {
            reply.bulk(from.name(place));
            if let Some(answer) = companion {
                answer(from, place, reply);
            }
        }
        Ok(())
    })
}

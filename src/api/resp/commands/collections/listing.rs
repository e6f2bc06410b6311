//! Writes the elements of a collection to a reply. `places` are indexes of elements in the collection.

use std::ops::{ControlFlow, Range};

use super::typed::{ELEMENT_STEPS, Ran};
use crate::api::admission::budget::copy_steps;
use crate::api::admission::work_memory::MemoryUse;
use crate::api::resp::operation::Workspace;
use crate::api::resp::reply::{REPLY_BYTES_MAX, Reply, check_reply_bytes};
use crate::collections::{Collection, Element, Set, SortedSet};

/// A range of indexes in a collection, and whether to go through it in reverse.
pub(super) type Listed = (Range<usize>, bool);

pub(super) fn all_of(collection: &impl Collection) -> Listed {
    (0..collection.len(), false)
}

/// `places` in ascending or descending order.
pub(super) fn directed(places: Range<usize>, is_reverse: bool) -> impl ExactSizeIterator<Item = usize> + Clone {
    let Range { start, end } = places;
    places.map(move |place| if is_reverse { end - 1 - (place - start) } else { place })
}

/// Writes each element at `places` to the reply. For a paged collection it stops once the reply is too long, which the caller has to
/// [check](super::typed::check_listed).
pub(super) fn list_each(
    from: &impl Collection,
    (places, is_reverse): Listed,
    reply: &mut Reply<'_>,
    answer: impl Fn(Element<'_>, &mut Reply<'_>),
) {
    let is_bounded = from.is_paged();
    from.walk(places, is_reverse, |element| {
        answer(element, reply);
        if is_bounded && reply.bytes() > REPLY_BYTES_MAX { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
    });
}

/// Writes the elements in `span` as an array, without a hash's values or a sorted set's scores.
pub(super) fn names(from: &impl Collection, span: Listed, reply: &mut Reply<'_>) {
    reply.array(span.0.len());
    list_each(from, span, reply, |element, reply| reply.bulk(element.name));
}

/// Writes one element, and checks the reply's size. For replies that can repeat elements without limit.
pub(super) fn bounded_bulk(element: Option<&[u8]>, work: &Workspace<'_>, reply: &mut Reply<'_>) -> Ran {
    let length = element.map_or(0, <[u8]>::len);
    check_reply_bytes(reply.bytes() + length)?;
    // Account for the reply's memory, and charge the work to the command's CPU budget.
    work.hold(MemoryUse::Reply, reply.bytes() + length)?;
    work.budget.pay(ELEMENT_STEPS + copy_steps(length))?;
    reply.bulk_or_nil(element);
    Ok(())
}

/// Writes all members of a set. A small set of integers is listed in numeric order, as Redis does.
pub(super) fn members(set: &Set, reply: &mut Reply<'_>) {
    reply.set(set.len());
    match set.as_few_integers() {
        Some(places) => places.into_iter().for_each(|place| reply.bulk(set.name(place))),
        None => list_each(set, all_of(set), reply, |member, reply| reply.bulk(member.name)),
    }
}

/// Writes the members of a sorted set in `span`, each with its score if `with_scores` is set.
pub(super) fn scored(set: &SortedSet, span: Listed, with_scores: bool, reply: &mut Reply<'_>) {
    let answer = begin_scored(span.0.len(), with_scores, reply);
    list_each(set, span, reply, |member, reply| answer(member.score, member.name, reply));
}

/// Begins a reply with this many members of a sorted set. Returns the function that writes each member.
pub(super) fn begin_scored(count: usize, with_scores: bool, reply: &mut Reply<'_>) -> fn(f64, &[u8], &mut Reply<'_>) {
    if !with_scores {
        reply.array(count);
        return |_, member, reply| reply.bulk(member);
    }
    reply.pairs(count);
    |score, member, reply| {
        reply.pair();
        reply.bulk(member);
        reply.double(score);
    }
}

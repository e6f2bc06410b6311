//! Writes the elements of a collection to a reply.

use std::ops::{ControlFlow, Range};

use super::typed::{ELEMENT_STEPS, RunResult};
use crate::api::admission::budget::copy_steps;
use crate::api::admission::work_memory::MemoryUse;
use crate::api::resp::reply::{REPLY_BYTES_MAX, Reply, check_reply_bytes};
use crate::api::resp::workspace::Workspace;
use crate::collections::{Collection, Element, Set, SortedSet};

/// A range of indexes in a collection, and the direction in which to go through it.
pub(super) struct IndexSpan {
    pub(super) indexes: Range<usize>,
    pub(super) is_reverse: bool,
}

impl IndexSpan {
    pub(super) fn forward(indexes: Range<usize>) -> Self {
        Self { indexes, is_reverse: false }
    }

    pub(super) fn all(collection: &impl Collection) -> Self {
        Self::forward(0..collection.len())
    }

    pub(super) fn len(&self) -> usize {
        self.indexes.len()
    }
}

/// `indexes` in ascending or descending order.
pub(super) fn in_direction(indexes: Range<usize>, is_reverse: bool) -> impl ExactSizeIterator<Item = usize> + Clone {
    let Range { start, end } = indexes;
    indexes.map(move |index| if is_reverse { end - 1 - (index - start) } else { index })
}

/// Writes each element in the span to the reply. For a paged collection it stops once the reply is too long, which the caller has to
/// [check](super::typed::check_reply_size).
pub(super) fn write_each(
    from: &impl Collection,
    IndexSpan { indexes, is_reverse }: IndexSpan,
    reply: &mut Reply<'_>,
    write_element: impl Fn(Element<'_>, &mut Reply<'_>),
) {
    let is_bounded = from.is_paged();
    from.walk(indexes, is_reverse, |element| {
        write_element(element, reply);
        if is_bounded && reply.bytes() > REPLY_BYTES_MAX { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
    });
}

/// Writes the elements in `span` as an array, without a hash's values or a sorted set's scores.
pub(super) fn write_elements(from: &impl Collection, span: IndexSpan, reply: &mut Reply<'_>) {
    reply.array(span.len());
    write_each(from, span, reply, |element, reply| reply.bulk(element.name));
}

/// Writes one element, and checks the reply's size. For replies that can repeat elements without limit.
pub(super) fn write_bounded_element(
    element: Option<&[u8]>,
    workspace: &Workspace<'_>,
    reply: &mut Reply<'_>,
) -> RunResult {
    let length = element.map_or(0, <[u8]>::len);
    check_reply_bytes(reply.bytes() + length)?;
    // Account for the reply's memory, and charge the work to the command's CPU budget.
    workspace.reserve_memory(MemoryUse::Reply, reply.bytes() + length)?;
    workspace.budget.charge(ELEMENT_STEPS + copy_steps(length))?;
    reply.bulk_or_nil(element);
    Ok(())
}

/// Writes all members of a set. A small set of integers is listed in numeric order, as Redis does.
pub(super) fn write_members(set: &Set, reply: &mut Reply<'_>) {
    reply.set(set.len());
    match set.indexes_in_numeric_order() {
        Some(indexes) => indexes.into_iter().for_each(|index| reply.bulk(set.name(index))),
        None => write_each(set, IndexSpan::all(set), reply, |member, reply| reply.bulk(member.name)),
    }
}

/// Writes the members of a sorted set in `span`, each with its score if `with_scores` is set.
pub(super) fn write_scored_members(set: &SortedSet, span: IndexSpan, with_scores: bool, reply: &mut Reply<'_>) {
    let write_element = begin_scored(span.len(), with_scores, reply);
    write_each(set, span, reply, |member, reply| write_element(member.score, member.name, reply));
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

//! Elements in replies.

use std::ops::Range;

use super::typed::{ELEMENT_STEPS, Ran};
use crate::api::budget::copy_steps;
use crate::api::resp::operation::Workspace;
use crate::api::resp::reply::{Reply, check_reply_bytes};
use crate::collections::{Collection as _, Set};

/// `places` upward, or downward.
pub(super) fn directed(places: Range<usize>, is_reverse: bool) -> impl ExactSizeIterator<Item = usize> + Clone {
    let Range { start, end } = places;
    places.map(move |place| if is_reverse { end - 1 - (place - start) } else { place })
}

pub(super) fn bulks<'a>(elements: impl ExactSizeIterator<Item = &'a [u8]>, reply: &mut Reply<'_>) {
    reply.array(elements.len());
    elements.for_each(|element| reply.bulk(element));
}

/// An element of a reply that may repeat elements without end.
pub(super) fn bounded_bulk(element: Option<&[u8]>, work: &Workspace<'_>, reply: &mut Reply<'_>) -> Ran {
    let length = element.map_or(0, <[u8]>::len);
    check_reply_bytes(reply.bytes() + length)?;
    work.budget.pay(ELEMENT_STEPS + copy_steps(length))?;
    reply.bulk_or_nil(element);
    Ok(())
}

pub(super) fn members(set: &Set, reply: &mut Reply<'_>) {
    reply.set(set.len());
    match set.as_few_integers() {
        Some(places) => places.into_iter().for_each(|place| reply.bulk(set.name(place))),
        None => set.names().for_each(|member| reply.bulk(member)),
    }
}

pub(super) fn scored<'a>(
    entries: impl ExactSizeIterator<Item = (f64, &'a [u8])>,
    with_scores: bool,
    reply: &mut Reply<'_>,
) {
    if !with_scores {
        return bulks(entries.map(|(_, member)| member), reply);
    }
    reply.pairs(entries.len());
    for (score, member) in entries {
        reply.pair();
        reply.bulk(member);
        reply.double(score);
    }
}

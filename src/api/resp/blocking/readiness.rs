//! Estimates from this node's copy which blocked clients (*waiters*) a key can serve. The copy may lag, so only a *try*, a non-blocking run
//! of the client's command, gives the real answer.

use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;

use crate::api::admission::budget::{Budget, SLICE_STEPS};
use crate::api::execution::command::Address;
use crate::api::execution::pages::{PageReader, WrittenPages};
use crate::api::execution::service::Service;
use crate::api::resp::wait::{Awaited, Wait};
use crate::collections::paged::PageSource;
use crate::collections::stream::{Stream, StreamId};
use crate::collections::{self, Collection as _, RawCollection};
use crate::types::{Key, Value, ValueType};

/// What a key still has to offer to the next waiter.
#[derive(Default)]
pub(super) struct Readiness<'a> {
    /// For a list or a sorted set: its type, and the number of elements left.
    elements: Option<(ValueType, usize)>,
    /// For a stream: the id of its last entry.
    last_entry: StreamId,
    /// The number of undelivered entries of each consumer group. A group that is missing here no longer exists, which ends the wait of
    /// its consumers.
    undelivered: BTreeMap<&'a [u8], usize>,
}

impl<'a> Readiness<'a> {
    /// What the key offers, given its current `value`. `waits` says what its waiters wait for, and so which parts of a stream to
    /// read.
    pub(super) fn new(
        service: &Arc<Service>,
        address: &Address,
        value: Option<&Value>,
        waits: impl Iterator<Item = &'a Wait>,
    ) -> Self {
        match value.filter(|value| value.is_collection()) {
            None => Self::default(),
            Some(value) if value.value_type() == ValueType::Stream => Self::of_stream(service, address, value, waits),
            Some(value) => {
                // A malformed collection has no length. Allow one try, which reports the error to its client.
                let length = collections::count_elements(value).unwrap_or(1);
                Self { elements: Some((value.value_type(), length)), ..Self::default() }
            }
        }
    }

    fn of_stream(
        service: &Arc<Service>,
        address: &Address,
        value: &Value,
        waits: impl Iterator<Item = &'a Wait>,
    ) -> Self {
        let (stream, page_reader) = open_stream(service, address, value);
        // Look up only what some waiter needs, and that only once. A group's count is `None` if there is no such group.
        let (mut groups, mut last_entry) = (BTreeMap::new(), None);
        for wait in waits {
            match &wait.awaited {
                Awaited::Undelivered { group, .. } => {
                    let count_undelivered = || Some(stream.entries_after(stream.group(group)?.last_delivered_id).len());
                    groups.entry(group.as_slice()).or_insert_with(count_undelivered);
                }
                Awaited::EntryAfter(_) if last_entry.is_none() => last_entry = Some(stream.last_entry_id()),
                Awaited::EntryAfter(_) | Awaited::Element(_) => {}
            }
        }
        let has_missed_pages = page_reader.check().is_err();
        if has_missed_pages {
            // What was looked up is unreliable. Assume that each group has one entry, and take the last id from the stream's header. The
            // tries that this causes fetch the missing pages.
            let undelivered = groups.into_keys().map(|group| (group, 1)).collect();
            return Self { elements: None, last_entry: stream.header().last_id, undelivered };
        }
        let undelivered = groups.into_iter().filter_map(|(group, count)| Some((group, count?))).collect();
        Self { elements: None, last_entry: last_entry.unwrap_or_default(), undelivered }
    }

    /// Whether a try on `key` is likely to find something.
    pub(super) fn can_serve(&self, wait: &Wait, key: &Key) -> bool {
        match &wait.awaited {
            Awaited::Element(wanted) => self.elements.is_some_and(|(kind, left)| kind == *wanted && left > 0),
            // `XREAD`: the waiter has one id for each of its keys, and waits for a later entry. The id for `$` is set before it waits.
            Awaited::EntryAfter(ids) => {
                let has_newer_entry = |id: &StreamId| *id < self.last_entry;
                wait.keys
                    .iter()
                    .zip(&**ids)
                    .any(|(waited_key, id)| waited_key == key && id.after.get().is_some_and(has_newer_entry))
            }
            Awaited::Undelivered { group, .. } => self.undelivered.get(group.as_slice()) != Some(&0),
        }
    }

    /// Subtracts what this waiter's try will take.
    pub(super) fn deduct(&mut self, wait: &Wait) {
        let (left, taken) = match &wait.awaited {
            Awaited::Element(_) => (self.elements.as_mut().map(|(_, left)| left), 1),
            // A plain read leaves the entries for the other waiters.
            Awaited::EntryAfter(_) => return,
            Awaited::Undelivered { group, count } => (self.undelivered.get_mut(group.as_slice()), *count),
        };
        if let Some(left) = left {
            *left = left.saturating_sub(taken);
        }
    }
}

/// Whether a try of this one waiter is likely to find something in a key with this `value`.
pub(in crate::api::resp) fn is_ready(
    service: &Arc<Service>,
    address: &Address,
    value: Option<&Value>,
    wait: &Wait,
) -> bool {
    Readiness::new(service, address, value, std::iter::once(wait)).can_serve(wait, &address.key)
}

/// Opens a stream in this node's copy. A large stream is stored in several rows, its *pages*. A page that cannot be read is no error at
/// first: the returned reader records it, and has to be checked after the stream was used.
fn open_stream(service: &Arc<Service>, address: &Address, value: &Value) -> (Stream, Rc<PageReader>) {
    let budget = Budget::of_steps(SLICE_STEPS);
    let reader =
        PageReader::new(&service.resources_without_page_limit(&address.shard), WrittenPages::default(), &budget);
    let form = RawCollection::open(value, || Rc::clone(&reader) as Rc<dyn PageSource>).unwrap_or_default();
    (Stream::of(form), reader)
}

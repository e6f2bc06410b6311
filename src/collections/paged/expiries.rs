//! The times at which the fields of a large hash expire: its second tree, with two cells for each such field.
//!
//! ```text
//!   0 │ time, 8 bytes │ name            the first half of the tree is in the order of expiry
//!   1 │ a named cell, with the time     the second half is for finding a field's time
//! ```
//!
//! Times are in milliseconds, counted from the origin in the head's summary (`FieldTimes`), and stored so that they sort by their bytes.
//! A field whose time the summary has passed is *hidden*: it stays in both trees until it is purged, and nothing shows it. So any number of
//! fields expire by one write of the head. A hash keeps this tree for as long as it has pages.

use std::cell::OnceCell;
use std::ops::ControlFlow;

use super::Paged;
use super::named_cells::named_cell;
use super::tree::Tree;
use crate::collections::cells::partition;
use crate::types::FieldTimes;

const BY_TIME: u8 = 0;
const BY_NAME: u8 = 1;
const SIGN: u64 = 1 << 63;

#[derive(Debug, Clone)]
pub(super) struct ExpiryIndex {
    pub(super) tree: Tree,
    /// The tree has no root page yet.
    pub(super) is_new: bool,
    origin: i64,
    /// `None` if no field is hidden.
    expired_up_to: Option<i64>,
    hidden_count: OnceCell<usize>,
    /// The indexes of the hidden fields in the tree of fields, in order.
    hidden_indexes: OnceCell<Vec<usize>>,
}

fn encode_time(stored: i64) -> [u8; 8] {
    (stored.cast_unsigned() ^ SIGN).to_be_bytes()
}

fn decode_time(bytes: [u8; 8]) -> i64 {
    (u64::from_be_bytes(bytes) ^ SIGN).cast_signed()
}

/// The two cells of a field with this stored time.
pub(super) fn cells_of(name: &[u8], stored: i64) -> [Vec<u8>; 2] {
    let time = encode_time(stored);
    [[&[BY_TIME][..], &time, name].concat(), [&[BY_NAME][..], &named_cell(name, &time)].concat()]
}

/// The stored time and the name in a cell of the first half.
fn time_and_name(cell: &[u8]) -> Option<(i64, &[u8])> {
    let (time, name) = cell.strip_prefix(&[BY_TIME])?.split_first_chunk()?;
    Some((decode_time(*time), name))
}

impl ExpiryIndex {
    pub(super) fn open(tree: Tree, summary: FieldTimes) -> Self {
        let expired_up_to = summary.hides_fields().then_some(summary.expired_up_to);
        Self { is_new: false, origin: summary.origin, expired_up_to, ..Self::new(tree) }
    }

    fn new(tree: Tree) -> Self {
        Self {
            tree,
            is_new: true,
            origin: 0,
            expired_up_to: None,
            hidden_count: OnceCell::new(),
            hidden_indexes: OnceCell::new(),
        }
    }

    /// How many fields have a time.
    fn len(&self) -> usize {
        self.tree.len() / 2
    }

    fn stored_time_of(&self, name: &[u8]) -> Option<i64> {
        let (_, time) = self.tree.seek(&[&[BY_NAME][..], &named_cell(name, &[])].concat());
        Some(decode_time(time?.try_into().ok()?))
    }

    fn time_of(&self, name: &[u8]) -> Option<i64> {
        Some(self.stored_time_of(name)?.saturating_add(self.origin))
    }

    /// The time of the field that expires as the `rank`th.
    fn time_at(&self, rank: usize) -> i64 {
        time_and_name(self.tree.get(rank)).map_or(FieldTimes::NEVER, |(time, _)| time.saturating_add(self.origin))
    }

    /// How many fields expire by this time.
    fn count_up_to(&self, time: i64) -> usize {
        let after = encode_time(time.saturating_sub(self.origin).saturating_add(1));
        self.tree.rank(&[&[BY_TIME][..], &after].concat()).min(self.len())
    }

    pub(super) fn hidden_count(&self) -> usize {
        self.expired_up_to.map_or(0, |up_to| *self.hidden_count.get_or_init(|| self.count_up_to(up_to)))
    }

    pub(super) fn hides(&self, name: &[u8]) -> bool {
        self.expired_up_to.is_some_and(|up_to| self.time_of(name).is_some_and(|time| time <= up_to))
    }

    /// Passes the names of hidden fields to `visit`, the earliest first.
    fn visit_hidden(&self, mut visit: impl FnMut(&[u8]) -> ControlFlow<()>) {
        let is_reverse = false;
        self.tree
            .walk(0..self.hidden_count(), is_reverse, &mut |cell| visit(time_and_name(cell).unwrap_or_default().1));
    }

    /// A copy with these times. No name may come twice.
    pub(super) fn with_times<'a>(&self, times: impl IntoIterator<Item = (&'a [u8], Option<i64>)>) -> Self {
        let mut cells = Vec::new();
        for (name, time) in times {
            let (old, new) = (self.stored_time_of(name), time.map(|time| time.saturating_sub(self.origin)));
            for (stored, is_inserted) in [(old, false), (new, true)].into_iter().filter(|_| old != new) {
                cells.extend(
                    stored.into_iter().flat_map(|stored| cells_of(name, stored)).map(|cell| (cell, is_inserted)),
                );
            }
        }
        let changed = Self::new(self.tree.with_sorted_cells(cells));
        Self { is_new: self.is_new, origin: self.origin, expired_up_to: self.expired_up_to, ..changed }
    }

    /// The summary for the head of a hash that stores so many fields.
    pub(super) fn summary(&self, fields: usize) -> FieldTimes {
        let mut rank = self.hidden_count();
        let expired_up_to = self.expired_up_to.filter(|_| rank > 0).unwrap_or(FieldTimes::NONE_EXPIRED);
        let upcoming = [(); 4].map(|()| {
            let time = self.time_at(rank);
            if time != FieldTimes::NEVER {
                rank = self.count_up_to(time);
            }
            time
        });
        let last = if self.len() < fields { FieldTimes::NEVER } else { self.time_at(self.len().saturating_sub(1)) };
        FieldTimes { origin: self.origin, expired_up_to, first: self.time_at(0), upcoming, last, key_expiry: None }
    }
}

impl Paged {
    pub(in crate::collections) fn has_expiry_index(&self) -> bool {
        self.expiries.is_some()
    }

    pub(in crate::collections) fn hides_fields(&self) -> bool {
        self.hidden_count() > 0
    }

    pub(super) fn hidden_count(&self) -> usize {
        self.expiries.as_ref().map_or(0, ExpiryIndex::hidden_count)
    }

    pub(super) fn hides(&self, name: &[u8]) -> bool {
        self.expiries.as_ref().is_some_and(|index| index.hides(name))
    }

    /// The indexes of the hidden fields in the tree of fields. Finding them costs a search for each.
    pub(super) fn hidden_indexes(&self) -> &[usize] {
        let Some(index) = &self.expiries else { return &[] };
        index.hidden_indexes.get_or_init(|| {
            let mut indexes = Vec::new();
            index.visit_hidden(|name| {
                indexes.push(self.tree.rank(&named_cell(name, &[])));
                ControlFlow::Continue(())
            });
            indexes.sort_unstable();
            indexes
        })
    }

    /// The index in the tree of the element that has this index among those that are not hidden.
    pub(super) fn stored_index(&self, index: usize) -> usize {
        let hidden = self.hidden_indexes();
        let is_before = |nth: usize| hidden.get(nth).is_some_and(|stored| stored.saturating_sub(nth) <= index);
        index.saturating_add(partition(hidden.len(), is_before))
    }

    pub(in crate::collections) fn expiry_of(&self, name: &[u8]) -> Option<i64> {
        let index = self.expiries.as_ref()?;
        index.time_of(name).filter(|time| Some(*time) > index.expired_up_to)
    }

    /// A copy in which these fields expire at these times. No name may come twice.
    pub(in crate::collections) fn with_expiries<'a>(
        &self,
        times: impl IntoIterator<Item = (&'a [u8], Option<i64>)>,
    ) -> Self {
        let index =
            self.expiries.clone().unwrap_or_else(|| ExpiryIndex::new(self.tree.empty_sibling())).with_times(times);
        Self { expiries: (!index.is_new || index.len() > 0).then_some(index), ..self.clone() }
    }

    /// A copy without the first `count_max` hidden fields, or fewer if their values have more than `bytes_max`.
    pub(in crate::collections) fn purged(&self, count_max: usize, bytes_max: usize) -> Self {
        let (mut names, mut bytes) = (Vec::new(), 0);
        self.expiries.iter().for_each(|index| {
            index.visit_hidden(|name| {
                bytes += name.len() + self.tree.value_of(name).map_or(0, <[u8]>::len);
                names.push(name.to_vec());
                if names.len() < count_max && bytes < bytes_max {
                    ControlFlow::Continue(())
                } else {
                    ControlFlow::Break(())
                }
            });
        });
        self.with_entries(names.iter().map(|name| (name.as_slice(), None)))
    }
}

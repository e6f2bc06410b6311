//! Lookup by name in the tree of a large collection: the fields of a hash, and the members of a set or of a sorted set. Each is one *cell*,
//! a byte string that begins with a checksum:
//!
//! ```text
//!   CRC-32C of the name, 4 bytes │ length of the name, 4 bytes │ name │ value
//! ```
//!
//! The cells are sorted by these bytes. So a checksum is a scan cursor that stays valid, whatever is added or removed.

use std::ops::ControlFlow;

use super::changes::ChangesBuilder;
use super::tree::Tree;
use crate::collections::cells::{from_be_u32, to_u32};

pub(super) fn named_cell(name: &[u8], value: &[u8]) -> Vec<u8> {
    [&crc32c::crc32c(name).to_be_bytes(), &to_u32(name.len()).to_be_bytes(), name, value].concat()
}

pub(super) fn name_and_value(cell: &[u8]) -> (&[u8], &[u8]) {
    let &[_, _, _, _, a, b, c, d, ref rest @ ..] = cell else { return (&[], &[]) };
    rest.split_at_checked(from_be_u32([a, b, c, d])).unwrap_or_default()
}

impl Tree {
    /// The index at which the cell that begins with `start` is or would be inserted, and the rest of that cell if it exists.
    pub(super) fn seek(&self, start: &[u8]) -> (usize, Option<&[u8]>) {
        let index = self.rank(start);
        (index, self.get(index).strip_prefix(start))
    }

    pub(in crate::collections) fn value_of(&self, name: &[u8]) -> Option<&[u8]> {
        // A cell with an empty value is the prefix of the name's cell, so the rest of that cell is the value.
        self.seek(&named_cell(name, &[])).1
    }

    /// A copy with these values. A name without a value is removed. If a name appears twice, the last one counts.
    pub(super) fn with_entries<'a, V: AsRef<[u8]>>(
        &self,
        named: impl IntoIterator<Item = (&'a [u8], Option<V>)>,
    ) -> Self {
        let mut named: Vec<_> = named.into_iter().map(|(name, value)| (named_cell(name, &[]), value)).collect();
        // The sort is stable and `dedup_by` keeps the first of equal names, so reversing makes the last one count.
        named.reverse();
        named.sort_by(|one, other| one.0.cmp(&other.0));
        named.dedup_by(|earlier, later| earlier.0 == later.0);
        let mut changes = ChangesBuilder::default();
        for (mut cell, value) in named {
            let ((index, old), value) = (self.seek(&cell), value.as_ref().map(AsRef::as_ref));
            if old == value {
                continue;
            }
            changes.remove(index..index + usize::from(old.is_some()));
            if let Some(value) = value {
                cell.extend_from_slice(value);
                changes.push(&cell);
            }
        }
        self.changed(&changes.finish())
    }

    /// Passes the cells whose checksums are at least `start` to `visit`. If `visit` breaks, the cells that share the last checksum are
    /// still visited. Returns the checksum to continue with, if any cells are left.
    pub(super) fn scan(&self, start: u32, mut visit: impl FnMut(&[u8]) -> ControlFlow<()>) -> Option<u32> {
        let (mut is_full, mut last, mut next) = (false, None, None);
        // Walk forwards (`false`: not in reverse). `is_full` records that `visit` has asked to stop.
        self.walk(self.rank(&start.to_be_bytes())..self.len(), false, &mut |cell| {
            let checksum = cell.first_chunk().copied().map(u32::from_be_bytes);
            if is_full && checksum != last {
                next = checksum;
                return ControlFlow::Break(());
            }
            (is_full, last) = (visit(cell).is_break() || is_full, checksum);
            ControlFlow::Continue(())
        });
        next
    }
}

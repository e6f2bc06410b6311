//! A large stream, stored in pages: one tree of *cells* (byte strings) that sort by their bytes. The first cell, the header, is stored in
//! the key's own row and not in the tree. So an index in the stream is one more than in the tree.

use bytes::Bytes;

use super::Paged;
use super::changes::ChangesBuilder;
use crate::collections::cells::Splice;

impl Paged {
    /// How many cells are less than `probe`, which must sort after the header.
    pub(in crate::collections) fn rank_of_cell(&self, probe: &[u8]) -> usize {
        1 + self.tree.rank(probe)
    }

    /// A copy with a new header, and with these changes to the cells after it. The changes have to be in order.
    pub(in crate::collections) fn with_cells<'a>(
        &self,
        header: Bytes,
        splices: impl Iterator<Item = Splice<'a>>,
    ) -> Self {
        let mut changes = ChangesBuilder::default();
        for Splice { range, cell, .. } in splices {
            changes.remove(range.start.saturating_sub(1)..range.end.saturating_sub(1));
            cell.into_iter().for_each(|cell| changes.push(cell));
        }
        Self { stream_header: Some(header), ..self.with_tree(self.tree.changed(&changes.finish())) }
    }
}

//! Finds the large collections of which a file has the head, but not all pages. Only a file that has lost rows has any.

use std::cell::OnceCell;
use std::collections::BTreeSet;
use std::rc::Rc;

use super::Shard;
use crate::collections::RawCollection;
use crate::collections::paged::{PageRef, PageSource, TreeNode};
use crate::store::Error;
use crate::types::Key;

/// The bounds on the rows that are in memory at once.
const ROWS_MAX: usize = 4_096;
const BYTES_MAX: usize = 1024 * 1024;

/// The pages in the file, even while clients cannot read it.
struct StoredPages {
    shard: Shard,
    failure: OnceCell<Error>,
}

impl PageSource for StoredPages {
    fn page(&self, wanted: PageRef, _is_pinned: bool) -> Option<TreeNode> {
        let row = self.shard.stored_without_caching(&wanted.key()).map_err(|error| self.failure.set(error)).ok()??;
        wanted.decode(&row.into_row()?.value.into_bytes())
    }
}

impl Shard {
    /// Reads all rows. Blocking.
    pub(crate) fn torn_collections(&self) -> Result<BTreeSet<Key>, Error> {
        let pages = Rc::new(StoredPages { shard: self.clone_with_file(), failure: OnceCell::new() });
        let (mut torn, mut after) = (BTreeSet::new(), None);
        loop {
            let rows = self.committed_rows_after(after, ROWS_MAX, BYTES_MAX)?;
            after = rows.last().map(|(key, _)| key.clone());
            for (key, row) in rows {
                let Some(head) = row.op.value().filter(|value| value.is_paged()) else { continue };
                let opened = RawCollection::open(head, || Rc::clone(&pages) as Rc<dyn PageSource>);
                if !matches!(opened, Ok(RawCollection::Paged(paged)) if paged.has_all_pages()) {
                    torn.insert(key);
                }
            }
            if after.is_none() {
                return pages.failure.get().cloned().map_or(Ok(torn), Err);
            }
        }
    }
}

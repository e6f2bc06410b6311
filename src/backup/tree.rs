//! Reads a large collection from a backup, in chunks of elements. Such a collection is a tree of *pages*, each a row of its own, and its
//! key's row is the *head*. Every function here blocks.
//!
//! A restore writes the elements anew, never the pages as they are. The cluster may still have other versions of pages under the same keys,
//! or be deleting them.

use std::cell::RefCell;
use std::rc::Rc;
use std::sync::Arc;

use bytes::Bytes;

use super::error::BackupError;
use crate::collections::paged::{PageRef, PageSource, TreeNode};
use crate::collections::{self, RawCollection};
use crate::types::{Key, Kind, Value, ValueType};

type ReadPage = dyn Fn(&Key) -> Result<Option<Bytes>, BackupError> + Send + Sync;

/// A collection's head, and a way to read its pages.
#[derive(Clone)]
pub struct SavedTree {
    head: Value,
    read: Arc<ReadPage>,
}

fn damaged(why: impl std::fmt::Display) -> BackupError {
    BackupError::Damaged { object: "the collection".to_owned(), why: why.to_string() }
}

impl SavedTree {
    /// `read` gives the value of an internal key of the head's shard.
    pub fn new(head: Value, read: impl Fn(&Key) -> Result<Option<Bytes>, BackupError> + Send + Sync + 'static) -> Self {
        Self { head, read: Arc::new(read) }
    }

    #[must_use]
    pub fn value_type(&self) -> ValueType {
        self.head.value_type()
    }

    /// Like [`Self::value_type`], but a stream counts as a list.
    #[must_use]
    pub fn kind(&self) -> Kind {
        self.head.kind()
    }

    /// A chunk of elements from index `start` on, as a validated, flat collection, and the start of the next chunk, if any.
    /// [`BackupError::Damaged`] concerns this collection alone.
    pub fn chunk_at(&self, start: usize) -> Result<(Value, Option<usize>), BackupError> {
        let (kind, pages) =
            (self.value_type(), Rc::new(SavedPages { read: Arc::clone(&self.read), fault: RefCell::new(None) }));
        let form = RawCollection::open(&self.head, || Rc::clone(&pages) as Rc<dyn PageSource>).map_err(damaged)?;
        let (portion, next_start) = form.chunk_at(kind, start);
        // A page that could not be read gives a wrong chunk and no error, so check whether `pages` has recorded one.
        pages.fault.take().map_or(Ok(()), Err)?;
        // This also refuses an empty chunk, so every call makes progress.
        collections::check(kind, portion.bytes()).map_err(damaged)?;
        Ok((Value::from(portion.bytes().clone()).with_type(kind), (next_start < form.len(kind)).then_some(next_start)))
    }
}

struct SavedPages {
    read: Arc<ReadPage>,
    /// The first error. No page is read after it.
    fault: RefCell<Option<BackupError>>,
}

impl SavedPages {
    fn open(&self, wanted: PageRef) -> Result<TreeNode, BackupError> {
        let key = wanted.key();
        let missing = |how| {
            damaged(format!("its page {} is {how}; take it from another backup", key.as_str().trim_matches('\0')))
        };
        let page = (self.read)(&key)?.ok_or_else(|| missing("missing"))?;
        wanted.decode(&page).ok_or_else(|| missing("of another version"))
    }
}

impl PageSource for SavedPages {
    fn page(&self, wanted: PageRef, _: bool) -> Option<TreeNode> {
        if self.fault.borrow().is_some() {
            return None;
        }
        self.open(wanted).map_err(|why| self.fault.replace(Some(why))).ok()
    }
}

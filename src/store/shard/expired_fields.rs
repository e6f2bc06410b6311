//! The write that removes the expired fields of a hash.
//!
//! Nothing shows them any more, so this is an ordinary write of the hash, on the condition that it stores the same fields. Its version
//! would not do, because reads give it a new one whenever more fields expire. If a client changes the hash first, that write removes some of
//! them instead.

use std::cell::Cell;
use std::rc::Rc;
use std::sync::Arc;

use super::Shard;
use crate::collections::paged::{PageRef, PageSource, TreeNode};
use crate::collections::{Collection as _, EncodeOptions, Hash, RawCollection};
use crate::store::Error;
use crate::store::transaction::Transaction;
use crate::store::update::{Change, Condition};
use crate::types::{FieldTimes, Key, KeyspaceEvents, Value, ValueType};

/// How many fields one write removes, and after how many bytes of them it takes no more.
const FIELDS_MAX: usize = 256;
const BYTES_MAX: usize = 1024 * 1024;

/// The pages in this node's copy.
struct LocalPages {
    copy: Arc<Shard>,
    has_missed: Cell<bool>,
}

impl PageSource for LocalPages {
    fn page(&self, wanted: PageRef, _is_pinned: bool) -> Option<TreeNode> {
        let page = self.copy.read(&wanted.key()).ok().flatten().and_then(|row| wanted.decode(&row.value.into_bytes()));
        self.has_missed.set(self.has_missed.get() || page.is_none());
        page
    }
}

impl Shard {
    /// The write that removes the next expired fields, and whether more remain. `None` if there are none, or the copy lacks a page. Blocking.
    pub(crate) fn purge_of_fields(self: Arc<Self>, key: Key) -> Result<Option<(Transaction, bool)>, Error> {
        let hides_fields = |value: &Value| FieldTimes::of(value).is_some_and(FieldTimes::hides_fields);
        let Some(row) = self.read(&key)?.filter(|row| hides_fields(&row.value)) else { return Ok(None) };
        let pages = Rc::new(LocalPages { copy: self, has_missed: Cell::new(false) });
        let Ok(form) = RawCollection::open(&row.value, || Rc::clone(&pages) as Rc<dyn PageSource>) else {
            return Ok(None);
        };
        let options = EncodeOptions { value_bytes_max: usize::MAX, is_first_change: true, is_contended: false };
        let purged = Hash::of(form).purged(FIELDS_MAX, BYTES_MAX);
        let (bytes, page_writes) = match purged.form() {
            // It stays flat, so no new generation needs an anchor.
            RawCollection::Flat(_) => (purged.bytes().clone(), None),
            paged => paged.encode(ValueType::Hash, options, rand::random),
        };
        // The round adds the event, unless an earlier one has found these fields expired.
        let no_event = KeyspaceEvents::default().with(KeyspaceEvents::NO_EVENT);
        let value = Value::from(bytes).with_type(ValueType::Hash).with_keyspace_events(no_event);
        let (leaves_fields, when) = (hides_fields(&value), vec![(key.clone(), Condition::ValueIs(row.value))]);
        let page_changes = page_writes
            .into_iter()
            .flat_map(|writes| writes.rows)
            .map(|(key, page)| (key, page.map_or(Change::Del, |page| Change::Put(page.into()))));
        let then = [(key, Change::PutKeepingExpiry(value))].into_iter().chain(page_changes).collect();
        Ok((!pages.has_missed.get()).then_some((Transaction { when, then, ..Transaction::default() }, leaves_fields)))
    }
}

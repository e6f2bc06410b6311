//! Removes the expired fields of hashes (rule 15 of docs/protocol.md), so that they give their room back without a client.
//!
//! Nothing shows them any more, so this is an ordinary write of the hash, on the condition that it stores the same fields. Its version
//! would not do, because reads give it a new one whenever more fields expire. If a client changes the hash first, that write removes some of
//! them instead.

use std::cell::Cell;
use std::rc::Rc;
use std::sync::Arc;

use futures_util::stream::{self, StreamExt, TryStreamExt};

use super::groups::transact;
use crate::collections::paged::{PageRef, PageSource, TreeNode};
use crate::collections::{Collection as _, EncodeOptions, Hash, RawCollection};
use crate::replication::quorum::handles::{Handles, HelperError, blocking};
use crate::store::transaction::Transaction;
use crate::store::update::{Change, Condition};
use crate::store::{Error, Shard};
use crate::types::{FieldTimes, Key, KeyspaceEvents, ShardId, Value, ValueType};

/// How many hashes one turn purges, and how many of them at once.
const HASHES_MAX: usize = 512;
const CONCURRENT_HASHES_MAX: usize = 8;
/// How many fields one write removes, and after how many bytes of them it takes no more.
const FIELDS_MAX: usize = 256;
const BYTES_MAX: usize = 1024 * 1024;
/// How many writes one turn makes of each of a few hashes.
const WRITES_PER_HASH_MAX: usize = 8;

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

/// One turn of this work on these hashes. The shard stays due if that leaves some fields.
pub(super) async fn purge(handles: &Handles, shard: &ShardId, mut keys: Vec<Key>) -> Result<(), HelperError> {
    if keys.is_empty() {
        return Ok(());
    }
    let Some(copy) = handles.store.find(shard).await? else { return Ok(()) };
    if keys.len() > HASHES_MAX {
        keys.truncate(HASHES_MAX);
        copy.keep_due();
    }
    let writes_max = (HASHES_MAX / keys.len()).min(WRITES_PER_HASH_MAX);
    let purges = stream::iter(keys).map(|key| purge_hash(handles, &copy, key, writes_max));
    purges.buffer_unordered(CONCURRENT_HASHES_MAX).try_collect().await
}

async fn purge_hash(handles: &Handles, copy: &Arc<Shard>, key: Key, writes_max: usize) -> Result<(), HelperError> {
    for _ in 0..writes_max {
        let (shared_copy, key) = (Arc::clone(copy), key.clone());
        let Some((transaction, leaves_fields)) = blocking(move || next_write(shared_copy, key)).await? else {
            return Ok(());
        };
        let has_succeeded = transact(handles, copy.id(), transaction).await?.is_some_and(|outcome| outcome.succeeded);
        if !(has_succeeded && leaves_fields) {
            return Ok(());
        }
    }
    copy.keep_due();
    Ok(())
}

/// The write that removes the next expired fields, and whether more remain. `None` if there are none, or the copy lacks a page. Blocking.
fn next_write(copy: Arc<Shard>, key: Key) -> Result<Option<(Transaction, bool)>, Error> {
    let hides_fields = |value: &Value| FieldTimes::of(value).is_some_and(FieldTimes::hides_fields);
    let Some(row) = copy.read(&key)?.filter(|row| hides_fields(&row.value)) else { return Ok(None) };
    let pages = Rc::new(LocalPages { copy, has_missed: Cell::new(false) });
    let Ok(form) = RawCollection::open(&row.value, || Rc::clone(&pages) as Rc<dyn PageSource>) else { return Ok(None) };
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

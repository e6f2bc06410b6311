//! Assembles a whole paged collection into one flat value. HTTP needs this, because it has no reads of single elements.
//!
//! A paged collection is stored as a tree of pages, and its key's row is the *head* of the tree. Writers may replace pages while they are
//! being read. So a reader asks the store to retain the replaced pages of that collection until it is done.
//!
//! A plain read (`Service::assemble`) starts again from a newer head if a page is gone. A transaction must return the very version that it
//! read, so its `VersionAssembler` begins to retain pages before the transaction runs.
//!
//! A request keeps its retained pages, the pages that it has fetched, and its memory reservation in a `RequestResources`.

use std::collections::BTreeSet;
use std::rc::Rc;
use std::sync::Arc;

use super::reader::PageReader;
use super::request_resources::{COPY_WAIT_MAX, RequestResources};
use super::written::WrittenPages;
use crate::api::access::Permission;
use crate::api::access::caller::Caller;
use crate::api::admission::budget::{Budget, Deadline, READ_STEPS, Stop, TimeSlice};
use crate::api::error::ApiError;
use crate::api::execution::command::{Address, ClientGet, Consistency, Get};
use crate::api::execution::service::Service;
use crate::collections::paged::{PageSource, generation_of};
use crate::collections::{self, RawCollection};
use crate::store::field_expiry::{key_expiry, with_key_expiry};
use crate::store::transaction::{SMALL_KEYS_MAX, Transaction};
use crate::store::update::{Change, Row};
use crate::store::{ReplacedRows, Shard};
use crate::types::{Key, ShardId, Value, ValueType};

/// The most bytes of a collection that is read or written whole.
pub(in crate::api) const ASSEMBLED_BYTES_MAX: usize = 64 * 1024 * 1024;

/// The most bytes of paged collections that one transaction both reads and overwrites. It is below the store's limit on retained pages,
/// because pages take a little more space than their contents.
const READ_THEN_WRITTEN_BYTES_MAX: usize = ReplacedRows::BYTES_MAX / 4 * 3;

impl ApiError {
    pub(in crate::api) fn too_large_to_assemble(kind: ValueType) -> Self {
        Self::TooLarge(format!(
            "the {kind} takes more than {ASSEMBLED_BYTES_MAX} bytes, the most that HTTP reads at once: read it in parts over the \
             Redis protocol (HSCAN, SSCAN, ZSCAN, LRANGE, XRANGE)"
        ))
    }
}

impl Service {
    /// The response to `get`, which has found `row`. If writers have replaced its pages meanwhile, a later row is returned.
    pub(in crate::api) async fn assemble(
        self: &Arc<Self>,
        mut get: ClientGet,
        row: Row,
    ) -> Result<Option<Row>, ApiError> {
        let deadline = self.deadline(get.timeout.unwrap_or(self.config().timeout_max));
        if row.value.is_paged() && self.reads_on_replicas(&get.at.shard) {
            return self.assemble_on_replica(get.at, row, &deadline).await;
        }
        let (mut resources, mut latest_row) = (self.resources_without_page_limit(&get.at.shard), Some(row));
        while let Some(Row { value, upd }) = latest_row.take_if(|row| row.value.is_paged()) {
            match self.flatten(&get.at, &value, &mut resources, &deadline).await {
                Ok(value) => return Ok(Some(Row { value, upd })),
                // Obtain what was missing. That may also raise the consistency of the next read of the head.
                Err(stop) => resources.retry_after_stop(stop, "the read", &deadline, &mut get.consistency).await?,
            }
            latest_row = self.get_for_client(get.clone()).await?;
        }
        Ok(latest_row)
    }

    /// The resources of a request that may read any number of pages. Setting `has_long_timeout`, as for a large transaction, lifts the
    /// limit on pages. Its memory is limited as usual.
    pub(in crate::api) fn resources_without_page_limit(self: &Arc<Self>, shard: &ShardId) -> Arc<RequestResources> {
        let mut resources = RequestResources::new(Arc::clone(self), shard.clone());
        resources.has_long_timeout = true;
        Arc::new(resources)
    }

    /// One attempt to read all pages under `head` into a flat value. Stops if a page or memory is missing.
    async fn flatten(
        &self,
        address: &Address,
        head: &Value,
        resources: &mut Arc<RequestResources>,
        deadline: &Deadline,
    ) -> Result<Value, Stop> {
        retain_pages_of(head, resources);
        let (head, resources) = (head.clone(), Arc::clone(resources));
        let work = move |budget: &Budget| {
            let (kind, reader) = (head.value_type(), PageReader::new(&resources, WrittenPages::default(), budget));
            let collection = RawCollection::open(&head, || Rc::clone(&reader) as Rc<dyn PageSource>);
            let collection = collection.map_err(|why| ApiError::Invalid(why.to_string()))?;
            let flat = collection.flattened(kind, ASSEMBLED_BYTES_MAX);
            // If a page was missing, the result is meaningless.
            reader.check()?;
            let flat = flat.ok_or_else(|| ApiError::too_large_to_assemble(kind))?;
            Ok(with_key_expiry(Value::from(flat.bytes().clone()).with_type(kind), key_expiry(&head)))
        };
        self.compute(&address.shard.org, deadline, work).await
    }
}

/// Retains the pages of this collection that are replaced from now on. Does nothing if the value is not paged, or if too many requests
/// already retain pages. `is_retaining` is then unchanged.
fn retain_pages_of(head: &Value, resources: &mut Arc<RequestResources>) {
    // The generation is the id that all pages of one collection share.
    if let Some(generation) = generation_of(head) {
        Arc::make_mut(resources).retain_replaced(generation);
    }
}

/// Assembles exactly the versions that a transaction has read. Later versions would not belong to its snapshot.
pub(in crate::api) struct VersionAssembler<'a> {
    service: &'a Arc<Service>,
    shard: &'a ShardId,
    resources: Arc<RequestResources>,
}

impl Caller {
    /// Completes a read that is already authorized: see [`Service::assemble`].
    pub(in crate::api) async fn assemble(&self, get: ClientGet, row: Row) -> Result<Option<Row>, ApiError> {
        self.service().assemble(get, row).await
    }

    /// Creates the assembler for a transaction that is about to run. From now on, replaced pages are retained for the keys that its first
    /// `SMALL_KEYS_MAX` operations read, and for those that it reads and overwrites. For its other reads, retaining starts after the
    /// transaction.
    ///
    /// Refuses a transaction that would read and overwrite a collection, and might be unable to return that collection afterwards.
    pub(in crate::api) async fn assembler<'a>(
        &'a self,
        shard: &'a ShardId,
        transaction: &Transaction,
    ) -> Result<VersionAssembler<'a>, ApiError> {
        let service = self.service();
        let mut assembler = VersionAssembler { service, shard, resources: service.resources_without_page_limit(shard) };
        let branches = [&transaction.then, &transaction.otherwise];
        // Retain nothing for the writes of a caller that may not write: its transaction is about to be refused.
        let overwritten_by_branch = if self.may(Permission::Write(shard)) {
            branches.map(|branch| read_then_written(branch))
        } else {
            Default::default()
        };
        let overwrites_any = overwritten_by_branch.iter().any(|keys| !keys.is_empty());
        let Some(copy) = assembler.open_copy(overwrites_any).await else { return Ok(assembler) };

        // Retain the pages of the keys that the first few operations read, in case another writer replaces them. For the other reads,
        // retaining starts after the transaction.
        let first_operations = branches.into_iter().flatten().take(SMALL_KEYS_MAX);
        let read_keys = first_operations.filter(|(_, change)| *change == Change::Read).map(|(key, _)| key).collect();
        assembler.retain_all(&copy, read_keys).await;

        // A key that the transaction overwrites is sure to lose its pages, so all of those must be retained. Only one branch runs, so the
        // larger one must fit.
        let mut overwritten_bytes = 0;
        for keys in overwritten_by_branch {
            overwritten_bytes = overwritten_bytes.max(assembler.retain_all(&copy, keys).await);
        }
        assembler.check_can_retain(overwritten_bytes)?;
        Ok(assembler)
    }
}

/// The keys that a branch of a transaction reads and then overwrites.
fn read_then_written(branch: &[(Key, Change)]) -> Vec<&Key> {
    let (mut read, mut overwritten) = (BTreeSet::new(), Vec::new());
    for (key, change) in branch {
        if *change == Change::Read {
            read.insert(key);
        } else if read.remove(key) {
            overwritten.push(key);
        }
    }
    overwritten
}

impl VersionAssembler<'_> {
    /// This node's copy of the shard. If it `is_needed`, waits briefly for its file. Otherwise it is returned only if it is open.
    async fn open_copy(&self, is_needed: bool) -> Option<Arc<Shard>> {
        if self.service.replicator.has_copy(self.shard) && is_needed {
            // If the file cannot be opened, the transaction itself reports the error.
            tokio::time::timeout(COPY_WAIT_MAX, self.service.open_or_fetch_shard(self.shard)).await.ok()?.ok()?
        } else {
            self.service.shard_if_open(self.shard)
        }
    }

    /// Fails unless pages of this size can be retained for the transaction.
    fn check_can_retain(&self, bytes: usize) -> Result<(), ApiError> {
        if bytes > READ_THEN_WRITTEN_BYTES_MAX {
            return Err(ApiError::TooLarge(format!(
                "a transaction both gets and writes at most {READ_THEN_WRITTEN_BYTES_MAX} bytes of large collections; nothing was written: get \
                 them first, and write them on the condition of their versions"
            )));
        }
        if bytes > 0 && !self.resources.is_retaining() {
            let why = "too many reads of this shard's large collections are under way; nothing was written, try again";
            return Err(ApiError::Busy(why.to_owned()));
        }
        Ok(())
    }

    /// Retains the pages that these keys have in `copy`. Returns the approximate size of those pages.
    async fn retain_all(&mut self, copy: &Arc<Shard>, keys: Vec<&Key>) -> usize {
        let (mut bytes, mut time_slice) = (0, TimeSlice::default());
        for key in keys {
            time_slice.spend_and_yield(READ_STEPS).await;
            let Ok(Some(Row { value, .. })) = copy.read_without_blocking(key).await else { continue };
            self.retain(&value);
            bytes += if value.is_paged() { collections::stored_bytes(&value) } else { 0 };
            time_slice.spend_and_yield(value.as_bytes().len()).await;
        }
        bytes
    }

    /// Retains the pages of this value that are replaced from now on.
    pub(in crate::api) fn retain(&mut self, value: &Value) {
        retain_pages_of(value, &mut self.resources);
    }

    /// The flat value of this version of a paged collection.
    pub(in crate::api) async fn assemble(&self, key: &Key, row: &Row, deadline: &Deadline) -> Result<Value, ApiError> {
        let (address, mut resources) =
            (Address { shard: self.shard.clone(), key: key.clone() }, Arc::clone(&self.resources));
        if self.service.reads_on_replicas(self.shard) {
            let found = self.service.assemble_on_replica(address, row.clone(), deadline).await?;
            return found
                .filter(|found| found.upd == row.upd)
                .map(|found| found.value)
                .ok_or_else(|| replaced_error(row));
        }
        let failure = loop {
            match self.service.flatten(&address, &row.value, &mut resources, deadline).await {
                Ok(value) => return Ok(value),
                Err(Stop::NeedsPages(missing)) => {
                    if let Err(why) =
                        Arc::make_mut(&mut resources).prepare_retry_with_same_heads(*missing, deadline).await
                    {
                        break why;
                    }
                }
                Err(Stop::NeedsMemory) => resources.memory.wait(&self.shard.org, deadline).await?,
                Err(stop) => return Err(stop.error("the read", deadline.timeout)),
            }
        };
        // The pages of this version could not be read. That is a real failure if the key still has this version. Otherwise a later write
        // has replaced them.
        let current = self.service.get(Get { at: address, consistency: Consistency::Quorum, timeout: None }).await?;
        if current.is_some_and(|current| current.upd == row.upd) {
            return Err(failure);
        }
        Err(replaced_error(row))
    }
}

fn replaced_error(row: &Row) -> ApiError {
    ApiError::Busy(format!(
        "the {} has changed since the transaction, and its version {} cannot be put together any more; the transaction stands: \
         read the key again",
        row.value.value_type(),
        row.upd
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_keys_that_are_read_and_then_written_are_listed() {
        let (get, del) = (Change::Read, Change::Del);
        let branch = [("a", &get), ("b", &del), ("b", &get), ("c", &get), ("a", &del), ("d", &del)];
        let branch = branch.map(|(key, change)| (Key::parse(key).unwrap(), change.clone()));
        assert_eq!(read_then_written(&branch), [&branch[0].0]);
    }
}

//! Uploads, in chunks, of a collection that is too large for a single write.
//!
//! ```text
//!   chunk, chunk, … ──► an internal key that expires ── one transaction ──► its key
//! ```
//!
//! No client sees any of the collection before the last step, which moves only the head. An abandoned upload expires, and its pages are
//! garbage-collected like those of any deleted collection. Each step names the length that it expects, so no chunk is lost or applied
//! twice.
//!
//! - A *flat* collection is a single value. A *paged* one is a tree of *pages* under a *head*, its key's row.
//! - An *anchor* is a row that names the key to which those pages belong.
//! - A `Stop` says why a computation ended without a result, for example because pages or memory were missing.
//! - *Portion* is the word for a chunk in the messages that clients see.
//!
//! The methods of `Service` do the work. Those of `Caller`, at the end, check rights and limits first.

use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;

use super::reader::PageReader;
use super::request_resources::RequestResources;
use super::written::WrittenPages;
use crate::api::access::Permission;
use crate::api::access::caller::{Caller, QuotaCharge};
use crate::api::admission::budget::{Budget, Stop};
use crate::api::error::{ApiError, Written};
use crate::api::execution::command::{Address, Consistency, Get, Write};
use crate::api::execution::service::Service;
use crate::api::execution::transaction_buffer::TransactionBuffer;
use crate::clock::nanos;
use crate::collections::paged::{PageSource, upload_key};
use crate::collections::{Malformed, RawCollection};
use crate::store::field_expiry::{shifted, with_key_expiry};
use crate::store::transaction::Transaction;
use crate::store::update::{Change, Condition, Outcome, Row, Update, Verdict};
use crate::types::{Expiry, Key, ShardId, Value, ValueType};

/// How long an upload lasts after its latest chunk.
const UPLOAD_IDLE_MAX: Duration = Duration::from_secs(10 * 60);
/// The times of a hash's fields are stored so much later until its upload is finished. Otherwise they would change its length.
const UPLOADED_FIELDS_DELAY_MILLIS: i64 = 1 << 50;

/// An upload in progress.
#[derive(Debug, Clone)]
pub(crate) struct Upload {
    pub(crate) shard: ShardId,
    /// Chosen at random by the client.
    pub(crate) id: u128,
    /// The timeout of each step.
    pub(crate) timeout: Option<Duration>,
}

/// The key to which a finished upload is moved, and how.
#[derive(Debug, Clone)]
pub(crate) struct Destination {
    pub(crate) key: Key,
    pub(crate) condition: Condition,
    pub(crate) expires: Option<Expiry>,
    /// Keep the expiry of the key's previous value.
    pub(crate) keeps_expiry: bool,
}

impl Upload {
    /// The internal key that holds the upload.
    fn address(&self) -> Address {
        Address { shard: self.shard.clone(), key: upload_key(self.id) }
    }
}

fn malformed(why: Malformed) -> ApiError {
    ApiError::Invalid(why.to_string())
}

fn no_upload() -> ApiError {
    let idle = humantime::format_duration(UPLOAD_IDLE_MAX);
    ApiError::NotFound(format!(
        "there is no such upload: it was finished, discarded or idle for {idle}, or never begun; begin again at offset 0"
    ))
}

impl Service {
    /// Appends a validated, flat collection after the `offset` elements that the upload has. Returns the new length.
    pub(crate) async fn add_chunk(
        self: &Arc<Self>,
        upload: &Upload,
        offset: usize,
        chunk: &Value,
    ) -> Result<usize, ApiError> {
        let (mut resources, deadline) =
            (self.resources_without_page_limit(&upload.shard), self.deadline(self.config().timeout_max));
        let chunk = shifted(chunk.clone(), UPLOADED_FIELDS_DELAY_MILLIS);
        while !deadline.left().is_zero() {
            // Read the upload so far, compute the append on another thread, and commit it if the upload is unchanged. Otherwise start
            // again.
            let (key, upload_row) = (upload.address().key, self.read_upload(upload).await?);
            let buffer = self.buffer_with_row(upload_row.map(|row| (key.clone(), row)));
            let work = {
                let (resources, chunk) = (Arc::clone(&resources), chunk.clone());
                move |budget: &Budget| prepare_append(buffer, &key, offset, &chunk, &resources, budget)
            };
            match self.compute(&upload.shard.org, &deadline, work).await {
                Ok(ChunkAppend::AlreadyStored { length }) => return Ok(length),
                Ok(ChunkAppend::ToCommit { transaction, length }) => {
                    // The transaction reserves its own memory, and would wait for this reservation.
                    resources.memory.shrink_to(0);
                    if Box::pin(self.transact(&upload.shard, transaction, upload.timeout)).await?.succeeded {
                        return Ok(length);
                    }
                }
                // The computation stopped for lack of pages or memory. Get them, and start again.
                Err(Stop::NeedsPages(missing)) => {
                    Arc::make_mut(&mut resources).prepare_retry(*missing, &deadline).await?;
                }
                Err(Stop::NeedsMemory) => resources.memory.wait(&upload.shard.org, &deadline).await?,
                Err(stop) => return Err(stop.error("the portion", deadline.timeout)),
            }
        }
        Err(Stop::WaitTimedOut.error("the portion", deadline.timeout))
    }

    /// Moves an upload of `length` elements to its key. If the condition fails, the upload is kept.
    pub(crate) async fn finish_upload(
        &self,
        upload: &Upload,
        length: usize,
        destination: &Destination,
    ) -> Result<Outcome, ApiError> {
        let Row { value, upd } = self.read_upload(upload).await?.ok_or_else(no_upload)?;
        let uploaded_length = RawCollection::without_pages(&value).map_err(malformed)?.len(value.value_type());
        if uploaded_length != length {
            return Err(ApiError::Invalid(format!(
                "length={length}, and the upload has {uploaded_length} elements: send the portions from offset {uploaded_length} on first"
            )));
        }
        let (source_key, value) = (upload.address().key, shifted(value.expiring(None), -UPLOADED_FIELDS_DELAY_MILLIS));
        let anchor = self.anchor_changes(&destination.key, value.clone());
        let put = if destination.keeps_expiry {
            Change::PutKeepingExpiry(value)
        } else {
            Change::Put(with_key_expiry(value, destination.expires))
        };
        let transaction = Transaction {
            when: vec![
                (source_key.clone(), Condition::UpdIs(upd)),
                (destination.key.clone(), destination.condition.clone()),
            ],
            then: [vec![(destination.key.clone(), put), (source_key.clone(), Change::Del)], anchor].concat(),
            otherwise: vec![(destination.key.clone(), Change::Read), (source_key, Change::Read)],
        };
        let transacted = Box::pin(self.transact(&upload.shard, transaction, upload.timeout)).await?;
        // Both branches have the destination's operation first, and the upload's second.
        let mut outcomes = transacted.outcomes.into_iter();
        let destination_outcome = outcomes.next();
        let upload_row = outcomes.next().and_then(|outcome| outcome.before);
        match (destination_outcome, upload_row) {
            (Some(outcome), _) if transacted.succeeded => Ok(outcome),
            // The upload is unchanged, so it is the destination's condition that has failed.
            (Some(outcome), Some(upload_row)) if upload_row.upd == upd => {
                Ok(Outcome { verdict: Verdict::ConditionFailed, ..outcome })
            }
            (_, Some(_)) => Err(ApiError::Busy("a portion came meanwhile; nothing was written, try again".to_owned())),
            (_, None) => Err(no_upload()),
        }
    }

    /// Deletes an upload, to free its space before it expires.
    pub(crate) async fn discard_upload(&self, upload: &Upload) -> Result<(), ApiError> {
        let (at, update, timeout) = (upload.address(), Update::del(), upload.timeout);
        Box::pin(self.write(Write { at, update, consistency: Consistency::Quorum, timeout })).await.map(drop)
    }

    /// The upload's row so far, by a quorum read. `None` if there is no such upload.
    async fn read_upload(&self, upload: &Upload) -> Result<Option<Row>, ApiError> {
        Box::pin(self.get(Get { at: upload.address(), consistency: Consistency::Quorum, timeout: upload.timeout }))
            .await
    }

    /// The write of the anchor that ties the pages under `head` to their new `key`. Empty if the collection has no pages.
    fn anchor_changes(&self, key: &Key, head: Value) -> Vec<(Key, Change)> {
        // A buffer derives an anchor for each head that is put into it. This one has no written pages, so the anchor is all it returns.
        let mut buffer = self.buffer_with_row(None);
        buffer.put(key, Some(head));
        buffer.page_and_anchor_changes()
    }

    /// A transaction buffer that holds only this row.
    fn buffer_with_row(&self, row: Option<(Key, Row)>) -> TransactionBuffer {
        let rows: BTreeMap<_, _> = row.into_iter().collect();
        TransactionBuffer::new(&rows, self.store().time(), self.store().clock_offset(), self.config().value_bytes_max)
    }

    /// Runs all steps of an upload for a validated, flat collection. If a step fails, the key is unchanged.
    async fn upload_whole(
        self: &Arc<Self>,
        upload: &Upload,
        collection: Value,
        destination: &Destination,
    ) -> Result<Outcome, ApiError> {
        let (kind, deadline) = (collection.value_type(), self.deadline(self.config().timeout_max));
        let split = move |_: &Budget| -> Result<Vec<Bytes>, Stop> {
            let chunks = RawCollection::flat(&collection).map_err(malformed)?.split_into_chunks(kind);
            Ok(chunks.iter().map(|chunk| chunk.bytes().clone()).collect())
        };
        let chunks = self.compute(&upload.shard.org, &deadline, split).await;
        let mut length = 0;
        for chunk in chunks.map_err(|stop| stop.error("the write", deadline.timeout))? {
            length = self
                .add_chunk(upload, length, &Value::from(chunk).with_type(kind))
                .await
                .map_err(as_nothing_written)?;
        }
        self.finish_upload(upload, length, destination).await
    }
}

/// Marks the error as "nothing written": whatever happened to a chunk, the destination key is untouched.
fn as_nothing_written(error: ApiError) -> ApiError {
    match error {
        ApiError::Timeout(_) => ApiError::Timeout(Written::No),
        ApiError::Internal { detail, .. } => ApiError::Internal { detail, written: Written::No },
        error => error,
    }
}

/// Whether `chunk` repeats the upload's last chunk. Fails if it is neither the last chunk nor the next one.
fn is_repeated_chunk(
    uploaded: RawCollection,
    offset: usize,
    kind: ValueType,
    chunk: &RawCollection,
) -> Result<bool, ApiError> {
    let (length, chunk_length) = (uploaded.len(kind), chunk.len(kind));
    // Except in a list, some of the chunk's elements may have existed already.
    let could_be_chunk = |added| if kind == ValueType::List { added == chunk_length } else { added <= chunk_length };
    match length.checked_sub(offset) {
        Some(0) => Ok(false),
        Some(added) if could_be_chunk(added) && uploaded.contains_chunk(kind, chunk) => Ok(true),
        _ => Err(ApiError::Invalid(format!(
            "offset={offset}, and the upload has {length} elements; nothing was added: go on from offset {length}, or begin \
             again with another id"
        ))),
    }
}

/// What is left to do for a chunk. `length` is the number of the upload's elements with that chunk.
enum ChunkAppend {
    /// The client has repeated its last chunk.
    AlreadyStored {
        length: usize,
    },
    ToCommit {
        transaction: Transaction,
        length: usize,
    },
}

/// Prepares to append `chunk` to the upload at `key`.
fn prepare_append(
    mut buffer: TransactionBuffer,
    key: &Key,
    offset: usize,
    chunk: &Value,
    resources: &Arc<RequestResources>,
    budget: &Budget,
) -> Result<ChunkAppend, Stop> {
    let (kind, reader) = (chunk.value_type(), PageReader::new(resources, WrittenPages::default(), budget));
    let mut collection = RawCollection::flat(chunk).map_err(malformed)?;
    match buffer.get(key) {
        None if offset == 0 => {}
        None => return Err(no_upload().into()),
        Some(uploaded) if uploaded.value_type() != kind => {
            let why = format!("this upload is a {}: for a {kind}, take another id", uploaded.value_type());
            return Err(ApiError::Invalid(why).into());
        }
        Some(uploaded) => {
            let before =
                RawCollection::open(&uploaded, || Rc::clone(&reader) as Rc<dyn PageSource>).map_err(malformed)?;
            // A missing page makes any result meaningless, so `reader.check` comes before each result is used.
            let is_repeated_chunk = is_repeated_chunk(before.clone(), offset, kind, &collection);
            reader.check()?;
            if is_repeated_chunk? {
                return Ok(ChunkAppend::AlreadyStored { length: before.len(kind) });
            }
            collection = before.extended(kind, &collection);
        }
    }
    reader.check()?;
    // This transaction changes the collection only once.
    let is_first_change = true;
    let (value, page_writes) = resources.encode_for_write(&collection, kind, is_first_change, budget)?;
    reader.check()?;
    let expires = Expiry(buffer.time().saturating_add(nanos(UPLOAD_IDLE_MAX)));
    buffer.put(key, Some(value.expiring(Some(expires))));
    // Add the pages to the buffer. Its transaction covers only the head, so the rows of the pages and the anchor are appended.
    buffer.write_pages(page_writes.into_iter().collect())?;
    let mut transaction = buffer.transaction();
    transaction.then.extend(buffer.page_and_anchor_changes());
    Ok(ChunkAppend::ToCommit { transaction, length: collection.len(kind) })
}

/// Each step of an upload counts as one write against the org's rate limit.
impl Caller {
    /// Checks rights, rate and quota for one step, which adds a value, or nothing.
    async fn admit_upload(&self, shard: &ShardId, added: Option<&Value>) -> Result<QuotaCharge, ApiError> {
        self.admit_operations(
            Permission::Write(shard),
            shard,
            1,
            added.map(|added| added.as_bytes().len() as u64),
            None,
        )
        .await
    }

    pub(in crate::api) async fn add_chunk(
        &self,
        upload: &Upload,
        offset: usize,
        chunk: &Value,
    ) -> Result<usize, ApiError> {
        let _charge = self.admit_upload(&upload.shard, Some(chunk)).await?;
        self.service().add_chunk(upload, offset, chunk).await
    }

    pub(in crate::api) async fn finish_upload(
        &self,
        upload: &Upload,
        length: usize,
        destination: &Destination,
    ) -> Result<Outcome, ApiError> {
        let _charge = self.admit_upload(&upload.shard, None).await?;
        self.service().finish_upload(upload, length, destination).await
    }

    pub(in crate::api) async fn discard_upload(&self, upload: &Upload) -> Result<(), ApiError> {
        let _charge = self.admit_upload(&upload.shard, None).await?;
        self.service().discard_upload(upload).await
    }

    /// Writes a checked, flat collection of more than `value_size_max`.
    pub(in crate::api) async fn upload_whole(
        &self,
        upload: &Upload,
        collection: Value,
        destination: &Destination,
    ) -> Result<Outcome, ApiError> {
        let (service, _charge) = (self.service(), self.admit_upload(&upload.shard, Some(&collection)).await?);
        let result = service.upload_whole(upload, collection, destination).await;
        // Without a quorum, discarding would only time out again. A leftover upload expires.
        let is_leftover = match &result {
            Ok(outcome) => outcome.verdict != Verdict::Written,
            Err(why) => !matches!(why, ApiError::NoQuorum(_) | ApiError::Timeout(_)),
        };
        if is_leftover && let Err(error) = service.discard_upload(upload).await {
            tracing::debug!(%error, "an upload is left to expire");
        }
        result
    }
}

//! Uploads, in chunks, of a collection that is too large for a single write.
//!
//! ```text
//!   chunk, chunk, … ──► an internal key that expires ── one transaction ──► its key
//! ```
//!
//! No client sees any of the collection before the last step, which moves only the head. An abandoned upload expires, and its pages are
//! swept like those of any deleted collection. Each step names the length that it expects, so no chunk is lost or applied twice.
//!
//! The code calls a chunk a `portion`, and the upload so far `staged`. A *flat* collection is a single value, without pages. The methods of
//! `Service` do the work. Those of `Caller`, at the end, check rights and limits first.

use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;

use super::reader::PageReader;
use super::supply::PageSupply;
use super::written::WrittenPages;
use crate::api::access::Want;
use crate::api::access::caller::Caller;
use crate::api::admission::budget::{Budget, Stop};
use crate::api::error::{ApiError, Written};
use crate::api::execution::command::{Address, Consistency, Get, Write};
use crate::api::execution::service::Service;
use crate::api::execution::transaction_buffer::TransactionBuffer;
use crate::clock::nanos;
use crate::cluster::protocol::ProtocolLevel;
use crate::collections::paged::{PageSource, upload_key};
use crate::collections::{Form, Malformed};
use crate::store::transaction::Transaction;
use crate::store::update::{Change, Condition, Outcome, Row, Update, Verdict};
use crate::types::{Expiry, Key, ShardId, Value, ValueType};

/// How long an upload lasts after its latest chunk.
const UPLOAD_IDLE_MAX: Duration = Duration::from_secs(10 * 60);
/// How errors about the protocol level name this feature.
const WHAT: &str = "a collection of more than value_size_max";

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
    fn at(&self) -> Address {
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
    pub(crate) async fn add_portion(
        self: &Arc<Self>,
        upload: &Upload,
        offset: usize,
        portion: &Value,
    ) -> Result<usize, ApiError> {
        let (mut pages, deadline) = (self.pages_for_all(&upload.shard), self.deadline(self.config().timeout_max));
        while !deadline.left().is_zero() {
            // Read the upload so far, compute the append on another thread, and commit it if the upload is unchanged. Otherwise start
            // again.
            let (key, staged) = (upload.at().key, self.staged(upload).await?);

            let buffer = self.buffer_of(staged.map(|row| (key.clone(), row)));
            let (supply, portion) = (Arc::clone(&pages), portion.clone());
            let work = move |budget: &Budget| extend(buffer, &key, offset, &portion, &supply, budget);
            match self.compute(&upload.shard.org, &deadline, work).await {
                // The client has repeated its last chunk, which is stored already.
                Ok((None, length)) => return Ok(length),
                Ok((Some(transaction), length)) => {
                    // The transaction reserves its own memory, and would wait for this reservation.
                    pages.memory.shrink_to(0);
                    if Box::pin(self.transact(&upload.shard, transaction, upload.timeout)).await?.succeeded {
                        return Ok(length);
                    }
                }
                // The computation stopped for lack of pages or memory. Get them, and start again.
                Err(Stop::NeedsPages(missing)) => Arc::make_mut(&mut pages).refill(*missing, &deadline).await?,
                Err(Stop::NeedsMemory) => pages.memory.wait(&upload.shard.org, &deadline).await?,
                Err(stop) => return Err(stop.error("the portion", deadline.within)),
            }
        }
        Err(Stop::Waited.error("the portion", deadline.within))
    }

    /// Moves an upload of `length` elements to its key. If the condition fails, the upload is kept.
    pub(crate) async fn finish_upload(
        &self,
        upload: &Upload,
        length: usize,
        to: &Destination,
    ) -> Result<Outcome, ApiError> {
        let Row { value, upd } = self.staged(upload).await?.ok_or_else(no_upload)?;
        let staged = Form::without_pages(&value).map_err(malformed)?.len(value.value_type());
        if staged != length {
            return Err(ApiError::Invalid(format!(
                "length={length}, and the upload has {staged} elements: send the portions from offset {staged} on first"
            )));
        }
        let (from, value) = (upload.at().key, value.expiring(None));
        // The buffer serves only to produce the anchor, the row that ties the collection's pages to their new key.
        let mut buffer = self.buffer_of(None);
        buffer.put(&to.key, Some(value.clone()));
        let put =
            if to.keeps_expiry { Change::PutKeepingExpiry(value) } else { Change::Put(value.expiring(to.expires)) };
        let transaction = Transaction {
            when: vec![(from.clone(), Condition::UpdIs(upd)), (to.key.clone(), to.condition.clone())],
            then: [vec![(to.key.clone(), put), (from.clone(), Change::Del)], buffer.page_changes()].concat(),
            otherwise: vec![(to.key.clone(), Change::Read), (from, Change::Read)],
        };
        let transacted = Box::pin(self.transact(&upload.shard, transaction, upload.timeout)).await?;
        let mut outcomes = transacted.outcomes.into_iter();
        // The outcomes are those of the destination and of the upload. If the upload is unchanged, the destination's condition failed.
        match (outcomes.next(), outcomes.next().and_then(|staged| staged.before)) {
            (Some(outcome), _) if transacted.succeeded => Ok(outcome),
            (Some(outcome), Some(staged)) if staged.upd == upd => {
                Ok(Outcome { verdict: Verdict::ConditionFailed, ..outcome })
            }
            (_, Some(_)) => Err(ApiError::Busy("a portion came meanwhile; nothing was written, try again".to_owned())),
            (_, None) => Err(no_upload()),
        }
    }

    /// Deletes an upload, to free its space before it expires.
    pub(crate) async fn discard_upload(&self, upload: &Upload) -> Result<(), ApiError> {
        // Below this protocol level no upload can exist, and older members could not read its key.
        if self.replicator.protocol_level() < ProtocolLevel::PAGED_VALUES {
            return Ok(());
        }
        let (at, update, timeout) = (upload.at(), Update::del(), upload.timeout);
        Box::pin(self.write(Write { at, update, consistency: Consistency::Quorum, timeout })).await.map(drop)
    }

    /// The upload's row so far, by a quorum read. `None` if there is no such upload.
    async fn staged(&self, upload: &Upload) -> Result<Option<Row>, ApiError> {
        self.require_protocol(ProtocolLevel::PAGED_VALUES, WHAT).await?;
        Box::pin(self.get(Get { at: upload.at(), consistency: Consistency::Quorum, timeout: upload.timeout })).await
    }

    /// A transaction buffer that holds only this row.
    fn buffer_of(&self, row: Option<(Key, Row)>) -> TransactionBuffer {
        let rows: BTreeMap<_, _> = row.into_iter().collect();
        TransactionBuffer::new(&rows, self.store().time(), self.store().clock_offset(), self.config().value_bytes_max)
    }

    /// Runs all steps of an upload for a validated, flat collection. If a step fails, the key is unchanged.
    async fn upload_whole(
        self: &Arc<Self>,
        upload: &Upload,
        whole: Value,
        to: &Destination,
    ) -> Result<Outcome, ApiError> {
        let (kind, deadline) = (whole.value_type(), self.deadline(self.config().timeout_max));
        let split = move |_: &Budget| -> Result<Vec<Bytes>, Stop> {
            let portions = Form::flat(&whole).map_err(malformed)?.portions(kind);
            Ok(portions.iter().map(|portion| portion.bytes().clone()).collect())
        };
        let portions = self.compute(&upload.shard.org, &deadline, split).await;
        let mut length = 0;
        for portion in portions.map_err(|stop| stop.error("the write", deadline.within))? {
            length = self.add_portion(upload, length, &Value::from(portion).of_kind(kind)).await.map_err(unwritten)?;
        }
        self.finish_upload(upload, length, to).await
    }
}

/// Marks the error as "nothing written": whatever happened to a chunk, the destination key is untouched.
fn unwritten(error: ApiError) -> ApiError {
    match error {
        ApiError::Timeout(_) => ApiError::Timeout(Written::No),
        ApiError::Internal { detail, .. } => ApiError::Internal { detail, written: Written::No },
        error => error,
    }
}

/// Whether `portion` repeats the upload's last chunk. Fails if it is neither the last chunk nor the next one.
fn is_repeated(staged: Form, offset: usize, kind: ValueType, portion: &Form) -> Result<bool, ApiError> {
    let (length, more) = (staged.len(kind), portion.len(kind));
    // Except in a list, some of the chunk's elements may have existed already.
    let fits = |added| if kind == ValueType::List { added == more } else { added <= more };
    match length.checked_sub(offset) {
        Some(0) => Ok(false),
        Some(added) if fits(added) && staged.ends_with(kind, portion) => Ok(true),
        _ => Err(ApiError::Invalid(format!(
            "offset={offset}, and the upload has {length} elements; nothing was added: go on from offset {length}, or begin \
             again with another id"
        ))),
    }
}

/// The transaction that appends `portion` to the upload at `key`, unless it is a repeat, and the resulting length.
fn extend(
    mut buffer: TransactionBuffer,
    key: &Key,
    offset: usize,
    portion: &Value,
    supply: &Arc<PageSupply>,
    budget: &Budget,
) -> Result<(Option<Transaction>, usize), Stop> {
    let (kind, reader) = (portion.value_type(), PageReader::new(supply, WrittenPages::default(), budget));
    let mut form = Form::flat(portion).map_err(malformed)?;
    match buffer.get(key) {
        None if offset == 0 => {}
        None => return Err(no_upload().into()),
        Some(staged) if staged.value_type() != kind => {
            let why = format!("this upload is a {}: for a {kind}, take another id", staged.value_type());
            return Err(ApiError::Invalid(why).into());
        }
        Some(staged) => {
            let before = Form::open(&staged, || Rc::clone(&reader) as Rc<dyn PageSource>).map_err(malformed)?;
            // A missing page makes any result meaningless, so `reader.check` comes before each result is used.
            let is_repeated = is_repeated(before.clone(), offset, kind, &form);
            reader.check()?;
            if is_repeated? {
                return Ok((None, before.len(kind)));
            }
            form = before.extended(kind, &form);
        }
    }
    reader.check()?;
    // The new head, and the pages to write with it. `true` says that this is the first change of the collection in this transaction.
    let (value, writes) = supply.stored(&form, kind, true, budget)?;
    reader.check()?;
    buffer.put(key, Some(value.expiring(Some(Expiry(buffer.time().saturating_add(nanos(UPLOAD_IDLE_MAX)))))));
    buffer.write_pages(writes.into_iter().collect())?;
    let mut transaction = buffer.transaction();
    transaction.then.extend(buffer.page_changes());
    Ok((Some(transaction), form.len(kind)))
}

/// Each step of an upload counts as one write against the org's rate limit.
impl Caller {
    /// Checks rights, rate and quota for one step, which adds the value `more`, if any.
    async fn admit_upload(&self, shard: &ShardId, more: Option<&Value>) -> Result<&Arc<Service>, ApiError> {
        self.let_through(Want::Write(shard), shard, 1, more.map(|more| more.as_bytes().len() as u64)).await?;
        Ok(self.service())
    }

    pub(in crate::api) async fn add_portion(
        &self,
        upload: &Upload,
        offset: usize,
        portion: &Value,
    ) -> Result<usize, ApiError> {
        self.admit_upload(&upload.shard, Some(portion)).await?.add_portion(upload, offset, portion).await
    }

    pub(in crate::api) async fn finish_upload(
        &self,
        upload: &Upload,
        length: usize,
        to: &Destination,
    ) -> Result<Outcome, ApiError> {
        self.admit_upload(&upload.shard, None).await?.finish_upload(upload, length, to).await
    }

    pub(in crate::api) async fn discard_upload(&self, upload: &Upload) -> Result<(), ApiError> {
        self.admit_upload(&upload.shard, None).await?.discard_upload(upload).await
    }

    /// Writes a checked, flat collection of more than `value_size_max`.
    pub(in crate::api) async fn upload_whole(
        &self,
        upload: &Upload,
        whole: Value,
        to: &Destination,
    ) -> Result<Outcome, ApiError> {
        let service = self.admit_upload(&upload.shard, Some(&whole)).await?;
        service.require_protocol(ProtocolLevel::PAGED_VALUES, WHAT).await.map_err(|why| match why {
            ApiError::Rejected(why) => ApiError::TooLarge(why),
            why => why,
        })?;
        let ended = service.upload_whole(upload, whole, to).await;
        // Without a quorum, discarding would only time out again. A leftover upload expires.
        let is_leftover = match &ended {
            Ok(outcome) => outcome.verdict != Verdict::Written,
            Err(why) => !matches!(why, ApiError::NoQuorum(_) | ApiError::Timeout(_)),
        };
        if is_leftover && let Err(error) = service.discard_upload(upload).await {
            tracing::debug!(%error, "an upload is left to expire");
        }
        ended
    }
}

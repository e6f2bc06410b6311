//! Collections over HTTP. In requests and responses, a collection's value is JSON, and its type is given separately.
//!
//! This file converts in both directions. A *flat* collection is stored as one value. A *paged* one is too large for that: its key's row
//! holds only the head of a tree of rows, and it must be assembled into a flat value before it can be converted.

use std::sync::Arc;

use axum::http::{HeaderMap, HeaderName};
use bytes::Bytes;
use parking_lot::Mutex;

use super::request::ECHO_BYTES_MAX;
use crate::api::access::caller::Caller;
use crate::api::admission::budget::{SLICE_STEPS, TimeSlice};
use crate::api::admission::pool::{Reservation, attach_reservation};
use crate::api::error::{ApiError, shortened};
use crate::api::execution::batch::BATCH_REPLY_BYTES_MAX;
use crate::api::execution::element_sizes::element_bytes_max;
use crate::api::execution::pages::ASSEMBLED_BYTES_MAX;
use crate::clock::ClockOffset;
use crate::collections::{self, RawCollection};
use crate::store::Item;
use crate::store::field_expiry::{expire_fields, key_expiry, with_cluster_times, with_dates};
use crate::store::update::Outcome;
use crate::types::{Org, Value, ValueType};

pub(super) const TYPE: HeaderName = HeaderName::from_static("outrigger-type");

/// The advice in the error for a collection that is too large for one request.
pub(super) const UPLOAD_ADVICE: &str = "send it in portions to /v1/uploads";

/// A collection's JSON is at most this many times its size: an escaped control character takes six bytes.
pub(super) const JSON_EXPANSION_MAX: usize = 6;
/// The most strings in the JSON of a collection that is larger than one value may be. Each takes about 70 bytes while it is parsed.
const STRINGS_MAX: usize = 4 * 1024 * 1024;
/// The cost of converting one byte to JSON, in steps of CPU work, each about a nanosecond.
const BYTE_STEPS: usize = 16;

/// The type that a `PUT` names, in its query or in the header that a `GET` answers with.
pub(super) fn kind_of_put(in_query: Option<ValueType>, headers: &HeaderMap) -> Result<ValueType, ApiError> {
    let Some(header) = headers.get(TYPE) else { return Ok(in_query.unwrap_or_default()) };
    ValueType::from_name(header.as_bytes()).filter(|kind| in_query.is_none_or(|other| other == *kind)).ok_or_else(
        || {
            ApiError::Invalid(
                "Outrigger-Type: want string, hash, list, set, zset or stream, and no other type in the query"
                    .to_owned(),
            )
        },
    )
}

/// Parses the bytes that a client sent as a value of type `kind`.
pub(super) fn parse(
    kind: ValueType,
    sent: Bytes,
    bytes_max: usize,
    clock_offset: ClockOffset,
) -> Result<Value, ApiError> {
    if kind.is_string() {
        return Ok(Value::parse(sent, bytes_max)?);
    }
    Ok(with_cluster_times(Value::parse(flat(kind, &sent)?, bytes_max)?.with_type(kind), clock_offset))
}

/// Parses JSON as a collection that may be larger than one value. Unlike in `parse`, `bytes_max` limits each element, not their sum.
pub(super) fn parse_large(
    kind: ValueType,
    json: &[u8],
    bytes_max: usize,
    clock_offset: ClockOffset,
) -> Result<Value, ApiError> {
    // Counts the unescaped quotes, two per string, to bound the memory of parsing before it starts.
    let quotes = || memchr::memchr_iter(b'"', json).count() - memchr::memmem::find_iter(json, b"\\\"").count();
    if json.len() > JSON_EXPANSION_MAX * bytes_max && quotes() / 2 > STRINGS_MAX {
        return Err(ApiError::TooLarge(format!("the {kind} has more than {STRINGS_MAX} strings; {UPLOAD_ADVICE}")));
    }
    let value = with_cluster_times(Value::from(flat(kind, json)?).with_type(kind), clock_offset);
    let longest = RawCollection::flat(&value).map_or(0, |form| form.largest_element_bytes(kind));
    if longest > element_bytes_max(bytes_max) {
        return Err(ApiError::TooLarge(format!(
            "an element of the {kind} has {longest} bytes, more than the {bytes_max} allowed by store.value_size_max; split it, or \
             raise that on all nodes"
        )));
    }
    Ok(value)
}

/// Converts JSON to the stored form of a collection that is a single value, without pages.
fn flat(kind: ValueType, json: &[u8]) -> Result<Bytes, ApiError> {
    collections::from_json(kind, json).map_err(|why| {
        ApiError::Invalid(format!("want the JSON of a {kind} that is not empty: {}", shortened(&why, ECHO_BYTES_MAX)))
    })
}

/// Converts the collections of one response to JSON, which counts against the memory pool for replies until it is sent.
pub(super) struct JsonConverter<'a> {
    caller: &'a Caller,
    org: &'a Org,
    /// Counts the work done on this task, so that it yields after each time slice.
    slice: TimeSlice,
    /// The size of all JSON made so far.
    bytes: usize,
    /// The reservation for those bytes. Each converted value holds a reference to it.
    reservation: Option<Arc<Mutex<Reservation>>>,
    /// After one value is refused, no more are converted.
    refusal: Option<ApiError>,
}

impl<'a> JsonConverter<'a> {
    pub(super) fn new(caller: &'a Caller, org: &'a Org) -> Self {
        Self { caller, org, slice: TimeSlice::default(), bytes: 0, reservation: None, refusal: None }
    }

    /// Replaces the bytes of a flat collection by its JSON. Its type and its expiry stay.
    pub(super) async fn convert(&mut self, value: &mut Value) -> Result<(), ApiError> {
        if value.is_collection() {
            let json = Box::pin(self.json(value)).await.inspect_err(|why| self.refusal = Some(why.clone()))?;
            *value = Value::from(json).with_type(value.value_type()).expiring(key_expiry(value));
        }
        Ok(())
    }

    /// Like `convert`, but leaves a paged collection as it is. Lists and watches omit its value, or each change would send the whole
    /// collection.
    pub(super) async fn convert_unless_paged(&mut self, value: &mut Value) -> Result<(), ApiError> {
        if value.is_paged() { Ok(()) } else { self.convert(value).await }
    }

    pub(super) async fn convert_item(&mut self, item: &mut Item) -> Result<(), ApiError> {
        match &mut item.value {
            Some(value) => {
                // A list is read by this node's time.
                if let Some(left) =
                    expire_fields(value, self.caller.time()).filter(|_| !value.has_expired(self.caller.time()))
                {
                    *value = left;
                }
                self.convert_unless_paged(value).await
            }
            None => Ok(()),
        }
    }

    /// Converts the results of the gets in a batch or a transaction. Each get fails separately, as the writes have already taken effect.
    pub(super) async fn convert_reads(mut self, results: &mut [Result<Outcome, ApiError>], is_get: &[bool]) {
        for (result, is_get) in results.iter_mut().zip(is_get) {
            if *is_get
                && let Ok(Outcome { after: Some(row), .. }) = result
                && let Err(why) = self.convert(&mut row.value).await
            {
                *result = Err(why);
            }
        }
    }

    /// The JSON of one flat collection, with its memory reserved until it is sent. A large one is converted on another thread.
    async fn json(&mut self, value: &Value) -> Result<Bytes, ApiError> {
        if let Some(why) = &self.refusal {
            return Err(why.clone());
        }
        if self.bytes > BATCH_REPLY_BYTES_MAX {
            let why =
                format!("the collections read exceed {BATCH_REPLY_BYTES_MAX} bytes as JSON; read fewer keys at once");
            return Err(ApiError::TooLarge(why));
        }
        let (kind, stored) = (value.value_type(), with_dates(value.clone(), self.caller.clock_offset()).into_bytes());
        let (steps, is_assembled) = (stored.len() * BYTE_STEPS, stored.len() > self.caller.config().value_bytes_max);
        let json = if steps <= SLICE_STEPS {
            self.slice.spend_and_yield(steps).await;
            collections::to_json(kind, &stored)
        } else {
            let deadline = self.caller.deadline(self.caller.config().timeout_max);
            let made = self.caller.compute(self.org, &deadline, move |_| Ok(collections::to_json(kind, &stored))).await;
            made.map_err(|stop| stop.error("the read", deadline.timeout))?
        };
        // Refuse JSON that is larger than a `PUT` accepts, so that whatever is read can be written back.
        if is_assembled && json.len() > ASSEMBLED_BYTES_MAX {
            return Err(ApiError::too_large_to_assemble(kind));
        }
        self.bytes += json.len();
        let reservation =
            self.reservation.get_or_insert_with(|| Arc::new(Mutex::new(self.caller.reply_reservation(self.org))));
        reservation.lock().resize(self.bytes)?;
        Ok(attach_reservation(json, Arc::clone(reservation)))
    }
}

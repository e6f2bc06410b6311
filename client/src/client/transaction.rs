//! Transactions: conditions and operations on several keys of one shard, applied atomically.

use std::time::Duration;

use bytes::Bytes;
use hyper::Method;
use hyper::header::{CONTENT_TYPE, HeaderValue};
use serde::{Deserialize, Serialize, Serializer};

use super::batch::{MSGPACK, OpResult};
use super::{Answer, BatchDone, Client, Error, Problem, Versioned, shard_path};
use crate::messagepack;
use crate::types::Ballot;

/// A condition on a key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Condition {
    /// It has no value.
    Absent,
    /// It has a value.
    Present,
    /// It has a value of exactly this version.
    Upd(Ballot),
    /// It has exactly these bytes.
    Value(Bytes),
}

impl Condition {
    /// The condition that the key has not been written since this was read from it.
    #[must_use]
    pub fn still(found: Option<&Versioned>) -> Self {
        found.map_or(Self::Absent, |found| Self::Upd(found.upd))
    }
}

/// What a transaction does with one key.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Operation {
    /// Reads it, as it was before the transaction.
    Get {
        /// The key.
        key: String,
    },
    /// Writes it, whatever is there.
    Put {
        /// The key.
        key: String,
        /// What to write.
        value: Bytes,
        /// The time to live. `None` means that the value never expires.
        #[serde(serialize_with = "as_text")]
        ttl: Option<Duration>,
    },
    /// Deletes it, whether there is a value or not.
    Del {
        /// The key.
        key: String,
    },
}

impl Operation {
    /// Reads `key`.
    pub fn get(key: impl Into<String>) -> Self {
        Self::Get { key: key.into() }
    }

    /// Writes `value` at `key`.
    pub fn put(key: impl Into<String>, value: impl Into<Bytes>) -> Self {
        Self::Put { key: key.into(), value: value.into(), ttl: None }
    }

    /// The same, for a value that expires once `ttl` has passed.
    pub fn put_for(key: impl Into<String>, value: impl Into<Bytes>, ttl: Duration) -> Self {
        Self::Put { key: key.into(), value: value.into(), ttl: Some(ttl) }
    }

    /// Deletes `key`.
    pub fn del(key: impl Into<String>) -> Self {
        Self::Del { key: key.into() }
    }
}

fn as_text<S: Serializer>(ttl: &Option<Duration>, serializer: S) -> Result<S::Ok, S::Error> {
    ttl.map(|ttl| format!("{}ns", ttl.as_nanos())).serialize(serializer)
}

/// A transaction being built: see [`Client::transaction`].
#[derive(Debug, Clone, Serialize)]
#[must_use = "nothing happens before it is sent"]
pub struct Transaction<'a> {
    #[serde(skip)]
    client: &'a Client,
    #[serde(rename = "if")]
    when: Vec<If>,
    then: Vec<Operation>,
    #[serde(rename = "else")]
    otherwise: Vec<Operation>,
}

/// A condition as it is sent.
#[derive(Debug, Clone, Serialize)]
struct If {
    key: String,
    upd: Option<Upd>,
    value: Option<Bytes>,
}

#[derive(Debug, Clone, Serialize)]
#[serde(untagged)]
enum Upd {
    Is(&'static str),
    Version(Ballot),
}

/// The result of a transaction.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Transacted {
    /// True if all conditions held, so that the `then` operations were carried out.
    pub succeeded: bool,
    /// The version of the values that were written. `None` if there are none.
    pub upd: Option<Ballot>,
    /// One result for each operation that was carried out, in order. If more was read than fits into one answer, the remaining reads
    /// are errors.
    pub results: Vec<Result<BatchDone, Problem>>,
}

/// A node's answer to a transaction.
#[derive(Deserialize)]
struct TransactionResponse {
    succeeded: bool,
    #[serde(default)]
    upd: Option<Ballot>,
    results: Vec<OpResult>,
}

impl Transaction<'_> {
    /// Adds a condition on a key. All conditions have to hold.
    pub fn when(mut self, key: impl Into<String>, is: Condition) -> Self {
        let (upd, value) = match is {
            Condition::Absent => (Some(Upd::Is("absent")), None),
            Condition::Present => (Some(Upd::Is("present")), None),
            Condition::Upd(upd) => (Some(Upd::Version(upd)), None),
            Condition::Value(value) => (None, Some(value)),
        };
        self.when.push(If { key: key.into(), upd, value });
        self
    }

    /// Adds an operation to carry out if all conditions hold.
    pub fn then(mut self, operation: Operation) -> Self {
        self.then.push(operation);
        self
    }

    /// Adds an operation to carry out if a condition fails.
    pub fn otherwise(mut self, operation: Operation) -> Self {
        self.otherwise.push(operation);
        self
    }

    /// Runs the transaction. After an error that [leaves the outcome open](Error::is_unavailable), it may have taken effect. If it is then
    /// sent again, its conditions see the versions that it wrote itself.
    pub async fn send(&self) -> Result<Transacted, Error> {
        let body = rmp_serde::to_vec_named(self).map_err(|why| Error::malformed_request("/v1/txn", &why))?;
        let answer = self.client.transact(MSGPACK, body.into()).await?;
        let response = messagepack::decode(&answer.body).map_err(|why| Error::Unreadable(why.to_string()))?;
        let TransactionResponse { succeeded, upd, results } = response;
        let done = if succeeded { &self.then } else { &self.otherwise };
        if results.len() != done.len() {
            return Err(Error::Unreadable(format!("{} results of {} operations", results.len(), done.len())));
        }
        let result = |(single, op): (OpResult, &Operation)| single.result(matches!(op, Operation::Get { .. }));
        Ok(Transacted { succeeded, upd, results: results.into_iter().zip(done).map(result).collect() })
    }
}

impl Client {
    /// Begins a transaction over at most 131,072 keys of this client's shard. It is atomic, and isolated from all other clients.
    ///
    /// ```no_run
    /// # async fn example(client: outrigger_client::Client) -> Result<(), outrigger_client::Error> {
    /// use outrigger_client::{Condition, Operation};
    ///
    /// let found = client.snapshot(["cart/7", "stock/apples"]).await?;
    /// let done = client
    ///     .transaction()
    ///     .when("cart/7", Condition::still(found[0].as_ref()))
    ///     .when("stock/apples", Condition::still(found[1].as_ref()))
    ///     .then(Operation::put("cart/7", "3 apples"))
    ///     .then(Operation::put("stock/apples", "4"))
    ///     .send()
    ///     .await?;
    /// if !done.succeeded {
    ///     println!("another client was faster: read and decide again");
    /// }
    /// # Ok(()) }
    /// ```
    pub fn transaction(&self) -> Transaction<'_> {
        Transaction { client: self, when: Vec::new(), then: Vec::new(), otherwise: Vec::new() }
    }

    /// Reads at most 131,072 keys as of one moment, with every write that any node had acknowledged. Returns one entry for each key, which
    /// is `None` if the key has no value.
    pub async fn snapshot<K: Into<String>>(
        &self,
        keys: impl IntoIterator<Item = K>,
    ) -> Result<Vec<Option<Versioned>>, Error> {
        let transaction = keys.into_iter().fold(self.transaction(), |all, key| all.then(Operation::get(key)));
        let found = transaction.send().await?.results.into_iter().map(|found| {
            let BatchDone { value, upd, expires } = found.map_err(Error::Problem)?;
            Ok(value.zip(upd).map(|(value, upd)| Versioned { value, upd, expires }))
        });
        found.collect()
    }

    /// Carries out a transaction that is written in JSON, as `POST /v1/txn` takes it; returns the answer, in JSON as well.
    pub async fn transact_json(&self, transaction: impl Into<Bytes>) -> Result<Bytes, Error> {
        Ok(self.transact(HeaderValue::from_static("application/json"), transaction.into()).await?.body)
    }

    async fn transact(&self, format: HeaderValue, body: Bytes) -> Result<Answer, Error> {
        let path = format!("/v1/txn/{}?", shard_path(&self.options.shard));
        let mut request = self.request(Method::POST, &path, body, None)?;
        request.headers_mut().insert(CONTENT_TYPE, format);
        self.send("txn", request).await?.success()
    }
}

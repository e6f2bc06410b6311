//! Uploads: writing a collection of any size, in chunks.

use std::hash::{BuildHasher as _, RandomState};
use std::time::Duration;

use bytes::Bytes;
use hyper::Method;
use serde::Deserialize;

use super::{Answer, Builder, Cas, Client, Error, Expect, cas_of, escape, shard_path};
use crate::types::{Kind, ValueType};

/// An upload of a collection in progress: see [`Client::upload`]. If it is dropped, it expires on the nodes after ten minutes.
#[derive(Debug)]
pub struct Upload<'a> {
    client: &'a Client,
    kind: ValueType,
    /// The request path, with the upload's random id.
    path: String,
    /// The length that the node last reported. It is sent as the next chunk's offset, so a repeated chunk is added only once.
    length: u64,
}

impl Client {
    /// Begins a hash, list, set or sorted set that is too large for [`Client::put_typed`]. No reader sees any of it before
    /// [`Upload::finish`]. It always needs a quorum.
    #[must_use]
    pub fn upload(&self, kind: Kind) -> Upload<'_> {
        self.upload_any(kind.into())
    }

    /// [`Client::upload`] for streams too.
    #[must_use]
    #[doc(hidden)]
    pub fn upload_any(&self, kind: ValueType) -> Upload<'_> {
        // A random id of 128 bits. Each `RandomState` has different hash keys, which are seeded by the system's randomness.
        let [high, low] = [0, 1].map(|half| RandomState::new().hash_one(half));
        let path = format!("/v1/uploads/{}/{high:016x}{low:016x}?", shard_path(&self.options.shard));
        Upload { client: self, kind, path, length: 0 }
    }
}

impl Upload<'_> {
    /// Adds a chunk, given as the JSON of a collection: up to 1 MiB of a list, or 64 KiB of another type. After an error that
    /// [leaves the outcome open](Error::is_unavailable), send the same chunk again: it is added only once.
    pub async fn add(&mut self, chunk: impl Into<Bytes>) -> Result<(), Error> {
        #[derive(Deserialize)]
        struct Added {
            length: u64,
        }
        let query = format!("type={}&offset={}", self.kind, self.length);
        let Added { length } = self.send(Method::POST, &query, chunk.into(), None).await?.success()?.json()?;
        self.length = length;
        Ok(())
    }

    /// Stores the uploaded collection under `key` atomically, if the key is as expected. That consumes the upload: a second call gets 404.
    pub async fn finish(&self, key: &str, expect: Option<Expect>, ttl: Option<Duration>) -> Result<Cas, Error> {
        let ttl = ttl.map_or_else(String::new, |ttl| format!("&ttl={}ns", ttl.as_nanos()));
        let query = format!("key={}&length={}{ttl}", escape(key), self.length);
        cas_of(&self.send(Method::PUT, &query, Bytes::new(), expect).await?)
    }

    /// Discards the upload, and frees its space at once.
    pub async fn discard(self) -> Result<(), Error> {
        self.send(Method::DELETE, "", Bytes::new(), None).await?.success().map(drop)
    }

    async fn send(&self, method: Method, query: &str, body: Bytes, expect: Option<Expect>) -> Result<Answer, Error> {
        // The client's consistency setting applies to keys, not to uploads.
        let upload_client = Builder { consistency: None, ..self.client.options.clone() }.build();
        self.client.send("upload", upload_client.request(method, &format!("{}{query}", self.path), body, expect)?).await
    }
}

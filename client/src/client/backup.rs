//! The client's side of a backup: the list of shards, and a copy of each shard as a stream of bytes.

use std::path::{Path, PathBuf};
use std::time::Duration;

use bytes::Bytes;
use http_body_util::BodyExt as _;
use hyper::Request;
use hyper::body::Incoming;
use hyper::header::CONTENT_LENGTH;
use serde::{Deserialize, Deserializer};

use super::wire::{self, Body, Sender};
use super::{Error, Problem};
use crate::types::{Flaw, Namespace, Org, ShardId};

/// How long a node may take before the first byte of a copy. It waits until it may start another copy, compares the shard with other nodes,
/// and copies it on its own disk.
pub const COPY_BEGINS_WITHIN: Duration = Duration::from_secs(15 * 60);
/// How long the next bytes of a copy may take.
const CHUNK_TIMEOUT: Duration = Duration::from_secs(60);

/// The latest format of shard files that this client asks for.
pub(super) const FILE_FORMAT: u32 = 5;

/// The shards to back up, as one node lists them.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
pub struct Copyable {
    /// The cluster's id.
    pub cluster: String,
    /// The node that answers.
    pub node: String,
    /// Its program's version.
    pub version: String,
    /// The shards, sorted.
    #[serde(deserialize_with = "deserialize_shards")]
    pub shards: Vec<ShardId>,
}

/// Reads shards that are given as objects with `org` and `namespace`.
fn deserialize_shards<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Vec<ShardId>, D::Error> {
    #[derive(Deserialize)]
    struct Named {
        org: Org,
        namespace: Namespace,
    }
    let named: Vec<Named> = Vec::deserialize(deserializer)?;
    Ok(named.into_iter().map(|Named { org, namespace }| ShardId { org, namespace }).collect())
}

/// A download of a copy of a shard, which is an SQLite database. Dropping this cancels the download.
#[derive(Debug)]
pub struct Copy {
    socket: PathBuf,
    body: Incoming,
    bytes: u64,
    received: u64,
    flaw: Option<Flaw>,
    /// Keeps the connection open.
    _sender: Sender,
}

/// Requests a copy. Returns `None` if there is no such shard.
pub(super) async fn start(socket: &Path, request: Request<Body>) -> Result<Option<Copy>, Error> {
    let response_head = wire::open(socket, "backup", request, |error| broken(socket, &error));
    let response_head = tokio::time::timeout(COPY_BEGINS_WITHIN, response_head).await;
    let (response, sender) = match response_head.map_err(|_| wire::timed_out(socket, "backup", COPY_BEGINS_WITHIN))? {
        Err(Error::Problem(problem)) if is_no_shard(&problem) => return Ok(None),
        response_head => response_head?,
    };
    let length = response.headers().get(CONTENT_LENGTH).and_then(|length| length.to_str().ok()?.parse().ok());
    let bytes = length.ok_or_else(|| Error::Unreadable("a copy that does not say how long it is".to_owned()))?;
    let flaw = response.headers().get(Flaw::HEADER).map(|name| Flaw::from_name(name.as_bytes()));
    Ok(Some(Copy { socket: socket.to_owned(), body: response.into_body(), bytes, received: 0, flaw, _sender: sender }))
}

/// Whether the shard is missing. An older node that has no route for copies also answers 404, but with another text.
fn is_no_shard(problem: &Problem) -> bool {
    problem.status == 404 && problem.detail.starts_with("there is no shard")
}

fn broken(socket: &Path, why: &(impl std::fmt::Display + ?Sized)) -> Error {
    wire::broken(socket, "backup", why)
}

impl Copy {
    /// Its size.
    #[must_use]
    pub fn bytes(&self) -> u64 {
        self.bytes
    }

    /// What is wrong with the copy, if it was [salvaged](super::Client::salvage).
    #[must_use]
    pub fn flaw(&self) -> Option<Flaw> {
        self.flaw
    }

    /// The next bytes; none after the last. A copy that breaks off is an error.
    pub async fn next(&mut self) -> Result<Option<Bytes>, Error> {
        loop {
            let frame = tokio::time::timeout(CHUNK_TIMEOUT, self.body.frame()).await;
            match frame.map_err(|_| wire::timed_out(&self.socket, "backup", CHUNK_TIMEOUT))? {
                Some(Ok(frame)) => {
                    let Ok(data) = frame.into_data() else { continue };
                    self.received += data.len() as u64;
                    return Ok(Some(data));
                }
                Some(Err(error)) => return Err(broken(&self.socket, &error)),
                None if self.received == self.bytes => return Ok(None),
                None => {
                    let Self { received, bytes, .. } = self;
                    return Err(broken(&self.socket, &format!("it ended after {received} of {bytes} bytes")));
                }
            }
        }
    }
}

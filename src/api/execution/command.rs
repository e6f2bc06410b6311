//! The requests of clients, independent of the dialect (HTTP or RESP): parsed, typed, and checked against the limits.
//!
//! A dialect turns bytes into one of these; [`Service`](super::service::Service) carries it out; the dialect turns
//! the answer into bytes again. Nothing here knows of HTTP or RESP.

use std::time::Duration;

use super::fallback::Fallback;
use crate::api::error::ApiError;
use crate::store::update::Update;
use crate::types::{Key, Org, ShardId};

/// How fresh a read must be, or how widely a write must be known when it is answered.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Consistency {
    /// Reads: committed values as this node knows them, and its own local writes. Writes: on this node's disk and
    /// visible here; proposed to the others as soon as there is a quorum.
    #[default]
    Local,
    /// Linearizable: costs a round trip to a majority, or two.
    Quorum,
}

impl Consistency {
    /// Reads `local` or `quorum`.
    #[must_use]
    pub fn parse(text: &str) -> Option<Self> {
        match text {
            "local" => Some(Self::Local),
            "quorum" => Some(Self::Quorum),
            _ => None,
        }
    }
}

/// How a client reads. The product's own reads take a [`Consistency`], so that none of them rests on a lease.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ReadConsistency {
    Local,
    /// Linearizable by a lease or a majority. While no majority answers, its [`Fallback`] applies.
    Fresh,
    Quorum,
}

impl From<Consistency> for ReadConsistency {
    fn from(consistency: Consistency) -> Self {
        match consistency {
            Consistency::Local => Self::Local,
            Consistency::Quorum => Self::Quorum,
        }
    }
}

/// A client's [`Get`].
#[derive(Debug, Clone)]
pub(crate) struct ClientGet {
    pub(crate) at: Address,
    pub(crate) consistency: ReadConsistency,
    pub(crate) timeout: Option<Duration>,
    pub(crate) fallback: Fallback,
}

impl ClientGet {
    /// A read whose answer cannot say that it is stale.
    pub(crate) fn new(at: Address, consistency: ReadConsistency, timeout: Option<Duration>) -> Self {
        Self { at, consistency, timeout, fallback: Fallback::IfNamed }
    }

    pub(crate) fn with(self, consistency: Consistency) -> Get {
        Get { at: self.at, consistency, timeout: self.timeout }
    }
}

/// One key of one shard.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct Address {
    /// Org and namespace.
    pub shard: ShardId,
    /// The key within.
    pub key: Key,
}

/// Read one key.
#[derive(Debug, Clone)]
pub struct Get {
    pub at: Address,
    pub consistency: Consistency,
    /// How long the client waits; the service's default where none is named.
    pub timeout: Option<Duration>,
}

/// Change one key, if the update's condition holds.
#[derive(Debug, Clone)]
pub struct Write {
    pub at: Address,
    pub update: Update,
    /// Which nodes have to have it when it is answered. A local write must be [blind](Update::blind): independent of the current value.
    pub consistency: Consistency,
    /// How long the client waits; the service's default where none is named.
    pub timeout: Option<Duration>,
}

/// Where a list looks.
#[derive(Debug, Clone)]
pub enum Scope {
    /// In one shard.
    Shard(ShardId),
    /// In every shard of an org; for the kinds of key that span namespaces.
    Org(Org),
}

/// One page of keys in order.
#[derive(Debug, Clone)]
pub struct List {
    pub scope: Scope,
    /// What the keys start with.
    pub prefix: String,
    /// Only keys above this one.
    pub after: Option<Key>,
    /// How many at most; the page may also end earlier, with more to follow.
    pub limit: usize,
    /// Leave the values out.
    pub keys_only: bool,
}

/// Many operations of one shard in one request; not atomic.
#[derive(Debug, Clone)]
pub struct Batch {
    /// Org and namespace.
    pub shard: ShardId,
    /// What to do: operations on the same key in this order, others at the same time.
    pub ops: Vec<BatchOp>,
    /// How fresh its reads are.
    pub reads: Consistency,
    /// How widely its writes are known when they are answered.
    pub writes: Consistency,
    /// How long the client waits for each; the service's default where none is named.
    pub timeout: Option<Duration>,
}

/// One operation of a batch.
#[derive(Debug, Clone)]
pub enum BatchOp {
    /// Read a key.
    Get(Key),
    /// Change a key.
    Write(Key, Update),
}

impl BatchOp {
    /// The key it touches.
    #[must_use]
    pub fn key(&self) -> &Key {
        match self {
            Self::Get(key) | Self::Write(key, _) => key,
        }
    }
}

/// Parses the org that a request names. An empty name is usually an unset variable, so it must not select the org that all clients share.
pub(in crate::api) fn parse_org(name: &str) -> Result<Org, ApiError> {
    if name.is_empty() {
        return Err(ApiError::Invalid("the org is empty: name one, or `_` for the shared org".to_owned()));
    }
    Ok(Org::parse(name)?)
}

//! [`Client`], which sends HTTP requests for one shard to a node's socket, with its options and results. `upd` is a value's version.

mod backup;
mod batch;
mod error;
mod listing;
mod lock;
mod shape;
mod stream;
mod transaction;
mod upload;
mod watch;
mod wire;

use std::fmt;
use std::path::PathBuf;
use std::sync::atomic::AtomicU64;
use std::time::Duration;

use bytes::Bytes;
use hyper::header::{AUTHORIZATION, CONTENT_TYPE, HeaderValue, IF_MATCH, IF_NONE_MATCH};
use hyper::http::request;
use hyper::{Method, Request, StatusCode};
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use serde::de::DeserializeOwned;
use tokio::sync::Mutex;

use crate::status::{ClusterReport, ClusterStatus, ScrubStatus, ShardStatus};
use crate::token::Token;
use crate::types::{Ballot, Expiry, InvalidInput, Kind, Namespace, NodeId, Org, ShardId, ValueType};
pub use backup::{COPY_BEGINS_WITHIN, Copy, Copyable};
pub use batch::{BATCH_BYTES_SOFT_MAX, BATCH_OPS_MAX, BatchDone, BatchOp};
pub use error::{Error, Problem, Written};
pub use listing::{Item, Listing, Page};
pub use lock::{Holder, Holders, Lock};
pub use shape::{Described, Shape};
pub use stream::{Stream, connect};
pub use transaction::{Condition, Operation, Transacted, Transaction};
pub use upload::Upload;
pub use watch::{Change, Mirror, WATCH_SILENCE_MAX, Watch};
use wire::{Answer, Body, Sender};

/// How long to wait for an answer if the client has no timeout. This is longer than any node may wait for a quorum.
pub const ANSWER_WITHIN: Duration = Duration::from_secs(65);
/// How much longer than the timeout that the node was given its answer may take to arrive.
pub const ANSWER_SLACK: Duration = Duration::from_secs(5);
/// How long [`Client::clear`] waits if nothing else is set: a shard may have many millions of keys.
pub const CLEARED_WITHIN: Duration = Duration::from_secs(60 * 60);
/// How long a recovery may take: it reads all files, and copies rows between the nodes that are left.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(24 * 60 * 60);
/// The largest answer that is read whole, in bytes.
pub const ANSWER_BYTES_MAX: usize = 128 * 1024 * 1024;
/// The most items in one page.
pub const PAGE_ITEMS_MAX: usize = 10_000;

/// Everything but RFC 3986's unreserved characters; `/` too, so that no key looks like a path with dots in it.
const ESCAPED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_').remove(b'~');

/// Which nodes take part in a read or a write. Without one, reads are [fresh](Builder::fresh_reads).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Consistency {
    /// This node alone.
    Local,
    /// A majority of the shard's replicas.
    Quorum,
}

impl Consistency {
    /// As the `consistency` parameter writes it.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Local => "local",
            Self::Quorum => "quorum",
        }
    }
}

/// The condition of a conditional write.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Expect {
    /// No value.
    Absent,
    /// A value of exactly this version.
    Upd(Ballot),
}

/// How a conditional write ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Cas {
    /// The condition held; the new version.
    Written(Ballot),
    /// The condition failed, and nothing was written. Carries the current version, or `None` if the key has no value.
    Mismatch(Option<Ballot>),
}

/// A value and its version.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Versioned {
    /// The bytes.
    pub value: Bytes,
    /// The ballot of the round that first wrote it.
    pub upd: Ballot,
    /// When it expires. `None` if it never does.
    pub expires: Option<Expiry>,
}

/// Whether a node can serve quorum operations.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Health {
    /// It can.
    Ready,
    /// It can, but some voters are missing. The text names them.
    Degraded(String),
    /// It cannot, and why.
    Unready(String),
}

/// Sets a [`Client`] up.
#[derive(Debug, Clone)]
pub struct Builder {
    socket: PathBuf,
    shard: ShardId,
    /// The value of the `consistency` parameter.
    consistency: Option<&'static str>,
    timeout: Option<Duration>,
    answer_within: Option<Duration>,
    token: Option<Token>,
}

impl Builder {
    /// The token to send to a node whose rules ask for one. [`token::read_file`](crate::token::read_file) reads one from a file.
    #[must_use]
    pub fn token(mut self, token: Token) -> Self {
        self.token = Some(token);
        self
    }

    /// Which shard to work on. An empty org means `_`, the org of clients that name none.
    pub fn shard(mut self, org: &str, namespace: &str) -> Result<Self, Error> {
        self.shard = ShardId::parse(org, namespace)?;
        Ok(self)
    }

    /// The consistency of reads and writes. By default reads are fresh and writes need a quorum. A local write needs only the node, which
    /// proposes it once it has a quorum; the last writer by clock then wins. [`Client::cas`] is never local.
    #[must_use]
    pub fn consistency(mut self, consistency: Consistency) -> Self {
        self.consistency = Some(consistency.as_str());
        self
    }

    /// Makes reads *fresh*, which is the default of nodes since 0.6.0. They see every acknowledged quorum write, and need no round trip for
    /// a key that is read often and written seldom. Without a majority the node answers from its copy: see [`Client::stale_answers`].
    /// Writes need a quorum.
    ///
    /// Of this and [`Builder::consistency`], the last call counts. Nodes before 0.4.0 refuse such requests.
    #[must_use]
    pub fn fresh_reads(mut self) -> Self {
        self.consistency = Some("fresh");
        self
    }

    /// How long the node may wait for a quorum. The default is the node's own setting.
    #[must_use]
    pub fn timeout(mut self, timeout: Duration) -> Self {
        self.timeout = Some(timeout);
        self
    }

    /// How long to wait for an answer. By default [`ANSWER_SLACK`] longer than the timeout that was set, and
    /// [`ANSWER_WITHIN`] if none was.
    #[must_use]
    pub fn answer_within(mut self, within: Duration) -> Self {
        self.answer_within = Some(within);
        self
    }

    /// Begins a request that carries the token.
    fn begin(&self, method: Method, uri: &str) -> request::Builder {
        let mut request = Request::builder().method(method).uri(uri);
        if let Some(token) = &self.token {
            let mut header = HeaderValue::from_str(&format!("Bearer {}", token.reveal()));
            if let Ok(header) = &mut header {
                header.set_sensitive(true);
            }
            request = request.header(AUTHORIZATION, header.unwrap_or_else(|_| HeaderValue::from_static("Bearer")));
        }
        request
    }

    /// A request without a body, and without the client's consistency and timeout.
    fn request_without_options(&self, method: Method, path: &str) -> Result<Request<Body>, Error> {
        self.begin(method, path).body(Body::default()).map_err(|why| Error::malformed_request(path, &why))
    }

    /// The client. Connects with the first request.
    #[must_use]
    pub fn build(self) -> Client {
        Client { options: self, connection: Mutex::new(None), stale_answers: AtomicU64::new(0) }
    }
}

/// One connection to a node, working on one shard.
#[derive(Debug)]
pub struct Client {
    options: Builder,
    connection: Mutex<Option<Sender>>,
    stale_answers: AtomicU64,
}

impl Client {
    /// Starts with the socket's path, or with `tcp://HOST:PORT`; org `_`, namespace `default`.
    ///
    /// A TCP port needs a token, unless the node has `socket.http_without_token`.
    #[must_use]
    pub fn builder(socket: impl Into<PathBuf>) -> Builder {
        let shard = ShardId { org: Org::sentinel(), namespace: Namespace::default_name() };
        Builder { socket: socket.into(), shard, consistency: None, timeout: None, answer_within: None, token: None }
    }

    /// Writes a value. Returns its version once a majority has it on disk, or once this node has if the client's writes are local.
    pub async fn put(&self, key: &str, value: impl Into<Bytes>) -> Result<Ballot, Error> {
        self.write("put", key, ValueType::String, value.into(), None, None).await?.success()?.required_etag()
    }

    /// The same, for a value that expires once `ttl` has passed.
    pub async fn put_for(&self, key: &str, value: impl Into<Bytes>, ttl: Duration) -> Result<Ballot, Error> {
        self.write("put", key, ValueType::String, value.into(), None, Some(ttl)).await?.success()?.required_etag()
    }

    /// Reads; `None` if the key has no value. The value of a hash, list, set, sorted set or stream is its JSON.
    pub async fn get(&self, key: &str) -> Result<Option<Versioned>, Error> {
        Ok(self.get_shaped(key).await?.map(|(_, found)| found))
    }

    /// [`Client::get`] with the type of the value. A value of an [unknown type](Shape#unknown-types) is empty.
    pub async fn get_typed(&self, key: &str) -> Result<Option<(Kind, Versioned)>, Error> {
        Ok(self.get_any(key).await?.map(|(kind, found)| (kind.kind(), found)))
    }

    /// [`Client::get_typed`] that distinguishes a stream from a list. `Kind` reports a stream as a list, whereas `ValueType` tells them
    /// apart.
    #[doc(hidden)]
    pub async fn get_any(&self, key: &str) -> Result<Option<(ValueType, Versioned)>, Error> {
        let Some((shape, mut found)) = self.get_shaped(key).await? else { return Ok(None) };
        shape.clear_if_unknown(Some(&mut found.value));
        Ok(Some((shape.value_type(), found)))
    }

    /// [`Client::get`] with the exact type of the value. Check [`Shape::is_stream`] and [`Shape::unknown_type`] before writing it back.
    pub async fn get_shaped(&self, key: &str) -> Result<Option<(Shape, Versioned)>, Error> {
        let request = self.request(Method::GET, &self.key_path(key)?, Bytes::new(), None)?;
        let answer = self.send("get", request).await?;
        if answer.is_absent() {
            return Ok(None);
        }
        let answer = answer.success()?;
        Ok(Some((
            answer.shape(),
            Versioned { upd: answer.required_etag()?, expires: answer.expires()?, value: answer.body },
        )))
    }

    /// Deletes; succeeds whether there was a value or not.
    pub async fn del(&self, key: &str) -> Result<(), Error> {
        let request = self.request(Method::DELETE, &self.key_path(key)?, Bytes::new(), None)?;
        self.send("del", request).await?.success().map(drop)
    }

    /// Deletes a value of exactly this version. False if the key has another or none.
    pub async fn del_if(&self, key: &str, upd: Ballot) -> Result<bool, Error> {
        let request = self.request(Method::DELETE, &self.key_path(key)?, Bytes::new(), Some(Expect::Upd(upd)))?;
        let answer = self.send("del", request).await?;
        if answer.status == StatusCode::PRECONDITION_FAILED { Ok(false) } else { answer.success().map(|_| true) }
    }

    /// Writes if the key is as expected, atomically.
    pub async fn cas(&self, key: &str, expect: Expect, value: impl Into<Bytes>) -> Result<Cas, Error> {
        cas_of(&self.write("cas", key, ValueType::String, value.into(), Some(expect), None).await?)
    }

    /// The same, for a value that expires once `ttl` has passed.
    pub async fn cas_for(
        &self,
        key: &str,
        expect: Expect,
        value: impl Into<Bytes>,
        ttl: Duration,
    ) -> Result<Cas, Error> {
        cas_of(&self.write("cas", key, ValueType::String, value.into(), Some(expect), Some(ttl)).await?)
    }

    /// Writes a whole value of any type, if the key is as expected. A collection is given as the JSON that [`Client::get`] returns.
    pub async fn put_typed(
        &self,
        key: &str,
        kind: Kind,
        value: impl Into<Bytes>,
        expect: Option<Expect>,
        ttl: Option<Duration>,
    ) -> Result<Cas, Error> {
        self.put_any(key, kind.into(), value, expect, ttl).await
    }

    /// [`Client::put_typed`] for streams too.
    #[doc(hidden)]
    pub async fn put_any(
        &self,
        key: &str,
        kind: ValueType,
        value: impl Into<Bytes>,
        expect: Option<Expect>,
        ttl: Option<Duration>,
    ) -> Result<Cas, Error> {
        cas_of(&self.write("put", key, kind, value.into(), expect, ttl).await?)
    }

    async fn write(
        &self,
        operation: &'static str,
        key: &str,
        kind: ValueType,
        value: Bytes,
        expect: Option<Expect>,
        ttl: Option<Duration>,
    ) -> Result<Answer, Error> {
        let ttl = ttl.map_or_else(String::new, |ttl| format!("&ttl={}ns", ttl.as_nanos()));
        // The type goes in the query: a node without collections refuses that, but would ignore a header.
        let kind = if kind.is_string() { String::new() } else { format!("&type={kind}") };
        let path = self.key_path(key)? + &ttl + &kind;
        self.send(operation, self.request(Method::PUT, &path, value, expect)?).await
    }

    /// One page of a listing, in key order: keys that start with `prefix` and come after `after`, at most `limit`
    /// (1 to [`PAGE_ITEMS_MAX`]); without values if `keys_only`. Each page is a snapshot of its own.
    pub async fn page(&self, prefix: &str, after: Option<&str>, limit: usize, keys_only: bool) -> Result<Page, Error> {
        let mut path = self.list_path(prefix, keys_only);
        path.push_str(&format!("&limit={}", limit.clamp(1, PAGE_ITEMS_MAX)));
        if let Some(after) = after {
            path.push_str(&format!("&after={}", escape(after)));
        }
        let request = self.request(Method::GET, &path, Bytes::new(), None)?;
        self.send("list", request).await?.success()?.json()
    }

    /// Streams all keys that start with `prefix`, in key order, over a connection of its own. They are read as the stream
    /// is taken.
    pub async fn list(&self, prefix: &str, keys_only: bool) -> Result<Listing, Error> {
        let request = self.request(Method::GET, &self.list_path(prefix, keys_only), Bytes::new(), None)?;
        let listing = listing::start(&self.options.socket, request, self.answer_within()).await?;
        self.count_if_stale(listing.is_stale);
        Ok(listing)
    }

    /// Carries out up to [`BATCH_OPS_MAX`] operations in one round trip, and returns one result for each, in order. Not
    /// atomic. Operations on the same key take effect in order, and others concurrently.
    pub async fn batch(&self, ops: &[BatchOp]) -> Result<Vec<Result<BatchDone, Problem>>, Error> {
        let results = self.batch_shaped(ops, &[]).await?;
        Ok(results.into_iter().map(|result| result.map(|(_, done)| done)).collect())
    }

    /// [`Client::batch`] with types. A put writes the type at its index in `kinds`, or a string if the list is too short. A get
    /// reports the type that it found. A value of an [unknown type](Shape#unknown-types) is empty.
    pub async fn batch_typed(
        &self,
        ops: &[BatchOp],
        kinds: &[Kind],
    ) -> Result<Vec<Result<(Kind, BatchDone), Problem>>, Error> {
        let results = self.batch_any(ops, &kinds.iter().copied().map(ValueType::from).collect::<Vec<_>>()).await?;
        Ok(results.into_iter().map(|result| result.map(|(kind, done)| (kind.kind(), done))).collect())
    }

    /// [`Client::batch_typed`] for streams too.
    #[doc(hidden)]
    pub async fn batch_any(
        &self,
        ops: &[BatchOp],
        kinds: &[ValueType],
    ) -> Result<Vec<Result<(ValueType, BatchDone), Problem>>, Error> {
        let typed = |(shape, mut done): (Shape, BatchDone)| {
            shape.clear_if_unknown(done.value.as_mut());
            (shape.value_type(), done)
        };
        Ok(self.batch_shaped(ops, kinds).await?.into_iter().map(|result| result.map(typed)).collect())
    }

    async fn batch_shaped(&self, ops: &[BatchOp], kinds: &[ValueType]) -> Result<Vec<batch::ShapedResult>, Error> {
        let path = format!("/v1/batch/{}?", shard_path(&self.options.shard));
        let mut request = self.request(Method::POST, &path, batch::body(ops, kinds)?, None)?;
        request.headers_mut().insert(CONTENT_TYPE, batch::MSGPACK);
        let answer = self.send("batch", request).await?.success()?;
        batch::results(&answer.body, ops)
    }

    /// The shards to back up, of one org or of all. Unless the client's consistency is local, the list has every shard
    /// to which any node acknowledged a write before the call.
    pub async fn copyable(&self, org: Option<&Org>) -> Result<Copyable, Error> {
        let org = org.map_or_else(String::new, |org| format!("&org={}", escape(org.as_str())));
        self.call("backup", Method::GET, &format!("/v1/backup?consistency={}{org}", self.consistency_or_quorum())).await
    }

    /// Downloads a copy of a shard as an SQLite database, over a connection of its own. Returns `None` if there is no such shard. Unless
    /// the client's consistency is local, the copy has every write that any node acknowledged before the call.
    pub async fn copy(&self, shard: &ShardId) -> Result<Option<Copy>, Error> {
        self.copy_with(shard, &format!("consistency={}", self.consistency_or_quorum())).await
    }

    /// A copy of whatever this node has of a shard, even if its file is damaged or it cannot catch up: see [`Copy::flaw`].
    pub async fn salvage(&self, shard: &ShardId) -> Result<Option<Copy>, Error> {
        match self.copy_with(shard, "consistency=local&salvage=true").await {
            // A node of release 0.1.0 refuses `salvage`, so ask for an ordinary local copy.
            Err(error) if error.is_bad_request() => self.copy_with(shard, "consistency=local").await,
            copy => copy,
        }
    }

    async fn copy_with(&self, shard: &ShardId, query: &str) -> Result<Option<Copy>, Error> {
        match self.ask_for_copy(shard, &format!("{query}&format={}", backup::FILE_FORMAT)).await {
            // An older node refuses this `format`, so ask again without it.
            Err(error) if error.is_bad_request() => self.ask_for_copy(shard, query).await,
            copy => copy,
        }
    }

    async fn ask_for_copy(&self, shard: &ShardId, query: &str) -> Result<Option<Copy>, Error> {
        let request =
            self.options.request_without_options(Method::GET, &format!("/v1/backup/{}?{query}", shard_path(shard)))?;
        backup::start(&self.options.socket, request).await
    }

    fn consistency_or_quorum(&self) -> &'static str {
        self.options.consistency.unwrap_or(Consistency::Quorum.as_str())
    }

    /// Watches all keys that start with `prefix`, over a connection of its own. The watch resumes after the event `since` if
    /// the node still has the later changes, and otherwise starts with a snapshot. [`Mirror`] keeps the resulting rows.
    ///
    /// ```no_run
    /// # async fn example(client: outrigger_client::Client) -> Result<(), outrigger_client::Error> {
    /// use outrigger_client::Mirror;
    ///
    /// let (mut watch, mut mirror) = (client.watch("wf/", None).await?, Mirror::default());
    /// loop {
    ///     match watch.next().await {
    ///         Ok(change) => mirror.apply(change),
    ///         // Cut off, or the node is gone: goes on where it was, or with a new snapshot.
    ///         Err(_) => watch.resume().await?,
    ///     }
    /// }
    /// # }
    /// ```
    pub async fn watch(&self, prefix: &str, since: Option<&str>) -> Result<Watch, Error> {
        let path = format!("/v1/watch/{}?prefix={}", shard_path(&self.options.shard), escape(prefix));
        Watch::start(self.options.clone(), path, self.answer_within(), since).await
    }

    /// The cluster as this node sees it.
    pub async fn cluster(&self) -> Result<ClusterStatus, Error> {
        self.call("cluster", Method::GET, "/v1/cluster").await
    }

    /// The same, with the version of the program on each node.
    pub async fn cluster_report(&self) -> Result<ClusterReport, Error> {
        self.call("cluster", Method::GET, "/v1/cluster").await
    }

    /// Makes `node` a voter. Returns once the change has begun. [`Client::cluster`] reports its progress.
    pub async fn add_voter(&self, node: &NodeId) -> Result<ClusterStatus, Error> {
        self.call("cluster add", Method::PUT, &format!("/v1/cluster/voters/{node}")).await
    }

    /// Takes a voter's vote away, or removes an observer from the list. Returns once the change has begun.
    pub async fn remove_voter(&self, node: &NodeId) -> Result<ClusterStatus, Error> {
        self.call("cluster remove", Method::DELETE, &format!("/v1/cluster/voters/{node}")).await
    }

    /// Replaces this voter with the new disk that it came back with, or with another node. Returns once the change has begun.
    pub async fn replace_voter(&self, node: &NodeId, with: Option<&NodeId>) -> Result<ClusterStatus, Error> {
        let with = with.map_or_else(String::new, |with| format!("?with={with}"));
        self.call("cluster replace", Method::POST, &format!("/v1/cluster/voters/{node}/replace{with}")).await
    }

    /// Sets how many voters replicate each shard. `None` means all of them. Returns once the change has begun.
    pub async fn set_replication_factor(&self, factor: Option<usize>) -> Result<ClusterStatus, Error> {
        let value = factor.map_or_else(|| "all".to_owned(), |factor| factor.to_string());
        let path = format!("/v1/cluster/replication-factor?value={value}");
        self.call("cluster replication-factor", Method::PUT, &path).await
    }

    /// Pins `shard` to these voters, ahead of all others. An empty list returns it to placement by the hash of its name.
    /// Returns once the change has begun.
    pub async fn move_shard(&self, shard: &ShardId, to: &[NodeId]) -> Result<ClusterStatus, Error> {
        let path = format!("/v1/cluster/pins/{}", shard_path(shard));
        if to.is_empty() {
            return self.call("migrate", Method::DELETE, &path).await;
        }
        let names = to.iter().map(NodeId::as_str).collect::<Vec<_>>().join(",");
        self.call("migrate", Method::PUT, &format!("{path}?to={names}")).await
    }

    /// Gives up disks and files that are lost for good. If they are a majority of the voters, this node becomes the only voter.
    /// Acknowledged writes that only they had are lost with them. [`ClusterStatus::change`] says what was given up.
    pub async fn recover(&self) -> Result<ClusterStatus, Error> {
        let request = self.options.request_without_options(Method::POST, "/v1/cluster/recover?force=true")?;
        let within = self.options.answer_within.unwrap_or(RECOVERY_TIMEOUT);
        self.send_within(within, "cluster recover", request).await?.success()?.json()
    }

    /// Deletes all keys that the client's shard had when this was called, one write each, and returns their number. If it is
    /// interrupted, some keys remain, and calling it again continues. Keys that other clients write meanwhile may stay.
    pub async fn clear(&self) -> Result<u64, Error> {
        #[derive(serde::Deserialize)]
        struct Cleared {
            deleted: u64,
        }
        let path =
            format!("/v1/shards/{}?consistency={}", shard_path(&self.options.shard), self.consistency_or_quorum());
        let request = self.options.request_without_options(Method::DELETE, &path)?;
        let within = self.options.answer_within.unwrap_or(CLEARED_WITHIN);
        let Cleared { deleted } = self.send_within(within, "drop", request).await?.success()?.json()?;
        Ok(deleted)
    }

    /// Starts a scrub of all shards of this node, or of the client's own shard: their rows are read and compared with the
    /// other replicas. Returns once the request is noted. [`Client::scrubbing`] reports its progress.
    pub async fn scrub(&self, everything: bool) -> Result<ScrubStatus, Error> {
        let one = || format!("/v1/shards/{}/scrub", shard_path(&self.options.shard));
        let path = if everything { "/v1/scrub".to_owned() } else { one() };
        self.call("scrub", Method::POST, &path).await
    }

    /// The progress of scrubbing on this node.
    pub async fn scrubbing(&self) -> Result<ScrubStatus, Error> {
        self.call("scrub", Method::GET, "/v1/scrub").await
    }

    /// What this node stores, of one org or of all.
    pub async fn shards(&self, org: Option<&Org>) -> Result<Vec<ShardStatus>, Error> {
        #[derive(serde::Deserialize)]
        struct Shards {
            shards: Vec<ShardStatus>,
        }
        let path =
            org.map_or_else(|| "/v1/shards".to_owned(), |org| format!("/v1/shards?org={}", escape(org.as_str())));
        let Shards { shards } = self.call("shards", Method::GET, &path).await?;
        Ok(shards)
    }

    /// Whether this node can serve quorum operations now.
    pub async fn health(&self) -> Result<Health, Error> {
        #[derive(serde::Deserialize)]
        struct Answered {
            detail: Option<String>,
        }
        let answer =
            self.send("health", self.options.request_without_options(Method::GET, "/v1/cluster/health")?).await?;
        if answer.status == StatusCode::SERVICE_UNAVAILABLE {
            let problem = answer.problem();
            return Ok(Health::Unready(if problem.detail.is_empty() { problem.title } else { problem.detail }));
        }
        // An answer without a detail also means healthy.
        let detail = answer.success()?.json().ok().and_then(|Answered { detail }| detail);
        Ok(detail.map_or(Health::Ready, Health::Degraded))
    }

    /// Sends a request without a body, and parses the JSON answer. `operation` is for error messages.
    async fn call<T: DeserializeOwned>(&self, operation: &'static str, method: Method, path: &str) -> Result<T, Error> {
        self.send(operation, self.options.request_without_options(method, path)?).await?.success()?.json()
    }

    fn key_path(&self, key: &str) -> Result<String, Error> {
        if key.is_empty() {
            return Err(InvalidInput::EmptyKey.into());
        }
        Ok(format!("/v1/kv/{}/{}?", shard_path(&self.options.shard), escape(key)))
    }

    fn list_path(&self, prefix: &str, keys_only: bool) -> String {
        format!("/v1/kv/{}?prefix={}&keys_only={keys_only}", shard_path(&self.options.shard), escape(prefix))
    }

    /// Builds a request with the client's consistency and timeout. These are appended to `path`, which must end in a query or a `?`.
    fn request(&self, method: Method, path: &str, body: Bytes, expect: Option<Expect>) -> Result<Request<Body>, Error> {
        let mut uri = path.to_owned();
        if let Some(consistency) = self.options.consistency {
            uri.push_str(&format!("&consistency={consistency}"));
        }
        if let Some(timeout) = self.options.timeout {
            let shown = humantime::format_duration(timeout).to_string().replace(' ', "");
            uri.push_str(&format!("&timeout={shown}"));
        }
        let uri = uri.replacen("?&", "?", 1);
        let mut request = self.options.begin(method, uri.trim_end_matches('?'));
        request = match expect {
            None => request,
            Some(Expect::Absent) => request.header(IF_NONE_MATCH, "*"),
            Some(Expect::Upd(upd)) => request.header(IF_MATCH, format!("\"{upd}\"")),
        };
        request.body(Body::new(body)).map_err(|why| Error::malformed_request(path, &why))
    }

    fn answer_within(&self) -> Duration {
        let by_timeout = || self.options.timeout.map_or(ANSWER_WITHIN, |timeout| timeout.saturating_add(ANSWER_SLACK));
        self.options.answer_within.unwrap_or_else(by_timeout)
    }

    async fn send(&self, operation: &'static str, request: Request<Body>) -> Result<Answer, Error> {
        self.send_within(self.answer_within(), operation, request).await
    }
}

fn cas_of(answer: &Answer) -> Result<Cas, Error> {
    if answer.status == StatusCode::PRECONDITION_FAILED {
        return Ok(Cas::Mismatch(answer.etag()?));
    }
    answer.check()?;
    answer.required_etag().map(Cas::Written)
}

/// A shard as two segments of a path.
fn shard_path(shard: &ShardId) -> impl fmt::Display {
    fmt::from_fn(|f| write!(f, "{}/{}", escape(shard.org.as_str()), escape(shard.namespace.as_str())))
}

fn escape(text: &str) -> percent_encoding::PercentEncode<'_> {
    utf8_percent_encode(text, ESCAPED)
}

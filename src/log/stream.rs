//! The streams on which nodes talk. Each carries one conversation, which its first message names.

use std::cell::Cell;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use futures_util::StreamExt;
use futures_util::future::BoxFuture;
use futures_util::stream::BoxStream;
use outrigger_protocol::store::digest::Fingerprint;
use outrigger_types::{Ballot, Key, NodeId, ShardId};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::sync::mpsc;

use crate::in_place::in_place_if_long;
use crate::request::OriginId;

/// How many messages wait in each direction of a stream within one process.
const LOCAL_MESSAGES_MAX: usize = 4;
/// How many of a node's streams to itself wait to be accepted.
const LOCAL_STREAMS_MAX: usize = 4;
/// See [`Writer::send_in_parts`].
const PART_BYTES_MAX: usize = 1024 * 1024;
/// A thread keeps its buffer for encoding after a message of at most this size.
const REUSED_BYTES_MAX: usize = 64 * 1024;

/// Opens streams to other nodes.
#[async_trait]
pub trait Network: Send + Sync + 'static {
    /// Fails at once if there is no connection to that node.
    async fn open(&self, to: &NodeId) -> io::Result<Stream>;

    /// How long a message to that node and its answer usually take.
    fn round_trip(&self, _to: &NodeId) -> Duration {
        Duration::ZERO
    }
}

/// A voter reaches itself as it does the others, but without the network. The receiver gets those streams.
pub(crate) fn with_loopback(name: NodeId, others: Arc<dyn Network>) -> (Arc<dyn Network>, mpsc::Receiver<Stream>) {
    let (local, own_streams) = mpsc::channel(LOCAL_STREAMS_MAX);
    (Arc::new(WithLoopback { name, local, others }), own_streams)
}

struct WithLoopback {
    name: NodeId,
    local: mpsc::Sender<Stream>,
    others: Arc<dyn Network>,
}

#[async_trait]
impl Network for WithLoopback {
    async fn open(&self, to: &NodeId) -> io::Result<Stream> {
        if *to != self.name {
            return self.others.open(to).await;
        }
        let (near, far) = Stream::pair();
        self.local.send(far).await.map_err(|_| io::ErrorKind::NotConnected)?;
        Ok(near)
    }

    fn round_trip(&self, to: &NodeId) -> Duration {
        self.others.round_trip(to)
    }
}

/// The sending half of a [`Stream`]. Dropping it ends the other side's messages.
#[async_trait]
pub trait MessageSender: Send {
    /// Waits while the other side is too far behind.
    async fn send(&mut self, message: Bytes) -> io::Result<()>;
}

/// Messages in both directions. They arrive in order and without a gap, until the stream ends or breaks.
pub struct Stream {
    /// To the other side.
    pub sender: Box<dyn MessageSender>,
    /// From the other side.
    pub receiver: BoxStream<'static, Bytes>,
}

impl Stream {
    /// Both ends of a stream within this process.
    #[must_use]
    pub fn pair() -> (Self, Self) {
        let end = |sender, mut receiver: mpsc::Receiver<Bytes>| Self {
            sender: Box::new(sender),
            receiver: futures_util::stream::poll_fn(move |context| receiver.poll_recv(context)).boxed(),
        };
        let (there, back) = (mpsc::channel(LOCAL_MESSAGES_MAX), mpsc::channel(LOCAL_MESSAGES_MAX));
        (end(there.0, back.1), end(back.0, there.1))
    }

    pub(crate) fn split(self) -> (Writer, Reader) {
        (Writer(self.sender), Reader(self.receiver))
    }

    pub(crate) async fn begin(self, opening: &Opening) -> io::Result<(Writer, Reader)> {
        let (mut writer, reader) = self.split();
        writer.send(opening).await?;
        Ok((writer, reader))
    }
}

#[async_trait]
impl MessageSender for mpsc::Sender<Bytes> {
    async fn send(&mut self, message: Bytes) -> io::Result<()> {
        mpsc::Sender::send(self, message).await.map_err(|_| io::ErrorKind::BrokenPipe.into())
    }
}

/// The first message of a stream.
#[derive(Serialize, Deserialize)]
pub(crate) enum Opening {
    /// This origin's requests follow. A voter names its disk.
    Requests(OriginId, Option<u64>),
    /// The parts of this query's answer come back.
    Query(Bytes),
    /// All rows of this shard come back, from a voter that has the entry of this index.
    Rows(ShardId, u64),
    /// A voter's answer on this range of keys comes back.
    Compare(ComparedRange),
    /// The messages of a holder of leases follow.
    Leases,
    /// Asks a voter which disk it has.
    Identify,
    /// Asks a voter for the settled voters, if it is one of them.
    Voters,
    /// All that a voter has comes back, for one that is to go on alone.
    WholeLog,
    /// Only a node that has yet to [convert](crate::conversion) its data answers.
    Conversion,
    /// A call of Raft.
    Raft(Callee, RaftCall),
}

/// The voter that a call of Raft is for.
#[derive(Clone, Copy, Serialize, Deserialize)]
pub(crate) struct Callee {
    pub(crate) disk_id: u64,
    /// The term with which the last recovery has begun the caller's log anew, or 0.
    pub(crate) recovered_in: u64,
}

/// What a [comparison](crate::Comparison) asks about.
#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct ComparedRange {
    pub(crate) shard: ShardId,
    pub(crate) after: Option<Key>,
    /// `None` if the range has no end.
    pub(crate) last: Option<Key>,
    pub(crate) version: Ballot,
    pub(crate) fingerprint: Fingerprint,
}

#[derive(Clone, Copy, Serialize, Deserialize)]
pub(crate) enum RaftCall {
    Append,
    PreVote,
    Vote,
    Snapshot,
    TransferLeader,
}

pub(crate) struct Writer(Box<dyn MessageSender>);

impl Writer {
    pub(crate) fn send(&mut self, message: &impl Serialize) -> BoxFuture<'_, io::Result<()>> {
        match encode(message) {
            Ok(bytes) => self.0.send(bytes),
            Err(error) => Box::pin(std::future::ready(Err(error))),
        }
    }

    /// For what may exceed the bound on a message.
    pub(crate) async fn send_in_parts(&mut self, message: &(impl Serialize + Sync)) -> io::Result<()> {
        let bytes = encode(message)?;
        self.send(&bytes.len()).await?;
        for part in bytes.chunks(PART_BYTES_MAX) {
            self.send_bytes(bytes.slice_ref(part)).await?;
        }
        Ok(())
    }

    pub(crate) async fn send_bytes(&mut self, message: Bytes) -> io::Result<()> {
        self.0.send(message).await
    }
}

pub(crate) struct Reader(pub(crate) BoxStream<'static, Bytes>);

impl Reader {
    /// The end of the stream is an error. Cancel-safe.
    pub(crate) async fn next<T: DeserializeOwned>(&mut self) -> io::Result<T> {
        decode(&self.0.next().await.ok_or(io::ErrorKind::UnexpectedEof)?)
    }

    /// See [`Writer::send_in_parts`].
    pub(crate) async fn next_in_parts<T: DeserializeOwned>(&mut self) -> io::Result<T> {
        let (length, mut bytes) = (self.next::<usize>().await?, Vec::new());
        while bytes.len() < length {
            bytes.extend_from_slice(&self.0.next().await.ok_or(io::ErrorKind::UnexpectedEof)?);
        }
        decode(&bytes)
    }
}

/// As MessagePack.
pub fn encode(value: &impl Serialize) -> io::Result<Bytes> {
    // One copy of the result costs less than a buffer that grows step by step.
    thread_local!(static BUFFER: Cell<Vec<u8>> = const { Cell::new(Vec::new()) });
    let mut buffer = BUFFER.take();
    rmp_serde::encode::write(&mut buffer, value).map_err(io::Error::other)?;
    if buffer.len() > REUSED_BYTES_MAX {
        return Ok(buffer.into());
    }
    let encoded = Bytes::copy_from_slice(&buffer);
    buffer.clear();
    BUFFER.set(buffer);
    Ok(encoded)
}

pub(crate) fn decode<T: DeserializeOwned>(bytes: &[u8]) -> io::Result<T> {
    let decoded = in_place_if_long(bytes.len(), || rmp_serde::from_slice(bytes));
    decoded.map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error))
}

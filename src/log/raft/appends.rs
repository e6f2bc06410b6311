//! Both ends of a stream of entries from a leader to one follower.
//!
//! A commit needs only a majority. A follower whose answer came after the commit is *late*, and gets its next entries together, a little
//! later. It gets each entry at once again as soon as one of its answers has come in time. A follower that has clients of its own is
//! *hurried*: their replies wait for its copy, so it gets each entry and each commit at once.
//!
//! A follower whose log is full takes no entries. A leader whose log is nearly full ends the streams that keep it from dropping old ones.
//!
//! Each request names the last entry that the follower's disk has acknowledged. So a follower notices a disk that was rolled back.

use std::collections::BTreeMap;
use std::io;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::{BoxFuture, Fuse, OptionFuture};
use futures_util::{FutureExt, Stream, StreamExt, stream};
use openraft::Raft;
use openraft::raft::{AppendEntriesRequest, AppendResult, StreamAppendResult};
use outrigger_protocol::clock::Clock;
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::timeout;

use super::machine::Machine;
use super::storage::Storage;
use super::types::{LogId, Types};
use crate::stream::{Reader, Writer};

/// How long a late follower's entries are held back. A commit may wait that long, once, when another follower fails.
const LATE_DELAY: Duration = Duration::from_millis(8);

/// How long a follower is hurried after its node's last command or answer.
const HURRY_FOR: Duration = Duration::from_secs(1);

/// A follower whose log stays full for this long ends the stream.
const ROOM_WAIT_MAX: Duration = Duration::from_secs(2);

const ROLLED_BACK: &str = "the disk was rolled back; at its next start, this voter catches up as a new disk";

/// A request, and the last entry that its receiver is known to have made durable.
type AppendMessage = (AppendEntriesRequest<Types>, Option<LogId>);
/// The last message that answers a stream of appends is `None`. So a stream that has broken is told from one that has ended.
type AppendAnswer = Option<StreamAppendResult<Types>>;

/// The last entry that each disk has acknowledged to this process.
pub(super) type Acknowledged = Arc<Mutex<BTreeMap<u64, Option<LogId>>>>;

/// Until when each follower's disk is hurried.
pub(super) struct Hurry {
    until: watch::Sender<BTreeMap<u64, Duration>>,
    clock: Arc<dyn Clock>,
}

impl Hurry {
    pub(super) fn new(clock: Arc<dyn Clock>) -> Self {
        Self { until: watch::Sender::default(), clock }
    }

    pub(super) fn extend(&self, disk_id: u64) {
        let now = self.clock.monotonic();
        self.until.send_if_modified(|until| {
            until.retain(|_, until| *until > now);
            until.insert(disk_id, now + HURRY_FOR).is_none()
        });
    }

    async fn begun(&self, disk_id: u64) {
        let is_hurried =
            |until: &BTreeMap<_, _>| until.get(&disk_id).is_some_and(|until| *until > self.clock.monotonic());
        let _ = self.until.subscribe().wait_for(is_hurried).await;
    }
}

/// The leader's end.
#[derive(Clone)]
pub(super) struct Follower {
    pub(super) disk_id: u64,
    pub(super) acknowledged: Acknowledged,
    pub(super) hurry: Arc<Hurry>,
    /// The leader's own.
    pub(super) machine: Machine,
}

struct AppendStream {
    follower: Follower,
    sending: Fuse<BoxFuture<'static, ()>>,
    reader: Reader,
    /// Nothing is sent before this has ended.
    delay: Option<BoxFuture<'static, ()>>,
    too_far_behind: BoxFuture<'static, io::Error>,
}

impl Follower {
    fn last_acknowledged(&self) -> Option<LogId> {
        self.acknowledged.lock().get(&self.disk_id).copied().flatten()
    }

    async fn hurried(self) {
        self.hurry.begun(self.disk_id).await;
    }

    /// Ends once this follower keeps a nearly full log from dropping its old entries.
    pub(super) fn too_far_behind(&self) -> BoxFuture<'static, io::Error> {
        let (follower, mut demands) = (self.clone(), self.machine.storage.purge_demands());
        Box::pin(async move {
            let has_entry = |index| follower.last_acknowledged().is_some_and(|last| last.index >= index);
            while demands.changed().await.is_ok() && has_entry(*demands.borrow()) {}
            io::Error::other("this voter is too far behind, and will get a snapshot")
        })
    }

    /// Sends the requests while the next answer is awaited.
    pub(super) fn append(
        &self,
        requests: impl Stream<Item = AppendEntriesRequest<Types>> + Send + Unpin + 'static,
        (mut writer, reader): (Writer, Reader),
        too_far_behind: BoxFuture<'static, io::Error>,
    ) -> impl Stream<Item = io::Result<AppendResult<Types>>> + 'static {
        let follower = self.clone();
        // The reader notices a stream that has broken.
        let sending = async move {
            let with_acknowledged = |request| (request, follower.last_acknowledged());
            let mut messages =
                pin!(merge_commit_notices(requests, &follower).map::<AppendMessage, _>(with_acknowledged));
            while let Some(message) = messages.next().await
                && writer.send(&message).await.is_ok()
            {}
        };
        let (follower, sending) = (self.clone(), sending.boxed().fuse());
        let appends = AppendStream { follower, sending, reader, delay: None, too_far_behind };
        stream::try_unfold(appends, |mut appends| async move {
            Ok(appends.next_answer().await?.map(|answer| (answer.map_err(Into::into), appends)))
        })
    }
}

impl AppendStream {
    async fn next_answer(&mut self) -> io::Result<AppendAnswer> {
        let answer: AppendAnswer = loop {
            let may_send = self.delay.is_none();
            tokio::select! {
                biased;
                Some(()) = OptionFuture::from(self.delay.as_mut()) => self.delay = None,
                () = &mut self.sending, if may_send => {}
                answer = self.reader.next() => break answer?,
                error = &mut self.too_far_behind => return Err(error),
            }
        };
        if let Some(Ok(matched)) = answer {
            let Follower { disk_id, acknowledged, machine, .. } = &self.follower;
            acknowledged.lock().entry(*disk_id).and_modify(|last| *last = matched.max(*last)).or_insert(matched);
            let (is_late, delay) = (machine.last_applied() >= matched, self.delay.take());
            self.delay = is_late.then(|| {
                delay.unwrap_or_else(|| timeout(LATE_DELAY, self.follower.clone().hurried()).map(drop).boxed())
            });
        }
        Ok(answer)
    }
}

/// Raft follows each commit with a request that has no entries. The next request or heartbeat says the same, so one is sent only at either
/// end of the stream, or to a follower that is hurried. That halves the messages.
fn merge_commit_notices(
    requests: impl Stream<Item = AppendEntriesRequest<Types>> + Unpin,
    follower: &Follower,
) -> impl Stream<Item = AppendEntriesRequest<Types>> {
    stream::unfold((requests.fuse(), true), move |(mut requests, is_first)| async move {
        let mut request = requests.next().await?;
        while !is_first && request.entries.is_empty() {
            let next = tokio::select! {
                biased;
                next = requests.next() => next,
                () = follower.hurry.begun(follower.disk_id) => None,
            };
            let Some(next) = next else { break };
            request = next;
        }
        Some((request, (requests, false)))
    })
}

/// The follower's end. A disk that was rolled back is fenced, and Raft stops.
pub(super) async fn answer(
    raft: &Raft<Types, Machine>,
    machine: &Machine,
    (mut writer, reader): (Writer, Reader),
) -> io::Result<()> {
    let requests =
        stream::unfold((reader, raft.clone(), machine.storage.clone()), |(mut reader, raft, storage)| async {
            let (request, acknowledged): AppendMessage = reader.next().await.ok()?;
            if acknowledged.is_some_and(|entry| storage.has_lost(entry)) {
                // Either fails only if Raft ends anyway.
                let _ = storage.fence(ROLLED_BACK).await;
                let _ = raft.shutdown().await;
                return None;
            }
            if !storage.has_room() && needs_room(&request, storage.last()) {
                timeout(ROOM_WAIT_MAX, make_room(&request, &raft, &storage)).await.ok()?;
            }
            Some((request, (reader, raft, storage)))
        });
    let mut results = pin!(raft.stream_append(requests));
    while let Some(result) = results.next().await {
        let answer: AppendAnswer = Some(result.map_err(io::Error::other)?.map_err(Into::into));
        writer.send(&answer).await?;
    }
    writer.send(&AppendAnswer::None).await
}

/// For a log that ends with the entry `last`. Only committed entries can leave a log, and none is committed before a new leader's first.
/// So a full log takes that entry and all before it, which that leader's own log bounds.
fn needs_room(request: &AppendEntriesRequest<Types>, last: Option<LogId>) -> bool {
    request.entries.last().is_some_and(|new| last.is_none_or(|last| last.index < new.log_id.index))
        && request.leader_commit.is_some_and(|commit| commit.leader_id == request.vote.leader_id)
}

/// First tells Raft what the request says is committed, which a voter that has just started does not know. A request that Raft is going
/// to refuse needs no room.
async fn make_room(request: &AppendEntriesRequest<Types>, raft: &Raft<Types, Machine>, storage: &Storage) {
    let &AppendEntriesRequest { vote, prev_log_id, leader_commit, .. } = request;
    let without_entries = AppendEntriesRequest { vote, prev_log_id, leader_commit, entries: Vec::new() };
    if let Ok(Ok(_)) = raft.append_entries(without_entries).await {
        storage.room().await;
    }
}

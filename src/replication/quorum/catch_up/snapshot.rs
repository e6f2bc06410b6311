//! Fills a new copy of a large shard with a *snapshot*: one replica's rows in key order, which bypass the journal.
//!
//! The rows come in *ranges*, one for each call, so the source keeps no state and any replica can go on after another. They are of no
//! single moment. Each is chosen, and the comparison that follows fetches what has changed meanwhile (rule 8 of docs/protocol.md).

use std::sync::Arc;
use std::sync::atomic::Ordering;

use futures_util::future::join;
use serde::{Deserialize, Serialize};

use crate::messagepack::at_most;
use crate::replication::peer_protocol::{PeerMessage, RangeRequest};
use crate::replication::quorum::Input;
use crate::replication::quorum::handles::{Handles, HelperError, blocking};
use crate::replication::quorum::peer_client::PeerClient;
use crate::replication::register::{Lineage, Record};
use crate::replication::wire::{ROWS_BYTES_PER_ANSWER, ROWS_PER_ANSWER_MAX};
use crate::store::{Shard, SnapshotProgress, StoredRow};
use crate::types::{Key, NodeId, ShardId};

/// A smaller shard is fetched by the comparison alone, which saves a sync of its file.
const SHARD_BYTES_MIN: u64 = 256 * 1024;
/// The most bytes of a range. Together with clients' writes it should fit into one batch of the applier.
const RANGE_BYTES_MAX: usize = 15 * 1024 * 1024;
/// The same for its rows.
const RANGE_ROWS_MAX: usize = 30_720;
/// What a row takes in memory beside its key and value, roughly.
const ROW_OVERHEAD_BYTES: usize = 160;

type RowChunk = Vec<(Key, Record)>;

#[derive(Debug, Serialize, Deserialize)]
pub(in crate::replication::quorum) enum RangeAnswer {
    Chunk(#[serde(deserialize_with = "at_most::<_, _, ROWS_PER_ANSWER_MAX>")] RowChunk),
    End { file_bytes: u64, is_last: bool },
}

/// What is left of a range's bounds.
struct RangeRoom {
    rows: usize,
    bytes: usize,
}

impl RangeRoom {
    fn of(request: &RangeRequest) -> Self {
        Self { rows: RANGE_ROWS_MAX, bytes: request.range_bytes.min(RANGE_BYTES_MAX) }
    }

    fn take(&mut self, chunk: &RowChunk) {
        let bytes = chunk.iter().map(|(key, record)| key.as_str().len() + record.op.value_bytes() + ROW_OVERHEAD_BYTES);
        (self.rows, self.bytes) = (self.rows.saturating_sub(chunk.len()), self.bytes.saturating_sub(bytes.sum()));
    }

    fn is_left(&self) -> bool {
        self.rows > 0 && self.bytes > 0
    }
}

/// The source's part: passes the parts of a range to `send`.
pub(in crate::replication::quorum) async fn read_range<F: Future<Output = Result<(), HelperError>>>(
    handles: &Handles,
    request: RangeRequest,
    send: impl Fn(RangeAnswer) -> F,
) -> Result<(), HelperError> {
    let shard = &request.snapshot_of;
    if is_unsynced(handles, shard) || handles.store.is_missing_rows(shard) {
        return Ok(());
    }
    let Some(copy) = handles.store.find(shard).await? else { return Ok(()) };
    let file_bytes = used_bytes(copy.clone()).await?;
    if file_bytes < request.file_bytes_min {
        return Ok(());
    }
    let (mut room, mut after) = (RangeRoom::of(&request), request.after);
    while room.is_left() {
        let (copy, from, bytes_max) = (copy.clone(), after.take(), room.bytes.min(ROWS_BYTES_PER_ANSWER));
        let rows = blocking(move || copy.rows_after(from.as_ref(), ROWS_PER_ANSWER_MAX, bytes_max)).await?;
        let Some((last, _)) = rows.last() else { break };
        after = Some(last.clone());
        let record = |StoredRow { op, upd, ballot }| Record { ballot, upd, op, lineage: Lineage::default() };
        let chunk = rows.into_iter().map(|(key, row)| (key, record(row))).collect();
        room.take(&chunk);
        send(RangeAnswer::Chunk(chunk)).await?;
    }
    send(RangeAnswer::End { file_bytes, is_last: room.is_left() }).await
}

async fn used_bytes(copy: Arc<Shard>) -> Result<u64, HelperError> {
    blocking(move || copy.used_bytes()).await
}

/// Whether this node has caught up since its start, and has indexed its last snapshot of the shard.
pub(in crate::replication::quorum) fn is_caught_up(handles: &Handles, shard: &ShardId) -> bool {
    handles.copies.is_caught_up.load(Ordering::Relaxed)
        && !handles.store.loaded_shard(shard).is_some_and(|copy| copy.lacks_expiry_index())
}

/// The peer if it is a replica. Otherwise a connected replica, so that an observer's rows do not come key by key.
async fn source(peer: &PeerClient<'_>, handles: &Handles, shard: &ShardId) -> Result<Option<NodeId>, HelperError> {
    if handles.shard_holders().is_replicated_by(peer.node, shard) {
        return Ok(Some(peer.node.clone()));
    }
    let voters = handles.ask(|reply| Input::GetVoters { reply }).await?.ok_or(HelperError::Stopping)?;
    let replicas = voters.membership.old_replicas(shard);
    let mut nodes = voters.peers.into_iter().filter(|(slot, _)| replicas.contains(slot)).map(|(_, node)| node);
    Ok(nodes.find(|node| handles.handshake.connected_disk(node).is_some()))
}

/// A snapshot that is worth loading.
struct Offer {
    source: NodeId,
    /// The last key of an unfinished one.
    after: Option<Key>,
    /// An empty range, which tells the size.
    first: FetchedRange,
}

/// Asks for the rest of an unfinished snapshot, or for a whole one if the copy has less than half of the source's size.
async fn ask_for_offer(
    peer: &PeerClient<'_>,
    handles: &Handles,
    shard: &ShardId,
) -> Result<Option<Offer>, HelperError> {
    let Some(source) = source(peer, handles, shard).await? else { return Ok(None) };
    let (position, own_bytes) = match handles.store.find(shard).await? {
        Some(open) => blocking(move || Ok((open.snapshot_position()?, open.used_bytes()?))).await?,
        None => (None, 0),
    };
    let file_bytes_min = SHARD_BYTES_MIN.max(if position.is_some() { own_bytes / 2 } else { 2 * own_bytes });
    let probe = RangeRequest { file_bytes_min, ..RangeRequest::empty(shard) };
    let first = fetch_range(&peer.of_other(&source), probe).await?;
    Ok(first.map(|first| Offer { source, after: position.and_then(|key| Key::parse_stored(&key).ok()), first }))
}

/// Whether a snapshot is being loaded into this copy, or should be. Small shards thus wait for no turn and no permit.
pub(super) async fn is_due(peer: &PeerClient<'_>, handles: &Handles, copy: &Shard) -> Result<bool, HelperError> {
    if copy.snapshot_progress().is_done {
        return Ok(false);
    }
    Ok(copy.is_snapshot_under_way() || ask_for_offer(peer, handles, copy.id()).await?.is_some())
}

/// Loads the snapshot, unless another fetch has done so meanwhile. Returns the number of its rows.
pub(in crate::replication::quorum) async fn load_if_due(
    peer: &PeerClient<'_>,
    handles: &Handles,
    copy: &Shard,
) -> Result<u64, HelperError> {
    let (shard, mut progress) = (copy.id(), copy.snapshot_progress());
    if progress.is_done {
        return Ok(0);
    }
    let _claim = copy.claim_snapshot();
    let Some(Offer { source, after, first }) = ask_for_offer(peer, handles, shard).await? else { return Ok(0) };
    progress.after = after;
    let _permit = handles.snapshot_permits.acquire().await;
    let (_loading, rows_before) = (copy.begin_loading(), progress.rows);
    tracing::info!(%shard, peer = %source, bytes = first.file_bytes, rows_before, "loading a snapshot");
    load(&peer.of_other(&source), handles, shard, &mut progress, first).await?;
    Ok(progress.rows - rows_before)
}

/// Writes each range while the next is fetched.
async fn load(
    peer: &PeerClient<'_>,
    handles: &Handles,
    shard: &ShardId,
    progress: &mut SnapshotProgress,
    mut range: FetchedRange,
) -> Result<(), HelperError> {
    let (copy, note) = (handles.store.get(shard).await?, ProgressNote { handles, shard });
    // Less than what makes the applier begin.
    let range_bytes = handles.store.memory().overlay / 9;
    loop {
        let FetchedRange { chunks, file_bytes, is_last } = range;
        let last_key = chunks.last().and_then(|chunk| chunk.last()).map(|(key, _)| key);
        let after = last_key.or(progress.after.as_ref()).cloned();
        let request = RangeRequest { after: after.clone(), range_bytes, ..RangeRequest::empty(shard) };
        let fetch = async { if is_last { Ok(None) } else { fetch_range(peer, request).await } };
        let write = async {
            let rows: usize = chunks.iter().map(Vec::len).sum();
            let own_bytes = write_range(handles, copy.clone(), chunks, after.clone()).await?;
            (progress.after, progress.rows, progress.is_done) = (after, progress.rows + rows as u64, is_last);
            copy.set_snapshot_progress(progress.clone());
            let (rows, [here, there]) = (progress.rows, [own_bytes, file_bytes].map(|bytes| bytes >> 20));
            note.set(format!(
                "copying a shard from {}: {rows} rows, {here} of about {there} MiB; the log names it",
                peer.node
            ));
            Ok::<_, HelperError>(())
        };
        let (written, next) = join(write, fetch).await;
        let Some(next) = written.and(next)? else { return Ok(()) };
        range = next;
    }
}

struct FetchedRange {
    chunks: Vec<RowChunk>,
    file_bytes: u64,
    is_last: bool,
}

/// `None` if the peer declines.
async fn fetch_range(peer: &PeerClient<'_>, request: RangeRequest) -> Result<Option<FetchedRange>, HelperError> {
    let (mut answers, mut room, mut chunks) =
        (peer.ask(&PeerMessage::SnapshotRange(request.clone())).await?, RangeRoom::of(&request), Vec::new());
    loop {
        match answers.next_of().await? {
            Some(RangeAnswer::Chunk(chunk)) if room.is_left() && !chunk.is_empty() => {
                room.take(&chunk);
                chunks.push(chunk);
            }
            Some(RangeAnswer::End { file_bytes, is_last }) => {
                return Ok(Some(FetchedRange { chunks, file_bytes, is_last }));
            }
            Some(RangeAnswer::Chunk(_)) => return Err(HelperError::UnexpectedAnswer),
            None => return Ok(None),
        }
    }
}

/// Passes the rows to the driver and waits until they are in the file, whose size it returns.
async fn write_range(
    handles: &Handles,
    copy: Arc<Shard>,
    chunks: Vec<RowChunk>,
    last_key: Option<Key>,
) -> Result<u64, HelperError> {
    for rows in std::iter::once(Vec::new()).chain(chunks) {
        handles.wait_for_apply_backlog().await;
        handles.check_not_given_up(copy.id())?;
        let input = |done| Input::CommitSnapshotRows { shard: copy.id().clone(), rows, done };
        handles.ask(input).await?.ok_or(HelperError::RowsNotStored)?;
    }
    blocking(move || copy.flush_snapshot(last_key.as_ref())).await
}

pub(in crate::replication::quorum) fn is_unsynced(handles: &Handles, shard: &ShardId) -> bool {
    handles.store.loaded_shard(shard).is_some_and(|copy| copy.has_unsynced_snapshot())
}

/// Makes the rows of the copy's snapshot durable, unless another fetch has done so meanwhile. No comparison counts before that.
pub(in crate::replication::quorum) async fn sync(handles: &Handles, copy: &Shard) -> Result<(), HelperError> {
    if !copy.has_unsynced_snapshot() {
        return Ok(());
    }
    let (_claim, is_done) = (copy.claim_snapshot(), copy.snapshot_progress().is_done);
    // A fetch that was dropped while it loaded may have left rows in the driver's inbox. This request passes through behind them.
    handles.ask(|done| Input::CommitFetchedRows { rows: Vec::new(), done }).await?.ok_or(HelperError::RowsNotStored)?;
    if let Some(open) = handles.store.find(copy.id()).await?.filter(|open| open.has_unsynced_snapshot()) {
        blocking(move || open.sync_snapshot(is_done)).await?;
    }
    copy.mark_snapshot_synced();
    Ok(())
}

/// A snapshot's line in the node's status, for as long as this guard lives.
struct ProgressNote<'a> {
    handles: &'a Handles,
    shard: &'a ShardId,
}

impl ProgressNote<'_> {
    fn set(&self, note: String) {
        self.handles.copies.snapshot_notes.write().insert(self.shard.clone(), note);
    }
}

impl Drop for ProgressNote<'_> {
    fn drop(&mut self) {
        self.handles.copies.snapshot_notes.write().remove(self.shard);
    }
}

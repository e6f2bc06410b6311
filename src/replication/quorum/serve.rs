//! Serves peers' *calls*: requests that run beside the Paxos messages, each in its own task. A call is answered by a stream of parts
//! that ends with `Done` or `Failed`. `peer_client.rs` is the client side.
//!
//! The variants of `wire::Request` have terse names that are fixed by the wire format. `answer` passes each to a function that is named
//! after what it does. Requests that were added after protocol version 1 have types of their own, which `answer_newer_request` decodes. The
//! requests are for:
//!
//! - comparing and fetching rows;
//! - changing the membership;
//! - garbage-collecting tombstones;
//! - delivering a large Paxos message in several calls, its *chunks* (`receive_chunk`);
//! - *scrubbing*, a background check that the replicas' rows have the same values.
//!
//! No request that a fetch makes waits for a fetch on this node, and no call holds a permit while it fetches. So two nodes never wait for
//! each other.

use std::sync::Arc;

use tokio::sync::{Semaphore, SemaphorePermit, mpsc};

use super::Input;
use super::catch_up::copy_size::CopySizeRequest;
use super::catch_up::fetch::fetch;
use super::catch_up::on_demand::settle;
use super::catch_up::recent::{self, ChangesAnswer, ChangesRequest, RepairRequest};
use super::catch_up::rows::own_digest;
use super::catch_up::{on_demand, roots, snapshot};
use super::chunked::MessageChunk;
use super::copies::FollowMode;
use super::garbage::floors;
use super::handles::{CaughtUpWith, FINGERPRINTS_MAX, Handles, HelperError, blocking, connected};
use super::scrub::{CHUNK_BYTES_MAX, CHUNK_ROWS_MAX};
use super::voters::joining;
use super::voters::protocol_level::{HellosSeen, SurveyRequest};
use super::voters::recovery::LostVoters;
use super::voters::registrar::{self, MemberRequest, Registrar};
use super::voters::scan::settle_old_epoch_votes;
use crate::cluster::membership::Membership;
use crate::cluster::observers::MemberChange;
use crate::replication::catch_up::FetchPurpose;
use crate::replication::repair::KEYS_PER_REQUEST_MAX;
use crate::replication::wire::{
    self, Answer, PAIRS_PER_ANSWER_MAX, ROWS_BYTES_PER_ANSWER, ROWS_PER_ANSWER_MAX, Request, SHARDS_PER_ANSWER_MAX,
};
use crate::store::compare::{ScanPosition, pairs_per_scan};
use crate::store::digest::{Buckets, Fingerprint, Root};
use crate::store::{self, Shard, Store};
use crate::transport::{Call, CallError};
use crate::types::{Ballot, Key, NodeId, ShardId, Value};

/// Calls of one kind that are served at once. Further calls wait; the transport limits their number per peer.
const CALLS_MAX: usize = 16;
/// The same for long lists of recent changes, which are held in memory.
const LONG_LISTS_MAX: usize = 2;

/// The permits for serving calls. Voters and observers have a set each, so that many observers that fetch their copies cannot
/// keep a voter from catching up.
struct CallPermits {
    /// For listings of keys. A peer fetches rows while its listing is still running, so one pool for both would deadlock.
    listings: Semaphore,
    /// For short lists of recent changes, for which clients wait.
    short_lists: Semaphore,
    long_lists: Semaphore,
    /// For all other calls.
    others: Semaphore,
}

impl CallPermits {
    fn new() -> Arc<Self> {
        Arc::new(Self {
            listings: Semaphore::new(CALLS_MAX),
            short_lists: Semaphore::new(CALLS_MAX),
            long_lists: Semaphore::new(LONG_LISTS_MAX),
            others: Semaphore::new(CALLS_MAX),
        })
    }
}

/// Serves peers' calls until the transport ends. `registrar` is the channel to the task that adds and removes observers.
pub(super) async fn serve(mut calls: mpsc::Receiver<Call>, handles: Handles, registrar: Registrar) {
    let (voter_permits, observer_permits) = (CallPermits::new(), CallPermits::new());
    while let Some(call) = calls.recv().await {
        let permits = if handles.membership.borrow().has_vote(&call.node) { &voter_permits } else { &observer_permits };
        let (permits, handles, registrar) = (Arc::clone(permits), handles.clone(), registrar.clone());
        tokio::spawn(async move {
            let last = match answer(&call, &handles, &permits, &registrar).await {
                Ok(()) => Answer::Done,
                Err(error) => Answer::Failed(error.to_string()),
            };
            // A peer that has gone needs no final answer.
            let _ = send_part(&call, &last).await;
        });
    }
}

/// Waits for `work`, unless the caller hangs up first.
async fn while_called<T>(call: &Call, work: impl Future<Output = Result<T, HelperError>>) -> Result<T, HelperError> {
    tokio::select! {
        biased;
        result = work => result,
        () = call.answers.closed() => Err(HelperError::RequestDropped),
    }
}

async fn permit<'a>(call: &Call, pool: &'a Semaphore) -> Result<SemaphorePermit<'a>, HelperError> {
    while_called(call, async { pool.acquire().await.map_err(|_| HelperError::Stopping) }).await
}

/// Sends all parts of a call's answer except the final `Done` or `Failed`.
async fn answer(
    call: &Call,
    handles: &Handles,
    permits: &CallPermits,
    registrar: &Registrar,
) -> Result<(), HelperError> {
    let store = &handles.store;
    let request = match wire::decode(&call.request) {
        Ok(request) => request,
        Err(malformed) => return answer_newer_request(call, handles, permits, registrar, malformed).await,
    };
    let _permit = match request {
        // The registrar has a bound of its own, and a fetch waits for its shard's turn.
        Request::Register(_) | Request::Level(_) => None,
        // The two requests that list a shard's keys.
        Request::Pairs(..) | Request::Raised(_) => Some(permit(call, &permits.listings).await?),
        _ => Some(permit(call, &permits.others).await?),
    };
    match request {
        // Comparing and fetching rows (`catch_up/`).
        Request::Shards => send_shard_summaries(call, handles).await,
        Request::Digest(shard) => send_part(call, &Answer::Digest(own_digest(handles, &shard).await?)).await,
        Request::Pairs(shard, buckets) => send_versions(call, store, &shard, buckets).await,
        Request::Raised(shard) => send_raised_ballots(call, store, &shard).await,
        Request::Rows(shard, keys) => send_rows(call, handles, &shard, keys).await,
        Request::Settle(shard) => settle(handles, shard).await,
        Request::Root => send_common_root(call, handles).await,
        Request::Follow { shards, anew: replaces_earlier } => {
            let mode = if replaces_earlier { FollowMode::Replace } else { FollowMode::Add };
            start_sending_commits(call, handles, shards, mode).await
        }

        // Changing the membership (`voters/`).
        Request::Register(disk) => {
            joining::grant_slot(handles, registrar, &call.node, disk).await.map_err(change_failed)
        }
        Request::DiskOf(node) => send_connected_disk(call, handles, &node).await,
        Request::Level(next_membership) => while_called(call, fetch_assigned_shards(handles, &next_membership)).await,
        Request::Inherited { epoch, slot } => settle_and_send_ceiling(call, handles, epoch, slot).await,
        Request::Scanned => send_comparison_progress(call, handles).await,

        // The three steps of garbage-collecting tombstones (`garbage/floors.rs`).
        Request::Refuse(gc_round) => {
            let refused = floors::refuse_old_ballots(handles, &gc_round).await?;
            send_part(call, &Answer::Refused(refused)).await
        }
        Request::Old(gc_round, highest_current_floor) => {
            let digest = floors::old_rows_digest(handles, &gc_round, highest_current_floor).await?;
            send_part(call, &Answer::Digest(digest)).await
        }
        Request::Forget(gc_round, disk) => floors::raise_gc_floor(handles, &gc_round, disk).await,

        // Scrubbing (`scrub/`).
        Request::Prints { shard, after, upto, sum } => send_fingerprints(call, store, &shard, (after, upto), sum).await,
    }
}

fn change_failed(why: impl std::fmt::Display) -> HelperError {
    HelperError::MembershipChange(why.to_string())
}

/// Sends the summary, one checksum, of each shard that this node stores.
async fn send_shard_summaries(call: &Call, handles: &Handles) -> Result<(), HelperError> {
    wait_until_peer_known(call, handles).await?;
    let store = handles.store.clone();
    let shards: Vec<_> = blocking(move || store.summaries()).await?.into_iter().collect();
    for part in shards.chunks(SHARDS_PER_ANSWER_MAX) {
        send_part(call, &Answer::Shards(part.to_vec())).await?;
    }
    Ok(())
}

/// Sends the *root*, one hash, of all shards that both this node and the caller hold.
async fn send_common_root(call: &Call, handles: &Handles) -> Result<(), HelperError> {
    let Root(hash) = roots::common_root(handles, &call.node).await?;
    send_part(call, &Answer::Root(hash)).await
}

/// Records that the caller follows these shards: it gets their commits from now on, although it does not replicate them.
async fn start_sending_commits(
    call: &Call,
    handles: &Handles,
    shards: Vec<ShardId>,
    mode: FollowMode,
) -> Result<(), HelperError> {
    handles.copies.set_followed(&call.node, shards, mode);
    wait_until_peer_known(call, handles).await
}

/// Sends the id of the disk with which `node` is connected to this node, if it is connected.
async fn send_connected_disk(call: &Call, handles: &Handles, node: &NodeId) -> Result<(), HelperError> {
    send_part(call, &Answer::Disk(handles.handshake.connected_disk(node))).await
}

/// Before a change of voters: fetches the shards that the next configuration, given in encoded form, assigns to this node.
async fn fetch_assigned_shards(handles: &Handles, next_membership: &Value) -> Result<(), HelperError> {
    let next = Membership::decode(next_membership.as_bytes()).map_err(change_failed)?;
    let gains_vote = handles.own_slot().is_some_and(|me| next.will_vote(me) && !next.old_voters().contains(&me));
    if gains_vote && handles.copies.refuses_votes.load(std::sync::atomic::Ordering::Relaxed) {
        return Err(change_failed("it takes no vote, as it is no pod of the voters' StatefulSet; scale that instead"));
    }
    on_demand::fetch_gained_shards(handles, &next).await.map_err(change_failed)
}

/// During a change of voters: waits until the votes that this node cast before the joint epoch are decided. Then sends its ceiling.
async fn settle_and_send_ceiling(call: &Call, handles: &Handles, epoch: u64, slot: usize) -> Result<(), HelperError> {
    settle_old_epoch_votes(handles, epoch, slot).await?;
    send_part(call, &Answer::Ceiling(handles.handshake.durable_ceiling())).await
}

/// During a change of voters: reports with which old voters this node has compared its rows.
async fn send_comparison_progress(call: &Call, handles: &Handles) -> Result<(), HelperError> {
    let CaughtUpWith { epoch, old_voters } = handles.caught_up_with.lock().clone();
    send_part(call, &Answer::Scanned(epoch, old_voters)).await
}

/// Answers the requests that were added after protocol version 1. Each has a type of its own, so the types are tried in turn.
/// `malformed` is the error to return if none fits.
async fn answer_newer_request(
    call: &Call,
    handles: &Handles,
    permits: &CallPermits,
    registrar: &Registrar,
    malformed: wire::Malformed,
) -> Result<(), HelperError> {
    match wire::decode(&call.request) {
        // The peer asks which members are connected to this node.
        Ok(MemberRequest::Present) => return send_part(call, &connected(handles).await).await,
        Ok(MemberRequest::Leave(disk)) => {
            let left = registrar::submit(registrar, MemberChange::Leave(call.node.clone(), disk)).await;
            return left.map_err(change_failed);
        }
        Err(_) => {}
    }
    match wire::decode(&call.request) {
        Ok(RepairRequest::Changes(request)) => return send_changes(call, handles, permits, request).await,
        Ok(RepairRequest::CatchUp(gc_round)) => {
            floors::check_refused_and_settled(handles, &gc_round).await?;
            return while_called(call, fetch(handles, &call.node, &gc_round.shard, FetchPurpose::Collection))
                .await
                .map(drop);
        }
        Err(_) => {}
    }
    if let Ok(request) = wire::decode(&call.request) {
        let _permit = permit(call, &permits.listings).await?;
        return snapshot::read_range(handles, request, |part| async move { send_part(call, &part).await }).await;
    }
    let _permit = permit(call, &permits.others).await?;
    match wire::decode(&call.request) {
        Ok(CopySizeRequest::SizeOf(shard)) => {
            let store = handles.store.clone();
            return send_part(call, &(blocking(move || store.copy_bytes(&shard)).await?,)).await;
        }
        Ok(CopySizeRequest::Unfollow(shard)) => {
            handles.copies.unfollow(&call.node, &shard);
            return Ok(());
        }
        Err(_) => {}
    }
    if let Ok(part) = wire::decode(&call.request) {
        return receive_chunk(call, handles, part).await;
    }
    // Before the protocol level is raised: which version each member spoke last.
    if let Ok(SurveyRequest::HellosSeen) = wire::decode(&call.request) {
        return send_part(call, &HellosSeen::local(handles)).await;
    }
    // During `cluster recover`: the operator has declared some voters lost.
    let lost_voters: LostVoters = wire::decode(&call.request).or(Err(malformed))?;
    lost_voters.pass_to_driver(handles).await
}

/// Receives a chunk of a large message, and passes the message to the driver once it is complete.
async fn receive_chunk(call: &Call, handles: &Handles, chunk: MessageChunk) -> Result<(), HelperError> {
    let (reassembly, from) = (handles.reassembly.clone(), call.node.clone());
    let add = move || -> Result<Option<Input>, HelperError> {
        let Some(complete) = reassembly.add(&from, &chunk)? else { return Ok(None) };
        Ok(Some(Input::ReassembledBatch { from, batch: wire::decode(&complete)? }))
    };
    match crate::blocking::run(add).await.map_err(|_| HelperError::Stopping)?? {
        Some(input) => handles.inputs.send(input).await.map_err(|_| HelperError::Stopping),
        None => Ok(()),
    }
}

/// Waits until this node's driver knows the peer and all records chosen so far are visible. Later records are announced
/// to the peer, so none is missed by both the comparison and the announcements.
async fn wait_until_peer_known(call: &Call, handles: &Handles) -> Result<(), HelperError> {
    // The peer may never come back, and a waiting call holds a permit.
    let known = while_called(call, handles.ask(|done| Input::AwaitPeer { peer: call.node.clone(), done })).await?;
    known.ok_or(HelperError::Stopping)
}

/// Sends the shard's checksums and recent changes.
async fn send_changes(
    call: &Call,
    handles: &Handles,
    permits: &CallPermits,
    request: ChangesRequest,
) -> Result<(), HelperError> {
    if handles.store.loaded_shard(&request.shard).is_some_and(|copy| copy.is_snapshot_under_way()) {
        return send_part(call, &ChangesAnswer::Loading).await;
    }
    let is_long = request.buckets.is_some();
    let _permit = permit(call, if is_long { &permits.long_lists } else { &permits.short_lists }).await?;
    if request.settle {
        // The caller hangs up once a majority has answered.
        while_called(call, settle(handles, request.shard.clone())).await?;
    }
    for part in recent::list(handles, request).await? {
        send_part(call, &part).await?;
    }
    Ok(())
}

/// Sends the key and version (a *pair*) of every row in these buckets of the shard's digest, tombstones included.
async fn send_versions(call: &Call, store: &Store, shard: &ShardId, buckets: Buckets) -> Result<(), HelperError> {
    let Some(copy) = store.find(shard).await? else { return Ok(()) };
    // A part follows after about as many scanned keys, however few of them are in the buckets. So a long scan does not look like a stall.
    let (mut position, limit) = (ScanPosition::Start, pairs_per_scan(&buckets));
    while position != ScanPosition::End {
        let (shard, buckets) = (copy.clone(), buckets.clone());
        let list = move || Ok((shard.next_pairs(&buckets, &mut position, limit)?, position));
        let (pairs, next) = blocking(list).await?;
        position = next;
        for part in pairs.chunks(PAIRS_PER_ANSWER_MAX) {
            send_part(call, &Answer::Pairs(part.to_vec())).await?;
        }
    }
    Ok(())
}

/// Sends the keys whose ballot was *raised* above their version, each with that ballot. That happens if a later round chooses the
/// same value again. Digests cover only versions, so they do not show it.
async fn send_raised_ballots(call: &Call, store: &Store, shard: &ShardId) -> Result<(), HelperError> {
    let Some(copy) = store.find(shard).await? else { return Ok(()) };
    let mut after = None;
    loop {
        let (shard, from) = (copy.clone(), after.take());
        let pairs = blocking(move || shard.keys_with_raised_ballot(from.as_ref(), PAIRS_PER_ANSWER_MAX)).await?;
        let Some((last, _)) = pairs.last() else { return Ok(()) };
        after = Some(last.clone());
        send_part(call, &Answer::Pairs(pairs)).await?;
    }
}

/// Sends the rows of these keys, in parts of bounded size.
async fn send_rows(call: &Call, handles: &Handles, shard: &ShardId, keys: Vec<Key>) -> Result<(), HelperError> {
    let Some(copy) = handles.store.find(shard).await? else { return Ok(()) };
    let mut keys = keys.into_iter().take(KEYS_PER_REQUEST_MAX).peekable();
    while keys.peek().is_some() {
        let copy = copy.clone();
        let (rest, rows) = blocking(move || {
            let (mut rows, mut bytes) = (Vec::new(), 0);
            while bytes < ROWS_BYTES_PER_ANSWER
                && rows.len() < ROWS_PER_ANSWER_MAX
                && let Some(key) = keys.next()
            {
                // Garbage-collected in the meantime: the caller will see that in its next comparison.
                let Some(row) = copy.stored(&key)? else { continue };
                bytes += key.as_str().len() + row.op.value().map_or(0, |value| value.as_bytes().len());
                rows.push((key, row));
            }
            Ok((keys, rows))
        })
        .await?;
        keys = rest;
        // The driver adds each row's lineage, the earlier records that it builds on, so that the caller can detect gaps.
        let rows = handles.ask(|reply| Input::AddLineages { shard: shard.clone(), rows, reply }).await?;
        send_part(call, &Answer::Rows(rows.ok_or(HelperError::Stopping)?)).await?;
    }
    Ok(())
}

/// Answers a scrub. If the fingerprints (hashes) of the live rows in a key range add up to the caller's `sum`, says only that.
/// Otherwise lists them, and the tombstones. The range starts after `after` and includes `upto`; `None` leaves that end open.
async fn send_fingerprints(
    call: &Call,
    store: &Store,
    shard: &ShardId,
    (after, upto): (Option<Key>, Option<Key>),
    sum: Fingerprint,
) -> Result<(), HelperError> {
    let Some(copy) = store.find(shard).await? else {
        return send_part(call, &Answer::Prints(Ballot::ZERO, Vec::new())).await;
    };
    let floor = copy.gc_floor();
    let chunks = read_live_rows(&copy, after.clone(), upto.clone()).await?;
    let own_sum = chunks.iter().fold(Fingerprint::default(), |total, chunk| total.plus(chunk.sum()));
    if own_sum == sum {
        return send_part(call, &Answer::SamePrints(floor)).await;
    }
    // The sums differ. Send each chunk's rows, with the tombstones of the same key range, which have no fingerprint.
    let mut chunk_start = after;
    for chunk in chunks {
        let chunk_end = chunk.next.clone().or_else(|| upto.clone());
        let tombstones = read_tombstones(Arc::clone(&copy), chunk_start, chunk_end).await?;
        let live = chunk.rows.into_iter().map(|row| (row.key, row.upd, Some(row.print)));
        let entries: Vec<_> = live.chain(tombstones.into_iter().map(|(key, upd)| (key, upd, None))).collect();
        // These entries are larger than pairs, so only half as many go into a message.
        for part in entries.chunks(PAIRS_PER_ANSWER_MAX / 2) {
            send_part(call, &Answer::Prints(floor, part.to_vec())).await?;
        }
        chunk_start = chunk.next;
    }
    Ok(())
}

/// Reads the fingerprints of the committed live rows in a key range, in chunks. The `next` of each chunk but the last is its last key.
async fn read_live_rows(
    copy: &Arc<Shard>,
    mut after: Option<Key>,
    upto: Option<Key>,
) -> Result<Vec<store::CommittedChunk>, HelperError> {
    let (mut chunks, mut row_count) = (Vec::new(), 0);
    loop {
        let (copy, upto) = (Arc::clone(copy), upto.clone());
        let read_chunk = move || copy.committed_chunk(after.as_ref(), upto.as_ref(), CHUNK_ROWS_MAX, CHUNK_BYTES_MAX);
        let chunk = blocking(read_chunk).await?;
        row_count += chunk.rows.len();
        if row_count > FINGERPRINTS_MAX {
            return Err(HelperError::TooManyRows);
        }
        after = chunk.next.clone();
        chunks.push(chunk);
        if after.is_none() {
            return Ok(chunks);
        }
    }
}

/// Reads the keys and versions of the tombstones in a key range, up to `PAIRS_PER_ANSWER_MAX` of them.
async fn read_tombstones(
    copy: Arc<Shard>,
    after: Option<Key>,
    upto: Option<Key>,
) -> Result<Vec<(Key, Ballot)>, HelperError> {
    blocking(move || copy.tombstones_in_range(after.as_ref(), upto.as_ref(), PAIRS_PER_ANSWER_MAX)).await
}

/// Sends the caller one part of the answer.
async fn send_part(call: &Call, answer: &impl serde::Serialize) -> Result<(), HelperError> {
    let broken = |_| CallError::Broken(call.node.clone(), "it stopped listening".to_owned());
    Ok(call.answers.send(wire::encode(answer)?).await.map_err(broken)?)
}

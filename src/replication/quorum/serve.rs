//! Serves peers' *calls*: requests that run beside the Paxos messages, each in its own task, and are answered by a stream of parts
//! that ends with `Done` or `Failed`.
//!
//! Most calls compare or fetch rows; `catch_up/rows.rs` is their client side. The others belong to scrubs, garbage collection,
//! membership changes and chunked messages. Each variant of `wire::Request` documents its answer.

use std::sync::Arc;

use tokio::sync::{Semaphore, SemaphorePermit, mpsc};

use super::Input;
use super::catch_up::on_demand::settle;
use super::catch_up::rows::{fetches_ended, own_digest};
use super::catch_up::{on_demand, roots};
use super::chunked::MessageChunk;
use super::garbage::floors;
use super::handles::{CaughtUpWith, Handles, HelperError, PRINTS_MAX, blocking, connected};
use super::scrub::{PAGE_BYTES_MAX, PAGE_ROWS_MAX};
use super::voters::changes;
use super::voters::protocol_level::{HellosSeen, SurveyRequest};
use super::voters::recovery::GivenUp;
use super::voters::registrar::{self, MemberRequest, Registrar};
use super::voters::scan::settle_inherited;
use crate::cluster::membership::Membership;
use crate::cluster::observers::MemberChange;
use crate::replication::repair::KEYS_PER_REQUEST_MAX;
use crate::replication::wire::{
    self, Answer, PAIRS_PER_ANSWER_MAX, ROWS_BYTES_PER_ANSWER, ROWS_PER_ANSWER_MAX, Request, SHARDS_PER_ANSWER_MAX,
};
use crate::store::Store;
use crate::store::compare::{PAIRS_PER_SCAN_MAX, ScanPosition};
use crate::store::digest::{Buckets, Fingerprint};
use crate::transport::{Call, CallError};
use crate::types::{Ballot, Key, ShardId};

/// Calls of one kind that are served at once. Further calls wait; the transport limits their number per peer.
const CALLS_MAX: usize = 16;

/// The permits for serving calls. Voters and observers have a set each, so that many observers that fetch their copies cannot
/// keep a voter from catching up.
struct CallPermits {
    /// For listings of keys. A peer fetches rows while its listing is still running, so one pool for both would deadlock.
    listings: Semaphore,
    /// For all other calls.
    others: Semaphore,
}

impl CallPermits {
    fn new() -> Arc<Self> {
        Arc::new(Self { listings: Semaphore::new(CALLS_MAX), others: Semaphore::new(CALLS_MAX) })
    }
}

/// Serves peers' calls until the transport ends. `registrar` is the channel to the task that adds and removes observers.
pub(super) async fn serve(mut calls: mpsc::Receiver<Call>, handles: Handles, registrar: Registrar) {
    let (of_voters, of_observers) = (CallPermits::new(), CallPermits::new());
    while let Some(call) = calls.recv().await {
        let permits = if handles.membership.borrow().has_vote(&call.node) { &of_voters } else { &of_observers };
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

/// Waits for a permit, unless the caller hangs up first.
async fn permit<'a>(call: &Call, pool: &'a Semaphore) -> Result<SemaphorePermit<'a>, HelperError> {
    tokio::select! {
        biased;
        permit = pool.acquire() => permit.map_err(|_| HelperError::Stopping),
        () = call.answers.closed() => Err(HelperError::TurnedAway),
    }
}

/// Sends all parts of a call's answer except the final `Done` or `Failed`.
async fn answer(
    call: &Call,
    handles: &Handles,
    permits: &CallPermits,
    registrar: &Registrar,
) -> Result<(), HelperError> {
    let manager = &handles.manager;
    let request = match wire::decode(&call.request) {
        Ok(request) => request,
        Err(malformed) => return answer_later_kinds(call, handles, permits, registrar, malformed).await,
    };
    // `Pairs` and `Raised` are the listings of keys.
    let _permit = match request {
        // The registrar has a bound of its own.
        Request::Register(_) => None,
        Request::Pairs(..) | Request::Raised(_) => Some(permit(call, &permits.listings).await?),
        _ => Some(permit(call, &permits.others).await?),
    };
    match request {
        // A comparison narrows down in four steps: shards, a shard's digest, keys with versions, rows.
        Request::Shards => {
            meet(call, handles).await?;
            let manager = manager.clone();
            let shards: Vec<_> = blocking(move || manager.summaries()).await?.into_iter().collect();
            for some in shards.chunks(SHARDS_PER_ANSWER_MAX) {
                send_part(call, &Answer::Shards(some.to_vec())).await?;
            }
            Ok(())
        }
        Request::Digest(shard) => digest(call, handles, &shard).await,
        Request::Pairs(shard, buckets) => pairs(call, manager, &shard, buckets).await,
        Request::Rows(shard, keys) => rows(call, handles, &shard, keys).await,
        // Wait until this node's undecided votes on the shard are committed.
        Request::Settle(shard) => settle(handles, shard).await,
        // During a change of voters: wait for the votes cast before the joint epoch, then report the ceiling, the highest ballot
        // that this node may have promised.
        Request::Inherited { epoch, slot } => {
            settle_inherited(handles, epoch, slot).await?;
            send_part(call, &Answer::Ceiling(handles.handshake.figures().ceiling)).await
        }
        Request::Raised(shard) => raised(call, manager, &shard).await,
        // During a change of voters: with which old voters this node has compared its rows.
        Request::Scanned => {
            let CaughtUpWith { epoch, with } = handles.caught_up_with.lock().clone();
            send_part(call, &Answer::Scanned(epoch, with)).await
        }
        // Before a change of voters: fetch the shards that the next configuration assigns to this node.
        Request::Level(next) => {
            let next = Membership::decode(next.as_bytes()).map_err(|why| HelperError::Change(why.to_string()))?;
            on_demand::all(handles, &next).await.map_err(|why| HelperError::Change(why.to_string()))
        }
        // The peer subscribes to the commits of these shards; `anew` ends its other subscriptions.
        Request::Follow { shards, anew } => {
            handles.copies.follow(&call.node, shards, anew);
            meet(call, handles).await
        }
        // One hash over all shards that both nodes hold.
        Request::Root => send_part(call, &Answer::Root(roots::shared(handles, &call.node).await?.0)).await,
        // The peer asks to become a member with this disk.
        Request::Register(disk) => changes::register(handles, registrar, &call.node, disk)
            .await
            .map_err(|why| HelperError::Change(why.to_string())),
        Request::DiskOf(node) => send_part(call, &Answer::Disk(handles.handshake.connected(&node))).await,
        // The three steps of collecting tombstones (`garbage/floors.rs`): refuse ballots up to the new GC floor, report the
        // digest of the old rows, and raise the floor.
        Request::Refuse(collection) => {
            send_part(call, &Answer::Refused(floors::refuse(handles, &collection).await?)).await
        }
        Request::Old(collection, above) => {
            let digest = floors::old_rows_digest(handles, &collection, above).await?;
            send_part(call, &Answer::Digest(digest)).await
        }
        Request::Forget(collection, storage_id) => floors::forget(handles, &collection, storage_id).await,
        // A scrub compares the values in a key range.
        Request::Prints { shard, after, upto, sum } => prints(call, manager, &shard, (after, upto), sum).await,
    }
}

/// Answers the requests that were added after protocol version 1. Each has a type of its own, so the types are tried in turn.
/// `malformed` is the error to return if none fits.
async fn answer_later_kinds(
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
            let left = registrar::order(registrar, MemberChange::Leave(call.node.clone(), disk)).await;
            return left.map_err(|why| HelperError::Change(why.to_string()));
        }
        Err(_) => {}
    }
    let _permit = permit(call, &permits.others).await?;
    if let Ok(part) = wire::decode(&call.request) {
        return chunk(call, handles, part).await;
    }
    // Before the protocol level is raised: which version each member spoke last.
    if let Ok(SurveyRequest::HellosSeen) = wire::decode(&call.request) {
        return send_part(call, &HellosSeen::here(handles)).await;
    }
    // During `cluster recover`: the operator has declared some voters lost.
    wire::decode::<GivenUp>(&call.request).or(Err(malformed))?.note(handles).await
}

/// Receives a chunk of a large message, and passes the message to the driver once it is complete.
async fn chunk(call: &Call, handles: &Handles, chunk: MessageChunk) -> Result<(), HelperError> {
    let (reassembly, from) = (handles.reassembly.clone(), call.node.clone());
    let add = move || -> Result<Option<Input>, HelperError> {
        let Some(whole) = reassembly.add(&from, &chunk)? else { return Ok(None) };
        Ok(Some(Input::Chunked { from, batch: wire::decode(&whole)? }))
    };
    match crate::blocking::spawn(add).await.map_err(|_| HelperError::Stopping)?? {
        Some(input) => handles.inputs.send(input).await.map_err(|_| HelperError::Stopping),
        None => Ok(()),
    }
}

/// Waits until this node's driver knows the peer and all records chosen so far are visible. Later records are announced
/// to the peer, so none is missed by both the comparison and the announcements.
async fn meet(call: &Call, handles: &Handles) -> Result<(), HelperError> {
    tokio::select! {
        met = handles.ask(|met| Input::AwaitPeer { peer: call.node.clone(), met }) => met?.ok_or(HelperError::Stopping),
        // The peer may never come back, and a waiting call holds a permit.
        () = call.answers.closed() => Err(HelperError::TurnedAway),
    }
}

/// Sends the shard's digest after the fetches in progress have ended, because the rows that they replace would be
/// listed and compared for nothing. This cannot deadlock: none of the requests that a fetch makes waits for a fetch.
async fn digest(call: &Call, handles: &Handles, shard: &ShardId) -> Result<(), HelperError> {
    fetches_ended(handles, None).await;
    send_part(call, &Answer::Digest(own_digest(handles, shard).await?)).await
}

/// Sends the key and version (a *pair*) of every row in these buckets of the shard's digest, tombstones included.
async fn pairs(call: &Call, manager: &Store, shard: &ShardId, buckets: Buckets) -> Result<(), HelperError> {
    let Some(open) = manager.find(shard).await? else { return Ok(()) };
    let mut position = ScanPosition::Start;
    while position != ScanPosition::End {
        let (shard, buckets) = (open.clone(), buckets.clone());
        let list = move || Ok((shard.next_pairs(&buckets, &mut position, PAIRS_PER_SCAN_MAX)?, position));
        let (pairs, next) = blocking(list).await?;
        position = next;
        for some in pairs.chunks(PAIRS_PER_ANSWER_MAX) {
            send_part(call, &Answer::Pairs(some.to_vec())).await?;
        }
    }
    Ok(())
}

/// Sends the keys whose ballot was *raised* above their version, each with that ballot. That happens if a later round chooses the
/// same value again. Digests cover only versions, so they do not show it.
async fn raised(call: &Call, manager: &Store, shard: &ShardId) -> Result<(), HelperError> {
    let Some(open) = manager.find(shard).await? else { return Ok(()) };
    let mut after = None;
    loop {
        let (shard, from) = (open.clone(), after.take());
        let pairs = blocking(move || shard.raised(from.as_ref(), PAIRS_PER_ANSWER_MAX)).await?;
        let Some((last, _)) = pairs.last() else { return Ok(()) };
        after = Some(last.clone());
        send_part(call, &Answer::Pairs(pairs)).await?;
    }
}

/// Sends the rows of these keys, in parts of bounded size.
async fn rows(call: &Call, handles: &Handles, shard: &ShardId, keys: Vec<Key>) -> Result<(), HelperError> {
    let Some(open) = handles.manager.find(shard).await? else { return Ok(()) };
    let mut keys = keys.into_iter().take(KEYS_PER_REQUEST_MAX).peekable();
    while keys.peek().is_some() {
        let open = open.clone();
        let (rest, rows) = blocking(move || {
            let (mut rows, mut bytes) = (Vec::new(), 0);
            while bytes < ROWS_BYTES_PER_ANSWER
                && rows.len() < ROWS_PER_ANSWER_MAX
                && let Some(key) = keys.next()
            {
                // Garbage-collected in the meantime: the caller will see that in its next comparison.
                let Some(row) = open.stored(&key)? else { continue };
                bytes += key.as_str().len() + row.op.value().map_or(0, |value| value.as_bytes().len());
                rows.push((key, row));
            }
            Ok((keys, rows))
        })
        .await?;
        keys = rest;
        // The driver adds each row's lineage, the earlier records that it builds on, so that the caller can detect gaps.
        let rows = handles.ask(|reply| Input::Records { shard: shard.clone(), rows, reply }).await?;
        send_part(call, &Answer::Rows(rows.ok_or(HelperError::Stopping)?)).await?;
    }
    Ok(())
}

/// Answers a scrub. If the fingerprints (hashes) of the live rows in a key range add up to the caller's `sum`, says only that.
/// Otherwise lists them, and the tombstones. The range starts after `after` and includes `upto`; `None` leaves that end open.
async fn prints(
    call: &Call,
    manager: &Store,
    shard: &ShardId,
    (after, upto): (Option<Key>, Option<Key>),
    sum: Fingerprint,
) -> Result<(), HelperError> {
    let Some(open) = manager.find(shard).await? else {
        return send_part(call, &Answer::Prints(Ballot::ZERO, Vec::new())).await;
    };
    let floor = open.gc_floor();
    // Read the range's live rows, a limited number at a time. `page` here is one such read, not a page of a collection.
    let (mut pages, mut rows, mut from) = (Vec::new(), 0, after.clone());
    loop {
        let (shard, after, upto) = (open.clone(), from.clone(), upto.clone());
        let page = blocking(move || shard.agreed(after.as_ref(), upto.as_ref(), PAGE_ROWS_MAX, PAGE_BYTES_MAX)).await?;
        rows += page.rows.len();
        if rows > PRINTS_MAX {
            return Err(HelperError::TooManyRows);
        }
        from = page.next.clone();
        pages.push(page);
        if from.is_none() {
            break;
        }
    }
    if pages.iter().fold(Fingerprint::default(), |all, page| all.plus(page.sum())) == sum {
        return send_part(call, &Answer::SamePrints(floor)).await;
    }
    // The sums differ. Send each page's rows, with the tombstones of the same key range, which have no fingerprint.
    from = after;
    for page in pages {
        let (shard, after, last) = (open.clone(), from, page.next.clone().or_else(|| upto.clone()));
        let deleted = blocking(move || shard.deleted(after.as_ref(), last.as_ref(), PAIRS_PER_ANSWER_MAX)).await?;
        let live = page.rows.into_iter().map(|row| (row.key, row.upd, Some(row.print)));
        let told: Vec<_> = live.chain(deleted.into_iter().map(|(key, upd)| (key, upd, None))).collect();
        // These entries are larger than pairs, so only half as many go into a message.
        for some in told.chunks(PAIRS_PER_ANSWER_MAX / 2) {
            send_part(call, &Answer::Prints(floor, some.to_vec())).await?;
        }
        from = page.next;
    }
    Ok(())
}

/// Sends the caller one part of the answer.
async fn send_part(call: &Call, answer: &impl serde::Serialize) -> Result<(), HelperError> {
    let broken = |_| CallError::Broken(call.node.clone(), "it stopped listening".to_owned());
    Ok(call.answers.send(wire::encode(answer)?).await.map_err(broken)?)
}

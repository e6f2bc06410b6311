//! A replica's answers to the nodes that have no copy. They have checked their clients' rights and limits.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};

use bytes::Bytes;
use serde::Serialize;
use tokio::sync::mpsc::Sender;

use super::messages::{AssembledRow, ReplicaQuery, ReplicaRequest, SentRow};
use crate::api::error::ApiError;
use crate::api::execution::command::{Address, ClientGet, ReadConsistency};
use crate::api::execution::list::PAGE_KEYS_MAX;
use crate::api::execution::parts::{HEARTBEAT, send_parts};
use crate::api::execution::peers::Peers;
use crate::api::execution::service::Service;
use crate::blocking::in_place_if_long;
use crate::messagepack;
use crate::store::{FreeSpace, ListQuery, PageQuery, Rejection};
use crate::timers::{HOME_PATIENCE, REPLICA_PATIENCE};
use crate::transport::Call;
use crate::types::{NodeId, ShardId};

impl Service {
    /// From now on the node answers the calls of `call.rs`.
    pub(in crate::api) fn serve_remote_shards(&self, peers: &Peers) {
        let service = Weak::clone(&self.this);
        let _ = peers.handlers().watch_keeper.set(Weak::<Self>::clone(&self.this));
        peers.handlers().remote_shard.set(move |call| {
            if let Some(service) = service.upgrade() {
                tokio::spawn(service.serve_remote_call(call));
            }
        });
    }

    async fn serve_remote_call(self: Arc<Self>, Call { node, request, answers }: Call) {
        let decoded = in_place_if_long(request.len(), || messagepack::decode::<ReplicaRequest>(&request));
        let Ok((shard, query)) = decoded else { return };
        let patience = if matches!(query, ReplicaQuery::Read(..)) { HOME_PATIENCE } else { REPLICA_PATIENCE };
        let heartbeats = async {
            loop {
                tokio::time::sleep(patience.heartbeat).await;
                let _ = answers.try_send(HEARTBEAT);
            }
        };
        let result = tokio::select! {
            biased;
            () = answers.closed() => return,
            result = Box::pin(self.answer_remote_query(node, &shard, query, &answers)) => result,
            () = heartbeats => return,
        };
        let why = match result {
            Ok(()) => return,
            Err(ApiError::NoQuorum(why)) => Rejection::NoQuorum(why),
            Err(why) => Rejection::Busy(format!("a replica of {shard} says: {why}")),
        };
        send_parts(&answers, &rmp_serde::to_vec(&Err::<(), _>(why)).unwrap_or_default()).await;
    }

    async fn answer_remote_query(
        self: &Arc<Self>,
        node: NodeId,
        shard: &ShardId,
        query: ReplicaQuery,
        answers: &Sender<Bytes>,
    ) -> Result<(), ApiError> {
        let needs_all_writes = match query {
            ReplicaQuery::Wake => {
                self.remote.followers.lock().get(shard).inspect(|follower| follower.poll_due.notify_one());
                return Ok(());
            }
            // Its changes are what a stopping replica waits to hand over.
            ReplicaQuery::Changes(poll, kind) => {
                if poll.subscription.is_none() || !self.is_draining() {
                    self.check_can_serve(shard).await?;
                }
                send_parts(answers, &encode(&self.answer_poll(node, shard, poll, kind).await?)).await;
                return Ok(());
            }
            // They catch up by themselves.
            ReplicaQuery::Read(..) | ReplicaQuery::Search(..) | ReplicaQuery::Assemble(..) => false,
            ReplicaQuery::Usage { .. } | ReplicaQuery::KeyCounts { is_exact: false } => false,
            ReplicaQuery::Scan { cursor, .. } => !self.store().shard(shard).has_issued(cursor),
            _ => true,
        };
        self.check_can_serve(shard).await?;
        if needs_all_writes {
            self.catch_up_before_listing(shard).await?;
        }
        let answer = match query {
            ReplicaQuery::Page { prefix, after, keys_only, limit, bytes_max } => {
                let bytes_max = bytes_max.min(self.memory_bounds().list_page);
                let page = self.page(shard, PageQuery { prefix, after, limit, keys_only, bytes_max }).await?;
                encode(&(page.items.into_iter().map(SentRow::from).collect::<Vec<_>>(), page.next))
            }
            ReplicaQuery::Rows { prefix, after, keys_only } => {
                self.send_rows(shard, ListQuery { prefix, after, keys_only }, answers).await?;
                encode(&Vec::<SentRow>::new())
            }
            ReplicaQuery::Scan { only_type, cursor, limit } => {
                let page = self.scan_keys(shard, only_type, cursor, limit.min(PAGE_KEYS_MAX)).await?;
                encode(&(page.keys, page.cursor))
            }
            ReplicaQuery::RandomKey => encode(&self.random_key(shard).await?),
            ReplicaQuery::KeyCounts { .. } => encode(&self.key_counts(shard).await?),
            ReplicaQuery::Usage { is_of_org } => encode(&self.usage_here(shard, is_of_org).await?),
            ReplicaQuery::Read(_, request) | ReplicaQuery::Search(_, request) => {
                let reading =
                    self.remote.read_handler.read().as_ref().and_then(|handle| handle(shard.clone(), request));
                let reading = reading.ok_or_else(|| ApiError::Busy("it serves no Redis clients".to_owned()))?;
                encode(&reading.await.map_err(ApiError::timeout_as_no_quorum)?)
            }
            ReplicaQuery::Assemble(key, head) => {
                let at = Address { shard: shard.clone(), key };
                let get = ClientGet::new(at, ReadConsistency::Quorum, None);
                let assembled: AssembledRow = match Box::pin(self.assemble(get, head)).await {
                    Err(ApiError::TooLarge(why)) => Err(why),
                    row => Ok(row.map_err(ApiError::timeout_as_no_quorum)?),
                };
                encode(&assembled)
            }
            ReplicaQuery::Wake | ReplicaQuery::Changes(..) => return Ok(()),
        };
        let mut reservation = self.pools.large_responses.reservation_for(&shard.org);
        reservation.resize(answer.len())?;
        send_parts(answers, &answer).await;
        Ok(())
    }

    /// A replica that is still being filled, or may miss commits, leaves the call to another.
    async fn check_can_serve(&self, shard: &ShardId) -> Result<(), ApiError> {
        self.check_not_draining()?;
        if !self.peers.get().is_some_and(|peers| peers.reaches_majority(shard)) {
            return Err(ApiError::NoQuorum("no majority of its replicas is connected".to_owned()));
        }
        let is_replica = self.peers.get().is_some_and(|peers| peers.is_replica(shard));
        let fetched = tokio::time::timeout(self.timeout(None) / 4, self.fetch_copy(shard));
        if is_replica && matches!(fetched.await, Ok(Ok(()))) && self.has_all_rows(shard) {
            return Ok(());
        }
        Err(ApiError::Busy("it does not have all rows now; try again".to_owned()))
    }

    /// Whether this node's copy lacks no old rows, and has room for new ones.
    pub(in crate::api::execution) fn has_all_rows(&self, shard: &ShardId) -> bool {
        !self.store().is_missing_rows(shard) && self.store().free_space() != FreeSpace::Exhausted
    }

    async fn send_rows(&self, shard: &ShardId, query: ListQuery, answers: &Sender<Bytes>) -> Result<(), ApiError> {
        let (feed, last_event) = (Arc::clone(self.feed()), Arc::new(AtomicU64::new(self.feed().position().number)));
        let at_snapshot = Arc::clone(&last_event);
        let on_snapshot = move || at_snapshot.store(feed.position().number, Ordering::SeqCst);
        let mut rows = self.open_snapshot(shard, query, on_snapshot).await?;
        // The snapshot has been taken by the time that its first rows come.
        let mut chunk = if let Some(rows) = &mut rows { rows.next().await? } else { None };
        send_parts(answers, &encode(&last_event.load(Ordering::SeqCst))).await;
        while let Some((items, rows)) = chunk.zip(rows.as_mut()) {
            send_parts(answers, &encode(&items.into_iter().map(SentRow::from).collect::<Vec<_>>())).await;
            chunk = rows.next().await?;
        }
        Ok(())
    }
}

/// The caller takes what cannot be encoded for no answer.
fn encode(answer: &impl Serialize) -> Vec<u8> {
    rmp_serde::to_vec(&Ok::<_, Rejection>(answer)).unwrap_or_default()
}

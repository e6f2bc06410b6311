//! Carries pub/sub messages and subscriptions between nodes.
//!
//! Each node makes one call to each peer, which lasts as long as their connection. The peer answers with the contents of its send queue for
//! the caller. A call has its own stream, with lower priority than votes.
//!
//! A message must not overtake earlier writes. So the sender puts the versions of its latest *commits* before the message, and the receiver
//! holds the message until its own reads show them (`causality.rs`, `held.rs`). The `Hub` is this node's pub/sub state.
//!
//! A sender that needs to know that its items were processed, such as a new subscription, queues a *mark*. The receiver confirms the
//! mark once it has processed everything before it.

use std::collections::BTreeSet;
use std::ops::Bound;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::FutureExt;
use futures_util::stream::{FuturesUnordered, StreamExt};
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;

use super::causality::{KeyVersion, WAIT_MAX};
use super::duplicates::TO_ALL_VOTERS;
use super::held::{CommitWait, HeldMessages, RelayStep};
use super::hub::Hub;
use super::send_queue::{PeerQueue, RelayItem};
use crate::api::admission::budget::TimeSlice;
use crate::api::execution::peers::Peers;
use crate::api::execution::service::Service;
use crate::replication::peer_protocol::PeerMessage;
use crate::transport::{Call, CallError, PEERS_MAX};
use crate::types::NodeId;
use crate::{messagepack, telemetry};

/// The minimum time between two checks for new peers.
const CHECK_PAUSE: Duration = Duration::from_millis(5);

/// Answers the calls of peers. It takes them and subscribes to this node's commits at once, before the future is polled.
pub(crate) fn serve_peers(service: Arc<Service>, peers: &Peers) -> impl Future<Output = ()> + use<> {
    match service.engine.get().cloned() {
        Some(engine) => service.messages.commits.follow_log(move |group| engine.groups[group].last_seen_version()),
        None => service.messages.commits.follow(peers.driver(), &*service.replicator),
    }
    let (accepted, calls) = mpsc::channel(PEERS_MAX);
    // A peer whose call is dropped calls again.
    peers.handlers().publications.set(move |call| drop(accepted.try_send(call)));
    answer_calls(service, calls)
}

async fn answer_calls(service: Arc<Service>, mut calls: mpsc::Receiver<Call>) {
    let (hub, mut streams) = (&service.messages, JoinSet::new());
    while let Some(call) = calls.recv().await {
        // Discard the tasks of streams that have ended.
        while streams.try_join_next().is_some() {}
        let (hub, send_queue) = (Arc::clone(hub), hub.open(&call.node));
        streams.spawn(async move {
            tokio::select! {
                biased;
                _ = send_batches(&hub, &call.node, &send_queue, &call.answers) => {}
                () = call.answers.closed() => {}
            }
            hub.close(&send_queue);
        });
    }
}

/// Sends the peer its send queue in batches, until either end closes. This node's existing subscriptions are announced page by page in
/// between.
async fn send_batches(
    hub: &Hub,
    peer: &NodeId,
    send_queue: &Arc<PeerQueue>,
    answers: &mpsc::Sender<Bytes>,
) -> Option<()> {
    // Where the next page of subscriptions to announce starts. `None` once all are announced.
    let mut unannounced = Some(Bound::Unbounded);
    loop {
        if !send_queue.is_congested() {
            unannounced = unannounced.and_then(|from| hub.announce_page(peer, send_queue, from.as_ref()));
        }
        let batch = send_queue.take()?;
        if !batch.is_empty() {
            answers.send(rmp_serde::to_vec(&batch).ok()?.into()).await.ok()?;
        } else if unannounced.is_some() {
            tokio::task::yield_now().await;
        } else {
            send_queue.notifier.notified().await;
            // A woken task runs next. Yield to let other publishers go first, so that their messages leave in the same packet.
            tokio::task::yield_now().await;
        }
    }
}

/// Keeps a call open to each connected peer. `peers_changed` changes when a peer connects, and ends with the node.
pub(crate) async fn follow_peers<T>(service: Arc<Service>, peers: Arc<Peers>, mut peers_changed: watch::Receiver<T>) {
    let (mut calls, mut called) = (JoinSet::new(), BTreeSet::new());
    loop {
        for peer in peers.connected().filter(|peer| called.insert(peer.clone())) {
            calls.spawn(call_peer(Arc::clone(&service), Arc::clone(&peers), peer));
        }
        tokio::time::sleep(CHECK_PAUSE).await;
        tokio::select! {
            Some(ended) = calls.join_next() => {
                // These peers are called again in the next pass, if they are still connected.
                let also_ended = std::iter::from_fn(|| calls.try_join_next());
                for peer in std::iter::once(ended).chain(also_ended).flatten() {
                    called.remove(&peer);
                }
            }
            changed = peers_changed.changed() => if changed.is_err() { return },
        }
    }
}

/// Receives one peer's traffic. Returns `peer` when that ends.
async fn call_peer(service: Arc<Service>, peers: Arc<Peers>, peer: NodeId) -> NodeId {
    if let Ok(answers) = peers.call_bare(&PeerMessage::Publications, &peer).await
        && listen(&service, &peer, answers).await
    {
        service.messages.remove_subscribers_of(&peer).await;
    }
    peer
}

/// Processes the batches of one call until it has ended and no message is held any more. Returns whether any has arrived, so that the peer
/// may have subscriptions to remove.
async fn listen(service: &Service, peer: &NodeId, mut answers: mpsc::Receiver<Result<Bytes, CallError>>) -> bool {
    let mut listener = PeerListener::new(service, peer);
    let mut commit_waits = FuturesUnordered::new();
    // At most one mark is being confirmed at a time. Confirming the latest covers all that arrived meanwhile.
    let mut confirming = FuturesUnordered::new();
    let mut greeting = pin!(service.messages.greet(peer).fuse());
    loop {
        if confirming.is_empty()
            && let Some(mark) = listener.unconfirmed_mark.take()
        {
            confirming.push(service.messages.confirm(peer, mark));
        }
        tokio::select! {
            biased;
            () = &mut greeting, if listener.is_open => {}
            Some(()) = confirming.next(), if listener.is_open => {}
            Some(wait) = commit_waits.next() => listener.held.release(&wait, &mut listener.steps),
            answer = answers.recv(), if listener.is_open => listener.on_answer(answer),
            else => return listener.has_received_batch,
        }
        listener.run_steps(|wait| commit_waits.push(wait_for_commits(service, wait))).await;
    }
}

/// The receiving side of one call.
struct PeerListener<'a> {
    service: &'a Service,
    peer: &'a NodeId,
    /// A random id of this call, never that of a direct copy. A voter adds it to the messages that it forwards, so that their receivers
    /// notice if the call was restarted (`duplicates.rs`).
    stream_id: u32,
    /// The messages that wait for earlier writes.
    held: HeldMessages,
    /// What `held` has asked for, and `run_steps` has yet to do.
    steps: Vec<RelayStep>,
    slice: TimeSlice,
    /// The latest mark that was reached, if its confirmation has not begun.
    unconfirmed_mark: Option<u64>,
    is_open: bool,
    has_received_batch: bool,
}

impl<'a> PeerListener<'a> {
    fn new(service: &'a Service, peer: &'a NodeId) -> Self {
        Self {
            service,
            peer,
            stream_id: rand::random_range(1..TO_ALL_VOTERS),
            held: HeldMessages::new(service.memory_bounds().peer_messages / 4),
            steps: Vec::new(),
            slice: TimeSlice::default(),
            unconfirmed_mark: None,
            is_open: true,
            has_received_batch: false,
        }
    }

    /// Takes the call's next answer, or its end.
    fn on_answer(&mut self, answer: Option<Result<Bytes, CallError>>) {
        let has_stopped = matches!(&answer, Some(Err(why)) if why.is_shutdown());
        let Some(batch) = answer.and_then(|answer| messagepack::decode::<Vec<RelayItem>>(&answer.ok()?).ok()) else {
            self.is_open = false;
            return self.service.messages.on_stream_end(self.peer, has_stopped);
        };
        self.service.messages.reach.lock().on_batch(self.peer);
        let now = self.service.monotonic();
        for item in batch {
            self.held.push(item, now, &mut self.steps);
        }
        self.has_received_batch = true;
    }

    /// Carries out the pending steps. `start_wait` is called for each new wait for commits.
    async fn run_steps(&mut self, mut start_wait: impl FnMut(CommitWait)) {
        let now = self.service.monotonic();
        for step in self.steps.drain(..) {
            match step {
                RelayStep::Process(RelayItem::Mark(mark)) => self.unconfirmed_mark = Some(mark),
                RelayStep::Process(item) => {
                    self.service.messages.on_item(now, self.peer, self.stream_id, item, &mut self.slice);
                }
                RelayStep::Wait(wait) => start_wait(wait),
                RelayStep::WaitCutShort => metrics::counter!(telemetry::PUBLISHED_EARLY).increment(1),
            }
            // Yields if the item has used up the time slice.
            self.slice.spend_and_yield(0).await;
        }
    }
}

/// Waits, for a bounded time, until local reads show the commits that precede a message.
async fn wait_for_commits(service: &Service, wait: CommitWait) -> CommitWait {
    let visible = async {
        let Some(engine) = service.engine.get() else {
            let commits = &service.messages.commits;
            return commits.wait_until_visible(&wait.versions, service.store(), &*service.replicator).await;
        };
        let of_groups = wait.versions.iter().filter_map(KeyVersion::of_group);
        let announced: Vec<_> = of_groups.map(|(group, version)| engine.groups[group].on_announced(version)).collect();
        futures_util::future::join_all(announced).await;
    };
    let time_left = (wait.arrived + WAIT_MAX).saturating_sub(service.monotonic());
    if tokio::time::timeout(time_left, visible).await.is_err() {
        metrics::counter!(telemetry::PUBLISHED_EARLY).increment(1);
    }
    // A voter forwards the peer's messages to other nodes, which must wait for the same commits.
    if service.messages.forwards() && service.engine.get().is_none() {
        service.messages.commits.add_from_peer(&wait.versions, service.store(), &*service.replicator);
    }
    wait
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::admission::pools::Pools;
    use crate::api::messages::{Publication, Topic, TopicKind};
    use crate::memory::MemoryBounds;
    use crate::types::ShardId;

    /// On a node with one worker, sending each message in its own packet would halve the message rate.
    #[tokio::test(flavor = "multi_thread", worker_threads = 1)]
    async fn messages_of_publishers_that_are_ready_leave_together() {
        const PUBLISHERS: usize = 16;
        let memory = MemoryBounds::UNLIMITED;
        let (hub, (answers, mut batches)) =
            (Hub::new(&Pools::new(&memory), &memory, crate::clock::OsClock::shared()), mpsc::channel(PUBLISHERS));
        let peer = NodeId::parse("b").unwrap();
        let send_queue = hub.open(&peer);
        let channel = Topic::new(ShardId::parse("acme", "a").unwrap(), TopicKind::Channel, Bytes::new());
        tokio::spawn(async move {
            for _ in 0..PUBLISHERS {
                let (send_queue, message) =
                    (send_queue.clone(), Publication { channel: channel.clone(), payload: "m".into() });
                tokio::spawn(async move { send_queue.put_message(message, Default::default(), 1) });
            }
            send_batches(&hub, &peer, &send_queue, &answers).await
        });
        let mut sizes = Vec::new();
        while sizes.iter().sum::<usize>() < PUBLISHERS {
            sizes.push(messagepack::decode::<Vec<RelayItem>>(&batches.recv().await.unwrap()).unwrap().len());
        }
        // Ideally there is one batch. The runtime may run the sender once before all publishers are done, so allow two.
        assert!(sizes.len() <= 2, "{sizes:?}");
    }
}

//! Carries pub/sub messages and subscriptions between nodes.
//!
//! Each node makes one call to each peer, which lasts as long as their connection. The peer answers with the contents of its send queue for
//! the caller. A call has its own stream, with lower priority than votes. A node without pub/sub support refuses the call, and is sent no
//! messages.
//!
//! A message must not overtake earlier writes. So the sender puts the versions of its latest *commits* before the message, and the receiver
//! holds the message until its own reads show them (`causality.rs`, `held.rs`). The `Hub` is this node's pub/sub state.

use std::collections::BTreeSet;
use std::ops::Bound;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::stream::{FuturesUnordered, StreamExt};
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;

use super::causality::WAIT_MAX;
use super::held::{CommitWait, HeldMessages, RelayStep};
use super::hub::Hub;
use super::send_queue::{PeerQueue, RelayItem};
use crate::api::admission::budget::Slice;
use crate::api::execution::service::Service;
use crate::transport::{Call, CallError, Transport};
use crate::types::NodeId;
use crate::{messagepack, telemetry};

/// The request that opens the call: a MessagePack string (`0xaa` says 10 bytes) that names the version of the answers.
const REQUEST: &[u8] = b"\xaamessages 3";
/// The request from and to older nodes, which know neither [`RelayItem::Commits`] nor the variants after it.
const OLDER_REQUEST: &[u8] = b"\xaamessages 1";
/// The pause before a peer that refused is called again. It may have been upgraded by then.
const REFUSED_PAUSE: Duration = Duration::from_secs(1);
/// The minimum time between two checks for new peers.
const CHECK_PAUSE: Duration = Duration::from_millis(5);

/// Answers pub/sub calls and passes all other calls on to `others`, until the transport ends. It subscribes to this node's commits at once,
/// before the future is polled.
pub(crate) fn serve_peers(
    service: Arc<Service>,
    calls: mpsc::Receiver<Call>,
    others: mpsc::Sender<Call>,
) -> impl Future<Output = ()> {
    service.replicator.subscribe(Arc::clone(&service.messages.commits) as _);
    answer_calls(service, calls, others)
}

async fn answer_calls(service: Arc<Service>, mut calls: mpsc::Receiver<Call>, others: mpsc::Sender<Call>) {
    let (hub, mut streams) = (&service.messages, JoinSet::new());
    while let Some(call) = calls.recv().await {
        while streams.try_join_next().is_some() {}
        if call.request == REQUEST || call.request == OLDER_REQUEST {
            // Older nodes are not sent the versions of commits.
            let commits = (call.request == REQUEST).then(|| (Arc::clone(&hub.commits), Arc::clone(service.store())));
            let (hub, send_queue) = (Arc::clone(hub), hub.open(&call.node, commits));
            streams.spawn(async move {
                tokio::select! {
                    biased;
                    _ = stream(&hub, &call.node, &send_queue, &call.answers) => {}
                    () = call.answers.closed() => {}
                }
                hub.close(&send_queue);
            });
        } else if others.send(call).await.is_err() {
            return;
        }
    }
}

/// Sends the peer its send queue in batches, until either end closes. This node's existing subscriptions are announced page by page in
/// between.
async fn stream(hub: &Hub, peer: &NodeId, send_queue: &Arc<PeerQueue>, answers: &mpsc::Sender<Bytes>) -> Option<()> {
    // Where the next page of subscriptions to announce starts. `None` once all are announced.
    let mut unannounced = Some(Bound::Unbounded);
    loop {
        if !send_queue.is_congested() {
            unannounced = unannounced.and_then(|from| hub.introduce(peer, send_queue, from.as_ref()));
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

/// Keeps a call open to each connected peer. `news` changes when a peer connects, and ends with the node.
pub(crate) async fn follow_peers<T>(
    service: Arc<Service>,
    transport: Arc<dyn Transport>,
    mut news: watch::Receiver<T>,
) {
    let (mut calls, mut called) = (JoinSet::new(), BTreeSet::new());
    loop {
        for link in transport.links().into_iter().filter(|link| called.insert(link.node.clone())) {
            calls.spawn(follow(Arc::clone(&service), Arc::clone(&transport), link.node));
        }
        tokio::time::sleep(CHECK_PAUSE).await;
        tokio::select! {
            Some(ended) = calls.join_next() => {
                for peer in std::iter::once(ended).chain(std::iter::from_fn(|| calls.try_join_next())).flatten() {
                    called.remove(&peer);
                }
            }
            news = news.changed() => if news.is_err() { return },
        }
    }
}

/// Receives one peer's traffic, falling back to the older request if the peer refuses the current one. Returns `peer` when that ends.
async fn follow(service: Arc<Service>, transport: Arc<dyn Transport>, peer: NodeId) -> NodeId {
    for request in [REQUEST, OLDER_REQUEST] {
        let Ok(answers) = transport.call(&peer, Bytes::from_static(request)).await else { return peer };
        let StreamEnd { has_heard, is_refused } = listen(&service, &peer, answers).await;
        if has_heard {
            service.messages.forget(&peer).await;
        }
        if !is_refused {
            return peer;
        }
    }
    tokio::time::sleep(REFUSED_PAUSE).await;
    peer
}

#[derive(Default)]
struct StreamEnd {
    /// At least one batch arrived, so the peer may have subscriptions to remove.
    has_heard: bool,
    /// The peer refused the request: its answer was not a batch.
    is_refused: bool,
}

/// Processes the batches of one call until it has ended and no message is held any more. A *mark* is a numbered item that the peer wants
/// confirmed once everything before it is processed.
async fn listen(service: &Service, peer: &NodeId, mut answers: mpsc::Receiver<Result<Bytes, CallError>>) -> StreamEnd {
    // `held` queues the messages that must not overtake earlier writes, and `waits` has the running waits for those writes. Each pass of
    // the loop takes one event (a confirmation sent, a wait ended, a batch received), and carries out the `steps` that `held` yields for
    // it.
    let (mut held, mut waits) = (HeldMessages::new(service.memory().peer_messages / 4), FuturesUnordered::new());
    let (mut slice, mut steps, mut end, mut is_open) = (Slice::default(), Vec::new(), StreamEnd::default(), true);
    // The call's random number goes into the ids of the messages that this node forwards. It lets other observers notice that this stream
    // was restarted. 0 is reserved for "not forwarded".
    let (hub, call) = (&service.messages, rand::random_range(1..=u32::MAX));
    // At most one mark is being confirmed at a time. Confirming the latest covers all that arrived meanwhile.
    let (mut confirming, mut mark) = (FuturesUnordered::new(), None);
    loop {
        if confirming.is_empty() {
            confirming.extend(mark.take().map(|mark| hub.confirm(peer, mark)));
        }
        tokio::select! {
            biased;
            Some(()) = confirming.next(), if is_open => {}
            Some(wait) = waits.next() => held.release(&wait, &mut steps),
            answer = answers.recv(), if is_open => match answer.and_then(Result::ok).map(|answer| messagepack::decode::<Vec<RelayItem>>(&answer)) {
                Some(Ok(batch)) => {
                    let now = service.monotonic();
                    batch.into_iter().for_each(|item| held.push(item, now, &mut steps));
                    end.has_heard = true;
                }
                // The call has ended (`None`), or the answer is no batch, which is how a peer refuses the request.
                other => (is_open, end.is_refused) = (false, other.is_some()),
            },
            else => return end,
        }
        let now = service.monotonic();
        for step in steps.drain(..) {
            match step {
                RelayStep::TakeIn(RelayItem::Mark(number)) => mark = Some(number),
                RelayStep::TakeIn(item) => hub.take_in(now, peer, call, item, &mut slice),
                RelayStep::Wait(wait) => waits.push(wait_for_commits(service, peer, wait)),
                // Too much was held, so a wait for commits was cut short.
                RelayStep::Early => metrics::counter!(telemetry::PUBLISHED_EARLY).increment(1),
            }
            // Yields if `take_in` has used up the time slice.
            slice.pause(0).await;
        }
    }
}

/// Waits, for a bounded time, until local reads show the commits that precede a message.
async fn wait_for_commits(service: &Service, peer: &NodeId, wait: CommitWait) -> CommitWait {
    let shown = service.messages.commits.shown(&wait.versions, service.store(), &*service.replicator);
    if tokio::time::timeout((wait.arrived + WAIT_MAX).saturating_sub(service.monotonic()), shown).await.is_err() {
        metrics::counter!(telemetry::PUBLISHED_EARLY).increment(1);
    }
    // This voter forwards the peer's messages to other observers, which must wait for the same commits.
    if service.messages.forwards_for(peer) {
        service.messages.commits.adopt(&wait.versions, &*service.replicator);
    }
    wait
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::admission::pools::Pools;
    use crate::api::messages::{By, Publication, Topic};
    use crate::memory::MemoryBounds;
    use crate::types::ShardId;

    /// On a node with one worker, sending each message in its own packet would halve the message rate.
    #[tokio::test(flavor = "multi_thread", worker_threads = 1)]
    async fn messages_of_publishers_that_are_ready_leave_together() {
        const PUBLISHERS: usize = 16;
        let memory = MemoryBounds::UNLIMITED;
        let (hub, (answers, mut batches)) = (Hub::new(&Pools::new(&memory), &memory), mpsc::channel(PUBLISHERS));
        let peer = NodeId::parse("b").unwrap();
        let send_queue = hub.open(&peer, None);
        let channel = Topic::new(ShardId::parse("acme", "a").unwrap(), By::Channel, Bytes::new());
        tokio::spawn(async move {
            for _ in 0..PUBLISHERS {
                let (send_queue, message) =
                    (send_queue.clone(), Publication { channel: channel.clone(), payload: "m".into() });
                tokio::spawn(async move { send_queue.put_message(message, Default::default(), 1) });
            }
            stream(&hub, &peer, &send_queue, &answers).await
        });
        let mut sizes = Vec::new();
        while sizes.iter().sum::<usize>() < PUBLISHERS {
            sizes.push(messagepack::decode::<Vec<RelayItem>>(&batches.recv().await.unwrap()).unwrap().len());
        }
        // Ideally there is one batch. The runtime may run the sender once before all publishers are done, so allow two.
        assert!(sizes.len() <= 2, "{sizes:?}");
    }
}

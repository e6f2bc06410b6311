//! Messages and subscriptions between nodes.
//!
//! Each node makes one call to each peer, which lasts as long as their connection. Its answers are what that peer's outlet for the
//! caller holds. A call has a stream of its own that yields to votes. A node that knows no messages refuses it, and is sent none.

use std::collections::BTreeSet;
use std::ops::Bound;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;

use super::hub::Hub;
use super::outlet::{Outlet, RelayItem};
use crate::api::budget::Slice;
use crate::messagepack;
use crate::transport::{Call, Transport};
use crate::types::NodeId;

/// The request, with the version of its answers: a text in MessagePack.
const REQUEST: &[u8] = b"\xaamessages 1";
/// Before a peer that refused is called again. It may have been upgraded by then.
const REFUSED_PAUSE: Duration = Duration::from_secs(1);
/// The least and the most time between two looks for new peers.
const LOOK_PAUSE_MIN: Duration = Duration::from_millis(5);
const LOOK_PAUSE_MAX: Duration = Duration::from_millis(500);

/// Answers the calls for messages, and hands all others on, until the transport ends.
pub(crate) async fn serve_peers(hub: Arc<Hub>, mut calls: mpsc::Receiver<Call>, others: mpsc::Sender<Call>) {
    let mut streams = JoinSet::new();
    while let Some(call) = calls.recv().await {
        while streams.try_join_next().is_some() {}
        if call.request == REQUEST {
            let (hub, outlet) = (Arc::clone(&hub), hub.open(&call.node));
            streams.spawn(async move {
                tokio::select! {
                    biased;
                    _ = stream(&hub, &outlet, &call.answers) => {}
                    () = call.answers.closed() => {}
                }
                hub.close(&outlet);
            });
        } else if others.send(call).await.is_err() {
            return;
        }
    }
}

async fn stream(hub: &Hub, outlet: &Outlet, answers: &mpsc::Sender<Bytes>) -> Option<()> {
    let mut unintroduced = Some(Bound::Unbounded);
    loop {
        if !outlet.is_crowded() {
            unintroduced = unintroduced.and_then(|from| hub.introduce(outlet, from.as_ref()));
        }
        let batch = outlet.take()?;
        if !batch.is_empty() {
            answers.send(rmp_serde::to_vec(&batch).ok()?.into()).await.ok()?;
        } else if unintroduced.is_some() {
            tokio::task::yield_now().await;
        } else {
            outlet.bell.notified().await;
            // A task that is woken runs next. Other publishers go first, so that their messages leave in the same packet.
            tokio::task::yield_now().await;
        }
    }
}

/// Keeps a call open to each connected peer. `news` changes when a peer connects, and ends with the node.
pub(crate) async fn follow_peers<T>(hub: Arc<Hub>, transport: Arc<dyn Transport>, mut news: watch::Receiver<T>) {
    let (mut calls, mut called) = (JoinSet::new(), BTreeSet::new());
    loop {
        for link in transport.links().into_iter().filter(|link| called.insert(link.node.clone())) {
            calls.spawn(follow(Arc::clone(&hub), Arc::clone(&transport), link.node));
        }
        tokio::time::sleep(LOOK_PAUSE_MIN).await;
        tokio::select! {
            Some(Ok(peer)) = calls.join_next() => drop(called.remove(&peer)),
            news = tokio::time::timeout(LOOK_PAUSE_MAX, news.changed()) => if matches!(news, Ok(Err(_))) { return },
        }
    }
}

async fn follow(hub: Arc<Hub>, transport: Arc<dyn Transport>, peer: NodeId) -> NodeId {
    let Ok(mut answers) = transport.call(&peer, Bytes::from_static(REQUEST)).await else { return peer };
    let (mut slice, mut has_heard) = (Slice::default(), false);
    while let Some(Ok(answer)) = answers.recv().await {
        let Ok(batch) = messagepack::decode::<Vec<RelayItem>>(&answer) else {
            tokio::time::sleep(REFUSED_PAUSE).await;
            break;
        };
        has_heard = true;
        for item in batch {
            hub.take_in(&peer, item, &mut slice);
            slice.pause(0).await;
        }
    }
    drop(answers);
    if has_heard {
        hub.forget(&peer).await;
    }
    peer
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::messages::{By, Publication, Topic};
    use crate::types::ShardId;

    /// On a node with one worker each message left in a packet of its own, which halved their rate.
    #[tokio::test(flavor = "multi_thread", worker_threads = 1)]
    async fn messages_of_publishers_that_are_ready_leave_together() {
        const PUBLISHERS: usize = 16;
        let (hub, (answers, mut batches)) = (Hub::new(), mpsc::channel(PUBLISHERS));
        let outlet = hub.open(&NodeId::parse("b").unwrap());
        let channel = Topic::new(ShardId::parse("acme", "a").unwrap(), By::Channel, Bytes::new());
        tokio::spawn(async move {
            for _ in 0..PUBLISHERS {
                let (outlet, message) = (outlet.clone(), Publication { channel: channel.clone(), payload: "m".into() });
                tokio::spawn(async move { outlet.put_message(message, 1) });
            }
            stream(&hub, &outlet, &answers).await
        });
        let mut sizes = Vec::new();
        while sizes.iter().sum::<usize>() < PUBLISHERS {
            sizes.push(messagepack::decode::<Vec<RelayItem>>(&batches.recv().await.unwrap()).unwrap().len());
        }
        // The runtime's own upkeep may end a turn early.
        assert!(sizes.len() <= 2, "{sizes:?}");
    }
}

//! The tasks that run a link from start to end. They send and receive protocol messages and gossip, each in its own lane (a QUIC stream).
//!
//! A *link* is the connection to one peer, and the *registry* holds each peer's current link. `link.over` and `link.flushed` are
//! cancellation tokens that serve as one-time signals: `cancel()` announces that the link has ended, or that its queues are written.

use std::net::SocketAddr;
use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use quinn::{RecvStream, SendStream};
use tokio::sync::mpsc;
use tokio::task::JoinSet;

use super::calls;
use super::close::{BROKEN, CloseCause, MALFORMED};
use super::link::{Messages, QuicLink, say};
use super::shared::QuicState;
use crate::transport::queue::SendQueue;
use crate::transport::wire::pack;
use crate::transport::{Event, MESSAGE_BYTES_MAX};
use crate::types::NodeId;

/// The first byte of a stream says which lane it carries.
const PROTOCOL: u8 = 1;
const GOSSIP: u8 = 2;

/// Runs a link that the registry has accepted, until its connection ends. Announces it once `before`, the link that it replaces, is over.
/// `keep` is set on the node that decided to keep the connection: the stream on which to tell the peer, and the connection's token.
pub(super) fn start(
    shared: Arc<QuicState>,
    link: Arc<QuicLink>,
    hello: Bytes,
    before: Option<Arc<QuicLink>>,
    keep: Option<(SendStream, u64)>,
) {
    tokio::spawn(async move {
        // `told` is false if the peer could not be told to keep the connection, which is then dropped without any event.
        let told = match keep {
            Some((send, token)) => tell_to_keep(send, token).await.is_ok(),
            None => true,
        };
        // The old link's `Down` event must come before this link's `Up`.
        if let Some(before) = before {
            before.over.cancelled().await;
        }
        if told {
            run(&shared, &link, hello).await;
        } else {
            shared.registry.remove(&link);
            link.finish();
        }
        link.over.cancel();
        shared.registry.over(&link);
    });
}

/// Reports `Up`, runs the link's readers and writers until the connection closes, and then reports `Down`.
pub(super) async fn run(shared: &Arc<QuicState>, link: &Arc<QuicLink>, hello: Bytes) {
    shared.refusals.clear(&link.node, link.addr);
    shared.metrics.live.increment(1);
    tracing::info!(peer = %link.node, addr = %link.addr, "connected");
    let _ = shared.inbox.events.send(Event::Up { node: link.node.clone(), hello }).await;

    let readers = tokio::spawn(read_lanes(Arc::clone(shared), Arc::clone(link)));
    let mut others = JoinSet::new();
    others.spawn(write_lanes(Arc::clone(link)));
    others.spawn(calls::serve(Arc::clone(link), shared.inbox.calls.clone()));

    let error = link.connection.closed().await;
    shared.registry.remove(link);
    link.finish();
    others.shutdown().await;
    // What arrived before the end is still handed on, and `Down` comes after it.
    let _ = readers.await;

    let reason = link.closed_because.get().cloned().unwrap_or_else(|| CloseCause::of(&error).into_words());
    tracing::info!(peer = %link.node, addr = %link.addr, "disconnected: {reason}");
    shared.metrics.live.decrement(1);
    let _ = shared.inbox.events.send(Event::Down { node: link.node.clone(), reason }).await;
}

/// Writes both lanes until their queues are closed and empty, and then signals that the link is flushed.
async fn write_lanes(link: Arc<QuicLink>) {
    let (protocol, gossip) =
        tokio::join!(write_lane(&link, &link.protocol, PROTOCOL), write_lane(&link, &link.gossip, GOSSIP));
    match protocol.and(gossip) {
        Ok(()) => link.flushed.cancel(),
        // This has no effect if the write failed because the connection ended.
        Err(error) => link.close(BROKEN, &format!("a lane cannot be written: {error}")),
    }
}

/// The lane's stream is opened with its first message. Everything that waits goes into one write.
async fn write_lane(link: &QuicLink, queue: &SendQueue, lane: u8) -> Result<(), quinn::WriteError> {
    let mut stream = None;
    // `pack` turns the messages of `batch` into `chunks` to write, and uses `small` to gather short ones.
    let (mut batch, mut chunks, mut small) = (Vec::new(), Vec::new(), BytesMut::new());
    while queue.take(&mut batch).await {
        let stream = match &mut stream {
            Some(stream) => stream,
            None => {
                small.extend_from_slice(&[lane]);
                let opened = link.connection.open_uni().await?;
                // Higher priority than the answers of calls, so that bulk data does not delay votes.
                let _ = opened.set_priority(1);
                stream.insert(opened)
            }
        };
        pack(&mut batch, &mut small, &mut chunks);
        stream.write_all_chunks(&mut chunks).await?;
        chunks.clear();
    }
    // The queue is closed: end the stream, and wait until the peer has received all of it.
    if let Some(mut stream) = stream {
        let _ = stream.finish();
        let _ = stream.stopped().await;
    }
    Ok(())
}

async fn read_lanes(shared: Arc<QuicState>, link: Arc<QuicLink>) {
    let mut lanes = JoinSet::new();
    while let Ok(stream) = link.connection.accept_uni().await {
        lanes.spawn(read_lane(Arc::clone(&shared), Arc::clone(&link), stream));
    }
    while lanes.join_next().await.is_some() {}
}

async fn read_lane(shared: Arc<QuicState>, link: Arc<QuicLink>, mut stream: RecvStream) {
    let mut lane = [0];
    if stream.read_exact(&mut lane).await.is_err() {
        return;
    }
    let read = match lane {
        [PROTOCOL] => read_protocol(&link.node, stream, &shared.inbox.events).await,
        [GOSSIP] => read_gossip(&shared, link.addr, stream).await,
        [other] => Err(format!("a stream for lane {other}, which is unknown")),
    };
    if let Err(reason) = read {
        shared.metrics.malformed.increment(1);
        link.close(MALFORMED, &reason);
    }
}

async fn read_protocol(node: &NodeId, stream: RecvStream, events: &mpsc::Sender<Event>) -> Result<(), String> {
    let mut messages = Messages::new(stream, MESSAGE_BYTES_MAX);
    while let Some(message) = messages.next().await? {
        if events.send(Event::Message { node: node.clone(), message }).await.is_err() {
            return Ok(());
        }
    }
    Ok(())
}

/// Passes gossip on to the inbox. A message that finds the inbox full is dropped, since newer gossip always follows.
async fn read_gossip(shared: &QuicState, addr: SocketAddr, stream: RecvStream) -> Result<(), String> {
    let mut messages = Messages::new(stream, MESSAGE_BYTES_MAX);
    while let Some(message) = messages.next().await? {
        if shared.inbox.gossip.try_send((addr, message)).is_err() {
            shared.metrics.dropped.increment(1);
        }
    }
    Ok(())
}

/// Tells the peer to keep this connection. Of two nodes, the one with the smaller name decides that.
async fn tell_to_keep(mut send: SendStream, token: u64) -> Result<(), quinn::WriteError> {
    say(&mut send, &token.to_be_bytes()).await?;
    let _ = send.finish();
    Ok(())
}

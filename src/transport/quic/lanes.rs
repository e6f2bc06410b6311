//! The tasks that run a link from start to end. A *link* is the connection to one peer. It carries protocol messages and gossip, each in
//! its own *lane* (a QUIC stream).
//!
//! Two nodes may dial each other at once. So the node with the smaller name decides which connection to keep, and tells the other in a
//! `KeepNotice`. The *registry* holds each peer's current link (`transport/registry.rs`).
//!
//! A link ends in three steps: it leaves the registry and closes its queues, it reports `Down`, and then its successor may report `Up`.

use std::net::SocketAddr;
use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use quinn::{RecvStream, SendStream};
use tokio::sync::mpsc;
use tokio::task::JoinSet;

use super::calls;
use super::close::{BROKEN, CloseCause, MALFORMED};
use super::link::{Messages, QuicLink, write_message};
use super::shared::QuicState;
use crate::transport::queue::SendQueue;
use crate::transport::wire::pack;
use crate::transport::{Event, MESSAGE_BYTES_MAX};
use crate::types::NodeId;

/// The first byte of a stream says which lane it carries.
const PROTOCOL: u8 = 1;
const GOSSIP: u8 = 2;

/// The message that tells the peer to keep a connection.
pub(super) struct KeepNotice {
    /// The stream on which the hellos were exchanged.
    pub(super) stream: SendStream,
    /// The random id that the connection has from now on.
    pub(super) token: u64,
}

/// Runs a link that the registry has accepted, until its connection ends. `replaced` is the previous link to that peer. `keep_notice` is
/// given on the node that decided to keep the connection.
pub(super) fn start(
    shared: Arc<QuicState>,
    link: Arc<QuicLink>,
    hello: Bytes,
    replaced: Option<Arc<QuicLink>>,
    keep_notice: Option<KeepNotice>,
) {
    tokio::spawn(async move {
        // If the notice cannot be sent, the link is dropped without any event.
        let is_notice_sent = match keep_notice {
            Some(notice) => send_keep_notice(notice).await.is_ok(),
            None => true,
        };
        // The old link's `Down` event must come before this link's `Up`.
        if let Some(replaced) = replaced {
            replaced.down_reported.wait().await;
        }
        if is_notice_sent {
            run_link(&shared, &link, hello).await;
        } else {
            shared.registry.remove(&link);
            link.close_queues();
        }
        link.down_reported.set();
        shared.registry.on_down_reported(&link);
    });
}

/// Reports `Up`, runs the link's readers and writers until the connection closes, and then reports `Down`.
pub(super) async fn run_link(shared: &Arc<QuicState>, link: &Arc<QuicLink>, hello: Bytes) {
    shared.refusals.clear(&link.node, link.addr);
    shared.metrics.live.increment(1);
    tracing::info!(peer = %link.node, addr = %link.addr, "connected");
    let _ = shared.inbox.events.send(Event::Up { node: link.node.clone(), hello }).await;

    let readers = tokio::spawn(read_lanes(Arc::clone(shared), Arc::clone(link)));
    let mut writers_and_calls = JoinSet::new();
    writers_and_calls.spawn(write_lanes(Arc::clone(link)));
    writers_and_calls.spawn(calls::serve(Arc::clone(link), Arc::clone(shared)));

    let error = link.connection.closed().await;
    shared.registry.remove(link);
    link.close_queues();
    writers_and_calls.shutdown().await;
    // What arrived before the end is still handed on, and `Down` comes after it.
    let _ = readers.await;

    let reason = link.closed_because.get().cloned().unwrap_or_else(|| CloseCause::of(&error).into_reason());
    tracing::info!(peer = %link.node, addr = %link.addr, "disconnected: {reason}");
    shared.metrics.live.decrement(1);
    let _ = shared.inbox.events.send(Event::Down { node: link.node.clone(), reason }).await;
}

/// Writes both lanes until their queues are closed and empty, and then signals that the link is flushed.
async fn write_lanes(link: Arc<QuicLink>) {
    let (protocol, gossip) =
        tokio::join!(write_lane(&link, &link.protocol, PROTOCOL), write_lane(&link, &link.gossip, GOSSIP));
    match protocol.and(gossip) {
        Ok(()) => link.flushed.set(),
        // This has no effect if the write failed because the connection ended.
        Err(error) => link.close(BROKEN, &format!("a lane cannot be written: {error}")),
    }
}

/// The lane's stream is opened with its first message. Everything that waits goes into one write.
async fn write_lane(link: &QuicLink, queue: &SendQueue, lane: u8) -> Result<(), quinn::WriteError> {
    let mut stream = None;
    // `pack` turns the messages of `batch` into `chunks` to write, and uses `short_messages` to gather short ones.
    let (mut batch, mut chunks, mut short_messages) = (Vec::new(), Vec::new(), BytesMut::new());
    while queue.take(&mut batch).await {
        let stream = match &mut stream {
            Some(stream) => stream,
            None => {
                short_messages.extend_from_slice(&[lane]);
                let opened = link.connection.open_uni().await?;
                // Higher priority than the answers of calls, so that bulk data does not delay votes.
                let _ = opened.set_priority(1);
                stream.insert(opened)
            }
        };
        pack(&mut batch, &mut short_messages, &mut chunks);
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

async fn send_keep_notice(KeepNotice { mut stream, token }: KeepNotice) -> Result<(), quinn::WriteError> {
    write_message(&mut stream, &token.to_be_bytes()).await?;
    let _ = stream.finish();
    Ok(())
}

//! One link (connection) of the in-memory network. Each of its two ends is run by a task on its own node's runtime.
//!
//! - A link carries two *lanes*, ordered streams of protocol messages and of gossip, and *calls*: a request with a stream of answers.
//! - An end reports to its node that the link has begun or ended by the events `Up` and `Down`.
//! - The *network model* (`network_model.rs`) decides what is delayed or lost.
//!
//! In the functions here, `local` is the node that runs the task, `link` is its end, and `opposite` is the peer's end.

use std::net::SocketAddr;
use std::sync::{Arc, OnceLock, Weak};

use bytes::Bytes;
use futures_util::{Stream, StreamExt, stream};
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore, mpsc};
use tokio::time::{Instant, sleep, sleep_until, timeout};

use super::super::queue::SendQueue;
use super::super::registry::LiveConnection;
use super::super::signal::Signal;
use super::super::{CALL_ANSWERS_MAX, CALLS_PER_PEER_MAX, Call, CallError, Event, LANE_BYTES_MAX, Lane};
use super::MemoryNode;
use super::network_model::{DelayQueue, KEEP_ALIVE, NetworkModel, TrafficKind, deliver_packet, resend_until_delivered};
use crate::types::NodeId;

/// One end of a link.
pub(super) struct MemoryLink {
    pub(super) peer_name: NodeId,
    pub(super) peer_addr: SocketAddr,
    peer_process_id: u64,
    /// The link's random id, by which two nodes that dial each other at once agree on which link to keep (`transport/registry.rs`).
    token: u64,
    protocol: SendQueue,
    gossip: SendQueue,
    /// Limits the calls that are open at once.
    pub(super) calls: Arc<Semaphore>,
    /// The same for streams.
    pub(super) streams: Arc<Semaphore>,
    /// Notified of every keep-alive that arrives at this end.
    keep_alive_received: Notify,
    /// Set once the peer has taken all that was queued before the queues were closed.
    pub(super) flushed: Signal,
    /// Set once `Down` has been reported.
    down_reported: Signal,
    pub(super) wire: Arc<Wire>,
    pub(super) peer: Weak<MemoryNode>,
}

/// What both ends of a link share: it is cut for both at once.
#[derive(Default)]
pub(super) struct Wire {
    pub(super) cut_signal: Signal,
    reason: OnceLock<String>,
}

impl Wire {
    pub(super) fn cut(&self, reason: &str) {
        let _ = self.reason.set(reason.to_owned());
        self.cut_signal.set();
    }
}

impl LiveConnection for MemoryLink {
    fn node(&self) -> &NodeId {
        &self.peer_name
    }
    fn addr(&self) -> SocketAddr {
        self.peer_addr
    }
    fn process_id(&self) -> u64 {
        self.peer_process_id
    }
    fn token(&self) -> u64 {
        self.token
    }
    fn is_closed(&self) -> bool {
        self.wire.cut_signal.is_set()
    }
    fn replace(&self) {
        self.wire.cut("a newer connection took its place");
    }
}

impl MemoryLink {
    /// Creates the end that leads to `peer`.
    pub(super) fn to(peer: &Arc<MemoryNode>, token: u64, wire: &Arc<Wire>) -> Arc<Self> {
        let dropped = metrics::counter!(crate::telemetry::MESSAGES_DROPPED);
        Arc::new(Self {
            peer_name: peer.node.clone(),
            peer_addr: peer.addr,
            peer_process_id: peer.process_id,
            token,
            protocol: SendQueue::new(dropped.clone(), LANE_BYTES_MAX),
            gossip: SendQueue::new(dropped, LANE_BYTES_MAX),
            calls: Arc::new(Semaphore::new(CALLS_PER_PEER_MAX)),
            streams: Arc::new(Semaphore::new(outrigger_log::STREAMS_MAX)),
            keep_alive_received: Notify::new(),
            flushed: Signal::default(),
            down_reported: Signal::default(),
            wire: Arc::clone(wire),
            peer: Arc::downgrade(peer),
        })
    }

    pub(super) fn queue(&self, lane: Lane) -> &SendQueue {
        match lane {
            Lane::Protocol => &self.protocol,
            Lane::Gossip => &self.gossip,
        }
    }

    /// Stops accepting messages to send.
    pub(super) fn close_queues(&self) {
        self.protocol.close();
        self.gossip.close();
    }

    /// Drops the messages that wait to be sent, as the death of the sending process would.
    pub(super) fn close_and_clear(&self) {
        self.protocol.close_and_clear();
        self.gossip.close_and_clear();
    }

    /// Waits until another of its calls or streams may be open.
    pub(super) async fn permit(&self, of: &Arc<Semaphore>) -> Result<OwnedSemaphorePermit, CallError> {
        tokio::select! {
            permit = Arc::clone(of).acquire_owned() => permit.map_err(|_| self.broken()),
            () = self.wire.cut_signal.wait() => Err(self.broken()),
        }
    }

    /// If the peer was killed, waits until the link has noticed that, and returns true.
    pub(super) async fn hide_death(&self) -> bool {
        let is_dead = self.peer.upgrade().is_none_or(|peer| peer.is_dead());
        if is_dead {
            self.wire.cut_signal.wait().await;
        }
        is_dead
    }

    /// The error for a call that has broken off: the reason why the wire was cut, or else that the peer has dropped the call.
    fn broken(&self) -> CallError {
        let reason = self.wire.reason.get().cloned().unwrap_or_else(|| "it gave the call up".to_owned());
        CallError::Broken(self.peer_name.clone(), reason)
    }
}

/// Runs one end of a link. Reports `Up` with the peer's `hello` once the `replaced` link has reported `Down`, and reports `Down` itself
/// when the wire is cut.
pub(super) async fn run_link_end(
    local: Arc<MemoryNode>,
    link: Arc<MemoryLink>,
    opposite: Arc<MemoryLink>,
    hello: Bytes,
    replaced: Option<Arc<MemoryLink>>,
) {
    if let Some(replaced) = replaced {
        replaced.down_reported.wait().await;
    }
    local.refusals.clear(&link.peer_name, link.peer_addr);
    let _ = local.inbox.events.send(Event::Up { node: link.peer_name.clone(), hello }).await;
    let receive_all = async {
        tokio::join!(
            receive(&local, &link, &opposite, Lane::Protocol),
            receive(&local, &link, &opposite, Lane::Gossip)
        );
        // All that the opposite end had queued has arrived here.
        opposite.flushed.set();
    };
    // Receive, send keep-alives and watch for silence until the wire is cut. If all of that ends first, still wait for the cut.
    let tasks =
        async { tokio::join!(receive_all, notice_silence(&local, &link), keep_alive(&local, &link, &opposite)) };
    link.wire.cut_signal.run_until_set(tasks).await;
    link.wire.cut_signal.wait().await;
    local.registry.remove(&link);
    link.close_queues();
    let reason = link.wire.reason.get().cloned().unwrap_or_default();
    let _ = local.inbox.events.send(Event::Down { node: link.peer_name.clone(), reason }).await;
    link.down_reported.set();
    local.registry.on_down_reported(&link);
}

/// Takes what the other end sends in one lane, until it has finished and all of it has arrived.
async fn receive(local: &MemoryNode, link: &MemoryLink, opposite: &MemoryLink, lane: Lane) {
    let model = local.model();
    // `transit` holds the messages that the network model delays.
    let (mut transit, mut batch, mut sender_is_open) = (DelayQueue::default(), Vec::new(), true);
    while sender_is_open || !transit.is_empty() {
        tokio::select! {
            biased;
            message = transit.next() => deliver(local, link, lane, message).await,
            is_open = opposite.queue(lane).take(&mut batch), if sender_is_open && !transit.is_full() => {
                sender_is_open = is_open;
                for message in batch.drain(..) {
                    let (from, to) = (&link.peer_name, &local.node);
                    let delivery = model.message(from, to, lane, message.len());
                    if let Some(message) = transit.send(message, delivery) {
                        deliver(local, link, lane, message).await;
                    }
                }
            }
        }
    }
}

async fn deliver(local: &MemoryNode, link: &MemoryLink, lane: Lane, message: Bytes) {
    match lane {
        Lane::Protocol => {
            let _ = local.inbox.events.send(Event::Message { node: link.peer_name.clone(), message }).await;
        }
        Lane::Gossip => {
            let _ = local.inbox.gossip.try_send((link.peer_addr, message));
        }
    }
}

/// Sends keep-alives to the other end, if the network model closes idle links.
async fn keep_alive(local: &MemoryNode, link: &MemoryLink, opposite: &MemoryLink) {
    let model = local.model();
    while model.idle_limit().is_some() {
        if model.packet(&local.node, &link.peer_name).is_some() {
            opposite.keep_alive_received.notify_one();
        }
        sleep(KEEP_ALIVE).await;
    }
}

/// Closes the link after too long a silence, whether or not the other end considers it open.
async fn notice_silence(local: &MemoryNode, link: &MemoryLink) {
    let Some(limit) = local.model().idle_limit() else { return };
    while timeout(limit, link.keep_alive_received.notified()).await.is_ok() {}
    link.wire.cut("it is silent");
}

/// Carries one call on behalf of the caller: the request out and the answers back, until either end drops it or the wire is cut.
pub(super) async fn run_call(
    caller: Arc<MemoryNode>,
    link: Arc<MemoryLink>,
    request: Bytes,
    to_caller: mpsc::Sender<Result<Bytes, CallError>>,
    _permit: OwnedSemaphorePermit,
) {
    let has_ended_cleanly = tokio::select! {
        has_ended_cleanly = exchange(&caller, &link, request, &to_caller) => has_ended_cleanly,
        () = to_caller.closed() => true,
        () = link.wire.cut_signal.wait() => false,
    };
    if !has_ended_cleanly {
        let _ = to_caller.send(Err(link.broken())).await;
    }
}

/// Delivers the request, and passes its answers back. Returns false if the call broke.
async fn exchange(
    caller: &MemoryNode,
    link: &Arc<MemoryLink>,
    request: Bytes,
    to_caller: &mpsc::Sender<Result<Bytes, CallError>>,
) -> bool {
    let (answers, mut from_handler) = mpsc::channel(CALL_ANSWERS_MAX);
    let Some(peer) = link.peer.upgrade() else {
        link.wire.cut_signal.wait().await;
        return false;
    };
    let call = Call { node: caller.node.clone(), request, answers };
    let model = Arc::clone(&caller.network.model);
    let delivery = peer.handle.spawn(deliver_request(model, Arc::clone(link), call, peer.inbox.calls.clone()));
    drop(peer);
    let was_delivered = delivery.await.unwrap_or(false);
    if was_delivered {
        // `said` lets the model rewrite an answer.
        let said = |answer| Ok(caller.model().said(&link.peer_name, TrafficKind::Answer, answer));
        let answers = stream::poll_fn(move |context| from_handler.poll_recv(context)).map(said);
        carry_in_order(caller, &link.peer_name, answers, to_caller).await;
    }
    !link.hide_death().await && was_delivered
}

/// Brings a call to its handler, on the handler's runtime.
async fn deliver_request(
    model: Arc<dyn NetworkModel>,
    link: Arc<MemoryLink>,
    call: Call,
    calls: mpsc::Sender<Call>,
) -> bool {
    let caller = call.node.clone();
    let work = async {
        deliver_packet(&*model, &caller, &link.peer_name).await;
        calls.send(call).await.is_ok()
    };
    link.wire.cut_signal.run_until_set(work).await.unwrap_or(false)
}

/// Brings messages from the peer to the `local` node in order, a few of them on their way at a time.
pub(super) async fn carry_in_order<T>(
    local: &MemoryNode,
    peer: &NodeId,
    mut sent: impl Stream<Item = T> + Unpin,
    arrived: &mpsc::Sender<T>,
) {
    let (departing, mut arriving) = mpsc::channel::<(Option<Instant>, T)>(CALL_ANSWERS_MAX);
    let depart = async move {
        while let Some(message) = sent.next().await {
            let delay = resend_until_delivered(local.model(), peer, &local.node).await;
            let due = (!delay.is_zero()).then(|| sleep(delay).deadline());
            if departing.send((due, message)).await.is_err() {
                return;
            }
        }
    };
    let arrive = async move {
        while let Some((due, message)) = arriving.recv().await {
            if let Some(due) = due {
                sleep_until(due).await;
            }
            if arrived.send(message).await.is_err() {
                return;
            }
        }
    };
    tokio::join!(depart, arrive);
}

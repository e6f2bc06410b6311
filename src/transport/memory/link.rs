//! One link (connection) of the in-memory network. Each of its two ends is run by a task on its own node's runtime.
//!
//! A link carries two *lanes*, ordered streams of protocol messages and of gossip, and *calls*: a request with a stream of answers.
//! `Up` and `Down` are the events by which an end reports to its node that the link has begun or ended. The *network model*
//! (`network_model.rs`) decides what is delayed or lost. A `NetworkState` is the state of one node on this network.

use std::net::SocketAddr;
use std::sync::{Arc, OnceLock, Weak};

use bytes::Bytes;
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore, mpsc};
use tokio::time::{Instant, sleep, sleep_until, timeout};
use tokio_util::sync::CancellationToken;

use super::super::queue::SendQueue;
use super::super::registry::LiveConnection;
use super::super::{CALL_ANSWERS_MAX, CALLS_PER_PEER_MAX, Call, CallError, Event, LANE_BYTES_MAX, Lane};
use super::NetworkState;
use super::network_model::{KEEP_ALIVE, NetworkModel, TrafficKind, Transit, pass, passage};
use crate::types::NodeId;

/// One end of a link. It carries the name of the node at the other end.
pub(super) struct MemoryLink {
    pub(super) node: NodeId,
    pub(super) addr: SocketAddr,
    /// The random id of the peer's process.
    run: u64,
    /// The connection's random number; see `registry.rs`.
    token: u64,
    protocol: SendQueue,
    gossip: SendQueue,
    /// Limits the calls that are open at once.
    pub(super) calls: Arc<Semaphore>,
    /// Notified of every keep-alive that arrives at this end.
    heard: Notify,
    /// Set once the peer has taken all that was queued before the queues were closed.
    pub(super) flushed: CancellationToken,
    /// Set once `Down` has been reported.
    over: CancellationToken,
    pub(super) wire: Arc<Wire>,
    pub(super) peer: Weak<NetworkState>,
}

/// What both ends of a link share: it is cut for both at once.
#[derive(Default)]
pub(super) struct Wire {
    pub(super) cut: CancellationToken,
    reason: OnceLock<String>,
}

impl Wire {
    pub(super) fn cut(&self, reason: &str) {
        let _ = self.reason.set(reason.to_owned());
        self.cut.cancel();
    }
}

impl LiveConnection for MemoryLink {
    fn node(&self) -> &NodeId {
        &self.node
    }
    fn addr(&self) -> SocketAddr {
        self.addr
    }
    fn run(&self) -> u64 {
        self.run
    }
    fn token(&self) -> u64 {
        self.token
    }
    fn is_closed(&self) -> bool {
        self.wire.cut.is_cancelled()
    }
    fn replace(&self) {
        self.wire.cut("a newer connection took its place");
    }
}

impl MemoryLink {
    /// Creates the end that leads to `peer`.
    pub(super) fn to(peer: &Arc<NetworkState>, token: u64, wire: &Arc<Wire>) -> Arc<Self> {
        let dropped = metrics::counter!(crate::telemetry::MESSAGES_DROPPED);
        Arc::new(Self {
            node: peer.node.clone(),
            addr: peer.addr,
            run: peer.run,
            token,
            protocol: SendQueue::new(dropped.clone(), LANE_BYTES_MAX),
            gossip: SendQueue::new(dropped, LANE_BYTES_MAX),
            calls: Arc::new(Semaphore::new(CALLS_PER_PEER_MAX)),
            heard: Notify::new(),
            flushed: CancellationToken::new(),
            over: CancellationToken::new(),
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
    pub(super) fn finish(&self) {
        self.protocol.close();
        self.gossip.close();
    }

    /// Drops the messages that wait to be sent, as the death of the sending process would.
    pub(super) fn abandon(&self) {
        self.protocol.abandon();
        self.gossip.abandon();
    }

    fn peer_is_dead(&self) -> bool {
        self.peer.upgrade().is_none_or(|peer| peer.is_dead())
    }

    /// The error for a call that has broken off: the reason why the wire was cut, or else that the peer has dropped the call.
    pub(super) fn broken(&self) -> CallError {
        let reason = self.wire.reason.get().cloned().unwrap_or_else(|| "it gave the call up".to_owned());
        CallError::Broken(self.node.clone(), reason)
    }
}

/// Runs one end, `link`, which takes what the `opposite` end has queued. Reports `Up` with the peer's `hello` once the link that it
/// replaces, `before`, is over, and `Down` when the wire is cut.
pub(super) async fn run(
    shared: Arc<NetworkState>,
    link: Arc<MemoryLink>,
    opposite: Arc<MemoryLink>,
    hello: Bytes,
    before: Option<Arc<MemoryLink>>,
) {
    if let Some(before) = before {
        before.over.cancelled().await;
    }
    shared.refusals.clear(&link.node, link.addr);
    let _ = shared.inbox.events.send(Event::Up { node: link.node.clone(), hello }).await;
    let receive = async {
        let lanes = (Lane::Protocol, Lane::Gossip);
        tokio::join!(receive(&shared, &link, &opposite, lanes.0), receive(&shared, &link, &opposite, lanes.1));
        opposite.flushed.cancel();
    };
    // Receive, send keep-alives and watch for silence until the wire is cut. If all of that ends first, still wait for the cut.
    let live = async { tokio::join!(receive, notice_silence(&shared, &link), keep_alive(&shared, &link, &opposite)) };
    link.wire.cut.run_until_cancelled(live).await;
    link.wire.cut.cancelled().await;
    shared.registry.remove(&link);
    link.finish();
    let reason = link.wire.reason.get().cloned().unwrap_or_default();
    let _ = shared.inbox.events.send(Event::Down { node: link.node.clone(), reason }).await;
    link.over.cancel();
    shared.registry.over(&link);
}

/// Takes what the other end sends in one lane, until it has finished and all of it has arrived.
async fn receive(shared: &NetworkState, link: &MemoryLink, opposite: &MemoryLink, lane: Lane) {
    let model = shared.model();
    // `transit` holds the messages that the network model delays. `more` is false once the sender's queue is closed and empty.
    let (mut transit, mut batch, mut more) = (Transit::default(), Vec::new(), true);
    while more || !transit.is_empty() {
        tokio::select! {
            biased;
            message = transit.next() => deliver(shared, link, lane, message).await,
            taken = opposite.queue(lane).take(&mut batch), if more && !transit.is_full() => {
                more = taken;
                for message in batch.drain(..) {
                    let fate = model.message(&link.node, &shared.node, lane, message.len());
                    if let Some(message) = transit.send(message, fate) {
                        deliver(shared, link, lane, message).await;
                    }
                }
            }
        }
    }
}

async fn deliver(shared: &NetworkState, link: &MemoryLink, lane: Lane, message: Bytes) {
    match lane {
        Lane::Protocol => {
            let _ = shared.inbox.events.send(Event::Message { node: link.node.clone(), message }).await;
        }
        Lane::Gossip => {
            let _ = shared.inbox.gossip.try_send((link.addr, message));
        }
    }
}

/// Sends keep-alives to the other end, if the network model closes idle links.
async fn keep_alive(shared: &NetworkState, link: &MemoryLink, opposite: &MemoryLink) {
    let model = shared.model();
    while model.idle_limit().is_some() {
        if model.packet(&shared.node, &link.node).is_some() {
            opposite.heard.notify_one();
        }
        sleep(KEEP_ALIVE).await;
    }
}

/// Closes the link after too long a silence, whether or not the other end considers it open.
async fn notice_silence(shared: &NetworkState, link: &MemoryLink) {
    let Some(limit) = shared.model().idle_limit() else { return };
    while timeout(limit, link.heard.notified()).await.is_ok() {}
    link.wire.cut("it is silent");
}

/// Carries one call on behalf of the caller: the request out and the answers back, until either end drops it or the wire is cut.
pub(super) async fn carry(
    caller: Arc<NetworkState>,
    link: Arc<MemoryLink>,
    request: Bytes,
    to_caller: mpsc::Sender<Result<Bytes, CallError>>,
    _permit: OwnedSemaphorePermit,
) {
    let complete = tokio::select! {
        complete = exchange(&caller, &link, request, &to_caller) => complete,
        () = to_caller.closed() => true,
        () = link.wire.cut.cancelled() => false,
    };
    if !complete {
        let _ = to_caller.send(Err(link.broken())).await;
    }
}

/// Delivers the request, and passes its answers back. Returns false if the call broke.
async fn exchange(
    caller: &NetworkState,
    link: &Arc<MemoryLink>,
    request: Bytes,
    to_caller: &mpsc::Sender<Result<Bytes, CallError>>,
) -> bool {
    let (answers, from_handler) = mpsc::channel(CALL_ANSWERS_MAX);
    let Some(peer) = link.peer.upgrade() else {
        link.wire.cut.cancelled().await;
        return false;
    };
    let call = Call { node: caller.node.clone(), request, answers };
    let model = Arc::clone(&caller.network.model);
    let handed = peer.handle.spawn(hand_over(model, Arc::clone(link), call, peer.inbox.calls.clone()));
    drop(peer);
    let handed = handed.await.unwrap_or(false);
    if handed {
        bring_back(caller, link, from_handler, to_caller).await;
    }
    if link.peer_is_dead() {
        // The peer was killed while its handlers were answering, and the link has not noticed yet.
        link.wire.cut.cancelled().await;
        return false;
    }
    handed
}

/// Brings a call to its handler, on the handler's runtime.
async fn hand_over(model: Arc<dyn NetworkModel>, link: Arc<MemoryLink>, call: Call, calls: mpsc::Sender<Call>) -> bool {
    let caller = call.node.clone();
    let work = async {
        pass(&*model, &caller, &link.node).await;
        calls.send(call).await.is_ok()
    };
    link.wire.cut.run_until_cancelled(work).await.unwrap_or(false)
}

/// Brings the answers back in order, a few of them on their way at a time.
async fn bring_back(
    caller: &NetworkState,
    link: &MemoryLink,
    mut from_handler: mpsc::Receiver<Bytes>,
    to_caller: &mpsc::Sender<Result<Bytes, CallError>>,
) {
    let (departing, mut arriving) = mpsc::channel::<(Option<Instant>, Bytes)>(CALL_ANSWERS_MAX);
    let depart = async move {
        while let Some(answer) = from_handler.recv().await {
            // The model may rewrite the answer (`said`). `passage` resends until a packet gets through, and returns that one's delay.
            let answer = caller.model().said(&link.node, TrafficKind::Answer, answer);
            let delay = passage(caller.model(), &link.node, &caller.node).await;
            let due = (!delay.is_zero()).then(|| sleep(delay).deadline());
            if departing.send((due, answer)).await.is_err() {
                return;
            }
        }
    };
    let arrive = async move {
        while let Some((due, answer)) = arriving.recv().await {
            if let Some(due) = due {
                sleep_until(due).await;
            }
            if to_caller.send(Ok(answer)).await.is_err() {
                return;
            }
        }
    };
    tokio::join!(depart, arrive);
}

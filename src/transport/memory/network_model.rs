//! Network fault injection. The owner of a [`Network`](super::Network) decides for each message whether it is delayed, duplicated or lost.
//!
//! A *link* is the connection between two nodes, and has an *end* at each. It carries one-way messages on several *lanes*, and *calls*,
//! which are requests with an answer. `DelayQueue` holds the delayed messages of one lane.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use tokio::time::{Instant, sleep, sleep_until};

use super::super::{LANE_MESSAGES_MAX, Lane};
use crate::types::NodeId;

/// How often an idle end sends a keep-alive, on links that have an idle limit. It is the same as over QUIC.
pub const KEEP_ALIVE: Duration = crate::timers::KEEP_ALIVE;
/// The delay before a lost packet of a handshake or a call is sent again.
const RESEND: Duration = Duration::from_millis(200);

/// What becomes of one message. Delays run on the receiver's clock, from the moment when the receiver could first take the message.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum MessageOutcome {
    /// It arrives after this delay; a message with a shorter one overtakes it.
    Arrives(Duration),
    /// Two copies of it arrive.
    Twice(Duration, Duration),
    /// It is lost, and its sender is not told.
    Lost,
}

/// The kinds of MessagePack data that a node sends.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum TrafficKind {
    /// Its hello.
    Hello,
    /// A message of the protocol lane.
    Message,
    /// A call's request.
    Request,
    /// One part of a call's answer.
    Answer,
}

/// The fault model: decides what becomes of everything that is sent. By default, every method describes a network without faults.
pub trait NetworkModel: Send + Sync + 'static {
    /// What becomes of one message of a lane. Asked once, when the receiver could first take it.
    fn message(&self, from: &NodeId, to: &NodeId, lane: Lane, bytes: usize) -> MessageOutcome {
        let _ = (from, to, lane, bytes);
        MessageOutcome::Arrives(Duration::ZERO)
    }

    /// The delay of one packet, or `None` if it is lost. Applies to keep-alives, and to the packets of handshakes and
    /// calls, which are sent again until they arrive.
    fn packet(&self, from: &NodeId, to: &NodeId) -> Option<Duration> {
        let _ = (from, to);
        Some(Duration::ZERO)
    }

    /// The round trip that links report.
    fn round_trip(&self) -> Duration {
        Duration::from_micros(1)
    }

    /// Rewrites the bytes that `by` sends, so that it can pass for another version of the program. By default they are unchanged.
    fn said(&self, by: &NodeId, kind: TrafficKind, bytes: Bytes) -> Bytes {
        let _ = (by, kind);
        bytes
    }

    /// After how long without a packet an end gives its link up; `None`: never.
    fn idle_limit(&self) -> Option<Duration> {
        None
    }
}

/// Everything arrives, at once and in order.
#[derive(Debug)]
pub(super) struct PerfectNetwork;

impl NetworkModel for PerfectNetwork {}

/// Resends a packet until one gets through. Returns the delay of that one.
pub(super) async fn resend_until_delivered(model: &dyn NetworkModel, from: &NodeId, to: &NodeId) -> Duration {
    loop {
        match model.packet(from, to) {
            Some(delay) => return delay,
            None => sleep(RESEND).await,
        }
    }
}

/// Like `resend_until_delivered`, but also waits out the delay, so it returns when the packet has arrived.
pub(super) async fn deliver_packet(model: &dyn NetworkModel, from: &NodeId, to: &NodeId) {
    let delay = resend_until_delivered(model, from, to).await;
    if !delay.is_zero() {
        sleep(delay).await;
    }
}

/// The messages of one lane that are on their way, in the order in which they will arrive.
#[derive(Default)]
pub(super) struct DelayQueue {
    /// By time of arrival, then by the order of sending.
    arriving: BTreeMap<(Instant, u64), Bytes>,
    sent: u64,
}

impl DelayQueue {
    /// Applies `fate` to a message. Returns the message if it arrives without delay. Delayed copies are queued for `next`.
    pub(super) fn send(&mut self, message: Bytes, fate: MessageOutcome) -> Option<Bytes> {
        match fate {
            MessageOutcome::Arrives(Duration::ZERO) => return Some(message),
            MessageOutcome::Arrives(delay) => self.put(message, delay),
            MessageOutcome::Twice(first, second) => {
                self.put(message.clone(), first);
                self.put(message, second);
            }
            MessageOutcome::Lost => {}
        }
        None
    }

    fn put(&mut self, message: Bytes, delay: Duration) {
        self.sent += 1;
        // The sleep is never awaited: it only yields the time of arrival on tokio's clock.
        self.arriving.insert((sleep(delay).deadline(), self.sent), message);
    }

    pub(super) fn is_empty(&self) -> bool {
        self.arriving.is_empty()
    }

    /// Whether it holds as many as it may.
    pub(super) fn is_full(&self) -> bool {
        self.arriving.len() >= LANE_MESSAGES_MAX
    }

    /// Waits for the next message to arrive, for ever if there is none. Cancelling the wait loses nothing.
    pub(super) async fn next(&mut self) -> Bytes {
        if let Some(((due, _), _)) = self.arriving.first_key_value() {
            sleep_until(*due).await;
            if let Some((_, message)) = self.arriving.pop_first() {
                return message;
            }
        }
        std::future::pending().await
    }
}

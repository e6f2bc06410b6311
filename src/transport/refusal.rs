//! Connections that were refused: counted each time, logged and remembered once per peer and reason.

use std::collections::VecDeque;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use metrics::Counter;
use parking_lot::{Mutex, MutexGuard};

use super::{PEERS_MAX, Refusal};
use crate::clock::{Clock, OsClock};
use crate::telemetry::PEERS_REFUSED;
use crate::types::NodeId;

/// How many refusals are remembered; the oldest goes.
const REFUSALS_MAX: usize = 64;
/// How long a peer without a name is remembered after its last try. One that still runs tries every five seconds.
const NAMELESS_KEPT_FOR: Duration = Duration::from_secs(30);
/// The longest reason shown, in characters: it may come from the peer.
const REASON_CHARS_MAX: usize = 1024;

/// The stage at which a connection was refused.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ConnectionStage {
    /// The TLS handshake failed: one side's certificate is not from a CA that the other trusts.
    Tls,
    /// This node refused the peer's hello, the message with which a node introduces itself after the TLS handshake.
    Hello,
    /// The peer refused this node's hello.
    TheirHello,
}

pub(super) struct Refusals {
    tls: Counter,
    hello: Counter,
    clock: Arc<dyn Clock>,
    /// Each with the time when it last happened.
    recent: Mutex<VecDeque<(Refusal, Duration)>>,
}

impl Refusals {
    pub(super) fn new() -> Self {
        Self {
            tls: metrics::counter!(PEERS_REFUSED, "reason" => "tls"),
            hello: metrics::counter!(PEERS_REFUSED, "reason" => "hello"),
            clock: OsClock::shared(),
            recent: Mutex::default(),
        }
    }

    fn unexpired(&self) -> MutexGuard<'_, VecDeque<(Refusal, Duration)>> {
        let mut recent = self.recent.lock();
        recent.retain(|(entry, at)| entry.node.is_some() || self.clock.monotonic() < *at + NAMELESS_KEPT_FOR);
        recent
    }

    /// Counts a refusal, and logs it if it is new.
    pub(super) fn record(&self, stage: ConnectionStage, addr: SocketAddr, node: Option<&NodeId>, reason: &str) {
        match stage {
            ConnectionStage::Tls => self.tls.increment(1),
            ConnectionStage::Hello | ConnectionStage::TheirHello => self.hello.increment(1),
        }
        let reason: String =
            reason.chars().map(|c| if c.is_control() { ' ' } else { c }).take(REASON_CHARS_MAX).collect();
        let refusal = Refusal { node: node.cloned(), addr, reason };
        {
            let (mut recent, now) = (self.unexpired(), self.clock.monotonic());
            if let Some(known) = recent.iter_mut().find(|(entry, _)| entry.is_same(&refusal)) {
                *known = (refusal, now);
                return;
            }
            if recent.len() >= REFUSALS_MAX {
                recent.pop_front();
            }
            recent.push_back((refusal.clone(), now));
        }
        let peer = refusal.node.as_ref().map_or("unknown", NodeId::as_str);
        match stage {
            ConnectionStage::Tls => tracing::warn!(%addr, "connection refused: {}", refusal.reason),
            ConnectionStage::Hello => tracing::warn!(%addr, peer, "peer refused: {}", refusal.reason),
            ConnectionStage::TheirHello => tracing::warn!(%addr, peer, "refused by the peer: {}", refusal.reason),
        }
    }

    /// Forgets the refusals of `node` and those from `addr`, so that the same refusal would be logged again.
    pub(super) fn clear(&self, node: &NodeId, addr: SocketAddr) {
        self.recent.lock().retain(|(entry, _)| entry.node.as_ref() != Some(node) && entry.addr != addr);
    }

    pub(super) fn all(&self) -> Vec<Refusal> {
        self.unexpired().iter().map(|(entry, _)| entry.clone()).collect()
    }
}

/// The reason given to a peer that exceeds the limit on peers.
pub(super) fn too_many_peers() -> String {
    format!("no room for another peer: a node has at most {PEERS_MAX}; run fewer nodes in one cluster")
}

impl Refusal {
    /// A peer without a name is identified by its host alone, as unauthenticated clients keep changing ports.
    fn is_same(&self, other: &Self) -> bool {
        let same_peer = match (&self.node, &other.node) {
            (Some(a), Some(b)) => a == b,
            (None, None) => self.addr.ip() == other.addr.ip(),
            _ => false,
        };
        same_peer && self.reason == other.reason
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// `status` explained a lost quorum with the certificate of a pod that was long gone.
    #[tokio::test(start_paused = true)]
    async fn a_nameless_peer_is_forgotten_once_it_stops_trying() {
        let refusals = Refusals::new();
        for _ in 0..3 {
            refusals.record(ConnectionStage::Tls, SocketAddr::from(([127, 0, 0, 1], 1)), None, "another key");
            tokio::time::sleep(NAMELESS_KEPT_FOR / 2).await;
            assert_eq!(refusals.all().len(), 1);
        }
        tokio::time::sleep(NAMELESS_KEPT_FOR).await;
        assert_eq!(refusals.all(), []);
    }

    #[test]
    fn one_reason_is_remembered_once_per_peer_until_the_trouble_is_over() {
        let refusals = Refusals::new();
        let node = NodeId::parse("b").unwrap();
        let addr = |port| SocketAddr::from(([127, 0, 0, 1], port));
        refusals.record(ConnectionStage::Hello, addr(1), Some(&node), "other\nvoters");
        refusals.record(ConnectionStage::Hello, addr(2), Some(&node), "other\nvoters");
        refusals.record(ConnectionStage::Tls, addr(3), None, "no certificate");
        refusals.record(ConnectionStage::Tls, addr(4), None, "no certificate");
        let reasons: Vec<_> = refusals.all().into_iter().map(|refusal| refusal.reason).collect();
        assert_eq!(reasons, ["other voters", "no certificate"]);
        refusals.clear(&node, addr(9));
        assert_eq!(refusals.all().len(), 1);
        for n in 0..200 {
            refusals.record(ConnectionStage::Hello, addr(1), Some(&node), &n.to_string());
        }
        assert_eq!(refusals.all().len(), REFUSALS_MAX);
    }
}

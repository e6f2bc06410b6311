//! A fake network for tests of gossip. It records what is dialled and lets a test inject bytes. Two nodes are connected once one has
//! dialled the other's address.

use std::collections::{BTreeSet, HashMap};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::mpsc;

use crate::transport::{CallError, Link, Refusal, SendError, Transport};
use crate::types::NodeId;

const INBOX_MESSAGES: usize = 256;

#[derive(Default)]
pub(super) struct Net {
    nodes: Mutex<HashMap<SocketAddr, Member>>,
}

struct Member {
    node: NodeId,
    dialled: BTreeSet<SocketAddr>,
    inbox: mpsc::Sender<(SocketAddr, Bytes)>,
    /// How many messages each address sent it.
    from: HashMap<SocketAddr, usize>,
}

/// One node's `Transport` on the fake network.
pub(super) struct FakeTransport {
    net: Arc<Net>,
    addr: SocketAddr,
}

impl Net {
    pub(super) fn join(
        self: &Arc<Self>,
        node: &NodeId,
        addr: SocketAddr,
    ) -> (Arc<FakeTransport>, mpsc::Receiver<(SocketAddr, Bytes)>) {
        let (inbox, receiver) = mpsc::channel(INBOX_MESSAGES);
        let member = Member { node: node.clone(), dialled: BTreeSet::new(), inbox, from: HashMap::new() };
        self.nodes.lock().insert(addr, member);
        (Arc::new(FakeTransport { net: self.clone(), addr }), receiver)
    }

    pub(super) fn leave(&self, addr: SocketAddr) {
        self.nodes.lock().remove(&addr);
    }

    pub(super) fn dialled(&self, addr: SocketAddr) -> Vec<SocketAddr> {
        self.nodes.lock()[&addr].dialled.iter().copied().collect()
    }

    pub(super) fn inject(&self, from: SocketAddr, to: SocketAddr, bytes: impl Into<Bytes>) -> bool {
        let inbox = self.nodes.lock()[&to].inbox.clone();
        inbox.try_send((from, bytes.into())).is_ok()
    }

    pub(super) fn received(&self, from: SocketAddr, to: SocketAddr) -> usize {
        self.nodes.lock()[&to].from.get(&from).copied().unwrap_or(0)
    }
}

#[async_trait]
impl Transport for FakeTransport {
    fn local_addr(&self) -> SocketAddr {
        self.addr
    }

    fn dial(&self, addr: SocketAddr) {
        if let Some(me) = self.net.nodes.lock().get_mut(&self.addr) {
            assert!(me.dialled.insert(addr), "{addr} is dialled already");
        }
    }

    fn forget(&self, addr: SocketAddr) {
        if let Some(me) = self.net.nodes.lock().get_mut(&self.addr) {
            assert!(me.dialled.remove(&addr), "{addr} was not dialled");
        }
    }

    fn send(&self, _to: &NodeId, _message: Bytes) -> Result<(), SendError> {
        Err(SendError::NotConnected)
    }

    fn gossip(&self, to: SocketAddr, message: Bytes) -> Result<(), SendError> {
        if !self.links().iter().any(|link| link.addr == to) {
            return Err(SendError::NotConnected);
        }
        let mut nodes = self.net.nodes.lock();
        let member = nodes.get_mut(&to).ok_or(SendError::NotConnected)?;
        *member.from.entry(self.addr).or_default() += 1;
        member.inbox.try_send((self.addr, message)).map_err(|_| SendError::QueueFull)
    }

    async fn call(&self, to: &NodeId, _request: Bytes) -> Result<mpsc::Receiver<Result<Bytes, CallError>>, CallError> {
        Err(CallError::NotConnected(to.clone()))
    }

    fn links(&self) -> Vec<Link> {
        let nodes = self.net.nodes.lock();
        let Some(me) = nodes.get(&self.addr) else { return Vec::new() };
        let others = nodes.iter().filter(|(addr, _)| **addr != self.addr);
        others
            .filter(|(addr, other)| me.dialled.contains(addr) || other.dialled.contains(&self.addr))
            .map(|(addr, other)| Link { node: other.node.clone(), addr: *addr, round_trip: Duration::ZERO })
            .collect()
    }

    fn refusals(&self) -> Vec<Refusal> {
        Vec::new()
    }

    async fn close(&self) {}
}

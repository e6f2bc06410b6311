//! Which node is a shard's home, as far as this node can tell who is alive. Only a hint: two homes at once merely collide.
//!
//! A home that falls silent is avoided exactly until it answers again. So after a pause all nodes return to it at the same moment.

use std::collections::HashSet;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;

use super::Executor;
use super::forwarded_batch::PeerRequest;
use super::hot_keys::HOT_FOR;
use crate::api::execution::peers::CallKind;
use crate::api::execution::peers::Home;
use crate::api::execution::service::Service;
use crate::types::{NodeId, ShardId};

/// How often a home reports that it is still working on a request.
pub(super) const HEARTBEAT: Duration = Duration::from_millis(25);
/// A node is silent after this many missed heartbeats: twice the period for which a container's CPU limit can stop it.
pub(super) const MISSED_HEARTBEATS_MAX: u32 = 8;

pub(super) type AvoidedHomes = Arc<Mutex<HashSet<NodeId>>>;

/// Waits for something that another node sends. `None` if that node is silent.
pub(super) async fn unless_silent<T>(round_trip: Duration, awaited: impl Future<Output = T>) -> Option<T> {
    let mut awaited = pin!(awaited);
    // Heartbeats are counted, not time, so that a pause of this node is not blamed on the other.
    for _ in 0..MISSED_HEARTBEATS_MAX {
        let period = HEARTBEAT + 2 * round_trip / MISSED_HEARTBEATS_MAX;
        if let Ok(output) = tokio::time::timeout(period, &mut awaited).await {
            return Some(output);
        }
    }
    None
}

/// Waits until the node answers. `None` if its connection ends first.
pub(super) async fn ping(service: &Service, node: &NodeId) -> Option<()> {
    service.peers.get()?.call(CallKind::COMMANDS, node, &PeerRequest::Ping).await.ok()?.recv().await?.ok().map(drop)
}

impl Executor {
    /// The shard's home, unless that is this node.
    pub(super) fn home(&self, shard: &ShardId) -> Option<Home> {
        self.service.peers.get()?.home(shard, |node| !self.avoided_homes.lock().contains(node))
    }

    /// Avoids a home until it answers, or its connection ends.
    pub(super) fn on_home_silent(&self, home: &NodeId) {
        let (service, node) = (Arc::clone(&self.service), home.clone());
        let pong = async move { ping(&service, &node).await };
        self.avoid_until(home, tokio::time::timeout(self.service.config().timeout_max, pong));
    }

    /// Avoids a home that is alive but cannot serve, for as long as a key stays hot.
    pub(super) fn on_home_unfit(&self, home: &NodeId) {
        self.avoid_until(home, tokio::time::sleep(HOT_FOR));
    }

    fn avoid_until(&self, home: &NodeId, end: impl Future + Send + 'static) {
        let (avoided, home) = (Arc::clone(&self.avoided_homes), home.clone());
        if avoided.lock().insert(home.clone()) {
            tokio::spawn(async move {
                end.await;
                avoided.lock().remove(&home);
            });
        }
    }
}

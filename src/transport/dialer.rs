//! Keeps a connection to each address that it is given: dials with back-off, and stays idle while a connection exists.

use std::collections::HashMap;
use std::future::Future;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::task::AbortHandle;

use super::DIALS_MAX;
use super::registry::{LiveConnection, Registry};
use crate::timers::REDIAL_MIN;

/// How often to redial an address whose node is connected through a different address. Another node may have the first one by now.
const VERIFY_EVERY: Duration = Duration::from_secs(30);

/// How an attempt ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum DialOutcome {
    /// A connection to the node at that address exists, or is about to.
    Connected,
    /// The address is this node's own.
    Myself,
    /// One of the two nodes refuses the other. This needs an administrator, or another configuration.
    Refused,
    /// Nobody answered, or the connection broke.
    Failed,
}

/// What the dialer needs of a transport.
pub(super) trait Connector: Send + Sync + 'static {
    type Link: LiveConnection;
    /// Tries once, until the outcome is known.
    fn attempt(self: Arc<Self>, addr: SocketAddr) -> impl Future<Output = DialOutcome> + Send;
    /// Where connections are kept.
    fn registry(&self) -> &Registry<Self::Link>;
}

/// One task per address.
pub(super) struct Dialer {
    backoff_max: Duration,
    tasks: Mutex<Tasks>,
    redial: Arc<Notify>,
}

#[derive(Default)]
struct Tasks {
    /// The flag is set until the address has been connected or silent, and again once it refuses.
    by_addr: HashMap<SocketAddr, (AbortHandle, Arc<AtomicBool>)>,
    closed: bool,
}

impl Dialer {
    /// A dialer that pauses for at most `backoff_max` between attempts.
    pub(super) fn new(backoff_max: Duration) -> Self {
        Self { backoff_max, tasks: Mutex::default(), redial: Arc::default() }
    }

    /// Starts dialling `addr`, unless that is under way.
    pub(super) fn dial<C: Connector>(&self, connector: Arc<C>, addr: SocketAddr) {
        let mut tasks = self.tasks.lock();
        if tasks.closed || tasks.by_addr.contains_key(&addr) {
            return;
        }
        if tasks.by_addr.len() >= DIALS_MAX {
            tracing::warn!(%addr, "not dialled: {DIALS_MAX} addresses are being dialled already");
            return;
        }
        let (redial, is_awaited) = (Arc::clone(&self.redial), Arc::new(AtomicBool::new(true)));
        let task = tokio::spawn(keep_dialling(connector, addr, self.backoff_max, redial, Arc::clone(&is_awaited)));
        tasks.by_addr.insert(addr, (task.abort_handle(), is_awaited));
    }

    /// See [`Transport::awaits_connection`](super::Transport::awaits_connection).
    pub(super) fn awaits_connection<L: LiveConnection>(&self, registry: &Registry<L>) -> bool {
        let tasks = self.tasks.lock();
        tasks
            .by_addr
            .iter()
            .any(|(addr, (_, is_awaited))| is_awaited.load(Ordering::Relaxed) && registry.at(*addr).is_none())
    }

    /// Ends the pauses after failed and refused attempts.
    pub(super) fn redial(&self) {
        self.redial.notify_waiters();
    }

    /// Dials `addr` no more.
    pub(super) fn forget(&self, addr: SocketAddr) {
        if let Some((task, _)) = self.tasks.lock().by_addr.remove(&addr) {
            task.abort();
        }
    }

    /// Dials nothing any more.
    pub(super) fn close(&self) {
        let mut tasks = self.tasks.lock();
        tasks.closed = true;
        tasks.by_addr.drain().for_each(|(_, (task, _))| task.abort());
    }
}

/// The task of one address: dials whenever no connection serves it, and pauses according to the outcome.
async fn keep_dialling<C: Connector>(
    connector: Arc<C>,
    addr: SocketAddr,
    backoff_max: Duration,
    redial: Arc<Notify>,
    is_awaited: Arc<AtomicBool>,
) {
    let mut backoff = REDIAL_MIN;
    loop {
        is_awaited.fetch_and(connector.registry().at(addr).is_none(), Ordering::Relaxed);
        wait_while_connected(connector.registry(), addr).await;
        // A request during the attempt counts too.
        let redial = redial.notified();
        let outcome = Arc::clone(&connector).attempt(addr).await;
        is_awaited.store(matches!(outcome, DialOutcome::Connected | DialOutcome::Refused), Ordering::Relaxed);
        match outcome {
            DialOutcome::Connected => {
                // Wait for the connection to show in the registry, and back off if it does not. The other end may have chosen a
                // connection a moment before this end learns of it, or may still hold a connection that this end has lost.
                if wait_for_connection(connector.registry(), addr, backoff).await {
                    backoff = REDIAL_MIN;
                } else {
                    backoff = (backoff * 2).min(backoff_max);
                }
            }
            DialOutcome::Myself => {
                tracing::debug!(%addr, "this is our own address: not dialled again");
                return std::future::pending().await;
            }
            DialOutcome::Refused => drop(tokio::time::timeout(jittered(backoff_max), redial).await),
            DialOutcome::Failed => {
                let _ = tokio::time::timeout(jittered(backoff), redial).await;
                backoff = (backoff * 2).min(backoff_max);
            }
        }
    }
}

/// Whether a connection to `addr` exists, or is established within `time_limit`.
async fn wait_for_connection<L: LiveConnection>(
    registry: &Registry<L>,
    addr: SocketAddr,
    time_limit: Duration,
) -> bool {
    let mut changes = registry.changes();
    let established = async { while registry.at(addr).is_none() && changes.changed().await.is_ok() {} };
    tokio::time::timeout(time_limit, established).await.is_ok()
}

/// Returns once no connection serves `addr`, or it is time to check an address whose node is connected from elsewhere.
async fn wait_while_connected<L: LiveConnection>(registry: &Registry<L>, addr: SocketAddr) {
    let mut changes = registry.changes();
    let verify = tokio::time::sleep(jittered(VERIFY_EVERY));
    tokio::pin!(verify);
    while let Some(link) = registry.at(addr) {
        let elsewhere = link.addr() != addr;
        drop(link);
        tokio::select! {
            changed = changes.changed() => if changed.is_err() { return },
            () = &mut verify, if elsewhere => return,
        }
    }
}

/// Three quarters to all of `pause`, so that nodes that failed together do not try again together.
fn jittered(pause: Duration) -> Duration {
    pause.mul_f64(0.75 + 0.25 * rand::random::<f64>())
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::AtomicUsize;

    use super::*;
    use crate::timers::REDIAL_MAX;
    use crate::transport::registry::tests::Fake;

    struct RefusingPeer(Registry<Fake>, AtomicUsize);

    impl Connector for RefusingPeer {
        type Link = Fake;

        async fn attempt(self: Arc<Self>, _: SocketAddr) -> DialOutcome {
            self.1.fetch_add(1, Ordering::Relaxed);
            DialOutcome::Refused
        }

        fn registry(&self) -> &Registry<Fake> {
            &self.0
        }
    }

    /// Observers reached a voter's new disk only seconds after it had its vote, and meanwhile had no failure to spare.
    #[tokio::test(start_paused = true)]
    async fn a_refused_address_is_dialled_again_at_once_on_request() {
        let (dialer, peer) = (Dialer::new(REDIAL_MAX), Arc::new(RefusingPeer(Registry::new(), AtomicUsize::new(0))));
        dialer.dial(Arc::clone(&peer), SocketAddr::from(([127, 0, 0, 1], 7117)));
        for attempts in 1..=2 {
            tokio::time::sleep(REDIAL_MAX / 10).await;
            assert_eq!(peer.1.load(Ordering::Relaxed), attempts);
            dialer.redial();
        }
    }
}

//! Keeps a connection to each address that it is given: dials with back-off, and stays idle while a connection exists.

use std::collections::HashMap;
use std::future::Future;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::task::AbortHandle;

use super::DIALS_MAX;
use super::registry::{LiveConnection, Registry};

/// The first pause after a failed attempt; doubles up to the longest.
const BACKOFF_MIN: Duration = Duration::from_millis(100);
/// The `backoff_max` for a real network: the longest pause between attempts, and the pause after a refusal.
pub(super) const BACKOFF_MAX: Duration = Duration::from_secs(5);
/// How often to redial an address whose node is connected through a different address. Another node may have the first one by now.
const VERIFY_EVERY: Duration = Duration::from_secs(30);

/// How an attempt ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum DialOutcome {
    /// A connection to the node at that address exists, or is about to.
    Connected,
    /// The address is this node's own.
    Myself,
    /// One of the two nodes refuses the other. This needs an administrator.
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
}

#[derive(Default)]
struct Tasks {
    by_addr: HashMap<SocketAddr, AbortHandle>,
    closed: bool,
}

impl Dialer {
    /// A dialer that pauses for at most `backoff_max` between attempts.
    pub(super) fn new(backoff_max: Duration) -> Self {
        Self { backoff_max, tasks: Mutex::default() }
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
        let task = tokio::spawn(keep_dialling(connector, addr, self.backoff_max)).abort_handle();
        tasks.by_addr.insert(addr, task);
    }

    /// Dials `addr` no more.
    pub(super) fn forget(&self, addr: SocketAddr) {
        if let Some(task) = self.tasks.lock().by_addr.remove(&addr) {
            task.abort();
        }
    }

    /// Dials nothing any more.
    pub(super) fn close(&self) {
        let mut tasks = self.tasks.lock();
        tasks.closed = true;
        tasks.by_addr.drain().for_each(|(_, task)| task.abort());
    }
}

/// The task of one address: dials whenever no connection serves it, and pauses according to the outcome.
async fn keep_dialling<C: Connector>(connector: Arc<C>, addr: SocketAddr, backoff_max: Duration) {
    let mut backoff = BACKOFF_MIN;
    loop {
        wait_while_connected(connector.registry(), addr).await;
        match Arc::clone(&connector).attempt(addr).await {
            DialOutcome::Connected => {
                // Wait for the connection to show in the registry, and back off if it does not. The other end may have chosen a
                // connection a moment before this end learns of it, or may still hold a connection that this end has lost.
                if wait_for_connection(connector.registry(), addr, backoff).await {
                    backoff = BACKOFF_MIN;
                } else {
                    backoff = (backoff * 2).min(backoff_max);
                }
            }
            DialOutcome::Myself => {
                tracing::debug!(%addr, "this is our own address: not dialled again");
                return std::future::pending().await;
            }
            DialOutcome::Refused => tokio::time::sleep(jittered(backoff_max)).await,
            DialOutcome::Failed => {
                tokio::time::sleep(jittered(backoff)).await;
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

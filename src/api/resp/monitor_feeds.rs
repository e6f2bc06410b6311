//! The lines that wait for each connection that has sent `MONITOR`.
//!
//! The connection that reads a command appends its line to each monitor's feed, and never waits for a monitor. A feed that is full ends.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::{Mutex, RwLock};
use tokio::sync::Notify;

use super::Shared;
use crate::api::access::Permission;
use crate::api::access::caller::Caller;
use crate::api::error::ApiError;

/// The most connections of a node that monitor it at once.
const MONITORS_MAX: usize = 16;
/// The most bytes of lines that wait for one of them, beside its unread replies.
const WAITING_BYTES_MAX: usize = 2 * 1024 * 1024;

#[derive(Default)]
pub(super) struct Monitors {
    /// Every command checks this, so it takes no lock.
    has_any: AtomicBool,
    feeds: RwLock<Vec<Arc<MonitorFeed>>>,
}

impl Monitors {
    pub(super) fn has_any(&self) -> bool {
        self.has_any.load(Ordering::Relaxed)
    }

    pub(super) fn for_each(&self, visit: impl FnMut(&MonitorFeed)) {
        self.feeds.read().iter().map(Arc::as_ref).for_each(visit);
    }
}

impl std::fmt::Debug for Monitors {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Monitors").finish_non_exhaustive()
    }
}

pub(super) struct MonitorFeed {
    pub(super) caller: Caller,
    /// The lines as replies. `None` once they have been too many.
    waiting: Mutex<Option<Vec<u8>>>,
    changed: Notify,
}

impl MonitorFeed {
    pub(super) fn add(&self, line: &[u8]) {
        let mut waiting = self.waiting.lock();
        waiting.take_if(|lines| lines.len() + line.len() > WAITING_BYTES_MAX);
        if let Some(lines) = &mut *waiting {
            lines.extend_from_slice(line);
        }
        self.changed.notify_one();
    }
}

/// A connection's place among the monitors, until it is dropped.
pub(super) struct Monitoring {
    shared: Arc<Shared>,
    feed: Arc<MonitorFeed>,
}

impl Monitoring {
    pub(super) fn start(shared: &Arc<Shared>, caller: &Caller) -> Result<Self, ApiError> {
        caller.check_permission(Permission::Anything)?;
        let mut feeds = shared.monitors.feeds.write();
        if feeds.len() >= MONITORS_MAX {
            return Err(ApiError::Invalid(format!(
                "at most {MONITORS_MAX} connections may MONITOR a node: close one of them"
            )));
        }
        let waiting = Mutex::new(Some(Vec::new()));
        let feed = Arc::new(MonitorFeed { caller: caller.clone(), waiting, changed: Notify::new() });
        feeds.push(Arc::clone(&feed));
        shared.monitors.has_any.store(true, Ordering::Relaxed);
        Ok(Self { shared: Arc::clone(shared), feed })
    }

    /// The waiting lines, or none unless the connection `has_room`. Fails once they have been too many.
    pub(super) fn take_lines(&self, has_room: bool) -> Result<Vec<u8>, ApiError> {
        match &mut *self.feed.waiting.lock() {
            Some(lines) if has_room => Ok(std::mem::take(lines)),
            Some(_) => Ok(Vec::new()),
            None => Err(ApiError::TooLarge(format!(
                "more than {WAITING_BYTES_MAX} bytes of MONITOR's lines were waiting for this client: connect again, and read faster"
            ))),
        }
    }

    /// Waits until there may be something to deliver.
    pub(super) async fn changed(&self) {
        self.feed.changed.notified().await;
    }
}

impl Drop for Monitoring {
    fn drop(&mut self) {
        let Monitors { has_any, feeds } = &self.shared.monitors;
        let mut feeds = feeds.write();
        feeds.retain(|feed| !Arc::ptr_eq(feed, &self.feed));
        has_any.store(!feeds.is_empty(), Ordering::Relaxed);
    }
}

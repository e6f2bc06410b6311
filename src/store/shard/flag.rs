//! A flag that both threads and async tasks can wait on until it is cleared.
//!
//! It marks a shard's copy as inconsistent.

use std::time::Duration;

use parking_lot::{Condvar, Mutex};
use tokio::sync::watch;

#[derive(Debug, Default)]
pub(in crate::store) struct WaitableFlag {
    is_set: Mutex<bool>,
    /// This and `tasks` wake the waiters when the flag is cleared.
    threads: Condvar,
    tasks: watch::Sender<()>,
}

impl WaitableFlag {
    pub(in crate::store) fn is_set(&self) -> bool {
        *self.is_set.lock()
    }

    pub(in crate::store) fn set(&self, is_set: bool) {
        let was_set = std::mem::replace(&mut *self.is_set.lock(), is_set);
        if was_set && !is_set {
            self.threads.notify_all();
            self.tasks.send_replace(());
        }
    }

    /// Waits until the flag is cleared. It may be set again by the time this returns.
    pub(in crate::store) async fn cleared(&self) {
        let mut clears = self.tasks.subscribe();
        if self.is_set() {
            // The sender lives as long as `self`.
            let _ = clears.changed().await;
        }
    }

    /// Whether a task waits.
    pub(in crate::store) fn is_waited_for(&self) -> bool {
        self.tasks.receiver_count() > 0
    }

    /// Blocks while the flag is set, at most for the given time.
    pub(super) fn wait_until_clear(&self, timeout: Duration) {
        self.threads.wait_while_for(&mut self.is_set.lock(), |is_set| *is_set, timeout);
    }
}

//! A flag that both threads and async tasks can wait on until it is cleared.
//!
//! It marks a shard's copy as inconsistent. It is unrelated to the latches that order Redis commands on a key.

use std::time::Duration;

use parking_lot::{Condvar, Mutex};
use tokio::sync::watch;

#[derive(Debug, Default)]
pub(in crate::store) struct Latch {
    is_set: Mutex<bool>,
    /// This and `tasks` wake the waiters when the flag is cleared.
    threads: Condvar,
    tasks: watch::Sender<()>,
}

impl Latch {
    pub(in crate::store) fn is_set(&self) -> bool {
        *self.is_set.lock()
    }

    /// Returns whether the flag changed.
    pub(in crate::store) fn set(&self, is_set: bool) -> bool {
        let was_set = std::mem::replace(&mut *self.is_set.lock(), is_set);
        if was_set && !is_set {
            self.threads.notify_all();
            self.tasks.send_replace(());
        }
        was_set != is_set
    }

    /// Waits until the flag is cleared. It may be set again by the time this returns.
    pub(in crate::store) async fn fallen(&self) {
        let mut falls = self.tasks.subscribe();
        if self.is_set() {
            // The sender lives as long as `self`.
            let _ = falls.changed().await;
        }
    }

    /// Whether a task waits.
    pub(in crate::store) fn is_waited_for(&self) -> bool {
        self.tasks.receiver_count() > 0
    }

    /// Blocks while the flag is set, at most for the given time.
    pub(super) fn block(&self, within: Duration) {
        self.threads.wait_while_for(&mut self.is_set.lock(), |is_set| *is_set, within);
    }
}

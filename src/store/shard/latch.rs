//! A flag whose fall both threads and tasks can wait for.

use std::time::Duration;

use parking_lot::{Condvar, Mutex};
use tokio::sync::watch;

#[derive(Debug, Default)]
pub(in crate::store) struct Latch {
    is_set: Mutex<bool>,
    threads: Condvar,
    tasks: watch::Sender<()>,
}

impl Latch {
    pub(in crate::store) fn is_set(&self) -> bool {
        *self.is_set.lock()
    }

    /// True where that changes it.
    pub(in crate::store) fn set(&self, is_set: bool) -> bool {
        let was_set = std::mem::replace(&mut *self.is_set.lock(), is_set);
        if was_set && !is_set {
            self.threads.notify_all();
            self.tasks.send_replace(());
        }
        was_set != is_set
    }

    /// Waits until it falls. It may be set again by the time this returns.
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

    /// Blocks while it is set, for so long at most.
    pub(super) fn block(&self, within: Duration) {
        self.threads.wait_while_for(&mut self.is_set.lock(), |is_set| *is_set, within);
    }
}

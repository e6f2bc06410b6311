//! What the commands of one connection share while they are queued. Together they are its *sequence*, and take effect in order.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use parking_lot::Mutex;

use crate::api::error::{ApiError, Written};

#[derive(Default)]
pub(super) struct SequenceTag {
    /// When the last reply arrived, by the monotonic clock. A command's wait is counted from there.
    pub(super) last_reply: Mutex<Duration>,
    has_unknown_outcome: AtomicBool,
    has_had_overdue_write: AtomicBool,
    /// Locked by a batch that has let the next one begin, until its own write is visible and its messages are published.
    pub(super) settling: Arc<tokio::sync::Mutex<()>>,
}

impl SequenceTag {
    pub(super) fn resumed(&self) -> Self {
        Self { settling: Arc::clone(&self.settling), ..Self::default() }
    }

    pub(super) fn on_failure(&self, why: &ApiError) {
        self.has_unknown_outcome.fetch_or(why.row().written == Written::Unknown, Ordering::Relaxed);
    }

    pub(super) fn on_overdue_write(&self) {
        self.has_had_overdue_write.store(true, Ordering::Relaxed);
    }

    /// If so, free latches do not show that the connection's earlier writes are visible.
    pub(super) fn has_had_overdue_write(&self) -> bool {
        self.has_had_overdue_write.load(Ordering::Relaxed)
    }

    /// Whether a command has failed that may yet take effect. The commands behind it could overtake it.
    pub(super) fn has_unknown_outcome(&self) -> bool {
        self.has_unknown_outcome.load(Ordering::Relaxed)
    }
}

pub(in crate::api) fn after_unknown_error() -> ApiError {
    let why = "the outcome of an earlier command of this connection is unknown, and this one must not overtake it; \
               nothing was written, try again";
    ApiError::Busy(why.to_owned())
}

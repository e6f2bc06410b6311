//! Which reads may *fall back*: come from this node's copy, which may be stale, because no majority answers. All others are refused.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

/// Whether a read may fall back. None does on a node without a copy.
#[derive(Debug, Clone)]
pub(crate) enum Fallback {
    /// Only in a shard that `store.copy_shards` names, because the reply cannot say that it is stale.
    IfNamed,
    /// The answer says so. The flag is set once a read has fallen back.
    Marked(Arc<AtomicBool>),
    /// The client has asked for a local read.
    Always,
}

impl Fallback {
    pub(in crate::api) fn marked() -> Self {
        Self::Marked(Arc::default())
    }

    pub(super) fn mark_stale(&self) {
        if let Self::Marked(is_stale) = self {
            is_stale.store(true, Ordering::Relaxed);
        }
    }

    pub(in crate::api) fn is_marked_stale(&self) -> bool {
        matches!(self, Self::Marked(is_stale) if is_stale.load(Ordering::Relaxed))
    }
}

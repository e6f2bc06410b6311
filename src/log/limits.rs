//! The bounds that hold for all groups of a node together.

use std::sync::Arc;

use tokio::sync::Semaphore;

use crate::budget::Budget;
use crate::groups::GroupId;

/// How many queries a node asks at once.
const QUERIES_MAX: usize = 24;
/// How many streams a node may need to one other: for its queries, and in each group for commands, leases, entries, heartbeats,
/// a snapshot and a few calls.
pub const STREAMS_MAX: usize = QUERIES_MAX + 8 * GroupId::COUNT;
/// How many commands run in the background at once. The runner needs one more thread for those that run alone.
const BACKGROUND_MAX: usize = 3;

/// Its clones count together.
#[derive(Clone)]
pub struct Limits {
    pub(crate) entries: Budget,
    pub(crate) granted_leases: Budget,
    pub(crate) held_leases: Budget,
    pub(crate) queries: Arc<Semaphore>,
    pub(crate) background: Arc<Semaphore>,
}

impl Limits {
    /// The bytes are for the entries in memory beside each group's largest, for the record of the leases that the node grants, and for those
    /// that it holds. The first should be four times the journal's [`snapshot_bytes`](crate::Journal::snapshot_bytes).
    #[must_use]
    pub fn new(entry_bytes: usize, granted_lease_bytes: usize, held_lease_bytes: usize) -> Self {
        Self {
            entries: Budget::new(entry_bytes),
            granted_leases: Budget::new(granted_lease_bytes),
            held_leases: Budget::new(held_lease_bytes),
            queries: Arc::new(Semaphore::new(QUERIES_MAX)),
            background: Arc::new(Semaphore::new(BACKGROUND_MAX)),
        }
    }
}

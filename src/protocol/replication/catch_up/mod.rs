//! Catching up: what a copy of a shard may take, from whom and when (rule 24 of docs/protocol.md).
//!
//! | file | decides |
//! | --- | --- |
//! | `fetch.rs` | the steps by which a copy gets what one peer has: a snapshot, newer rows, and the peer's GC floor |
//! | `store/old_rows.rs` | which rows a floor removes, and whether a comparison still holds when the floor is written |
//! | `queue.rs` | which of a shard's fetches may do long work now |
//! | `model/` | checks all three together, in every order of events |
//!
//! The first two decide which rows exist. The queue keeps fetches from doing the same work twice, and from syncing a snapshot while
//! another loads it. `quorum/catch_up/fetch.rs` carries out the steps.

mod fetch;
#[cfg(test)]
mod model;
mod queue;

pub use crate::store::old_rows::{OldRows, OldRowsMark, ShardFileId, is_deleted_below};
pub use fetch::{
    Compared, CopyMark, FetchEnd, FetchPurpose, FetchStep, LISTED_ROWS_MAX, ShardFetch, Situation, Unfinished,
};
pub use queue::{Priority, Ticket, TurnQueue, Work};

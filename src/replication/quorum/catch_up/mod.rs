//! Catching up: fetching rows that this node lacks, such as those missed while a peer was unreachable, or a first copy of a shard.
//!
//! - `fetch` brings one shard up to one peer's copy, in the steps that `protocol/replication/catch_up/` decides on. Those steps are in
//!   `snapshot` for a new copy, `recent` for recent changes, `rows` and `listing` for all keys, and `disputes` for rows below the GC floor.
//! - `comparison` does that for all shards that differ from one peer's, and `on_demand` for one shard with a majority.
//! - `used_shards` fetches the shards that the application uses, and `unused_shards` drops the copies that are no longer needed.
//! - `unsettled_records` drops a copy's tentative records from before a restart, before that copy is fetched.
//! - `copy_size` decides which of the used shards are too large to be copied.
//! - `lost` refetches shards whose file failed.
//! - `inconsistent` repairs copies that hold only part of a transaction.
//! - `roots` checks whether two nodes that hold different sets of shards differ in those that both hold.
//! - `digest_check` corrects this node's digest of a shard that keeps differing.
//!
//! `../serve.rs` answers their requests on the peer.

pub(super) mod comparison;
pub(super) mod copy_size;
pub(super) mod digest_check;
mod disputes;
pub(super) mod fetch;
pub(super) mod inconsistent;
mod listing;
pub(super) mod lost;
pub(super) mod on_demand;
pub(super) mod recent;
pub(super) mod roots;
pub(super) mod rows;
pub(super) mod snapshot;
mod unsettled_records;
mod unused_shards;
pub(super) mod used_shards;

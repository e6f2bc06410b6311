//! Catching up: fetching rows that this node lacks, such as those missed while a peer was unreachable, or a first copy of a shard.
//!
//! - `rows` compares with one peer and fetches the newer rows. `recent` finds them among the recent changes, and `listing` among all keys.
//! - `on_demand` does that with a majority.
//! - `snapshot` fills a new copy before it is compared.
//! - `used_shards` fetches the shards that the application uses, and `unused_shards` drops the copies that are no longer needed.
//! - `copy_size` decides which of the used shards are too large to be copied.
//! - `lost` refetches shards whose file failed.
//! - `inconsistent` repairs copies that hold only part of a transaction.
//! - `roots` checks whether two nodes that hold different sets of shards differ in those that both hold.
//! - `digest_check` corrects this node's digest of a shard that keeps differing.
//!
//! `../serve.rs` answers their requests on the peer.

pub(super) mod copy_size;
pub(super) mod digest_check;
pub(super) mod inconsistent;
mod listing;
pub(super) mod lost;
pub(super) mod on_demand;
pub(super) mod recent;
pub(super) mod roots;
pub(super) mod rows;
pub(super) mod snapshot;
mod unused_shards;
pub(super) mod used_shards;

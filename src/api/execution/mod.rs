//! Carries out the commands that both dialects share. Start with [`command`], which says what a client may ask, and [`service`],
//! which holds the state that all commands share.
//!
//! | for | files |
//! | --- | --- |
//! | the way of a write | `executor/`: batches, hot keys and their home. A batch may run on the `chosen_writes.rs` of those before it |
//! | one key | `reads.rs`, `writes.rs` |
//! | linearizable reads without a round | `checked.rs`; `fresh.rs` adds leases and the `fallback.rs`, and serves a node whose copy is not current |
//! | transactions | `transact.rs` commits one. `attempts/` runs commands on a `transaction_buffer/`, again if their rows have changed |
//! | many keys, not atomically | `batch.rs`, `list/`, `scan.rs`, `clear.rs` |
//! | waiting for changes | `watch/`; `locks.rs`, whose waiters queue in `key_locks.rs` |
//! | large collections | `pages/`; `element_sizes.rs` bounds their elements |
//! | the keys that a script has not declared | `local_copy.rs`, `fetched_lists.rs` |
//! | shards of which this node has no copy | `remote/` |
//! | whole shards | `shards.rs`, `catalog.rs`, `backup.rs` |
//! | commands on the Raft log | `engine/` |
//! | features that older nodes lack | `protocol_levels.rs` |
//! | commands that go to another node | `peers.rs`. A long request travels by `long_requests.rs` and `uploads.rs`, and a long answer by `parts.rs` |

pub(super) mod attempts;
pub(super) mod backup;
pub(super) mod batch;
mod catalog;
pub(super) mod checked;
mod chosen_writes;
mod clear;
pub mod command;
pub(super) mod element_sizes;
pub(super) mod engine;
pub(super) mod executor;
pub(super) mod fallback;
mod fetched_lists;
mod fresh;
pub(super) mod key_locks;
pub mod list;
pub(super) mod local_copy;
pub(super) mod locks;
mod long_requests;
pub(super) mod pages;
mod parts;
pub(super) mod peers;
pub(super) mod protocol_levels;
mod reads;
pub(super) mod remote;
mod scan;
pub mod service;
mod shards;
pub(super) mod transact;
pub(super) mod transaction_buffer;
mod uploads;
pub mod watch;
mod writes;

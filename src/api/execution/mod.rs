//! Carries out the commands that both dialects share. Start with [`command`], which says what a client may ask, and [`service`],
//! which sends writes to the replicator and local reads to the store.
//!
//! | for | files |
//! | --- | --- |
//! | transactions | `transact.rs` commits one. `attempts.rs` runs commands on a `transaction_buffer.rs`, again if their rows have changed |
//! | many keys, not atomically | `batch.rs`, `list.rs`, `clear.rs` |
//! | waiting for changes | `watch.rs`; `locks.rs`, whose waiters queue in `key_locks.rs` |
//! | large collections | `pages/` |
//! | reads of this node's copy | `behind.rs` while the node catches up, `local_copy.rs` for scripts |
//! | whole shards | `catalog.rs`, `backup.rs` |
//! | commands that go to another node | `peers.rs` |

pub(super) mod attempts;
pub(super) mod backup;
pub(super) mod batch;
mod behind;
mod catalog;
mod clear;
pub mod command;
pub(super) mod key_locks;
pub mod list;
pub(super) mod local_copy;
pub(super) mod locks;
pub(super) mod pages;
pub(super) mod peers;
pub mod service;
pub(super) mod transact;
pub(super) mod transaction_buffer;
pub mod watch;

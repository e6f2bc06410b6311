//! Outrigger: a sidecar that keeps an application's state as local SQLite shards, replicated to a quorum of its peers.
//!
//! Most users want the program (`outrigger serve`) and talk to its socket. From Rust, the crate `outrigger-client` does that
//! without the rest of this library.
//!
//! | the interface | what it is |
//! | --- | --- |
//! | [`client`], [`token`] | `outrigger-client`; the tokens that clients authenticate with |
//! | [`types`], [`clock`] | names, keys, values, versions; the time that a store goes by |
//! | [`store`] | shards: one SQLite file per (org, namespace) |
//! | [`Replicator`], [`LocalReplicator`] | what decides on the writes of an embedded store |
//! | [`config`], [`node`] | a checked configuration; a whole sidecar within a program |
//!
//! The other modules are the program's parts. They are public for its tests and benchmarks, and left out of these pages.
//! ARCHITECTURE.md describes them.
//!
//! # The store alone
//!
//! Embedded, without peers: a [`Store`] (also named [`Manager`]) opens a [`Shard`] per tenant, and a [`LocalReplicator`] accepts what is written.
//! A write is in its file, synced, when it returns. The store closes a shard that nobody holds once it has been idle for
//! [`IDLE_EVICT_AFTER`], and opens it again on its next use.
//!
//! ```
//! use outrigger::clock::OsClock;
//! use outrigger::types::ShardId;
//! use outrigger::{LocalReplicator, Store};
//!
//! # #[tokio::main(flavor = "current_thread")]
//! # async fn main() -> Result<(), Box<dyn std::error::Error>> {
//! # let dir = tempfile::tempdir()?;
//! let store = Store::new(dir.path())?;
//! store.with_replicator(LocalReplicator::new(&store, OsClock::shared()));
//!
//! let shard = store.get(&ShardId::parse("acme", "payments")?).await?;
//! let version = shard.put("wf/payments/a/1", "started").await?;
//! let row = shard.get("wf/payments/a/1").await?.ok_or("just written")?;
//! assert_eq!((row.value.as_bytes(), row.upd), ("started".as_bytes(), version));
//!
//! // An ordinary database, which `sqlite3` opens: <root>/acme/payments.db.
//! assert!(store.shard_path(&ShardId::parse("acme", "payments")?).is_file());
//! store.close().await?;
//! # Ok(()) }
//! ```

#![forbid(unsafe_code)]

#[doc(hidden)]
pub mod admin;
#[doc(hidden)]
pub mod api;
#[doc(hidden)]
pub mod backup;
#[doc(hidden)]
pub mod blocking;
pub mod clock;
#[doc(hidden)]
pub mod cluster;
#[doc(hidden)]
pub mod collections;
pub mod config;
#[doc(hidden)]
pub mod disk;
mod embedded;
#[doc(hidden)]
pub mod memory;
pub mod node;
#[doc(hidden)]
pub mod replication;
#[cfg(test)]
#[path = "../tests/common/skip.rs"]
mod skip;
pub mod store;
#[doc(hidden)]
pub mod telemetry;
mod timers;
mod traces;
#[doc(hidden)]
pub mod transport;
mod web;

#[doc(inline)]
pub use outrigger_client::{self as client, Client, token, types};
use outrigger_client::{messagepack, text};
#[doc(hidden)]
pub use replication::QuorumReplicator;
#[doc(inline)]
pub use replication::{Decision, LocalReplicator, Replicator};
pub use store::{
    CROSS_NAMESPACE_KINDS, Error, Frame, IDLE_EVICT_AFTER, Manager, Shard, Store, copy_file, is_cross_namespace_prefix,
    ns_from_key, split_prefix,
};
pub use types::SENTINEL_ORG;
#[doc(hidden)]
pub use web::authorities;

/// Collects items of several layers under one public path: `store/mod.rs` re-exports `replicator` as `store::replicator`. The library
/// itself imports each item from the module that defines it.
mod released {
    /// Everything that a program needs to implement its own [`Replicator`](crate::Replicator).
    pub mod replicator {
        #[doc(inline)]
        pub use crate::replication::{Decision, Proposal, Replicator};
        pub use crate::store::update::Op;
        pub use crate::store::{Frame, Rejection, Subscriber};
    }
}

//! An async client of the socket of an Outrigger node.
//!
//! ```no_run
//! # async fn example() -> Result<(), outrigger_client::Error> {
//! use outrigger_client::{Cas, Client, Expect};
//!
//! let client = Client::builder("/run/outrigger/outrigger.sock").shard("acme", "payments")?.build();
//! let upd = client.put("wf/payments/a/1", "started").await?;
//! match client.cas("wf/payments/a/1", Expect::Upd(upd), "done").await? {
//!     Cas::Written(upd) => println!("version {upd}"),
//!     Cas::Mismatch(current) => println!("someone else wrote {current:?}"),
//! }
//! # Ok(()) }
//! ```
//!
//! One client keeps one connection and sends one request at a time over it. For concurrent requests, make several clients. A connection
//! that the node closed is opened again. A request is sent twice only if the node cannot have seen it the first time, or if it only reads.
//!
//! This crate brings no SQLite, Lua or allocator, so an application may have its own.

#![forbid(unsafe_code)]

mod client;
pub mod status;
#[doc(hidden)]
pub mod text;
pub mod token;

pub use client::*;
#[doc(inline)]
pub use outrigger_types as types;
#[doc(hidden)]
pub use outrigger_types::messagepack;

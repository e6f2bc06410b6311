//! The Unix socket, and the TCP port beside it: what applications talk to.
//!
//! ```text
//!   listener ──► dialect: RESP ──► resp/ ──┐
//!                         HTTP ──► http/ ──┼──► command ──► guest ──► service ──► replication ──► store
//!                                          └◄── error       └► gate: access (rules), limits
//! ```
//!
//! A dialect only turns bytes into a typed command and an answer into bytes; what a command means is told once, in
//! [`service`], and whether it is allowed in `guest`.

pub mod access;
mod admission;
mod attempts;
mod backup;
mod batch;
mod behind;
mod cancel;
mod catalog;
mod clear;
pub mod command;
mod dialect;
pub mod error;
mod gate;
mod glob;
mod guest;
mod http;
mod in_memory;
pub mod limits;
pub mod list;
mod listener;
mod local_copy;
mod locks;
pub(crate) mod messages;
mod metrics;
mod pages;
mod peers;
mod place;
mod port;
mod presence;
pub(crate) mod quota;
mod resp;
mod scratch;
pub mod service;
mod socket;
mod stream;
mod tls;
mod transact;
mod turns;
pub mod watch;

pub use admission::backlog::{REPLIES_BYTES_MAX, REPLIES_TOTAL_BYTES_MAX};
pub use admission::pool::INPUT_BYTES_MAX;
pub use backup::Copied;
pub use error::ApiError;
pub use gate::{Gate, TOKENS_REREAD_EVERY};
pub use in_memory::RespInMemory;
pub use listener::{CONNECTIONS_MAX, Config, REFUSALS_MAX, SOCKET_MODE, Server, serve};
pub use locks::is_lock;
pub(crate) use pages::{Destination, Upload};
pub(crate) use peers::Peers;
pub use place::Error;
pub use port::PortError;
#[doc(hidden)]
pub use resp::cut;
pub use service::{Service, ServiceConfig};

//! What applications talk to: the Unix socket, the TCP port beside it, and all that lies between a request and the replicator.
//!
//! ```text
//!   listening ──┬─► http ──┬─► access ──► execution ──► replication ──► store
//!               └─► resp ──┘
//! ```
//!
//! | folder | what it does |
//! | --- | --- |
//! | `listening/` | accepts connections, and detects the dialect of each |
//! | `http/`, `resp/` | the two dialects: bytes become commands, and answers become bytes |
//! | `access/` | checks each command against the access rules and its org's limits |
//! | `admission/` | bounds the memory and work in flight, at every stage of a request |
//! | `execution/` | carries out the commands that both dialects share, on one [`Service`] |
//! | `messages/` | delivers published messages, which are neither stored nor agreed on |
//! | `quota/` | bounds the size of single shards, and evicts from caches |
//!
//! The commands that only Redis has are in `resp/`, with their executor and scripts. Three files serve several folders: [`error`]
//! says how each dialect reports each failure, `metrics.rs` counts requests, and `glob.rs` matches Redis' patterns.

pub mod access;
mod admission;
pub mod error;
mod execution;
mod glob;
mod http;
mod listening;
pub(crate) mod messages;
mod metrics;
pub(crate) mod quota;
mod resp;

pub use access::authorizer::{Authorizer, TOKENS_REREAD_EVERY};
pub use access::limits;
pub use admission::backlog::{REPLIES_BYTES_MAX, REPLIES_TOTAL_BYTES_MAX};
pub use admission::pool::INPUT_BYTES_MAX;
pub use error::ApiError;
pub use execution::backup::Copied;
pub(crate) use execution::engine::{CopySettings, Engine, GroupParts, LogGroup, LogOutbox, LogRole, not_on_log};
pub use execution::locks::{PREFIX as LOCK_PREFIX, is_lock};
pub(crate) use execution::pages::{Destination, Upload};
pub(crate) use execution::peers::Peers;
pub(crate) use execution::service::PortHttp;
pub use execution::service::{Service, ServiceConfig};
pub use execution::{command, list, service, watch};
pub use listening::in_memory::RespInMemory;
pub use listening::listener::{CONNECTIONS_MAX, Config, REFUSALS_MAX, SOCKET_MODE, Server, serve};
pub use listening::port::PortError;
pub use listening::socket_file::Error;
#[doc(hidden)]
pub use resp::{cut, encode_key};

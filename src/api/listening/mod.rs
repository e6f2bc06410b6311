//! Accepts connections on the Unix socket and the TCP port, and hands each to its dialect.
//!
//! ```text
//!   socket_file ──┬─► listener ──► graceful_stream ──► tls, if the port has it ──► dialect ──► buffered_stream ──► HTTP or RESP
//!   port ─────────┘
//! ```
//!
//! `socket.rs` is a connection of either kind. `presence.rs` detects that its client has left, and `cancel.rs` that the node
//! stops. `in_memory.rs` serves Redis clients without a socket, for simulations.

pub(super) mod buffered_stream;
pub(super) mod cancel;
mod dialect;
mod graceful_stream;
pub(super) mod in_memory;
pub(super) mod listener;
pub(super) mod port;
pub(super) mod presence;
pub(super) mod socket;
pub(super) mod socket_file;
mod tls;

//! *Remote* shards: those that this node uses without a copy (rule 23 of docs/protocol.md).
//!
//! Keys are read and written by checks and rounds as anywhere, from the rows that the node remembers. For all that needs every row, or
//! every change, it turns to one replica:
//!
//! | for | this node | the replica |
//! | --- | --- | --- |
//! | one key | `reads.rs` | |
//! | lists, scans and counts | `lists.rs`, over `call.rs` | `server.rs` |
//! | watches, blocked pops and tracking | `follower.rs`, which keeps `interest.rs` | `subscriptions.rs` |

mod call;
pub(in crate::api) mod follower;
mod interest;
pub(super) mod lists;
mod messages;
mod reads;
mod server;
pub(super) mod state;
mod subscriptions;

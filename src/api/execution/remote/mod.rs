//! *Remote* shards: those that this node uses without a copy (rule 23 of docs/protocol.md).
//!
//! Keys are read and written by checks and rounds as anywhere, from the rows that the node remembers. For all that needs pages, every row,
//! or every change, it turns to one replica. Writes and scripts go to the shard's home (`executor/`).
//!
//! | for | this node | the replica |
//! | --- | --- | --- |
//! | one key | `reads.rs` | |
//! | Redis commands that read pages, or search keys | `commands.rs`, over `call.rs` | `server.rs` |
//! | lists, scans and counts | `lists.rs`, over `call.rs` | `server.rs` |
//! | watches, subscribers and tracking | `follower.rs`, which keeps `interest.rs`; `handover.rs` | `subscriptions.rs` |

mod call;
mod commands;
pub(in crate::api) mod follower;
mod handover;
mod interest;
pub(super) mod lists;
pub(in crate::api) mod messages;
mod reads;
mod server;
pub(super) mod state;
mod subscriptions;

pub(super) use self::call::without_copy_error;

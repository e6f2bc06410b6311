//! Pub/sub. Messages reach the subscribers on all nodes at most once, in each publisher's order. Nothing is stored or replicated.
//!
//! ```text
//!   publish ──► table ──┬─► mailbox of each subscriber here ──► its connection
//!                       └─► send queue of each peer with subscribers ──► relay ──► that peer's table ──► its mailboxes
//! ```
//!
//! Nodes announce to each other how many subscribers they have for each channel and pattern, so a message goes only where it is wanted. A
//! subscription is confirmed to its client once the peers know of it, so the client can then request a reply that another node publishes.
//!
//! Every voter forwards messages between its peers, and announces to each how many subscribers the others have. A message thus arrives by
//! several paths, and losing a voter or a link loses no message. Observers of a large cluster have no other way to reach each other.
//!
//! A node that loses the majority of the voters disconnects its subscribers, and acknowledges no message (`gaps.rs`).

mod causality;
mod duplicates;
mod gaps;
mod held;
mod hub;
mod mailbox;
mod queue;
mod reach;
mod relay;
mod remote;
mod routes;
mod send_queue;
mod table;

pub(super) use gaps::GapWatch;
pub(crate) use hub::Hub;
pub(super) use mailbox::{Mailbox, Publication};
pub(crate) use relay::{follow_peers, serve_peers};
pub(super) use table::{Topic, TopicKind};

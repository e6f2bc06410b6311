//! Published messages: at most once, in each publisher's order, to the subscribers on all nodes. Nothing is stored or agreed on.
//!
//! ```text
//!   publish ──► table ──┬─► mailbox of each subscriber here ──► its connection
//!                       └─► outlet of each peer with subscribers ──► relay ──► that peer's table ──► its mailboxes
//! ```
//!
//! Nodes tell each other how many subscribers they have of each channel and pattern, so a message goes only where it is wanted. A
//! client hears that it is subscribed once the peers know: it may then ask for a reply that another node publishes.
//!
//! Observers are not connected with each other. Every voter forwards between them, and tells each how many subscribers the others have.
//! So a message comes by several paths, and the loss of a voter loses none.

mod causality;
mod duplicates;
mod held;
mod hub;
mod mailbox;
mod queue;
mod relay;
mod remote;
mod routes;
mod send_queue;
mod table;

pub(crate) use hub::Hub;
pub(super) use mailbox::{Mailbox, Publication};
pub(crate) use relay::{follow_peers, serve_peers};
pub(super) use table::{By, Topic};

//! The socket from outside: real bytes over a real Unix socket, against a store with a local or a scripted replicator.

#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    clippy::indexing_slicing,
    reason = "a test's helpers may fail the test"
)]

mod access;
#[path = "../common/bank.rs"]
mod bank;
mod blocking;
mod by_hand;
mod clearing;
mod clients;
mod cluster;
mod collections;
mod databases;
mod edits;
mod expiry;
mod heavy;
mod http;
mod http_transactions;
mod large;
mod listening;
mod locks;
mod long_work;
mod neighbours;
mod openapi;
mod outcomes;
mod pipelines;
mod pubsub;
mod redis;
mod resp;
mod scripts;
mod standards;
mod strings;
mod support;
#[path = "../common/told.rs"]
mod told;
mod transactions;
mod typed;
mod watch;

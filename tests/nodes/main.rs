//! Whole nodes: real processes that are killed, stopped and restarted, and the commands and the client beside them.
//!
//! One program for all of these tests: each further one takes as long to link as many of them take to run.

#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    clippy::indexing_slicing,
    clippy::disallowed_methods,
    reason = "a test"
)]

mod backup;
#[path = "../common/bank.rs"]
mod bank;
mod bench;
mod by_hand;
mod cli;
mod client;
mod clocks;
#[path = "../common/mod.rs"]
mod common;
mod crash_consistency;
mod dev;
mod fake;
mod full_disks;
mod identity;
mod in_process;
mod large;
mod load;
mod local_writes;
mod locks;
mod messages;
mod one_worker;
mod operator;
mod outcomes;
mod placement;
mod processes;
mod rolling;
mod tcp;
mod telling;
mod tombstones;
mod transactions;
mod typed;
mod voters;
mod watching;

/// For tests that run nodes in this very process: metrics are the process's, not the node's.
static ALONE: tokio::sync::Mutex<()> = tokio::sync::Mutex::const_new(());

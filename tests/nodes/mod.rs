//! Whole nodes: real processes that are killed, stopped and restarted, and the commands and the client beside them.

mod backup;
mod behind;
mod bench;
mod by_hand;
mod caches;
mod checked_reads;
mod cleaning;
mod cli;
mod client;
mod clocks;
mod connections;
mod crash_consistency;
mod dev;
mod fake;
mod foundings;
mod fresh_reads;
mod full_disks;
mod hot_keys;
mod identity;
mod in_process;
mod large;
mod load;
mod local_writes;
mod locks;
mod memory;
mod messages;
mod monitoring;
mod newer_node;
mod observers;
mod one_worker;
mod outcomes;
mod peer_queries;
mod placement;
mod processes;
mod redis;
mod rolling;
mod self_description;
mod streams;
mod tcp;
mod tombstones;
mod transactions;
mod typed;
mod voters;
mod watching;

/// For tests that run nodes in this very process: metrics are the process's, not the node's.
static ALONE: tokio::sync::Mutex<()> = tokio::sync::Mutex::const_new(());

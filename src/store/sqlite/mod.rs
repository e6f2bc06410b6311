//! A shard file as SQLite sees it: tables, statements, connections.

pub(super) mod checksums;
pub(super) mod deletions;
pub(super) mod expiring_hashes;
pub(super) mod expiry_index;
pub(super) mod queries;
pub(super) mod read_latency;
pub(super) mod readers;
pub(super) mod schema;
pub(super) mod upserts;
pub(super) mod writer;

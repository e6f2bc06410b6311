//! What the log asks of the files that hold its rows.

use std::collections::BTreeSet;
use std::io;

use async_trait::async_trait;
use outrigger_types::{Ballot, Key, ShardId};

use crate::change::{Change, Row};

/// A node's rows.
#[async_trait]
pub trait Shards: Send + Sync + 'static {
    /// Shows these rows at one moment, except those of which it has a later version. A key without a row counts as deleted at
    /// its shard's GC floor. Waits while its files are too far behind, and has done nothing until then.
    async fn apply(&self, shard: &ShardId, rows: Vec<Row>);

    /// The log has got to this version. The cluster's [time](crate::Time) must not stay behind it, or every request would be late.
    fn reach(&self, version: Ballot);

    /// Makes all rows durable that were applied before the call. An error stops this voter, unless a file has [failed](Self::failed).
    async fn sync(&self) -> io::Result<()>;

    /// The same for the rows of one shard. It fails if the file is stuck.
    async fn sync_shard(&self, shard: &ShardId) -> io::Result<()>;

    /// Refuses clients' reads of the keys that these changes would alter, until the result is dropped.
    fn hide(&self, shard: &ShardId, changes: &[Change]) -> Box<dyn Send>;

    /// The shards whose files are damaged or gone.
    fn failed(&self) -> Vec<ShardId>;

    /// Sets such a file aside, and begins an empty one. Rows that are applied meanwhile may be dropped.
    async fn replace(&self, shard: &ShardId) -> io::Result<()>;

    /// Whether the shard's file has failed, or is being restored.
    fn lacks_rows(&self, shard: &ShardId) -> bool;

    /// While a shard is being restored, no client reads it.
    fn set_restoring(&self, shard: &ShardId, is_restoring: bool);

    /// False while a file takes no rows or lacks some, or the disk is full. Another voter then leads, if there is a healthy one.
    fn is_healthy(&self) -> bool;

    /// All shards that have rows, or have lost them.
    async fn list(&self) -> io::Result<Vec<ShardId>>;

    /// Some of the next rows in the order of their keys, deleted ones included. There are none at the end.
    /// It fails rather than leave out a row that was applied before the call.
    async fn rows_after(&self, shard: &ShardId, after: Option<Key>) -> io::Result<Vec<Row>>;

    /// The keys whose values span several rows, of which the shard lacks some.
    async fn torn_keys(&self, shard: &ShardId) -> io::Result<BTreeSet<Key>>;
}

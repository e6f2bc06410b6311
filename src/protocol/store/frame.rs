//! *Frames*: committed mutations, as replication delivers them to the store. A row changes in no other way.

use super::update::Op;
use crate::types::{Ballot, Key, ShardId};

/// One committed mutation.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Frame {
    /// Org and namespace.
    pub shard: ShardId,
    /// This node's count of committed frames: rises by at least one with every frame, also across restarts.
    pub seq: u64,
    /// Which key.
    pub key: Key,
    /// What happens to it.
    pub op: Op,
    /// The version that clients see.
    pub upd: Ballot,
    /// The ballot of the round that chose it: `upd`, unless a later round chose the same mutation again.
    pub ballot: Ballot,
}

/// Receives every committed frame of a node, in the order of commit, per key in the order of versions.
pub trait Subscriber: Send + Sync + 'static {
    /// Takes one frame; called from the replicator's own task, so it must not block. When it returns, reads on this
    /// node must see the frame.
    fn on_commit(&self, frame: &Frame);

    /// Takes frames of one shard that were agreed on together: no read on this node may see some of them and not the others. The default
    /// passes them on one by one, which does not ensure that. So a subscriber that serves reads, as the store does, has to override it.
    fn on_commit_together(&self, frames: &[Frame]) {
        frames.iter().for_each(|frame| self.on_commit(frame));
    }

    /// Takes frames that this node's rounds have chosen or found in a shard of which it has no copy, or whose file has failed. They
    /// are not all of the shard's frames, and may repeat.
    fn on_commit_without_copy(&self, _frames: &[Frame]) {}

    /// Another node has written this key for a client of this node, which has no copy of the shard and so gets no frame of the write.
    /// The client is answered after this returns.
    fn on_forwarded_write(&self, _shard: &ShardId, _key: &Key, _version: Ballot) {}

    /// All clients' keys of the shard were deleted by a flush of this version. Frames up to that version that still come do not count.
    /// Each key's deletion follows later, as a frame of its own.
    fn on_flush(&self, _shard: &ShardId, _version: Ballot) {}

    /// A write of this node keeps losing rounds on this key to other nodes. It must not block.
    fn on_contended(&self, _shard: &ShardId, _key: &Key) {}
}

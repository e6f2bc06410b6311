//! How large a key's value is, found out without reading a large one.
//!
//! A small row is read whole and stays in the cache, where the round that follows finds it. So the file is asked once for both.

use std::sync::atomic::Ordering;

use super::error::Error;
use super::manager::Manager;
use super::overlay::Eyes;
use super::queries::{self, Weighed};
use super::replicator::Op;
use super::room::Room;
use super::shard::Shard;
use super::shared::APPLY_BACKLOG_BYTES_MAX;
use crate::types::{Key, ShardId};

/// The largest value that is read to be weighed.
const READ_BYTES_MAX: u32 = 4 * 1024;

impl Manager {
    /// The bytes of the committed value, expired or not; 0 without one. None where only a closed or a slow file can tell.
    pub(crate) fn value_bytes(&self, shard: &ShardId, key: &Key) -> Option<usize> {
        let Some(state) = self.core.known(shard) else { return (!self.core.has_file(shard)).then_some(0) };
        match state.recall(key) {
            Some(known) => Some(known.row.map_or(0, |row| bytes_of(&row.op))),
            None if self.shared.pace.is_slow() => None,
            None => Some(self.core.opened(shard)?.value_bytes(key)),
        }
    }

    /// Whether values come faster than files take them, so that the store is on its way to being overloaded.
    pub(crate) fn is_falling_behind(&self) -> bool {
        self.shared.backlog.bytes.load(Ordering::Relaxed) >= APPLY_BACKLOG_BYTES_MAX / 4 && self.room() == Room::Plenty
    }
}

impl Shard {
    /// As [`Manager::value_bytes`], by the file. Blocking. A row that cannot be read weighs nothing: its round meets the fault.
    pub(crate) fn value_bytes(&self, key: &Key) -> usize {
        let inner = &self.inner;
        let (pending, moment) = inner.state.overlay.look(Eyes::Protocol, key);
        let weigh = |conn: &_| queries::weigh(conn, key, READ_BYTES_MAX).map_err(Error::sqlite("reading", &inner.path));
        let filed = match inner.check().and_then(|shared| shared.pace.read(|| inner.readers.lend()?.run(weigh))) {
            Ok(Weighed::Small(row)) => {
                inner.state.overlay.remember(moment, key, &row);
                row.map_or(0, |row| bytes_of(&row.op))
            }
            Ok(Weighed::Large(bytes)) => bytes,
            Err(_) => 0,
        };
        filed.max(pending.map_or(0, |pending| bytes_of(&pending.op)))
    }
}

fn bytes_of(op: &Op) -> usize {
    op.value().map_or(0, |value| value.as_bytes().len())
}

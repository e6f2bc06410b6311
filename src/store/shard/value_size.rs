//! Finds the size of a key's value without reading a large value, for admission control.
//!
//! A small row is read whole and stays in the cache, where the Paxos round of the write finds it. So one read of the file serves
//! both.

use super::Shard;
use crate::store::Error;
use crate::store::memory::overlay::Visibility;
use crate::store::sqlite::queries::{self, ValueSize};
use crate::store::update::Op;
use crate::types::Key;

/// The largest value that is read in full when its size is requested.
pub(super) const SMALL_VALUE_BYTES_MAX: u32 = 4 * 1024;

impl Shard {
    /// [`Shard::value_bytes`] without waiting. `None` if the row is not in memory and the file is closed or slow.
    pub(crate) fn value_bytes_without_waiting(&self, key: &Key) -> Option<usize> {
        match self.committed_in_memory(key) {
            Some(known) => Some(known.row.map_or(0, |row| bytes_of(&row.op))),
            None if self.context().read_latency.is_slow() => None,
            None => Some(self.if_open()?.value_bytes(key)),
        }
    }

    /// The bytes of the committed value. Blocking. An unreadable row counts as 0, and the round that follows reports
    /// the error.
    pub(crate) fn value_bytes(&self, key: &Key) -> usize {
        // `pending` is the key's committed frame in the overlay, if any. `file_version` identifies the file's state, so that `cache_row`
        // does not cache a row that has changed since. The result is the larger of the sizes in the overlay and in the file.
        let (pending, file_version) = self.state.overlay.lookup(Visibility::Committed, key);
        let query = |conn: &_| {
            queries::row_if_small(conn, key, SMALL_VALUE_BYTES_MAX).map_err(Error::sqlite("reading", self.path()))
        };
        let bytes_in_file = match self
            .check_usable()
            .and_then(|context| context.read_latency.read(|| self.file()?.reader()?.run(query)))
        {
            Ok(ValueSize::Small(row)) => {
                self.state.overlay.cache_row(file_version, key, &row);
                row.map_or(0, |row| bytes_of(&row.op))
            }
            Ok(ValueSize::Large(bytes)) => bytes,
            Err(_) => 0,
        };
        bytes_in_file.max(pending.map_or(0, |pending| bytes_of(&pending.op)))
    }
}

fn bytes_of(op: &Op) -> usize {
    op.value().map_or(0, |value| value.as_bytes().len())
}

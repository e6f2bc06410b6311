//! Reads the committed rows of many keys for the protocol, which needs all their versions, but can do without large values (rule 30 of
//! docs/protocol.md).

use super::reads::Reads;
use super::value_size::SMALL_VALUE_BYTES_MAX;
use crate::store::memory::cache::CacheLookup;
use crate::store::memory::overlay::{FileVersion, Visibility};
use crate::store::sqlite::queries::{self, ValueSize};
use crate::store::transaction::SMALL_BYTES_MAX;
use crate::store::{Error, Stored, StoredRow};
use crate::types::{Ballot, Key};

/// Which values of more than 4 KiB a read has to bring.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum LargeValues {
    /// All if they fit into a small transaction together, and otherwise none.
    IfFew,
    Never,
}

/// The rows of some keys. Values that are not wanted may be left empty.
pub(crate) struct BoundedRows {
    /// No value of these may be used that is [withheld](Self::withheld).
    pub(crate) stored: Vec<Stored>,
    /// The position and version of each value that is not small.
    large: Vec<(usize, Ballot)>,
    large_bytes: usize,
    large_bytes_max: usize,
}

impl BoundedRows {
    pub(crate) fn new(wanted: LargeValues) -> Self {
        let large_bytes_max = match wanted {
            LargeValues::IfFew => SMALL_BYTES_MAX,
            LargeValues::Never => 0,
        };
        Self { stored: Vec::new(), large: Vec::new(), large_bytes: 0, large_bytes_max }
    }

    /// The positions and versions of the values that an answer has to leave out.
    pub(crate) fn withheld(&self) -> &[(usize, Ballot)] {
        if self.withheld_bytes() > 0 { &self.large } else { &[] }
    }

    pub(crate) fn withheld_bytes(&self) -> usize {
        if self.large_bytes > self.large_bytes_max { self.large_bytes } else { 0 }
    }

    /// Adds a row that has its value.
    pub(crate) fn push(&mut self, stored: Stored) {
        let bytes = stored.row.as_ref().map_or(0, |row| row.op.value_bytes());
        self.push_with_length(stored, bytes);
    }

    fn push_with_length(&mut self, stored: Stored, bytes: usize) {
        if let Some(row) = stored.row.as_ref().filter(|_| bytes > SMALL_VALUE_BYTES_MAX as usize) {
            self.large.push((self.stored.len(), row.upd));
            self.large_bytes += bytes;
        }
        self.stored.push(stored);
    }

    /// A next value that is longer would be withheld.
    fn value_bytes_max(&self) -> u32 {
        let left = self.large_bytes_max.saturating_sub(self.large_bytes);
        u32::try_from(left).unwrap_or(u32::MAX).max(SMALL_VALUE_BYTES_MAX)
    }
}

impl Reads<'_> {
    /// Adds the key's committed row.
    pub(crate) fn add_to(&mut self, rows: &mut BoundedRows, key: &Key) -> Result<(), Error> {
        let (shard, mut omitted) = (self.shard, None);
        let row = shard.look_up(Visibility::Committed, key, |file_version| {
            let (row, omitted_bytes) = self.read_within(file_version, key, rows.value_bytes_max())?;
            omitted = row.as_ref().map(|row| row.ballot).zip(omitted_bytes);
            Ok(row)
        })?;
        let omitted = omitted.filter(|(ballot, _)| row.as_ref().is_some_and(|row| row.ballot == *ballot));
        let stored = Stored { row, floor: shard.gc_floor() };
        match omitted {
            Some((_, bytes)) => rows.push_with_length(stored, bytes as usize),
            None => rows.push(stored),
        }
        Ok(())
    }

    /// The file's row, and its value's length if that is left empty, because it has more than `bytes_max`.
    fn read_within(
        &mut self,
        file_version: FileVersion,
        key: &Key,
        bytes_max: u32,
    ) -> Result<(Option<StoredRow>, Option<u32>), Error> {
        let overlay = &self.shard.state.overlay;
        if let Some(header) = overlay.cached_header(file_version, key).filter(|(_, bytes)| *bytes > bytes_max) {
            return Ok(Some(header).unzip());
        }
        match self.query_file(file_version, |conn| queries::row_or_header(conn, key, bytes_max))? {
            Some(header) if header.1 > bytes_max => {
                overlay.cache_header(file_version, key, &header);
                Ok(Some(header).unzip())
            }
            whole => {
                let row = whole.map(|(row, _)| row);
                overlay.cache_row(file_version, key, &row);
                Ok((row, None))
            }
        }
    }

    /// Whether the versions of these keys lie behind so many bytes of the file that reading them takes long. Caches the small rows.
    pub(crate) fn are_slow_to_read<'k>(&mut self, mut keys: impl Iterator<Item = &'k Key>) -> bool {
        let (overlay, mut unread_bytes) = (&self.shard.state.overlay, 0);
        keys.any(|key| {
            let (pending, file_version) = overlay.lookup(Visibility::Committed, key);
            if pending.is_none_or(|pending| !pending.is_newer_than_file())
                && matches!(overlay.cached_row(file_version, key), CacheLookup::Miss)
                && overlay.cached_header(file_version, key).is_none()
            {
                match self.query_file(file_version, |conn| queries::row_if_small(conn, key, SMALL_VALUE_BYTES_MAX)) {
                    Ok(ValueSize::Small(row)) => overlay.cache_row(file_version, key, &row),
                    Ok(ValueSize::Large(bytes)) => unread_bytes += bytes,
                    // The read that follows reports it.
                    Err(_) => {}
                }
            }
            unread_bytes > SMALL_BYTES_MAX
        })
    }
}

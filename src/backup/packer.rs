//! Splits the rows of one shard into chunks, and seals the chunks that the previous backup does not have. Every function here blocks.
//!
//! Chunking is content-defined: whether a chunk ends at a row depends on that row alone, so a change moves no other chunk's boundaries. New
//! chunks are buffered until the shard is read to its end, because a slow object store must not hold a read transaction open, and with it
//! the shard's WAL.
//!
//! To *seal* a chunk is to turn it into the object that is uploaded (`seal.rs`). A *run* makes one backup, and a *history* is all the
//! backups of one cluster (`format.rs`).

use std::collections::HashMap;
use std::fs::File;
use std::os::unix::fs::FileExt as _;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;

use super::error::BackupError;
use super::format::{BackupId, CHUNK_ROWS_MAX, ChunkName, ChunkRows, FORMAT, SavedChunk, SavedRow};
use super::scratch;
use super::seal::Keyring;
use crate::blocking::BlockingDrop;
use crate::clock::ClockOffset;
use crate::types::{Key, Value, ValueType};

/// The mean size of a chunk before it is compressed.
const CHUNK_BYTES_MEAN: u64 = 256 * 1024;
/// A chunk ends once it reaches this many bytes.
const CHUNK_BYTES_SOFT_MAX: usize = 2 * 1024 * 1024;
/// New chunks beyond this many bytes are buffered in a file.
const WAITING_IN_MEMORY_BYTES_MAX: usize = 4 * 1024 * 1024;

/// What all packers of a run share.
pub(super) struct PackerContext {
    pub(super) keyring: Arc<Keyring>,
    pub(super) history: BackupId,
    pub(super) backup_id: BackupId,
    /// The directory for buffer files.
    pub(super) scratch: PathBuf,
    /// The number in the name of the run's next new chunk.
    pub(super) next_number: AtomicU64,
}

/// Where a new chunk is buffered.
pub(super) enum Spooled {
    Memory(Bytes),
    File { file: Arc<BlockingDrop<File>>, at: u64, bytes: usize },
}

impl Spooled {
    pub(super) fn read(self) -> Result<Bytes, BackupError> {
        match self {
            Self::Memory(object) => Ok(object),
            Self::File { file, at, bytes } => {
                let mut object = vec![0; bytes];
                let unread = |why| BackupError::Failed(format!("cannot read a backup's scratch file: {why}"));
                file.read_exact_at(&mut object, at).map_err(unread)?;
                Ok(object.into())
            }
        }
    }
}

/// Takes the rows of one shard in key order.
pub struct ChunkPacker {
    packing: Arc<PackerContext>,
    /// The shard's chunks in the previous backup, by hash.
    known: HashMap<Bytes, SavedChunk>,
    /// The rows of the chunk that is being filled.
    rows: ChunkRows,
    row_bytes: usize,
    /// All of the shard's chunks so far, whether reused or new.
    pub(super) chunks: Vec<SavedChunk>,
    /// The chunks that have to be uploaded.
    pub(super) new: Vec<(ChunkName, Spooled)>,
    memory_bytes: usize,
    /// The buffer file and its length.
    file: Option<(Arc<BlockingDrop<File>>, u64)>,
}

impl ChunkPacker {
    pub(super) fn new(packing: Arc<PackerContext>, known: HashMap<Bytes, SavedChunk>) -> Self {
        let (rows, chunks, new) = Default::default();
        Self { packing, known, rows, row_bytes: 0, chunks, new, memory_bytes: 0, file: None }
    }

    /// Adds a row whose expiry is already a wall-clock date, and not in the cluster's time, so that no clock offset applies.
    pub fn push(&mut self, key: Key, value: Value) -> Result<(), BackupError> {
        self.add(SavedRow::new(key, Some(value), ClockOffset::NONE))
    }

    pub(super) fn add(&mut self, row: SavedRow) -> Result<(), BackupError> {
        let is_last = ends_chunk(&row);
        self.row_bytes += row.bytes();
        self.rows.0.push(row);
        if is_last || self.row_bytes >= CHUNK_BYTES_SOFT_MAX || self.rows.0.len() == CHUNK_ROWS_MAX {
            self.finish_chunk()?;
        }
        Ok(())
    }

    /// Ends the chunk that is being filled.
    pub(super) fn finish_chunk(&mut self) -> Result<(), BackupError> {
        let rows = std::mem::take(&mut self.rows);
        self.row_bytes = 0;
        if rows.0.is_empty() {
            return Ok(());
        }
        let content = rmp_serde::to_vec(&rows).map_err(BackupError::failed)?;
        let PackerContext { keyring: keys, history, backup_id: run, next_number, .. } = &*self.packing;
        let hash = keys.hash(&content);
        if let Some(known) = self.known.remove(&hash) {
            self.chunks.push(known);
            return Ok(());
        }
        let name = ChunkName { backup_id: *run, number: next_number.fetch_add(1, Ordering::Relaxed) };
        // The object gets the newest format version that any of its rows needs.
        let object = keys.seal(
            &name.object_name(*history),
            &content,
            rows.0.iter().map(SavedRow::format).fold(FORMAT, u8::max),
        )?;
        // Count the rows for the manifest. A `SavedRow` is (key, value, type, expiry).
        let internal = rows.0.iter().filter(|row| row.0.is_internal()).count() as u64;
        let (bytes, keys) = (object.len() as u64, rows.0.len() as u64 - internal);
        let streams = rows.0.iter().filter(|row| row.2 == ValueType::Stream).count() as u64;
        self.chunks.push(SavedChunk { name, hash, bytes, keys, internal_rows: internal, streams });
        let spooled = self.spool(object)?;
        self.new.push((name, spooled));
        Ok(())
    }

    /// Buffers a sealed chunk: in memory while it fits, and otherwise at the end of the buffer file.
    fn spool(&mut self, object: Bytes) -> Result<Spooled, BackupError> {
        let (directory, bytes) = (&self.packing.scratch, object.len());
        if self.memory_bytes + bytes <= WAITING_IN_MEMORY_BYTES_MAX {
            self.memory_bytes += bytes;
            return Ok(Spooled::Memory(object));
        }
        scratch::check_free_space(directory, bytes)?;
        let (file, at) = match self.file.take() {
            Some(begun) => begun,
            None => (Arc::new(scratch::unlinked_file(directory, |file, _| Ok(file))?), 0),
        };
        file.write_all_at(&object, at)
            .map_err(|error| BackupError::file("write a scratch file in", directory, &error))?;
        self.file = Some((Arc::clone(&file), at + bytes as u64));
        Ok(Spooled::File { file, at, bytes })
    }
}

/// Whether a chunk ends at this row. The probability is the row's share of a mean chunk. The size is rounded, so that the result stays the
/// same when a value grows a little.
fn ends_chunk(row: &SavedRow) -> bool {
    // The multiplication spreads the checksums of sequential keys.
    let boundary_hash = u64::from(crc32c::crc32c(row.0.as_str().as_bytes())).wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 32;
    boundary_hash % CHUNK_BYTES_MEAN < row.bytes().next_power_of_two() as u64
}

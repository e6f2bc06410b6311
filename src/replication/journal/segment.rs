//! A *segment*, one file of the journal: how it is created, appended to, and read back after a restart.
//!
//! Its space is reserved in advance, so it holds numbered batches one after the other, then zeros. A batch, by byte offset:
//!
//! ```text
//!   0        4        8        12       16               24
//!   | magic  | length | crc32c |  zero  |  batch number  | entries … | padding to 8 |
//! ```
//!
//! The checksum covers number and entries. Integers are little-endian. Reading stops at the first bad batch. If no good batch follows, that
//! is the normal end, or a write that a crash cut short. If one does, the segment is damaged.

use std::path::{Path, PathBuf};

use memchr::memmem::Finder;
use serde::Serializer;
use serde::de::DeserializeOwned;

use super::blocks::LastBlock;
use super::{Durability, JournalError, full_or_io, io};
use crate::disk::{self, BLOCK_BYTES, Disk, File};
use crate::messagepack;
use crate::replication::register::{Entry, PackedWriter};

const MAGIC: [u8; 4] = *b"OUTJ";
const PREFIX_BYTES: usize = 24;
const ALIGNMENT: usize = 8;
/// An estimate of an entry's size, to preallocate a batch's buffer.
const USUAL_ENTRY_BYTES: usize = 320;
/// Batch numbers stay far below this. Anything with a higher number is not a batch.
const NUMBER_MAX: u64 = u64::MAX / 2;

/// How far ahead of a small batch zeros are written. ext4 and XFS mark reserved blocks as unwritten. The first write to each block
/// clears that flag, so its sync also has to write file system metadata, and takes about twice as long. Writing zeros ahead clears the
/// flags of many blocks in one sync.
const ZEROED_BYTES: u64 = 256 * 1024;
/// Zeros are written ahead only of batches up to this size. For a larger one, writing its blocks twice costs more than the zeros save.
const SMALL_BATCH_BYTES_MAX: usize = 32 * 1024;
/// The largest batch that bypasses the page cache. That needs an aligned copy, which for a larger batch would keep too much memory.
const UNCACHED_BYTES_MAX: usize = 256 * 1024;

/// A segment that is no longer written.
#[derive(Debug)]
pub(super) struct Closed {
    pub(super) path: PathBuf,
    /// The number of its first batch.
    pub(super) first: u64,
    pub(super) bytes: u64,
}

/// The segment being written.
#[derive(Debug)]
pub(super) struct Segment {
    path: PathBuf,
    file: Box<dyn File>,
    first: u64,
    /// The offset at which the next batch is written.
    end: u64,
    /// The offset up to which zeros were written ahead; see `ZEROED_BYTES`.
    zeroed: u64,
    /// The contents of the last, partly filled block. A write that bypasses the page cache covers whole blocks, so it must repeat them.
    /// `None` once the file has refused such writes.
    last_block: Option<LastBlock>,
    capacity: u64,
}

impl Segment {
    /// Makes a segment whose first batch will be `first`, with `capacity` bytes of disk reserved.
    pub(super) fn create(disk: &dyn Disk, directory: &Path, first: u64, capacity: u64) -> Result<Self, JournalError> {
        let path = directory.join(file_name(first));
        // A file of this name can only be left over from a run that wrote no batch.
        let file = disk.create(&path).map_err(full_or_io("create", &path))?;
        // A failed sync is never retried on the same data: the next attempt truncates the file, which holds no batch.
        if let Err(error) = file.reserve(capacity).and_then(|()| file.sync()) {
            // Free the reserved space if possible. The file stays, because the node header may already name it.
            let _ = disk.create(&path);
            return Err(full_or_io("reserve space in", &path)(error));
        }
        disk.sync_directory(directory).map_err(io("sync", directory))?;
        Ok(Self { path, file, first, end: 0, zeroed: 0, last_block: Some(LastBlock::default()), capacity })
    }

    pub(super) fn is_empty(&self) -> bool {
        self.end == 0
    }

    pub(super) fn has_capacity(&self, bytes: usize) -> bool {
        self.end + bytes as u64 <= self.capacity
    }

    pub(super) fn bytes(&self) -> u64 {
        self.capacity
    }

    pub(super) fn first(&self) -> u64 {
        self.first
    }

    #[cfg(test)]
    pub(super) fn end(&self) -> u64 {
        self.end
    }

    /// This segment with its file wrapped, so that a test can inject faults.
    #[cfg(test)]
    pub(super) fn with_wrapped_file(self, wrap: impl FnOnce(Box<dyn File>) -> Box<dyn File>) -> Self {
        Self { file: wrap(self.file), ..self }
    }

    /// Appends an encoded batch, and syncs it if `durability` asks for that.
    pub(super) fn write(&mut self, batch: &[u8], durability: Durability) -> Result<(), JournalError> {
        let is_synced = durability == Durability::Fsync;
        if !(is_synced && self.write_uncached(batch).map_err(full_or_io("write", &self.path))?) {
            self.file.write_at(batch, self.end).map_err(full_or_io("write", &self.path))?;
        }
        if is_synced {
            self.file.sync().map_err(io("sync", &self.path))?;
        }
        self.end += batch.len() as u64;
        self.last_block.iter_mut().for_each(|last| last.advance(batch));
        Ok(())
    }

    /// Writes the batch directly, bypassing the page cache. Returns false if it has to go through the page cache instead.
    fn write_uncached(&mut self, batch: &[u8]) -> std::io::Result<bool> {
        let block_start = |at: u64| at - at % BLOCK_BYTES as u64;
        // A last block that is reserved only in part would make the file longer.
        let (end, end_max) = (self.end + batch.len() as u64, block_start(self.capacity));
        let fits = batch.len() <= UNCACHED_BYTES_MAX && end <= end_max;
        let Some(last) = self.last_block.as_mut().filter(|_| fits) else { return Ok(false) };
        // If a small batch passes the zeroed region, zero the next stretch in the same write; see `ZEROED_BYTES`.
        let mut zeros = 0;
        if end > self.zeroed && batch.len() <= SMALL_BATCH_BYTES_MAX {
            self.zeroed = (end + 1).next_multiple_of(ZEROED_BYTES).min(end_max);
            zeros = usize::try_from(self.zeroed - end).unwrap_or_default();
        }
        let is_written = self.file.write_blocks(last.padded_write(batch, zeros), block_start(self.end))?;
        // The file does not support such writes: do not try again.
        self.last_block.take_if(|_| !is_written);
        Ok(is_written)
    }

    pub(super) fn close(self) -> Closed {
        Closed { path: self.path, first: self.first, bytes: self.capacity }
    }
}

fn file_name(first: u64) -> String {
    format!("journal-{first:016x}.log")
}

/// The bytes of one batch.
pub(super) fn encode(number: u64, entries: &[Entry]) -> Result<Vec<u8>, JournalError> {
    let mut batch = Vec::with_capacity((entries.len() + 1) * USUAL_ENTRY_BYTES);
    batch.resize(PREFIX_BYTES, 0);
    PackedWriter(&mut batch).entries(entries).map_err(|error| JournalError::Encoding(error.to_string()))?;
    seal(number, batch)
}

/// The same for a batch that is one string of bytes.
pub(super) fn encode_bytes(number: u64, bytes: &[u8]) -> Result<Vec<u8>, JournalError> {
    let mut batch = Vec::with_capacity(bytes.len() + 2 * PREFIX_BYTES);
    batch.resize(PREFIX_BYTES, 0);
    let written = rmp_serde::Serializer::new(&mut batch).serialize_bytes(bytes);
    written.map_err(|error| JournalError::Encoding(error.to_string()))?;
    seal(number, batch)
}

/// Fills in the prefix, for which the batch has room, and pads it.
fn seal(number: u64, mut batch: Vec<u8>) -> Result<Vec<u8>, JournalError> {
    let length = batch.len() - PREFIX_BYTES;
    let length_field = u32::try_from(length).map_err(|_| JournalError::Encoding(format!("{length} bytes at once")))?;
    let body = batch.get(PREFIX_BYTES..).unwrap_or_default();
    let prefix = [
        MAGIC.as_slice(),
        &length_field.to_le_bytes(),
        &checksum(number, body).to_le_bytes(),
        &[0; 4],
        &number.to_le_bytes(),
    ]
    .concat();
    batch.splice(..PREFIX_BYTES, prefix);
    batch.resize(batch.len().next_multiple_of(ALIGNMENT), 0);
    Ok(batch)
}

pub(super) fn checksum(number: u64, body: &[u8]) -> u32 {
    crc32c::crc32c_append(crc32c::crc32c(&number.to_le_bytes()), body)
}

/// A segment read back.
#[derive(Debug)]
pub(super) struct Scanned<B> {
    pub(super) path: PathBuf,
    pub(super) first: u64,
    /// The entries of each good batch, from `first` on.
    pub(super) batches: Vec<B>,
    pub(super) damage: Option<String>,
    /// The highest number of a good batch that follows the damage. 0 if there is none.
    highest_after_damage: u64,
    bytes: u64,
}

impl<B> Scanned<B> {
    /// The number that follows its last good batch.
    pub(super) fn next_number(&self) -> u64 {
        self.first + self.batches.len() as u64
    }

    /// A number above that of every batch in the segment.
    pub(super) fn unused_number(&self) -> u64 {
        self.next_number().max(self.highest_after_damage.saturating_add(1))
    }

    pub(super) fn close(self) -> Closed {
        Closed { path: self.path, first: self.first, bytes: self.bytes }
    }
}

/// The segments of a directory, in order: the number of each one's first batch, and its file.
pub(super) fn find(disk: &dyn Disk, directory: &Path) -> Result<Vec<(u64, PathBuf)>, JournalError> {
    let mut paths = Vec::new();
    for name in disk.names(directory).map_err(io("list", directory))? {
        let number = name.strip_prefix("journal-").and_then(|rest| rest.strip_suffix(".log"));
        let first = number.and_then(|hex| u64::from_str_radix(hex, 16).ok());
        // Each number has exactly one file name. Another spelling of the same number is not a journal file.
        if let Some(first) = first.filter(|first| *first <= NUMBER_MAX && file_name(*first) == name) {
            paths.push((first, directory.join(name)));
        }
    }
    paths.sort();
    Ok(paths)
}

/// Reads a segment from the disk, after syncing whatever a dead process left in the page cache.
pub(super) fn read<B: DeserializeOwned>(
    disk: &dyn Disk,
    path: PathBuf,
    first: u64,
) -> Result<Scanned<B>, JournalError> {
    let file = disk.open(&path).map_err(io("open", &path))?;
    sync_and_drop_cache(&*file).map_err(io("sync", &path))?;
    let bytes = disk::read(&*file).map_err(io("read", &path))?;
    scan(path, first, &bytes)
}

/// Syncs what a dead process may have written to a file without a sync, and drops the cached pages so that reads come from the disk.
pub(super) fn sync_and_drop_cache(file: &dyn File) -> std::io::Result<()> {
    file.sync()?;
    file.forget_cached();
    Ok(())
}

/// Decodes a segment's batches up to the first bad one. That is damage if a good batch follows, and otherwise just the end.
fn scan<B: DeserializeOwned>(path: PathBuf, first: u64, bytes: &[u8]) -> Result<Scanned<B>, JournalError> {
    let (mut at, mut batches, mut damage) = (0, Vec::new(), None);
    let mut expected = first;
    while let Some(found) = find_at(bytes, at) {
        if found.number != expected {
            damage = Some(format!("{}: batch {} where {expected} belongs", path.display(), found.number));
            break;
        }
        let Ok(entries) = messagepack::decode(found.body) else {
            return Err(JournalError::Newer { path, what: "a batch" });
        };
        batches.push(entries);
        expected += 1;
        at += found.length;
    }
    let later = later_batches(bytes, at, expected);
    if let Some((nearest, _)) = later {
        let path = path.display();
        damage.get_or_insert_with(|| {
            format!("{path}: batch {expected} at byte {at} is damaged, yet batch {nearest} follows it")
        });
    }
    let highest_after_damage = later.map_or(0, |(_, highest)| highest);
    Ok(Scanned { path, first, batches, damage, highest_after_damage, bytes: bytes.len() as u64 })
}

/// A batch whose checksum is right.
struct ValidBatch<'a> {
    number: u64,
    body: &'a [u8],
    /// Its size in the file, with prefix and padding.
    length: usize,
}

/// The batch at offset `at`, if a complete one with the right checksum is there.
fn find_at(bytes: &[u8], at: usize) -> Option<ValidBatch<'_>> {
    let (magic, rest) = bytes.get(at..)?.split_first_chunk::<4>()?;
    let (length, rest) = rest.split_first_chunk::<4>()?;
    let (sum, rest) = rest.split_first_chunk::<4>()?;
    let (_, rest) = rest.split_first_chunk::<4>()?;
    let (number, rest) = rest.split_first_chunk::<8>()?;
    if *magic != MAGIC {
        return None;
    }
    let length = u32::from_le_bytes(*length) as usize;
    let body = rest.get(..length)?;
    let number = u64::from_le_bytes(*number);
    if number > NUMBER_MAX || checksum(number, body) != u32::from_le_bytes(*sum) {
        return None;
    }
    Some(ValidBatch { number, body, length: (PREFIX_BYTES + length).next_multiple_of(ALIGNMENT) })
}

/// The numbers of the nearest and the highest good batch at or after `at` that are not before `expected`.
fn later_batches(bytes: &[u8], mut at: usize, expected: u64) -> Option<(u64, u64)> {
    let mut found: Option<(u64, u64)> = None;
    // Search with memmem: most of a segment is zeros, and checking every eighth byte takes a second in a test build.
    let magic = Finder::new(&MAGIC);
    while let Some(next) = bytes.get(at..).and_then(|rest| magic.find(rest)) {
        at += next;
        let batch = if at.is_multiple_of(ALIGNMENT) { find_at(bytes, at) } else { None };
        if let Some(ValidBatch { number, length, .. }) = batch.filter(|batch| batch.number >= expected) {
            found = Some(found.map_or((number, number), |(nearest, highest)| (nearest, highest.max(number))));
            at += length;
        } else {
            at += 1;
        }
    }
    found
}

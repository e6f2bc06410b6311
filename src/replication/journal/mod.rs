//! The journal: what makes a vote survive. One per node, for all shards together: a batch of entries is one checksummed
//! write and one `fdatasync`.
//!
//! ```text
//!  <data>/.outrigger/lock            held while a process has the directory open
//!                    node            the disk's identity, in two checksummed slots                 header.rs
//!                    journal-…N.log  segments of batches, preallocated                             segment.rs
//!
//!  segment:  [batch n][batch n+1]...[zeros]       batch: magic · length · checksum · number · entries (MessagePack)
//! ```
//!
//! Batches are numbered without a gap, and batch *n+1* is written only after the sync of batch *n* has returned. So a
//! bad batch that is followed by a good one was once acknowledged. That is damage, which is reported and never skipped.
//! A bad last batch is a torn write that was never acknowledged, and is cut off. If it was acknowledged after all, the
//! peers remember a higher position (last batch number) of this disk, and say so when they connect.
//!
//! The header records the first batch still needed and the newest segment, so a segment that is missing from either end is detected like
//! one from the middle. Opening syncs each file before relying on it: a process may have died between its write and the sync.
//!
//! A write that finds the disk full may leave its batch behind, torn or complete. It must be retried before any other, at the same offset.
//!
//! After any other failed write, and after every failed sync, the journal is *poisoned*: it takes no more writes. `writer.rs` records that
//! in the header, because what the page cache now claims to hold may not be on the disk, and no later process can tell.
//!
//! A damaged or poisoned disk is *fenced*: it must not vote under its id again. It may *start over* under a new id.

mod blocks;
mod header;
mod log;
mod segment;
mod unconverted;
mod writer;

#[cfg(test)]
mod tests;

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

pub use header::Header;
pub(crate) use log::{has_leftover_files, open_for_log, remove_leftover_mark};
pub use outrigger_protocol::replication::journal::Recovered;
pub(super) use outrigger_protocol::replication::journal::Replay;
pub(crate) use unconverted::UnconvertedJournal;
pub use writer::{JournalWriter, Submission, WriterEvent};

use serde::de::DeserializeOwned;

use super::register::{Durable, Entry, Lsn};
use crate::disk::{self, Disk, Lock, OsDisk};
use crate::types::{Ballot, StorageId};

/// The journal's directory within the data directory. It is not a valid org name.
pub const DIRECTORY: &str = ".outrigger";

/// If the disk is too full for a new segment, creating it is retried with at most this size.
pub const SEGMENT_BYTES_FALLBACK: u64 = 1024 * 1024;

/// A new segment takes at most the free space divided by this: several segments exist at once, and the shard files need space too.
const FREE_SPACE_DIVISOR: u64 = 12;
/// However little space is free, a segment may take this much. It holds a few hundred deletions.
const SPACE_ALLOWANCE_BYTES_MIN: u64 = 128 * 1024;

/// Where a batch has to be before it counts as durable.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Durability {
    /// The disk: survives power loss.
    Fsync,
    /// The kernel: survives the process.
    Os,
}

/// Bytes preallocated for each segment, by default.
pub const SEGMENT_BYTES: u64 = 32 * 1024 * 1024;
/// The usual size of an observer's segments. It is small because its disk is its application's. Its shard files are synced more often for it.
const OBSERVER_SEGMENT_BYTES: u64 = 4 * 1024 * 1024;

/// How a journal behaves.
#[derive(Debug, Clone)]
pub struct JournalConfig {
    /// The data directory.
    pub data_dir: PathBuf,
    /// Bytes preallocated for each segment; a larger batch gets a segment of its own size.
    pub segment_bytes: u64,
    /// What an append waits for.
    pub durability: Durability,
    /// Where the files are.
    pub disk: Arc<dyn Disk>,
    /// Whether a disk that must not vote any more starts over under a new id, so that the other voters can replace the old
    /// one with it. If there are no other voters, it stays fenced.
    pub may_start_over: bool,
}

impl JournalConfig {
    /// The defaults, at `data_dir`.
    #[must_use]
    pub fn at(data_dir: impl AsRef<Path>) -> Self {
        let data_dir = data_dir.as_ref().to_owned();
        Self {
            data_dir,
            segment_bytes: SEGMENT_BYTES,
            durability: Durability::Fsync,
            disk: OsDisk::shared(),
            may_start_over: false,
        }
    }
}

/// Why the journal cannot go on.
#[derive(Debug, Clone, thiserror::Error)]
pub enum JournalError {
    /// Another process has the data directory.
    #[error("{0} is in use by another process; give each node a data directory of its own")]
    Locked(PathBuf),
    /// The path to the journal contains a symbolic link.
    #[error(
        "{0} is a symbolic link, and none is followed inside the data directory: let [node] data_dir itself be one, or mount a \
         volume there"
    )]
    Linked(PathBuf),
    /// The disk is full. Nothing of this batch counts as written, and the same batch has to be retried.
    #[error("no room for the journal in {path}: {source}")]
    Full {
        path: PathBuf,
        /// What the system said.
        source: Arc<std::io::Error>,
    },
    /// The system refused something; after a write or sync that failed, nothing more is written.
    #[error("{doing} {path}: {source}")]
    Io {
        /// What was tried.
        doing: &'static str,
        path: PathBuf,
        /// What the system said.
        source: Arc<std::io::Error>,
    },
    /// The node header is there and cannot be read.
    #[error(
        "{0}: the node header is gone, or neither slot of it is readable; this disk no longer knows what it promised. \
         Restore the file, or move the data directory away to start as a new disk"
    )]
    HeaderLost(PathBuf),
    /// The data is intact, but this version cannot read it.
    #[error("{path}: {what} is of a later version; start the version that wrote it")]
    Newer { path: PathBuf, what: &'static str },
    /// Entries could not be encoded.
    #[error("encoding a journal batch: {0}")]
    Encoding(String),
}

/// Makes a function that wraps an I/O error with what was being done, and to which file.
fn io(doing: &'static str, path: &Path) -> impl FnOnce(std::io::Error) -> JournalError {
    let path = path.to_owned();
    move |source| JournalError::Io { doing, path, source: Arc::new(source) }
}

/// Like `io`, but a full disk becomes `JournalError::Full`, which may be retried.
fn full_or_io(doing: &'static str, path: &Path) -> impl FnOnce(std::io::Error) -> JournalError {
    move |source| match disk::is_full(&source) {
        true => JournalError::Full { path: path.to_owned(), source: Arc::new(source) },
        false => io(doing, path)(source),
    }
}

/// An open journal.
#[derive(Debug)]
pub struct Journal {
    config: JournalConfig,
    directory: PathBuf,
    header: Header,
    /// The closed segments, oldest first.
    segments: Vec<segment::Closed>,
    /// `None` until the first batch, so that a node on a full disk still starts, and reports the problem when it has to write.
    current: Option<segment::Segment>,
    next_number: u64,
    /// The failure after which nothing more may be written.
    poisoned: Option<JournalError>,
    /// Set through the [`JournalWriter`].
    is_of_observer: Arc<AtomicBool>,
    /// The size of the first batch after the last rotation, which repeats all that is still needed. `None` until that batch is written.
    repeated_bytes: Option<u64>,
    _lock: Lock,
}

/// What a start reads from a data directory. `B` is a batch.
struct FoundJournal<B> {
    directory: PathBuf,
    lock: Lock,
    header: Header,
    scanned: Vec<segment::Scanned<B>>,
    /// Set if an earlier run has fenced the disk, or if batches are missing or corrupt.
    damage: Option<String>,
}

impl<B: DeserializeOwned> FoundJournal<B> {
    fn read(config: &JournalConfig, fresh_storage_id: u64) -> Result<Self, JournalError> {
        let directory = config.data_dir.join(DIRECTORY);
        if config.disk.is_link(&directory).map_err(io("inspect", &directory))? {
            return Err(JournalError::Linked(directory));
        }
        disk::create_directory(&*config.disk, &directory).map_err(io("create", &directory))?;
        let lock = lock(&*config.disk, &directory, &config.data_dir)?;
        let files = segment::find(&*config.disk, &directory)?;
        let header = Header::open(&*config.disk, &directory, fresh_storage_id, !files.is_empty())?;
        let scanned = read_needed(&*config.disk, &directory, files, &header)?;
        let damage = header.fenced().map(str::to_owned).or_else(|| find_damage(&directory, &scanned, &header));
        Ok(Self { directory, lock, header, scanned, damage })
    }

    /// Goes on after the last batch. A damaged disk is fenced.
    fn resume(self, config: JournalConfig, ceiling: Ballot) -> Result<Journal, JournalError> {
        let Self { directory, lock, mut header, scanned, damage } = self;
        let next_number = first_unused_number(&scanned, &header);
        header.begin_boot(ceiling, next_number - 1, damage)?;
        // A segment is named after its first batch. So one that never got a complete batch will be overwritten by the next: leave it out.
        let segments = scanned.into_iter().filter(|segment| segment.first < next_number);
        let segments = segments.map(segment::Scanned::close).collect();
        Ok(Journal { segments, next_number, ..Journal::empty(config, directory, header, lock) })
    }
}

impl FoundJournal<Vec<Entry>> {
    fn replay(&self) -> Replay {
        let mut replay = Replay::default();
        self.scanned.iter().flat_map(|segment| &segment.batches).for_each(|entries| replay.apply(entries));
        replay
    }
}

impl Journal {
    /// Opens the journal of a data directory, or makes it; reads everything back. `fresh_storage_id` becomes the disk's id if it is new, or
    /// has to start over.
    pub fn open(config: JournalConfig, fresh_storage_id: u64) -> Result<(Self, Recovered), JournalError> {
        let mut found = FoundJournal::<Vec<Entry>>::read(&config, fresh_storage_id)?;
        if found.header.is_of_log() {
            return Err(JournalError::Newer { path: found.directory.join(Header::NAME), what: "the node header" });
        }
        // Replay all readable entries. A damaged disk then starts over under a new id if it may, and otherwise opens fenced.
        let replay = found.replay();
        if let Some(why) = found.damage.take_if(|_| config.may_start_over) {
            drop(found.scanned);
            return Self::start_over(
                config,
                found.directory,
                found.lock,
                &found.header,
                fresh_storage_id,
                &why,
                replay,
            );
        }
        let mut recovered = replay.finish(found.header.ceiling());
        recovered.damage.clone_from(&found.damage);
        Ok((found.resume(config, recovered.restored.ceiling)?, recovered))
    }

    fn empty(config: JournalConfig, directory: PathBuf, header: Header, lock: Lock) -> Self {
        Self {
            config,
            directory,
            header,
            segments: Vec::new(),
            current: None,
            next_number: 1,
            poisoned: None,
            is_of_observer: Arc::default(),
            repeated_bytes: Some(0),
            _lock: lock,
        }
    }

    /// Starts over as a new disk that has promised nothing. It keeps only the chosen records, which are valid whichever node holds
    /// them, and the local writes of this node's clients.
    fn start_over(
        config: JournalConfig,
        directory: PathBuf,
        lock: Lock,
        old_header: &Header,
        fresh_storage_id: u64,
        why: &str,
        replay: Replay,
    ) -> Result<(Self, Recovered), JournalError> {
        tracing::error!(why, given_up = %old_header.storage_id(), "this disk must not vote: it starts over as another one");
        move_aside(&*config.disk, &directory, old_header.storage_id())?;
        let mut header = Header::create(&*config.disk, &directory, fresh_storage_id, Some(why))?;
        if old_header.is_of_log() {
            header.give_to_log();
        }
        header.begin_boot(Ballot::ZERO, 0, None)?;
        let Recovered { chosen, outbox, .. } = replay.finish(Ballot::ZERO);
        let mut journal = Self::empty(config, directory, header, lock);
        let local_writes: Vec<_> =
            outbox.iter().map(|(address, write)| Entry::Local(address.clone(), write.clone())).collect();
        if !local_writes.is_empty() {
            journal.append(&local_writes, Lsn(0))?;
        }
        Ok((journal, Recovered { chosen, outbox, ..Recovered::default() }))
    }

    /// This disk's identity.
    #[must_use]
    pub fn header(&self) -> &Header {
        &self.header
    }

    /// To change what this disk remembers of its peers.
    pub fn header_mut(&mut self) -> &mut Header {
        &mut self.header
    }

    /// The number of the last durable batch.
    #[must_use]
    pub fn position(&self) -> u64 {
        self.next_number - 1
    }

    /// Bytes of all segments.
    #[must_use]
    pub fn bytes(&self) -> u64 {
        let current = self.current.as_ref().map_or(0, segment::Segment::bytes);
        self.segments.iter().map(|closed| closed.bytes).sum::<u64>() + current
    }

    /// The size of a segment if the disk has plenty of free space.
    pub(super) fn segment_bytes(&self) -> u64 {
        self.config.segment_bytes
    }

    /// How many segments are closed.
    #[must_use]
    pub fn closed_segments(&self) -> usize {
        self.segments.len()
    }

    /// Writes one batch and makes it durable. `lsn`, a log sequence number, is the caller's count of entries up to the end of this batch.
    /// It is not stored, only returned in the `Durable`.
    pub fn append(&mut self, entries: &[Entry], lsn: Lsn) -> Result<Durable, JournalError> {
        self.write(&segment::encode(self.next_number, entries)?)?;
        #[expect(clippy::disallowed_methods, reason = "the one place where a sync has returned")]
        Ok(Durable::synced(lsn))
    }

    /// Writes the encoded batch that has the next number.
    fn write(&mut self, batch: &[u8]) -> Result<(), JournalError> {
        if let Some(error) = &self.poisoned {
            return Err(error.clone());
        }
        let durability = self.config.durability;
        let current = match &mut self.current {
            Some(current) if current.has_capacity(batch.len()) => current,
            _ => self.begin_segment(batch.len())?,
        };
        let written = current.write(batch, durability);
        written.inspect_err(|error| {
            if !matches!(error, JournalError::Full { .. }) {
                self.poisoned = Some(error.clone());
            }
        })?;
        self.next_number += 1;
        self.repeated_bytes.get_or_insert(batch.len() as u64);
        Ok(())
    }

    /// Begins a new segment with at least `bytes_min` bytes, so that the earlier segments can be deleted once nothing in them is needed.
    pub fn rotate(&mut self, bytes_min: usize) -> Result<(), JournalError> {
        self.repeated_bytes = None;
        self.begin_segment(bytes_min).map(drop)
    }

    /// Makes an empty segment with at least `bytes_min` bytes the current one, and closes the previous one.
    fn begin_segment(&mut self, bytes_min: usize) -> Result<&mut segment::Segment, JournalError> {
        let next = match self.current.take() {
            Some(current) if current.is_empty() && current.has_capacity(bytes_min) => current,
            // A segment is named after its first batch. So the new file has the same name as an empty segment's, and replaces it.
            Some(too_small) if too_small.is_empty() => {
                drop(too_small);
                self.create_segment(bytes_min)?
            }
            // Close it first. Even a failed attempt may leave the new file behind, and no batch may then go into the older segment.
            Some(written) => {
                self.segments.push(written.close());
                self.create_segment(bytes_min)?
            }
            None => self.create_segment(bytes_min)?,
        };
        Ok(self.current.insert(next))
    }

    /// Creates the next segment's file, with at least `bytes_min` bytes. It is smaller than configured on an observer, or if free space is short.
    fn create_segment(&mut self, bytes_min: usize) -> Result<segment::Segment, JournalError> {
        let free_bytes = self.config.disk.free_bytes(&self.directory).unwrap_or(u64::MAX);
        let allowance = (free_bytes / FREE_SPACE_DIVISOR).max(SPACE_ALLOWANCE_BYTES_MIN);
        // Small segments would have an observer repeat many waiting local writes for few new ones.
        let observer_bytes = OBSERVER_SEGMENT_BYTES.max(self.repeated_bytes.unwrap_or(0));
        let role_bytes_max = if self.is_of_observer.load(Ordering::Relaxed) { observer_bytes } else { u64::MAX };
        let bytes = self.config.segment_bytes.min(role_bytes_max).min(allowance).max(bytes_min as u64);
        let create = |bytes| segment::Segment::create(&*self.config.disk, &self.directory, self.next_number, bytes);
        let created = match create(bytes) {
            // A small segment lasts for a while, and leaves some of the remaining space to the shard files.
            Err(JournalError::Full { .. }) => create(SEGMENT_BYTES_FALLBACK.min(bytes).max(bytes_min as u64)),
            created => created,
        }?;
        self.header.begin_segment(self.next_number)?;
        Ok(created)
    }

    /// Deletes every segment that begins before batch `number`. Everything in them must be durable in its shard, or
    /// have been journalled again since.
    pub fn drop_before(&mut self, number: u64) -> Result<(), JournalError> {
        if self.segments.first().is_none_or(|oldest| oldest.first >= number) {
            return Ok(());
        }
        let kept = self.segments.iter().map(|closed| closed.first).find(|first| *first >= number);
        let current = self.current.as_ref().map(segment::Segment::first);
        // Update the header first: a crash may bring back any of the files that are being removed.
        self.header.keep_from(kept.or(current).unwrap_or(self.next_number))?;
        while let Some(closed) = self.segments.first().filter(|closed| closed.first < number) {
            self.config.disk.remove(&closed.path).map_err(io("remove", &closed.path))?;
            self.segments.remove(0);
        }
        self.config.disk.sync_directory(&self.directory).map_err(io("sync", &self.directory))
    }

    /// The number that the next batch will have.
    #[must_use]
    pub fn next_number(&self) -> u64 {
        self.next_number
    }
}

/// Why a node stops voting if its journal [is gone](is_gone).
pub(crate) const GONE: &str =
    "its data directory, or the journal in it, was deleted or moved away; put it back if you can, and restart the node";

/// Whether the header of an open journal, or all of its segments, have been unlinked. Writes to them would still succeed. If the
/// check itself fails, the files count as present.
pub(crate) fn is_gone(disk: &dyn Disk, data_dir: &Path, has_batches: bool) -> bool {
    let directory = data_dir.join(DIRECTORY);
    matches!(disk.kind(&directory.join(Header::NAME)), Ok(None))
        || (has_batches && segment::find(disk, &directory).is_ok_and(|segments| segments.is_empty()))
}

/// Moves the header and segments of the old disk identity aside, for an operator to inspect.
fn move_aside(disk: &dyn Disk, directory: &Path, old_id: StorageId) -> Result<(), JournalError> {
    let aside = directory.join(format!("given-up-{old_id}"));
    disk::create_directory(disk, &aside).map_err(io("create", &aside))?;
    for (_, path) in segment::find(disk, directory)? {
        let Some(name) = path.file_name() else { continue };
        disk.rename(&path, &aside.join(name)).map_err(io("rename", &path))?;
    }
    // Move the header last: as long as it is in place, it says that this disk must not vote.
    let header = directory.join(Header::NAME);
    disk.rename(&header, &aside.join(Header::NAME)).map_err(io("rename", &header))?;
    disk.sync_directory(&aside).map_err(io("sync", &aside))?;
    disk.sync_directory(directory).map_err(io("sync", directory))
}

/// Reads the segments that are still needed, and removes the others, which a crash brought back or which were never removed.
fn read_needed<B: DeserializeOwned>(
    disk: &dyn Disk,
    directory: &Path,
    files: Vec<(u64, PathBuf)>,
    header: &Header,
) -> Result<Vec<segment::Scanned<B>>, JournalError> {
    let kept_from = header.kept_from().unwrap_or(0);
    let (obsolete, needed): (Vec<_>, Vec<_>) = files.into_iter().partition(|(first, _)| *first < kept_from);
    for (_, path) in &obsolete {
        disk.remove(path).map_err(io("remove", path))?;
    }
    if !obsolete.is_empty() {
        disk.sync_directory(directory).map_err(io("sync", directory))?;
    }
    needed.into_iter().map(|(first, path)| segment::read(disk, path, first)).collect()
}

/// The number for the next batch. It is above every number that was seen, even behind damage, so that no new segment overwrites an old one.
fn first_unused_number<B>(segments: &[segment::Scanned<B>], header: &Header) -> u64 {
    let after_segments = segments.iter().map(segment::Scanned::unused_number).chain(header.kept_from()).max();
    after_segments.unwrap_or(1).max(header.position().saturating_add(1))
}

/// Describes what is missing or corrupt in a journal, if anything.
fn find_damage<B>(directory: &Path, segments: &[segment::Scanned<B>], header: &Header) -> Option<String> {
    let mut expected = header.kept_from();
    for scanned in segments {
        if let Some(missing) = expected.filter(|expected| *expected != scanned.first) {
            let path = scanned.path.display();
            return Some(format!("{path} begins at batch {} where {missing} belongs", scanned.first));
        }
        if scanned.damage.is_some() {
            return scanned.damage.clone();
        }
        expected = Some(scanned.next_number());
    }
    // The segments that were found are contiguous. Check against the header that none is missing at the end.
    let is_missing = |newest: &u64| {
        let is_needed = header.kept_from().is_none_or(|kept_from| kept_from <= *newest);
        is_needed && segments.iter().all(|scanned| scanned.first < *newest)
    };
    if let Some(newest) = header.newest_segment().filter(is_missing) {
        return Some(format!("{}: the segment that begins at batch {newest} is gone", directory.display()));
    }
    let (last, position) = (expected.unwrap_or(1).saturating_sub(1), header.position());
    (last < position).then(|| format!("the journal ends at batch {last}, its header knows of {position}"))
}

fn lock(disk: &dyn Disk, directory: &Path, data_dir: &Path) -> Result<Lock, JournalError> {
    let path = directory.join("lock");
    disk.lock(&path).map_err(io("lock", &path))?.ok_or_else(|| JournalError::Locked(data_dir.to_owned()))
}

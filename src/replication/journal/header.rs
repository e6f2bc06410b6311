//! The node header: a disk's identity and other small durable state.
//!
//! The file holds two *copies* of it. A change is written to the older copy, synced, and then written to the other. So whatever was
//! acknowledged is there twice, and survives a torn write or one damaged copy.
//!
//! ```text
//!   copy (64 KiB, twice):  magic · checksum · length · generation · body (MessagePack map)
//! ```

use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

use super::segment::{checksum, sync_and_drop_cache};
use super::{JournalError, full_or_io, io};
use crate::cluster::memory::PeerDiskRecords;
use crate::cluster::protocol::ProtocolLevel;
use crate::disk::{Disk, File};
use crate::messagepack;
use crate::types::{Ballot, StorageId};

const MAGIC: &[u8; 8] = b"OUTRNODE";
const COPY_BYTES: usize = 64 * 1024;
/// The size of a copy's magic (8), checksum (4), length (4) and generation (8).
const PREFIX_BYTES: usize = 24;
const FIRST_FORMAT: u16 = 1;
/// The format of a header whose protocol level has been raised. Builds without protocol levels refuse it. Until then a header keeps
/// `FIRST_FORMAT`, so that they can still read it.
const FORMAT: u16 = 2;
/// The format of a disk that belongs to the Raft log, or has promised its data to it. Releases up to 0.5.0 refuse it.
const LOG_FORMAT: u16 = 3;

/// What a copy stores. The field names are part of the file format.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
struct HeaderBody {
    format: u16,
    storage_id: StorageId,
    /// How often the directory was opened.
    boot: u64,
    /// A bound on the ballots that this disk has promised or accepted, as of the last start.
    ceiling: Ballot,
    /// Always 1, and never read. It stays because it is part of the file format.
    epoch: u64,
    /// The number of the last journal batch, as of the last start.
    position: u64,
    /// The first batch that is still needed. 0 in a header that predates this field.
    #[serde(default)]
    kept_from: u64,
    /// The first batch of the newest segment. 0 if there is no segment.
    #[serde(default)]
    newest_segment: u64,
    /// Why this disk is fenced and must not vote, if it is.
    #[serde(default, rename = "barred")]
    fenced: Option<String>,
    /// Set, with the evidence, if the node is known to have had another disk before this one.
    #[serde(default, rename = "displaced")]
    replaces_earlier_disk: Option<String>,
    /// The disk votes only under a configuration that the cluster has stored. With a header that predates this field, it
    /// also votes under that of the configuration file.
    #[serde(default)]
    needs_configuration: bool,
    /// The epoch as of which the disk was caught up on all shards that its node replicates. 0 if it never was, and `None` in a
    /// header that predates this field.
    #[serde(default, rename = "level")]
    caught_up_epoch: Option<u64>,
    /// What this node remembers of its peers' disks, to detect one that comes back with less than it had.
    #[serde(default)]
    peers: PeerDiskRecords,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    protocol_level: Option<ProtocolLevel>,
    /// The journal is still that of an earlier release, although the format is the log's.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    is_unconverted: bool,
}

impl HeaderBody {
    fn of_empty_journal(&self, kept_from: u64, fenced: Option<String>) -> Self {
        Self { kept_from, position: kept_from - 1, newest_segment: 0, fenced, is_unconverted: false, ..self.clone() }
    }
}

/// The node header of an open data directory.
#[derive(Debug)]
pub struct Header {
    path: PathBuf,
    file: Box<dyn File>,
    /// Counts the copy writes. The copy with the higher generation is the newer.
    generation: u64,
    body: HeaderBody,
}

impl Header {
    /// Its file's name.
    pub(super) const NAME: &str = "node";

    /// Reads the header of `directory`, or makes one for a new disk: one without a journal.
    pub(super) fn open(
        disk: &dyn Disk,
        directory: &Path,
        fresh_storage_id: u64,
        has_journal: bool,
    ) -> Result<Self, JournalError> {
        let path = directory.join(Self::NAME);
        if disk.kind(&path).map_err(io("look for", &path))?.is_some() {
            return Self::read(disk, path);
        }
        if has_journal {
            return Err(JournalError::HeaderLost(path));
        }
        Self::create(disk, directory, fresh_storage_id, None)
    }

    pub(super) fn read(disk: &dyn Disk, path: PathBuf) -> Result<Self, JournalError> {
        let file = disk.open(&path).map_err(io("open", &path))?;
        // Sync what a crashed process may have left unsynced, and drop the cached pages, so that the copies are read from the disk.
        sync_and_drop_cache(&*file).map_err(io("sync", &path))?;
        match [0, 1].into_iter().filter_map(|copy| read_copy(&*file, copy)).max_by_key(|(generation, _)| *generation) {
            Some((_, body)) if body.format > LOG_FORMAT => Err(JournalError::Newer { path, what: "the node header" }),
            Some((_, body)) if body.protocol_level > Some(ProtocolLevel::NEWEST) => {
                Err(JournalError::Newer { path, what: "the protocol level" })
            }
            Some((generation, mut body)) => {
                body.peers.required = body.protocol_level.unwrap_or_default();
                Ok(Self { path, file, generation, body })
            }
            None => Err(JournalError::HeaderLost(path)),
        }
    }

    /// Creates the header of a new disk. If that replaces a disk which must not vote any more, `replaces_earlier_disk` says why. The
    /// file has a temporary name until it is complete and durable, so a header that exists was once written in full.
    pub(super) fn create(
        disk: &dyn Disk,
        directory: &Path,
        fresh_storage_id: u64,
        replaces_earlier_disk: Option<&str>,
    ) -> Result<Self, JournalError> {
        let (path, unfinished) = (directory.join(Self::NAME), directory.join("node.new"));
        let file = disk.create(&unfinished).map_err(io("create", &unfinished))?;
        // Reserve all its space now: a full disk must not keep a node from recording that it may not vote.
        file.reserve(2 * COPY_BYTES as u64).map_err(io("reserve space in", &unfinished))?;
        let body = HeaderBody {
            format: FIRST_FORMAT,
            storage_id: StorageId(fresh_storage_id),
            boot: 0,
            ceiling: Ballot::ZERO,
            epoch: 1,
            position: 0,
            kept_from: 1,
            newest_segment: 0,
            fenced: None,
            replaces_earlier_disk: replaces_earlier_disk.map(str::to_owned),
            needs_configuration: true,
            caught_up_epoch: Some(0),
            peers: PeerDiskRecords::default(),
            protocol_level: None,
            is_unconverted: false,
        };
        let mut header = Self { path: unfinished, file, generation: 0, body };
        header.write()?;
        disk.rename(&header.path, &path).map_err(io("rename", &header.path))?;
        header.path = path;
        disk.sync_directory(directory).map_err(io("sync", directory))?;
        Ok(header)
    }

    /// Records a start of the node, with the ceiling, position and `damage` that its journal showed. `damage` replaces the stored reason
    /// for fencing, so the caller must pass that reason on if the disk is fenced already.
    pub(super) fn begin_boot(
        &mut self,
        ceiling: Ballot,
        position: u64,
        damage: Option<String>,
    ) -> Result<(), JournalError> {
        self.body.boot += 1;
        self.body.ceiling = self.body.ceiling.max(ceiling);
        self.body.position = self.body.position.max(position);
        self.body.fenced = damage;
        self.write()
    }

    /// This disk's id.
    #[must_use]
    pub fn storage_id(&self) -> StorageId {
        self.body.storage_id
    }

    /// How often the directory was opened.
    #[must_use]
    pub fn boot(&self) -> u64 {
        self.body.boot
    }

    /// The highest ceiling (the bound on the ballots that this disk has voted on) noted here; the journal may hold a higher one.
    #[must_use]
    pub fn ceiling(&self) -> Ballot {
        self.body.ceiling
    }

    /// The last batch noted here; the journal may hold later ones.
    #[must_use]
    pub fn position(&self) -> u64 {
        self.body.position
    }

    /// The first batch that is still needed, if that is known.
    pub(super) fn kept_from(&self) -> Option<u64> {
        (self.body.kept_from > 0).then_some(self.body.kept_from)
    }

    /// The batch that the newest segment begins with, if there is a segment.
    pub(super) fn newest_segment(&self) -> Option<u64> {
        (self.body.newest_segment > 0).then_some(self.body.newest_segment)
    }

    /// Notes that batches before this one are no longer needed.
    pub(super) fn keep_from(&mut self, number: u64) -> Result<(), JournalError> {
        self.body.kept_from = number;
        self.write()
    }

    /// Notes that there is a segment that begins with this batch.
    pub(super) fn begin_segment(&mut self, number: u64) -> Result<(), JournalError> {
        if self.body.newest_segment == number {
            return Ok(());
        }
        let before = std::mem::replace(&mut self.body.newest_segment, number);
        self.write().inspect_err(|_| self.body.newest_segment = before)
    }

    /// Why this disk must not vote, if so.
    #[must_use]
    pub(crate) fn fenced(&self) -> Option<&str> {
        self.body.fenced.as_deref()
    }

    /// The evidence that the node had another disk before this one, if there is any.
    #[must_use]
    pub(crate) fn replaces_earlier_disk(&self) -> Option<&str> {
        self.body.replaces_earlier_disk.as_deref()
    }

    /// Whether the disk votes only under a configuration that the cluster has stored, and not under that of the configuration file.
    #[must_use]
    pub fn needs_configuration(&self) -> bool {
        self.body.needs_configuration
    }

    /// Records durably that the node had another disk before this one, and how that is known.
    pub(crate) fn mark_as_replacement(&mut self, why: &str) -> Result<(), JournalError> {
        self.body.replaces_earlier_disk = Some(why.to_owned());
        self.write()
    }

    /// Whether this disk was caught up as of `epoch` when the previous process stopped.
    #[must_use]
    pub(crate) fn was_caught_up(&self, epoch: u64) -> bool {
        // A header that predates this field has long been in use, unless this is its first start.
        self.body.caught_up_epoch.map_or(self.body.boot > 1, |recorded| recorded == epoch)
    }

    /// The epoch as of which the disk was caught up. 0 if it never was, and `None` if the header does not say.
    pub(in crate::replication) fn caught_up_epoch(&self) -> Option<u64> {
        self.body.caught_up_epoch
    }

    /// Records durably that the disk is caught up as of this epoch.
    pub fn set_caught_up(&mut self, epoch: u64) -> Result<(), JournalError> {
        self.body.caught_up_epoch = Some(epoch);
        self.write()
    }

    /// What is remembered of the peers' disks.
    #[must_use]
    pub fn peers(&self) -> &PeerDiskRecords {
        &self.body.peers
    }

    /// Makes what is remembered of the peers' disks durable. `peers.required` is the protocol level, which is stored in a field of its own.
    pub fn set_peers(&mut self, peers: PeerDiskRecords) -> Result<(), JournalError> {
        if let Some(level) = peers.required.if_raised() {
            (self.body.format, self.body.protocol_level) = (FORMAT, Some(level));
        }
        self.body.peers = peers;
        self.write()
    }

    /// The disk's id and boot count according to the header in `directory`, if there is one. Begins no boot.
    pub(crate) fn last_boot(disk: &dyn Disk, directory: &Path) -> Result<Option<(StorageId, u64)>, JournalError> {
        let path = directory.join(Self::NAME);
        if matches!(disk.kind(&path), Ok(None)) {
            return Ok(None);
        }
        Self::read(disk, path).map(|header| Some((header.storage_id(), header.boot())))
    }

    /// Fences this disk: records durably that it must not vote.
    pub fn fence(&mut self, why: &str) -> Result<(), JournalError> {
        self.body.fenced = Some(why.to_owned());
        self.write()
    }

    /// Whether only the Raft log may use this disk.
    pub(super) fn is_of_log(&self) -> bool {
        self.body.format == LOG_FORMAT
    }

    /// It is written with the next change.
    pub(super) fn give_to_log(&mut self) {
        self.body.format = LOG_FORMAT;
    }

    /// Whether its journal is one of agreement on each key.
    pub(super) fn is_unconverted(&self) -> bool {
        self.body.is_unconverted || (!self.is_of_log() && self.body.boot > 0)
    }

    /// Durably makes earlier releases refuse this disk. Its journal stays.
    pub(super) fn begin_conversion(&mut self) -> Result<(), JournalError> {
        if !self.body.is_unconverted {
            (self.body.format, self.body.is_unconverted) = (LOG_FORMAT, true);
            self.write().inspect_err(|_| self.body.is_unconverted = false)?;
        }
        Ok(())
    }

    /// Durably drops all batches before this one, and makes the journal the log's.
    pub(super) fn end_conversion(&mut self, first_batch: u64) -> Result<(), JournalError> {
        self.body = HeaderBody { format: LOG_FORMAT, ..self.body.of_empty_journal(first_batch, None) };
        self.write()
    }

    /// Makes this the header of the `other` disk, for a journal that begins with this batch.
    pub(super) fn copy(&mut self, other: &Self, first_batch: u64, damage: Option<String>) -> Result<(), JournalError> {
        self.body = HeaderBody { format: FORMAT, ..other.body.of_empty_journal(first_batch, damage) };
        self.write()
    }

    /// Writes both copies, the older first. The second is written only once the first is on disk.
    fn write(&mut self) -> Result<(), JournalError> {
        let body = rmp_serde::to_vec_named(&self.body).map_err(|error| JournalError::Encoding(error.to_string()))?;
        if body.len() > COPY_BYTES - PREFIX_BYTES {
            return Err(JournalError::Encoding(format!("a node header of {} bytes", body.len())));
        }
        self.write_older_copy(&body)?;
        self.write_older_copy(&body)
    }

    fn write_older_copy(&mut self, body: &[u8]) -> Result<(), JournalError> {
        let generation = self.generation + 1;
        let mut copy = Vec::with_capacity(PREFIX_BYTES + body.len());
        copy.extend_from_slice(MAGIC);
        let length = u32::try_from(body.len()).unwrap_or(u32::MAX);
        copy.extend_from_slice(&checksum(generation, body).to_le_bytes());
        copy.extend_from_slice(&length.to_le_bytes());
        copy.extend_from_slice(&generation.to_le_bytes());
        copy.extend_from_slice(body);
        let at = (generation % 2) * COPY_BYTES as u64;
        self.file.write_at(&copy, at).map_err(full_or_io("write", &self.path))?;
        // Advance only after the write: a retry after a torn write must not touch the other copy.
        self.generation = generation;
        self.file.sync().map_err(io("sync", &self.path))
    }
}

/// The generation and body of copy 0 or 1. `None` if the copy is unreadable or damaged.
fn read_copy(file: &dyn File, copy: u64) -> Option<(u64, HeaderBody)> {
    let mut prefix = [0; PREFIX_BYTES];
    let at = copy * COPY_BYTES as u64;
    file.read_at(&mut prefix, at).ok()?;
    let (magic, rest) = prefix.split_first_chunk::<8>()?;
    let (sum, rest) = rest.split_first_chunk::<4>()?;
    let (length, rest) = rest.split_first_chunk::<4>()?;
    let (generation, _) = rest.split_first_chunk::<8>()?;
    let length = u32::from_le_bytes(*length) as usize;
    if magic != MAGIC || length > COPY_BYTES - PREFIX_BYTES {
        return None;
    }
    let mut body = vec![0; length];
    file.read_at(&mut body, at + PREFIX_BYTES as u64).ok()?;
    let generation = u64::from_le_bytes(*generation);
    if checksum(generation, &body) != u32::from_le_bytes(*sum) {
        return None;
    }
    Some((generation, messagepack::decode(&body).ok()?))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::disk::OsDisk;

    fn open(dir: &tempfile::TempDir) -> Result<Header, JournalError> {
        Header::open(&OsDisk, dir.path(), 8, false)
    }

    /// Overwrites a few bytes in the body of a copy.
    fn corrupt(header: &Header, copy: u64) {
        header.file.write_at(b"harm", copy * COPY_BYTES as u64 + 30).unwrap();
    }

    /// Regression: the last change was in one copy only, so damage to that copy restored older state, such as the right to vote.
    #[test]
    fn one_damaged_copy_loses_nothing() {
        for copy in [0, 1] {
            let dir = tempfile::tempdir().unwrap();
            let mut header = Header::open(&OsDisk, dir.path(), 7, false).unwrap();
            header.begin_boot(Ballot(10), 1, None).unwrap();
            header.fence("its disk forgot").unwrap();
            corrupt(&header, copy);
            let mut again = open(&dir).unwrap();
            assert_eq!((again.storage_id(), again.ceiling(), again.boot()), (StorageId(7), Ballot(10), 1));
            assert_eq!(again.fenced(), Some("its disk forgot"));
            // This write restores the damaged copy, so the other one may be damaged next. Only damage to both loses the header.
            again.keep_from(5).unwrap();
            corrupt(&header, 1 - copy);
            assert_eq!(open(&dir).unwrap().kept_from(), Some(5));
            corrupt(&header, copy);
            assert!(matches!(open(&dir), Err(JournalError::HeaderLost(_))));
        }
    }

    /// Regression: with an empty or missing header, a disk that had made promises was taken for a new one.
    #[test]
    fn a_lost_header_is_not_a_new_disk() {
        let dir = tempfile::tempdir().unwrap();
        let header = Header::open(&OsDisk, dir.path(), 7, false).unwrap();
        std::fs::File::options().write(true).truncate(true).open(&header.path).unwrap();
        assert!(matches!(open(&dir), Err(JournalError::HeaderLost(_))));
        std::fs::remove_file(&header.path).unwrap();
        assert!(matches!(Header::open(&OsDisk, dir.path(), 8, true), Err(JournalError::HeaderLost(_))));
    }

    /// Regression: the very first write was made in place. If a crash tore it, the node could not start without an operator.
    #[test]
    fn a_header_that_was_never_finished_is_made_anew() {
        let dir = tempfile::tempdir().unwrap();
        std::fs::write(dir.path().join("node.new"), b"OUTRNODE torn").unwrap();
        assert_eq!(open(&dir).unwrap().storage_id(), StorageId(8));
    }

    /// Regression: a node that restarted at the wrong moment assumed that it was caught up, though that was not recorded.
    #[test]
    fn a_disk_counts_as_caught_up_only_for_the_epoch_that_is_recorded() {
        let dir = tempfile::tempdir().unwrap();
        let mut header = open(&dir).unwrap();
        header.begin_boot(Ballot(10), 1, None).unwrap();
        assert!(!header.was_caught_up(1));
        header.begin_boot(Ballot(10), 1, None).unwrap();
        // A second start does not make a disk count as caught up.
        assert!(!open(&dir).unwrap().was_caught_up(1), "a disk that never caught up must not count as caught up");
        header.set_caught_up(3).unwrap();
        assert_eq!([1, 3, 4].map(|epoch| open(&dir).unwrap().was_caught_up(epoch)), [false, true, false]);
        // A header from an earlier version has no `caught_up_epoch`. It counts as caught up, except on its first start.
        header.body.caught_up_epoch = None;
        header.write().unwrap();
        assert!(open(&dir).unwrap().was_caught_up(1));
        header.body.boot = 1;
        assert!(!header.was_caught_up(1));
        // A disk that replaces this one inherits nothing.
        let other = Header::create(&OsDisk, dir.path(), 9, Some("it has forgotten")).unwrap();
        assert_eq!(
            [1, 3].map(|epoch| other.was_caught_up(epoch)),
            [false, false],
            "a new disk must not count as caught up"
        );
    }

    #[test]
    fn only_a_raised_protocol_level_shuts_earlier_builds_out() {
        let dir = tempfile::tempdir().unwrap();
        let reopened_at = |level| {
            let mut peers = PeerDiskRecords::default();
            peers.required = level;
            open(&dir).unwrap().set_peers(peers).unwrap();
            open(&dir).map(|header| (header.body.format, header.peers().required))
        };
        assert_eq!(reopened_at(ProtocolLevel::BASE).unwrap(), (1, ProtocolLevel::BASE));
        assert_eq!(reopened_at(ProtocolLevel::NEWEST).unwrap(), (2, ProtocolLevel::NEWEST));
        assert!(matches!(reopened_at(ProtocolLevel(999)), Err(JournalError::Newer { .. })));
    }

    /// Regression: the format number was written but never checked.
    #[test]
    fn a_header_of_a_later_format_is_refused() {
        let dir = tempfile::tempdir().unwrap();
        let mut header = open(&dir).unwrap();
        header.body.format = LOG_FORMAT + 1;
        header.write().unwrap();
        assert!(matches!(open(&dir), Err(JournalError::Newer { .. })));
    }
}

//! The journal of an earlier release, while its data is converted for the Raft log. Blocking.

use std::io;

use super::log::mark_leftover_files;
use super::{
    DIRECTORY, FoundJournal, Header, Journal, JournalConfig, JournalError, Recovered, first_unused_number, lock,
};
use crate::disk::{self, Lock};
use crate::replication::register::{Entry, Lsn};

pub(crate) struct UnconvertedJournal {
    config: JournalConfig,
    header: Header,
    next_number: u64,
    _lock: Lock,
}

impl UnconvertedJournal {
    /// `None` if the data directory is new, or the log's. It does not count as a start of that release.
    pub(crate) fn open(config: &JournalConfig) -> Result<Option<(Self, Recovered)>, JournalError> {
        // The log's journal says why a header cannot be read.
        let header = Header::read(&*config.disk, config.data_dir.join(DIRECTORY).join(Header::NAME));
        if !header.is_ok_and(|header| header.is_unconverted()) {
            return Ok(None);
        }
        let found = FoundJournal::<Vec<Entry>>::read(config, 0)?;
        let recovered = found.replay().finish(found.header.ceiling());
        let FoundJournal { lock, header, scanned, damage, .. } = found;
        let next_number = first_unused_number(&scanned, &header);
        Ok(Some((Self { config: config.clone(), header, next_number, _lock: lock }, Recovered { damage, ..recovered })))
    }

    pub(crate) fn header(&self) -> &Header {
        &self.header
    }

    /// Makes a journal with these entries in an empty directory. Peers take it for this disk, and `damage` fences it.
    pub(crate) fn copy_to(
        &self,
        config: JournalConfig,
        entries: &[Entry],
        damage: Option<String>,
    ) -> Result<(), JournalError> {
        let (disk, directory) = (&*config.disk, config.data_dir.join(DIRECTORY));
        disk::create_directory(disk, &directory).map_err(super::io("create", &directory))?;
        let lock = lock(disk, &directory, &config.data_dir)?;
        let mut header = Header::create(disk, &directory, 0, None)?;
        // The copy ends at the same position, by which peers notice a disk that has lost batches.
        let next_number = (self.next_number - 1).max(1);
        header.copy(&self.header, next_number, damage)?;
        let mut journal = Journal { next_number, ..Journal::empty(config, directory, header, lock) };
        journal.append(entries, Lsn(0)).map(drop)
    }

    /// From now on, earlier releases refuse this disk.
    pub(crate) fn give_to_log(&mut self) -> io::Result<()> {
        self.header.begin_conversion().map_err(io::Error::other)
    }

    /// Leaves an empty journal for the log, with the same disk id. Unless it `keeps_files`, no voter begins on the shards' files.
    pub(crate) fn end(mut self, keeps_files: bool) -> io::Result<()> {
        if !keeps_files {
            mark_leftover_files(&self.config)?;
        }
        // A segment without a complete batch may have the next number.
        self.header.end_conversion(self.next_number + 1).map_err(io::Error::other)
    }
}

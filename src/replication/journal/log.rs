//! The journal as the Raft log uses it: each batch is one string of bytes.

use std::io;
use std::path::PathBuf;

use async_trait::async_trait;
use bytes::Bytes;
use outrigger_log::OpenedJournal;

use super::{DIRECTORY, FoundJournal, Journal, JournalConfig, JournalError, Replay, segment};
use crate::blocking::{Worker, run_then_delay};
use crate::clock::OsClock;
use crate::telemetry;
use crate::types::Ballot;

/// Like [`Journal::open`]. A damaged journal that may not start over is an error.
pub(crate) fn open_for_log(config: JournalConfig, fresh_storage_id: u64) -> io::Result<OpenedJournal> {
    let mut found = FoundJournal::<Bytes>::read(&config, fresh_storage_id).map_err(io::Error::other)?;
    if found.header.is_unconverted() {
        return Err(io::Error::other("the journal is of an earlier release, and has not been converted"));
    }
    found.header.give_to_log();
    let (journal, batches) = match found.damage.take() {
        Some(why) if !config.may_start_over => return Err(io::Error::other(why)),
        Some(why) => {
            let FoundJournal { directory, lock, header, .. } = found;
            let new = Journal::start_over(config, directory, lock, &header, fresh_storage_id, &why, Replay::default());
            (new.map(|(journal, _)| journal), Vec::new())
        }
        None => {
            let numbered =
                found.scanned.iter().flat_map(|segment| (segment.first..).zip(segment.batches.iter().cloned()));
            let batches = numbered.collect();
            (found.resume(config, Ballot::ZERO), batches)
        }
    };
    let journal = journal.map_err(io::Error::other)?;
    let spawn = |writer| Worker::start("journal", writer).map(Worker::detach);
    Ok(OpenedJournal { disk_id: journal.header.storage_id().0, batches, journal: Box::new(journal), spawn })
}

/// While this file exists, the shards' files are left from before the conversion, and no voter may begin on them.
fn leftover_mark(config: &JournalConfig) -> PathBuf {
    config.data_dir.join(DIRECTORY).join("files-of-another-role")
}

pub(crate) fn has_leftover_files(config: &JournalConfig) -> io::Result<bool> {
    Ok(config.disk.kind(&leftover_mark(config))?.is_some())
}

pub(super) fn mark_leftover_files(config: &JournalConfig) -> io::Result<()> {
    config.disk.create(&leftover_mark(config))?;
    config.disk.sync_directory(&config.data_dir.join(DIRECTORY))
}

pub(crate) fn remove_leftover_mark(config: &JournalConfig) -> io::Result<()> {
    config.disk.remove(&leftover_mark(config))?;
    config.disk.sync_directory(&config.data_dir.join(DIRECTORY))
}

impl Journal {
    /// Fences the disk after a failed write or sync, since the next process could not tell what the disk really has.
    fn fail(&mut self, error: JournalError) -> io::Error {
        if self.poisoned.is_some()
            && let Err(also) = self.header.fence(&error.to_string())
        {
            tracing::error!(%also, "the failure of the journal could not be written down");
        }
        let is_full = matches!(error, JournalError::Full { .. });
        io::Error::new(if is_full { io::ErrorKind::StorageFull } else { io::ErrorKind::Other }, error)
    }
}

#[async_trait]
impl outrigger_log::Journal for Journal {
    async fn append(&mut self, batch: &[u8]) -> io::Result<u64> {
        let clock = OsClock::shared();
        let began = clock.monotonic();
        let written = run_then_delay(|| self.write(&segment::encode_bytes(self.next_number, batch)?)).await;
        metrics::histogram!(telemetry::FSYNC_SECONDS).record(clock.monotonic().saturating_sub(began));
        written.map(|()| self.position()).map_err(|error| self.fail(error))
    }

    /// Segments get smaller as free space does.
    fn snapshot_bytes(&self) -> usize {
        let bytes = self.current.as_ref().map_or(u64::MAX, segment::Segment::bytes).min(self.config.segment_bytes);
        usize::try_from(bytes).unwrap_or(usize::MAX)
    }

    async fn forget_before(&mut self, number: u64) -> io::Result<()> {
        let firsts =
            self.segments.iter().map(|closed| closed.first).chain(self.current.as_ref().map(segment::Segment::first));
        let first_needed = firsts.filter(|first| *first <= number).max().unwrap_or(0);
        run_then_delay(|| self.drop_before(first_needed)).await.map_err(|error| self.fail(error))
    }

    async fn fence(&mut self, why: &str) -> io::Result<()> {
        run_then_delay(|| self.header.fence(why)).await.map_err(io::Error::other)
    }
}

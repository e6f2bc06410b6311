//! The clock and the disk for tests on tokio's paused clock. Files are real, but a sync only takes simulated time. A test can also *hold*
//! syncs, or the opening of one file, which makes them slow.
//!
//! All work is done on the test's thread (`blocking::run_inline`), so time passes only while every task waits, however slow the machine is.
//! A loop that waits for no timer and no disk never lets it pass. `blocking::add_simulated_delay(duration)` charges simulated time to the current disk
//! operation.

use std::io;
use std::path::PathBuf;

use parking_lot::Mutex;
use tokio::runtime::{Handle, RuntimeFlavor};

use super::*;
use crate::blocking;
use crate::clock::nanos;
use crate::disk::{File, Kind, Lock};

/// How long a sync takes.
const SYNC: Duration = Duration::from_millis(2);
/// How long a sync, or the opening of a file, takes while a test holds it.
pub(super) const DELAY: Duration = Duration::from_secs(1);

/// Whether the test runs on the paused clock. If so, this call also makes blocking work run inline. A test on a multi-threaded runtime gets
/// false, and uses the operating system's clock and disk.
fn is_paused() -> bool {
    let is_paused = Handle::current().runtime_flavor() == RuntimeFlavor::CurrentThread;
    if is_paused {
        blocking::run_inline();
    }
    is_paused
}

/// The true time, without any skew. All nodes of a test share this clock.
pub(crate) fn clock() -> Arc<dyn Clock> {
    thread_local! {
        static CLOCK: Arc<dyn Clock> = {
            let os = OsClock::shared();
            Arc::new(PausedClock { began: os.now().wall, os })
        };
    }
    if is_paused() { CLOCK.with(Arc::clone) } else { OsClock::shared() }
}

pub(crate) fn disk() -> Arc<dyn Disk> {
    if is_paused() { Arc::new(PausedDisk::default()) } else { OsDisk::shared() }
}

/// Waits for the journal's writer to end and release the directory's lock. On the paused clock the writer is a task, which a stopping node
/// does not wait for.
pub(super) async fn wait_for_writer() {
    if is_paused() {
        tokio::time::sleep(10 * SYNC).await;
    }
}

/// A wall clock that moves with tokio's time.
#[derive(Debug)]
struct PausedClock {
    os: Arc<dyn Clock>,
    /// The real wall time when this clock was created, in Unix nanoseconds.
    began: i64,
}

impl Clock for PausedClock {
    fn now(&self) -> Now {
        let monotonic = self.os.monotonic();
        Now { wall: self.began + nanos(monotonic), monotonic }
    }
}

/// The operating system's files, except that a sync is not carried out: it only takes simulated time.
#[derive(Debug, Clone, Default)]
pub(super) struct PausedDisk(Arc<Mutex<Delays>>);

/// Which operations are currently slow: all syncs, and the opening of this file.
#[derive(Debug, Default)]
struct Delays {
    syncs: bool,
    opening: Option<PathBuf>,
    /// What the next looks at a write-ahead log find as its size.
    log_sizes: std::collections::VecDeque<u64>,
}

/// A guard. Disk operations that begin after it is dropped take their usual time again.
pub(super) struct Hold(PausedDisk);

impl Drop for Hold {
    fn drop(&mut self) {
        *self.0.0.lock() = Delays::default();
    }
}

impl PausedDisk {
    /// Each sync of a file takes [`DELAY`].
    pub(super) fn hold_syncs(&self) -> Hold {
        self.0.lock().syncs = true;
        Hold(self.clone())
    }

    /// Write-ahead logs seem to grow by a GiB with each of the next looks at them, as under many writes.
    pub(super) fn grow_logs(&self) {
        self.0.lock().log_sizes = (0..8).map(|gib| gib << 30).collect();
    }

    /// It takes [`DELAY`] to open this shard file.
    pub(super) fn hold_opening(&self, path: PathBuf) -> Hold {
        self.0.lock().opening = Some(path);
        Hold(self.clone())
    }
}

#[derive(Debug)]
struct PausedFile(Box<dyn File>, PausedDisk);

impl File for PausedFile {
    fn bytes(&self) -> io::Result<u64> {
        self.0.bytes()
    }

    fn read_at(&self, buffer: &mut [u8], at: u64) -> io::Result<()> {
        self.0.read_at(buffer, at)
    }

    fn write_at(&self, bytes: &[u8], at: u64) -> io::Result<()> {
        self.0.write_at(bytes, at)
    }

    fn reserve(&self, bytes: u64) -> io::Result<()> {
        self.0.reserve(bytes)
    }

    fn sync(&self) -> io::Result<()> {
        blocking::add_simulated_delay(if self.1.0.lock().syncs { DELAY } else { SYNC });
        Ok(())
    }

    fn forget_cached(&self) {}
}

impl Disk for PausedDisk {
    fn create(&self, path: &Path) -> io::Result<Box<dyn File>> {
        Ok(Box::new(PausedFile(OsDisk.create(path)?, self.clone())))
    }

    fn open(&self, path: &Path) -> io::Result<Box<dyn File>> {
        Ok(Box::new(PausedFile(OsDisk.open(path)?, self.clone())))
    }

    fn kind(&self, path: &Path) -> io::Result<Option<Kind>> {
        if path.extension().is_some_and(|extension| extension == "db-wal")
            && let Some(bytes) = self.0.lock().log_sizes.pop_front()
        {
            return Ok(Some(Kind::File(bytes)));
        }
        OsDisk.kind(path)
    }

    /// The store calls this just before SQLite opens a file, so a delay here stands for a slow open.
    fn is_link(&self, path: &Path) -> io::Result<bool> {
        if self.0.lock().opening.as_deref() == Some(path) {
            blocking::add_simulated_delay(DELAY);
        }
        OsDisk.is_link(path)
    }

    fn names(&self, directory: &Path) -> io::Result<Vec<String>> {
        OsDisk.names(directory)
    }

    fn create_directories(&self, path: &Path) -> io::Result<()> {
        OsDisk.create_directories(path)
    }

    fn sync_directory(&self, path: &Path) -> io::Result<()> {
        blocking::add_simulated_delay(SYNC);
        std::fs::metadata(path).map(drop)
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        OsDisk.remove(path)
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        OsDisk.rename(from, to)
    }

    fn lock(&self, path: &Path) -> io::Result<Option<Lock>> {
        OsDisk.lock(path)
    }

    fn free_bytes(&self, path: &Path) -> io::Result<u64> {
        OsDisk.free_bytes(path)
    }

    fn total_bytes(&self, path: &Path) -> io::Result<u64> {
        OsDisk.total_bytes(path)
    }

    fn sqlite_vfs(&self) -> Option<&str> {
        None
    }
}

//! Tests of the journal's direct writes: `write_blocks` writes whole, aligned blocks and bypasses the page cache. It returns false if the
//! file does not support that. A segment must end up with the same bytes either way, even if such a write fails halfway.

use std::io;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};

use crate::disk::{BLOCK_BYTES, Disk, File, OsDisk};
use crate::replication::journal::blocks::LastBlock;
use crate::replication::journal::segment::Segment;
use crate::replication::journal::{Durability, JournalError};

/// The size of a test's segment, on purpose not a whole number of blocks.
const CAPACITY: usize = (1 << 20) + 1_000;

/// A real file with injected faults. `fault` gets the number of each `write_blocks` call. If it returns a result, only the first block is
/// written, and the call ends with that result.
#[derive(Debug)]
struct FaultyBlocks {
    file: Box<dyn File>,
    /// Counts the calls of `write_blocks`.
    calls: Arc<AtomicUsize>,
    fault: fn(usize) -> Option<io::Result<bool>>,
}

impl File for FaultyBlocks {
    fn bytes(&self) -> io::Result<u64> {
        self.file.bytes()
    }

    fn read_at(&self, buffer: &mut [u8], at: u64) -> io::Result<()> {
        self.file.read_at(buffer, at)
    }

    fn write_at(&self, bytes: &[u8], at: u64) -> io::Result<()> {
        self.file.write_at(bytes, at)
    }

    fn reserve(&self, bytes: u64) -> io::Result<()> {
        self.file.reserve(bytes)
    }

    fn write_blocks(&self, blocks: &[u8], at: u64) -> io::Result<bool> {
        // A direct write needs its length, its address in memory and its offset all aligned to blocks.
        assert_eq!([blocks.len(), blocks.as_ptr().addr(), at as usize].map(|number| number % BLOCK_BYTES), [0; 3]);
        let fault = (self.fault)(self.calls.fetch_add(1, Ordering::Relaxed));
        let blocks = if fault.is_some() { &blocks[..BLOCK_BYTES] } else { blocks };
        // Fall back to an ordinary write, so that the tests run on file systems without direct writes too.
        if !self.file.write_blocks(blocks, at)? {
            self.file.write_at(blocks, at)?;
        }
        fault.unwrap_or(Ok(true))
    }

    fn sync(&self) -> io::Result<()> {
        self.file.sync()
    }

    fn forget_cached(&self) {}
}

/// Fills a segment to its last byte, and compares the file now and then. Returns the number of `write_blocks` calls.
fn fill(directory: &Path, seed: u64, fault: fn(usize) -> Option<io::Result<bool>>) -> usize {
    let (mut random, calls) = (StdRng::seed_from_u64(seed), Arc::new(AtomicUsize::new(0)));
    let segment = Segment::create(&OsDisk, directory, seed, CAPACITY as u64).unwrap();
    let mut segment =
        segment.with_wrapped_file(|file| Box::new(FaultyBlocks { file, calls: Arc::clone(&calls), fault }));
    let path = directory.join(format!("journal-{seed:016x}.log"));
    let mut expected = Vec::new();
    while expected.len() < CAPACITY {
        // Mostly small batches. Some are large, end exactly at a block boundary, or are exactly one block long.
        let length = match random.random_range(0..100) {
            0 => 300_000,
            1..5 => 40_000,
            5..20 => BLOCK_BYTES - expected.len() % BLOCK_BYTES,
            20..30 => BLOCK_BYTES,
            _ => 8 * random.random_range(1..700),
        };
        let batch: Vec<u8> = (0..length.min(CAPACITY - expected.len())).map(|_| random.random()).collect();
        while let Err(error) = segment.write(&batch, Durability::Fsync) {
            assert!(matches!(error, JournalError::Full { .. }), "{error}");
        }
        expected.extend(batch);
        // The file must hold the batches so far, then zeros. Reading it also fills the page cache, which later direct writes bypass.
        if expected.len() == CAPACITY || random.random_range(0..20) == 0 {
            let found = std::fs::read(&path).unwrap();
            let (batches, rest) = found.split_at(expected.len());
            assert!(batches == expected && rest == vec![0; CAPACITY - expected.len()], "seed {seed}");
        }
    }
    calls.load(Ordering::Relaxed)
}

#[test]
fn a_segment_holds_its_batches_and_then_zeros() {
    let directory = tempfile::tempdir().unwrap();
    let calls: usize = (0..3).map(|seed| fill(directory.path(), seed, |_| None)).sum();
    // Makes sure that direct writes were really used.
    assert!(calls > 100, "{calls}");
}

#[test]
fn blocks_that_found_the_disk_full_are_written_again() {
    // Every third call fails after its first block. `fill` retries the batch, and checks the contents.
    let full = |number| (number % 3 == 0).then(|| Err(io::ErrorKind::StorageFull.into()));
    assert!(fill(tempfile::tempdir().unwrap().path(), 3, full) > 3);
}

#[test]
fn a_file_that_refuses_blocks_is_not_asked_again() {
    // The sixth call (number 5) reports that direct writes are unsupported, and must be the last.
    assert_eq!(fill(tempfile::tempdir().unwrap().path(), 4, |number| (number == 5).then_some(Ok(false))), 6);
}

/// If the file system refused direct writes, only the speed would show it.
#[test]
fn ext4_and_xfs_take_blocks() {
    let directory = tempfile::tempdir().unwrap();
    let kind = rustix::fs::statfs(directory.path()).unwrap().f_type;
    let file = OsDisk.create(&directory.path().join("file")).unwrap();
    file.reserve(BLOCK_BYTES as u64).unwrap();
    let is_supported = file.write_blocks(LastBlock::default().padded_write(b"batch", 0), 0).unwrap();
    // The magic numbers of ext4 and XFS.
    assert_eq!(is_supported, matches!(kind, 0xEF53 | 0x5846_5342));
    // An unaligned write must still work after a direct one.
    file.write_at(b"of any length", 1).unwrap();
}

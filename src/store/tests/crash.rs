//! Crash-consistency tests of a shard. Whatever happens to the writes after `sync_all` returned, every frame committed
//! before is there, the file is sound, and what came later is there in order or not at all.
//!
//! The files are taken as they are before and after some more commits; the difference, in blocks of 512 bytes, are the
//! writes that were never synced. Each prefix of them, each one missing, each one half written and some random choices
//! make the *crash images*, the sets of files that a crash could leave. The *log* is SQLite's write-ahead log (`-wal`).
//! Its index (`-shm`) is shared memory, so the images leave it out.
//!
//! Another program uses the file before each sync, and opens every second crash image before the store does.
//!
//! The helpers are in the parent module. `shard_a()` is the shard under test, whose file is `_/a.db`. An `Image` maps file names to
//! contents.

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::external_programs::{EXTERNAL_SQL, run_externally};
use super::*;
use crate::clock::OsClock;

const BLOCK: usize = 512;
const KEYS: i64 = 8;
/// The short tests open one image in this many, the long ones all.
const SAMPLE_ONE_IN: usize = 7;

/// A store and the number of its last commit. Commit `n` has ballot `n`, and writes `n` as the value of key `n % KEYS`.
struct Run {
    dir: TempDir,
    store: Arc<Store>,
    last: i64,
}

impl Run {
    fn start() -> Self {
        let dir = fast_dir();
        let config = StoreConfig { open_shards_max: 1, ..StoreConfig::at(dir.path()) };
        let store = Store::with_config(config, OsClock::shared()).unwrap();
        // The stub claims to make writes durable, so the store does not sync each commit.
        store.with_replicator(Arc::new(DurableStubReplicator));
        Self { dir, store, last: 0 }
    }

    /// Commits `frames` frames, each in its own transaction, with `bytes` of padding in each value.
    fn commit(&mut self, frames: i64, bytes: usize) {
        let shard = self.store.open(&shard_a()).unwrap();
        for _ in 0..frames {
            self.last += 1;
            let mut value = self.last.to_le_bytes().to_vec();
            value.resize(8 + bytes, 7);
            let name = format!("k{}", self.last % KEYS);
            commit(&self.store, &frame(&shard_a(), &name, Op::Put(Value::from(value)), self.last, self.last));
            shard.wait_applied();
        }
    }

    /// Syncs, after another program has done one of the things that work on an open file.
    fn sync(&self) {
        // The last entry is left out, because it works only if nobody else has the file open.
        let sql = EXTERNAL_SQL[usize::try_from(self.last).unwrap() / 2 % (EXTERNAL_SQL.len() - 1)];
        run_externally(&self.store.shard_path(&shard_a()), sql);
        self.store.sync_all().unwrap();
    }

    fn image(&self) -> Image {
        image(self.dir.path())
    }
}

/// The blocks in which `after` differs from `before`, each as a file name and a byte offset.
fn blocks(before: &Image, after: &Image) -> Vec<(PathBuf, usize)> {
    let mut blocks = Vec::new();
    for (path, now) in after {
        let then = before.get(path).map_or(&[][..], Vec::as_slice);
        let differs = |at: &usize| then.get(*at..now.len().min(at + BLOCK)) != now.get(*at..now.len().min(at + BLOCK));
        blocks.extend((0..now.len()).step_by(BLOCK).filter(differs).map(|at| (path.clone(), at)));
    }
    blocks
}

/// What a crash leaves of one unsynced block: nothing, all of it, or its first half.
#[derive(Debug, Clone, Copy, PartialEq)]
enum Kept {
    Lost,
    Whole,
    Torn,
}

/// The earlier image, with the surviving blocks of the later one applied.
fn crash_image(before: &Image, after: &Image, blocks: &[(PathBuf, usize)], kept: impl Fn(usize) -> Kept) -> Image {
    let mut image = before.clone();
    for (n, (path, at)) in blocks.iter().enumerate() {
        let now = &after[path];
        let length = match kept(n) {
            Kept::Lost => continue,
            Kept::Whole => BLOCK.min(now.len() - at),
            Kept::Torn => BLOCK.min(now.len() - at) / 2,
        };
        let file = image.entry(path.clone()).or_default();
        file.resize(file.len().max(at + length), 0);
        file[*at..at + length].copy_from_slice(&now[*at..at + length]);
    }
    image
}

/// The images that a crash could leave while the files change from `before` to `after`.
fn images(before: &Image, after: &Image, rng: &mut StdRng) -> Vec<Image> {
    let blocks = blocks(before, after);
    assert!(!blocks.is_empty());
    let make = |kept: &dyn Fn(usize) -> Kept| crash_image(before, after, &blocks, kept);
    let when = |is: bool| if is { Kept::Whole } else { Kept::Lost };
    let mut images = vec![make(&|_| Kept::Lost), make(&|_| Kept::Whole)];
    // For each block: all up to it survive; all but it survive; it is torn and the later ones are lost; only it is torn; a random mix.
    for one in 0..blocks.len() {
        images.push(make(&|n| when(n <= one)));
        images.push(make(&|n| when(n != one)));
        images.push(make(&|n| if n == one { Kept::Torn } else { when(n < one) }));
        images.push(make(&|n| if n == one { Kept::Torn } else { Kept::Whole }));
        let choice: Vec<Kept> =
            blocks.iter().map(|_| [Kept::Lost, Kept::Whole, Kept::Torn][rng.random_range(0..3)]).collect();
        images.push(make(&|n| choice[n]));
    }
    images.sort();
    images.dedup();
    images
}

/// Opens an image, and asserts that it is undamaged, shows the state after one of the commits `synced..=last`, and takes new writes.
fn check(image: &Image, synced: i64, last: i64) {
    // Write the image to a new directory. Its checksum decides whether another program opens it first, and what that does.
    let dir = dir_from_image(image);
    let image_hash = image.values().fold(0, |sum, bytes| crc32c::crc32c_append(sum, bytes)) as usize;
    if let Some(sql) = EXTERNAL_SQL.get(image_hash % (2 * EXTERNAL_SQL.len())) {
        run_externally(&file_of_a(dir.path()), sql);
    }
    let (store, shard) = opened_at(dir.path());
    let held = |n: i64| {
        let value = value_of(&shard, &format!("k{n}"))?;
        Some(i64::from_le_bytes(value[..8].try_into().unwrap()))
    };
    let found: Vec<Option<i64>> = (0..KEYS).map(held).collect();
    // Commit `n` writes key `n % KEYS`, so each key holds the latest such `n` up to `commit`.
    let as_of = |commit: i64| -> Vec<Option<i64>> {
        (0..KEYS).map(|key| (0..KEYS).map(|back| commit - back).find(|n| *n > 0 && n % KEYS == key)).collect()
    };
    assert!((synced..=last).any(|commit| found == as_of(commit)), "{found:?} is not of {synced}..={last}");
    // The shard's digest must match one computed from its rows. So a stale digest in the file must not have been used.
    assert_eq!(shard.digest().unwrap(), digest_of_rows(&shard), "a digest of other rows was trusted");
    commit(&store, &put(&shard_a(), "later", "v", last + 1));
    shard.wait_applied();
    assert_eq!(shard.digest().unwrap(), digest_of_rows(&shard));
    assert_eq!(value_of(&shard, "later").unwrap(), b"v");
    drop(shard);
    drop(store);
    assert_eq!(integrity(&file_of_a(dir.path())), "ok");
}

/// The result of SQLite's integrity check of the file: "ok" if it is undamaged.
pub(super) fn integrity(path: &Path) -> String {
    let conn = rusqlite::Connection::open(path).unwrap();
    conn.query_row("PRAGMA integrity_check", [], |row| row.get(0)).unwrap()
}

#[test]
fn nothing_synced_is_lost_whatever_becomes_of_what_came_after() {
    crash_after_syncs(SAMPLE_ONE_IN);
}

#[test]
#[ignore = "long"]
fn nothing_synced_is_lost_in_any_image() {
    crash_after_syncs(1);
}

/// Each round commits `synced` frames, syncs, and commits `more` of `bytes` each. It checks one in `one_in` of the crash images.
fn crash_after_syncs(one_in: usize) {
    let (mut run, mut rng, mut count) = (Run::start(), StdRng::seed_from_u64(1), 0);
    // There are several rounds, so that later ones reuse the log from its beginning.
    for (synced, more, bytes) in [(10, 3, 40), (6, 2, 9_000), (5, 3, 40)] {
        run.commit(synced, 100);
        run.sync();
        let (before, safe) = (run.image(), run.last);
        run.commit(more, bytes);
        for image in images(&before, &run.image(), &mut rng).into_iter().step_by(one_in) {
            check(&image, safe, run.last);
            count += 1;
        }
    }
    assert!(count > 200 / one_in, "only {count} images");
}

/// A shard that is closed so that another can be opened leaves its log beside its file, and continues that log when it is reopened.
#[test]
fn a_log_that_a_closed_shard_left_loses_nothing_either() {
    crash_after_closing(SAMPLE_ONE_IN);
}

#[test]
#[ignore = "long"]
fn a_log_that_a_closed_shard_left_loses_nothing_in_any_image() {
    crash_after_closing(1);
}

fn crash_after_closing(one_in: usize) {
    let (mut run, mut rng) = (Run::start(), StdRng::seed_from_u64(3));
    // Only one shard may be open, so opening another closes the shard under test.
    let close = |run: &Run| {
        run.store.open(&id("other", "b")).unwrap();
        assert!(run.store.get_if_open(&shard_a()).is_none());
    };
    for _ in 0..2 {
        run.commit(5, 100);
        close(&run);
        run.store.sync_all().unwrap();
        let (before, safe) = (run.image(), run.last);
        assert!(!before[Path::new("a.db-wal")].is_empty());
        run.commit(2, 40);
        close(&run);
        for image in images(&before, &run.image(), &mut rng).into_iter().step_by(one_in) {
            check(&image, safe, run.last);
        }
    }
}

/// A checkpoint syncs the log before it writes to the database file. So whichever of those writes are lost, the log still has the data.
#[test]
fn a_checkpoint_cut_short_loses_nothing() {
    crash_in_a_checkpoint(SAMPLE_ONE_IN);
}

#[test]
#[ignore = "long"]
fn a_checkpoint_cut_short_loses_nothing_in_any_image() {
    crash_in_a_checkpoint(1);
}

fn crash_in_a_checkpoint(one_in: usize) {
    let (mut run, mut rng) = (Run::start(), StdRng::seed_from_u64(2));
    // With this many rows, the digest is written only when the file is synced or closed.
    commit_many(&run.store, &shard_a());
    run.commit(5, 100);
    run.store.sync_all().unwrap();
    run.commit(5, 6_000);
    let before = run.image();
    run.store.sync_all().unwrap();
    let after = run.image();
    // First the digest gets into the log, and the log is synced; only then is anything written to the file.
    let log = Path::new("a.db-wal");
    let mut between = before.clone();
    between.insert(log.to_owned(), after[log].clone());
    for image in images(&before, &between, &mut rng).into_iter().step_by(one_in) {
        check(&image, run.last - 5, run.last);
    }
    for image in images(&between, &after, &mut rng).into_iter().step_by(one_in) {
        check(&image, run.last, run.last);
    }
}

/// A killed process may leave an index of the log that is missing, empty, garbage or stale. The shard must open correctly with each.
#[test]
fn the_index_of_the_log_is_never_trusted_after_a_crash() {
    let mut run = Run::start();
    run.commit(9, 100);
    run.store.sync_all().unwrap();
    let (image, index) = (run.image(), fs::read(run.dir.path().join("_/a.db-shm")).unwrap());
    for index in [None, Some(Vec::new()), Some(vec![0; index.len()]), Some(vec![0xff; index.len()]), Some(index)] {
        let mut image = image.clone();
        image.extend(index.map(|index| (PathBuf::from("a.db-shm"), index)));
        check(&image, run.last, run.last);
    }
}

//! Tests of discarding this node's copy of a shard, also under crashes and concurrent writes, and of the mark in its file that says that
//! the copy is complete. An *image* is a snapshot of the files. The shared helpers are in `mod.rs`.
//!
//! `discard(shard, may)` returns true if there is no copy afterwards. It returns false if the shard is in use, or if `may` says no.
//! `mark_whole` sets the mark, and `is_whole` reads it. `root` is the digest of all shards; it is known once `summaries` has been called.

use std::io;
use std::sync::atomic::{AtomicI64, AtomicU64, Ordering};

use parking_lot::Mutex;

use super::crash::integrity;
use super::*;
use crate::clock::OsClock;
use crate::disk::{Disk, File, Kind, Lock, OsDisk};
use crate::store::digest::Root;
use crate::store::{Error, ListQuery, Rejection};
use crate::types::StorageId;

/// The disk ID for which copies are marked as complete.
const DISK: StorageId = StorageId(7);

fn fast_store() -> (TempDir, Arc<Store>) {
    let dir = fast_dir();
    let manager = Store::new(dir.path()).unwrap();
    (dir, manager)
}

/// Commits `k` and has it in the file, which stays closed.
fn fill(manager: &Arc<Store>, shard: &ShardId) {
    commit(manager, &put(shard, "k", "v", 5));
    manager.sync_all().unwrap();
}

fn names(dir: &Path) -> Vec<PathBuf> {
    fs::read_dir(dir.join("_")).unwrap().map(|entry| entry.unwrap().file_name().into()).collect()
}

#[test]
fn a_discarded_shard_is_as_if_it_had_never_been() {
    let (dir, manager) = fast_store();
    fill(&manager, &id("", "kept"));
    manager.summaries().unwrap();
    let (root, bytes) = (manager.root().unwrap(), manager.stored_bytes(&a().org).unwrap());
    fill(&manager, &a());
    commit(&manager, &frame(&a(), "dead", Op::Del, 6, 6));
    manager.sync_all().unwrap();
    assert_ne!(manager.root().unwrap(), root);
    // `remembering` lists the shards that hold tombstones.
    assert!(manager.remembering().contains_key(&a()));

    assert!(manager.discard(&a(), || true).unwrap());
    assert_eq!(names(dir.path()).iter().filter(|name| name.to_string_lossy().starts_with("a.")).count(), 0);
    assert_eq!(manager.root().unwrap(), root);
    assert!(!manager.exists(&a()) && manager.cached(&a()).is_none() && manager.remembering().is_empty());
    assert_eq!(manager.shards_of(&a().org).unwrap(), [id("", "kept")]);
    assert_eq!(manager.summaries().unwrap().into_keys().collect::<Vec<_>>(), [id("", "kept")]);
    assert_eq!(manager.stored_bytes(&a().org).unwrap(), bytes);
    // Discarding a shard that does not exist succeeds, and creates nothing.
    assert!(manager.discard(&a(), || true).unwrap(), "there is none any more");
    assert!(!manager.exists(&a()));

    commit(&manager, &put(&a(), "new", "w", 7));
    manager.sync_all().unwrap();
    let shard = manager.open(&a()).unwrap();
    assert_eq!((value_of(&shard, "k"), value_of(&shard, "new").unwrap()), (None, b"w".to_vec()));
    assert_eq!(shard.digest().unwrap(), digest_of_rows(&shard));
    assert_eq!(manager.root().unwrap(), manager.summaries().unwrap().iter().collect::<Root>());
}

/// An org is no longer listed once its last shard is discarded.
#[test]
fn an_org_without_shards_is_not_named() {
    let (_dir, manager) = fast_store();
    fill(&manager, &id("acme", "a"));
    assert_eq!(manager.orgs().unwrap().len(), 1);
    assert!(manager.discard(&id("acme", "a"), || true).unwrap());
    assert!(manager.orgs().unwrap().is_empty());
}

/// Each kind of use keeps a shard from being discarded: a handle, a local write, an unsettled key, a new frame, a watch and a list.
#[tokio::test(flavor = "multi_thread")]
async fn what_is_in_use_stays() {
    let (dir, clock) = (fast_dir(), ManualClock::new(NOON));
    // Keep this short: a running list measures its waits by the same clock, and would time out if that advanced by ten minutes.
    let idle_evict_after = Duration::from_secs(1);
    let config = StoreConfig { idle_evict_after, ..StoreConfig::at(dir.path()) };
    let manager = Store::with_config(config, clock.clone()).unwrap();
    fill(&manager, &a());
    let stays = |why: &str| {
        assert!(!manager.discard(&a(), || true).unwrap(), "{why}");
        assert_eq!(value_of(&manager.open(&a()).unwrap(), "k").unwrap(), b"v", "{why}");
    };
    let shard = manager.open(&a()).unwrap();
    stays("held");
    manager.close_shard(&shard).await.unwrap();
    stays("held, though closed: it may have readers");
    drop(shard);

    // A local write that is visible here, but not yet agreed on.
    manager.show(&a(), &key("own"), &Op::Put(Value::from("w")), Ballot(9));
    stays("an own write is shown");
    manager.hide(&a(), &key("own"), Ballot(9));

    // A key whose last write before a restart is still undecided.
    manager.unsettle(&a(), &key("other"));
    stays("a key is unsettled");
    manager.settle(&a(), &key("other"));

    assert!(!manager.discard(&a(), || false).unwrap(), "it may not go");
    // A frame that arrives after the check must keep the shard, even if it reaches the file before the removal.
    let comes_meanwhile = || {
        commit(&manager, &put(&a(), "meanwhile", "w", 9));
        manager.sync_all().unwrap();
        true
    };
    assert!(!manager.discard(&a(), comes_meanwhile).unwrap(), "a frame came meanwhile");
    assert_eq!(value_of(&manager.open(&a()).unwrap(), "meanwhile").unwrap(), b"w");

    let watch = manager.feed().watch(&a(), vec![String::new()], None, Arc::default()).unwrap();
    let seen = watch.begin_now();
    stays("watched");
    drop(watch);

    // A list goes on when nobody holds the shard any more, and even after it was closed.
    for n in 0..4 {
        let big = Op::Put(Value::from(vec![7; 512 * 1024]));
        commit(&manager, &frame(&a(), &format!("big{n}"), big, 10 + n, 10 + n));
    }
    let shard = manager.open(&a()).unwrap();
    shard.wait_applied();
    let mut rows = shard.rows(ListQuery::prefix("")).await.unwrap();
    let mut listed = rows.next().await.unwrap().unwrap().len();
    drop(shard);
    assert!(!manager.discard(&a(), || true).unwrap(), "listed");
    clock.advance(idle_evict_after);
    manager.evict_idle();
    manager.cached(&a()).expect("the list holds the file").close().await.unwrap();
    assert_eq!(manager.open_shard_count(), 0);
    assert!(!manager.discard(&a(), || true).unwrap(), "listed, and closed");
    while let Some(portion) = rows.next().await.unwrap() {
        listed += portion.len();
    }
    // The list is complete: `k`, `meanwhile` and the four large rows.
    assert_eq!(listed, 6);

    // The list's thread is perhaps not gone yet.
    eventually("nobody uses it any more", || manager.discard(&a(), || true).unwrap()).await;
    // A watch cannot resume from the events of the discarded copy.
    let watch = manager.feed().watch(&a(), vec![String::new()], Some(seen), Arc::default()).unwrap();
    assert!(!watch.is_resumed());
}

/// The disk is too full to create the shard's directory, so the frame waits in memory. Such a shard cannot be discarded.
#[test]
fn frames_on_their_way_keep_a_shard() {
    let dir = fast_dir();
    let (disk, manager) = stepped(dir.path());
    disk.is_full.store(1, Ordering::SeqCst);
    commit(&manager, &put(&id("other", "a"), "k", "v", 5));
    assert!(matches!(manager.sync_all(), Err(Error::Rejected(Rejection::DiskFull(_)))));
    assert!(!manager.discard(&id("other", "a"), || true).unwrap());
    disk.is_full.store(0, Ordering::SeqCst);
    manager.open(&id("other", "a")).unwrap().wait_applied();
    assert_eq!(value_of(&manager.open(&id("other", "a")).unwrap(), "k").unwrap(), b"v");
}

/// The real disk, but it records an image of the `watched` data directory before each removal and each directory sync.
#[derive(Debug, Default)]
struct Stepped {
    watched: Mutex<Option<PathBuf>>,
    steps: Mutex<Vec<Step>>,
    /// If set, a frame is committed to this store at each step, that is, at each removal and each directory sync.
    busy: Mutex<Option<Arc<Store>>>,
    /// If 1, creating a directory fails as on a full disk.
    is_full: AtomicU64,
    logs_synced: AtomicU64,
}

#[derive(Debug)]
struct Step {
    before: Image,
    is_sync: bool,
}

fn stepped(root: &Path) -> (Arc<Stepped>, Arc<Store>) {
    let disk = Arc::new(Stepped::default());
    let config = StoreConfig { disk: disk.clone(), ..StoreConfig::at(root) };
    (disk, Store::with_config(config, OsClock::shared()).unwrap())
}

impl Stepped {
    fn step(&self, is_sync: bool) {
        if let Some(dir) = &*self.watched.lock() {
            self.steps.lock().push(Step { before: image(dir), is_sync });
        }
        if let Some(manager) = &*self.busy.lock() {
            let n = self.steps.lock().len();
            commit(manager, &put(&a(), &format!("step{n}"), "v", 100));
        }
    }
}

impl Disk for Stepped {
    fn create(&self, path: &Path) -> io::Result<Box<dyn File>> {
        OsDisk.create(path)
    }
    fn open(&self, path: &Path) -> io::Result<Box<dyn File>> {
        // The store opens a log this way only to sync it.
        self.logs_synced.fetch_add(u64::from(path.to_string_lossy().ends_with("-wal")), Ordering::SeqCst);
        OsDisk.open(path)
    }
    fn kind(&self, path: &Path) -> io::Result<Option<Kind>> {
        OsDisk.kind(path)
    }
    fn is_link(&self, path: &Path) -> io::Result<bool> {
        OsDisk.is_link(path)
    }
    fn names(&self, directory: &Path) -> io::Result<Vec<String>> {
        OsDisk.names(directory)
    }
    fn create_directories(&self, path: &Path) -> io::Result<()> {
        if self.is_full.load(Ordering::SeqCst) == 1 {
            return Err(io::ErrorKind::StorageFull.into());
        }
        OsDisk.create_directories(path)
    }
    fn sync_directory(&self, path: &Path) -> io::Result<()> {
        self.step(true);
        OsDisk.sync_directory(path)
    }
    fn remove(&self, path: &Path) -> io::Result<()> {
        self.step(false);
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
    fn sqlite_vfs(&self) -> Option<&str> {
        None
    }
}

/// Every image that a crash could leave: a file that was removed since the last directory sync may or may not be there.
fn crashes(first: &Image, steps: &[Step], last: &Image) -> Vec<Image> {
    // `named` has every file that has existed since the last directory sync, with its last contents.
    let (mut named, mut images) = (first.clone(), vec![first.clone()]);
    for (seen, is_sync) in steps.iter().map(|step| (&step.before, step.is_sync)).chain([(last, false)]) {
        named.extend(seen.clone());
        let gone: Vec<_> = named.iter().filter(|(name, _)| !seen.contains_key(*name)).collect();
        // Each bit of `choice` brings one removed file back.
        for choice in 0..1_u32 << gone.len() {
            let back = gone.iter().enumerate().filter(|(n, _)| choice & (1 << n) != 0);
            let back = back.map(|(_, (name, bytes))| ((*name).clone(), (*bytes).clone()));
            images.push(seen.clone().into_iter().chain(back).collect());
        }
        if is_sync {
            named = seen.clone();
        }
    }
    images.sort();
    images.dedup();
    images
}

const ROWS: i64 = 40;

/// Starts on a crash image, which must hold all of the shard or nothing. A new frame must add only its own row. Returns whether the
/// shard was there.
fn check(image: &Image) -> bool {
    let dir = left_with(image);
    let is_there = image.contains_key(Path::new("a.db"));
    // A log must never outlive its file: SQLite would apply it to the next file of that name.
    assert!(is_there || image.is_empty(), "a log without its file would be the next file's: {:?}", image.keys());
    let manager = Store::new(dir.path()).unwrap();
    assert_eq!((manager.exists(&a()), manager.is_whole(&a(), DISK).unwrap()), (is_there, is_there));
    assert_eq!(manager.exists(&a()), is_there, "asking makes no file");
    commit(&manager, &put(&a(), "later", "w", ROWS + 1));
    manager.sync_all().unwrap();
    assert_eq!(manager.is_whole(&a(), DISK).unwrap(), is_there);
    let shard = manager.open(&a()).unwrap();
    assert_eq!(shard.stats().unwrap().keys, if is_there { 1 + u64::try_from(ROWS).unwrap() } else { 1 });
    assert_eq!(shard.digest().unwrap(), digest_of_rows(&shard));
    drop((shard, manager));
    assert_eq!(integrity(&dir.path().join("_/a.db")), "ok");
    is_there
}

fn fill_and_mark(manager: &Arc<Store>) {
    for n in 1..=ROWS {
        commit(manager, &put(&a(), &format!("k{n}"), "v", n));
    }
    manager.sync_all().unwrap();
    manager.mark_whole(&a(), DISK).unwrap();
}

/// Discards the shard in `dir`, whose file is `open` or closed, and checks every image that a crash on the way could leave.
fn crash_at_each_step(dir: &Path, open: bool) {
    let (disk, manager) = stepped(dir);
    if open {
        manager.open(&a()).unwrap();
    }
    let first = image(dir);
    *disk.watched.lock() = Some(dir.to_owned());
    assert!(manager.discard(&a(), || true).unwrap());
    *disk.watched.lock() = None;
    let (steps, last) = (std::mem::take(&mut *disk.steps.lock()), image(dir));
    assert!(last.is_empty() && steps.last().unwrap().is_sync, "gone, and durably");
    let found: Vec<bool> = crashes(&first, &steps, &last).iter().map(check).collect();
    assert!(found.contains(&true) && found.contains(&false), "{found:?}");
}

#[test]
fn a_crash_at_any_step_leaves_all_or_nothing() {
    let (dir, manager) = fast_store();
    fill_and_mark(&manager);
    // A process that died: all that was committed since the last checkpoint is in the log alone.
    let left = image(dir.path());
    assert!(!left[Path::new("a.db-wal")].is_empty());
    drop(manager);
    crash_at_each_step(dir.path(), true);
    for open in [true, false] {
        crash_at_each_step(left_with(&left).path(), open);
    }
}

/// A log that another program holds cannot be checkpointed, and must not be removed before it is.
#[test]
fn a_file_that_another_program_reads_stays_whole() {
    let (dir, manager) = fast_store();
    fill_and_mark(&manager);
    let theirs = rusqlite::Connection::open(dir.path().join("_/a.db")).unwrap();
    theirs.execute_batch("BEGIN; SELECT count(*) FROM kv").unwrap();
    commit(&manager, &put(&a(), "later", "w", ROWS + 1));
    manager.sync_all().unwrap();
    assert!(matches!(manager.discard(&a(), || true), Err(Error::Rejected(Rejection::Busy(_)))));
    assert_eq!(manager.open(&a()).unwrap().stats().unwrap().keys, u64::try_from(ROWS).unwrap() + 1);
    drop(theirs);
    assert!(manager.discard(&a(), || true).unwrap());
}

#[test]
fn frames_committed_at_every_step_begin_the_next_file() {
    let dir = fast_dir();
    let (_, manager) = stepped(dir.path());
    fill(&manager, &a());
    // Restart, so that the file is closed. A frame that arrived while `discard` was still closing it would cancel the discard.
    drop(manager);
    let (disk, manager) = stepped(dir.path());
    *disk.watched.lock() = Some(dir.path().to_owned());
    *disk.busy.lock() = Some(Arc::clone(&manager));
    assert!(manager.discard(&a(), || true).unwrap());
    (*disk.busy.lock(), *disk.watched.lock()) = (None, None);
    let steps = disk.steps.lock().len();
    assert!(steps >= 3);
    manager.sync_all().unwrap();
    let shard = manager.open(&a()).unwrap();
    assert_eq!((value_of(&shard, "k"), shard.stats().unwrap().keys), (None, u64::try_from(steps).unwrap()));
    assert_eq!(value_of(&shard, &format!("step{steps}")).unwrap(), b"v");
}

/// Commits, reads and discards run on one shard at once. A discard removes the frames up to some moment within the call, and none
/// after that. What it removed does not come back.
#[test]
fn no_frame_is_lost_to_a_discard_beside_it() {
    discard_beside_frames(12);
}

#[test]
#[ignore = "long"]
fn no_frame_is_lost_to_many_discards_beside_it() {
    discard_beside_frames(60);
}

/// Runs a writer, a reader and a discarder together, until `wanted` rounds have had a successful discard.
fn discard_beside_frames(wanted: usize) {
    const KEYS: i64 = 4;
    let (dir, manager) = fast_store();
    manager.summaries().unwrap();
    let (committed, is_over, clock) = (AtomicI64::new(0), AtomicU64::new(0), OsClock::shared());
    let mut deadline = clock.now().monotonic + TEST_TIMEOUT;
    // Frame number `n` writes `n` to key `n % KEYS`. This reads the number in a key, or 0 if the key is absent.
    let number = |shard: &Shard, n: i64| {
        let row = shard.read(&key(&format!("k{n}"))).unwrap();
        row.map_or(0, |row| i64::from_le_bytes(row.value.as_bytes().try_into().unwrap()))
    };
    let mut rounds = 0;
    while rounds < wanted {
        assert!(clock.now().monotonic < deadline, "only {rounds} rounds with a discard");
        is_over.store(0, Ordering::SeqCst);
        let first = committed.load(Ordering::SeqCst) + 1;
        let discarded = std::thread::scope(|scope| {
            scope.spawn(|| {
                for n in first..first + 30 {
                    let op = Op::Put(Value::from(n.to_le_bytes().to_vec()));
                    commit(&manager, &frame(&a(), &format!("k{}", n % KEYS), op, n, n));
                    committed.store(n, Ordering::SeqCst);
                    while n % 3 == 0 && manager.apply_backlog() > 0 {
                        std::thread::yield_now();
                    }
                }
                is_over.store(1, Ordering::SeqCst);
            });
            scope.spawn(|| {
                while is_over.load(Ordering::SeqCst) == 0 {
                    let shard = manager.open(&a()).unwrap();
                    let before = number(&shard, 1);
                    // A shard cannot be discarded while it is held, so the number never falls back to 0.
                    assert!(number(&shard, 1) >= before, "held, it goes nowhere");
                    drop(shard);
                    std::thread::yield_now();
                }
            });
            let discarder = scope.spawn(|| {
                let mut last = None;
                while is_over.load(Ordering::SeqCst) == 0 {
                    let before = committed.load(Ordering::SeqCst);
                    if manager.discard(&a(), || true).unwrap() {
                        last = Some((before, committed.load(Ordering::SeqCst) + 1));
                    }
                }
                last
            });
            discarder.join().unwrap()
        });
        // `before` frames were committed when the last successful discard began, and at most `after` when it ended.
        let Some((before, after)) = discarded else { continue };
        rounds += 1;
        deadline = clock.now().monotonic + TEST_TIMEOUT;
        manager.sync_all().unwrap();
        let (last, shard) = (committed.load(Ordering::SeqCst), manager.open(&a()).unwrap());
        // Each key's newest frame, in commit order, with the number that the key holds. That is the frame's own number, or 0 if it was
        // discarded. The discarded frames must all come before the surviving ones.
        let found: Vec<_> = (last - KEYS + 1..=last).map(|newest| (newest, number(&shard, newest % KEYS))).collect();
        assert!(found.iter().all(|(newest, found)| found == newest || *found == 0), "older ones came back: {found:?}");
        assert!(found.is_sorted_by_key(|(_, found)| *found > 0), "one between went: {found:?}");
        for (newest, found) in found {
            assert!(
                if found == 0 { newest <= after } else { newest > before },
                "{newest} is {found}: {before}..{after}"
            );
        }
        assert_eq!(shard.digest().unwrap(), digest_of_rows(&shard));
        assert_eq!(manager.root().unwrap(), manager.summaries().unwrap().iter().collect::<Root>());
    }
    drop(manager);
    assert_eq!(integrity(&dir.path().join("_/a.db")), "ok");
}

/// Other nodes rely on the GC floor to drop tombstones, and reads rely on the mark, so both must survive a power failure.
#[test]
fn the_gc_floor_and_the_complete_mark_are_synced_before_the_call_returns() {
    let dir = fast_dir();
    let (disk, manager) = stepped(dir.path());
    fill(&manager, &a());
    let shard = manager.open(&a()).unwrap();
    let synced = || disk.logs_synced.swap(0, Ordering::SeqCst) > 0;
    assert!(synced());
    shard.raise_floor(Ballot(100), &[]).unwrap();
    assert!(synced());
    manager.mark_whole(&a(), DISK).unwrap();
    assert!(synced());
}

/// If only its file keeps a write, the file's directory entry has to survive a power failure too.
#[tokio::test]
async fn a_write_without_a_journal_syncs_its_directory() {
    let dir = fast_dir();
    let (disk, manager) = stepped(dir.path());
    let shard = manager.get(&a()).await.unwrap();
    *disk.watched.lock() = Some(dir.path().to_owned());
    shard.put("k", "v").await.unwrap();
    assert!(disk.steps.lock().iter().any(|step| step.is_sync));
}

#[test]
fn the_complete_mark_belongs_to_one_file_and_one_disk_id() {
    let (dir, manager) = fast_store();
    manager.mark_whole(&a(), DISK).unwrap();
    assert!(!manager.is_whole(&a(), DISK).unwrap() && !manager.exists(&a()), "no file is made for it");
    fill(&manager, &a());
    assert!(!manager.is_whole(&a(), DISK).unwrap());
    manager.mark_whole(&a(), DISK).unwrap();
    assert!(manager.is_whole(&a(), DISK).unwrap());
    // A node that starts over with a new disk ID may have lost rows, so the mark is not valid for it.
    assert!(!manager.is_whole(&a(), StorageId(8)).unwrap());
    // The mark describes this node's copy, so a backup of the shard must not carry it.
    let copy = manager.open(&a()).unwrap().copy(&|| true).unwrap();
    fs::create_dir(dir.path().join("restored")).unwrap();
    fs::write(dir.path().join("restored/a.db"), bytes_of(&copy)).unwrap();
    assert!(!manager.is_whole(&id("restored", "a"), DISK).unwrap());
    assert_eq!(value_of(&manager.open(&id("restored", "a")).unwrap(), "k").unwrap(), b"v");
    drop(manager);

    let manager = Store::new(dir.path()).unwrap();
    assert!(manager.is_whole(&a(), DISK).unwrap() && manager.open_shard_count() == 0);
    assert!(manager.discard(&a(), || true).unwrap());
    assert!(!manager.is_whole(&a(), DISK).unwrap());
    fill(&manager, &a());
    assert!(!manager.is_whole(&a(), DISK).unwrap());
    manager.mark_whole(&id("restored", "a"), DISK).unwrap();
    assert!(manager.is_whole(&id("restored", "a"), DISK).unwrap() && manager.open_shard_count() == 1);
}

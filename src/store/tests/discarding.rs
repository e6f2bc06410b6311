//! Tests of discarding this node's copy of a shard, also under crashes and concurrent writes, and of the *complete mark*: a row in the file
//! that says that the copy has caught up.
//!
//! - `discard(shard, may_discard)` returns true if there is no copy afterwards. It refuses if the shard is in use, or the closure returns
//!   false.
//! - `mark_complete` sets the complete mark, and `is_complete` reads it.
//! - `root` is the checksum of all shards. It is known once `summaries` has been called.
//! - `frame(shard, key, op, upd, ballot)` and `put(shard, key, value, ballot)` build frames. A put's version is its ballot.
//! - An *image* is a snapshot of the files. It and the other shared helpers are in `mod.rs`.

use std::io;
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU64, Ordering};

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
    let store = Store::new(dir.path()).unwrap();
    (dir, store)
}

/// Commits key `k` with value "v", and waits until it is in the file.
fn fill(store: &Arc<Store>, shard: &ShardId) {
    commit(store, &put(shard, "k", "v", 5));
    store.sync_all().unwrap();
}

/// The names of the files of the default org, whose directory is `_`.
fn file_names(dir: &Path) -> Vec<PathBuf> {
    fs::read_dir(dir.join("_")).unwrap().map(|entry| entry.unwrap().file_name().into()).collect()
}

#[test]
fn a_discarded_shard_leaves_no_trace() {
    let (dir, store) = fast_store();
    fill(&store, &id("", "kept"));
    store.summaries().unwrap();
    let (root, bytes) = (store.root().unwrap(), store.stored_bytes(&shard_a().org).unwrap());
    fill(&store, &shard_a());
    commit(&store, &frame(&shard_a(), "dead", Op::Del, 6, 6));
    store.sync_all().unwrap();
    assert_ne!(store.root().unwrap(), root);
    assert!(store.summaries_with_tombstones().contains_key(&shard_a()));

    assert!(store.discard(&shard_a(), || true).unwrap());
    assert_eq!(file_names(dir.path()).iter().filter(|name| name.to_string_lossy().starts_with("a.")).count(), 0);
    assert_eq!(store.root().unwrap(), root);
    assert!(
        !store.exists(&shard_a())
            && store.get_if_open(&shard_a()).is_none()
            && store.summaries_with_tombstones().is_empty()
    );
    assert_eq!(store.shards_of(&shard_a().org).unwrap(), [id("", "kept")]);
    assert_eq!(store.summaries().unwrap().into_keys().collect::<Vec<_>>(), [id("", "kept")]);
    assert_eq!(store.stored_bytes(&shard_a().org).unwrap(), bytes);
    assert!(store.discard(&shard_a(), || true).unwrap(), "discarding a missing shard must succeed");
    assert!(!store.exists(&shard_a()), "discarding a missing shard must not create it");

    commit(&store, &put(&shard_a(), "new", "w", 7));
    store.sync_all().unwrap();
    let shard = store.open(&shard_a()).unwrap();
    assert_eq!((value_of(&shard, "k"), value_of(&shard, "new").unwrap()), (None, b"w".to_vec()));
    assert_eq!(shard.digest().unwrap(), digest_of_rows(&shard));
    assert_eq!(store.root().unwrap(), store.summaries().unwrap().iter().collect::<Root>());
}

#[test]
fn an_org_is_no_longer_listed_once_its_last_shard_is_discarded() {
    let (_dir, store) = fast_store();
    fill(&store, &id("acme", "a"));
    assert_eq!(store.orgs().unwrap().len(), 1);
    assert!(store.discard(&id("acme", "a"), || true).unwrap());
    assert!(store.orgs().unwrap().is_empty());
}

/// Asserts that shard `a` cannot be discarded, and still has the value that `fill` wrote.
fn assert_not_discarded(store: &Store, because: &str) {
    assert!(!store.discard(&shard_a(), || true).unwrap(), "the shard must stay, because {because}");
    assert_eq!(
        value_of(&store.open(&shard_a()).unwrap(), "k").unwrap(),
        b"v",
        "the value must stay, because {because}"
    );
}

#[tokio::test]
async fn a_held_shard_is_not_discarded() {
    let (_dir, store) = fast_store();
    fill(&store, &shard_a());
    let shard = store.open(&shard_a()).unwrap();
    assert_not_discarded(&store, "it is held");
    store.close_shard(&shard).await.unwrap();
    assert_not_discarded(&store, "a closed shard that is held may still have readers");
    drop(shard);
    assert!(store.discard(&shard_a(), || true).unwrap());
}

#[test]
fn a_shard_with_undecided_writes_is_not_discarded() {
    let (_dir, store) = fast_store();
    fill(&store, &shard_a());
    // A local write is visible here, but not yet agreed on.
    store.add_local_write(&shard_a(), &key("local"), &Op::Put(Value::from("w")), Ballot(9));
    assert_not_discarded(&store, "it has a local write");
    store.remove_local_write(&shard_a(), &key("local"), Ballot(9));

    store.mark_unsettled(&shard_a(), &key("other"));
    assert_not_discarded(&store, "a key's last write before a restart is undecided");
    store.mark_settled(&shard_a(), &key("other"));
    assert!(store.discard(&shard_a(), || true).unwrap());
}

#[test]
fn a_shard_is_not_discarded_if_the_caller_refuses_or_a_frame_arrives_after_its_check() {
    let (_dir, store) = fast_store();
    fill(&store, &shard_a());
    assert!(!store.discard(&shard_a(), || false).unwrap(), "the caller has refused");
    // The frame must keep the shard even if it reaches the file before the removal.
    let commit_and_allow = || {
        commit(&store, &put(&shard_a(), "meanwhile", "w", 9));
        store.sync_all().unwrap();
        true
    };
    assert!(!store.discard(&shard_a(), commit_and_allow).unwrap(), "a frame arrived during the discard");
    assert_eq!(value_of(&store.open(&shard_a()).unwrap(), "meanwhile").unwrap(), b"w");
}

#[test]
fn a_watched_shard_is_not_discarded_and_a_watch_cannot_resume_across_a_discard() {
    let (_dir, store) = fast_store();
    fill(&store, &shard_a());
    let watch_since = |since| store.feed().watch(&shard_a(), vec![String::new()], since, Arc::default()).unwrap();
    let watch = watch_since(None);
    let position = watch.skip_to_latest();
    assert_not_discarded(&store, "it is watched");
    drop(watch);
    assert!(store.discard(&shard_a(), || true).unwrap());
    assert!(!watch_since(Some(position)).is_resumed());
}

/// A list goes on when nobody holds the shard any more, and even after the shard was closed.
#[tokio::test(flavor = "multi_thread")]
async fn a_shard_that_is_being_listed_is_not_discarded() {
    let (dir, clock) = (fast_dir(), ManualClock::new(START_TIME));
    // Keep this short: a running list measures its waits by the same clock, and would time out if that advanced by ten minutes.
    let idle_evict_after = Duration::from_secs(1);
    let config = StoreConfig { idle_evict_after, ..StoreConfig::at(dir.path()) };
    let store = Store::with_config(config, clock.clone()).unwrap();
    fill(&store, &shard_a());
    commit(&store, &put(&shard_a(), "last", "w", 9));
    // Large values make the list come in several chunks.
    for n in 0..4 {
        let big = Op::Put(Value::from(vec![7; 512 * 1024]));
        commit(&store, &frame(&shard_a(), &format!("big{n}"), big, 10 + n, 10 + n));
    }
    let shard = store.open(&shard_a()).unwrap();
    shard.wait_applied();
    let mut rows = shard.rows(ListQuery::prefix("")).await.unwrap();
    let mut listed = rows.next().await.unwrap().unwrap().len();
    drop(shard);
    assert!(!store.discard(&shard_a(), || true).unwrap(), "a running list must keep the shard");
    clock.advance(idle_evict_after);
    store.evict_idle();
    store.get_if_open(&shard_a()).expect("the list holds the file").close().await.unwrap();
    assert_eq!(store.open_shard_count(), 0);
    assert!(!store.discard(&shard_a(), || true).unwrap(), "a running list must keep a closed shard too");
    while let Some(chunk) = rows.next().await.unwrap() {
        listed += chunk.len();
    }
    // The list is complete: `k`, `last` and the four large rows.
    assert_eq!(listed, 6);

    // The list's thread is perhaps not gone yet.
    eventually("the shard is discarded once the list has ended", || store.discard(&shard_a(), || true).unwrap()).await;
}

/// The disk is too full to create the shard's directory, so the frame waits in memory. Such a shard cannot be discarded.
#[test]
fn a_shard_with_unapplied_frames_is_not_discarded() {
    let dir = fast_dir();
    let (disk, store) = recording_store(dir.path());
    disk.is_full.store(true, Ordering::SeqCst);
    commit(&store, &put(&id("other", "a"), "k", "v", 5));
    assert!(matches!(store.sync_all(), Err(Error::Rejected(Rejection::DiskFull(_)))));
    assert!(!store.discard(&id("other", "a"), || true).unwrap());
    disk.is_full.store(false, Ordering::SeqCst);
    store.open(&id("other", "a")).unwrap().wait_applied();
    assert_eq!(value_of(&store.open(&id("other", "a")).unwrap(), "k").unwrap(), b"v");
}

/// The real disk, but it records an image of the `recorded_dir` data directory before each removal and each directory sync.
#[derive(Debug, Default)]
struct RecordingDisk {
    recorded_dir: Mutex<Option<PathBuf>>,
    steps: Mutex<Vec<Step>>,
    /// If set, a frame is committed to this store at each step, that is, at each removal and each directory sync.
    commit_at_each_step: Mutex<Option<Arc<Store>>>,
    /// If set, creating a directory fails as on a full disk.
    is_full: AtomicBool,
    /// How many times a write-ahead log was synced.
    logs_synced: AtomicU64,
}

/// A removal or a directory sync, and the files just before it.
#[derive(Debug)]
struct Step {
    before: Image,
    is_sync: bool,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum StepKind {
    Removal,
    DirectorySync,
}

fn recording_store(root: &Path) -> (Arc<RecordingDisk>, Arc<Store>) {
    let disk = Arc::new(RecordingDisk::default());
    let config = StoreConfig { disk: disk.clone(), ..StoreConfig::at(root) };
    (disk, Store::with_config(config, OsClock::shared()).unwrap())
}

impl RecordingDisk {
    fn step(&self, kind: StepKind) {
        if let Some(dir) = &*self.recorded_dir.lock() {
            self.steps.lock().push(Step { before: image(dir), is_sync: kind == StepKind::DirectorySync });
        }
        if let Some(store) = &*self.commit_at_each_step.lock() {
            let n = self.steps.lock().len();
            commit(store, &put(&shard_a(), &format!("step{n}"), "v", 100));
        }
    }
}

impl Disk for RecordingDisk {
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
        if self.is_full.load(Ordering::SeqCst) {
            return Err(io::ErrorKind::StorageFull.into());
        }
        OsDisk.create_directories(path)
    }
    fn sync_directory(&self, path: &Path) -> io::Result<()> {
        self.step(StepKind::DirectorySync);
        OsDisk.sync_directory(path)
    }
    fn remove(&self, path: &Path) -> io::Result<()> {
        self.step(StepKind::Removal);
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
fn crash_images(first: &Image, steps: &[Step], last: &Image) -> Vec<Image> {
    // `since_last_sync` has every file that has existed since the last directory sync, with its last contents.
    let (mut since_last_sync, mut images) = (first.clone(), vec![first.clone()]);
    for (present, is_sync) in steps.iter().map(|step| (&step.before, step.is_sync)).chain([(last, false)]) {
        since_last_sync.extend(present.clone());
        let removed: Vec<_> = since_last_sync.iter().filter(|(name, _)| !present.contains_key(*name)).collect();
        // Each bit of `choice` brings one removed file back.
        for choice in 0..1_u32 << removed.len() {
            let resurrected = removed.iter().enumerate().filter(|(n, _)| choice & (1 << n) != 0);
            let resurrected = resurrected.map(|(_, (name, bytes))| ((*name).clone(), (*bytes).clone()));
            images.push(present.clone().into_iter().chain(resurrected).collect());
        }
        if is_sync {
            since_last_sync = present.clone();
        }
    }
    images.sort();
    images.dedup();
    images
}

const ROWS: i64 = 40;

/// Starts on a crash image, which must hold all of the shard or nothing. A new frame must add only its own row. Returns whether the
/// shard was there.
fn check_crash_image(image: &Image) -> bool {
    let dir = dir_from_image(image);
    let has_shard = image.contains_key(Path::new("a.db"));
    // SQLite would apply a leftover log to the next file of that name.
    assert!(has_shard || image.is_empty(), "a log must not outlive its file: {:?}", image.keys());
    let store = Store::new(dir.path()).unwrap();
    assert_eq!((store.exists(&shard_a()), store.is_complete(&shard_a(), DISK).unwrap()), (has_shard, has_shard));
    assert_eq!(store.exists(&shard_a()), has_shard, "reading the mark must not create a file");
    commit(&store, &put(&shard_a(), "later", "w", ROWS + 1));
    store.sync_all().unwrap();
    assert_eq!(store.is_complete(&shard_a(), DISK).unwrap(), has_shard);
    let shard = store.open(&shard_a()).unwrap();
    assert_eq!(shard.stats().unwrap().keys, if has_shard { 1 + u64::try_from(ROWS).unwrap() } else { 1 });
    assert_eq!(shard.digest().unwrap(), digest_of_rows(&shard));
    drop((shard, store));
    assert_eq!(integrity(&file_of_a(dir.path())), "ok");
    has_shard
}

fn fill_and_mark(store: &Arc<Store>) {
    for n in 1..=ROWS {
        commit(store, &put(&shard_a(), &format!("k{n}"), "v", n));
    }
    store.sync_all().unwrap();
    store.mark_complete(&shard_a(), DISK).unwrap();
}

/// Discards the shard in `dir`, after opening its file if `is_open`, and checks every image that a crash on the way could leave.
fn crash_at_each_step(dir: &Path, is_open: bool) {
    let (disk, store) = recording_store(dir);
    if is_open {
        store.open(&shard_a()).unwrap();
    }
    let first = image(dir);
    *disk.recorded_dir.lock() = Some(dir.to_owned());
    assert!(store.discard(&shard_a(), || true).unwrap());
    *disk.recorded_dir.lock() = None;
    let (steps, last) = (std::mem::take(&mut *disk.steps.lock()), image(dir));
    assert!(
        last.is_empty() && steps.last().unwrap().is_sync,
        "all files must be removed, and the directory synced last"
    );
    let outcomes: Vec<bool> = crash_images(&first, &steps, &last).iter().map(check_crash_image).collect();
    assert!(outcomes.contains(&true) && outcomes.contains(&false), "both outcomes must occur: {outcomes:?}");
}

#[test]
fn a_crash_at_any_step_leaves_all_or_nothing() {
    let (dir, store) = fast_store();
    fill_and_mark(&store);
    // A process that died: all that was committed since the last checkpoint is in the log alone.
    let crash_image = image(dir.path());
    assert!(!crash_image[Path::new("a.db-wal")].is_empty());
    drop(store);
    // First the cleanly closed file, then the one that the dead process left.
    let is_open = true;
    crash_at_each_step(dir.path(), is_open);
    for is_open in [true, false] {
        crash_at_each_step(dir_from_image(&crash_image).path(), is_open);
    }
}

/// A log that another program holds cannot be checkpointed, and must not be removed before it is.
#[test]
fn a_file_that_another_program_reads_is_not_discarded() {
    let (dir, store) = fast_store();
    fill_and_mark(&store);
    let external = rusqlite::Connection::open(file_of_a(dir.path())).unwrap();
    external.execute_batch("BEGIN; SELECT count(*) FROM kv").unwrap();
    commit(&store, &put(&shard_a(), "later", "w", ROWS + 1));
    store.sync_all().unwrap();
    assert!(matches!(store.discard(&shard_a(), || true), Err(Error::Rejected(Rejection::Busy(_)))));
    assert_eq!(store.open(&shard_a()).unwrap().stats().unwrap().keys, u64::try_from(ROWS).unwrap() + 1);
    drop(external);
    assert!(store.discard(&shard_a(), || true).unwrap());
}

#[test]
fn frames_committed_at_every_step_begin_the_next_file() {
    let dir = fast_dir();
    let (_, store) = recording_store(dir.path());
    fill(&store, &shard_a());
    // Restart, so that the file is closed. A frame that arrived while `discard` was still closing it would cancel the discard.
    drop(store);
    let (disk, store) = recording_store(dir.path());
    *disk.recorded_dir.lock() = Some(dir.path().to_owned());
    *disk.commit_at_each_step.lock() = Some(Arc::clone(&store));
    assert!(store.discard(&shard_a(), || true).unwrap());
    (*disk.commit_at_each_step.lock(), *disk.recorded_dir.lock()) = (None, None);
    let steps = disk.steps.lock().len();
    assert!(steps >= 3);
    store.sync_all().unwrap();
    let shard = store.open(&shard_a()).unwrap();
    assert_eq!((value_of(&shard, "k"), shard.stats().unwrap().keys), (None, u64::try_from(steps).unwrap()));
    assert_eq!(value_of(&shard, &format!("step{steps}")).unwrap(), b"v");
}

/// Commits, reads and discards run on one shard at once. A discard removes the frames up to some moment within the call, and none
/// after that. What it removed does not come back.
#[test]
fn no_frame_is_lost_to_a_concurrent_discard() {
    check_concurrent_discards(12);
}

#[test]
#[ignore = "long"]
fn no_frame_is_lost_to_many_concurrent_discards() {
    check_concurrent_discards(60);
}

/// How many keys the writer cycles through. Frame number `n` writes the number `n` to key `n % KEYS`.
const KEYS: i64 = 4;

/// The number of the frame whose value the key has, or 0 if the key is absent.
fn frame_in_key(shard: &Shard, key_index: i64) -> i64 {
    let row = shard.read(&key(&format!("k{key_index}"))).unwrap();
    row.map_or(0, |row| i64::from_le_bytes(row.value.as_bytes().try_into().unwrap()))
}

/// When a successful discard ran, in frame numbers.
#[derive(Debug)]
struct DiscardWindow {
    /// The last frame that was committed before it began.
    first: i64,
    /// The last frame that may have been committed before it ended.
    last: i64,
}

/// Runs rounds of `race_discard_with_commits` until `rounds_wanted` of them have had a successful discard.
fn check_concurrent_discards(rounds_wanted: usize) {
    let (dir, store) = fast_store();
    store.summaries().unwrap();
    let (last_committed, clock) = (AtomicI64::new(0), OsClock::shared());
    let mut deadline = clock.now().monotonic + TEST_TIMEOUT;
    let mut rounds = 0;
    while rounds < rounds_wanted {
        assert!(clock.now().monotonic < deadline, "only {rounds} rounds with a discard");
        let Some(window) = race_discard_with_commits(&store, &last_committed) else { continue };
        rounds += 1;
        deadline = clock.now().monotonic + TEST_TIMEOUT;
        store.sync_all().unwrap();
        let shard = store.open(&shard_a()).unwrap();
        assert_only_a_prefix_was_discarded(&shard, last_committed.load(Ordering::SeqCst), &window);
        assert_eq!(shard.digest().unwrap(), digest_of_rows(&shard));
        assert_eq!(store.root().unwrap(), store.summaries().unwrap().iter().collect::<Root>());
    }
    drop(store);
    assert_eq!(integrity(&file_of_a(dir.path())), "ok");
}

/// Commits 30 frames while one thread reads and another keeps trying to discard. Returns when the last successful discard ran, if any.
fn race_discard_with_commits(store: &Arc<Store>, last_committed: &AtomicI64) -> Option<DiscardWindow> {
    let is_writer_done = AtomicBool::new(false);
    let write = || {
        let first = last_committed.load(Ordering::SeqCst) + 1;
        for n in first..first + 30 {
            let op = Op::Put(Value::from(n.to_le_bytes().to_vec()));
            commit(store, &frame(&shard_a(), &format!("k{}", n % KEYS), op, n, n));
            last_committed.store(n, Ordering::SeqCst);
            // Now and then, let the frames reach the file. Only then can a discard succeed.
            while n % 3 == 0 && store.apply_backlog() > 0 {
                std::thread::yield_now();
            }
        }
        is_writer_done.store(true, Ordering::SeqCst);
    };
    let read = || {
        while !is_writer_done.load(Ordering::SeqCst) {
            let shard = store.open(&shard_a()).unwrap();
            let before = frame_in_key(&shard, 1);
            assert!(frame_in_key(&shard, 1) >= before, "a held shard must not lose a value");
            drop(shard);
            std::thread::yield_now();
        }
    };
    let discard = || {
        let mut window = None;
        while !is_writer_done.load(Ordering::SeqCst) {
            let first = last_committed.load(Ordering::SeqCst);
            if store.discard(&shard_a(), || true).unwrap() {
                window = Some(DiscardWindow { first, last: last_committed.load(Ordering::SeqCst) + 1 });
            }
        }
        window
    };
    std::thread::scope(|scope| {
        scope.spawn(write);
        scope.spawn(read);
        scope.spawn(discard).join().unwrap()
    })
}

/// Checks each key's newest frame: those up to some point within the `window` must be gone, and all later ones must be there.
fn assert_only_a_prefix_was_discarded(shard: &Shard, last_committed: i64, window: &DiscardWindow) {
    let mut has_survivor = false;
    for frame in last_committed - KEYS + 1..=last_committed {
        let found = frame_in_key(shard, frame % KEYS);
        if found == 0 {
            assert!(!has_survivor, "frame {frame} is gone, although an earlier one survived");
            assert!(frame <= window.last, "frame {frame} is gone, although it came after {window:?}");
        } else {
            assert_eq!(found, frame, "an older value came back");
            assert!(frame > window.first, "frame {frame} survived, although it came before {window:?}");
            has_survivor = true;
        }
    }
}

/// Other nodes rely on the GC floor to drop tombstones, and reads rely on the mark, so both must survive a power failure.
#[test]
fn the_gc_floor_and_the_complete_mark_are_synced_before_the_call_returns() {
    let dir = fast_dir();
    let (disk, store) = recording_store(dir.path());
    fill(&store, &shard_a());
    let shard = store.open(&shard_a()).unwrap();
    let synced = || disk.logs_synced.swap(0, Ordering::SeqCst) > 0;
    assert!(synced());
    shard.raise_floor(Ballot(100), &[]).unwrap();
    assert!(synced());
    store.mark_complete(&shard_a(), DISK).unwrap();
    assert!(synced());
}

/// Without a journal, a write exists only in its shard's file. So the file's directory entry has to survive a power failure too.
#[tokio::test]
async fn a_write_without_a_journal_syncs_its_directory() {
    let dir = fast_dir();
    let (disk, store) = recording_store(dir.path());
    let shard = store.get(&shard_a()).await.unwrap();
    *disk.recorded_dir.lock() = Some(dir.path().to_owned());
    shard.put("k", "v").await.unwrap();
    assert!(disk.steps.lock().iter().any(|step| step.is_sync));
}

#[test]
fn the_complete_mark_belongs_to_one_file_and_one_disk_id() {
    let (dir, store) = fast_store();
    store.mark_complete(&shard_a(), DISK).unwrap();
    assert!(
        !store.is_complete(&shard_a(), DISK).unwrap() && !store.exists(&shard_a()),
        "marking a missing shard must not create a file"
    );
    fill(&store, &shard_a());
    assert!(!store.is_complete(&shard_a(), DISK).unwrap());
    store.mark_complete(&shard_a(), DISK).unwrap();
    assert!(store.is_complete(&shard_a(), DISK).unwrap());
    // A node that starts over with a new disk ID may have lost rows, so the mark is not valid for it.
    assert!(!store.is_complete(&shard_a(), StorageId(8)).unwrap());
    // The mark describes this node's copy, so a backup of the shard must not carry it.
    let copy = store.open(&shard_a()).unwrap().copy(&|| true).unwrap();
    fs::create_dir(dir.path().join("restored")).unwrap();
    fs::write(dir.path().join("restored/a.db"), bytes_of(&copy)).unwrap();
    assert!(!store.is_complete(&id("restored", "a"), DISK).unwrap());
    assert_eq!(value_of(&store.open(&id("restored", "a")).unwrap(), "k").unwrap(), b"v");
    drop(store);

    let store = Store::new(dir.path()).unwrap();
    assert!(store.is_complete(&shard_a(), DISK).unwrap() && store.open_shard_count() == 0);
    assert!(store.discard(&shard_a(), || true).unwrap());
    assert!(!store.is_complete(&shard_a(), DISK).unwrap());
    fill(&store, &shard_a());
    assert!(!store.is_complete(&shard_a(), DISK).unwrap());
    store.mark_complete(&id("restored", "a"), DISK).unwrap();
    assert!(store.is_complete(&id("restored", "a"), DISK).unwrap() && store.open_shard_count() == 1);
}

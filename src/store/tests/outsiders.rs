//! Tests with other programs in the shard files, which may open, read, checkpoint, vacuum and close them at any moment.
//! Also tests of files that are damaged or locked, or have lost their *log*, SQLite's write-ahead log.
//!
//! The helpers are in `mod.rs`. `a()` is the usual shard, and the last argument of `put` is the frame's ballot and version.

use rusqlite::Connection;

use super::*;
use crate::store::directory::files;
use crate::store::{Error, ListQuery};

/// SQL that an operator may run with `sqlite3`, or that a database browser may run.
pub(super) const DEEDS: [&str; 6] = [
    "SELECT key, upd, hex(value) FROM kv",
    "PRAGMA wal_checkpoint(TRUNCATE)",
    "VACUUM",
    "PRAGMA synchronous = OFF; PRAGMA wal_checkpoint(FULL)",
    "REINDEX; ANALYZE",
    // Works only if no other connection has the file open.
    "PRAGMA journal_mode = DELETE",
];

/// Runs `deed`, one of `DEEDS`, on its own connection, as another program would.
pub(super) fn visit(file: &Path, deed: &str) {
    let theirs = Connection::open(file).unwrap();
    theirs.busy_timeout(TEST_TIMEOUT).unwrap();
    for statement in deed.split("; ") {
        let mut statement = theirs.prepare(statement).unwrap();
        let mut rows = statement.query([]).unwrap();
        while rows.next().unwrap().is_some() {}
    }
}

/// A store that relies on its replicator for durability, as a node's does. `file` is the file of shard `a()`, and `count` is the number of
/// writes so far, which is also the latest version.
struct Visited {
    _dir: TempDir,
    manager: Arc<Store>,
    file: PathBuf,
    count: i64,
}

impl Visited {
    fn new() -> Self {
        let (dir, manager) = store();
        manager.with_replicator(Arc::new(Durable));
        let file = manager.shard_path(&a());
        Self { _dir: dir, manager, file, count: 0 }
    }

    /// Commits some rows, and waits until they are in the file.
    fn write(&mut self) {
        for _ in 0..20 {
            self.count += 1;
            commit(&self.manager, &put(&a(), &format!("k{}", self.count % 50), "v", self.count));
        }
        self.manager.open(&a()).unwrap().flush().unwrap();
    }

    /// Closes the file by opening many others, which leaves its log beside it.
    fn close(&self) {
        open_others(&self.manager);
        assert!(self.manager.cached(&a()).is_none());
    }

    /// Asserts that no shard has failed, that each of the 50 keys has its latest write, and that the digest matches the rows.
    fn check(&self) {
        self.manager.sync_all().unwrap();
        assert_eq!(self.manager.failures().len(), 0);
        let shard = self.manager.open(&a()).unwrap();
        for n in (1..=self.count).rev().take(50) {
            assert!(shard.stored(&key(&format!("k{}", n % 50))).unwrap().unwrap().upd >= Ballot(n), "{n}");
        }
        assert_eq!(shard.digest().unwrap(), digest_of_rows(&shard));
    }
}

/// The last program to close a file checkpoints and removes its log. The node must not take that for a broken disk.
#[test]
fn closed_files_may_be_opened_by_anybody() {
    let mut store = Visited::new();
    for deed in DEEDS {
        store.write();
        store.close();
        assert!(files::bytes(&crate::disk::OsDisk, &files::wal_path(&store.file)) > 0, "{deed}");
        visit(&store.file, deed);
        store.check();
        // The same again, but the store syncs the log before the other program comes.
        store.write();
        store.close();
        store.manager.sync_all().unwrap();
        visit(&store.file, deed);
        store.check();
    }
}

#[test]
fn other_programs_may_use_open_files() {
    let mut store = Visited::new();
    let _held = store.manager.open(&a()).unwrap();
    // All but the last, which does not work on an open file.
    for deed in &DEEDS[..5] {
        store.write();
        visit(&store.file, deed);
        store.write();
        store.check();
    }
}

/// A list's thread may outlive the closing of its shard. Its connection must not remove the log when it ends.
#[tokio::test(flavor = "multi_thread")]
async fn a_reader_that_ends_last_leaves_the_log() {
    let mut store = Visited::new();
    let large = Op::Put(Value::from(vec![b'x'; 400_000]));
    (0..20).for_each(|n| commit(&store.manager, &frame(&a(), &format!("large {n}"), large.clone(), 1, 1)));
    store.manager.sync_all().unwrap();
    let shard = store.manager.get(&a()).await.unwrap();
    // The list signals on `reads` that it has begun, and then waits for `ends`.
    let (reads, ends) = (std::sync::mpsc::channel(), std::sync::mpsc::channel());
    let reader = shard.share();
    let list = std::thread::spawn(move || {
        let mut is_first = true;
        let send = &mut |_: Vec<_>| {
            if std::mem::take(&mut is_first) {
                reads.0.send(()).unwrap();
                ends.1.recv().unwrap();
            }
            Ok(())
        };
        let _ = reader.stream(&ListQuery::prefix(""), &mut || (), send);
    });
    reads.1.recv().unwrap();
    store.write();
    shard.flush().unwrap();
    // Close the file unconditionally, and leave its log (`true`). The list's connection is now the last one.
    shard.close_file(true, |_| true).unwrap();
    drop(shard);
    let log = files::wal_path(&store.file);
    assert!(files::bytes(&crate::disk::OsDisk, &log) > 0);
    ends.0.send(()).unwrap();
    list.join().unwrap();
    assert!(files::bytes(&crate::disk::OsDisk, &log) > 0);
    store.check();
}

/// A log that is removed without a checkpoint loses rows. That must affect only this shard.
#[test]
fn a_removed_log_is_detected() {
    let mut store = Visited::new();
    store.write();
    store.close();
    fs::remove_file(files::wal_path(&store.file)).unwrap();
    let error = store.manager.sync_all().unwrap_err();
    assert!(error.to_string().contains("is gone") && !error.is_of_disk(), "{error}");
    let failed = store.manager.failures();
    assert_eq!(failed.iter().map(|(shard, _)| shard.clone()).collect::<Vec<_>>(), [a()]);
}

/// A failed file is set aside with its log. The shard continues with a new file, which gets the frames that waited in
/// memory.
#[test]
fn an_unusable_file_is_replaced_by_a_new_one() {
    let mut store = Visited::new();
    store.write();
    store.close();
    fs::write(&store.file, [0x5a; 9_000]).unwrap();
    assert!(matches!(store.manager.open(&a()), Err(Error::Sqlite { .. })));
    // `lacks` makes local reads fail as `Unsettled` until `has_all_again`, as when a node waits for its peers to restore the shard. `renew`
    // replaces a failed file, and returns false for a sound one.
    store.manager.lacks(&a());
    assert!(store.manager.renew(&a()).unwrap());
    assert!(!store.manager.renew(&a()).unwrap(), "that one is sound");
    let aside = store.file.with_file_name("a.db.lost");
    assert!(fs::read(&aside).unwrap().starts_with(&[0x5a; 16]));
    let shard = store.manager.open(&a()).unwrap();
    assert!(matches!(shard.read(&key("k1")), Err(Error::Unsettled)));
    commit(&store.manager, &put(&a(), "new", "v", 1_000));
    store.manager.sync_all().unwrap();
    assert!(shard.copy(&|| true).is_err(), "a backup of it would be nearly empty");
    store.manager.has_all_again(&a());
    assert_eq!((value_of(&shard, "k1"), value_of(&shard, "new").unwrap()), (None, b"v".to_vec()));
}

/// The applier numbers the batches that it writes to a file. After a restart they must continue from the file's last one,
/// or the loss of the log would go unnoticed.
#[test]
fn a_removed_log_is_detected_for_the_first_batch_after_a_start() {
    let mut store = Visited::new();
    (0..3).for_each(|_| store.write());
    let root = store.manager.root_dir().to_owned();
    // Restart the store on the same files.
    store.manager = Store::new(root).unwrap();
    store.manager.with_replicator(Arc::new(Durable));
    commit(&store.manager, &put(&a(), "new", "v", 1_000));
    store.manager.shard(&a()).flush().unwrap();
    store.close();
    fs::remove_file(files::wal_path(&store.file)).unwrap();
    assert!(store.manager.sync_all().unwrap_err().to_string().contains("is gone"));
}

/// The frames of one locked file must not fill the memory for frames, or no shard would take writes.
#[tokio::test]
async fn a_locked_file_leaves_memory_to_the_others() {
    let (_dir, manager, locked) = opened();
    let theirs = Connection::open(locked.path()).unwrap();
    theirs.execute_batch("BEGIN EXCLUSIVE").unwrap();
    let large = Op::Put(Value::from(vec![0; 1 << 20]));
    (0..32).for_each(|n| commit(&manager, &frame(locked.id(), &format!("k{n}"), large.clone(), 1, 1)));
    locked.flush().unwrap_err();
    assert!(locked.put("more", "v").await.unwrap_err().to_string().contains("wait for this shard's file"));
    // Only this shard has too many waiting frames (is *clogged*). The store as a whole is not overloaded.
    assert!(manager.is_clogged(locked.id()) && !manager.is_clogged(&id("", "b")) && !manager.is_overloaded());
    // Supersede the large waiting frames with small ones.
    (0..32).for_each(|n| commit(&manager, &put(locked.id(), &format!("k{n}"), "small", 2)));
}

/// A damaged file whose first pages are sound opens without an error, so all its pages have to be checked.
#[test]
fn a_file_that_opens_may_be_damaged_all_the_same() {
    let mut store = Visited::new();
    commit_many(&store.manager, &a());
    store.manager = Store::new(store.manager.root_dir()).unwrap();
    // Overwrite the root page of the table of rows with garbage.
    let root = "SELECT rootpage FROM sqlite_schema WHERE name = 'kv'";
    let page: u32 = Connection::open(&store.file).unwrap().query_row(root, [], |row| row.get(0)).unwrap();
    let mut bytes = fs::read(&store.file).unwrap();
    bytes.chunks_mut(4096).nth(page as usize - 1).unwrap().fill(0x5a);
    fs::write(&store.file, bytes).unwrap();
    assert!(store.manager.renew_if_damaged(&a()).unwrap());
    assert!(!store.manager.renew_if_damaged(&a()).unwrap());
}

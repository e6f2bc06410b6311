//! Tests with other programs in the shard files, which may open, read, checkpoint, vacuum and close them at any moment.
//! Also tests of files that are damaged or locked, or have lost their *log*, SQLite's write-ahead log.
//!
//! The helpers are in `mod.rs`. `shard_a()` is the usual shard, and the last argument of `put` is the frame's version and ballot. `frame`
//! takes those two separately.

use rusqlite::Connection;

use super::*;
use crate::store::directory::files;
use crate::store::shard::CloseMode;
use crate::store::{Error, ListQuery};

/// SQL that an operator may run with `sqlite3`, or that a database browser may run.
pub(super) const EXTERNAL_SQL: [&str; 6] = [
    "SELECT key, upd, hex(value) FROM kv",
    "PRAGMA wal_checkpoint(TRUNCATE)",
    "VACUUM",
    "PRAGMA synchronous = OFF; PRAGMA wal_checkpoint(FULL)",
    "REINDEX; ANALYZE",
    // Works only if no other connection has the file open.
    "PRAGMA journal_mode = DELETE",
];

/// Runs `sql`, one of `EXTERNAL_SQL`, on its own connection, as another program would.
pub(super) fn run_externally(file: &Path, sql: &str) {
    let external = Connection::open(file).unwrap();
    external.busy_timeout(TEST_TIMEOUT).unwrap();
    for statement in sql.split("; ") {
        let mut statement = external.prepare(statement).unwrap();
        let mut rows = statement.query([]).unwrap();
        while rows.next().unwrap().is_some() {}
    }
}

/// A store that relies on its replicator for durability, as a node's does.
struct Fixture {
    _dir: TempDir,
    store: Arc<Store>,
    /// The file of shard `shard_a()`.
    file: PathBuf,
    /// The number of writes so far, which is also the latest version.
    write_count: i64,
}

impl Fixture {
    fn new() -> Self {
        let (dir, store) = new_store();
        store.with_replicator(Arc::new(DurableStubReplicator));
        let file = store.shard_path(&shard_a());
        Self { _dir: dir, store, file, write_count: 0 }
    }

    /// Commits some rows, and waits until they are in the file.
    fn write(&mut self) {
        for _ in 0..20 {
            self.write_count += 1;
            commit(&self.store, &put(&shard_a(), &format!("k{}", self.write_count % 50), "v", self.write_count));
        }
        self.store.open(&shard_a()).unwrap().flush().unwrap();
    }

    /// Closes the file by opening many others, which leaves its log beside it.
    fn evict_file(&self) {
        open_others(&self.store);
        assert!(self.store.get_if_open(&shard_a()).is_none());
    }

    /// Asserts that no shard has failed, that each of the 50 keys has its latest write, and that the digest matches the rows.
    fn assert_intact(&self) {
        self.store.sync_all().unwrap();
        assert_eq!(self.store.failures().len(), 0);
        let shard = self.store.open(&shard_a()).unwrap();
        for n in (1..=self.write_count).rev().take(50) {
            assert!(shard.stored(&key(&format!("k{}", n % 50))).unwrap().unwrap().upd >= Ballot(n), "{n}");
        }
        assert_eq!(shard.digest().unwrap(), digest_of_rows(&shard));
    }
}

/// The last program to close a file checkpoints and removes its log. The node must not take that for a broken disk.
#[test]
fn other_programs_may_use_closed_files() {
    let mut fixture = Fixture::new();
    for sql in EXTERNAL_SQL {
        fixture.write();
        fixture.evict_file();
        assert!(files::bytes(&crate::disk::OsDisk, &files::wal_path(&fixture.file)) > 0, "{sql}");
        run_externally(&fixture.file, sql);
        fixture.assert_intact();
        // The same again, but the store syncs the log before the other program comes.
        fixture.write();
        fixture.evict_file();
        fixture.store.sync_all().unwrap();
        run_externally(&fixture.file, sql);
        fixture.assert_intact();
    }
}

#[test]
fn other_programs_may_use_open_files() {
    let mut fixture = Fixture::new();
    let _held = fixture.store.open(&shard_a()).unwrap();
    // All but the last, which does not work on an open file.
    for sql in &EXTERNAL_SQL[..5] {
        fixture.write();
        run_externally(&fixture.file, sql);
        fixture.write();
        fixture.assert_intact();
    }
}

/// A list's thread may outlive the closing of its shard. Its connection must not remove the log when it ends.
#[tokio::test(flavor = "multi_thread")]
async fn a_reader_that_ends_last_leaves_the_log() {
    let mut fixture = Fixture::new();
    let large = Op::Put(Value::from(vec![b'x'; 400_000]));
    (0..20).for_each(|n| commit(&fixture.store, &frame(&shard_a(), &format!("large {n}"), large.clone(), 1, 1)));
    fixture.store.sync_all().unwrap();
    let shard = fixture.store.get(&shard_a()).await.unwrap();
    // The list reports its first chunk, and then waits until it may go on.
    let (began_tx, began_rx) = std::sync::mpsc::channel();
    let (resume_tx, resume_rx) = std::sync::mpsc::channel();
    let reader = shard.clone_with_file();
    let list = std::thread::spawn(move || {
        let mut is_first = true;
        let send = &mut |_: Vec<_>| {
            if std::mem::take(&mut is_first) {
                began_tx.send(()).unwrap();
                resume_rx.recv().unwrap();
            }
            Ok(())
        };
        let on_snapshot = &mut || ();
        let _ = reader.stream(&ListQuery::prefix(""), on_snapshot, send);
    });
    began_rx.recv().unwrap();
    fixture.write();
    shard.flush().unwrap();
    // After this, the list's connection is the last one.
    shard.force_close_file(CloseMode::MayLeaveWal).unwrap();
    drop(shard);
    let log = files::wal_path(&fixture.file);
    assert!(files::bytes(&crate::disk::OsDisk, &log) > 0);
    resume_tx.send(()).unwrap();
    list.join().unwrap();
    assert!(files::bytes(&crate::disk::OsDisk, &log) > 0);
    fixture.assert_intact();
}

/// A log that is removed without a checkpoint loses rows. That must affect only this shard.
#[test]
fn a_removed_log_is_detected() {
    let mut fixture = Fixture::new();
    fixture.write();
    fixture.evict_file();
    fs::remove_file(files::wal_path(&fixture.file)).unwrap();
    let error = fixture.store.sync_all().unwrap_err();
    assert!(error.to_string().contains("is gone"), "{error}");
    assert!(!error.affects_whole_disk(), "it must not count as a failure of the whole disk: {error}");
    let failed = fixture.store.failures();
    assert_eq!(failed.iter().map(|(shard, _)| shard.clone()).collect::<Vec<_>>(), [shard_a()]);
}

/// A failed file is set aside with its log. The shard continues with a new file, which lacks the old rows and takes later writes. Reads and
/// backups are refused until the shard is marked as restored.
#[test]
fn an_unusable_file_is_replaced_by_a_new_one() {
    let mut fixture = Fixture::new();
    fixture.write();
    fixture.evict_file();
    fs::write(&fixture.file, [0x5a; 9_000]).unwrap();
    assert!(matches!(fixture.store.open(&shard_a()), Err(Error::Sqlite { .. })));
    // Mark the shard as waiting for its peers to restore it. Its local reads fail from now on.
    fixture.store.begin_restoring(&shard_a());
    assert!(fixture.store.replace_failed_file(&shard_a()).unwrap(), "the failed file must be replaced");
    assert!(!fixture.store.replace_failed_file(&shard_a()).unwrap(), "the new file must not be replaced");
    let aside = fixture.file.with_file_name("a.db.lost");
    assert!(fs::read(&aside).unwrap().starts_with(&[0x5a; 16]));
    let shard = fixture.store.open(&shard_a()).unwrap();
    assert!(matches!(shard.read(&key("k1")), Err(Error::Unsettled)));
    commit(&fixture.store, &put(&shard_a(), "new", "v", 1_000));
    fixture.store.sync_all().unwrap();
    let is_wanted = || true;
    assert!(shard.copy(&is_wanted).is_err(), "a backup must be refused, as it would be nearly empty");
    // Mark the shard as restored.
    fixture.store.end_restoring(&shard_a());
    assert_eq!((value_of(&shard, "k1"), value_of(&shard, "new").unwrap()), (None, b"v".to_vec()));
}

/// The applier numbers the batches that it writes to a file. After a restart they must continue from the file's last one,
/// or the loss of the log would go unnoticed.
#[test]
fn a_removed_log_is_detected_for_the_first_batch_after_a_start() {
    let mut fixture = Fixture::new();
    (0..3).for_each(|_| fixture.write());
    let root = fixture.store.root_dir().to_owned();
    // Restart the store on the same files.
    fixture.store = Store::new(root).unwrap();
    fixture.store.with_replicator(Arc::new(DurableStubReplicator));
    commit(&fixture.store, &put(&shard_a(), "new", "v", 1_000));
    fixture.store.shard(&shard_a()).flush().unwrap();
    fixture.evict_file();
    fs::remove_file(files::wal_path(&fixture.file)).unwrap();
    assert!(fixture.store.sync_all().unwrap_err().to_string().contains("is gone"));
}

/// The frames of one locked file must not fill the memory for frames, or no shard would take writes.
#[tokio::test]
async fn a_locked_file_leaves_memory_to_the_others() {
    let (_dir, store, locked) = opened();
    let external = Connection::open(locked.path()).unwrap();
    external.execute_batch("BEGIN EXCLUSIVE").unwrap();
    let large = Op::Put(Value::from(vec![0; 1 << 20]));
    (0..32).for_each(|n| commit(&store, &frame(locked.id(), &format!("k{n}"), large.clone(), 1, 1)));
    locked.flush().unwrap_err();
    assert!(locked.put("more", "v").await.unwrap_err().to_string().contains("wait for this shard's file"));
    // Only this shard has too many waiting frames. The store as a whole is not overloaded.
    assert!(
        store.is_over_backlog_share(locked.id())
            && !store.is_over_backlog_share(&id("", "b"))
            && !store.is_overloaded()
    );
    // Clean up: replace the large frames with small ones, so that the store has little to write when it is dropped.
    (0..32).for_each(|n| commit(&store, &put(locked.id(), &format!("k{n}"), "small", 2)));
}

/// A damaged file whose first pages are sound opens without an error, so all its pages have to be checked.
#[test]
fn a_file_that_opens_may_be_damaged_all_the_same() {
    let mut fixture = Fixture::new();
    commit_many(&fixture.store, &shard_a());
    fixture.store = Store::new(fixture.store.root_dir()).unwrap();
    // Overwrite the root page of the table of rows with garbage.
    let root = "SELECT rootpage FROM sqlite_schema WHERE name = 'kv'";
    let page: u32 = Connection::open(&fixture.file).unwrap().query_row(root, [], |row| row.get(0)).unwrap();
    let mut bytes = fs::read(&fixture.file).unwrap();
    bytes.chunks_mut(4096).nth(page as usize - 1).unwrap().fill(0x5a);
    fs::write(&fixture.file, bytes).unwrap();
    assert!(fixture.store.replace_file_if_damaged(&shard_a()).unwrap());
    assert!(!fixture.store.replace_file_if_damaged(&shard_a()).unwrap());
}

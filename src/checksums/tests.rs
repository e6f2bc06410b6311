use std::fs;
use std::path::{Path, PathBuf};

use rusqlite::backup::Backup;
use rusqlite::{Connection, ErrorCode, FileControl, OpenFlags};

use super::*;

/// Reads every page of the table and of its index.
const ALL: &str =
    "SELECT (SELECT group_concat(key || hex(value)) FROM kv NOT INDEXED) || (SELECT group_concat(key) FROM kv)";

fn ours(path: &Path) -> Connection {
    open(path, OpenFlags::default(), None).unwrap()
}

fn theirs(path: &Path) -> Connection {
    Connection::open(path).unwrap()
}

fn all(conn: &Connection) -> rusqlite::Result<String> {
    conn.query_row(ALL, [], |row| row.get(0))
}

fn is_corrupt(read: rusqlite::Result<String>) -> bool {
    read.is_err_and(|error| error.sqlite_error_code() == Some(ErrorCode::DatabaseCorrupt))
}

fn is_checked(path: &Path) -> bool {
    has_checksums(fs::read(path).unwrap().first_chunk().unwrap())
}

fn wal(path: &Path) -> PathBuf {
    path.with_extension("db-wal")
}

fn replace(path: &Path, old: &[u8], new: &[u8]) {
    let mut bytes = fs::read(path).unwrap();
    let at = bytes.windows(old.len()).rposition(|found| found == old).unwrap();
    bytes[at..][..new.len()].copy_from_slice(new);
    fs::write(path, bytes).unwrap();
}

/// The rows are still in the WAL. One of them takes three pages.
fn filled() -> (tempfile::TempDir, PathBuf, Connection) {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("file.db");
    let plain = theirs(&path);
    plain.file_control(None::<&str>, FileControl::ReserveBytes(&mut TRAILER_BYTES.into())).unwrap();
    plain.execute_batch("PRAGMA journal_mode = WAL; CREATE TABLE kv(key TEXT PRIMARY KEY, value)").unwrap();
    drop(plain);
    let mut bytes = fs::read(&path).unwrap();
    bytes.as_chunks_mut().0.iter_mut().for_each(add_checksum);
    fs::write(&path, bytes).unwrap();
    let conn = ours(&path);
    conn.execute_batch("INSERT INTO kv VALUES('balance', '1000'), ('large', printf('%.10000c', 'x'))").unwrap();
    (directory, path, conn)
}

#[test]
fn no_changed_byte_is_read() {
    let (_directory, path, conn) = filled();
    let before = all(&conn).unwrap();
    drop(conn);
    let sound = fs::read(&path).unwrap();
    assert_eq!(sound.len(), 5 * PAGE_BYTES);
    let is_at_an_end = |at: &usize| !(100..PAGE_BYTES - 40).contains(&(at % PAGE_BYTES));
    for at in (0..sound.len()).filter(|at| is_at_an_end(at) || at % 61 == 0) {
        let mut bytes = sound.clone();
        bytes[at] ^= 1 << (at % 8);
        fs::write(&path, bytes).unwrap();
        assert!(is_checked(&path) && all(&ours(&path)).is_err(), "byte {at}");
    }
    fs::write(&path, sound).unwrap();
    assert_eq!(all(&ours(&path)).unwrap(), before);
}

#[test]
fn no_change_of_one_byte_ends_the_checks() {
    let (_directory, path, _conn) = filled();
    let first: Page = *fs::read(path).unwrap().first_chunk().unwrap();
    for at in (0..100).chain(PAGE_BYTES - 20..PAGE_BYTES) {
        for byte in 0..=u8::MAX {
            let mut page = first;
            page[at] = byte;
            assert!(has_checksums(&page), "{byte} at {at}");
        }
    }
}

#[test]
fn a_page_that_is_zeroed_or_cut_short_is_damage() {
    let (_directory, path, conn) = filled();
    drop(conn);
    let sound = fs::read(&path).unwrap();
    for damaged in [[&sound[..4 * PAGE_BYTES], &[0; PAGE_BYTES]].concat(), sound[..sound.len() - 1_000].to_vec()] {
        fs::write(&path, damaged).unwrap();
        assert!(is_corrupt(all(&ours(&path))));
    }
}

#[test]
fn a_commit_whose_last_trailer_has_not_reached_the_disk_is_no_damage() {
    let (directory, path, conn) = filled();
    conn.execute_batch("PRAGMA wal_checkpoint(TRUNCATE); UPDATE kv SET value = '1001' WHERE key = 'balance'").unwrap();
    let (file, log) = (fs::read(&path).unwrap(), fs::read(wal(&path)).unwrap());
    for earlier in [&[0; 16], file.last_chunk().unwrap()] {
        let crashed = directory.path().join("crashed.db");
        fs::write(&crashed, &file).unwrap();
        fs::write(wal(&crashed), [&log[..log.len() - 16], earlier].concat()).unwrap();
        for _ in ["from the WAL", "after its checkpoint"] {
            assert_eq!(all(&ours(&crashed)), all(&conn));
        }
    }
}

#[test]
fn a_changed_page_of_the_wal_is_noticed_before_and_after_its_checkpoint() {
    let (_directory, path, conn) = filled();
    replace(&wal(&path), b"balance1000", b"balance9000");
    assert!(is_corrupt(all(&ours(&path))));
    drop(conn);
    assert!(!wal(&path).exists() && is_corrupt(all(&ours(&path))));
}

/// Its small cache spills, so that SQLite writes some frames twice, and then reads them back to correct the WAL's checksums.
#[test]
fn any_sqlite_recovers_the_wal_after_a_crash_and_keeps_the_checksums() {
    let (directory, path, conn) = filled();
    conn.execute_batch(
        "PRAGMA cache_size = 5; BEGIN;
         WITH n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n LIMIT 200) INSERT INTO kv SELECT i, randomblob(1000) FROM n;
         UPDATE kv SET value = randomblob(1000) WHERE key < 'a'; COMMIT",
    )
    .unwrap();
    for recovering in [theirs, ours] {
        let crashed = directory.path().join("crashed.db");
        fs::copy(&path, &crashed).unwrap();
        fs::copy(wal(&path), wal(&crashed)).unwrap();
        assert_eq!(all(&recovering(&crashed)), all(&conn));
        assert!(!wal(&crashed).exists() && is_checked(&crashed));
        assert_eq!(all(&ours(&crashed)), all(&conn));
    }
}

#[test]
fn an_own_vacuum_keeps_the_checksums() {
    let (_directory, path, conn) = filled();
    conn.execute_batch("DELETE FROM kv WHERE key = 'large'; VACUUM").unwrap();
    drop(conn);
    assert!(is_checked(&path) && all(&ours(&path)).is_ok());
}

#[test]
fn another_programs_vacuum_or_table_ends_the_checks_and_harms_nothing() {
    let own_table = "CREATE TABLE t(x); PRAGMA wal_checkpoint; INSERT INTO t VALUES(1)";
    for deed in ["VACUUM", "ANALYZE", "CREATE INDEX i ON kv(value)", own_table] {
        let (_directory, path, conn) = filled();
        let before = all(&conn);
        theirs(&path).execute_batch(deed).unwrap();
        conn.execute_batch("PRAGMA wal_checkpoint").unwrap();
        conn.execute_batch("INSERT INTO kv VALUES('new', zeroblob(9000)); DELETE FROM kv WHERE key = 'new'").unwrap();
        drop(conn);
        assert!(!is_checked(&path), "{deed}");
        assert_eq!(all(&ours(&path)), before, "{deed}");
    }
}

#[test]
fn another_programs_change_of_a_row_is_damage() {
    let (_directory, path, conn) = filled();
    theirs(&path).execute_batch("UPDATE kv SET value = '9000' WHERE key = 'balance'").unwrap();
    assert!(is_corrupt(all(&conn)));
}

#[test]
fn a_file_without_trailers_keeps_every_byte() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("file.db");
    let fill = "PRAGMA journal_mode = WAL; CREATE TABLE kv(key TEXT PRIMARY KEY, value); INSERT INTO kv VALUES('k', randomblob(9000))";
    ours(&path).execute_batch(fill).unwrap();
    assert!(!is_checked(&path));
    assert_eq!(all(&ours(&path)).unwrap(), all(&theirs(&path)).unwrap());
}

/// Regression: for a new table, SQLite moves a page away that it has just added to the file, and then reads its place.
#[test]
fn a_new_table_in_a_file_that_has_just_grown_is_no_damage() {
    let (_directory, path, conn) = filled();
    conn.execute_batch("DELETE FROM kv; PRAGMA auto_vacuum = INCREMENTAL; VACUUM").unwrap();
    drop(conn);
    ours(&path).execute_batch("BEGIN; INSERT INTO kv VALUES('k', zeroblob(20000)); CREATE TABLE t(x); COMMIT").unwrap();
    assert!(all(&ours(&path)).is_ok() && is_checked(&path));
}

#[test]
fn nothing_that_sqlite_does_counts_as_damage() {
    let steps = [
        "INSERT OR REPLACE INTO kv VALUES(# % 20, zeroblob(# * 40))",
        "INSERT OR REPLACE INTO kv VALUES(# % 20, zeroblob(#))",
        "DELETE FROM kv WHERE key = # % 20",
        "CREATE TABLE IF NOT EXISTS t(x PRIMARY KEY)",
        "DROP TABLE IF EXISTS t",
        "CREATE INDEX IF NOT EXISTS i ON kv(length(value))",
        "DROP INDEX IF EXISTS i",
        "SAVEPOINT s; INSERT OR REPLACE INTO kv VALUES('s', zeroblob(# * 90)); ROLLBACK TO s; RELEASE s",
        "PRAGMA incremental_vacuum",
    ];
    let ends = ["COMMIT", "COMMIT", "ROLLBACK", "COMMIT; PRAGMA wal_checkpoint(TRUNCATE)", "COMMIT; VACUUM"];
    let (_directory, path, mut conn) = filled();
    conn.execute_batch("PRAGMA auto_vacuum = INCREMENTAL; VACUUM").unwrap();
    let mut state = 1_u32;
    let mut below = |bound: usize| {
        state = crc32c::crc32c(&state.to_le_bytes());
        state as usize % bound
    };
    for _ in 0..200 {
        let transaction: Vec<_> =
            (0..4).map(|_| steps[below(steps.len())].replace('#', &below(999).to_string())).collect();
        let sql = format!(
            "PRAGMA synchronous = OFF; PRAGMA cache_size = 5; BEGIN; {}; {}",
            transaction.join(";"),
            ends[below(ends.len())]
        );
        conn.execute_batch(&sql).expect(&sql);
        // This reads the free pages too.
        Backup::new(&ours(&path), &mut Connection::open_in_memory().unwrap()).unwrap().step(-1).expect(&sql);
        if below(10) == 0 {
            drop(conn);
            conn = ours(&path);
        }
    }
    assert!(is_checked(&path));
}

#[test]
fn a_file_that_is_cut_off_while_it_is_open_is_damage() {
    let (_directory, path, conn) = filled();
    conn.execute_batch("PRAGMA wal_checkpoint(TRUNCATE); UPDATE kv SET value = '1001' WHERE key = 'balance'").unwrap();
    fs::File::options().write(true).open(&path).unwrap().set_len(4 * PAGE_BYTES as u64).unwrap();
    assert!(is_corrupt(all(&ours(&path))));
}

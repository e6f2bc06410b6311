//! Files with checksums on their pages, and how an existing file gets them.

use outrigger_checksums::{PAGE_BYTES, has_checksums};
use rusqlite::Connection;

use super::*;
use crate::store::sqlite::schema;
use crate::types::Flaw;

fn is_checked(path: &Path) -> bool {
    has_checksums(fs::read(path).unwrap().first_chunk().unwrap())
}

fn format(path: &Path) -> i64 {
    schema::meta(&Connection::open(path).unwrap(), "format").unwrap()
}

#[test]
fn a_file_gets_checksums_once_nobody_uses_it_and_keeps_its_rows() {
    let (dir, store, shard) = opened();
    let path = file_of_a(dir.path());
    commit_many(&store, &shard_a());
    let before = digest_of_rows(&shard);
    assert!(!store.add_checksums(&shard_a()).unwrap());
    drop(shard);
    store.sync_all().unwrap();

    let other_program = Connection::open(&path).unwrap();
    other_program.execute_batch("SELECT count(*) FROM kv").unwrap();
    assert!(store.add_checksums(&shard_a()).unwrap_err().to_string().contains("locked"));
    drop(other_program);
    assert!(!is_checked(&path) && !schema::new_path(&path).exists());

    fs::write(schema::new_path(&path), "left by a crash").unwrap();
    assert!(store.add_checksums(&shard_a()).unwrap());
    assert!(is_checked(&path) && format(&path) == schema::FORMAT_CHECKSUMS);
    let shard = store.open(&shard_a()).unwrap();
    assert_eq!((digest_of_rows(&shard), shard.check_integrity().unwrap()), (before, None));

    let backup = dir.path().join("backup");
    fs::write(&backup, bytes_of(&shard.copy(&|| true).unwrap())).unwrap();
    assert!(!is_checked(&backup) && format(&backup) == schema::FORMAT_COLLECTIONS);
}

#[test]
fn a_copy_that_meets_a_changed_free_page_gives_the_file_up_and_salvages_its_rows() {
    let dir = tempfile::tempdir().unwrap();
    let store = Store::new(dir.path()).unwrap();
    store.create_files_with_checksums();
    for (op, version) in [(Op::Put(vec![b'x'; 5 * PAGE_BYTES].into()), 1), (Op::Put("small".into()), 2)] {
        commit(&store, &frame(&shard_a(), "k", op, version, version));
        store.sync_all().unwrap();
    }
    close(&store);
    let mut bytes = fs::read(file_of_a(dir.path())).unwrap();
    let at = bytes.len() - PAGE_BYTES - 100;
    assert_eq!(std::mem::replace(&mut bytes[at], b'y'), b'x');
    fs::write(file_of_a(dir.path()), bytes).unwrap();

    let (store, shard) = opened_at(dir.path());
    assert_eq!(shard.check_integrity().unwrap(), None);
    let (copy, flaw) = shard.salvage(false, &|| true).unwrap();
    assert!(flaw == Some(Flaw::Damaged) && store.is_missing_rows(&shard_a()));
    assert!(bytes_of(&copy).windows(6).any(|found| found == b"ksmall"));
}

//! Tests of the store's basic behaviour: reads, writes, lists, limits, and files that other programs made. The helpers are in `mod.rs`;
//! the numbers that `put` and `frame` take are versions and ballots.

use rusqlite::Connection;

use super::*;
use crate::store::update::{Change, Condition, Update, Verdict};
use crate::store::{Error, ListQuery, PageQuery, Rejection};
use crate::types::{InvalidInput, Org};

#[tokio::test]
async fn a_write_is_read_back_and_survives_a_restart() {
    let (dir, store, shard) = opened();
    let upd = shard.put("k", "v").await.unwrap();
    assert_eq!(shard.get("k").await.unwrap().unwrap().upd, upd);
    assert!(shard.path().ends_with("_/a.db"));
    store.close().await.unwrap();

    let store = Store::new(dir.path()).unwrap();
    let shard = store.get(&id("_", "a")).await.unwrap();
    let row = shard.get("k").await.unwrap().unwrap();
    assert_eq!((row.value.as_bytes(), row.upd), (&b"v"[..], upd));
    assert!(shard.put("k", "w").await.unwrap() > upd);
}

#[tokio::test]
async fn an_answered_write_is_in_the_file_for_another_program() {
    let (_dir, store) = new_store();
    let shard = store.get(&id("acme", "a")).await.unwrap();
    shard.put("k", "v").await.unwrap();
    shard.put("gone", "v").await.unwrap();
    assert!(shard.del("gone").await.unwrap());
    assert!(!shard.del("gone").await.unwrap());

    let other = Connection::open(shard.path()).unwrap();
    let value: Vec<u8> = other.query_row("SELECT value FROM kv WHERE key = 'k'", [], |row| row.get(0)).unwrap();
    assert_eq!(value, b"v");
    let tombstones: Vec<String> = {
        let mut all = other.prepare("SELECT key FROM tombstone").unwrap();
        all.query_map([], |row| row.get(0)).unwrap().map(Result::unwrap).collect()
    };
    assert_eq!(tombstones, ["gone"]);
    shard.put("gone", "back").await.unwrap();
    let left: i64 = other.query_row("SELECT count(*) FROM tombstone", [], |row| row.get(0)).unwrap();
    assert_eq!(left, 0);
}

/// A link in the place of an org's directory or a shard's file would let the store read and write another directory's files.
#[tokio::test]
async fn links_inside_the_data_directory_are_not_followed_and_the_directory_may_be_one() {
    use std::os::unix::fs::symlink;
    let (dir, elsewhere) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let theirs = Store::new(elsewhere.path()).unwrap();
    theirs.get(&id("acme", "a")).await.unwrap().put("k", "theirs").await.unwrap();
    theirs.close().await.unwrap();
    fs::create_dir(dir.path().join("data")).unwrap();
    symlink(dir.path().join("data"), dir.path().join("volume")).unwrap();
    let store = Store::new(dir.path().join("volume")).unwrap();
    store.get(&id("own", "a")).await.unwrap().put("k", "v").await.unwrap();
    let root = dir.path().join("data");
    symlink(elsewhere.path().join("acme"), root.join("acme")).unwrap();
    symlink(elsewhere.path().join("acme/a.db"), root.join("own/b.db")).unwrap();
    symlink(elsewhere.path().join("new.db"), root.join("own/c.db")).unwrap();

    for linked in [id("acme", "a"), id("acme", "new"), id("own", "b"), id("own", "c")] {
        let error = store.get(&linked).await.map(drop).unwrap_err().to_string();
        assert!(error.contains("symbolic link"), "{error}");
    }
    assert!(!elsewhere.path().join("acme/new.db").exists() && !elsewhere.path().join("new.db").exists());
    let orgs: Vec<String> = store.orgs().unwrap().into_iter().map(String::from).collect();
    assert_eq!(orgs, ["own"]);
    assert_eq!(store.shards_of(&Org::parse("own").unwrap()).unwrap(), [id("own", "a")]);
    store.close().await.unwrap();
    // Only the owner may read a directory that this store has created.
    let mode = std::os::unix::fs::PermissionsExt::mode(&fs::metadata(root.join("own")).unwrap().permissions());
    assert_eq!(mode & 0o777, 0o700);
}

/// Each pair of org and namespace has its own keys. The empty org is the default one, whose directory is `_`.
#[tokio::test]
async fn orgs_and_namespaces_are_isolated() {
    let (dir, store) = new_store();
    for (org, namespace) in [("", "a"), ("acme", "a"), ("acme", "b"), ("zeta", "a")] {
        let shard = store.get(&id(org, namespace)).await.unwrap();
        shard.put("k", format!("{org}/{namespace}")).await.unwrap();
    }
    for (org, namespace) in [("", "a"), ("acme", "a"), ("acme", "b"), ("zeta", "a")] {
        let shard = store.get(&id(org, namespace)).await.unwrap();
        assert_eq!(value_of(&shard, "k").unwrap(), format!("{org}/{namespace}").into_bytes());
    }
    // Other files and directories are not taken for shards.
    fs::create_dir_all(dir.path().join(".outrigger")).unwrap();
    fs::create_dir_all(dir.path().join("empty")).unwrap();
    fs::create_dir_all(dir.path().join("acme/dir.db")).unwrap();
    fs::write(dir.path().join("acme/notes.txt"), "x").unwrap();
    fs::write(dir.path().join("acme/-bad.db"), "x").unwrap();
    let orgs: Vec<String> = store.orgs().unwrap().into_iter().map(String::from).collect();
    assert_eq!(orgs, ["_", "acme", "zeta"]);
    let acme = Org::parse("acme").unwrap();
    assert_eq!(store.shards_of(&acme).unwrap(), [id("acme", "a"), id("acme", "b")]);
    let names: Vec<String> =
        store.list_shards(&acme).await.unwrap().iter().map(|shard| shard.namespace().to_string()).collect();
    assert_eq!(names, ["a", "b"]);
}

#[tokio::test]
async fn find_creates_no_file() {
    let (_dir, store) = new_store();
    assert!(store.find(&shard_a()).await.unwrap().is_none());
    assert!(!store.shard_path(&shard_a()).exists() && !store.exists(&shard_a()));
    // A frame for a shard that has no file yet makes it exist at once.
    commit(&store, &put(&shard_a(), "k", "v", 5));
    let shard = store.find(&shard_a()).await.unwrap().unwrap();
    assert_eq!(value_of(&shard, "k").unwrap(), b"v");
}

#[tokio::test]
async fn what_is_too_large_or_malformed_is_refused() {
    let (_dir, _store, shard) = opened();
    let invalid = |result: Result<Ballot, Error>| match result {
        Err(Error::Invalid(why)) => why,
        other => panic!("{other:?}"),
    };
    assert_eq!(invalid(shard.put("", "v").await), InvalidInput::EmptyKey);
    assert!(invalid(shard.put(&"k".repeat(16 * 1024 + 1), "v").await).is_too_large());
    assert!(invalid(shard.put("k", vec![0; 8 * 1024 * 1024 + 1]).await).is_too_large());
    shard.put(&"k".repeat(16 * 1024), vec![0; 8 * 1024 * 1024]).await.unwrap();
    let append = Update::always(Change::Append(Value::from("x")));
    let outcome = shard.update(&key(&"k".repeat(16 * 1024)), append, None).await.unwrap();
    assert!(matches!(outcome.verdict, Verdict::Invalid(_)));
}

/// A compare-and-swap fails with another version than the row's, and succeeds with the row's.
#[tokio::test]
async fn conditional_writes_see_the_row() {
    let (_dir, _store, shard) = opened();
    let upd = shard.put("k", "1").await.unwrap();
    let cas = |condition| Update { condition, change: Change::Put(Value::from("2")) };
    let failed = shard.update(&key("k"), cas(Condition::UpdIs(Ballot(1))), None).await.unwrap();
    assert_eq!(failed.verdict, Verdict::ConditionFailed);
    let written = shard.update(&key("k"), cas(Condition::UpdIs(upd)), None).await.unwrap();
    assert_eq!(written.verdict, Verdict::Written);
    assert_eq!(value_of(&shard, "k").unwrap(), b"2");
}

#[tokio::test(flavor = "multi_thread")]
async fn increments_from_many_tasks_all_count() {
    let (_dir, store) = new_store();
    let tasks: Vec<_> = (0..50)
        .map(|_| {
            let store = Arc::clone(&store);
            tokio::spawn(async move {
                let shard = store.get(&shard_a()).await.unwrap();
                shard.update(&key("n"), Update::always(Change::Add(1)), None).await.unwrap();
            })
        })
        .collect();
    for task in tasks {
        task.await.unwrap();
    }
    assert_eq!(value_of(&store.get(&shard_a()).await.unwrap(), "n").unwrap(), b"50");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_list_is_one_snapshot_while_its_callback_writes_to_the_shard() {
    let (_dir, store, shard) = opened();
    // A megabyte of values, which the list reads in several chunks. What is written during the first must not show in the last.
    for n in 0..1_000_i64 {
        let op = Op::Put(Value::from(vec![b'x'; 1_000]));
        commit(&store, &frame(&shard_a(), &format!("k{n:04}"), op, n + 1, n + 1));
    }
    let mut seen = Vec::new();
    let handle = tokio::runtime::Handle::current();
    shard
        .list("k", |name, row| {
            assert_eq!(row.value.as_bytes().len(), 1_000, "{name}");
            seen.push(name.to_owned());
            if seen.len() % 100 == 1 {
                tokio::task::block_in_place(|| {
                    handle.block_on(shard.put(&format!("k{:04}", 999 - seen.len()), "new"))
                })?;
                tokio::task::block_in_place(|| handle.block_on(shard.put("k0000a", "new")))?;
            }
            Ok::<(), Error>(())
        })
        .await
        .unwrap();
    assert_eq!(seen, (0..1_000).map(|n| format!("k{n:04}")).collect::<Vec<_>>());
    assert_eq!(listed(&shard, "k").await.len(), 1_001);
}

/// `with_reads` lets many reads share one read transaction. Each must still see the latest commit, whether that is in memory or has reached
/// the file meanwhile, and must ignore a late frame with a lower ballot. A key that is marked as unsettled is refused at once.
#[tokio::test]
async fn batched_reads_see_every_commit_before_each_read() {
    let (_dir, store, shard) = opened();
    let write = |name, ballot| frame(&shard_a(), name, Op::Put(Value::from(vec![b'v'; 9])), ballot, ballot);
    commit(&store, &write("other", 1));
    shard
        .with_reads(|reads| {
            let mut upd = |name| reads.get(&key(name), |row| row.map(|(_, upd)| upd.0)).unwrap();
            for n in (10..500).step_by(10) {
                commit(&store, &write("k", n));
                if n % 30 == 0 {
                    // From memory into the file, behind the back of the transaction that the reads are in.
                    shard.wait_applied();
                }
                if n % 20 == 0 {
                    commit(&store, &write("k", n - 5));
                }
                assert_eq!((upd("k"), upd("other"), upd("none")), (Some(n), Some(1), None));
            }
            commit(&store, &frame(&shard_a(), "k", Op::Del, 1_000, 1_000));
            assert_eq!(upd("k"), None);
            shard.wait_applied();
            assert_eq!(upd("k"), None);
            shard.mark_unsettled([key("k")]);
            assert!(matches!(reads.get(&key("k"), |_| ()), Err(Error::Unsettled)));
        })
        .unwrap();
    shard.checkpoint().await.unwrap();
}

/// `walk` passes the rows to a callback as they were when it began. Here the first call overwrites or deletes every key, and adds new ones.
#[tokio::test]
async fn what_is_written_under_a_walk_does_not_show_in_it() {
    let (_dir, store, shard) = opened();
    let old = |n: i64| put(&shard_a(), &format!("k{n:03}"), "old", n + 1);
    (0..300).for_each(|n| commit(&store, &old(n)));
    // Some rows are in the file, some still in memory.
    shard.wait_applied();
    (300..600).for_each(|n| commit(&store, &old(n)));
    let after = Some(key("k009"));
    let query = ListQuery { after, keys_only: false, ..ListQuery::prefix("k") };
    let mut seen = Vec::new();
    let each = |item: crate::store::Item| {
        if seen.is_empty() {
            for n in 0..600 {
                let op = if n % 3 == 0 { Op::Del } else { Op::Put(Value::from("new")) };
                commit(&store, &frame(&shard_a(), &format!("k{n:03}"), op, n + 1_000, n + 1_000));
                commit(&store, &put(&shard_a(), &format!("k{n:03}+"), "new", n + 1_000));
            }
            shard.wait_applied();
        }
        seen.push((item.key.to_string(), item.value.unwrap(), item.upd.0));
        std::ops::ControlFlow::Continue(())
    };
    shard.walk(&query, each).unwrap();
    let expected: Vec<_> = (10..600).map(|n| (format!("k{n:03}"), Value::from("old"), n + 1)).collect();
    assert_eq!(seen, expected);
    assert_eq!(listed(&shard, "k").await.len(), 1_000);
}

#[tokio::test]
async fn a_list_ends_with_its_callbacks_error() {
    let (_dir, _store, shard) = opened();
    shard.put("a", "1").await.unwrap();
    shard.put("b", "1").await.unwrap();
    let mut calls = 0;
    let ended = shard
        .list("", |_, _| {
            calls += 1;
            Err("enough")
        })
        .await;
    assert!(matches!(ended, Err(Error::Callback(why)) if why == "enough"));
    assert_eq!(calls, 1);
}

#[tokio::test]
async fn a_file_of_another_program_opens_and_keeps_its_tables() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("acme/legacy.db");
    fs::create_dir_all(path.parent().unwrap()).unwrap();
    let theirs = Connection::open(&path).unwrap();
    theirs
        .execute_batch(
            "CREATE TABLE kv(key TEXT PRIMARY KEY, value BLOB NOT NULL, upd INTEGER NOT NULL);
             CREATE TABLE extra(a, b); INSERT INTO extra VALUES(1, 'kept');
             INSERT INTO kv VALUES('text', 'as text', 7), ('number', 12, 8), ('blob', x'00ff', 9000000000000000000),
                                  ('odd', x'01', 'no version');
             INSERT INTO kv VALUES(x'61ff', x'01', 3);",
        )
        .unwrap();
    drop(theirs);

    let store = Store::new(dir.path()).unwrap();
    let shard = store.find(&id("acme", "legacy")).await.unwrap().unwrap();
    assert_eq!(value_of(&shard, "text").unwrap(), b"as text");
    assert_eq!(value_of(&shard, "number").unwrap(), b"12");
    assert_eq!(value_of(&shard, "blob").unwrap(), [0, 0xff]);
    // A key that is a blob is no key of ours: it is left alone, and no list trips over it.
    let keys: Vec<_> = listed(&shard, "").await.into_iter().map(|(key, _)| key).collect();
    assert_eq!(keys, ["blob", "number", "odd", "text"]);
    // The other program's version may be far ahead of any clock. A new write still gets a higher one.
    assert!(shard.put("blob", "new").await.unwrap() > Ballot(9_000_000_000_000_000_000));
    shard.put("odd", "new").await.unwrap();
    shard.del("text").await.unwrap();
    store.close().await.unwrap();

    let theirs = Connection::open(&path).unwrap();
    let kept: String = theirs.query_row("SELECT b FROM extra", [], |row| row.get(0)).unwrap();
    assert_eq!(kept, "kept");
    let rows: i64 = theirs.query_row("SELECT count(*) FROM kv", [], |row| row.get(0)).unwrap();
    assert_eq!(rows, 4);
}

/// Large batches are written in rowid order, if the table has rowids.
#[test]
fn many_rows_at_once_reach_tables_with_and_without_row_numbers() {
    for without in ["", " WITHOUT ROWID"] {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("acme/a.db");
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        let theirs = Connection::open(&path).unwrap();
        let kv = "CREATE TABLE kv(key TEXT PRIMARY KEY, value BLOB NOT NULL, upd INTEGER NOT NULL)";
        theirs.execute_batch(&format!("{kv}{without}")).unwrap();
        // Their order in the file is not that of their keys.
        for n in [4, 1, 3, 0, 2] {
            theirs.execute("INSERT INTO kv VALUES('k' || ?1, 'old', 1)", [n]).unwrap();
        }
        drop(theirs);

        let store = Store::new(dir.path()).unwrap();
        let shard = store.open(&id("acme", "a")).unwrap();
        let hold = shard.hold_applier();
        commit(&store, &frame(&id("acme", "a"), "k1", Op::Del, 2, 2));
        // More rows than the applier writes in one transaction.
        (0..2_500).for_each(|n| commit(&store, &put(&id("acme", "a"), &format!("one of many {n}"), "new", 2)));
        ["k0", "k3", "k4", "new", "also new"]
            .iter()
            .for_each(|key| commit(&store, &put(&id("acme", "a"), key, "new", 2)));
        drop(hold);
        store.sync_all().unwrap();
        store.forget_cached(&id("acme", "a"));
        let rows = ["k0", "k1", "k2", "k3", "k4", "new", "also new"].map(|key| value_of(&shard, key));
        let [new, old] = ["new", "old"].map(|text| Some(text.as_bytes().to_vec()));
        assert_eq!(rows, [new.clone(), None, old, new.clone(), new.clone(), new.clone(), new], "{without}");
        assert_eq!(shard.stats().unwrap().keys, 2_506);
        assert_eq!(shard.digest().unwrap(), digest_of_rows(&shard));
    }
}

#[tokio::test]
async fn a_key_that_is_not_utf8_fails_its_list_but_not_the_shard() {
    let (_dir, _store, shard) = opened();
    shard.put("a", "1").await.unwrap();
    let theirs = Connection::open(shard.path()).unwrap();
    theirs.execute("INSERT INTO kv VALUES(CAST(x'62ff' AS TEXT), x'', 1)", []).unwrap();
    assert!(matches!(shard.page(&PageQuery::prefix("")), Err(Error::UnreadableRow { .. })));
    assert_eq!(shard.page(&PageQuery::prefix("a")).unwrap().items.len(), 1);
    shard.put("a", "2").await.unwrap();
}

#[tokio::test]
async fn a_file_that_is_no_database_is_refused() {
    let (_dir, store) = new_store();
    let path = store.shard_path(&shard_a());
    fs::create_dir_all(path.parent().unwrap()).unwrap();
    fs::write(&path, vec![7; 8192]).unwrap();
    assert!(matches!(store.get(&shard_a()).await, Err(Error::Sqlite { .. })));
    assert_eq!(store.open_shard_count(), 0);
}

/// A key is *unsettled* if its last write before a restart may or may not have been acknowledged. Local reads of it fail, and so do pages
/// and lists whose range includes it. `stored`, which the protocol uses, still returns its row.
#[tokio::test]
async fn unsettled_keys_are_not_read_locally() {
    let (_dir, _store, shard) = opened();
    for name in ["a", "m", "z"] {
        shard.put(name, "1").await.unwrap();
    }
    shard.mark_unsettled([key("m")]);
    assert!(matches!(shard.get("m").await, Err(Error::Unsettled)));
    assert!(shard.get("a").await.unwrap().is_some() && shard.stored(&key("m")).unwrap().is_some());
    assert!(matches!(shard.page(&PageQuery::prefix("")), Err(Error::Unsettled)));
    let first = shard.page(&PageQuery { limit: 1, ..PageQuery::prefix("") }).unwrap();
    assert_eq!(first.next, Some(key("a")));
    // With a limit of 2, the unsettled key is the last of the page.
    assert!(
        matches!(shard.page(&PageQuery { limit: 2, ..PageQuery::prefix("") }), Err(Error::Unsettled)),
        "a page that ends with the unsettled key must fail"
    );
    assert!(shard.page(&PageQuery { after: Some(key("m")), ..PageQuery::prefix("") }).is_ok());
    assert!(matches!(shard.list("m", |_, _| Ok::<(), Error>(())).await, Err(Error::Unsettled)));
    shard.mark_settled(&key("m"));
    assert!(shard.get("m").await.unwrap().is_some());
    assert_eq!(shard.page(&PageQuery::prefix("")).unwrap().items.len(), 3);
}

#[tokio::test]
async fn a_write_over_the_highest_possible_version_is_refused() {
    let (_dir, store, shard) = opened();
    commit(&store, &put(&shard_a(), "k", "v", i64::MAX));
    assert!(matches!(shard.put("k", "w").await, Err(Error::Rejected(Rejection::Refused(_)))));
    assert_eq!(value_of(&shard, "k").unwrap(), b"v");
}

#[test]
fn a_copy_is_byte_for_byte() {
    let dir = tempfile::tempdir().unwrap();
    let [src, dst] = ["src", "dst"].map(|name| dir.path().join(name));
    fs::write(&src, b"content").unwrap();
    assert_eq!(crate::store::copy_file(&dst, &src).unwrap(), 7);
    assert_eq!(fs::read(&dst).unwrap(), b"content");
    assert!(crate::store::copy_file(&dst, dir.path().join("missing")).is_err());
}

/// A shard is non-empty if some key has a value. A tombstone does not count, but a value that is still in the overlay does.
#[test]
fn a_shard_counts_as_non_empty_if_its_only_value_is_in_memory() {
    let (_dir, store) = new_store();
    let shard = store.open(&id("acme", "a")).unwrap();
    commit(&store, &frame(&id("acme", "a"), "k", Op::Del, 1, 1));
    store.sync_all().unwrap();
    store.summaries().unwrap();
    let non_empty_shards = || store.non_empty_shards_of(&id("acme", "a").org).unwrap();
    assert_eq!(non_empty_shards(), []);
    let hold = shard.hold_applier();
    commit(&store, &put(&id("acme", "a"), "k", "v", 2));
    assert_eq!(non_empty_shards(), [id("acme", "a")]);
    drop(hold);
}

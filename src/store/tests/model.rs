//! Tests of the store against a simple reference model, however the rows are split between memory and the file.
//!
//! The model is a map from keys to rows. Random steps commit frames (changes of one key), write them to the file, and close or reopen the
//! store; all reads must then match the map. The tests at the end cover single cases: paging, repeated votes, and the GC floor.

use proptest::prelude::*;

use super::*;
use crate::clock::OsClock;
use crate::store::compare::ScanPosition;
use crate::store::sqlite::queries::{KeyRange, ScanFor, Snapshot};
use crate::store::sqlite::schema;
use crate::store::{PageQuery, StoredRow};

/// The characters that keys are made of. They cover the edge cases of key order: ASCII, the boundaries between UTF-8's encoded lengths,
/// both sides of the surrogate gap, and the last code points.
const KEY_CHARACTERS: [&str; 12] = [
    "a",
    "b",
    "/",
    "\u{1}",
    "\u{7f}",
    "\u{80}",
    "\u{7ff}",
    "\u{d7ff}",
    "\u{e000}",
    "\u{ffff}",
    "\u{10fffe}",
    "\u{10ffff}",
];

#[derive(Debug, Clone)]
enum Step {
    /// Commits a frame with a new version.
    Commit { name: String, is_delete: bool, ballot_above_version: u8 },
    /// Commits an earlier frame again. The number is its index, modulo the number of frames.
    Repeat(usize),
    /// Blocks the applier, so that frames stay in memory until the next `Apply`, `Reopen` or `Evict`.
    Hold,
    /// Waits until all frames are in the file.
    Apply,
    /// Closes the store, and opens it again.
    Reopen,
    /// Opens another shard, which closes this one's file, since only one may be open.
    Evict,
    /// Compares all reads with the model, listing this prefix in pages of this size.
    Check { prefix: String, limit: usize },
}

fn text(pieces: std::ops::Range<usize>) -> impl Strategy<Value = String> {
    prop::collection::vec(prop::sample::select(&KEY_CHARACTERS[..]), pieces).prop_map(|pieces| pieces.concat())
}

fn step() -> impl Strategy<Value = Step> {
    prop_oneof![
        8 => (text(1..4), prop::bool::weighted(0.3), prop_oneof![3 => Just(0_u8), 1 => 1..9_u8])
            .prop_map(|(name, is_delete, ballot_above_version)| Step::Commit { name, is_delete, ballot_above_version }),
        2 => any::<prop::sample::Index>().prop_map(|index| Step::Repeat(index.index(64))),
        1 => Just(Step::Hold),
        1 => Just(Step::Apply),
        1 => Just(Step::Reopen),
        1 => Just(Step::Evict),
        4 => (text(0..3), 1..5_usize).prop_map(|(prefix, limit)| Step::Check { prefix, limit }),
    ]
}

type Model = BTreeMap<String, StoredRow>;
/// A key and its version, as peers exchange them to compare rows. Deleted keys have one too.
type Pair = (Key, Ballot);

fn check_digest(shard: &Shard, model: &Model) {
    let mut digest = Digest::new(Ballot::ZERO);
    for (name, row) in model {
        digest.add(bucket_of(name), Sum::of_stored(Ballot::ZERO, name, Some(row)));
    }
    assert_eq!(shard.digest().unwrap(), digest);
}

/// Asserts that every way of reading the shard matches the model.
fn check_reads(shard: &Shard, model: &Model, prefix: &str, limit: usize) {
    let pairs: Vec<Pair> = model.iter().map(|(name, row)| (key(name), row.upd)).collect();
    check_pages(shard, model, prefix, limit);
    check_pairs(shard, &pairs, limit);
    check_next_pairs(shard, &pairs, limit);
    check_versions(shard, &pairs);
    check_single_reads(shard, model);
    check_stats(shard, model);
}

fn check_pages(shard: &Shard, model: &Model, prefix: &str, limit: usize) {
    let live: Vec<(String, Vec<u8>, Ballot)> = model
        .iter()
        .filter(|(key, _)| key.starts_with(prefix))
        .filter_map(|(key, row)| Some((key.clone(), row.op.value()?.as_bytes().to_vec(), row.upd)))
        .collect();
    for keys_only in [false, true] {
        let mut paged = Vec::new();
        let mut query = PageQuery { limit, keys_only, ..PageQuery::prefix(prefix) };
        loop {
            let page = shard.page(&query).unwrap();
            assert!(page.items.len() <= limit);
            paged.extend(page.items);
            match page.next {
                Some(next) => query.after = Some(next),
                None => break,
            }
        }
        let expected: Vec<_> =
            live.iter().map(|(key, value, upd)| (key.clone(), (!keys_only).then(|| value.clone()), *upd)).collect();
        let paged: Vec<_> = paged
            .into_iter()
            .map(|item| (item.key.to_string(), item.value.map(|value| value.as_bytes().to_vec()), item.upd))
            .collect();
        assert_eq!(paged, expected, "prefix {prefix:?}");
    }
}

/// The digest buckets, into which keys are hashed, of the first two keys.
fn first_two_buckets(pairs: &[Pair]) -> Buckets {
    pairs.iter().take(2).map(|(key, _)| bucket_of(key.as_str())).collect()
}

fn pairs_in(buckets: &Buckets, pairs: &[Pair]) -> Vec<Pair> {
    pairs.iter().filter(|(key, _)| buckets.contains(bucket_of(key.as_str()))).cloned().collect()
}

/// `Shard::key_versions` lists the pairs of some buckets in key order.
fn check_pairs(shard: &Shard, expected: &[Pair], limit: usize) {
    let mut listed: Vec<Pair> = Vec::new();
    loop {
        let after = listed.last().map(|(key, _)| key);
        let chunk = shard.key_versions(&Buckets::all(), after, limit).unwrap();
        let is_last = chunk.len() < limit;
        listed.extend(chunk);
        if is_last {
            break;
        }
    }
    assert_eq!(listed, expected);
    let buckets = first_two_buckets(expected);
    assert_eq!(shard.key_versions(&buckets, None, usize::MAX).unwrap(), pairs_in(&buckets, expected));
}

/// `Shard::next_pairs` lists them in any order, and may return a key twice, once with an older version.
fn check_next_pairs(shard: &Shard, expected: &[Pair], limit: usize) {
    let few = first_two_buckets(expected);
    for buckets in [Buckets::all(), few.not(), few] {
        let (mut position, mut newest_by_key) = (ScanPosition::Start, BTreeMap::new());
        while position != ScanPosition::End {
            for (key, upd) in shard.next_pairs(&buckets, &mut position, limit).unwrap() {
                assert!(buckets.contains(bucket_of(key.as_str())));
                let newest = newest_by_key.entry(key).or_insert(upd);
                *newest = upd.max(*newest);
            }
        }
        assert_eq!(Vec::from_iter(newest_by_key), pairs_in(&buckets, expected));
    }
}

/// `Shard::versions` loads the versions of as many whole buckets as fit into a limit on rows.
fn check_versions(shard: &Shard, expected: &[Pair]) {
    // Checks every version that was loaded, and returns their number.
    let count_loaded = |rows_max| {
        let versions = shard.versions(&Buckets::all(), rows_max).unwrap();
        assert_eq!(versions.of(&key("absent")).flatten(), None);
        let mut count = 0;
        for (key, upd) in expected {
            // `None` means that the key's bucket was not loaded.
            let Some(loaded) = versions.of(key) else { continue };
            assert_eq!(loaded, Some(*upd), "{key:?}");
            count += 1;
        }
        count
    };
    assert_eq!(count_loaded(usize::MAX), expected.len());
    assert!(count_loaded(3) <= 3);
}

fn check_single_reads(shard: &Shard, model: &Model) {
    for (name, row) in model {
        assert_eq!(shard.stored(&key(name)).unwrap().as_ref(), Some(row), "{name:?}");
        assert_eq!(shard.read(&key(name)).unwrap(), row.clone().into_row(), "{name:?}");
    }
    assert_eq!(shard.read(&key("absent")).unwrap(), None);
}

fn check_stats(shard: &Shard, model: &Model) {
    let stats = shard.stats().unwrap();
    assert_eq!(stats.keys, u64::try_from(model.values().filter(|row| row.op != Op::Del).count()).unwrap());
    assert_eq!(stats.last_upd, model.values().map(|row| row.upd).max().unwrap_or_default());
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 48, ..ProptestConfig::default() })]

    #[test]
    fn reads_agree_with_a_map(steps in prop::collection::vec(step(), 1..60)) {
        let dir = tempfile::tempdir().unwrap();
        let runtime = runtime();
        let _entered = runtime.enter();
        let open_store = || {
            let config = StoreConfig { open_shards_max: 1, ..StoreConfig::at(dir.path()) };
            Store::with_config(config, OsClock::shared()).unwrap()
        };
        let mut store = open_store();
        let mut shard = store.open(&shard_a()).unwrap();
        let mut model = Model::new();
        let mut frames: Vec<Frame> = Vec::new();
        let mut ballot = 0;
        let mut steps = steps.into_iter().peekable();
        // Each round of this loop runs the steps up to the next `Hold`, `Apply`, `Reopen` or `Evict`. If it begins with `Hold`, the guard
        // `hold` blocks the applier during those steps.
        while steps.peek().is_some() {
            let hold = matches!(steps.peek(), Some(Step::Hold)).then(|| shard.hold_applier());
            if hold.is_some() {
                steps.next();
            }
            while let Some(step) = steps.next_if(|step| !matches!(step, Step::Hold | Step::Apply | Step::Reopen | Step::Evict)) {
                match step {
                    Step::Commit { name, is_delete, ballot_above_version } => {
                        // More than `ballot_above_version` can be, so that each commit is newer than all earlier ones.
                        ballot += 16;
                        let op = if is_delete { Op::Del } else { Op::Put(Value::from(ballot.to_string().into_bytes())) };
                        let new = frame(&shard_a(), &name, op, ballot, ballot + i64::from(ballot_above_version));
                        commit(&store, &new);
                        model.insert(name, StoredRow { op: new.op.clone(), upd: new.upd, ballot: new.ballot });
                        frames.push(new);
                    }
                    Step::Repeat(nth) if !frames.is_empty() => commit(&store, &frames[nth % frames.len()]),
                    Step::Check { prefix, limit } => {
                        check_reads(&shard, &model, &prefix, limit);
                        // The digest needs the file's writer, which `hold` has locked.
                        if hold.is_none() {
                            check_digest(&shard, &model);
                        }
                    }
                    _ => {}
                }
            }
            drop(hold);
            match steps.next_if(|step| matches!(step, Step::Apply | Step::Reopen | Step::Evict)) {
                Some(Step::Apply) => shard.wait_applied(),
                Some(Step::Reopen) => {
                    runtime.block_on(store.close()).unwrap();
                    store = open_store();
                    shard = store.open(&shard_a()).unwrap();
                }
                Some(Step::Evict) => {
                    shard.wait_applied();
                    drop(shard);
                    store.open(&id("other", "b")).unwrap();
                    assert!(store.get_if_open(&shard_a()).is_none());
                    // With the file closed, `Store::committed_row_without_opening` returns the committed row from memory or not at all. Any
                    // answer must match the model.
                    for name in model.keys().map(String::as_str).chain(["absent"]) {
                        let known = store.committed_row_without_opening(&shard_a(), &key(name)).unwrap();
                        assert!(known.is_none_or(|known| known.row.as_ref() == model.get(name)), "{name:?}");
                    }
                    shard = store.open(&shard_a()).unwrap();
                }
                _ => {}
            }
        }
        check_reads(&shard, &model, "", 3);
        check_digest(&shard, &model);
        prop_assert_eq!(runtime.block_on(listed(&shard, "")).len(), model.values().filter(|r| r.op != Op::Del).count());
    }
}

/// One page of a list is a snapshot. A writer raises the versions of two keys in turn, so the first is always equal to the second or one
/// ahead. A page that mixed two moments would show another difference. The second key sorts first.
#[test]
fn a_page_is_of_one_moment_while_frames_arrive_and_are_applied() {
    let (_dir, store, shard) = opened();
    let [first, second] = ["z-first", "a-second"];
    let write = |name: &str, n: i64| {
        let op = Op::Put(Value::from(n.to_string().into_bytes()));
        commit(&store, &frame(&shard_a(), name, op, n, n));
    };
    write(first, 1);
    write(second, 1);
    let stop = std::sync::atomic::AtomicBool::new(false);
    std::thread::scope(|scope| {
        scope.spawn(|| {
            for n in 2.. {
                write(first, n);
                write(second, n);
                if stop.load(std::sync::atomic::Ordering::Relaxed) {
                    break;
                }
            }
        });
        // However seldom the writer gets the processor, this many pages are read while it is at work.
        let (mut last, mut pages, mut changes) = (0, 0, 0);
        while pages < 2_000 || changes < 100 {
            let page = shard.page(&PageQuery { keys_only: true, ..PageQuery::prefix("") }).unwrap();
            let [behind, ahead] = [0, 1].map(|n| page.items[n].upd.0);
            assert!(ahead - behind == 0 || ahead - behind == 1, "{ahead} and {behind} were never there together");
            assert!(behind >= last, "went back from {last} to {behind}");
            (pages, changes, last) = (pages + 1, changes + usize::from(behind > last), behind);
        }
        stop.store(true, std::sync::atomic::Ordering::Relaxed);
    });
}

/// A *revote* is a later round that chooses the same record again. The last two arguments of `frame` are version and ballot.
#[test]
fn a_revote_keeps_its_version_and_raises_its_ballot() {
    let (_dir, store, shard) = opened();
    let row = |value, upd, ballot| {
        Some(StoredRow { op: Op::Put(Value::from(value)), upd: Ballot(upd), ballot: Ballot(ballot) })
    };
    // How many rows have a separate ballot in the file, because it is above their version.
    let separate_ballot_count = || {
        let external = rusqlite::Connection::open(shard.path()).unwrap();
        external.query_row("SELECT count(*) FROM outrigger_ballot", [], |row| row.get::<_, i64>(0)).unwrap()
    };
    commit(&store, &put(&shard_a(), "k", "v", 10));
    shard.wait_applied();
    assert_eq!(separate_ballot_count(), 0);
    commit(&store, &frame(&shard_a(), "k", Op::Put(Value::from("v")), 10, 30));
    assert_eq!(shard.stored(&key("k")).unwrap(), row("v", 10, 30));
    shard.wait_applied();
    assert_eq!((shard.stored(&key("k")).unwrap(), separate_ballot_count()), (row("v", 10, 30), 1));
    // A frame changes nothing if its ballot is below the row's (even if above the row's version), or equal to it.
    for late in [put(&shard_a(), "k", "late", 20), frame(&shard_a(), "k", Op::Del, 10, 30)] {
        commit(&store, &late);
        assert_eq!(shard.stored(&key("k")).unwrap(), row("v", 10, 30));
        shard.wait_applied();
        assert_eq!(shard.stored(&key("k")).unwrap(), row("v", 10, 30));
    }
    // A frame with an older version changes nothing, even with a higher ballot.
    commit(&store, &frame(&shard_a(), "k", Op::Put(Value::from("old")), 5, 40));
    shard.wait_applied();
    assert_eq!(shard.stored(&key("k")).unwrap(), row("v", 10, 30));
    commit(&store, &put(&shard_a(), "k", "w", 50));
    shard.wait_applied();
    assert_eq!((shard.stored(&key("k")).unwrap(), separate_ballot_count()), (row("w", 50, 50), 0));
}

#[test]
fn pages_are_bounded_in_bytes() {
    let (_dir, store, shard) = opened();
    for (n, name) in ["a", "b", "c"].into_iter().enumerate() {
        let n = i64::try_from(n).unwrap() + 1;
        commit(&store, &frame(&shard_a(), name, Op::Put(Value::from(vec![0; 100])), n, n));
    }
    // Each row counts 101 bytes, for its key and its value. A page has at least one row, however low the limit.
    let page_within = |bytes_max| shard.page(&PageQuery { bytes_max, ..PageQuery::prefix("") }).unwrap();
    assert_eq!((page_within(303).items.len(), page_within(303).next), (3, None));
    assert_eq!((page_within(302).items.len(), page_within(302).next), (2, Some(key("b"))));
    assert_eq!((page_within(1).items.len(), page_within(1).next), (1, Some(key("a"))));
}

/// A snapshot first copies the frames in memory (the overlay), and then opens the file. A batch that reaches the file in between may hold
/// later frames without earlier ones, so the snapshot has to start over.
#[test]
fn a_snapshot_starts_over_if_the_file_is_newer_than_its_copy_of_the_overlay() {
    const BEFORE_ANY_EXPIRY: i64 = i64::MIN;
    let (_dir, store, shard) = opened();
    commit(&store, &put(&shard_a(), "k", "v", 1));
    shard.wait_applied();
    let conn = schema::open_reader(&crate::disk::OsDisk, shard.path()).unwrap();
    let range = KeyRange::new("", None);
    let mut tries = 0;
    // The closure copies the overlay. On the first two tries a newer frame then reaches the file, so only the third try counts.
    let snapshot = Snapshot::open(&conn, shard.path(), BEFORE_ANY_EXPIRY, || {
        tries += 1;
        let overlay_copy = shard.overlay().copy_all_committed();
        if tries <= 2 {
            commit(&store, &put(&shard_a(), "k", "v", 1 + tries));
            shard.wait_applied();
        }
        overlay_copy
    });
    let mut scanned_versions = Vec::new();
    let mut emit = |item: crate::store::Item| {
        scanned_versions.push(item.upd);
        std::ops::ControlFlow::Continue(())
    };
    snapshot.unwrap().scan(&range, ScanFor::Rows, &mut emit).unwrap();
    assert_eq!((tries, scanned_versions), (3, vec![Ballot(3)]));
}

/// Below the GC floor, what is absent was deleted: a late frame must not bring it back, in memory or in the file.
#[test]
fn frames_below_the_gc_floor_do_not_bring_a_row_back() {
    let (_dir, store, shard) = opened();
    commit(&store, &put(&shard_a(), "old", "v", 50));
    shard.wait_applied();
    let runtime = runtime();
    runtime.block_on(store.close_shard(&shard)).unwrap();
    let file = rusqlite::Connection::open(shard.path()).unwrap();
    file.execute("INSERT INTO outrigger_meta VALUES('gc_floor', 100)", []).unwrap();
    drop(file);

    let shard = store.open(&shard_a()).unwrap();
    assert_eq!(shard.gc_floor(), Ballot(100));
    let hold = shard.hold_applier();
    commit(&store, &put(&shard_a(), "deleted", "v", 100));
    commit(&store, &put(&shard_a(), "new", "v", 101));
    commit(&store, &put(&shard_a(), "old", "w", 60));
    let assert_visible_rows = || {
        assert_eq!(shard.stored(&key("deleted")).unwrap(), None);
        assert_eq!(value_of(&shard, "old").unwrap(), b"w");
        let page = shard.page(&PageQuery::prefix("")).unwrap();
        assert_eq!(page.items.iter().map(|item| item.key.as_str()).collect::<Vec<_>>(), ["new", "old"]);
        assert_eq!(
            shard.key_versions(&Buckets::all(), None, 9).unwrap(),
            [(key("new"), Ballot(101)), (key("old"), Ballot(60))]
        );
        assert_eq!(shard.stats().unwrap().keys, 2);
    };
    assert_visible_rows();
    drop(hold);
    shard.wait_applied();
    assert_visible_rows();
    // A new write gets a version above the floor.
    let upd = runtime.block_on(shard.put("deleted", "again")).unwrap();
    assert!(upd > Ballot(100));
}

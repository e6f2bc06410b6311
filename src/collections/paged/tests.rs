//! Compares *paged* collections (trees of rows, the form of large ones) with *flat* ones (a single value) that get the same changes, using
//! trees with tiny nodes. Further tests count the pages that a change reads and writes.
//!
//! Changes are buffered in the *head*, the row of the collection's key, until a *flush* moves them into the pages. A function that writes
//! pages takes their new *page version* as its last argument, usually a random number here.

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;

use outrigger_protocol::store::field_expiry::{value_at, with_key_expiry};
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};

use super::*;
use crate::collections::stream::{ConsumerGroup, PendingEntry, Stream, StreamConsumer, StreamId};
use crate::collections::{Collection, EncodeOptions, Hash, List, RawCollection, Set, SortedSet};
use crate::types::Expiry;

const TINY: NodeBounds = NodeBounds { leaf_bytes_max: 96, changes_bytes_max: 120, children_max: 4 };
/// The generation of the collections in `compare_with_flat`: the number that is part of the keys of all their pages.
const GENERATION: Generation = Generation(7);

const ANY_HEIGHT: u8 = u8::MAX;

/// An in-memory store of pages, which counts reads, misses and written bytes.
#[derive(Default)]
struct MemoryPageStore {
    rows: RefCell<BTreeMap<Key, Bytes>>,
    read: Cell<usize>,
    missed: Cell<usize>,
    written_bytes: Cell<usize>,
}

impl PageSource for MemoryPageStore {
    fn page(&self, wanted: PageRef, _is_pinned: bool) -> Option<TreeNode> {
        let found = self.rows.borrow().get(&wanted.key()).and_then(|page| wanted.decode(page));
        self.read.set(self.read.get() + 1);
        self.missed.set(self.missed.get() + usize::from(found.is_none()));
        found
    }
}

impl MemoryPageStore {
    /// Applies the page writes, and opens the collection from its new `head`, the value of its own key.
    fn apply_and_open<C: Collection>(self: &Rc<Self>, head: Bytes, writes: Option<PageWrites>) -> C {
        self.written_bytes.set(self.written_bytes.get() + head.len());
        for (key, page) in writes.into_iter().flat_map(|writes| writes.rows) {
            self.written_bytes.set(self.written_bytes.get() + page.as_ref().map_or(0, Bytes::len));
            let mut rows = self.rows.borrow_mut();
            let _ = if let Some(page) = page { rows.insert(key, page) } else { rows.remove(&key) };
        }
        C::of(RawCollection::open(&Value::from(head).with_type(C::KIND), || Rc::clone(self) as _).unwrap())
    }

    /// Stores a changed collection as a node would, and opens it again.
    fn save<C: Collection>(self: &Rc<Self>, changed: &C, random: &mut StdRng) -> C {
        let options = EncodeOptions { value_bytes_max: 1 << 20, is_first_change: true, is_contended: false };
        let (head, writes) = changed.form().encode(C::KIND, options, || random.random());
        self.apply_and_open(head, writes)
    }

    /// Whether no page is leaked or shared: each is reachable exactly once, from a root or from a *detached* page. That is the top of a
    /// removed subtree, which a row of its own lists for the garbage collector (`keys.rs`).
    fn has_no_leaked_pages(&self) -> bool {
        let rows = self.rows.borrow();
        let detached = rows
            .keys()
            .filter_map(Generation::of_anchor_or_marker)
            .filter_map(|(_generation, detached_page)| detached_page);
        let roots = ROOT_PAGES.into_iter().filter(|root| rows.contains_key(&GENERATION.page_key(*root)));
        let (mut to_visit, mut seen): (Vec<_>, _) = (roots.chain(detached).collect(), BTreeSet::new());
        while let Some(page) = to_visit.pop() {
            assert!(seen.insert(GENERATION.page_key(page)), "page {page} is used twice");
            to_visit
                .extend(children_of(&rows[&GENERATION.page_key(page)], ANY_HEIGHT).into_iter().map(|child| child.page));
        }
        rows.keys().filter(|key| key.as_str().starts_with(PAGES_PREFIX)).eq(&seen)
    }
}

fn paged_of(collection: &impl Collection) -> &Paged {
    let RawCollection::Paged(paged) = collection.form() else { panic!("the collection should be paged") };
    paged
}

const FORWARD: bool = false;
const BACKWARD: bool = true;

/// Each element's name, value and the bits of its score.
fn elements_of(collection: &impl Collection, is_reverse: bool) -> Vec<(Vec<u8>, Vec<u8>, u64)> {
    let mut all = Vec::new();
    collection.walk(0..collection.len(), is_reverse, |element| {
        all.push((element.name.to_vec(), element.value.to_vec(), element.score.to_bits()));
        ControlFlow::Continue(())
    });
    all
}

/// Usually a few names, and sometimes many. They are numbers, of which a few are padded to more than a whole leaf may hold.
fn random_names(random: &mut StdRng) -> Vec<Vec<u8>> {
    let name = |number: u32| {
        let width = if number.is_multiple_of(61) { 150 } else { 1 };
        format!("{number:0width$}").into_bytes()
    };
    let count_max = if random.random_bool(0.1) { 60 } else { 5 };
    (0..random.random_range(0..count_max)).map(|_| name(random.random_range(0..700))).collect()
}

/// Stores `paged`, whose elements equal those of `flat`, and opens it again. Builds a tree if there is none yet. Otherwise it writes only
/// the head, or flushes it, at random.
fn store_as_tree<C: Collection>(pages: &Rc<MemoryPageStore>, paged: &C, flat: &C, random: &mut StdRng) -> C {
    match paged.form() {
        _ if flat.is_empty() => C::default(),
        RawCollection::Flat(_) => {
            pages.rows.take();
            let elements = (0..flat.len()).map(|index| flat.element(index));
            let hash = Hash::of(flat.form().clone());
            let times = hash.may_have_expiries().then(|| hash.names().map(|name| hash.expiry(name)).collect());
            let (head, writes) = Paged::create(C::KIND, &elements, times, GENERATION, random.random());
            pages.apply_and_open(head, Some(writes))
        }
        RawCollection::Paged(paged) if random.random_bool(0.5) && !paged.has_new_tree() => {
            let is_new_write = true;
            pages.apply_and_open(paged.to_head(is_new_write), None)
        }
        RawCollection::Paged(paged) => {
            let (head, writes) = paged.flushed_within(TINY, C::KIND, random.random());
            pages.apply_and_open(head, Some(writes))
        }
    }
}

fn assert_same_elements<C: Collection>(flat: &C, paged: &C, context: &str) {
    let (mut expected, found) = (elements_of(flat, FORWARD), elements_of(paged, FORWARD));
    assert!(
        found.iter().rev().eq(&elements_of(paged, BACKWARD)),
        "{context}: a backward walk should mirror a forward one"
    );
    let sampled_names = found.iter().step_by(7).map(|(name, ..)| &name[..]);
    assert!(sampled_names.eq(paged.names().step_by(7)), "{context}: access by index should agree with a walk");
    // A paged hash or set is ordered by its cells, which begin with a checksum of the name.
    if matches!(C::KIND, ValueType::Hash | ValueType::Set) {
        expected.sort_by_cached_key(|(name, ..)| named_cell(name, &[]));
    }
    assert_eq!(found, expected, "{context}");
}

/// Has `change` make the same random changes to a flat collection and to a paged one, which grow and then shrink.
///
/// `change` gets the collection, whether to add or remove, some names and a random generator. `compare` gets the flat collection, the paged
/// one and a name to look up.
fn compare_with_flat<C: Collection>(
    change: impl Fn(&C, bool, &[&[u8]], &mut StdRng) -> C,
    compare: impl Fn(&C, &C, &[u8]),
) {
    for seed in 0..2 {
        let (pages, mut random) = (Rc::new(MemoryPageStore::default()), StdRng::seed_from_u64(seed));
        let (mut flat, mut paged, mut height) = (C::default(), C::default(), 0);
        for round in 0..400 {
            let context = format!("seed {seed}, round {round}");
            let names = random_names(&mut random);
            let names: Vec<_> = names.iter().map(Vec::as_slice).collect();
            let adds = random.random_bool(if round < 200 { 0.9 } else { 0.25 });
            let change_seed = random.random();
            flat = change(&flat, adds, &names, &mut StdRng::seed_from_u64(change_seed));
            paged = change(&paged, adds, &names, &mut StdRng::seed_from_u64(change_seed));
            assert_eq!(paged.len(), flat.len(), "{context}");

            paged = store_as_tree(&pages, &paged, &flat, &mut random);
            names.iter().take(3).for_each(|name| compare(&flat, &paged, name));
            if round % 8 == 0 && !flat.is_empty() {
                assert_same_elements(&flat, &paged, &context);
                assert!(pages.has_no_leaked_pages(), "{context}: every page should be reachable");
                assert!(paged_of(&paged).has_all_pages(), "{context}");
                height = height.max(paged_of(&paged).tree.top.height);
            }
        }
        assert_eq!(pages.missed.get(), 0, "seed {seed}: no page should ever be missing");
        assert!(height > 2, "seed {seed}: the tree should have grown inner nodes");
    }
}

#[test]
fn a_paged_hash_behaves_like_a_flat_one() {
    compare_with_flat(
        |hash: &Hash, adds, names, _| match adds {
            true => hash.with(names.iter().copied().zip(names.iter().copied().rev())),
            false => hash.without(names.iter().copied()),
        },
        |flat, paged, field| assert_eq!(paged.get(field), flat.get(field)),
    );
}

#[test]
fn a_paged_set_behaves_like_a_flat_one() {
    compare_with_flat(
        |set: &Set, adds, names, _| {
            if adds { set.with(names.iter().copied()) } else { set.without(names.iter().copied()) }
        },
        |flat, paged, member| assert_eq!(paged.contains(member), flat.contains(member)),
    );
}

#[test]
fn a_paged_list_behaves_like_a_flat_one() {
    compare_with_flat(
        |list: &List, adds, names, random| {
            let (len, anywhere) = (list.len(), random.random_range(0..=list.len()));
            let start = [0, len, anywhere][random.random_range(0..3)];
            match random.random_range(0..10) {
                _ if adds => {
                    list.spliced(start..start + random.random_range(0..=1).min(len - start), names.iter().copied())
                }
                0 => list.trimmed(len / 9..len - len / 7),
                1 => list.without((0..len).filter(|_| random.random_bool(0.1)).collect()),
                _ => list.spliced(start.saturating_sub(names.len())..len.min(start + names.len()), []),
            }
        },
        |flat, paged, name| {
            // A list has no lookup by name, so derive an arbitrary index from the name.
            let index = name.len() * 3;
            assert_eq!(paged.name(index), flat.name(index));
        },
    );
}

#[test]
fn a_paged_stream_behaves_like_a_flat_one() {
    let change = |stream: &Stream, adds, names: &[&[u8]], random: &mut StdRng| {
        let mut edit = stream.edit();
        let (group, last) = ([b'g', random.random_range(0..3)], stream.header().last_id.millis);
        let any_id = |random: &mut StdRng| StreamId { millis: random.random_range(0..=last), sequence: 0 };
        // The random number picks the kind of change.
        match (adds, random.random_range(0..8)) {
            // Append an entry for each name.
            (true, 0..5) => {
                let ids = (last + 1..).map(|millis| StreamId { millis, sequence: 0 });
                ids.zip(names).for_each(|(id, name)| _ = edit.set_entry(id, [*name, *name].into_iter()));
            }
            // Create or update a group, with a consumer and a pending entry for each name.
            (true, _) => {
                edit.set_group(ConsumerGroup {
                    name: group.to_vec(),
                    last_delivered_id: any_id(random),
                    entries_read: None,
                });
                for name in names {
                    let consumer = name[..1].to_vec();
                    edit.set_consumer(&group, StreamConsumer { name: consumer.clone(), seen_at: 1, active_at: None });
                    edit.set_pending(&group, PendingEntry { id: any_id(random), consumer, ..Default::default() });
                }
            }
            (false, 0) => edit.remove_group(&group),
            (false, 1) => edit.remove_consumer(&group, b"1"),
            (false, 2..5) => edit.trim(names.len().min(stream.header().length / 2)),
            // Acknowledge and delete random entries.
            (false, _) => {
                for id in names.iter().map(|_| any_id(random)) {
                    _ = (edit.remove_pending(&group, id), edit.delete_entry(id));
                }
            }
        }
        edit.finish()
    };
    compare_with_flat(change, |flat: &Stream, paged, name| {
        let id = StreamId::parse(name, 0).unwrap();
        assert_eq!((paged.entries_after(id), paged.groups()), (flat.entries_after(id), flat.groups()));
        assert_eq!(paged.pending(b"g\0", Some(&name[..1])), flat.pending(b"g\0", Some(&name[..1])));
        assert_eq!(paged.pending_entry(b"g\x01", id), flat.pending_entry(b"g\x01", id));
    });
}

#[test]
fn a_paged_sorted_set_behaves_like_a_flat_one() {
    const SCORES: [f64; 8] = [f64::NEG_INFINITY, -2.5, -0.0, 0.0, 1e-300, 1.0, 7.0, f64::INFINITY];
    compare_with_flat(
        |set: &SortedSet, adds, names, random| {
            let start = random.random_range(0..=set.len());
            match random.random_range(0..4) {
                _ if adds => {
                    let members = names.iter().copied().collect::<BTreeSet<_>>();
                    set.with(members.into_iter().map(|member| (SCORES[random.random_range(0..8)], member)))
                }
                0 => set.without_ranks(start..set.len().min(start + 2 * names.len())),
                _ => set.without(names.iter().chain(names).copied().collect::<Vec<_>>().into_iter()),
            }
        },
        |flat, paged, member| {
            assert_eq!(paged.rank(member), flat.rank(member));
            assert_eq!(paged.scores([member].into_iter()), flat.scores([member].into_iter()));
            for (score, is_inclusive) in SCORES.into_iter().zip([true, false].into_iter().cycle().skip(member.len())) {
                assert_eq!(paged.rank_of_score(score, is_inclusive), flat.rank_of_score(score, is_inclusive));
            }
        },
    );
}

fn fields(numbers: Range<u32>) -> Vec<Vec<u8>> {
    numbers.map(|number| format!("field:{number}").into_bytes()).collect()
}

fn hash_of(count: u32, pages: &Rc<MemoryPageStore>, random: &mut StdRng) -> Hash {
    pages.save(
        &Hash::default().with(fields(0..count).iter().map(|field| (&field[..], &b"a value of 19 bytes"[..]))),
        random,
    )
}

#[test]
fn a_change_writes_a_few_kilobytes_and_reads_a_few_pages_however_large_the_hash_is() {
    let (pages, mut random) = (Rc::new(MemoryPageStore::default()), StdRng::seed_from_u64(1));
    let mut hash = hash_of(60_000, &pages, &mut random);
    pages.written_bytes.set(0);
    for field in fields(0..2_000) {
        hash = pages.save(&hash.with([(&field[..], &b"another value of 25 bytes"[..])]), &mut random);
    }
    // On average, each of the 2,000 changes writes less than 2,000 bytes and reads fewer than 5 pages.
    assert!(pages.written_bytes.get() < 2_000 * 2_000, "{} bytes", pages.written_bytes.get());
    assert!(pages.read.get() < 2_000 * 5, "{} pages", pages.read.get());
    assert_eq!((hash.len(), hash.get(b"field:1999")), (60_000, Some(&b"another value of 25 bytes"[..])));
}

#[test]
fn a_list_that_is_trimmed_leaves_its_pages_unread_and_becomes_one_value_again() {
    let (pages, mut random) = (Rc::new(MemoryPageStore::default()), StdRng::seed_from_u64(1));
    let elements = fields(0..200_000);
    let list: List = pages.save(&List::default().spliced(0..0, elements.iter().map(Vec::as_slice)), &mut random);
    let list = pages.save(&list.trimmed(150_000..155_000), &mut random);
    assert!(pages.read.get() < 12, "{} pages", pages.read.get());
    assert!(list.is_paged() && list.names().eq(&elements[150_000..155_000]));
    let list = pages.save(&list.trimmed(7..10), &mut random);
    assert!(!list.is_paged() && list.names().eq(&elements[150_007..150_010]));
}

#[test]
fn a_scan_gives_each_field_that_stays_once_while_others_come_and_go() {
    let (pages, mut random) = (Rc::new(MemoryPageStore::default()), StdRng::seed_from_u64(1));
    let (mut hash, mut seen, mut cursor) = (hash_of(3_000, &pages, &mut random), Vec::new(), Some(0));
    for round in 0.. {
        let (Some(start), until) = (cursor, seen.len() + 50) else { break };
        cursor = paged_of(&hash).scan(start, |field| {
            seen.push(field.name.to_vec());
            if seen.len() < until { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
        });
        let (gone, new) =
            (fields(2_000 + 10 * round..2_010 + 10 * round), fields(9_000 + 9 * round..9_009 + 9 * round));
        let changed =
            hash.without(gone.iter().map(Vec::as_slice)).with(new.iter().map(|field| (&field[..], &field[..])));
        hash = pages.save(&changed, &mut random);
    }
    let distinct: BTreeSet<_> = seen.iter().collect();
    assert!(distinct.len() == seen.len() && fields(0..2_000).iter().all(|field| distinct.contains(field)));
}

#[test]
fn a_page_of_another_version_counts_as_missing_and_corrupt_pages_cause_no_panic() {
    let (pages, mut random) = (Rc::new(MemoryPageStore::default()), StdRng::seed_from_u64(1));
    let hash = hash_of(2_000, &pages, &mut random);
    let (head, rows) = (hash.bytes().clone(), pages.rows.borrow().clone());
    // Overwrite the pages, then read through the old head, which points to their previous versions.
    let _: Hash = pages.save(&hash.without(fields(0..900).iter().map(Vec::as_slice)), &mut random);
    assert_eq!((pages.apply_and_open::<Hash>(head.clone(), None).get(b"field:1"), pages.missed.get()), (None, 1));

    // Change one random byte near the start of every page. Reading, changing and flushing may then give anything, but must not panic.
    for _ in 0..300 {
        let mut rows = rows.clone();
        for page in rows.values_mut() {
            let mut bytes = page.to_vec();
            let offset = random.random_range(8..bytes.len().min(120));
            bytes[offset] = random.random();
            *page = bytes.into();
        }
        *pages.rows.borrow_mut() = rows;
        let changed = pages.apply_and_open::<Hash>(head.clone(), None).without(fields(0..20).iter().map(Vec::as_slice));
        let is_reverse = random.random();
        changed.walk(0..100, is_reverse, |_| ControlFlow::Continue(()));
        let page_version = 1;
        paged_of(&changed).flushed_within(BOUNDS, ValueType::Hash, page_version);
    }
}

/// A stored hash after the time `now`, as a round leaves it.
fn hash_at(hash: &Hash, now: i64, pages: &Rc<MemoryPageStore>) -> Hash {
    let stored = with_key_expiry(Value::from(hash.bytes().clone()).with_type(ValueType::Hash), None);
    let left = value_at(stored, Expiry::at_millis(now).0).filter(|_| !hash.is_empty());
    left.map_or_else(Hash::default, |left| pages.apply_and_open(left.into_bytes(), None))
}

type TimedFields = BTreeMap<Vec<u8>, (Vec<u8>, Option<i64>)>;

fn timed_fields(hash: &Hash) -> TimedFields {
    hash.pairs().map(|(name, value)| (name.to_vec(), (value.to_vec(), hash.expiry(name)))).collect()
}

#[test]
fn fields_expire_in_both_forms_as_in_a_map() {
    for seed in 0..3 {
        let (pages, mut random) = (Rc::new(MemoryPageStore::default()), StdRng::seed_from_u64(seed));
        let (mut flat, mut paged, mut model, mut hidden_max) =
            (Hash::default(), Hash::default(), TimedFields::new(), 0);
        for now in 0..300 {
            let (context, names, value) =
                (format!("seed {seed}, time {now}"), random_names(&mut random), now.to_string().into_bytes());
            let (kind, time) =
                (random.random_range(0..10), random.random_bool(0.8).then(|| now + random.random_range(1..60)));
            for name in &names {
                let old_time = model.get(name).and_then(|(_, time)| *time);
                match kind {
                    0 => drop(model.remove(name)),
                    1 => drop(model.insert(name.clone(), (value.clone(), old_time))),
                    2 | 3 => model.get_mut(name).into_iter().for_each(|field| field.1 = time),
                    4 => drop(model.insert(name.clone(), (value.clone(), None))),
                    _ => drop(model.insert(name.clone(), (value.clone(), time))),
                }
            }
            let change = |hash: &Hash| {
                let pairs = names.iter().map(|name| (name.as_slice(), value.as_slice()));
                let times = pairs.clone().map(|(name, _)| (name, time));
                match kind {
                    0 => hash.without(pairs.map(|(name, _)| name)),
                    1 => hash.with_keeping_expiry(pairs),
                    2 | 3 => hash.with_expiries(times.filter(|(name, _)| hash.get(name).is_some())),
                    4 => hash.with(pairs),
                    _ => hash.with(pairs).with_expiries(times),
                }
            };
            (flat, paged) = (change(&flat), change(&paged).purged(1, usize::MAX));
            assert!(flat.is_empty() || crate::collections::check(ValueType::Hash, flat.bytes()).is_ok(), "{context}");
            paged = store_as_tree(&pages, &paged, &flat, &mut random);
            (flat, paged) = (hash_at(&flat, now + 1, &pages), hash_at(&paged, now + 1, &pages));
            model.retain(|_, (_, time)| time.is_none_or(|time| time > now + 1));
            assert_eq!((flat.len(), paged.len()), (model.len(), model.len()), "{context}");
            if now % 6 == 0 && !model.is_empty() {
                let whole = Hash::of(paged.form().flattened(ValueType::Hash, usize::MAX).unwrap());
                [&flat, &paged, &whole].into_iter().for_each(|hash| assert_eq!(timed_fields(hash), model, "{context}"));
                assert_same_elements(&flat, &paged, &context);
                assert!(pages.has_no_leaked_pages() && paged_of(&paged).has_all_pages(), "{context}");
                let mut scanned = 0;
                paged_of(&paged).scan(0, |_| {
                    scanned += 1;
                    ControlFlow::Continue(())
                });
                assert_eq!(scanned, model.len(), "{context}");
                hidden_max = hidden_max.max(paged_of(&paged).hidden_count());
            }
        }
        assert!(pages.missed.get() == 0 && hidden_max > 20, "seed {seed}: at most {hidden_max} fields were hidden");
    }
}

#[test]
fn purging_reads_pages_by_the_number_of_expired_fields() {
    let pages_read = |fields: usize| {
        let (pages, mut random) = (Rc::new(MemoryPageStore::default()), StdRng::seed_from_u64(0));
        let names: Vec<_> = (0..fields).map(|number| format!("field {number:020}").into_bytes()).collect();
        let times = (0..).zip(&names).map(|(time, name)| (name.as_slice(), Some(time)));
        let hash =
            Hash::default().with(names.iter().map(|name| (name.as_slice(), name.as_slice()))).with_expiries(times);
        let hash = hash_at(&pages.save(&hash, &mut random), 9, &pages);
        pages.read.set(0);
        let purged = pages.save(&hash.purged(usize::MAX, usize::MAX), &mut random);
        assert_eq!(paged_of(&purged).tree.len(), fields - 10);
        pages.read.get()
    };
    let (small, large) = (pages_read(3_000), pages_read(30_000));
    assert!(large < 2 * small && large < 80, "{small} and {large} pages were read");
}

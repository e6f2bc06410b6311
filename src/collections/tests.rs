//! Tests hashes, lists, sets and sorted sets in their flat form, in which a collection is one value: each against a simple model, then
//! the stored bytes, the reading of Redis' dump format (`rdb`), and invalid input.

use std::collections::{BTreeMap, BTreeSet};

use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};

use super::rdb::Unreadable;
use super::*;

const KINDS: [ValueType; 4] = [ValueType::Hash, ValueType::List, ValueType::Set, ValueType::SortedSet];

/// Makes random changes with a few names each, and checks that the result survives JSON and a dump. `step` gets the collection, its model,
/// whether to add, the names and a random generator. It changes both, compares them, and returns the new collection.
///
/// Early steps mostly add and later ones mostly remove, so that a hash grows past 128 fields, from where it is kept sorted, and shrinks
/// again.
fn walk<C: Collection, M: Default>(step: impl Fn(&C, &mut M, bool, &[&[u8]], &mut StdRng) -> C) {
    let name = |number: u8| vec![number; usize::from(number % 17)];
    // Names are drawn from `0..=highest`, so a low value makes them repeat often.
    for (seed, highest) in [(1, 3), (2, 20), (3, 255)] {
        let (mut random, mut collection, mut model) = (StdRng::seed_from_u64(seed), C::default(), M::default());
        for round in 0..250 {
            let names: Vec<_> =
                (0..random.random_range(0..9)).map(|_| name(random.random_range(0..=highest))).collect();
            let names: Vec<_> = names.iter().map(Vec::as_slice).collect();
            let adds = random.random_bool(if round < 125 { 0.85 } else { 0.2 });
            let bytes = step(&collection, &mut model, adds, &names, &mut random).bytes().clone();
            collection = C::of(RawCollection::Flat(Cells::open(bytes.clone()).unwrap()));
            // `check` validates stored bytes. It refuses an empty collection, which is never stored.
            assert_eq!(check(C::KIND, &bytes).is_ok(), !collection.is_empty(), "seed {seed}, round {round}");
            if !collection.is_empty() {
                assert_eq!(from_json(C::KIND, &to_json(C::KIND, &bytes)).unwrap(), bytes);
                assert_eq!(rdb::read(&rdb::write(C::KIND, &bytes), bytes.len()), Ok((C::KIND, bytes)));
            }
        }
    }
}

#[test]
fn a_hash_is_a_map_that_keeps_the_order_of_a_few_fields() {
    walk(|hash: &Hash, model: &mut Vec<(Vec<u8>, Vec<u8>)>, adds, names, _| {
        let pairs = names.iter().copied().zip(names.iter().copied().rev());
        let after = if adds { hash.with(pairs.clone()) } else { hash.without(names.iter().copied()) };
        for (field, value) in pairs {
            match model.iter().position(|(name, _)| name == field) {
                Some(index) if adds => model[index].1 = value.to_vec(),
                None if adds => model.push((field.to_vec(), value.to_vec())),
                _ => model.retain(|(name, _)| name != field),
            }
            assert_eq!(after.get(field).is_some(), adds);
        }
        // A hash keeps its insertion order only up to 128 fields.
        if model.len() > 128 {
            model.sort();
        }
        assert!(after.pairs().eq(model.iter().map(|(field, value)| (&field[..], &value[..]))));
        after
    });
}

#[test]
fn a_list_is_a_vector() {
    walk(|list: &List, model: &mut Vec<Vec<u8>>, adds, names, random| {
        let start = random.random_range(0..=model.len());
        let range = start..random.random_range(start..=model.len().min(start + 3));
        assert!(list.trimmed(range.clone()).names().eq(&model[range.clone()]));
        model.splice(range.clone(), names.iter().filter(|_| adds).map(|name| name.to_vec()));
        let after = if adds { list.spliced(range, names.iter().copied()) } else { list.without(range.rev().collect()) };
        assert!(after.names().eq(model.iter()));
        after
    });
}

#[test]
fn a_set_behaves_like_a_btree_set() {
    walk(|set: &Set, model: &mut BTreeSet<Vec<u8>>, adds, names, _| {
        let after = if adds { set.with(names.iter().copied()) } else { set.without(names.iter().copied()) };
        for name in names {
            _ = if adds { model.insert(name.to_vec()) } else { model.remove(*name) };
            assert_eq!(after.contains(name), adds);
        }
        assert!(after.names().eq(model.iter()));
        after
    });
}

#[test]
fn a_sorted_set_is_a_map_in_the_order_of_its_scores() {
    walk(|set: &SortedSet, model: &mut BTreeMap<Vec<u8>, f64>, adds, names, random| {
        let scores = [f64::NEG_INFINITY, -1e300 / 7.0, -0.0, 0.0, 2.0, f64::INFINITY];
        let new: BTreeMap<_, _> = names.iter().map(|name| (name.to_vec(), scores[random.random_range(0..6)])).collect();
        let entries = new.iter().map(|(name, score)| (*score, &name[..]));
        let after = if adds { set.with(entries) } else { set.without(names.iter().copied()) };
        model.retain(|name, _| !new.contains_key(name));
        model.extend(new.into_iter().filter(|_| adds));
        let mut expected: Vec<_> = model.iter().map(|(name, score)| (*score, &name[..])).collect();
        expected.sort_by(|one, other| one.partial_cmp(other).unwrap());
        assert_eq!(after.entries().collect::<Vec<_>>(), expected);
        let ranks: Vec<_> = names.iter().map(|name| expected.iter().position(|entry| entry.1 == *name)).collect();
        assert!(names.iter().map(|name| after.rank(name)).eq(ranks.iter().copied()));
        assert!(
            after.scores(names.iter().copied()).into_iter().eq(ranks.iter().map(|rank| Some(expected[(*rank)?].0)))
        );
        let negative = after.rank_of_score(0.0, false);
        assert!(after.without_ranks(0..negative).entries().eq(expected.into_iter().filter(|entry| entry.0 >= 0.0)));
        after
    });
}

fn json(kind: ValueType, bytes: &Bytes) -> String {
    String::from_utf8(to_json(kind, bytes)).unwrap()
}

/// Stored files hold these bytes, so they must never change.
#[test]
fn the_stored_form_and_its_json() {
    let hash = Hash::default().with([(&b"f"[..], &b"\xffv"[..])]);
    assert_eq!(hash.bytes(), &b"\x01\0\0\0\x02\0\0\0\x01\0\0\0\x03f\xffv"[..]);
    assert_eq!(json(ValueType::Hash, hash.bytes()), r#"{"f":{"base64":"/3Y="}}"#);
    let binary = Hash::default().with([(&b"\xff"[..], &b""[..])]);
    assert_eq!(json(ValueType::Hash, binary.bytes()), r#"[[{"base64":"/w=="},""]]"#);
    let sorted = SortedSet::default().with([(1.5, &b"m"[..])]);
    assert_eq!(sorted.bytes(), &b"\x01\0\0\0\x01\0\0\0\x09\x3f\xf8\0\0\0\0\0\0m"[..]);
}

/// Objects in Redis' dump format, each with its JSON. The listpacks and the intset are dumps of Redis 7.2; the others are in the forms of
/// earlier versions.
const OBJECTS: &[(&[u8], &str)] = &[
    (b"\x10\x13\x13\0\0\0\x04\0\x81f\x02\x81v\x02\x81n\x02\xde\xd4\x02\xff", r#"{"f":"v","n":"-300"}"#),
    (
        b"\x12\x01\x02\x1b\x1b\0\0\0\x04\0\x81a\x02\x07\x01\xf2p\x11\x01\x04\xf4\0\x0e\xfa\xd5\xfe\xff\xff\xff\t\xff",
        r#"["a","7","70000","-5000000000"]"#,
    ),
    (b"\x0b\x0c\x02\0\0\0\x02\0\0\0\xff\xff\x03\0", r#"["-1","3"]"#),
    (b"\x14\r\r\0\0\0\x02\0\x81b\x02\x81a\x02\xff", r#"["a","b"]"#),
    (
        b"\x11\x18\x18\0\0\0\x04\0\x81a\x02\x84-inf\x05\x81b\x02\x830.1\x04\xff",
        r#"[{"member":"a","score":"-inf"},{"member":"b","score":"0.1"}]"#,
    ),
    (b"\x0e\x01\x14\x14\0\0\0\x0f\0\0\0\x03\0\0\x01a\x03\xf3\x02\xc0\xd4\xfe\xff", r#"["a","2","-300"]"#),
    (b"\x03\x02\x01a\x031.5\x01b\xfe", r#"[{"member":"a","score":"1.5"},{"member":"b","score":"inf"}]"#),
];

#[test]
fn packed_forms_are_read_within_the_limit() {
    // The second argument of `rdb::read` limits the size of the result.
    for (object, expected) in OBJECTS {
        let (kind, bytes) = rdb::read(object, 1_000).unwrap();
        assert_eq!(json(kind, &bytes), *expected);
        assert!(matches!(rdb::read(object, bytes.len() - 1), Err(Unreadable::TooLarge { .. })));
    }
    // A set with a duplicate, an empty list, a list with a huge length and no elements, and a sorted set with a NaN score.
    for object in [&b"\x02\x02\x01a\x01a"[..], b"\x01\x00", b"\x01\x80\xff\xff\xff\xff", b"\x03\x01\x01a\x03nan"] {
        assert_eq!(rdb::read(object, 1_000), Err(Unreadable::Malformed), "{object:?}");
    }
}

/// Overwrites one random byte of a dump, and one of a stored collection. A dump that is still accepted must give a valid collection.
/// Damaged stored bytes must cause no panic, must give well-formed JSON, and if they pass `check`, must still do so after a change.
#[test]
fn garbage_is_refused_or_harmless() {
    let mut random = StdRng::seed_from_u64(1);
    let mut corrupt = |bytes: &[u8]| {
        let mut spoilt = bytes.to_vec();
        spoilt[random.random_range(0..bytes.len())] = random.random::<u8>() >> random.random_range(0..8);
        Bytes::from(spoilt)
    };
    for (object, _) in OBJECTS.iter().cycle().take(3_000) {
        if let Ok((kind, bytes)) = rdb::read(&corrupt(object), 1_000) {
            assert_eq!(check(kind, &bytes), Ok(()));
        }
        let bytes = corrupt(&rdb::read(object, 1_000).unwrap().1);
        let (cells, name) = (RawCollection::Flat(Cells::or_empty(&bytes)), &b"a"[..]);
        let changed = [
            Hash(cells.clone()).without([name]).with([(name, name)]).0,
            List(cells.clone()).spliced(1..2, [name]).0,
            Set(cells.clone()).without([name]).with([name]).0,
            SortedSet(cells).with([(1.0, name)]).0,
        ];
        for (kind, changed) in KINDS.into_iter().zip(changed) {
            serde_json::from_slice::<serde_json::Value>(&to_json(kind, &bytes)).unwrap();
            assert!(check(kind, &bytes).is_err() || check(kind, changed.bytes()).is_ok(), "{bytes:?}");
        }
    }
}

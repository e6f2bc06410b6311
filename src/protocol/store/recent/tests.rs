//! Every pair of copies that a short history can leave, compared with lists of every length.

use std::collections::BTreeMap;

use super::*;

/// The chosen writes: key, version, and whether it is a value.
const HISTORY: [(&str, i64, bool); 5] =
    [("a", 1, true), ("a", 2, false), ("b", 3, true), ("b", 4, false), ("a", 5, true)];
/// The GC floor that covers the first deletion.
const FLOOR: Ballot = Ballot(2);

#[derive(Debug, Clone, Default)]
struct ModelCopy {
    rows: BTreeMap<Key, SummedRow>,
    floor: Ballot,
    /// Oldest first.
    changes: Vec<RowChange>,
}

impl ModelCopy {
    fn version(&self, key: &Key) -> Ballot {
        self.rows.get(key).map_or(self.floor, |row| row.upd)
    }

    fn with(&self, (key, upd, is_live): (&str, i64, bool)) -> Option<Self> {
        let (key, row, mut next) = (Key::parse(key).unwrap(), SummedRow { upd: Ballot(upd), is_live }, self.clone());
        let before = next.rows.insert(key.clone(), row);
        next.changes.push(RowChange { key: key.clone(), row, delta: Some(row.replacing(before, &key, self.floor)) });
        (row.upd > self.version(&key)).then_some(next)
    }

    /// This copy, and all that it can become by commits in any order and a garbage collection.
    fn reachable(self) -> Vec<Self> {
        let mut next: Vec<_> = HISTORY.into_iter().filter_map(|write| self.with(write)).collect();
        if self.floor < FLOOR && self.version(&Key::parse("a").unwrap()) >= FLOOR {
            let rows = self.rows.clone().into_iter().filter(|(_, row)| row.upd > FLOOR).collect();
            next.push(Self { rows, floor: FLOOR, ..self.clone() });
        }
        next.into_iter().flat_map(Self::reachable).chain([self]).collect()
    }

    fn digest(&self) -> Digest {
        let mut digest = Digest::new(self.floor);
        self.rows
            .iter()
            .for_each(|(key, row)| digest.add(bucket_of(key.as_str()), row.replacing(None, key, self.floor)));
        digest
    }

    fn newest_first(&self) -> impl Iterator<Item = RowChange> {
        self.changes.iter().rev().cloned()
    }

    fn listed_for(&self, reader: &Self, depth: usize) -> KeyMap<Key, ListedRow> {
        let mut listed = KeyMap::default();
        for RowChange { key, row, .. } in self.newest_first().take(depth) {
            let mine = reader.rows.get(&key).copied();
            listed.entry(key).or_insert(ListedRow { theirs: row, mine });
        }
        listed
    }
}

/// Whether `mine`, having fetched the `missed` rows, still shows an older state of a key than `theirs`.
fn stays_stale(mine: &ModelCopy, theirs: &ModelCopy, missed: &[(Key, Ballot)]) -> bool {
    mine.rows.keys().chain(theirs.rows.keys()).any(|key| {
        let is_live = |copy: &ModelCopy| copy.rows.get(key).is_some_and(|row| row.is_live);
        let matters = is_live(mine) || is_live(theirs) || mine.floor == theirs.floor;
        let is_fetched = missed.iter().any(|(missed, upd)| missed == key && *upd >= theirs.version(key))
            && theirs.rows.contains_key(key);
        matters && mine.version(key) < theirs.version(key) && !is_fetched
    })
}

/// Calls `check` with every pair of copies, the length of the list, and what `explain` finds. `tamper` changes the peer's summary.
fn compare_all(
    tamper: fn(Summary, Summary) -> Summary,
    mut check: impl FnMut(&ModelCopy, &ModelCopy, usize, Difference),
) {
    let copies: Vec<_> =
        ModelCopy::default().reachable().into_iter().map(|copy| (copy.digest().summary(), copy)).collect();
    let within = Buckets::from_iter([0]);
    for (own_summary, mine) in &copies {
        for (summary, theirs) in &copies {
            let (own, other) = (Checksums::Total(*own_summary), Checksums::Total(tamper(*own_summary, *summary)));
            // A longer list that names no further key is the same list.
            let mut lists: Vec<_> =
                (0..=theirs.changes.len()).rev().map(|depth| (depth, theirs.listed_for(mine, depth))).collect();
            lists.dedup_by_key(|(_, listed)| listed.len());
            for (depth, listed) in lists {
                check(mine, theirs, depth, explain(&own, &other, &within, &listed, mine.newest_first()));
            }
        }
    }
}

#[test]
fn an_explained_difference_hides_no_newer_row_and_full_lists_explain_all() {
    compare_all(
        |_, theirs| theirs,
        |mine, theirs, depth, found| {
            if found.unexplained.is_empty() {
                assert!(!stays_stale(mine, theirs, &found.missed), "{mine:?} {theirs:?} {depth}");
            } else {
                assert!(depth < theirs.changes.len() || mine.floor.max(theirs.floor) == FLOOR, "{mine:?} {theirs:?}");
            }
        },
    );
}

#[test]
fn the_check_catches_a_comparison_that_overlooks_the_peers_gc_floor() {
    let mut is_caught = false;
    compare_all(
        |mine, theirs| Summary { floor: mine.floor, ..theirs },
        |mine, theirs, _, found| is_caught |= found.unexplained.is_empty() && stays_stale(mine, theirs, &found.missed),
    );
    assert!(is_caught);
}

#[test]
fn each_bucket_is_explained_by_itself() {
    let copy = |writes: &[_]| writes.iter().fold(ModelCopy::default(), |copy, write| copy.with(*write).unwrap());
    let mine = copy(&[("ahead", 3, true), ("same", 2, true)]);
    let theirs = copy(&[("unlisted", 9, true), ("same", 2, true), ("missed", 1, true)]);
    let [own, other] = [&mine, &theirs].map(|copy| Checksums::ByBucket(copy.digest()));
    let found = explain(&own, &other, &Buckets::all(), &theirs.listed_for(&mine, 1), mine.newest_first());
    let [ahead, unexplained] = ["ahead", "unlisted"].map(|key| Buckets::from_iter([bucket_of(key)]));
    assert_eq!(found, Difference { missed: vec![(Key::parse("missed").unwrap(), Ballot(1))], ahead, unexplained });

    let since =
        |then: &ModelCopy| changes_since(theirs.digest().summary(), &then.digest().summary(), theirs.newest_first());
    assert_eq!([since(&theirs), since(&copy(&[("unlisted", 9, true)])), since(&mine)], [Some(0), Some(2), None]);
}

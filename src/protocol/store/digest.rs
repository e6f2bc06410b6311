//! Digests of a shard's rows, for anti-entropy: hash sums with which two nodes find the rows in which they differ, without
//! exchanging all rows. A row's `upd` is its version, and a shard's GC floor is the ballot up to which its tombstones are removed.
//!
//! ```text
//!   row (key, upd, live or deleted) ──SHA-256──► a number, added to its key's bucket: one of 1024, by CRC-32C
//!   buckets ──sum──► a shard's summary ──hashed with its name, sum──► the root over all shards
//! ```
//!
//! A sum is independent of order, and rows can be subtracted as well as added, so it is updated with every write (AdHash:
//! Bellare and Micciancio, "A New Paradigm for Collision-Free Hashing", 1997; 64 bits detect accidental differences, and
//! there is no protection against a malicious node). Nothing in it depends on a machine or a process: nodes that hold the
//! same rows have the same sums.
//!
//! **What counts as the same** is the key, its version and whether it is deleted: not the value, which follows from the
//! version, nor the round that chose it, as a later round may have chosen the same again on some nodes only.
//!
//! **Deletions are summed apart from live rows**, and only those above the shard's GC floor: each node forgets older
//! tombstones at a different time. So the sums of deletions are compared only if the floors are equal, while those of live
//! rows always are. A missed deletion still shows if there was a row to delete. Otherwise it is fetched as soon as the
//! floors agree.
//!
//! Pure. The code that maintains digests along with the rows is in `sqlite/writer/` and `shard/compare.rs`.

use serde::{Deserialize, Serialize};

use super::rows::StoredRow;
use super::update::Op;
use crate::types::{Ballot, Key, ShardId, Value};

/// The number of buckets over which a shard's keys are spread. Finding one differing key among a million costs all
/// bucket sums plus the keys of one bucket: about a thousand of each.
pub const BUCKETS: usize = 1024;

/// The bucket of a key.
#[must_use]
pub fn bucket_of(key: &str) -> u16 {
    // CRC-32C spreads well and is about ten times faster than SHA-256. A scan for one bucket computes it for every key.
    u16::try_from(crc32c::crc32c(key.as_bytes()) as usize % BUCKETS).unwrap_or_default()
}

/// The sums of some rows: a commutative group, so that rows come and go in any order.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Sum {
    /// Of live rows.
    #[serde(rename = "l")]
    pub live: u64,
    /// Of tombstones above the GC floor.
    #[serde(rename = "d")]
    pub dead: u64,
}

impl Sum {
    /// The sum of one row.
    #[must_use]
    pub fn of(key: &str, upd: Ballot, is_live: bool) -> Self {
        // No key holds a NUL after its first byte, so no two rows hash the same bytes.
        let number = hash(&[key.as_bytes(), &[0, u8::from(is_live)], &upd.0.to_le_bytes()]);
        if is_live { Self { live: number, dead: 0 } } else { Self { live: 0, dead: number } }
    }

    /// The sum of one row in a shard with this GC floor. Zero for a tombstone that is, or may be, garbage-collected.
    #[must_use]
    pub fn above(floor: Ballot, key: &str, upd: Ballot, is_live: bool) -> Self {
        if is_live || upd > floor { Self::of(key, upd, is_live) } else { Self::default() }
    }

    /// The sum of a key's stored row, if any, in a shard with this GC floor.
    #[must_use]
    pub fn of_stored(floor: Ballot, key: &str, stored: Option<&StoredRow>) -> Self {
        stored.map_or_else(Self::default, |row| Self::above(floor, key, row.upd, row.op != Op::Del))
    }

    /// The sum of the rows of both.
    #[must_use]
    pub fn plus(self, other: Self) -> Self {
        Self { live: self.live.wrapping_add(other.live), dead: self.dead.wrapping_add(other.dead) }
    }

    /// This sum without the rows of the other.
    #[must_use]
    pub fn minus(self, other: Self) -> Self {
        Self { live: self.live.wrapping_sub(other.live), dead: self.dead.wrapping_sub(other.dead) }
    }
}

fn hash(parts: &[&[u8]]) -> u64 {
    number_at(&sha256(parts), 0)
}

/// The eight bytes at offset `from`, as a big-endian number.
fn number_at(bytes: &ring::digest::Digest, from: usize) -> u64 {
    bytes.as_ref().iter().skip(from).take(8).fold(0, |number, byte| (number << 8) | u64::from(*byte))
}

fn sha256(parts: &[&[u8]]) -> ring::digest::Digest {
    let mut context = ring::digest::Context::new(&ring::digest::SHA256);
    parts.iter().for_each(|part| context.update(part));
    context.finish()
}

/// 128 bits of the SHA-256 of a live row, including its value. A scrub compares these, because a [`Sum`] does not cover values.
/// Collisions cannot be found by accident or on purpose. Fingerprints are added up like [`Sum`]s: such a sum detects accidental
/// changes, but does not withstand an attacker who can choose many rows.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Serialize, Deserialize)]
pub struct Fingerprint(u64, u64);

impl Fingerprint {
    /// The fingerprint of one row.
    #[must_use]
    pub fn of(key: &str, upd: Ballot, value: &Value) -> Self {
        // A NUL ends the key and a version has a fixed length, so no two rows of one version hash the same bytes.
        let expires = value.expires().map(|expires| expires.0.to_le_bytes());
        let expires = expires.as_ref().map_or(&[][..], |expires| expires);
        // A collection is marked by a leading NUL and the name of its type.
        let [mark, kind] =
            if value.is_collection() { ["\0", value.value_type().name()] } else { [""; 2] }.map(str::as_bytes);
        let bytes = sha256(&[mark, kind, key.as_bytes(), &[0], &upd.0.to_le_bytes(), value.as_bytes(), expires]);
        Self(number_at(&bytes, 0), number_at(&bytes, 8))
    }

    /// The sum of the rows of both.
    #[must_use]
    pub fn plus(self, other: Self) -> Self {
        let (low, carry) = self.1.overflowing_add(other.1);
        Self(self.0.wrapping_add(other.0).wrapping_add(u64::from(carry)), low)
    }
}

/// The sum of all rows of a shard, with its GC floor.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Summary {
    /// Of all rows.
    #[serde(rename = "s")]
    pub sum: Sum,
    /// The GC floor.
    #[serde(rename = "f")]
    pub floor: Ballot,
}

impl Summary {
    /// Whether both summaries describe the same rows. Tombstones count only if the GC floors are equal.
    #[must_use]
    pub fn agrees(&self, other: &Self) -> bool {
        agree(self.sum, other.sum, self.floor == other.floor)
    }

    /// The shard's contribution to the root. An empty shard adds nothing, so one that was merely opened does not count.
    fn root_contribution(&self, shard: &ShardId) -> u64 {
        if self.sum == Sum::default() {
            return 0;
        }
        let Sum { live, dead } = self.sum;
        let (org, namespace) = (shard.org.as_str().as_bytes(), shard.namespace.as_str().as_bytes());
        hash(&[org, &[0], namespace, &[0], &live.to_le_bytes(), &dead.to_le_bytes()])
    }
}

fn agree(one: Sum, other: Sum, floors_agree: bool) -> bool {
    one.live == other.live && (one.dead == other.dead || !floors_agree)
}

/// One hash sum over all shards of a node. It does not allow for GC floors: nodes with different floors may have different
/// roots, which only causes a comparison that finds nothing.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Root(pub u64);

impl Root {
    /// Replaces a shard's summary `before` with `after`.
    pub fn replace_summary(&mut self, shard: &ShardId, before: Option<&Summary>, after: Option<&Summary>) {
        if before != after {
            let adds = |summary: Option<&Summary>| summary.map_or(0, |summary| summary.root_contribution(shard));
            self.0 = self.0.wrapping_sub(adds(before)).wrapping_add(adds(after));
        }
    }
}

impl<'a> FromIterator<(&'a ShardId, &'a Summary)> for Root {
    fn from_iter<I: IntoIterator<Item = (&'a ShardId, &'a Summary)>>(shards: I) -> Self {
        Self(shards.into_iter().fold(0, |root, (shard, summary)| root.wrapping_add(summary.root_contribution(shard))))
    }
}

/// A shard's sums, by bucket.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "Sparse", into = "Sparse")]
pub struct Digest {
    floor: Ballot,
    sums: Vec<Sum>,
}

impl Digest {
    /// The digest of an empty shard.
    #[must_use]
    pub fn new(floor: Ballot) -> Self {
        Self { floor, sums: vec![Sum::default(); BUCKETS] }
    }

    /// Adds a row's sum, or the change in it, to a bucket.
    pub fn add(&mut self, bucket: u16, change: Sum) {
        if let Some(sum) = self.sums.get_mut(usize::from(bucket)) {
            *sum = sum.plus(change);
        }
    }

    /// Adds the rows of another digest.
    pub fn merge(&mut self, other: &Self) {
        for (sum, more) in self.sums.iter_mut().zip(&other.sums) {
            *sum = sum.plus(*more);
        }
    }

    /// Raises the GC floor to `floor`, and subtracts `gone`, the digest of the rows that no longer count under the new floor.
    pub fn raise(&mut self, floor: Ballot, gone: &Self) {
        self.floor = floor;
        for (sum, less) in self.sums.iter_mut().zip(&gone.sums) {
            *sum = sum.minus(*less);
        }
    }

    /// Corrects a digest that did not match its rows. `snapshot` is an earlier copy of this digest, and `actual` is what the rows of that
    /// moment really added up to. Changes since the snapshot are kept.
    pub fn correct(&mut self, snapshot: &Self, actual: &Self) {
        for (sum, (snapshot, actual)) in self.sums.iter_mut().zip(snapshot.sums.iter().zip(&actual.sums)) {
            *sum = sum.plus(actual.minus(*snapshot));
        }
    }

    pub(super) fn sums(&self) -> &[Sum] {
        &self.sums
    }

    /// The sum over all buckets.
    #[must_use]
    pub fn summary(&self) -> Summary {
        Summary { sum: self.sums.iter().fold(Sum::default(), |all, sum| all.plus(*sum)), floor: self.floor }
    }

    /// Whether the digest is tiny when serialized.
    #[doc(hidden)]
    pub fn is_small(&self) -> bool {
        /// The most non-empty buckets of a small digest.
        const SMALL_MAX: usize = 32;
        self.sums.iter().filter(|sum| **sum != Sum::default()).nth(SMALL_MAX).is_none()
    }

    /// The GC floor.
    #[must_use]
    pub fn floor(&self) -> Ballot {
        self.floor
    }

    /// The buckets whose sums differ from those of the other digest.
    #[must_use]
    pub fn differing(&self, other: &Self) -> Buckets {
        let pairs = (0..).zip(self.sums.iter().zip(&other.sums));
        let differ = |(one, another): (&Sum, &Sum)| !agree(*one, *another, self.floor == other.floor);
        pairs.filter(|(_, sums)| differ(*sums)).map(|(bucket, _)| bucket).collect()
    }
}

/// How a digest is written: without the buckets that hold nothing.
#[derive(Debug, Clone, Serialize, Deserialize)]
struct Sparse(Ballot, Vec<(u16, u64, u64)>);

impl From<Digest> for Sparse {
    fn from(digest: Digest) -> Self {
        let sums = (0..).zip(&digest.sums).filter(|(_, sum)| **sum != Sum::default());
        Self(digest.floor, sums.map(|(bucket, sum)| (bucket, sum.live, sum.dead)).collect())
    }
}

impl TryFrom<Sparse> for Digest {
    type Error = NoSuchBucket;

    fn try_from(Sparse(floor, sums): Sparse) -> Result<Self, Self::Error> {
        let mut digest = Self::new(floor);
        for (bucket, live, dead) in sums {
            let sum = digest.sums.get_mut(usize::from(bucket)).ok_or(NoSuchBucket(bucket))?;
            *sum = Sum { live, dead };
        }
        Ok(digest)
    }
}

/// A number that names no bucket.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("bucket {0} of {BUCKETS}")]
pub struct NoSuchBucket(u16);

const WORD_BITS: usize = u64::BITS as usize;

/// A set of buckets.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Default, Serialize, Deserialize)]
#[serde(try_from = "Vec<u16>", into = "Vec<u16>")]
pub struct Buckets([u64; BUCKETS / WORD_BITS]);

impl Buckets {
    /// Whether the bucket is in the set.
    #[must_use]
    pub fn contains(&self, bucket: u16) -> bool {
        let (word, bit) = word_and_mask(bucket);
        self.0.get(word).is_some_and(|word| word & bit != 0)
    }

    /// Whether the set is empty.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.0.iter().all(|word| *word == 0)
    }

    /// The number of buckets in the set.
    #[must_use]
    pub fn len(&self) -> usize {
        self.iter().count()
    }

    /// The buckets in ascending order.
    pub fn iter(&self) -> impl Iterator<Item = u16> {
        (0..).take(BUCKETS).filter(|bucket| self.contains(*bucket))
    }

    /// The intersection.
    #[must_use]
    pub fn and(&self, others: &Self) -> Self {
        self.combined(others, |one, other| one & other)
    }

    /// The union.
    #[must_use]
    pub fn or(&self, others: &Self) -> Self {
        self.combined(others, |one, other| one | other)
    }

    fn combined(&self, others: &Self, combine: fn(u64, u64) -> u64) -> Self {
        let mut words = self.0;
        words.iter_mut().zip(others.0).for_each(|(word, other)| *word = combine(*word, other));
        Self(words)
    }

    /// The complement.
    #[must_use]
    pub fn not(&self) -> Self {
        Self(self.0.map(|word| !word))
    }

    /// The set of all buckets.
    #[must_use]
    pub fn all() -> Self {
        Self::default().not()
    }

    /// A bit for each bucket, from the lowest of the first byte on.
    #[must_use]
    pub fn to_bits(&self) -> Vec<u8> {
        self.0.iter().flat_map(|word| word.to_le_bytes()).collect()
    }

    /// Whether the key's bucket is in the set.
    #[must_use]
    pub fn contains_key(&self, key: &Key) -> bool {
        self.contains(bucket_of(key.as_str()))
    }
}

/// The index of a bucket's word in the set, and the mask of its bit.
fn word_and_mask(bucket: u16) -> (usize, u64) {
    (usize::from(bucket) / WORD_BITS, 1 << (usize::from(bucket) % WORD_BITS))
}

impl FromIterator<u16> for Buckets {
    fn from_iter<I: IntoIterator<Item = u16>>(buckets: I) -> Self {
        let mut some = Self::default();
        for bucket in buckets {
            let (word, bit) = word_and_mask(bucket);
            some.0.get_mut(word).into_iter().for_each(|word| *word |= bit);
        }
        some
    }
}

impl From<Buckets> for Vec<u16> {
    fn from(buckets: Buckets) -> Self {
        buckets.iter().collect()
    }
}

impl TryFrom<Vec<u16>> for Buckets {
    type Error = NoSuchBucket;

    fn try_from(buckets: Vec<u16>) -> Result<Self, Self::Error> {
        match buckets.iter().find(|bucket| usize::from(**bucket) >= BUCKETS) {
            Some(bucket) => Err(NoSuchBucket(*bucket)),
            None => Ok(buckets.into_iter().collect()),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::{BTreeMap, BTreeSet};

    use proptest::prelude::*;

    use super::*;
    use crate::types::Expiry;

    /// The digest of rows that are given as key, version, and whether the row is live.
    fn digest(rows: &BTreeMap<String, (i64, bool)>) -> Digest {
        let mut digest = Digest::new(Ballot::ZERO);
        for (key, (upd, is_live)) in rows {
            digest.add(bucket_of(key), Sum::of(key, Ballot(*upd), *is_live));
        }
        digest
    }

    /// Nodes on different machines and of different versions compare these numbers, so they must never change.
    #[test]
    fn the_numbers_are_the_same_everywhere() {
        assert_eq!(bucket_of("wf/payments/a/1"), 267);
        assert_eq!(Sum::of("k", Ballot(7), true), Sum { live: 0x7fb4_917e_c643_4205, dead: 0 });
        assert_eq!(Sum::of("k", Ballot(7), false), Sum { live: 0, dead: 0x46ea_ab4d_77c4_93ba });
    }

    #[test]
    fn keys_are_spread_over_all_buckets() {
        let mut counts = [0; BUCKETS];
        for n in 0..100 * BUCKETS {
            counts[usize::from(bucket_of(&format!("wf/orders/{n:06}")))] += 1;
        }
        let (least, most) = (counts.iter().min().unwrap(), counts.iter().max().unwrap());
        assert!(*least >= 50 && *most <= 200, "{least}..{most} of 100");
    }

    #[test]
    fn deletions_are_compared_where_floors_agree() {
        // One node has garbage-collected the tombstone of b. That is a difference only while the GC floors are equal. A differing live row
        // always is one.
        let rows = BTreeMap::from([("a".to_owned(), (1, true)), ("b".to_owned(), (2, false))]);
        let forgot = BTreeMap::from([("a".to_owned(), (1, true))]);
        let (remembers, mut forgets) = (digest(&rows), digest(&forgot));
        assert!(!remembers.summary().agrees(&forgets.summary()));
        assert_eq!(remembers.differing(&forgets).iter().collect::<Vec<_>>(), [bucket_of("b")]);
        forgets.floor = Ballot(2);
        assert!(remembers.summary().agrees(&forgets.summary()));
        assert!(remembers.differing(&forgets).is_empty());
        forgets.add(bucket_of("c"), Sum::of("c", Ballot(3), true));
        assert!(!remembers.summary().agrees(&forgets.summary()));
        assert_eq!(remembers.differing(&forgets).iter().collect::<Vec<_>>(), [bucket_of("c")]);
    }

    #[test]
    fn the_root_distinguishes_shards_and_ignores_empty_ones() {
        let [one, other] = ["one", "other"].map(|name| ShardId::parse("acme", name).unwrap());
        let summary = digest(&BTreeMap::from([("a".to_owned(), (1, true))])).summary();
        let root = |shards: &[(&ShardId, &Summary)]| shards.iter().copied().collect::<Root>();
        assert_ne!(root(&[(&one, &summary)]), root(&[(&other, &summary)]));
        assert_eq!(root(&[(&one, &summary), (&other, &Summary::default())]), root(&[(&one, &summary)]));
        let both = [(&one, &summary), (&other, &summary)];
        assert_eq!(root(&both), both.iter().rev().copied().collect::<Root>());
    }

    #[test]
    fn no_bucket_beyond_the_last_is_taken() {
        let last = u16::try_from(BUCKETS).unwrap();
        assert_eq!(Buckets::try_from(vec![0, last]), Err(NoSuchBucket(last)));
        assert_eq!(Digest::try_from(Sparse(Ballot::ZERO, vec![(last, 1, 2)])), Err(NoSuchBucket(last)));
    }

    #[test]
    fn a_fingerprint_covers_key_version_value_and_expiry() {
        let of = |key, upd, value: Value| Fingerprint::of(key, Ballot(upd), &value);
        // A value that expires at this time.
        let ends = |at| Value::from("v").expiring(Some(Expiry(at)));
        let rows = [("k", 7, "v".into()), ("l", 7, "v".into()), ("k", 8, "v".into()), ("k", 7, "w".into())];
        let rows = rows.into_iter().chain([("k", 7, ends(1)), ("k", 7, ends(2))]);
        let prints: BTreeSet<_> = rows.map(|(key, upd, value)| of(key, upd, value)).collect();
        assert_eq!(prints.len(), 6);
    }

    #[test]
    fn buckets_are_a_set() {
        let of = |buckets: &[u16]| buckets.iter().copied().collect::<Buckets>();
        let (one, other) = (of(&[1, 700]), of(&[700, 3]));
        assert_eq!((one.and(&other), one.or(&other)), (of(&[700]), of(&[1, 3, 700])));
    }

    /// Regression: the correction of a digest dropped what was written while the digest was being verified.
    #[test]
    fn a_correction_keeps_changes_made_since_the_snapshot() {
        let of = |key: &str, upd| digest(&BTreeMap::from([(key.to_owned(), (upd, true))]));
        let (snapshot, mut actual) = (of("a", 1), of("a", 2));
        let mut kept = snapshot.clone();
        kept.merge(&of("b", 3));
        kept.correct(&snapshot, &actual);
        actual.merge(&of("b", 3));
        assert_eq!(kept, actual);
    }

    type Rows = BTreeMap<String, (i64, bool)>;

    fn rows() -> impl Strategy<Value = Rows> {
        prop::collection::btree_map("[a-e]{1,4}", (0..4_i64, any::<bool>()), 0..60)
    }

    proptest! {
        /// After any sequence of writes and deletions, the digest equals that of the final rows.
        #[test]
        fn a_digest_updated_row_by_row_equals_one_built_from_scratch(
            steps in prop::collection::vec(("[a-c]{1,2}", 1..1000_i64, any::<bool>()), 0..200)
        ) {
            let (mut kept, mut rows) = (Digest::new(Ballot::ZERO), Rows::new());
            for (key, upd, is_live) in steps {
                let new = Sum::of(&key, Ballot(upd), is_live);
                let old = rows.insert(key.clone(), (upd, is_live));
                let old = old.map_or_else(Sum::default, |(upd, is_live)| Sum::of(&key, Ballot(upd), is_live));
                kept.add(bucket_of(&key), new.minus(old));
            }
            prop_assert_eq!(kept, digest(&rows));
        }

        #[test]
        fn buckets_differ_exactly_where_rows_do(one in rows(), other in rows()) {
            let keys = one.keys().chain(other.keys());
            let differ: Buckets = keys.filter(|key| one.get(*key) != other.get(*key)).map(|key| bucket_of(key)).collect();
            prop_assert_eq!(digest(&one).differing(&digest(&other)), differ);
            prop_assert_eq!(digest(&one).summary().agrees(&digest(&other).summary()), one == other);
        }

        #[test]
        fn a_digest_survives_the_way_through_bytes(rows in rows(), buckets in prop::collection::vec(0..1024_u16, 0..9)) {
            let digest = digest(&rows);
            let bytes = rmp_serde::to_vec_named(&digest).unwrap();
            prop_assert_eq!(crate::messagepack::decode::<Digest>(&bytes).unwrap(), digest);
            let buckets: Buckets = buckets.into_iter().collect();
            let bytes = rmp_serde::to_vec_named(&buckets).unwrap();
            prop_assert_eq!(crate::messagepack::decode::<Buckets>(&bytes).unwrap(), buckets);
        }
    }
}

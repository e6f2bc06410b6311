//! Anti-entropy repair: when to compare rows with a peer, and which rows to fetch from it.
//!
//! Keys are hashed into *buckets*. A shard's *digest* has a checksum for each bucket, its *summary* one for the whole shard, and a node's
//! *root* is a hash of all its shards. A comparison narrows down from the root:
//!
//! ```text
//!   root (gossip) ─► summaries of shards ─► digests of those that differ ─► keys of buckets that differ ─► rows newer there
//! ```
//!
//! Each node fetches for itself, so two nodes that differ both end up with the newer row of every key. Writes during a comparison make
//! buckets differ that hold nothing to fetch. So a comparison makes a few more passes over the digests of the buckets that have differed in
//! every pass so far. What remains at the end is what the peer has missed, and the peer will fetch that.
//!
//! If much was missed, listing rows is the main cost, and a node that is ahead would list them in vain. So a node that is
//! caught up lets a newcomer go first, and a node that is fetching rows delays its digests until it has them.
//!
//! `Doubt` decides when to compare, and `Comparison` tracks the passes of one comparison. In names, a pass is called a *look*. Both are
//! pure: `quorum/catch_up/rows.rs` sends the requests and installs the rows.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::store::digest::{Buckets, Digest, Root, Summary};
use crate::types::{Key, ShardId};

/// The most passes in one comparison.
pub const LOOKS_MAX: u32 = 3;
/// Keys in one request for rows.
pub const KEYS_PER_REQUEST_MAX: usize = 4096;
/// Bytes of keys in one request for rows. This stays below the transport's limit, with a margin for the longest key.
pub const KEY_BYTES_PER_REQUEST: usize = 512 * 1024;
/// What a key takes on the wire beside its text, at most.
const KEY_OVERHEAD_BYTES: usize = 8;

/// How long differing roots must stay unchanged before rows are compared. Writes reach the files about every five seconds, so for that long
/// a write may be in one node's root and not yet in the other's. This is twice that time.
const STILL_MIN: Duration = Duration::from_secs(10);
/// How long roots may keep differing while they change, as under load, or stay unknown, before rows are compared anyway.
/// Such a comparison lists all recently changed rows on both nodes.
const MOVING_MAX: Duration = Duration::from_secs(120);
/// How long after a comparison the next may come, at first and at most.
const PAUSE_MIN: Duration = Duration::from_secs(2);
const PAUSE_MAX: Duration = Duration::from_secs(60);

/// One comparison of all rows with one peer's.
#[derive(Debug, Default)]
pub struct Comparison {
    /// How many passes have ended.
    passes: u32,
    /// The buckets that have differed in every pass so far.
    differing: BTreeMap<ShardId, Buckets>,
    /// The buckets that differ in this pass.
    found: BTreeMap<ShardId, Buckets>,
}

/// The result of a pass.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Next {
    /// No bucket has differed in every pass: the two nodes are in sync.
    Same,
    /// Make another pass in a moment.
    Again,
    /// Some buckets still differ after the last pass. This node has fetched what was newer, so the peer has missed something.
    Different,
}

impl Comparison {
    /// The shards whose digests to ask for, given the summaries of both sides: those that differ, and those whose GC floor
    /// is higher on the peer. A shard that one side lacks counts as empty there.
    #[must_use]
    pub fn begin(mine: &BTreeMap<ShardId, Summary>, theirs: &BTreeMap<ShardId, Summary>) -> Vec<ShardId> {
        let none = Summary::default();
        let differ = |mine: &Summary, theirs: &Summary| !mine.agrees(theirs) || theirs.floor > mine.floor;
        let mut differing: Vec<_> =
            theirs.iter().filter(|(shard, theirs)| differ(mine.get(*shard).unwrap_or(&none), theirs)).collect();
        differing.extend(mine.iter().filter(|(shard, mine)| !theirs.contains_key(*shard) && !mine.agrees(&none)));
        differing.into_iter().map(|(shard, _)| shard.clone()).collect()
    }

    /// The shards to compare in the next pass.
    #[must_use]
    pub fn shards(&self) -> Vec<ShardId> {
        self.differing.keys().cloned().collect()
    }

    /// Whether this is the first pass, which alone fetches rows. Later writes are announced like every chosen record.
    #[must_use]
    pub fn is_first_look(&self) -> bool {
        self.passes == 0
    }

    /// The buckets of `shard` whose keys to ask for, by the digests of both sides.
    pub fn buckets(&mut self, shard: &ShardId, mine: &Digest, theirs: &Digest) -> Buckets {
        let mut buckets = mine.differing(theirs);
        if self.passes > 0 {
            buckets = self.differing.get(shard).map_or_else(Buckets::default, |before| buckets.and(before));
        }
        if !buckets.is_empty() {
            self.found.insert(shard.clone(), buckets.clone());
        }
        buckets
    }

    /// Ignores buckets of `shard` that changed here while the peer was being asked, since they prove nothing. Under load some
    /// writes are always in flight, and the peer would seem to have missed them.
    pub fn pass_over(&mut self, shard: &ShardId, changed: &Buckets) {
        let left = self.found.remove(shard).map(|found| found.and(&changed.not()));
        if let Some(left) = left.filter(|left| !left.is_empty()) {
            self.found.insert(shard.clone(), left);
        }
    }

    /// Ends a pass, after all shards were compared and the peer's newer rows were fetched.
    pub fn end_look(&mut self) -> Next {
        self.differing = std::mem::take(&mut self.found);
        self.passes += 1;
        match self.differing.is_empty() {
            true => Next::Same,
            false if self.passes < LOOKS_MAX => Next::Again,
            false => Next::Different,
        }
    }
}

/// Splits keys into chunks that each fit into one request.
#[must_use]
pub fn portions(keys: Vec<Key>) -> Vec<Vec<Key>> {
    let mut portions: Vec<Vec<Key>> = Vec::new();
    let mut bytes = 0;
    for key in keys {
        bytes += key.as_str().len() + KEY_OVERHEAD_BYTES;
        match portions.last_mut().filter(|some| some.len() < KEYS_PER_REQUEST_MAX && bytes <= KEY_BYTES_PER_REQUEST) {
            Some(some) => some.push(key),
            None => {
                bytes = key.as_str().len() + KEY_OVERHEAD_BYTES;
                portions.push(vec![key]);
            }
        }
    }
    portions
}

/// Decides when to compare rows with one peer, by how long there has been doubt that both hold the same. It goes by the root hashes that
/// gossip brings, which are a second or two old.
#[derive(Debug, Default)]
pub struct Doubt {
    /// Both roots at the last check, if both were known and differed, and since when they have had these values.
    last: Option<((Root, Root), Duration)>,
    /// When the roots began to differ, or when rows were last compared if that is later.
    since: Option<Duration>,
    /// When rows were last compared, and what the roots were then.
    compared: Option<(Duration, Option<(Root, Root)>)>,
    /// The pause before the next comparison, if the roots stay unchanged.
    pause: Duration,
}

/// The result of checking two roots.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Seen {
    /// Both hold the same rows.
    Same,
    /// No conclusion yet.
    Unsure,
    /// Rows are to be compared, now.
    Compare,
}

impl Doubt {
    /// Restarts the timer for changing roots, so that they do not trigger a comparison at the next check.
    pub fn excuse_moving(&mut self) {
        self.since = None;
    }

    /// Checks both roots, about once a second. A root is `None` if it is not known. Rows are compared if the roots differ and have stopped
    /// changing, if they have not been equal for a long time, or if the last comparison left the two nodes different (`in_step` is false).
    /// The pause between comparisons grows as long as they achieve nothing.
    pub fn look(&mut self, now: Duration, in_step: bool, mine: Option<Root>, theirs: Option<Root>) -> Seen {
        if mine.is_some() && mine == theirs {
            *self = Self::default();
            return Seen::Same;
        }
        let roots = mine.zip(theirs);
        // The local `since` is when these two values first appeared. `self.since` is when the roots began to differ at all.
        let since = self.last.filter(|(last, _)| Some(*last) == roots).map_or(now, |(_, since)| since);
        self.last = roots.map(|roots| (roots, since));
        let is_still = roots.is_some() && now.saturating_sub(since) >= STILL_MIN;
        let is_long = now.saturating_sub(*self.since.get_or_insert(now)) >= MOVING_MAX;
        // The roots have settled on values that no comparison has dealt with yet.
        let is_new = is_still && self.compared.is_none_or(|(_, then)| then != roots);
        if is_new {
            self.pause = PAUSE_MIN;
        }
        let is_early = self.compared.is_some_and(|(at, _)| now < at + self.pause);
        if is_early || (in_step && !is_still && !is_long) {
            return Seen::Unsure;
        }
        if !is_new {
            self.pause = (self.pause * 2).clamp(PAUSE_MIN, PAUSE_MAX);
        }
        self.compared = Some((now, roots));
        self.since = None;
        Seen::Compare
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::replication::wire::{self, Answer, PAIRS_PER_ANSWER_MAX, Request};
    use crate::store::digest::{Sum, bucket_of};
    use crate::store::update::Op;
    use crate::store::{StoredRow, is_forgotten, is_missed};
    use crate::types::Ballot;

    fn shard(name: &str) -> ShardId {
        ShardId::parse("acme", name).unwrap()
    }

    /// A value if `is_live`, and otherwise a tombstone.
    fn row(upd: i64, is_live: bool) -> StoredRow {
        let op = if is_live { Op::Put("v".into()) } else { Op::Del };
        StoredRow { op, upd: Ballot(upd), ballot: Ballot(upd) }
    }

    /// A node: its shards, each with its GC floor.
    #[derive(Debug, Clone, Default)]
    struct Node(BTreeMap<ShardId, (Ballot, BTreeMap<Key, StoredRow>)>);

    impl Node {
        fn rows(&mut self, shard: &ShardId) -> &mut BTreeMap<Key, StoredRow> {
            &mut self.0.entry(shard.clone()).or_default().1
        }

        fn floor(&self, shard: &ShardId) -> Ballot {
            self.0.get(shard).map_or(Ballot::ZERO, |(floor, _)| *floor)
        }

        fn digest(&self, shard: &ShardId) -> Digest {
            let Some((floor, rows)) = self.0.get(shard) else { return Digest::new(Ballot::ZERO) };
            let mut digest = Digest::new(*floor);
            for (key, row) in rows {
                digest.add(bucket_of(key.as_str()), Sum::of_stored(*floor, key.as_str(), Some(row)));
            }
            digest
        }

        fn summaries(&self) -> BTreeMap<ShardId, Summary> {
            self.0.keys().map(|shard| (shard.clone(), self.digest(shard).summary())).collect()
        }

        /// Makes one pass. The first pass fetches the newer rows from `peer`. Returns the bytes that this takes.
        fn look(&mut self, peer: &Self, comparison: &mut Comparison, shards: Vec<ShardId>) -> usize {
            let mut bytes = 0;
            for shard in shards {
                let theirs = peer.digest(&shard);
                let buckets = comparison.buckets(&shard, &self.digest(&shard), &theirs);
                bytes += size(&Request::Digest(shard.clone())) + size(&Answer::Digest(theirs));
                let is_behind = peer.floor(&shard) > self.floor(&shard);
                if !comparison.is_first_look() || (buckets.is_empty() && !is_behind) {
                    continue;
                }
                let (floor, mine) = self.0.entry(shard.clone()).or_default();
                let theirs = peer.0.get(&shard).map(|(_, rows)| rows.clone()).unwrap_or_default();
                let pairs: Vec<_> = theirs.iter().filter(|(key, _)| buckets.hold(key)).collect();
                bytes += size(&Request::Pairs(shard.clone(), buckets.clone()));
                for some in pairs.chunks(PAIRS_PER_ANSWER_MAX) {
                    bytes += size(&Answer::Pairs(some.iter().map(|(key, row)| ((*key).clone(), row.upd)).collect()));
                }
                let missed =
                    pairs.iter().filter(|(key, row)| is_missed(row.upd, mine.get(*key).map(|row| row.upd), *floor));
                for keys in portions(missed.map(|(key, _)| (*key).clone()).collect()) {
                    assert!(keys.len() <= KEYS_PER_REQUEST_MAX);
                    for key in &keys {
                        mine.insert(key.clone(), theirs[key].clone());
                    }
                    bytes += size(&Request::Rows(shard.clone(), keys));
                }
                // Adopt the peer's higher GC floor: drop the tombstones up to it, and the rows whose deletion the peer has collected.
                if peer.floor(&shard) > *floor {
                    *floor = peer.floor(&shard);
                    let theirs = |key: &Key| theirs.get(key).map(|row| row.upd);
                    mine.retain(|key, row| match row.op {
                        Op::Del => row.ballot > *floor,
                        Op::Put(_) => !buckets.hold(key) || !is_forgotten(row.ballot, theirs(key), *floor),
                    });
                }
            }
            bytes
        }

        /// A full comparison without concurrent writes. Returns its result, and its cost in bytes without the rows.
        fn compare(&mut self, peer: &Self) -> (Next, usize) {
            let (mut comparison, theirs) = (Comparison::default(), peer.summaries());
            let bytes = size(&Request::Shards) + size(&Answer::Shards(theirs.clone().into_iter().collect()));
            let shards = Comparison::begin(&self.summaries(), &theirs);
            let mut all = bytes + self.look(peer, &mut comparison, shards);
            loop {
                match comparison.end_look() {
                    Next::Again => {
                        let shards = comparison.shards();
                        all += self.look(peer, &mut comparison, shards);
                    }
                    ended => return (ended, all),
                }
            }
        }
    }

    fn size(message: &impl serde::Serialize) -> usize {
        wire::encode(message).unwrap().len()
    }

    /// Finding one differing key in a million transfers far less than a million keys.
    #[test]
    fn the_cost_of_a_comparison_grows_with_what_differs() {
        find_one_key_among(20_000);
    }

    #[test]
    #[ignore = "long"]
    fn what_it_costs_follows_what_differs_among_many_keys() {
        find_one_key_among(200_000);
    }

    fn find_one_key_among(keys: usize) {
        let orders = shard("orders");
        let mut one = Node::default();
        for n in 0..keys {
            one.rows(&orders).insert(Key::parse(&format!("wf/orders/{n:016}")).unwrap(), row(1 << 60, true));
        }
        let mut other = one.clone();
        let (next, same) = other.compare(&one);
        assert_eq!(next, Next::Same);
        assert!(same < 200, "{same} bytes where nothing differs");
        one.rows(&orders).insert(Key::parse("wf/orders/0000000000000007").unwrap(), row(1 << 61, true));
        let (next, single) = other.compare(&one);
        assert_eq!((next, one.0 == other.0), (Next::Same, true));
        assert!(single < 100_000, "{single} bytes for one key of {keys}");
    }

    #[test]
    fn a_peer_that_has_missed_something_is_not_in_sync() {
        let (mut one, mut other) = (Node::default(), Node::default());
        one.rows(&shard("orders")).insert(Key::parse("k").unwrap(), row(7, true));
        assert_eq!(one.compare(&other).0, Next::Different);
        assert_eq!(other.compare(&one).0, Next::Same);
        assert_eq!(one.compare(&other).0, Next::Same);
    }

    /// Writes between two passes mostly fall into different buckets.
    #[test]
    fn writes_in_flight_do_not_count_as_a_difference() {
        let orders = shard("orders");
        let (mut one, mut comparison) = (Node::default(), Comparison::default());
        let keys: Vec<Key> = (0..3).map(|n| Key::parse(&format!("k{n}")).unwrap()).collect();
        one.rows(&orders).insert(keys[0].clone(), row(1, true));
        let mut other = one.clone();
        one.rows(&orders).insert(keys[1].clone(), row(2, true));
        one.look(&other, &mut comparison, vec![orders.clone()]);
        assert_eq!(comparison.end_look(), Next::Again);
        other.rows(&orders).insert(keys[1].clone(), row(2, true));
        one.rows(&orders).insert(keys[2].clone(), row(3, true));
        let shards = comparison.shards();
        one.look(&other, &mut comparison, shards);
        assert_eq!(comparison.end_look(), Next::Same);
    }

    /// Regression: under load every bucket differed in every pass. So peers seemed to lack rows, and all rows were compared again
    /// and again.
    #[test]
    fn buckets_that_keep_changing_do_not_count_as_a_difference() {
        let orders = shard("orders");
        let (other, key) = (Node::default(), Key::parse("k").unwrap());
        let compare = |upd: fn(i64) -> i64| {
            let (mut one, mut comparison) = (Node::default(), Comparison::default());
            for n in 1.. {
                let before = one.digest(&orders);
                one.rows(&orders).insert(key.clone(), row(upd(n), true));
                one.look(&other, &mut comparison, vec![orders.clone()]);
                if !comparison.is_first_look() {
                    comparison.pass_over(&orders, &before.differing(&one.digest(&orders)));
                }
                match comparison.end_look() {
                    Next::Again => {}
                    ended => return ended,
                }
            }
            unreachable!()
        };
        // The argument gives the row's version in pass `n`. A row that changes in every pass proves nothing. One that stays unchanged after
        // the first pass, and that the peer lacks, is a real difference.
        assert_eq!(compare(|n| n), Next::Same);
        assert_eq!(compare(|_| 7), Next::Different, "it stands still after the first look, and is not there");
    }

    /// Tombstones that one node has already collected are not fetched, and do not keep two nodes from being in sync. The
    /// other node collects them too, along with the rows whose deletion it missed.
    #[test]
    fn rows_collected_below_the_gc_floor_do_not_come_back() {
        let orders = shard("orders");
        let (mut remembers, mut forgot) = (Node::default(), Node::default());
        remembers.rows(&orders).insert(Key::parse("stale").unwrap(), row(4, true));
        remembers.rows(&orders).insert(Key::parse("newer").unwrap(), row(9, true));
        for key in ["live", "deleted"] {
            remembers.rows(&orders).insert(Key::parse(key).unwrap(), row(5, key == "live"));
        }
        forgot.0.insert(orders.clone(), (Ballot(6), BTreeMap::new()));
        forgot.rows(&orders).insert(Key::parse("live").unwrap(), row(5, true));
        // `forgot` fetches only "newer". The two still differ, until `remembers` drops "stale", which was deleted below the floor.
        assert_eq!(forgot.compare(&remembers).0, Next::Different, "the other has to give up a row");
        let held = |node: &mut Node| node.rows(&orders).keys().map(|key| key.to_string()).collect::<Vec<_>>();
        assert_eq!(held(&mut forgot), ["live", "newer"]);
        assert_eq!((remembers.compare(&forgot).0, forgot.compare(&remembers).0), (Next::Same, Next::Same));
        assert_eq!(remembers.0, forgot.0);
        assert!(!is_missed(Ballot(6), None, Ballot(6)) && is_missed(Ballot(7), None, Ballot(6)));
    }

    #[test]
    fn roots_that_stand_still_and_differ_are_acted_upon() {
        let at = |seconds| Duration::from_secs(seconds);
        let (one, other) = (Some(Root(1)), Some(Root(2)));
        let mut doubt = Doubt::default();
        assert_eq!(doubt.look(at(0), true, one, one), Seen::Same);
        // At first, the difference may be writes on their way to a file. Comparisons that achieve nothing get rarer and rarer.
        let seen: Vec<u64> = (1..300).filter(|n| doubt.look(at(*n), true, one, other) == Seen::Compare).collect();
        // The roots differ from second 1 on. The first comparison comes 10 s later, and the pause then doubles from 2 s up to 60 s.
        assert_eq!(seen[..6], [11, 13, 17, 25, 41, 73]);
        assert!(seen.windows(2).all(|pair| pair[1] - pair[0] <= 60), "{seen:?}");
        assert_eq!(doubt.look(at(301), true, one, one), Seen::Same);
        let seen: Vec<u64> = (302..313).filter(|n| doubt.look(at(*n), true, other, one) == Seen::Compare).collect();
        // Equal roots have reset the timers, so a new difference again waits 10 s.
        assert_eq!(seen, [312], "forgotten once they were the same");
    }

    #[test]
    fn roots_that_move_are_left_alone_for_a_while() {
        let mut doubt = Doubt::default();
        // Writes reach the files every five seconds, and roots do not change in between. That must not make a node under load
        // compare its rows every few seconds.
        let mut look =
            |n, in_step| doubt.look(Duration::from_secs(n), in_step, Some(Root(n / 5)), Some(Root(n / 5 + 1)));
        let seen: Vec<u64> = (1..300).filter(|n| look(*n, true) == Seen::Compare).collect();
        // Changing roots lead to a comparison only every `MOVING_MAX`, but at once if the last one left the nodes different.
        assert_eq!(seen, [121, 242]);
        assert_eq!(look(301, false), Seen::Compare, "what is known to differ is not left alone");
        // Roots that then stop changing lead to a comparison soon.
        let (one, other) = (Some(Root(1)), Some(Root(2)));
        let seen: Vec<u64> =
            (302..320).filter(|n| doubt.look(Duration::from_secs(*n), true, one, other) == Seen::Compare).collect();
        assert_eq!(seen, [312, 314, 318]);
    }

    /// A shard that has to be rebuilt has no root until it is compared, and a peer of another version may report none.
    #[test]
    fn without_a_root_rows_are_compared_now_and_then() {
        let mut doubt = Doubt::default();
        let mut look = |n| match n % 2 {
            0 => doubt.look(Duration::from_secs(n), true, None, Some(Root(1))),
            _ => doubt.look(Duration::from_secs(n), true, Some(Root(2)), None),
        };
        let seen: Vec<u64> = (0..300).filter(|n| look(*n) == Seen::Compare).collect();
        assert_eq!(seen, [120, 241]);
    }

    fn node() -> impl Strategy<Value = Node> {
        // Versions are unique in a cluster, so a version determines its mutation.
        let row = |upd: i64| row(upd, upd % 3 > 0);
        let rows = prop::collection::btree_map("[a-d]{1,3}", (1..50_i64).prop_map(row), 0..40);
        prop::collection::btree_map("[a-c]", rows, 0..3).prop_map(|shards| {
            let key = |(key, row): (String, StoredRow)| (Key::parse(&key).unwrap(), row);
            let rows = |(name, rows): (String, BTreeMap<_, _>)| {
                (shard(&name), (Ballot::ZERO, rows.into_iter().map(key).collect()))
            };
            Node(shards.into_iter().map(rows).collect())
        })
    }

    proptest! {
        /// However three nodes differ, once each has compared with each other all hold the newest of every row.
        #[test]
        fn all_end_with_the_newest_rows(nodes in [node(), node(), node()]) {
            let mut nodes = nodes;
            let mut newest: BTreeMap<(ShardId, Key), StoredRow> = BTreeMap::new();
            for (shard, key, row) in
                nodes.iter().flat_map(|n| n.0.iter().flat_map(|(s, (_, rows))| rows.iter().map(move |(k, r)| (s, k, r))))
            {
                let best = newest.entry((shard.clone(), key.clone())).or_insert_with(|| row.clone());
                if row.upd > best.upd {
                    *best = row.clone();
                }
            }
            for one in 0..3 {
                for other in (0..3).filter(|other| *other != one) {
                    let peer = nodes[other].clone();
                    nodes[one].compare(&peer);
                }
            }
            for one in 0..3 {
                let peer = nodes[(one + 1) % 3].clone();
                prop_assert_eq!(nodes[one].compare(&peer).0, Next::Same);
                let held = nodes[one].0.iter().flat_map(|(shard, (_, rows))| {
                    rows.iter().map(|(key, row)| ((shard.clone(), key.clone()), row.clone()))
                });
                prop_assert_eq!(held.collect::<BTreeMap<_, _>>(), newest.clone());
            }
        }
    }
}

//! Tests of comparisons between nodes that keep their rows in memory.
//!
//! A comparison makes up to three *passes* over the digests of both nodes, which have one checksum for each *bucket* of keys. The first
//! pass fetches the peer's newer rows. Writes in flight make buckets differ too, so a bucket counts as different only if it differs in
//! every pass.
//!
//! `Node::run_pass` plays the part of `quorum/catch_up/comparison.rs`, and counts the bytes that its requests and answers would take.

use proptest::prelude::*;

use super::*;
use crate::replication::wire::{self, Answer, PAIRS_PER_ANSWER_MAX};
use crate::store::digest::{Sum, bucket_of};
use crate::store::update::Op;
use crate::store::{StoredRow, should_fetch, was_collected_by_peer};
use crate::types::Ballot;

fn shard(name: &str) -> ShardId {
    ShardId::parse("acme", name).unwrap()
}

/// A value if `is_live`, and otherwise a tombstone.
fn row(upd: i64, is_live: bool) -> StoredRow {
    let op = if is_live { Op::Put("v".into()) } else { Op::Del };
    StoredRow { op, upd: Ballot(upd), ballot: Ballot(upd) }
}

#[derive(Debug, Clone, Default, PartialEq)]
struct MemoryShard {
    /// The GC floor: tombstones up to this ballot have been removed.
    floor: Ballot,
    rows: BTreeMap<Key, StoredRow>,
}

#[derive(Debug, Clone, Default, PartialEq)]
struct Node {
    shards: BTreeMap<ShardId, MemoryShard>,
}

impl Node {
    fn rows(&mut self, shard: &ShardId) -> &mut BTreeMap<Key, StoredRow> {
        &mut self.shards.entry(shard.clone()).or_default().rows
    }

    fn all_rows(&self) -> BTreeMap<(ShardId, Key), StoredRow> {
        let mut all = BTreeMap::new();
        for (id, shard) in &self.shards {
            all.extend(shard.rows.iter().map(|(key, row)| ((id.clone(), key.clone()), row.clone())));
        }
        all
    }

    fn floor(&self, shard: &ShardId) -> Ballot {
        self.shards.get(shard).map_or(Ballot::ZERO, |shard| shard.floor)
    }

    fn digest(&self, shard: &ShardId) -> Digest {
        let Some(MemoryShard { floor, rows }) = self.shards.get(shard) else { return Digest::new(Ballot::ZERO) };
        let mut digest = Digest::new(*floor);
        for (key, row) in rows {
            digest.add(bucket_of(key.as_str()), Sum::of_stored(*floor, key.as_str(), Some(row)));
        }
        digest
    }

    fn summaries(&self) -> BTreeMap<ShardId, Summary> {
        self.shards.keys().map(|shard| (shard.clone(), self.digest(shard).summary())).collect()
    }

    /// Makes one pass over these shards. The first pass fetches the newer rows from `peer`. Returns the bytes that this takes.
    fn run_pass(&mut self, peer: &Self, comparison: &mut Comparison, shards: Vec<ShardId>) -> usize {
        let mut bytes = 0;
        for shard in shards {
            let peer_digest = peer.digest(&shard);
            let buckets = comparison.buckets(&shard, &self.digest(&shard), &peer_digest);
            bytes += wire_bytes(&("Digest", &shard)) + wire_bytes(&Answer::Digest(peer_digest));
            let has_lower_floor = self.floor(&shard) < peer.floor(&shard);
            if comparison.is_first_pass() && (!buckets.is_empty() || has_lower_floor) {
                let peer_shard = peer.shards.get(&shard).cloned().unwrap_or_default();
                let own_shard = self.shards.entry(shard.clone()).or_default();
                bytes += own_shard.fetch_newer_rows(&shard, &peer_shard, &buckets);
                if has_lower_floor {
                    own_shard.adopt_floor(&peer_shard, &buckets);
                }
            }
        }
        bytes
    }

    /// A full comparison without concurrent writes. Returns its result, and its cost in bytes without the rows.
    fn compare_counting_bytes(&mut self, peer: &Self) -> (ComparisonStatus, usize) {
        let (mut comparison, peer_summaries) = (Comparison::default(), peer.summaries());
        let mut bytes =
            wire_bytes(&"ListShards") + wire_bytes(&Answer::Shards(peer_summaries.clone().into_iter().collect()));
        let mut shards = Comparison::begin(&self.summaries(), &peer_summaries);
        loop {
            bytes += self.run_pass(peer, &mut comparison, shards);
            match comparison.end_pass() {
                ComparisonStatus::Again => shards = comparison.shards(),
                result => return (result, bytes),
            }
        }
    }

    fn compare(&mut self, peer: &Self) -> ComparisonStatus {
        self.compare_counting_bytes(peer).0
    }
}

impl MemoryShard {
    /// Lists the peer's keys and versions in these buckets, and fetches the newer rows. Returns the bytes of that, without the rows.
    fn fetch_newer_rows(&mut self, id: &ShardId, peer: &Self, buckets: &Buckets) -> usize {
        let in_buckets = peer.rows.iter().filter(|(key, _)| buckets.contains_key(key));
        let peer_versions: Vec<(Key, Ballot)> = in_buckets.map(|(key, row)| (key.clone(), row.upd)).collect();
        let mut bytes = wire_bytes(&("ListVersions", id, buckets));
        for chunk in peer_versions.chunks(PAIRS_PER_ANSWER_MAX) {
            bytes += wire_bytes(&Answer::Pairs(chunk.to_vec()));
        }
        let own_version = |key: &Key| self.rows.get(key).map(|row| row.upd);
        let missed = peer_versions.into_iter().filter(|(key, upd)| should_fetch(*upd, own_version(key), self.floor));
        let missed_keys = missed.map(|(key, _)| key).collect();
        for keys in split_into_requests(missed_keys) {
            assert!(keys.len() <= KEYS_PER_REQUEST_MAX);
            for key in &keys {
                self.rows.insert(key.clone(), peer.rows[key].clone());
            }
            bytes += wire_bytes(&("Rows", id, keys));
        }
        bytes
    }

    /// Adopts the peer's higher GC floor: drops the tombstones up to it, and the rows whose deletion the peer has collected.
    fn adopt_floor(&mut self, peer: &Self, buckets: &Buckets) {
        self.floor = peer.floor;
        let peer_version = |key: &Key| peer.rows.get(key).map(|row| row.upd);
        self.rows.retain(|key, row| match row.op {
            Op::Del => row.ballot > peer.floor,
            Op::Put(_) => {
                !buckets.contains_key(key) || !was_collected_by_peer(row.ballot, peer_version(key), peer.floor)
            }
        });
    }
}

/// The size of the message on the wire.
fn wire_bytes(message: &impl serde::Serialize) -> usize {
    wire::encode(message).unwrap().len()
}

/// Finding one differing key among many transfers only a small part of the keys.
#[test]
fn the_cost_of_a_comparison_grows_with_what_differs() {
    find_one_key_among(20_000);
}

#[test]
#[ignore = "long"]
fn the_cost_of_a_comparison_grows_with_what_differs_among_many_keys() {
    find_one_key_among(200_000);
}

fn find_one_key_among(keys: usize) {
    let orders = shard("orders");
    let mut one = Node::default();
    for n in 0..keys {
        one.rows(&orders).insert(Key::parse(&format!("wf/orders/{n:016}")).unwrap(), row(1 << 60, true));
    }
    let mut other = one.clone();
    let (next, bytes) = other.compare_counting_bytes(&one);
    assert_eq!(next, ComparisonStatus::Same);
    assert!(bytes < 200, "{bytes} bytes although nothing differs");
    one.rows(&orders).insert(Key::parse("wf/orders/0000000000000007").unwrap(), row(1 << 61, true));
    let (next, bytes) = other.compare_counting_bytes(&one);
    assert_eq!((next, one == other), (ComparisonStatus::Same, true));
    assert!(bytes < 100_000, "{bytes} bytes for one key of {keys}");
}

#[test]
fn a_peer_that_has_missed_something_is_not_in_sync() {
    let (mut one, mut other) = (Node::default(), Node::default());
    one.rows(&shard("orders")).insert(Key::parse("k").unwrap(), row(7, true));
    assert_eq!(one.compare(&other), ComparisonStatus::Different);
    assert_eq!(other.compare(&one), ComparisonStatus::Same);
    assert_eq!(one.compare(&other), ComparisonStatus::Same);
}

/// In each pass the peer lacks one write that is still in flight, but a different one each time. So no bucket differs in both passes.
#[test]
fn writes_in_flight_do_not_count_as_a_difference() {
    let orders = shard("orders");
    let (mut one, mut comparison) = (Node::default(), Comparison::default());
    let keys: Vec<Key> = (0..3).map(|n| Key::parse(&format!("k{n}")).unwrap()).collect();
    one.rows(&orders).insert(keys[0].clone(), row(1, true));
    let mut other = one.clone();
    one.rows(&orders).insert(keys[1].clone(), row(2, true));
    one.run_pass(&other, &mut comparison, vec![orders.clone()]);
    assert_eq!(comparison.end_pass(), ComparisonStatus::Again);
    other.rows(&orders).insert(keys[1].clone(), row(2, true));
    one.rows(&orders).insert(keys[2].clone(), row(3, true));
    let shards = comparison.shards();
    one.run_pass(&other, &mut comparison, shards);
    assert_eq!(comparison.end_pass(), ComparisonStatus::Same);
}

/// Regression: under load every bucket differed in every pass. So peers seemed to lack rows, and all rows were compared again
/// and again.
#[test]
fn buckets_that_keep_changing_do_not_count_as_a_difference() {
    let orders = shard("orders");
    let (other, key) = (Node::default(), Key::parse("k").unwrap());
    // Compares with an empty peer, while this node's only row gets the given version before each pass.
    let compare = |version_in_pass: fn(i64) -> i64| {
        let (mut one, mut comparison) = (Node::default(), Comparison::default());
        for n in 1.. {
            let before = one.digest(&orders);
            one.rows(&orders).insert(key.clone(), row(version_in_pass(n), true));
            one.run_pass(&other, &mut comparison, vec![orders.clone()]);
            // The driver reports which buckets changed locally during a pass.
            if !comparison.is_first_pass() {
                comparison.ignore_changed_buckets(&orders, &before.differing(&one.digest(&orders)));
            }
            match comparison.end_pass() {
                ComparisonStatus::Again => {}
                result => return result,
            }
        }
        unreachable!()
    };
    assert_eq!(compare(|pass| pass), ComparisonStatus::Same, "a row that changes in every pass proves nothing");
    assert_eq!(
        compare(|_| 7),
        ComparisonStatus::Different,
        "a row that stays unchanged, and that the peer lacks, is a real difference"
    );
}

/// Tombstones that one node has already collected are not fetched, and do not keep two nodes from being in sync. The
/// other node collects them too, along with the rows whose deletion it missed.
#[test]
fn rows_collected_below_the_gc_floor_do_not_come_back() {
    let orders = shard("orders");
    let (mut stale_node, mut collected_node) = (Node::default(), Node::default());
    stale_node.rows(&orders).insert(Key::parse("stale").unwrap(), row(4, true));
    stale_node.rows(&orders).insert(Key::parse("newer").unwrap(), row(9, true));
    for key in ["live", "deleted"] {
        stale_node.rows(&orders).insert(Key::parse(key).unwrap(), row(5, key == "live"));
    }
    collected_node.shards.insert(orders.clone(), MemoryShard { floor: Ballot(6), rows: BTreeMap::new() });
    collected_node.rows(&orders).insert(Key::parse("live").unwrap(), row(5, true));
    // `collected_node` fetches only "newer". The two differ until `stale_node` drops "stale", whose deletion is below the floor.
    assert_eq!(collected_node.compare(&stale_node), ComparisonStatus::Different, "the peer still has the stale row");
    let keys_of = |node: &mut Node| node.rows(&orders).keys().map(|key| key.to_string()).collect::<Vec<_>>();
    assert_eq!(keys_of(&mut collected_node), ["live", "newer"]);
    assert_eq!(
        (stale_node.compare(&collected_node), collected_node.compare(&stale_node)),
        (ComparisonStatus::Same, ComparisonStatus::Same)
    );
    assert_eq!(stale_node, collected_node);
    let (no_local_row, floor) = (None, Ballot(6));
    assert!(!should_fetch(Ballot(6), no_local_row, floor), "a row at the floor must not be fetched");
    assert!(should_fetch(Ballot(7), no_local_row, floor), "a row above the floor must be fetched");
}

fn random_node() -> impl Strategy<Value = Node> {
    // Versions are unique in a cluster, so a version determines its row. Every third is a tombstone.
    let rows = (1..50_i64).prop_map(|upd| row(upd, upd % 3 > 0));
    let keys = "[a-d]{1,3}".prop_map(|key| Key::parse(&key).unwrap());
    let shards =
        prop::collection::btree_map(keys, rows, 0..40).prop_map(|rows| MemoryShard { floor: Ballot::ZERO, rows });
    let shard_ids = "[a-c]".prop_map(|name| shard(&name));
    prop::collection::btree_map(shard_ids, shards, 0..3).prop_map(|shards| Node { shards })
}

proptest! {
    /// However three nodes differ, once each has compared with each other all hold the newest of every row.
    #[test]
    fn all_end_with_the_newest_rows(nodes in [random_node(), random_node(), random_node()]) {
        let mut nodes = nodes;
        let mut newest: BTreeMap<(ShardId, Key), StoredRow> = BTreeMap::new();
        for (address, row) in nodes.iter().flat_map(Node::all_rows) {
            if newest.get(&address).is_none_or(|known| known.upd < row.upd) {
                newest.insert(address, row);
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
            prop_assert_eq!(nodes[one].compare(&peer), ComparisonStatus::Same);
            prop_assert_eq!(nodes[one].all_rows(), newest.clone());
        }
    }
}

//! Tests of the pages of large collections: they are deleted once their collection is gone, but kept for a reader that needs them.
//!
//! A *generation* is the number that ties a collection's pages to its head. The *sweep* is the background deletion of pages without a head.

use super::*;
use crate::collections::paged::{Generation, upload_key};
use crate::collections::{Collection as _, EncodeOptions, List};
use crate::types::{Expiry, ValueType};

/// The rows of a paged list of generation `generation`: its head at `owner`, its anchor (the row that names the owner), and its pages.
fn paged_list_rows(generation: Generation, owner: &Key, expires: Option<Expiry>) -> Vec<(Key, Value)> {
    // 200 elements of 100 bytes each.
    let list = List::default().spliced(0..0, std::iter::repeat_n(&[0; 100][..], 200));
    let options = EncodeOptions { value_bytes_max: 1 << 20, is_first_change: true, is_contended: false };
    // Encode the list as it would be stored. It is too large for one row, so that yields a head and the writes of its pages.
    let new_generation = || generation.0;
    let (head, writes) = list.form().encode(ValueType::List, options, new_generation);
    let pages = writes.unwrap().rows.into_iter().map(|(key, page)| (key, page.unwrap().into()));
    let head = (owner.clone(), Value::from(head).with_type(ValueType::List).expiring(expires));
    let anchor = (generation.anchor_key(), owner.as_str().as_bytes().to_vec().into());
    [head, anchor].into_iter().chain(pages).collect()
}

/// Puts the rows straight into every node's store, without a round.
fn commit(cluster: &Cluster, ballot: Ballot, rows: impl IntoIterator<Item = (Key, Op)>) {
    let frame = |(key, op)| Frame { shard: shard(), seq: 0, key, op, upd: ballot, ballot };
    let frames: Vec<_> = rows.into_iter().map(frame).collect();
    cluster.nodes.iter().for_each(|node| node.store.on_commit_together(&frames));
}

fn puts(rows: &[(Key, Value)]) -> impl Iterator<Item = (Key, Op)> {
    rows.iter().map(|(key, value)| (key.clone(), Op::Put(value.clone())))
}

/// How many of these rows the node still has, not counting tombstones.
async fn count_live_rows(node: &Node, rows: &[(Key, Value)]) -> usize {
    let shard = node.open_shard().await;
    rows.iter().filter(|(key, _)| shard.stored(key).unwrap().is_some_and(|row| row.op != Op::Del)).count()
}

/// An *upload* is a large value that is still being written. Until it is complete, its head is under an internal key that expires.
#[tokio::test(start_paused = true)]
async fn an_abandoned_upload_is_deleted_with_its_pages() {
    let cluster = Cluster::start().await;
    // The abandoned upload's head has just expired.
    let abandoned = paged_list_rows(Generation(1), &upload_key(1), Some(Expiry(cluster.nodes[0].store.time())));
    let in_progress = paged_list_rows(Generation(2), &upload_key(2), None);
    commit(&cluster, Ballot(1), puts(&abandoned).chain(puts(&in_progress)));
    for node in &cluster.nodes {
        wait_until("the abandoned upload is deleted", async || count_live_rows(node, &abandoned).await == 0).await;
        assert_eq!(count_live_rows(node, &in_progress).await, in_progress.len());
    }
}

#[tokio::test(start_paused = true)]
async fn pages_are_deleted_while_their_home_loads_a_snapshot() {
    let cluster = Cluster::start().await;
    let copy = cluster.nodes[2].open_shard().await;
    let _loading = copy.begin_loading();
    let without_head = |n| paged_list_rows(Generation(n), &key(&format!("k{n}")), None).into_iter().skip(1);
    let rows: Vec<_> = (1..=12).flat_map(without_head).collect();
    commit(&cluster, Ballot(1), puts(&rows));
    wait_until("all are deleted", async || count_live_rows(&cluster.nodes[0], &rows).await == 0).await;
    assert!(copy.has_unsynced_snapshot());
}

/// A reader may ask a shard to keep the old contents of pages that are replaced or deleted while it reads. One reader may do so for any
/// number of collections.
///
/// Regression: a shard does this for at most 64 readers, and each collection counted as one. A transaction that read and deleted more
/// collections did not get their contents.
#[tokio::test(start_paused = true)]
async fn pages_of_many_deleted_collections_are_kept_for_one_reader() {
    let (cluster, generations) = (Cluster::start().await, (0..100).map(Generation));
    let rows: Vec<_> = generations
        .clone()
        .flat_map(|generation| paged_list_rows(generation, &key(&format!("k{}", generation.0)), None))
        .collect();
    commit(&cluster, Ballot(1), puts(&rows));
    // The reader registers with the shard, and then names the generations whose pages it needs: all but the first.
    let old_pages = cluster.nodes[0].open_shard().await.keep_replaced().unwrap();
    generations.skip(1).for_each(|generation| old_pages.retain_generation(generation));
    // Delete all rows.
    commit(&cluster, Ballot(2), rows.iter().map(|(key, _)| (key.clone(), Op::Del)));
    // The old value is kept for exactly the pages of the covered generations, and for no head or anchor.
    for (key, value) in &rows {
        let is_retained = Generation::of_page(key).is_some_and(|generation| generation != Generation(0));
        let expected = if is_retained { vec![value.clone().into_bytes()] } else { Vec::new() };
        assert_eq!(old_pages.versions(key), expected, "{key:?}");
    }
    old_pages.clear();
    assert!(rows.iter().all(|(key, _)| old_pages.versions(key).is_empty()));
}

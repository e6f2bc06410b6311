//! Tests of the pages of large collections: they are deleted once their collection is gone, but kept for a reader that needs them.
//!
//! A *generation* is the number that ties a collection's pages to its head. The *sweep* is the background deletion of pages without a head.

use super::*;
use crate::collections::paged::{Generation, upload_key};
use crate::collections::{Collection as _, List, Storing};
use crate::types::{Expiry, ValueType};

/// The rows of a paged list of generation `life`: its head at `owner`, its anchor (the row that names the owner), and its pages.
fn rows_of(life: Generation, owner: &Key, expires: Option<Expiry>) -> Vec<(Key, Value)> {
    let list = List::default().spliced(0..0, std::iter::repeat_n(&[0; 100][..], 200));
    let opts = Storing { value_bytes_max: 1 << 20, is_first_change: true, is_contended: false };
    let (head, writes) = list.form().stored(ValueType::List, opts, || life.0);
    let pages = writes.unwrap().rows.into_iter().map(|(key, page)| (key, page.unwrap().into()));
    let head = (owner.clone(), Value::from(head).of_kind(ValueType::List).expiring(expires));
    [head, (life.anchor_key(), owner.as_str().as_bytes().to_vec().into())].into_iter().chain(pages).collect()
}

/// Puts the rows straight into every node's store, without a round.
fn commit(cluster: &Cluster, ballot: Ballot, rows: impl IntoIterator<Item = (Key, Op)>) {
    let frame = |(key, op)| Frame { shard: shard(), seq: 0, key, op, upd: ballot, ballot };
    let frames: Vec<_> = rows.into_iter().map(frame).collect();
    cluster.nodes.iter().for_each(|node| node.manager.on_commit_together(&frames));
}

fn puts(rows: &[(Key, Value)]) -> impl Iterator<Item = (Key, Op)> {
    rows.iter().map(|(key, value)| (key.clone(), Op::Put(value.clone())))
}

/// How many of these rows the node still has, not counting tombstones.
async fn count_left(node: &Node, rows: &[(Key, Value)]) -> usize {
    let open = node.open().await;
    rows.iter().filter(|(key, _)| open.stored(key).unwrap().is_some_and(|row| row.op != Op::Del)).count()
}

#[tokio::test(start_paused = true)]
async fn an_abandoned_upload_goes_with_its_pages() {
    let cluster = Cluster::start().await;
    // Two uploads of a large value: one whose head has just expired, and one that is still in progress.
    let abandoned = rows_of(Generation(1), &upload_key(1), Some(Expiry(cluster.nodes[0].manager.time())));
    let under_way = rows_of(Generation(2), &upload_key(2), None);
    commit(&cluster, Ballot(1), puts(&abandoned).chain(puts(&under_way)));
    for node in &cluster.nodes {
        until("the sweep", async || count_left(node, &abandoned).await == 0).await;
        assert_eq!(count_left(node, &under_way).await, under_way.len());
    }
}

/// One reader can have the replaced pages of any number of collections kept. Regression: a shard keeps pages for at most 64 readers, and
/// each collection counted as one. A transaction that read and deleted more collections did not get their contents.
#[tokio::test(start_paused = true)]
async fn pages_of_many_deleted_collections_are_kept_for_one_reader() {
    let (cluster, lives) = (Cluster::start().await, (0..100).map(Generation));
    let rows: Vec<_> = lives.clone().flat_map(|life| rows_of(life, &key(&format!("k{}", life.0)), None)).collect();
    commit(&cluster, Ballot(1), puts(&rows));
    // A reader asks the shard to keep replaced pages for it, of every collection but the first. Then all rows are deleted.
    let kept = cluster.nodes[0].open().await.keep_replaced().unwrap();
    lives.skip(1).for_each(|life| kept.cover(life));
    commit(&cluster, Ballot(2), rows.iter().map(|(key, _)| (key.clone(), Op::Del)));
    // The old value is kept for exactly the pages of the covered generations, and for no head or anchor.
    for (key, value) in &rows {
        let is_covered = Generation::of_page(key).is_some_and(|life| life != Generation(0));
        assert_eq!(kept.versions(key), Vec::from_iter(is_covered.then(|| value.clone().into_bytes())), "{key:?}");
    }
    kept.clear();
    assert!(rows.iter().all(|(key, _)| kept.versions(key).is_empty()));
}

//! Tests of local (*own*) writes: those that a node accepts without a quorum. Its clients see them in place of the committed rows until
//! they are agreed on. The protocol, and so other nodes, never see them.
//!
//! The number that `put` and `add_local_write` take is the version.

use super::*;
use crate::store::PageQuery;
use crate::store::feed::{Watch, WatchEnd};

fn watch(store: &Store) -> Watch {
    store.feed().watch(&shard_a(), vec![String::new()], None, Arc::default()).unwrap()
}

/// Makes a local write of key `k` visible, with version `upd`.
fn show(store: &Store, value: &'static str, upd: i64) {
    store.add_local_write(&shard_a(), &key("k"), &Op::Put(Value::from(value)), Ballot(upd));
}

#[test]
fn only_clients_see_a_local_write_until_a_version_as_new_is_committed() {
    let (_dir, store, shard) = opened();
    let watch = watch(&store);
    // Block the applier, so that all commits stay in the overlay.
    let hold = shard.hold_applier();
    // A local write that is not newer than the committed row is ignored.
    commit(&store, &put(&shard_a(), "k", "committed", 5));
    show(&store, "older", 4);
    show(&store, "as old", 5);
    assert_eq!((value_of(&shard, "k").unwrap(), shard.has_local_write(&key("k"))), (b"committed".to_vec(), false));
    // A newer one is shown, and an older one does not replace it. The watch (read up to 10 events and 1,000 bytes) sees only 5 and 10.
    show(&store, "own", 10);
    show(&store, "older", 9);
    let upds: Vec<_> = watch.take(10, 1_000).unwrap().events.iter().map(|event| event.upd).collect();
    assert_eq!(upds, [Ballot(5), Ballot(10)], "watchers must get the local write");
    // An older commit leaves the local write visible to reads and lists.
    commit(&store, &put(&shard_a(), "k", "committed", 9));
    assert_eq!((value_of(&shard, "k").unwrap(), shard.has_local_write(&key("k"))), (b"own".to_vec(), true));
    let page = shard.page(&PageQuery::prefix("")).unwrap();
    assert_eq!(page.items.iter().map(|item| item.upd).collect::<Vec<_>>(), [Ballot(10)]);
    // `stored` and `key_versions` (keys and versions, for comparing with peers) are the protocol's view. They show the committed row.
    assert_eq!(shard.stored(&key("k")).unwrap().unwrap().upd, Ballot(9));
    assert_eq!(shard.key_versions(&Buckets::all(), None, 9).unwrap(), [(key("k"), Ballot(9))]);
    // A commit of the same version ends the local write.
    commit(&store, &put(&shard_a(), "k", "agreed on", 10));
    assert_eq!((value_of(&shard, "k").unwrap(), shard.has_local_write(&key("k"))), (b"agreed on".to_vec(), false));
    drop(hold);
}

/// Hiding a superseded local write must not hide a newer one of the same key. Once it is hidden, watchers start over.
#[test]
fn a_local_write_is_hidden_only_if_its_version_matches() {
    let (_dir, store, shard) = opened();
    let watch = watch(&store);
    show(&store, "own", 10);
    store.remove_local_write(&shard_a(), &key("k"), Ballot(9));
    assert_eq!(value_of(&shard, "k").unwrap(), b"own");
    assert_eq!(watch.take(10, 1_000).unwrap().events.len(), 1);
    store.remove_local_write(&shard_a(), &key("k"), Ballot(10));
    assert_eq!((value_of(&shard, "k"), shard.has_local_write(&key("k"))), (None, false));
    // The watcher has seen a value that is now withdrawn, so the watch is ended as having lost track.
    assert_eq!(watch.take(10, 1_000), Err(WatchEnd::Lost), "the watcher must be cut off");
}

#[test]
fn the_clients_of_other_nodes_list_no_local_write() {
    let (_dir, store, shard) = opened();
    show(&store, "own", 10);
    let keys = |shard: &Shard| {
        let listed = shard.page(&PageQuery::prefix("")).unwrap().items.len();
        let picked = usize::from(shard.random_key(1).unwrap().is_some());
        [listed, picked, shard.walk_keys(0, 9).unwrap().keys.len(), shard.stats().unwrap().keys as usize]
    };
    assert_eq!((keys(&shard), keys(&shard.without_local_writes())), ([1; 4], [0; 4]));
}

//! Tests of local (*own*) writes: those that a node accepts without a quorum. Its clients see them in place of the committed rows until
//! they are agreed on. The protocol, and so other nodes, never see them.
//!
//! `manager` is the store, and `a()` the shard's id. The number that `put` and `show` take is the version.

use super::*;
use crate::store::PageQuery;
use crate::store::feed::{Cut, Watch};

fn watch(manager: &Store) -> Watch {
    manager.feed().watch(&a(), vec![String::new()], None, Arc::default()).unwrap()
}

/// Makes a local write of key `k` visible, with version `upd`.
fn show(manager: &Store, value: &'static str, upd: i64) {
    manager.show(&a(), &key("k"), &Op::Put(Value::from(value)), Ballot(upd));
}

#[test]
fn only_clients_see_a_local_write_until_a_version_as_new_is_committed() {
    let (_dir, manager, shard) = opened();
    let watch = watch(&manager);
    // Block the applier, so that all commits stay in the overlay.
    let hold = shard.hold_applier();
    // A local write that is not newer than the committed row is ignored.
    commit(&manager, &put(&a(), "k", "committed", 5));
    show(&manager, "older", 4);
    show(&manager, "as old", 5);
    assert_eq!((value_of(&shard, "k").unwrap(), shard.has_own(&key("k"))), (b"committed".to_vec(), false));
    // A newer one is shown, and an older one does not replace it. The watch (read up to 10 events and 1,000 bytes) sees only 5 and 10.
    show(&manager, "own", 10);
    show(&manager, "older", 9);
    let upds: Vec<_> = watch.take(10, 1_000).unwrap().events.iter().map(|event| event.upd).collect();
    assert_eq!(upds, [Ballot(5), Ballot(10)], "who watches is told");
    // An older commit leaves the local write visible to reads and lists.
    commit(&manager, &put(&a(), "k", "committed", 9));
    assert_eq!((value_of(&shard, "k").unwrap(), shard.has_own(&key("k"))), (b"own".to_vec(), true));
    let page = shard.page(&PageQuery::prefix("")).unwrap();
    assert_eq!(page.items.iter().map(|item| item.upd).collect::<Vec<_>>(), [Ballot(10)]);
    // `stored` and `pairs` (keys and versions, for comparing with peers) are the protocol's view. They show the committed row.
    assert_eq!(shard.stored(&key("k")).unwrap().unwrap().upd, Ballot(9));
    assert_eq!(shard.pairs(&Buckets::all(), None, 9).unwrap(), [(key("k"), Ballot(9))]);
    // A commit of the same version ends the local write.
    commit(&manager, &put(&a(), "k", "agreed on", 10));
    assert_eq!((value_of(&shard, "k").unwrap(), shard.has_own(&key("k"))), (b"agreed on".to_vec(), false));
    drop(hold);
}

/// Hiding a superseded local write must not hide a newer one of the same key. Once it is hidden, watchers start over.
#[test]
fn a_local_write_is_hidden_only_if_its_version_matches() {
    let (_dir, manager, shard) = opened();
    let watch = watch(&manager);
    show(&manager, "own", 10);
    manager.hide(&a(), &key("k"), Ballot(9));
    assert_eq!(value_of(&shard, "k").unwrap(), b"own");
    assert_eq!(watch.take(10, 1_000).unwrap().events.len(), 1);
    manager.hide(&a(), &key("k"), Ballot(10));
    assert_eq!((value_of(&shard, "k"), shard.has_own(&key("k"))), (None, false));
    // The watcher has seen a value that is now withdrawn, so the watch is ended as having lost track.
    assert_eq!(watch.take(10, 1_000), Err(Cut::Lost), "what it shows now is not known");
}

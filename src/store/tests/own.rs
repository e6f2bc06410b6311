//! Tests of local writes, which this node's clients see in place of the committed rows.

use super::*;
use crate::store::PageQuery;
use crate::store::feed::{Cut, Watch};

fn watch(manager: &Store) -> Watch {
    manager.feed().watch(&a(), vec![String::new()], None, Arc::default()).unwrap()
}

fn show(manager: &Store, value: &'static str, upd: i64) {
    manager.show(&a(), &key("k"), &Op::Put(Value::from(value)), Ballot(upd));
}

#[test]
fn clients_see_it_until_something_as_new_is_committed_and_others_never() {
    let (_dir, manager, shard) = opened();
    let watch = watch(&manager);
    // So that nothing leaves memory meanwhile.
    let hold = shard.hold_applier();
    commit(&manager, &put(&a(), "k", "committed", 5));
    show(&manager, "older", 4);
    show(&manager, "as old", 5);
    assert_eq!((value_of(&shard, "k").unwrap(), shard.has_own(&key("k"))), (b"committed".to_vec(), false));
    show(&manager, "own", 10);
    show(&manager, "older", 9);
    let upds: Vec<_> = watch.take(10, 1_000).unwrap().events.iter().map(|event| event.upd).collect();
    assert_eq!(upds, [Ballot(5), Ballot(10)], "who watches is told");
    commit(&manager, &put(&a(), "k", "committed", 9));
    assert_eq!((value_of(&shard, "k").unwrap(), shard.has_own(&key("k"))), (b"own".to_vec(), true));
    let page = shard.page(&PageQuery::prefix("")).unwrap();
    assert_eq!(page.items.iter().map(|item| item.upd).collect::<Vec<_>>(), [Ballot(10)]);
    assert_eq!(shard.stored(&key("k")).unwrap().unwrap().upd, Ballot(9));
    assert_eq!(shard.pairs(&Buckets::all(), None, 9).unwrap(), [(key("k"), Ballot(9))]);
    commit(&manager, &put(&a(), "k", "agreed on", 10));
    assert_eq!((value_of(&shard, "k").unwrap(), shard.has_own(&key("k"))), (b"agreed on".to_vec(), false));
    drop(hold);
}

/// Hiding a superseded local write also hid a newer write of the same key, or watchers were not told that it was gone.
#[test]
fn it_is_hidden_where_it_is_still_what_was_overtaken() {
    let (_dir, manager, shard) = opened();
    let watch = watch(&manager);
    show(&manager, "own", 10);
    manager.hide(&a(), &key("k"), Ballot(9));
    assert_eq!(value_of(&shard, "k").unwrap(), b"own");
    assert_eq!(watch.take(10, 1_000).unwrap().events.len(), 1);
    manager.hide(&a(), &key("k"), Ballot(10));
    assert_eq!((value_of(&shard, "k"), shard.has_own(&key("k"))), (None, false));
    assert_eq!(watch.take(10, 1_000), Err(Cut::Lost), "what it shows now is not known");
}

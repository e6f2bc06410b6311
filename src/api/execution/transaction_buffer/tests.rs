//! Tests of the transaction buffer.

use super::*;
use crate::types::Expiry;

const NOW: i64 = 1_700_000_000_000_000_000;

fn key(name: &str) -> Key {
    Key::parse(name).unwrap()
}

fn buffer(rows: &[(&str, Value)]) -> TransactionBuffer {
    let row = |(name, value): &(&str, Value)| (key(name), Row { value: value.clone(), upd: Ballot(7) });
    TransactionBuffer::new(&rows.iter().map(row).collect::<BTreeMap<_, _>>(), NOW, ClockOffset::NONE, 100)
}

#[test]
fn only_keys_whose_original_row_was_read_get_a_condition() {
    let mut buffer = buffer(&[("a", "1".into()), ("b", "2".into()), ("c", "3".into())]);
    buffer.update(&key("a"), &Update::put("4".into()), false);
    // This reads the buffer's own write, so a needs no condition.
    assert_eq!(buffer.get(&key("a")), Some("4".into()), "the buffer's own write");
    assert_eq!(buffer.get(&key("b")), Some("2".into()));
    assert_eq!(buffer.get(&key("none")), None);
    assert_eq!(buffer.update(&key("new"), &Update::always(Change::Add(5)), true).after.unwrap().value, "5".into());
    let transaction = buffer.transaction();
    let when =
        [(key("b"), Condition::UpdIs(Ballot(7))), (key("new"), Condition::Absent), (key("none"), Condition::Absent)];
    assert_eq!(transaction.when, when);
    assert_eq!(transaction.then, [(key("a"), Change::Put("4".into())), (key("new"), Change::Put("5".into()))]);
}

#[test]
fn a_command_that_is_undone_leaves_no_write_and_no_condition() {
    let mut buffer = buffer(&[("a", "1".into()), ("b", "2".into())]);
    buffer.begin_command();
    buffer.replace(&key("a"), "34".into());
    let (before, bytes) = (buffer.transaction(), buffer.bytes());
    buffer.begin_command();
    assert!(!buffer.has_version(&key("a"), Some(Ballot(7))) && buffer.has_version(&key("b"), Some(Ballot(7))));
    assert!(!buffer.effect().writes, "this command has written nothing yet");
    buffer.put(&key("a"), None);
    buffer.put(&key("c"), Some("567".into()));
    // The command has used a, b and c. Its growth is the key c plus the three bytes of its value.
    let CommandEffect { keys, writes, growth, .. } = buffer.effect();
    assert_eq!((keys, writes, growth), (3, true, Some(4)));
    buffer.undo_command();
    assert_eq!((buffer.transaction(), buffer.bytes()), (before, bytes));
}

/// Guards against repeated moves to new keys bypassing every quota.
#[test]
fn a_move_grows_only_by_a_key_that_is_new() {
    let mut buffer = buffer(&[]);
    let growths = ["new", "new"].map(|name| {
        buffer.begin_command();
        buffer.set_only_removes_or_moves(true);
        buffer.put(&key(name), Some("45".into()));
        (buffer.effect().growth, buffer.effect().only_moves)
    });
    // The first move creates the key, and counts its three bytes and the value's two. The second finds the key there.
    assert_eq!(growths, [(Some(5), true), (None, true)]);
}

#[test]
fn a_blind_delete_is_written_even_if_the_key_looks_absent() {
    let mut buffer = buffer(&[]);
    buffer.update(&key("a"), &Update::del(), false);
    assert_eq!(buffer.transaction().then, [(key("a"), Change::Del)], "another node may know of a value");
}

#[test]
fn an_expiry_in_the_past_deletes_the_key() {
    let ends = |after: i64| Some(Expiry(NOW + after));
    let mut buffer = buffer(&[("a", Value::from("1").expiring(ends(1_000_000)))]);
    buffer.update(&key("a"), &Update::always(Change::Expire(ends(-1_000_000))), true);
    assert_eq!(buffer.get(&key("a")), None);
    assert_eq!(buffer.transaction().then, [(key("a"), Change::Del)]);
}

/// The replicas report the value as live, by the time of their ballot, while this node's clock is ahead of its expiry.
#[test]
fn a_loaded_row_is_live_even_if_this_clock_is_past_its_expiry() {
    let late = Value::from("1").expiring(Some(Expiry(NOW - 5_000_000_000)));
    let mut buffer = buffer(&[("a", late.clone())]);
    assert_eq!(buffer.get(&key("a")), Some(late.clone()));
    assert_eq!(buffer.update(&key("a"), &Update::read(), true).after.unwrap().value, late);
}

/// A copy that has missed a `RENAME` may show one generation under both keys. Without its anchor, the renamed collection would be
/// swept.
#[test]
fn moving_a_paged_collection_to_an_unread_key_writes_its_anchor() {
    // A minimal head: the format byte, and the generation 9.
    let head = Value::from([&[Value::PAGED_FORMAT][..], &9_u64.to_be_bytes()].concat()).of_kind(ValueType::List);
    let mut buffer = buffer(&[("from", head.clone()), ("to", head)]);
    let moved = buffer.get(&key("from"));
    buffer.put(&key("from"), None);
    buffer.put(&key("to"), moved);
    assert_eq!(buffer.page_changes(), [(Generation(9).anchor_key(), Change::Put("to".into()))]);
}

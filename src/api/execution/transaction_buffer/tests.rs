//! Tests of the transaction buffer.

use super::*;
use crate::types::Expiry;

const NOW: i64 = 1_700_000_000_000_000_000;
const VALUE_BYTES_MAX: usize = 100;
/// The version of every row that a test's buffer starts with.
const LOADED_VERSION: Ballot = Ballot(7);
/// The last argument of `update`. If the outcome is needed, the key counts as read, and the transaction gets a condition on it.
const NEEDS_OUTCOME: bool = true;
/// If the outcome is ignored, a plain put or delete is *blind*: it does not read the key.
const IGNORES_OUTCOME: bool = false;

fn key(name: &str) -> Key {
    Key::parse(name).unwrap()
}

/// A buffer with these keys and values.
fn buffer(rows: &[(&str, Value)]) -> TransactionBuffer {
    let row = |(name, value): &(&str, Value)| (key(name), Row { value: value.clone(), upd: LOADED_VERSION });
    TransactionBuffer::new(&rows.iter().map(row).collect::<BTreeMap<_, _>>(), NOW, ClockOffset::NONE, VALUE_BYTES_MAX)
}

#[test]
fn only_keys_whose_original_row_was_read_get_a_condition() {
    let mut buffer = buffer(&[("a", "1".into()), ("b", "2".into()), ("c", "3".into())]);
    buffer.update(&key("a"), &Update::put("4".into()), IGNORES_OUTCOME);
    // This reads the buffer's own write, so a needs no condition.
    assert_eq!(buffer.get(&key("a")), Some("4".into()), "a read must see the buffer's own write");
    assert_eq!(buffer.get(&key("b")), Some("2".into()));
    assert_eq!(buffer.get(&key("none")), None);
    assert_eq!(
        buffer.update(&key("new"), &Update::always(Change::Add(5)), NEEDS_OUTCOME).after.unwrap().value,
        "5".into()
    );
    let transaction = buffer.transaction();
    let when = [
        (key("b"), Condition::UpdIs(LOADED_VERSION)),
        (key("new"), Condition::Absent),
        (key("none"), Condition::Absent),
    ];
    assert_eq!(transaction.when, when);
    assert_eq!(transaction.then, [(key("a"), Change::Put("4".into())), (key("new"), Change::Put("5".into()))]);
}

#[test]
fn a_command_that_is_undone_leaves_no_write_and_no_condition() {
    let mut buffer = buffer(&[("a", "1".into()), ("b", "2".into())]);
    buffer.begin_command();
    buffer.put_keeping_expiry(&key("a"), "34".into());
    let (before, bytes) = (buffer.transaction(), buffer.bytes());
    buffer.begin_command();
    assert!(
        !buffer.has_version(&key("a"), Some(LOADED_VERSION)) && buffer.has_version(&key("b"), Some(LOADED_VERSION))
    );
    assert!(!buffer.effect().writes, "this command has written nothing yet");
    buffer.put(&key("a"), None);
    buffer.put(&key("c"), Some("567".into()));
    // The command has used a, b and c. Its growth is the key c plus the three bytes of its value.
    let CommandEffect { keys, writes, growth, .. } = buffer.effect();
    assert_eq!((keys, writes, growth), (3, true, Some(4)));
    buffer.undo_command();
    assert_eq!((buffer.transaction(), buffer.bytes()), (before, bytes));
}

/// A command such as `RENAME` or `LMOVE` declares that it only moves data, and then writes its destination. If a new destination were
/// free of charge, repeated moves to new keys would bypass every quota.
#[test]
fn a_move_counts_as_growth_only_if_its_destination_is_new() {
    let mut buffer = buffer(&[]);
    let mut write_destination = || {
        buffer.begin_command();
        buffer.set_removing_or_moving(true);
        buffer.put(&key("new"), Some("45".into()));
        let effect = buffer.effect();
        assert!(effect.adds_no_data, "a move must not count as adding data");
        effect.growth
    };
    assert_eq!(write_destination(), Some(5), "the first move creates the key: 3 bytes of key and 2 of value");
    assert_eq!(write_destination(), None, "the second move finds the key there");
}

#[test]
fn a_blind_delete_is_written_even_if_the_key_looks_absent() {
    let mut buffer = buffer(&[]);
    buffer.update(&key("a"), &Update::del(), IGNORES_OUTCOME);
    assert_eq!(
        buffer.transaction().then,
        [(key("a"), Change::Del)],
        "the delete must be proposed, as another node may have a value"
    );
}

#[test]
fn an_expiry_in_the_past_deletes_the_key() {
    let expiry_in = |nanoseconds: i64| Some(Expiry(NOW + nanoseconds));
    let mut buffer = buffer(&[("a", Value::from("1").expiring(expiry_in(1_000_000)))]);
    buffer.update(&key("a"), &Update::always(Change::Expire(expiry_in(-1_000_000))), NEEDS_OUTCOME);
    assert_eq!(buffer.get(&key("a")), None);
    assert_eq!(buffer.transaction().then, [(key("a"), Change::Del)]);
}

/// The replicas report the value as live, by the time of their ballot, while this node's clock is ahead of its expiry.
#[test]
fn a_loaded_row_is_live_even_if_this_clock_is_past_its_expiry() {
    let expired_by_this_clock = Value::from("1").expiring(Some(Expiry(NOW - 5_000_000_000)));
    let mut buffer = buffer(&[("a", expired_by_this_clock.clone())]);
    assert_eq!(buffer.get(&key("a")), Some(expired_by_this_clock.clone()));
    assert_eq!(buffer.update(&key("a"), &Update::read(), NEEDS_OUTCOME).after.unwrap().value, expired_by_this_clock);
}

/// The pages of a large collection share an id, its *generation*. An *anchor* row names the key that owns a generation, and pages whose
/// anchor names the wrong key are garbage-collected.
///
/// A node that has missed a `RENAME` may show one generation under both keys, as here. The destination then seems to own the generation
/// already, but its anchor must be written all the same.
#[test]
fn moving_a_paged_collection_to_an_unread_key_writes_its_anchor() {
    // A minimal head: the format byte, and the generation 9.
    let head = Value::from([&[Value::PAGED_FORMAT][..], &9_u64.to_be_bytes()].concat()).with_type(ValueType::List);
    let mut buffer = buffer(&[("from", head.clone()), ("to", head)]);
    let moved = buffer.get(&key("from"));
    buffer.put(&key("from"), None);
    buffer.put(&key("to"), moved);
    assert_eq!(buffer.page_and_anchor_changes(), [(Generation(9).anchor_key(), Change::Put("to".into()))]);
}

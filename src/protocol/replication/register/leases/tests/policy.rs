//! When leases are asked for, renewed and granted, how long writes wait, and the bounds on memory.

use super::*;
use crate::cluster::membership::Quorums;
use crate::messagepack;
use crate::replication::register::checks::CheckAnswer;

/// A holder and its only replica, which vouches for everything.
struct HolderAndGrantor {
    holder: LeaseHolder,
    grantor: LeaseGrantor,
    now: Duration,
    /// All messages that have arrived.
    traffic: Vec<LeaseMessage>,
}

fn new_holder(id: u64, bytes_max: usize) -> LeaseHolder {
    LeaseHolder::new(HolderId(id), Some((1, Quorums::majority_of([0]).into())), bytes_max)
}

fn pair(holder_bytes: usize, grantor_bytes: usize) -> HolderAndGrantor {
    let (holder, grantor) = (new_holder(0, holder_bytes), LeaseGrantor::new(0, grantor_bytes));
    HolderAndGrantor { holder, grantor, now: Duration::ZERO, traffic: Vec::new() }
}

fn with_leases(keys: usize) -> HolderAndGrantor {
    let mut pair = pair(AMPLE_BYTES, AMPLE_BYTES);
    assert!((0..keys).all(|key| pair.lease(key)));
    pair.traffic.clear();
    pair
}

impl HolderAndGrantor {
    fn deliver(&mut self, message: LeaseMessage) {
        self.traffic.push(message.clone());
        let answer = match message {
            LeaseMessage::Request(id, request) => {
                self.grantor.on_request(self.now, (0, id), request, Some(1), |_| CheckAnswer::VouchesExcept(Vec::new()))
            }
            LeaseMessage::Notice(to, notice) => self.holder.on_notice(0, to, notice),
            LeaseMessage::Confirm(id, upto) => return self.grantor.on_confirm(self.now, id, upto),
        };
        answer.into_iter().for_each(|answer| self.deliver(answer));
    }

    fn exchange(&mut self) {
        let messages = [self.grantor.take_recalls(), self.holder.take_requests(at(self.now))].concat();
        messages.into_iter().for_each(|(_, message)| self.deliver(message));
    }

    /// Whether a lease answers.
    fn read(&mut self, key: usize, version: usize) -> bool {
        let is_leased = reads_by_lease(&mut self.holder, at(self.now), &shard(), &version_of(key, version));
        self.exchange();
        is_leased
    }

    /// Whether a lease answers one of three reads of version 1.
    fn lease(&mut self, key: usize) -> bool {
        (0..3).any(|_| self.read(key, 1))
    }

    /// Whether an Accept of this version of the keys is held back. Their rows have version 1.
    fn holds(&mut self, keys: impl IntoIterator<Item = usize>, version: usize) -> bool {
        let (keys, record, stored) = (keys.into_iter().map(key).collect::<Vec<_>>(), record(version), stored(1));
        self.grantor.on_accept(self.now, &shard(), keys.iter().map(|key| (key, &record, &stored))).is_some()
    }

    fn pass(&mut self, millis: u64) {
        self.now += Duration::from_millis(millis);
        self.grantor.on_slow_tick(self.now);
    }
}

#[test]
fn the_second_read_of_one_version_asks() {
    let mut pair = with_leases(0);
    assert!((1..10).all(|version| !pair.read(0, version)) && pair.traffic.is_empty());
    assert!(!pair.read(0, 9) && pair.read(0, 9));
    let other = ShardId::parse("", "other").unwrap();
    assert!(!reads_by_lease(&mut pair.holder, at(pair.now), &other, &version_of(0, 9)));
}

#[test]
fn reads_renew_a_term_in_its_second_half_and_nothing_else_does() {
    let mut pair = with_leases(2);
    for _ in 0..100 {
        pair.pass(10);
        assert!(pair.read(0, 1) && pair.read(1, 1));
    }
    pair.pass(60_000);
    pair.exchange();
    assert_eq!(pair.traffic.len(), 2 * 10);
}

#[test]
fn an_idle_holder_delays_no_write_and_one_request_revives_its_other_leases() {
    let mut pair = with_leases(3);
    pair.pass(250);
    assert!(!pair.holds([0], 2) && pair.grantor.take_recalls().is_empty());
    assert_eq!([1, 2, 0].map(|key| pair.read(key, 1)), [false, true, false]);
}

#[test]
fn a_silent_holder_delays_writes_once_for_one_term() {
    let mut pair = with_leases(2);
    assert!(pair.holds([0], 2));
    pair.pass(249);
    assert!(pair.holds([0], 2));
    pair.pass(1);
    assert!(!pair.holds([0, 1], 2));
}

#[test]
fn a_holder_that_confirms_slowly_gets_no_term_for_ten_seconds() {
    for (delay, is_slow) in [(100, false), (101, true)] {
        let mut pair = with_leases(2);
        assert!(pair.holds([0], 2));
        pair.pass(delay);
        pair.exchange();
        assert!(!pair.holds([0], 2));
        pair.pass(9_000);
        assert_eq!(pair.lease(1), !is_slow);
        pair.pass(1_000);
        assert!(pair.lease(1));
    }
}

#[test]
fn a_prepare_recalls_early_and_a_key_that_is_only_read_keeps_its_leases() {
    let mut pair = with_leases(2);
    pair.grantor.on_prepare(pair.now, &shard(), &key(0));
    pair.exchange();
    assert!(!pair.holds([0], 2) && !pair.holds([1], 1));
    assert_eq!([0, 1].map(|key| pair.read(key, 1)), [false, true]);
}

#[test]
fn a_key_is_not_leased_again_while_it_is_written_every_second() {
    let mut pair = with_leases(1);
    assert!(pair.holds([0], 2));
    pair.exchange();
    for _ in 0..5 {
        pair.pass(900);
        pair.traffic.clear();
        assert!(!pair.lease(0) && !pair.holds([0], 2));
        assert_eq!(pair.traffic.len(), 2, "it is asked for once");
    }
    pair.pass(1_000);
    assert!(pair.lease(0));
}

#[test]
fn no_key_of_a_held_bundle_is_leased() {
    let mut pair = with_leases(1);
    assert!(pair.holds([1, 0, 2], 2));
    assert!(!pair.lease(1) && !pair.lease(2) && !pair.holds([1, 0, 2], 2));
}

#[test]
fn a_holder_that_has_missed_too_many_recalls_gives_up_everything() {
    for recalls in [RECALLS_MAX, RECALLS_MAX + 1] {
        let mut pair = with_leases(recalls + 1);
        assert!(pair.holds(0..recalls, 2));
        pair.exchange();
        assert!(!pair.holds(0..recalls, 2) && (0..recalls).all(|key| !pair.read(key, 1)));
        assert_eq!(pair.read(recalls, 1), recalls == RECALLS_MAX);
    }
}

#[test]
fn a_holders_tables_are_bounded_and_keep_what_is_read() {
    let mut pair = pair(32 * 1024, AMPLE_BYTES);
    // It has room for 101 of these keys.
    assert!((0..110).all(|key| pair.lease(key)) && pair.read(50, 1) && (110..200).all(|key| pair.lease(key)));
    assert_eq!([49, 50, 51].map(|key| pair.read(key, 1)), [false, true, false]);
    for key in 200..2_000 {
        assert!(pair.lease(key));
        let LeaseHolder { leases, queue, candidates, .. } = &pair.holder;
        assert!(leases.len() <= 102 && queue.len() == leases.len() && candidates.len() <= 102);
    }
}

#[test]
fn a_full_replica_goes_on_granting() {
    let mut pair = pair(AMPLE_BYTES, 64 * 1024);
    for key in 0..2_000 {
        pair.pass(10);
        assert!(pair.lease(key) && pair.grantor.leased_keys() < 500, "{key}");
    }
}

#[test]
fn a_replicas_tables_are_bounded_and_empty_once_the_holders_have_gone() {
    const BYTES_MAX: usize = 64 * 1024;
    let mut pair = pair(AMPLE_BYTES, BYTES_MAX);
    let bytes = |grantor: &LeaseGrantor| grantor.leased_bytes + grantor.other_bytes;
    for id in 0..1_000 {
        pair.holder = new_holder(id, AMPLE_BYTES);
        let leased = (0..50).filter(|key| pair.lease(*key)).count();
        assert!((id > 0 || leased == 50) && bytes(&pair.grantor) < BYTES_MAX + 1024);
    }
    // None of them confirms. The recall of a grant that is in use cannot be refused, and takes half as much again.
    assert!(pair.holds(0..10_000, 2));
    assert!(bytes(&pair.grantor) < BYTES_MAX / 2 * 3);
    pair.pass(600_000);
    let LeaseGrantor { sessions, leased, recalled, .. } = &pair.grantor;
    assert_eq!((sessions.len(), leased.len(), recalled.len(), bytes(&pair.grantor)), (0, 0, 0, 0));
}

#[test]
fn the_largest_messages_can_be_decoded() {
    let (mut pair, keys) = (with_leases(0), 0..2 * CHECK_KEYS_MAX + 1);
    for key in keys.clone().chain(keys.clone()) {
        reads_by_lease(&mut pair.holder, at(pair.now), &shard(), &version_of(key, 1));
    }
    pair.exchange();
    assert!(pair.holds(keys, 2));
    pair.exchange();
    assert_eq!(pair.traffic.len(), 8);
    for message in pair.traffic {
        assert_eq!(messagepack::decode(&rmp_serde::to_vec_named(&message).unwrap()).ok(), Some(message));
    }
}

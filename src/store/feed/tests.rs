//! Tests of the change feed's ring buffer (`ring.rs`), which keeps recent changes for watchers: single cases first, then random steps
//! that are checked against a model that remembers every change.
//!
//! A *frame* is a committed write. It has a version (`upd`) and the ballot of the round that chose it; a later round may choose the same
//! version again, under a higher ballot. A *watcher* reads the changes under some prefixes. A *key watch* is only notified when its one
//! key changes. Here a notifier is just a number, and the ring's methods return the numbers of those to wake.

use std::collections::BTreeMap;
use std::time::Duration;

use proptest::prelude::*;

use super::event::{Previous, WatchEnd};
use super::prefix_index::WatcherId;
use super::ring::{Bounds, Ring};
use super::{EventId, InvalidEventId};
use crate::store::Frame;
use crate::store::update::Op;
use crate::types::{Ballot, Key, ShardId, StorageId, Value};

const SHARDS: [&str; 2] = ["one", "two"];
const KEYS: [&str; 4] = ["a", "ab", "b", "ba"];
/// The sets of prefixes that a watcher in the model can have.
const PREFIXES: [&[&str]; 5] = [&[""], &["a"], &["ab"], &["a", "b"], &["c"]];
/// How long the events of a shard are kept after its last watcher has left.
const KEPT_FOR: Duration = Duration::from_secs(10);

/// The number after which the ring's event numbers begin, in the tests where that is not 0.
const EVENTS_BEGIN_AFTER: u64 = 100;

/// A key and the namespace of its shard.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct ShardKey {
    namespace: &'static str,
    key: &'static str,
}

/// Keys "a", "ab" and "b" of shard "one", which most tests use, and key "a" of shard "two".
const KEY_A: ShardKey = ShardKey { namespace: "one", key: "a" };
const KEY_AB: ShardKey = ShardKey { namespace: "one", key: "ab" };
const KEY_B: ShardKey = ShardKey { namespace: "one", key: "b" };
const KEY_IN_OTHER_SHARD: ShardKey = ShardKey { namespace: "two", key: "a" };

fn shard(namespace: &str) -> ShardId {
    ShardId::parse("", namespace).unwrap()
}

/// A frame with version `upd`, chosen at `ballot`.
fn frame(at: ShardKey, op: Op, upd: i64, ballot: i64) -> Frame {
    let (shard, key) = (shard(at.namespace), Key::parse(at.key).unwrap());
    Frame { shard, seq: 0, key, op, upd: Ballot(upd), ballot: Ballot(ballot) }
}

/// A put with `upd` as its version, its ballot and its value.
fn put(at: ShardKey, upd: i64) -> Frame {
    frame(at, Op::Put(Value::from(upd.to_string().into_bytes())), upd, upd)
}

/// The previous state of a key, as `Ring::push` takes it with a frame.
fn previous(upd: i64, ballot: i64) -> Previous {
    Previous::Known { ballot: Ballot(ballot), upd: Ballot(upd), has_value: upd > 0, expires: None }
}

/// The previous version of a key that has never been written.
const NEVER_WRITTEN: Previous =
    Previous::Known { ballot: Ballot::ZERO, upd: Ballot::ZERO, has_value: false, expires: None };

fn bounds() -> Bounds {
    Bounds {
        events_max: 8,
        bytes_max: 1 << 20,
        shards_max: 2,
        watchers_max: 4,
        key_watches_max: 4,
        prefixes_max: 6,
        kept_for: KEPT_FOR,
    }
}

/// Takes the watcher's unread events and returns their versions, or why the watcher was cut off.
fn take_versions(ring: &mut Ring<u32>, id: WatcherId) -> Result<Vec<i64>, WatchEnd> {
    Ok(ring.take(id, 100, 1 << 20)?.events.iter().map(|event| event.upd.0).collect())
}

/// Adds a watcher of `prefix` on shard "one". It starts now, and its notifier is 0.
fn watch(ring: &mut Ring<u32>, prefix: &str) -> WatcherId {
    let (id, _is_resumed) = ring.watch(&shard("one"), vec![prefix.to_owned()], None, 0).unwrap();
    id
}

#[test]
fn a_key_watch_is_notified_of_its_key_only_and_has_its_own_limit() {
    let mut ring = Ring::new(bounds(), EVENTS_BEGIN_AFTER);
    let (Frame { shard, key, .. }, other) = (put(KEY_A, 1), Key::parse("ab").unwrap());
    let first = ring.add_key_watch(&shard, &key, 1).unwrap();
    let second = ring.add_key_watch(&shard, &other, 2).unwrap();
    // One org may have half of the four key watches.
    assert_eq!(ring.add_key_watch(&shard, &key, 3).unwrap_err().max, 2);
    assert_eq!((ring.watchers(), ring.is_watched(&shard)), (0, true));
    // Each of two writes of the first key wakes notifier 1.
    assert_eq!([1, 2].map(|upd| ring.push(&put(KEY_A, upd), NEVER_WRITTEN)), [[1], [1]]);
    // A change of unknown contents wakes key watches too, whether it concerns one key or the whole shard.
    assert_eq!(ring.invalidate_key(&shard, &other), [2]);
    ring.remove_key_watch(&shard, &key, first, Duration::ZERO);
    assert!(ring.push(&put(KEY_A, 3), NEVER_WRITTEN).is_empty());
    assert_eq!([ring.reset_watchers(&shard), ring.close()], [[2], [2]]);
    ring.remove_key_watch(&shard, &other, second, Duration::ZERO);
    assert!(!ring.is_watched(&shard) && ring.close().is_empty());
}

/// It counted as too slow, which disconnects a subscriber.
#[test]
fn a_watcher_can_go_on_after_an_unknown_change_of_another_key_has_dropped_its_events() {
    let mut ring = Ring::new(bounds(), EVENTS_BEGIN_AFTER);
    let (id, Frame { shard, .. }) = (watch(&mut ring, "a"), put(KEY_A, 1));
    ring.push(&put(KEY_A, 1), NEVER_WRITTEN);
    ring.invalidate_key(&shard, &Key::parse("other").unwrap());
    assert_eq!(take_versions(&mut ring, id), Err(WatchEnd::Lost));
    assert!(ring.skip_gap(id));
    ring.push(&put(KEY_A, 2), NEVER_WRITTEN);
    assert_eq!((ring.skip_gap(id), take_versions(&mut ring, id)), (false, Ok(vec![2])));
}

/// One org's blocked clients must not use up the key watches of all orgs.
#[test]
fn an_org_gets_at_most_half_of_the_key_watches() {
    let (mut ring, key) = (Ring::new(bounds(), EVENTS_BEGIN_AFTER), Key::parse("k").unwrap());
    let [a, b] = ["a", "b"].map(|org| ShardId::parse(org, "jobs").unwrap());
    let set = [&a, &a, &a, &b].map(|shard| ring.add_key_watch(shard, &key, 1).ok());
    assert_eq!(set.map(|id| id.is_some()), [true, true, false, true]);
    ring.remove_key_watch(&a, &key, set[0].unwrap(), Duration::ZERO);
    assert!(ring.add_key_watch(&a, &key, 1).is_ok());
}

#[test]
fn a_frame_that_is_chosen_again_or_arrives_late_makes_no_event() {
    let mut ring = Ring::new(bounds(), EVENTS_BEGIN_AFTER);
    let id = watch(&mut ring, "");
    // The first pushes supply the key's previous version. For the others the ring knows it.
    ring.push(&frame(KEY_A, Op::Del, 5, 9), previous(5, 5));
    ring.push(&put(KEY_A, 4), previous(5, 9));
    assert_eq!(take_versions(&mut ring, id), Ok(vec![]));
    // Version 10 is new. It is then repeated, and chosen again at ballot 12, which makes 11 late. Version 13 is new.
    ring.push(&put(KEY_A, 10), previous(5, 9));
    ring.push(&put(KEY_A, 10), Previous::Unknown);
    ring.push(&frame(KEY_A, Op::Del, 10, 12), Previous::Unknown);
    ring.push(&put(KEY_A, 11), Previous::Unknown);
    ring.push(&put(KEY_A, 13), Previous::Unknown);
    assert_eq!(take_versions(&mut ring, id), Ok(vec![10, 13]));
    // A row whose first round this node missed makes an event, although its version (3) is far below its ballot (20).
    ring.push(&frame(KEY_AB, Op::Del, 3, 20), NEVER_WRITTEN);
    assert_eq!(take_versions(&mut ring, id), Ok(vec![3]));
}

#[test]
fn changes_under_other_prefixes_do_not_overrun_a_watcher() {
    let mut ring = Ring::new(bounds(), 0);
    let (idle, slow) = (watch(&mut ring, "b"), watch(&mut ring, "a"));
    // Twenty writes of key "a" overflow the ring, which holds eight events.
    for upd in 1..=20 {
        ring.push(&put(KEY_A, upd), NEVER_WRITTEN);
    }
    assert!(!ring.is_pending(idle) && ring.is_pending(slow));
    assert_eq!(take_versions(&mut ring, idle), Ok(vec![]));
    assert_eq!(take_versions(&mut ring, slow), Err(WatchEnd::Overrun));
    ring.push(&put(KEY_B, 21), NEVER_WRITTEN);
    assert_eq!(take_versions(&mut ring, idle), Ok(vec![21]));
    assert_eq!(ring.audit().events, 8);
}

#[test]
fn a_watcher_is_notified_only_of_its_first_unread_event() {
    let mut ring = Ring::new(bounds(), 0);
    for (notifier, prefix) in [(1, "a"), (2, "ab"), (3, "")] {
        ring.watch(&shard("one"), vec![prefix.to_owned()], None, notifier).unwrap();
    }
    let mut notified = |frame| {
        let mut notifiers = ring.push(&frame, NEVER_WRITTEN);
        notifiers.sort_unstable();
        notifiers
    };
    // Key "a" matches watchers 1 and 3. Key "ab" matches all, but those two already have an unread event. Nobody watches the other shard.
    assert_eq!(notified(put(KEY_A, 1)), [1, 3]);
    assert_eq!(notified(put(KEY_AB, 2)), [2]);
    assert_eq!(notified(put(KEY_IN_OTHER_SHARD, 3)), [] as [u32; 0]);
    assert_eq!(ring.close().len(), 3);
}

#[test]
fn an_unknown_previous_version_makes_the_keys_watchers_start_over() {
    let mut ring = Ring::new(bounds(), 0);
    let (affected, unaffected) = (watch(&mut ring, "a"), watch(&mut ring, "b"));
    ring.push(&put(KEY_A, 1), NEVER_WRITTEN);
    let since = ring.take(affected, 10, 1000).unwrap().upto;
    ring.push(&put(KEY_AB, 2), Previous::Unknown);
    assert_eq!(take_versions(&mut ring, affected), Err(WatchEnd::Lost));
    assert_eq!(take_versions(&mut ring, unaffected), Ok(vec![]));
    // A new watcher cannot resume from before the gap. It starts at the present, and gets the later changes.
    let (new_watcher, resumed) = ring.watch(&shard("one"), vec!["a".to_owned()], Some(since), 0).unwrap();
    assert!(!resumed, "a watcher must not resume across a gap");
    ring.skip_to_latest(new_watcher);
    ring.push(&put(KEY_AB, 3), NEVER_WRITTEN);
    assert_eq!(take_versions(&mut ring, new_watcher), Ok(vec![3]));
    ring.audit();
}

#[test]
fn every_limit_is_enforced_and_capacity_is_released() {
    let mut ring = Ring::new(bounds(), 0);
    let prefixes = |count: usize| (0..count).map(|n| n.to_string()).collect::<Vec<_>>();
    // One watcher uses up the limit of six prefixes. Once it gives some back, a second fits, and two shards are the limit.
    let (first, _) = ring.watch(&shard("one"), prefixes(6), None, 0).unwrap();
    assert_eq!(ring.watch(&shard("one"), prefixes(1), None, 0).unwrap_err().max, 6);
    assert_eq!(ring.watchers(), 1);
    ring.set_prefixes(first, prefixes(3)).unwrap();
    let (second, _) = ring.watch(&shard("two"), prefixes(1), None, 0).unwrap();
    let third = ShardId::parse("", "three").unwrap();
    assert_eq!(ring.watch(&third, prefixes(1), None, 0).unwrap_err().what, "watched shards");
    ring.push(&put(KEY_IN_OTHER_SHARD, 1), NEVER_WRITTEN);
    ring.remove_watcher(second, Duration::from_secs(1));
    // The event outlives its watcher, so that a client that reconnects can resume.
    assert_eq!(ring.audit().events, 1, "the event must be kept");
    // The unwatched shard's events are dropped to make space for the third shard.
    ring.watch(&third, prefixes(1), None, 0).unwrap();
    assert_eq!(ring.audit().events, 0);
    for _ in 0..2 {
        ring.watch(&third, prefixes(1), None, 0).unwrap();
    }
    assert_eq!(ring.watch(&third, prefixes(1), None, 0).unwrap_err().what, "watchers");
    // Two of these values exceed the limit of 1 MiB, so older events must be evicted.
    let value = Value::from(vec![0; 600_000]);
    for upd in 1..5 {
        ring.push(&frame(KEY_A, Op::Put(value.clone()), upd, upd), NEVER_WRITTEN);
        assert!(ring.audit().bytes <= bounds().bytes_max);
    }
}

/// An unwatched shard's changes are not recorded, so an old event ID is useless once its events are dropped.
#[test]
fn an_event_id_can_be_resumed_from_only_while_its_events_are_kept() {
    let mut ring = Ring::new(bounds(), 0);
    let id = watch(&mut ring, "");
    let since = ring.skip_to_latest(id);
    ring.remove_watcher(id, Duration::ZERO);
    let resumes = |ring: &mut Ring<u32>| {
        let (id, resumed) = ring.watch(&shard("one"), vec![String::new()], Some(since), 0).unwrap();
        ring.remove_watcher(id, Duration::ZERO);
        resumed
    };
    ring.push(&put(KEY_A, 1), NEVER_WRITTEN);
    ring.expire(KEPT_FOR - Duration::from_millis(1));
    assert!(resumes(&mut ring));
    ring.expire(KEPT_FOR);
    assert!(!ring.is_recording());
    assert!(!resumes(&mut ring));
}

#[test]
fn event_ids_round_trip_and_malformed_ones_are_refused() {
    let id = EventId { storage_id: StorageId(0xf3), number: u64::MAX };
    assert_eq!(id.to_string().parse(), Ok(id));
    let shapes = ["", "1", ".", "00000000000000f3", "00000000000000f3.", "0.1.2"];
    let storage_ids = ["f3.1", "00000000000000g3.1", "+0000000000000f3.1"];
    let numbers = ["00000000000000f3.-1", "00000000000000f3.+1", "00000000000000f3.18446744073709551616"];
    for wrong in shapes.iter().chain(&storage_ids).chain(&numbers) {
        assert_eq!(wrong.parse::<EventId>(), Err(InvalidEventId), "{wrong:?}");
    }
}

/// One random action on the ring. `watcher` and `since` pick one of the current watchers or of the issued event IDs, modulo their number.
#[derive(Debug, Clone, Copy)]
enum Step {
    /// A new version of a key.
    Write { at: ShardKey, is_previous_unknown: bool },
    /// The key's current version is chosen again, under a higher ballot.
    Rechoose { at: ShardKey },
    /// A frame arrives that is older than the key's current version.
    LateFrame { at: ShardKey },
    /// A new watcher, which tries to resume from an earlier event ID if `since` is set.
    Watch { namespace: &'static str, prefixes: &'static [&'static str], since: Option<usize> },
    /// A watcher reads some events.
    Take { watcher: usize, events_max: usize },
    /// A watcher skips to the present, as it does when it takes a snapshot.
    SkipToPresent { watcher: usize },
    /// A watcher ends.
    Leave { watcher: usize },
    /// Time passes, and the events of unwatched shards may be dropped.
    AdvanceTime { seconds: u64 },
}

fn step() -> impl Strategy<Value = Step> {
    let target = || {
        (0..SHARDS.len(), 0..KEYS.len()).prop_map(|(shard, key)| ShardKey { namespace: SHARDS[shard], key: KEYS[key] })
    };
    prop_oneof![
        8 => (target(), prop::bool::weighted(0.03))
            .prop_map(|(at, is_previous_unknown)| Step::Write { at, is_previous_unknown }),
        2 => target().prop_map(|at| Step::Rechoose { at }),
        1 => target().prop_map(|at| Step::LateFrame { at }),
        3 => (0..SHARDS.len(), 0..PREFIXES.len(), prop::option::of(0..100_usize))
            .prop_map(|(shard, set, since)| Step::Watch { namespace: SHARDS[shard], prefixes: PREFIXES[set], since }),
        6 => (0..4_usize, 1..4_usize).prop_map(|(watcher, events_max)| Step::Take { watcher, events_max }),
        1 => (0..4_usize).prop_map(|watcher| Step::SkipToPresent { watcher }),
        1 => (0..4_usize).prop_map(|watcher| Step::Leave { watcher }),
        1 => (0..8_u64).prop_map(|seconds| Step::AdvanceTime { seconds }),
    ]
}

#[derive(Debug, Clone, Copy)]
struct Change {
    at: ShardKey,
    upd: i64,
}

#[derive(Clone, Copy, Default)]
struct VersionAndBallot {
    upd: i64,
    ballot: i64,
}

/// The model's record of one watcher.
#[derive(Clone, Copy)]
struct ModelWatcher {
    id: WatcherId,
    namespace: &'static str,
    prefixes: &'static [&'static str],
    /// It has read or skipped all of `Model::changes` before this index.
    position: usize,
}

impl ModelWatcher {
    fn must_get(&self, change: &Change) -> bool {
        change.at.namespace == self.namespace && self.prefixes.iter().any(|prefix| change.at.key.starts_with(prefix))
    }
}

/// An event number that a watcher was given, and the index in `Model::changes` from which it resumes.
#[derive(Clone, Copy)]
struct IssuedId {
    number: u64,
    position: usize,
}

/// The ring under test, beside a full history of the changes and each watcher's position in it.
struct Model {
    ring: Ring<u32>,
    keys: BTreeMap<ShardKey, VersionAndBallot>,
    changes: Vec<Change>,
    watchers: Vec<ModelWatcher>,
    issued_ids: Vec<IssuedId>,
    /// Each round takes the next ballot.
    last_ballot: i64,
    now: Duration,
}

impl Model {
    fn write(&mut self, at: ShardKey, is_previous_unknown: bool) {
        self.last_ballot += 1;
        let upd = self.last_ballot;
        let before = self.keys.insert(at, VersionAndBallot { upd, ballot: upd }).unwrap_or_default();
        self.changes.push(Change { at, upd });
        let before = if is_previous_unknown { Previous::Unknown } else { previous(before.upd, before.ballot) };
        self.ring.push(&put(at, upd), before);
    }

    fn rechoose(&mut self, at: ShardKey) {
        let Some(state) = self.keys.get_mut(&at) else { return };
        let before = previous(state.upd, state.ballot);
        self.last_ballot += 1;
        state.ballot = self.last_ballot;
        let notifiers = self.ring.push(&frame(at, Op::Del, state.upd, state.ballot), before);
        assert!(notifiers.is_empty(), "a version that is chosen again must wake no watcher");
    }

    fn push_late_frame(&mut self, at: ShardKey) {
        let Some(state) = self.keys.get(&at) else { return };
        let notifiers = self.ring.push(&put(at, state.upd - 1), previous(state.upd, state.ballot));
        assert!(notifiers.is_empty(), "a late frame must wake no watcher");
    }

    fn watch(&mut self, namespace: &'static str, prefixes: &'static [&'static str], since: Option<usize>) {
        let since = since.and_then(|n| n.checked_rem(self.issued_ids.len())).map(|index| self.issued_ids[index]);
        let wanted = prefixes.iter().map(|prefix| (*prefix).to_owned()).collect();
        let Ok((id, is_resumed)) = self.ring.watch(&shard(namespace), wanted, since.map(|id| id.number), 0) else {
            // One of the ring's limits is reached.
            return;
        };
        let position = if is_resumed { since.unwrap().position } else { self.skip_to_present(id) };
        self.watchers.push(ModelWatcher { id, namespace, prefixes, position });
    }

    /// Returns the watcher's new position.
    fn skip_to_present(&mut self, id: WatcherId) -> usize {
        let position = self.changes.len();
        self.issued_ids.push(IssuedId { number: self.ring.skip_to_latest(id), position });
        position
    }

    /// Takes a watcher's events, and asserts that they are the changes under its prefixes: each once, in order, without a gap.
    fn take(&mut self, watcher: usize, events_max: usize) {
        let Some(index) = watcher.checked_rem(self.watchers.len()) else { return };
        let watcher = self.watchers[index];
        let taken = match self.ring.take(watcher.id, events_max, 1 << 20) {
            Ok(taken) => taken,
            Err(WatchEnd::Stopping) => panic!("the ring was never closed"),
            Err(WatchEnd::Overrun | WatchEnd::Lost) => {
                assert!(watcher.position < self.changes.len(), "only an unread change may cut a watcher off");
                self.ring.remove_watcher(watcher.id, self.now);
                self.watchers.remove(index);
                return;
            }
        };
        // The indexes of the changes that the watcher has yet to get.
        let due: Vec<usize> =
            (watcher.position..self.changes.len()).filter(|&n| watcher.must_get(&self.changes[n])).collect();
        let got: Vec<i64> = taken.events.iter().map(|event| event.upd.0).collect();
        let expected: Vec<i64> = due.iter().take(got.len()).map(|&n| self.changes[n].upd).collect();
        assert_eq!(got, expected, "the events must be the watcher's next changes");
        assert!(got.len() <= events_max);
        let position = if taken.more {
            due[..got.len()].last().map_or(watcher.position, |last_taken| last_taken + 1)
        } else {
            assert_eq!(got.len(), due.len(), "the ring reports no more events, but changes are missing");
            self.changes.len()
        };
        self.watchers[index].position = position;
        self.issued_ids.push(IssuedId { number: taken.upto, position });
    }

    /// Carries out one step, and checks the ring's accounting.
    fn apply(&mut self, step: Step) {
        match step {
            Step::Write { at, is_previous_unknown } => self.write(at, is_previous_unknown),
            Step::Rechoose { at } => self.rechoose(at),
            Step::LateFrame { at } => self.push_late_frame(at),
            Step::Watch { namespace, prefixes, since } => self.watch(namespace, prefixes, since),
            Step::Take { watcher, events_max } => self.take(watcher, events_max),
            Step::SkipToPresent { watcher } => {
                if let Some(index) = watcher.checked_rem(self.watchers.len()) {
                    self.watchers[index].position = self.skip_to_present(self.watchers[index].id);
                }
            }
            Step::Leave { watcher } => {
                if let Some(index) = watcher.checked_rem(self.watchers.len()) {
                    self.ring.remove_watcher(self.watchers.remove(index).id, self.now);
                }
            }
            Step::AdvanceTime { seconds } => {
                self.now += Duration::from_secs(seconds);
                self.ring.expire(self.now);
            }
        }
        assert!(self.ring.audit().events <= bounds().events_max);
    }
}

/// Runs the steps on a new ring, and then lets the remaining watchers read.
fn run_steps(steps: Vec<Step>) {
    let mut model = Model {
        ring: Ring::new(bounds(), 1_000),
        keys: BTreeMap::new(),
        changes: Vec::new(),
        watchers: Vec::new(),
        issued_ids: Vec::new(),
        last_ballot: 1,
        now: Duration::ZERO,
    };
    for step in steps {
        model.apply(step);
    }
    for watcher in 0..model.watchers.len() {
        model.take(watcher, 100);
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 200, ..ProptestConfig::default() })]
    #[test]
    fn every_watcher_sees_its_changes_once_and_in_order_or_is_cut_off(steps in prop::collection::vec(step(), 1..120)) {
        run_steps(steps);
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 2_000, ..ProptestConfig::default() })]
    #[test]
    #[ignore = "long"]
    fn watchers_match_the_model_in_many_more_cases(steps in prop::collection::vec(step(), 1..120)) {
        run_steps(steps);
    }
}

/// Regression: a watcher was told of a local write after a later version, which only the replicas had known of.
#[test]
fn a_local_write_without_a_copy_reaches_watchers_through_the_replica() {
    let (mut ring, Frame { shard, key, op, upd, .. }) = (Ring::new(bounds(), 0), put(KEY_A, 5));
    ring.begin_remote(&shard);
    ring.watch(&shard, vec![String::new()], None, 1).unwrap();
    ring.add_key_watch(&shard, &key, 2).unwrap();
    assert_eq!(ring.push_local_write(&shard, &key, &op, upd), [2]);
    let event = super::Event { number: 0, key, op, upd, has_expired: false };
    assert_eq!(ring.push_remote(&shard, event, super::EventDetails::default()), [2, 1]);
}
